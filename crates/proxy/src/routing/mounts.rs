//! Finds the other URLs at which a host publishes the same files.
//!
//! A *mount* is a directory or site together with the URL prefix under which a route serves it, such as `/srv/www` under `/app`.
//! A route that protects all files of its mount is ignored here. For example, a listing of uploads that requires a password must not
//! make the public URLs of those uploads private.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use gogate_config::document::{FileSource, HostPattern};

use crate::{routing::action::CompiledRoute, shared::Slots};

/// The indexes of the routes of each mount, by its location and its prefix.
type HostMounts = BTreeMap<(String, String), Vec<usize>>;

/// The mounts of one listener.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mounts(Arc<HashMap<HostPattern, Arc<HostMounts>>>);

/// The prefixes that the routes of one listener strip, by the index of their service. Each prefix has the number of its routes.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServicePrefixes(Slots<Arc<BTreeMap<String, isize>>>);

/// A mount that shares files with the mount of a request.
pub(crate) struct OtherMount<'a> {
    pub(crate) routes: &'a [usize],
    prefix: &'a str,
    /// The path from this mount's directory down to that of the request, or empty.
    down: String,
    /// The path from the request's directory down to that of this mount, or empty.
    up: &'a str,
}

fn location_of(source: &FileSource) -> String {
    source.to_string().trim_end_matches('/').to_owned()
}

/// Returns the rest of `path` after `directory`, which is empty or begins with a slash.
pub(crate) fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    path.strip_prefix(directory).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl OtherMount<'_> {
    /// Returns the path in this mount of the file that has `name` in the request's mount.
    pub(crate) fn path_of(&self, name: &str) -> Option<String> {
        Some([self.prefix, &self.down, below(name, self.up)?].concat())
    }
}

impl ServicePrefixes {
    /// Adds `change` to the number of routes that strip `prefix` for a service.
    pub(super) fn update(&mut self, service: usize, prefix: &str, change: isize) {
        let mut prefixes = self.0.set(service, None).unwrap_or_default();
        let counts = Arc::make_mut(&mut prefixes);
        let count = counts.entry(prefix.to_owned()).or_default();
        *count += change;
        if *count == 0 {
            counts.remove(prefix);
        }
        if !prefixes.is_empty() {
            self.0.set(service, Some(prefixes));
        }
    }

    /// Returns the prefixes under which a service may be published, beginning with the empty prefix.
    pub(crate) fn of_service(&self, service: usize) -> impl Iterator<Item = &str> {
        let stripped = self.0.get(service).into_iter().flat_map(|counts| counts.keys());
        std::iter::once("").chain(stripped.map(String::as_str))
    }
}

impl Mounts {
    /// Adds or removes a route that strips `prefix`.
    pub(super) fn update(&mut self, index: usize, route: &CompiledRoute, prefix: &str, is_present: bool) {
        let Some(files) = route.files() else { return };
        let hosts = Arc::make_mut(&mut self.0);
        let mounts = Arc::make_mut(hosts.entry(route.matches.host.clone()).or_default());
        let key = (location_of(&files.source), prefix.to_owned());
        let routes = mounts.entry(key.clone()).or_default();
        if is_present {
            routes.push(index);
            return;
        }
        routes.retain(|own| *own != index);
        if routes.is_empty() {
            mounts.remove(&key);
        }
        if mounts.is_empty() {
            hosts.remove(&route.matches.host);
        }
    }

    /// Returns whether `host` may serve files through another mount than the request's own. The caller sets `is_recorded` if the
    /// request's route is public, because that route's mount is then certainly among the recorded ones.
    pub(crate) fn has_others(&self, host: &HostPattern, is_recorded: bool) -> bool {
        self.0.get(host).is_some_and(|mounts| mounts.len() > usize::from(is_recorded))
    }

    /// Returns the other mounts of `host` that contain the file `name` of the mount with this `source` and `prefix`. A route that
    /// rewrites paths in another way has no prefix.
    pub(crate) fn others(
        &self,
        host: &HostPattern,
        source: &FileSource,
        prefix: Option<&str>,
        name: &str,
    ) -> Vec<OtherMount<'_>> {
        let Some(mounts) = self.0.get(host) else { return Vec::new() };
        let own = location_of(source);
        let file = [&own, name].concat();
        let containing = file.match_indices('/').flat_map(|(end, _)| {
            let directory = &file[..end];
            mounts
                .range((directory.to_owned(), String::new())..)
                .take_while(move |((location, _), _)| location == directory)
        });
        containing
            .filter(|((location, other), _)| *location != own || Some(other.as_str()) != prefix)
            .map(|((location, prefix), routes)| OtherMount {
                routes,
                prefix,
                down: below(&own, location).unwrap_or_default().to_owned(),
                up: below(location, &own).unwrap_or_default(),
            })
            .collect()
    }
}

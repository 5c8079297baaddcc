//! Finds the second URL at which a public route serves what another route of its host protects.
//!
//! For example, a route that strips `/v2` sends `/v2/admin` to the same page of a service as the protected `/admin`.

use std::collections::HashMap;

use gogate_config::document::{
    Action, Document, FileSource, HostPattern, PathPattern, PolicyKind, Route, declared_name,
};

/// Maximum number of public routes that are compared with one protected route.
const COMPARED_ROUTES_MAX: usize = 100;

/// The public routes of one listener.
pub(super) struct PublicRoutes<'a> {
    document: &'a Document,
    inherited: &'a [String],
    /// The position of each route and the prefix that the route strips, by host.
    by_host: HashMap<&'a HostPattern, Vec<(usize, &'a str)>>,
}

impl<'a> PublicRoutes<'a> {
    /// `inherited` are the policies of the listener.
    pub(super) fn new(
        document: &'a Document,
        inherited: &'a [String],
        positions: impl Iterator<Item = usize>,
    ) -> Self {
        let mut routes = Self { document, inherited, by_host: HashMap::new() };
        for position in positions {
            let route = &document.routes[position];
            if let Some(prefix) = routes.stripped_prefix(route).filter(|_| !route.matches.is_internal()) {
                routes.by_host.entry(&route.matches.host).or_default().push((position, prefix));
            }
        }
        routes
    }

    /// Returns the prefix that a route strips, which may be empty. Returns `None` if the route changes paths in another way.
    fn stripped_prefix(&self, route: &Route) -> Option<&'a str> {
        let policies =
            route.policies_with(self.inherited).filter_map(|name| self.document.policies.get(name));
        let mut rewrites = policies
            .flat_map(|policy| &policy.kinds)
            .filter(|kind| kind.effects().changes_target && !kind.restricts_access());
        match (rewrites.next(), rewrites.next()) {
            (None, _) => Some(""),
            (Some(PolicyKind::StripPrefix(prefix)), None) => Some(prefix.trim_end_matches('/')),
            _ => None,
        }
    }

    fn fixed_script(&self, service: &str) -> Option<&'a str> {
        self.document.services.get(service)?.fastcgi.as_ref()?.script.as_deref()
    }

    /// Returns whether both routes may reach one application, whose pages the proxy does not protect under all of its prefixes.
    ///
    /// The proxy does so for one service with a `fastcgi.script`. It cannot do so for two services with the same script, because they
    /// may be two pools of one application as well as two applications in similar containers.
    fn may_share_application(&self, one: &Route, other: &Route) -> bool {
        let pairs = || {
            one.responding_services()
                .flat_map(|own| other.responding_services().map(move |other| (own, other)))
        };
        let mut shared = pairs().filter(|(own, other)| own == other).peekable();
        if shared.peek().is_some() {
            return shared.any(|(service, _)| self.fixed_script(service).is_none());
        }
        pairs().any(|(own, other)| {
            declared_name(own) == declared_name(other)
                || self.fixed_script(own).is_some_and(|script| self.fixed_script(other) == Some(script))
        })
    }

    /// Returns the positions of public routes, each with the path at which that route would serve the resource of `protected`.
    pub(super) fn other_paths(&self, protected: &Route) -> Vec<(usize, String)> {
        let (PathPattern::Exact(path) | PathPattern::Prefix(path)) = &protected.matches.path else {
            return Vec::new();
        };
        let Some(rest) = self.stripped_prefix(protected).and_then(|prefix| path.strip_prefix(prefix)) else {
            return Vec::new();
        };
        let public =
            self.by_host.get(&protected.matches.host).into_iter().flatten().take(COMPARED_ROUTES_MAX);
        public
            .filter_map(|(position, prefix)| {
                let route = &self.document.routes[*position];
                let resource = self.shared_resource(protected, rest, route)?;
                Some((*position, format!("{prefix}{resource}")))
            })
            .filter(|(_, other)| other != path)
            .collect()
    }

    /// Returns the path that `public` must pass on in order to reach what `protected` passes on as `path`.
    fn shared_resource(&self, protected: &Route, path: &str, public: &Route) -> Option<String> {
        let is_whole = path.trim_end_matches('/').is_empty();
        match (&protected.action, &public.action) {
            // The proxy itself applies the protection of a part of a root. A protected listing usually shows public files on purpose.
            (Action::Files(inner), Action::Files(outer)) => match (&inner.source, &outer.source) {
                (FileSource::Root(directory), FileSource::Root(root)) if is_whole && !inner.browse => {
                    let below = directory.strip_prefix(root).ok()?.to_str()?;
                    (!below.is_empty()).then(|| format!("/{below}"))
                }
                _ => None,
            },
            _ => (!is_whole && self.may_share_application(protected, public)).then(|| path.to_owned()),
        }
    }
}

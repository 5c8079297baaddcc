//! Checks whether the author of a document may serve the directories and sites that its routes name.

use std::{
    cell::LazyCell,
    collections::HashSet,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use gogate_config::{
    document::{Action, Document, FileSource, Files, is_servable_path},
    problem::shown,
};
use gogate_control::{change::Versions, sites::record::SiteRecords};

use crate::{auth::Caller, error::ApiError};

fn file_routes(document: &Document) -> impl Iterator<Item = (&String, &Files)> {
    document.routes.iter().filter_map(|route| {
        if let Action::Files(files) = &route.action { Some((&route.name, &**files)) } else { None }
    })
}

/// Checks the new `document` of a caller who is not an administrator. A route may keep its directory or site, because a more privileged
/// caller may have set it.
pub(super) fn check(
    caller: &Caller,
    versions: &Versions,
    document: &Document,
    roots: &[PathBuf],
    sites: &SiteRecords,
) -> Result<(), ApiError> {
    let old = LazyCell::new(|| {
        let routes = versions.before().into_iter().flat_map(file_routes);
        routes.map(|(route, files)| (route, &files.source, &files.link_targets)).collect::<HashSet<_>>()
    });
    let is_foreign = |name: &str| {
        caller.part_grant().is_some_and(|grant| {
            sites.unreadable.contains_key(name)
                || sites.readable.get(name).is_some_and(|site| grant.name != site.part)
        })
    };
    for (route, files) in file_routes(document) {
        let reason = match &files.source {
            source if old.contains(&(route, source, &files.link_targets)) => continue,
            _ if !files.link_targets.iter().all(|target| is_below_allowed_root(target, roots)) => {
                "only the role admin may set `link_targets` outside of `files.roots` in the node file"
            }
            FileSource::Root(root) if !is_below_allowed_root(root, roots) => {
                "only the role admin may set a `root` outside of `files.roots` in the node file"
            }
            FileSource::Site(name) if is_foreign(name.as_str()) => "it belongs to another part",
            FileSource::Root(_) | FileSource::Site(_) => continue,
        };
        let source = shown(&files.source.to_string());
        return Err(caller.permission_denied_error(&format!(
            "route `{route}` cannot serve the {source}, because {reason}"
        )));
    }
    Ok(())
}

/// Returns whether `root` is in one of the `allowed` directories, both as written and after resolving links.
fn is_below_allowed_root(root: &Path, allowed: &[PathBuf]) -> bool {
    let is_below = |path: &Path, parent: &Path| {
        path.strip_prefix(parent).is_ok_and(|rest| rest.iter().all(|name| is_servable_path(name.as_bytes())))
    };
    let resolved = resolve_links(root);
    allowed.iter().any(|parent| is_below(root, parent))
        && allowed.iter().any(|parent| is_below(&resolved, &resolve_links(parent)))
}

/// Resolves the links in the longest prefix of `path` that exists.
fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |prefix: &Path| Some(prefix.canonicalize().ok()?.join(path.strip_prefix(prefix).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

//! Resolves the symbolic links in the paths of scripts, because PHP caches compiled scripts by the paths that it is given.

use std::{
    cell::RefCell,
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use gogate_http::worker::disk::DiskQueue;

/// How long the resolved target of a symbolic link is cached.
const AGE_MAX: Duration = Duration::from_millis(500);

/// One worker's recently resolved directories.
#[derive(Debug, Default)]
pub(crate) struct LinkResolver {
    resolved: RefCell<HashMap<PathBuf, (Instant, PathBuf)>>,
    disk: DiskQueue,
}

impl LinkResolver {
    pub(crate) async fn resolve(&self, directory: &Path, now: Instant) -> io::Result<PathBuf> {
        if let Some((_, known)) = self.resolved.borrow().get(directory).filter(|(at, _)| now < *at + AGE_MAX)
        {
            return Ok(known.clone());
        }
        let owned = directory.to_owned();
        let target = self.disk.clone().run(move || owned.canonicalize()).await?;
        let mut resolved = self.resolved.borrow_mut();
        resolved.retain(|_, (at, _)| now < *at + AGE_MAX);
        resolved.insert(directory.to_owned(), (now, target.clone()));
        Ok(target)
    }
}

/// Changes the end of `remote` as the end of `local` was changed to `resolved`. Returns `None` if `remote` does not contain the link.
pub(crate) fn follow_same_link(remote: &Path, local: &Path, resolved: &Path) -> Option<PathBuf> {
    let common = local.ancestors().find(|ancestor| resolved.starts_with(ancestor))?;
    let (link, target) = (local.strip_prefix(common).ok()?, resolved.strip_prefix(common).ok()?);
    let base = remote.ancestors().nth(link.iter().count()).filter(|_| remote.ends_with(link))?;
    Some(base.iter().chain(target).collect())
}

//! Finds the configuration versions in which a named part, such as one team's routes, changed, by comparing
//! the stored versions.
//!
//! Each version is parsed once. Only one request parses at a time, so that a flood of admin reads cannot use
//! more than one core. All lists of versions are ordered newest first.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use gogate_cluster::state::{HISTORY, Version};
use gogate_config::named_parts::{Entries, redacted_part, text_of_part};
use tokio::sync::Mutex;

use super::{error::ApiError, work::run_on_blocking_thread};

/// Computes the history of each named part from the stored document versions.
#[derive(Default)]
pub struct PartVersions {
    cache: Arc<Mutex<DigestCache>>,
}

#[derive(Default)]
struct DigestCache(Vec<(Weak<Version>, Arc<DigestsByPartName>)>);

/// The content hash and the number of entries of each named configuration part, by part name.
type DigestsByPartName = BTreeMap<String, ([u8; 32], usize)>;

type Versions = Vec<Arc<Version>>;

impl PartVersions {
    /// Returns the named parts of the newest configuration, each with the version of its last change and its
    /// number of entries.
    pub(crate) async fn latest(
        &self,
        stored: Versions,
    ) -> Result<BTreeMap<String, (Arc<Version>, usize)>, ApiError> {
        self.with_cache(move |cache| {
            let parts = stored.first().map(|newest| cache.digests(newest)).unwrap_or_default();
            let latest = parts.iter().filter_map(|(part, (_, entries))| {
                Some((part.clone(), (cache.changes(&stored, part).next()?.clone(), *entries)))
            });
            latest.collect()
        })
        .await
    }

    /// Returns the configuration versions in which the named part `part` changed.
    pub(crate) async fn changes(&self, stored: Versions, part: String) -> Result<Versions, ApiError> {
        self.with_cache(move |cache| cache.changes(&stored, &part).cloned().collect()).await
    }

    /// Returns whether `part` is identical in the version `since` and in all later versions.
    pub(crate) async fn is_unchanged(
        &self,
        stored: Versions,
        part: Arc<str>,
        since: u64,
    ) -> Result<bool, ApiError> {
        self.with_cache(move |cache| {
            let now = stored.first().and_then(|newest| cache.digest(newest, &part));
            match stored.iter().position(|stored| stored.version == since) {
                Some(index) => stored[..=index].iter().all(|stored| cache.digest(stored, &part) == now),
                None => since == 0 && now.is_none(),
            }
        })
        .await
    }

    /// Returns the version to use in `If-Match` and the newest text of `part`, or `None` if the part does not
    /// exist.
    pub(crate) async fn text(
        &self,
        stored: Versions,
        part: Arc<str>,
        secrets: bool,
    ) -> Result<Option<(u64, String)>, ApiError> {
        self.with_cache(move |cache| {
            let newest = stored.first()?;
            let text = text_of_part(&newest.content, &part).ok()?;
            let is_whole = text.len() == newest.content.len() && text == *newest.content;
            let since = match cache.digest(newest, &part) {
                _ if is_whole => newest,
                Some(_) => cache.changes(&stored, &part).next()?,
                None => return None,
            };
            // Clients send the returned version back in `If-Match`. If that version is about to be evicted
            // from the configuration history, return the newest version instead, because `If-Match` fails for
            // an evicted version.
            let is_last =
                stored.len() >= HISTORY && stored.last().is_some_and(|last| Arc::ptr_eq(last, since));
            let version = if is_last { newest.version } else { since.version };
            Some((
                version,
                if secrets { text.into_owned() } else { redacted_part(&newest.content, &part).ok()? },
            ))
        })
        .await
    }

    async fn with_cache<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut DigestCache) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let mut cache = self.cache.clone().lock_owned().await;
        run_on_blocking_thread("the parts could not be read", move || work(&mut cache)).await
    }
}

impl DigestCache {
    fn digests(&mut self, version: &Arc<Version>) -> Arc<DigestsByPartName> {
        if let Some((_, digests)) = self.0.iter().find(|(cached, _)| cached.as_ptr() == Arc::as_ptr(version))
        {
            return digests.clone();
        }
        let entries = Entries::parse(&version.content).unwrap_or_default();
        let digest = |(part, count): (&str, usize)| {
            (part.to_owned(), (gogate_config::sha256(entries.json_of(part).to_string().as_bytes()), count))
        };
        let digests: Arc<DigestsByPartName> = Arc::new(entries.parts().into_iter().map(digest).collect());
        self.0.retain(|(cached, _)| cached.strong_count() > 0);
        self.0.push((Arc::downgrade(version), digests.clone()));
        digests
    }

    fn digest(&mut self, version: &Arc<Version>, part: &str) -> Option<[u8; 32]> {
        self.digests(version).get(part).map(|(digest, _)| *digest)
    }

    /// Returns the versions in which `part` changed. The oldest stored version counts as a change if it
    /// contains the part.
    fn changes<'a>(
        &mut self,
        stored: &'a [Arc<Version>],
        part: &str,
    ) -> impl Iterator<Item = &'a Arc<Version>> {
        stored.iter().enumerate().filter_map(move |(index, version)| {
            let before = stored.get(index + 1).and_then(|before| self.digest(before, part));
            (self.digest(version, part) != before).then_some(version)
        })
    }
}

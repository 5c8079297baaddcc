//! Finds the configuration versions in which a named part, such as one team's routes, changed.
//!
//! A version that changed one part names that part. A version that replaced the whole document is compared with its
//! predecessor. Each version is parsed at most once. Only one request parses at a time, so that a flood of admin reads cannot use
//! more than one core. All lists of versions are ordered newest first.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use gogate_cluster::state::{HISTORY, StoredVersion};
use gogate_config::named_parts::{DEFAULT_PART, Entries, has_named_parts, redacted_part, text_of_part};
use gogate_control::{document_memory, running_index::IndexGuard};
use tokio::sync::Mutex;

use super::{
    error::ApiError,
    work::{claim_memory, run_on_blocking_thread},
};

/// Computes the history of each named part from the stored document versions.
#[derive(Default)]
pub struct PartVersions {
    cache: Arc<Mutex<DigestCache>>,
}

#[derive(Default)]
struct DigestCache(Vec<(Weak<StoredVersion>, Arc<DigestsByPartName>)>);

/// The content hash and the number of entries of each named configuration part, by part name.
type DigestsByPartName = BTreeMap<String, ([u8; 32], usize)>;

type Versions = Vec<Arc<StoredVersion>>;

impl PartVersions {
    /// Returns the named parts of the newest configuration, each with the version of its last change and its
    /// number of entries. `indexed` must be the index of the newest version.
    pub(crate) async fn latest(
        &self,
        stored: Versions,
        indexed: Option<IndexGuard>,
    ) -> Result<BTreeMap<String, (Arc<StoredVersion>, usize)>, ApiError> {
        let counted: Option<Vec<_>> = indexed.map(|indexed| {
            indexed.index.parts().into_iter().map(|(part, entries)| (part.to_owned(), entries)).collect()
        });
        self.with_cache(move |cache| {
            let parts = counted.unwrap_or_else(|| {
                let parts = stored.first().map(|newest| cache.digests(newest)).unwrap_or_default();
                parts.iter().map(|(part, (_, entries))| (part.clone(), *entries)).collect()
            });
            let latest = parts.into_iter().filter_map(|(part, entries)| {
                let changed = cache.changes(&stored, &part).next()?.clone();
                Some((part, (changed, entries)))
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
        self.with_cache(move |cache| match stored.iter().position(|stored| stored.version == since) {
            Some(index) => (0..index).all(|newer| !cache.is_changed_by(&stored[newer..], &part)),
            None => since == 0 && stored.first().and_then(|newest| cache.digest(newest, &part)).is_none(),
        })
        .await
    }

    /// Returns the version to use in `If-Match` and the newest text of `part`, or `None` if the part does not
    /// exist. `indexed` must be the index of the newest version.
    pub(crate) async fn text(
        &self,
        stored: Versions,
        part: Arc<str>,
        secrets: bool,
        indexed: Option<IndexGuard>,
    ) -> Result<Option<(u64, String)>, ApiError> {
        let indexed = indexed.filter(|_| &*part != DEFAULT_PART);
        if indexed.as_ref().is_some_and(|indexed| !indexed.index.parts().contains_key(&*part)) {
            return Ok(None);
        }
        let excerpt = indexed.and_then(|indexed| indexed.index.text_without_other_parts(&part));
        let bytes = match &excerpt {
            Some(excerpt) => document_memory::for_parsing(excerpt),
            None => stored.first().map_or(0, |newest| document_memory::for_parsing(&newest.text.render())),
        };
        let _memory = claim_memory("the part could not be read", bytes).await?;
        self.with_cache(move |cache| {
            let newest = stored.first()?;
            let read = |whole: &str| match secrets {
                true => text_of_part(whole, &part).ok().map(Cow::into_owned),
                false => redacted_part(whole, &part).ok(),
            };
            // A comment may quote a secret of another part, which only the whole document can redact.
            let (text, is_whole) =
                match excerpt.as_deref().and_then(read).filter(|text| secrets || !text.contains('#')) {
                    Some(text) => (text, false),
                    None => {
                        let whole = newest.text.render();
                        let is_whole = &*part == DEFAULT_PART && !has_named_parts(&whole);
                        (is_whole || cache.digest(newest, &part).is_some()).then_some(())?;
                        (read(&whole)?, is_whole)
                    }
                };
            let since = if is_whole { newest } else { cache.changes(&stored, &part).next()? };
            // Clients send the returned version back in `If-Match`. If that version is about to be evicted
            // from the configuration history, return the newest version instead, because `If-Match` fails for
            // an evicted version.
            let is_last =
                stored.len() >= HISTORY && stored.last().is_some_and(|last| Arc::ptr_eq(last, since));
            let version = if is_last { newest.version } else { since.version };
            Some((version, text))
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
    fn digests(&mut self, version: &Arc<StoredVersion>) -> Arc<DigestsByPartName> {
        if let Some((_, digests)) = self.0.iter().find(|(cached, _)| cached.as_ptr() == Arc::as_ptr(version))
        {
            return digests.clone();
        }
        let entries = Entries::parse(&version.text.render()).unwrap_or_default();
        let digest = |(part, count): (&str, usize)| {
            (part.to_owned(), (gogate_config::sha256(entries.json_of(part).to_string().as_bytes()), count))
        };
        let digests: Arc<DigestsByPartName> = Arc::new(entries.parts().into_iter().map(digest).collect());
        self.0.retain(|(cached, _)| cached.strong_count() > 0);
        self.0.push((Arc::downgrade(version), digests.clone()));
        digests
    }

    fn digest(&mut self, version: &Arc<StoredVersion>, part: &str) -> Option<[u8; 32]> {
        self.digests(version).get(part).map(|(digest, _)| *digest)
    }

    /// Returns the versions in which `part` changed. The oldest stored version counts as a change if it
    /// contains the part.
    fn changes<'a>(
        &mut self,
        stored: &'a [Arc<StoredVersion>],
        part: &str,
    ) -> impl Iterator<Item = &'a Arc<StoredVersion>> {
        (0..stored.len())
            .filter(move |index| self.is_changed_by(&stored[*index..], part))
            .map(|index| &stored[index])
    }

    /// Returns whether the first of the `versions` changed `part`.
    fn is_changed_by(&mut self, versions: &[Arc<StoredVersion>], part: &str) -> bool {
        match versions {
            [] => false,
            [oldest] => self.digest(oldest, part).is_some(),
            [version, before, ..] => match &version.part {
                Some(changed) => **changed == *part,
                None => self.digest(version, part) != self.digest(before, part),
            },
        }
    }
}

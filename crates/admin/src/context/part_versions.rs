//! Finds the configuration versions in which a named part, such as one team's routes, changed.
//!
//! The replicated history has the revisions of the parts. A version from a backup or an earlier storage format lacks them, and is compared
//! with its predecessor. Each version is parsed at most once. Only one request parses at a time, so that a flood of admin reads cannot use
//! more than one core. All lists of versions are ordered newest first.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use gogate_cluster::{
    Cluster,
    state::{HISTORY, PartRevision, SharedText, StoredVersion, VersionNote},
};
use gogate_config::named_parts::{DEFAULT_PART, Entries, has_named_parts, redacted_part, text_of_part};
use gogate_control::{change::part_digests, document_memory, running_index::IndexGuard};
use tokio::sync::Mutex;

use crate::{
    error::ApiError,
    work::{claim_memory, run_on_blocking_thread, run_with_memory},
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

/// A stored version, with its source and the revisions of the parts that it changed.
#[derive(Clone)]
pub(crate) struct NotedVersion {
    pub(crate) stored: Arc<StoredVersion>,
    pub(crate) note: Arc<VersionNote>,
}

type Versions = Vec<NotedVersion>;

/// The form in which the text of a part is returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextForm {
    WithSecrets,
    Redacted,
    /// Redacted, and without the comments if that saves parsing the other parts.
    Brief,
}

/// Returns the stored versions of the document, newest first.
pub(crate) fn stored_versions(cluster: &Cluster) -> Versions {
    cluster.read(|state| {
        let versions = state.documents().history_with_notes().rev();
        versions.map(|(stored, note)| NotedVersion { stored: stored.clone(), note: note.clone() }).collect()
    })
}

/// Returns the newest text of the document in which `part` has the same content as in `version`. That text has the fewest differences
/// from the active document, so the index can extract the part from it quickly.
pub(crate) fn newest_text_with_same_part(
    stored: &[NotedVersion],
    version: u64,
    part: &str,
) -> Option<SharedText> {
    let position = stored.iter().position(|own| own.stored.version == version)?;
    // The text of the default part also has the document's comments, which are no part of its revision.
    let is_same =
        |own: &&NotedVersion| part != DEFAULT_PART && own.note.parts.is_some() && !own.may_change(part);
    Some(
        stored[..position]
            .iter()
            .rev()
            .take_while(is_same)
            .last()
            .unwrap_or(&stored[position])
            .stored
            .text
            .clone(),
    )
}

impl NotedVersion {
    fn revision(&self, part: &str) -> Option<&PartRevision> {
        self.note.parts.as_ref()?.get(part)
    }

    /// Returns `false` if it is evident without parsing that the version itself did not change `part`.
    pub(crate) fn may_change(&self, part: &str) -> bool {
        match &self.note.parts {
            Some(parts) => parts.contains_key(part),
            None => self.stored.part.as_deref().is_none_or(|own| own == part),
        }
    }
}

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
                let parts = stored.first().map(|newest| cache.digests(&newest.stored)).unwrap_or_default();
                parts.iter().map(|(part, (_, entries))| (part.clone(), *entries)).collect()
            });
            let latest = parts.into_iter().filter_map(|(part, entries)| {
                let changed = cache.changes(&stored, &part).next()?.stored.clone();
                Some((part, (changed, entries)))
            });
            latest.collect()
        })
        .await
    }

    /// Returns up to `count` versions in which `part` changed. The list has no gaps, so its second item is the part's previous content.
    pub(crate) async fn changes(
        &self,
        stored: Versions,
        part: String,
        count: usize,
    ) -> Result<Versions, ApiError> {
        self.with_cache(move |cache| {
            let mut list = Vec::new();
            for version in cache.changes(&stored, &part).take(count) {
                let revision = version.revision(&part);
                // Another author's version stands in for a dropped version only where a rollback to the previous content needs it.
                if list.len() >= 2 && revision.is_some_and(|own| own.version != version.stored.version) {
                    break;
                }
                list.push(version.clone());
                if revision.is_some_and(|own| own.has_lost_predecessor) {
                    break;
                }
            }
            list
        })
        .await
    }

    /// Returns whether `part` is identical in the version `since` and in all later versions.
    pub(crate) async fn is_unchanged(
        &self,
        stored: Versions,
        part: Arc<str>,
        since: u64,
    ) -> Result<bool, ApiError> {
        self.with_cache(move |cache| {
            if since == 0 {
                return stored.first().and_then(|newest| cache.digest(&newest.stored, &part)).is_none();
            }
            let is_retained = stored.iter().any(|own| own.stored.version == since);
            let newer = stored.iter().take_while(|own| own.stored.version > since).count();
            (is_retained || newer > 0)
                && (0..newer).all(|index| match &stored[index].note.parts {
                    Some(parts) => parts.get(&part).is_none_or(|revision| revision.version <= since),
                    None => is_retained && !cache.is_changed_by(&stored[index..], &part),
                })
        })
        .await
    }

    /// Returns the version to use in `If-Match` and the text of `part` in `version`, or `None` if the part does not
    /// exist. `indexed` may be the index of any version.
    pub(crate) async fn text(
        &self,
        mut stored: Versions,
        (part, version): (Arc<str>, u64),
        form: TextForm,
        indexed: Option<IndexGuard>,
    ) -> Result<Option<(u64, String)>, ApiError> {
        let closer =
            newest_text_with_same_part(&stored, version, &part).filter(|_| form != TextForm::Redacted);
        stored.retain(|own| own.stored.version <= version);
        let Some(newest) = stored.first().map(|newest| newest.stored.clone()) else { return Ok(None) };
        let excerpt = excerpt_for(closer.unwrap_or_else(|| newest.text.clone()), &part, form, indexed).await;
        let bytes = document_memory::for_parsing(&excerpt.clone().unwrap_or_else(|| newest.text.render()));
        let _memory = claim_memory("the part could not be read", bytes).await?;
        self.with_cache(move |cache| {
            let (newest, secrets) = (&newest, form == TextForm::WithSecrets);
            let entries = excerpt.as_deref().and_then(|excerpt| Entries::parse(excerpt).ok());
            entries.as_ref().is_none_or(|entries| entries.parts().contains_key(&*part)).then_some(())?;
            let read = |whole: &str| match secrets {
                true => text_of_part(whole, &part).ok().map(Cow::into_owned),
                false => redacted_part(whole, &part).ok(),
            };
            let from_excerpt = match form {
                TextForm::WithSecrets => entries.map(|entries| entries.text_of(&part)),
                TextForm::Brief => {
                    entries.map(|entries| gogate_config::redact(&entries.text_of(&part)).into_owned())
                }
                // A comment may quote a secret of another part, which only the whole document can redact.
                TextForm::Redacted => excerpt.as_deref().and_then(read).filter(|text| !text.contains('#')),
            };
            let (text, is_whole) = match from_excerpt {
                Some(text) => (text, false),
                None => {
                    let whole = newest.text.render();
                    let is_whole = &*part == DEFAULT_PART && !has_named_parts(&whole);
                    (is_whole || cache.digest(newest, &part).is_some()).then_some(())?;
                    (read(&whole)?, is_whole)
                }
            };
            let since = if is_whole { newest } else { &cache.changes(&stored, &part).next()?.stored };
            // Clients send the returned version back in `If-Match`. If that version is about to be evicted
            // from the configuration history, return the newest version instead, because `If-Match` fails for
            // an evicted version.
            let is_last =
                stored.len() >= HISTORY && stored.last().is_some_and(|last| Arc::ptr_eq(&last.stored, since));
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

/// Returns `text` without other parts than `part`, if the index can provide it.
async fn excerpt_for(
    text: SharedText,
    part: &Arc<str>,
    form: TextForm,
    indexed: Option<IndexGuard>,
) -> Option<Arc<str>> {
    let indexed = indexed
        .filter(|own| &**part != DEFAULT_PART || (form == TextForm::Brief && own.index.has_named_parts()))?;
    let part = part.clone();
    let excerpt =
        run_with_memory("the part could not be read", indexed.memory_for_change(&text), move || {
            indexed.without_other_parts(&text, &part)
        });
    excerpt.await.ok()?.map(Arc::from)
}

impl DigestCache {
    fn digests(&mut self, version: &Arc<StoredVersion>) -> Arc<DigestsByPartName> {
        if let Some((_, digests)) = self.0.iter().find(|(cached, _)| cached.as_ptr() == Arc::as_ptr(version))
        {
            return digests.clone();
        }
        let digests = Arc::new(part_digests(&version.text.render()));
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
        stored: &'a [NotedVersion],
        part: &str,
    ) -> impl Iterator<Item = &'a NotedVersion> {
        (0..stored.len())
            .filter(move |index| self.is_changed_by(&stored[*index..], part))
            .map(|index| &stored[index])
    }

    /// Returns whether `part` has changed between the first two of the `versions`.
    fn is_changed_by(&mut self, versions: &[NotedVersion], part: &str) -> bool {
        let [version, older @ ..] = versions else { return false };
        if version.note.parts.is_some() {
            return version.may_change(part);
        }
        let Some(before) = older.first() else { return self.digest(&version.stored, part).is_some() };
        // The history drops the oldest replacements of the whole document first.
        let may_hide_replacement = || {
            before.stored.version + 1 < version.stored.version
                && older.iter().all(|own| own.stored.part.is_some())
        };
        match &version.stored.part {
            Some(changed) if **changed == *part || !may_hide_replacement() => **changed == *part,
            _ => self.digest(&version.stored, part) != self.digest(&before.stored, part),
        }
    }
}

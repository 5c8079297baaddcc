//! The versions of a named part: those of the document in which it changed.
//!
//! Invariants: they are found by comparing the versions that are kept, each of which is taken apart once; one caller does
//! so at a time, for reads are not counted. All lists of versions begin with the newest.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use gogate_cluster::state::{HISTORY, Version};
use tokio::sync::Mutex;

use super::{error::ApiError, work::blocking};
use crate::config::{
    self,
    named_parts::{Entries, text_of_part},
};

/// Knows the parts of the versions that are kept.
#[derive(Default)]
pub struct PartVersions {
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known(Vec<(Weak<Version>, Arc<Digests>)>);

/// By part: the hash of what it says, and how many entries it has.
type Digests = BTreeMap<String, ([u8; 32], usize)>;

type Kept = Vec<Arc<Version>>;

// === impl PartVersions ===

impl PartVersions {
    /// The parts of the newest version, each with the version since which it is so, and the number of its entries.
    pub(crate) async fn latest(
        &self,
        kept: Kept,
    ) -> Result<BTreeMap<String, (Arc<Version>, usize)>, ApiError> {
        self.with(move |known| {
            let parts = kept.first().map(|newest| known.of(newest)).unwrap_or_default();
            let latest = parts.iter().filter_map(|(part, (_, entries))| {
                Some((part.clone(), (known.changes(&kept, part).next()?.clone(), *entries)))
            });
            latest.collect()
        })
        .await
    }

    /// Those in which a part changed.
    pub(crate) async fn changes(&self, kept: Kept, part: String) -> Result<Kept, ApiError> {
        self.with(move |known| known.changes(&kept, &part).cloned().collect()).await
    }

    /// Whether a part is what it was in the version `since`, and has been all the time.
    pub(crate) async fn is_unchanged(
        &self,
        kept: Kept,
        part: Arc<str>,
        since: u64,
    ) -> Result<bool, ApiError> {
        self.with(move |known| {
            let now = kept.first().and_then(|newest| known.digest(newest, &part));
            match kept.iter().position(|kept| kept.version == since) {
                Some(index) => kept[..=index].iter().all(|kept| known.digest(kept, &part) == now),
                None => since == 0 && now.is_none(),
            }
        })
        .await
    }

    /// A part as the newest version has it, and the version to name in `If-Match`; none: it has no such part.
    pub(crate) async fn text(
        &self,
        kept: Kept,
        part: Arc<str>,
        secrets: bool,
    ) -> Result<Option<(u64, String)>, ApiError> {
        self.with(move |known| {
            let newest = kept.first()?;
            let text = text_of_part(&newest.content, &part).ok()?;
            let is_whole = text.len() == newest.content.len() && text == *newest.content;
            let since = match known.digest(newest, &part) {
                _ if is_whole => newest,
                Some(_) => known.changes(&kept, &part).next()?,
                None => return None,
            };
            // The oldest of a full history is gone with the next change of any part.
            let is_last = kept.len() >= HISTORY && kept.last().is_some_and(|last| Arc::ptr_eq(last, since));
            let version = if is_last { newest.version } else { since.version };
            Some((version, if secrets { text.into_owned() } else { config::redact(&text).into_owned() }))
        })
        .await
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Known) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let mut known = self.known.clone().lock_owned().await;
        blocking("the parts could not be read", move || work(&mut known)).await
    }
}

// === impl Known ===

impl Known {
    fn of(&mut self, version: &Arc<Version>) -> Arc<Digests> {
        if let Some((_, digests)) = self.0.iter().find(|(known, _)| known.as_ptr() == Arc::as_ptr(version)) {
            return digests.clone();
        }
        let entries = Entries::parse(&version.content).unwrap_or_default();
        let digest = |(part, count): (&str, usize)| {
            (part.to_owned(), (config::sha256(entries.json_of(part).to_string().as_bytes()), count))
        };
        let digests: Arc<Digests> = Arc::new(entries.parts().into_iter().map(digest).collect());
        self.0.retain(|(known, _)| known.strong_count() > 0);
        self.0.push((Arc::downgrade(version), digests.clone()));
        digests
    }

    fn digest(&mut self, version: &Arc<Version>, part: &str) -> Option<[u8; 32]> {
        self.of(version).get(part).map(|(digest, _)| *digest)
    }

    /// The oldest that is kept counts as a change if it has the part.
    fn changes<'a>(
        &mut self,
        kept: &'a [Arc<Version>],
        part: &str,
    ) -> impl Iterator<Item = &'a Arc<Version>> {
        kept.iter().enumerate().filter_map(move |(index, version)| {
            let before = kept.get(index + 1).and_then(|before| self.digest(before, part));
            (self.digest(version, part) != before).then_some(version)
        })
    }
}

//! The index of the document that this node runs, with which changes are validated and compiled without the whole document.
//!
//! The publisher maintains the index. There is none while the node runs anything but exactly the stored document, such as
//! the routes of containers in addition, or the document without a component that failed.

use std::{sync::Arc, time::Duration};

use gogate_cluster::state::{SharedText, Splice, StoredVersion};
use gogate_config::{
    document::Document,
    incremental::{DocumentChange, DocumentIndex, IndexUpdate, TextSplice, Validation},
};
use gogate_http::memory::Ceiling;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, watch};

use crate::document_memory;

/// How long a reader waits for the index to reach a version that has been activated.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

/// A shared handle to the index.
#[derive(Debug, Clone, Default)]
pub struct RunningIndex {
    indexed: Arc<RwLock<Option<IndexedVersion>>>,
    updates: watch::Sender<()>,
}

/// A version of the document with its index.
#[derive(Debug)]
pub struct IndexedVersion {
    /// The version number.
    pub version: u64,
    /// The indexed text.
    pub text: SharedText,
    /// The index of `text`.
    pub index: DocumentIndex,
}

/// Access to the index, which delays the activation of the next version until it is dropped.
pub type IndexGuard = OwnedRwLockReadGuard<Option<IndexedVersion>, IndexedVersion>;

impl IndexedVersion {
    /// Validates the change from the indexed text to `text`, and also returns the splices between both. Returns `None` if
    /// the texts are equal, or if `text` must be validated as a whole. Call it on a blocking thread.
    pub fn change_to(
        &self,
        text: &SharedText,
        validation: Validation<'_>,
    ) -> Option<(Vec<TextSplice>, DocumentChange)> {
        let splices = self.splices_to(text);
        let change = self.index.change(Some(&splices).filter(|splices| !splices.is_empty())?, validation)?;
        Some((splices, change))
    }

    fn splices_to(&self, text: &SharedText) -> Vec<TextSplice> {
        text.splices_from(&self.text).into_iter().map(|own| (own.range, own.text)).collect()
    }

    /// Returns `text` without the entries of other parts than `part`, at a cost that depends on its differences from the indexed text.
    /// Returns `None` if `text` must be parsed as a whole. Call it on a blocking thread.
    pub fn without_other_parts(&self, text: &SharedText, part: &str) -> Option<String> {
        self.index.spliced_text_without_other_parts(&self.splices_to(text), part)
    }

    /// Returns the memory for validating and compiling the change to `text`.
    pub fn memory_for_change(&self, text: &SharedText) -> usize {
        text.splices_from(&self.text).iter().map(|splice| document_memory::for_compiling(&splice.text)).sum()
    }

    /// Returns the indexed text after `splices`.
    pub fn text_after(&self, splices: &[TextSplice]) -> Option<SharedText> {
        let splices: Vec<_> = splices.iter().cloned().map(|(range, text)| Splice { range, text }).collect();
        self.text.spliced(&splices)
    }
}

impl RunningIndex {
    /// Returns the index of whichever version the node runs.
    pub async fn get(&self) -> Option<IndexGuard> {
        OwnedRwLockReadGuard::try_map(Arc::clone(&self.indexed).read_owned().await, Option::as_ref).ok()
    }

    /// Returns the index of an activated version, or `None` if the node runs another version.
    pub async fn of(&self, version: &StoredVersion) -> Option<IndexGuard> {
        let mut updates = self.updates.subscribe();
        loop {
            let indexed = self.get().await?;
            if indexed.version >= version.version {
                return Some(indexed)
                    .filter(|indexed| indexed.version == version.version && indexed.text == version.text);
            }
            drop(indexed);
            tokio::time::timeout(UPDATE_TIMEOUT, updates.changed()).await.ok()?.ok()?;
        }
    }

    pub(crate) async fn clear(&self) {
        *self.indexed.write().await = None;
        self.updates.send_replace(());
    }

    /// Indexes `version`, which has been validated as `document`, in the background. Readers wait for the result.
    pub(crate) async fn replace(&self, version: &StoredVersion, document: Document) {
        let mut indexed = Arc::clone(&self.indexed).write_owned().await;
        let (version, text) = (version.version, version.text.clone());
        self.updates.send_replace(());
        // The lock owns the task, because the next writer waits until the task has ended.
        tokio::task::spawn_blocking(move || {
            *indexed = None;
            let index = Ceiling::Required.run(|| DocumentIndex::new(&text.render(), &document));
            *indexed = index.ok().flatten().map(|index| IndexedVersion { version, text, index });
        });
    }

    /// Advances the index to `version` by the update of a change that was validated with it.
    pub(crate) async fn update(&self, version: &StoredVersion, update: IndexUpdate) {
        if let Some(indexed) = &mut *self.indexed.write().await {
            indexed.index.update(update);
            (indexed.version, indexed.text) = (version.version, version.text.clone());
        }
        self.updates.send_replace(());
    }
}

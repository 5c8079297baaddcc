//! A cache of gateway documents with their secrets redacted.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use gogate_cluster::state::StoredVersion;
use gogate_control::document_memory;
use gogate_http::memory::{memory_max, pressure};
use tokio::sync::Mutex;

use crate::{error::ApiError, work::run_with_memory};

/// Maximum size of the cached texts, apart from the latest. They use at most the node's memory divided by [`MEMORY_DIVISOR`].
const CACHED_BYTES_MAX: usize = 64 << 20;
const MEMORY_DIVISOR: usize = 32;

/// Caches the text of configuration versions with their secrets redacted. Each version is redacted only once,
/// even if the client disconnects, so that repeated reads cannot waste CPU.
#[derive(Default)]
pub struct RedactedConfigCache {
    /// Entries for versions that the cluster has dropped are removed at the next insertion.
    cached: Arc<Mutex<Vec<CacheEntry>>>,
}

struct CacheEntry {
    version: Weak<StoredVersion>,
    shown: RedactedDocument,
}

/// A document version with its secrets redacted.
#[derive(Clone)]
pub(crate) struct RedactedDocument {
    pub(crate) text: Bytes,
    /// The SHA-256 hash of the redacted text.
    pub(crate) sha256: Arc<str>,
}

impl RedactedConfigCache {
    pub(crate) async fn text(&self, document: &Arc<StoredVersion>) -> Result<Bytes, ApiError> {
        Ok(self.get(document).await?.text)
    }

    pub(crate) async fn get(&self, document: &Arc<StoredVersion>) -> Result<RedactedDocument, ApiError> {
        let mut cached = self.cached.clone().lock_owned().await;
        let document = document.clone();
        let is_same_version = |cached: &&CacheEntry| cached.version.as_ptr() == Arc::as_ptr(&document);
        if let Some(cached) = cached.iter().find(is_same_version) {
            return Ok(cached.shown.clone());
        }
        run_with_memory(
            "the document could not be redacted",
            document_memory::for_parsing(&document.text.render()),
            move || {
                let text = Bytes::from(gogate_config::redact(&document.text.render()).into_owned());
                let shown = RedactedDocument { sha256: gogate_config::sha256_hex(&text).into(), text };
                cached.retain(|cached| cached.version.strong_count() > 0);
                let capacity = pressure::cache_capacity(CACHED_BYTES_MAX.min(memory_max() / MEMORY_DIVISOR));
                while cached.iter().map(|cached| cached.shown.text.len()).sum::<usize>() > capacity {
                    cached.remove(0);
                }
                cached.push(CacheEntry { version: Arc::downgrade(&document), shown: shown.clone() });
                shown
            },
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::{SharedText, Version};

    use super::*;

    #[tokio::test]
    async fn redacted_text_is_cached_until_its_version_is_dropped() {
        let version = |content: &str| {
            let content = content.into();
            let whole = Version { version: 1, content, sha256: String::new(), by: String::new(), at_ms: 0 };
            Arc::new(StoredVersion::new(&whole, &SharedText::default()))
        };
        let (redacted, first) =
            (RedactedConfigCache::default(), version("policies: { a: { jwt: { secret: x } } }"));
        let text = redacted.text(&first).await.unwrap();
        assert_eq!(text, "policies: { a: { jwt: { secret: \"***\" } } }");
        assert_eq!(redacted.text(&first).await.unwrap().as_ptr(), text.as_ptr());
        drop(first);
        assert_eq!(redacted.text(&version("services: {}")).await.unwrap(), "services: {}");
        assert_eq!(redacted.cached.lock().await.len(), 1);
    }
}

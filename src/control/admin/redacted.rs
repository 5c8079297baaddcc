//! Documents as everybody may see them.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use gogate_cluster::state::Version;
use tokio::sync::Mutex;

use super::{error::ApiError, work::blocking};
use crate::config;

/// The texts of versions as everybody may see them. Each is made once, however many ask and leave: reads are not counted.
#[derive(Default)]
pub struct Redacted {
    /// Of those that are kept.
    known: Arc<Mutex<Vec<Known>>>,
}

struct Known {
    version: Weak<Version>,
    shown: Shown,
}

/// What everybody may see of a version.
#[derive(Clone)]
pub(crate) struct Shown {
    pub(crate) text: Bytes,
    /// Of that text.
    pub(crate) sha256: Arc<str>,
}

// === impl Redacted ===

impl Redacted {
    pub(crate) async fn text(&self, document: &Arc<Version>) -> Result<Bytes, ApiError> {
        Ok(self.shown(document).await?.text)
    }

    pub(crate) async fn shown(&self, document: &Arc<Version>) -> Result<Shown, ApiError> {
        let mut known = self.known.clone().lock_owned().await;
        let document = document.clone();
        let is_it = |known: &&Known| known.version.as_ptr() == Arc::as_ptr(&document);
        if let Some(known) = known.iter().find(is_it) {
            return Ok(known.shown.clone());
        }
        blocking("the document could not be redacted", move || {
            let text = Bytes::from(config::redact(&document.content).into_owned());
            let shown = Shown { sha256: config::sha256_hex(&text).into(), text };
            known.retain(|known| known.version.strong_count() > 0);
            known.push(Known { version: Arc::downgrade(&document), shown: shown.clone() });
            shown
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_version_is_redacted_once_and_forgotten_with_it() {
        let version = |content: &str| {
            let content = content.into();
            Arc::new(Version { version: 1, content, sha256: String::new(), by: String::new(), at_ms: 0 })
        };
        let (redacted, first) = (Redacted::default(), version("policies: { a: { jwt: { secret: x } } }"));
        let text = redacted.text(&first).await.unwrap();
        assert_eq!(text, "policies: { a: { jwt: { secret: \"***\" } } }");
        assert_eq!(redacted.text(&first).await.unwrap().as_ptr(), text.as_ptr());
        drop(first);
        assert_eq!(redacted.text(&version("services: {}")).await.unwrap(), "services: {}");
        assert_eq!(redacted.known.lock().await.len(), 1);
    }
}

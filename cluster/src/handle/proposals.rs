//! Commits commands, and sends large documents as deltas or in chunks.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::Cluster;
use crate::{
    error::ProposeError,
    platform,
    state::{
        COMPRESSED_UPLOADS_SINCE, Command, DELTAS_SINCE, DocumentDelta, NewDocument, Outcome, PART_BYTES,
        State, compress_upload,
    },
};

/// The pause before an idempotent write with an unknown outcome is proposed again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Cluster {
    /// Commits `command`, and returns once it is on a majority's disks and applied by the leader. A follower
    /// forwards the command within `timeout`. A large document is compressed, and uploaded in chunks if necessary.
    pub async fn propose(&self, command: Command, timeout: Duration) -> Result<Outcome, ProposeError> {
        self.boxed_propose(command, timeout).await
    }

    fn boxed_propose(
        &self,
        command: Command,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            self.check_raft_available().map_err(|reason| ProposeError::NotDone { reason })?;
            let begun = Instant::now();
            let deadline = begun + timeout;
            // A command with an idempotency key is applied at most once, so it can be retried after an unknown
            // outcome.
            let is_idempotent = matches!(command, Command::Once { .. });
            let mut commands = Vec::with_capacity(1);
            let command = self.shrink_if_large(command, &mut commands, deadline).await?;
            commands.push(command);
            let again = is_idempotent.then(|| commands.clone());
            let proposed = self.propose_with_deadline(commands, deadline).await;
            let (Err(ProposeError::Unknown { .. }), Some(again)) = (&proposed, again) else {
                return proposed;
            };
            while self.check_raft_available().is_ok() && Instant::now() + RETRY_PAUSE < deadline {
                tokio::time::sleep(RETRY_PAUSE).await;
                if let Ok(outcome) = self.propose_with_deadline(again.clone(), deadline).await {
                    return Ok(outcome);
                }
            }
            Err(ProposeError::Unknown {
                waited_ms: u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX),
            })
        })
    }

    async fn propose_with_deadline(
        &self,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.node().proposer.propose(commands, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Replaces the content of a large document with a delta, or else with a reference to an upload.
    /// Other commands are returned unchanged. An upload of one chunk is added to `preceding`, the commands that go
    /// into the same entry.
    async fn shrink_if_large(
        &self,
        command: Command,
        preceding: &mut Vec<Command>,
        deadline: Instant,
    ) -> Result<Command, ProposeError> {
        if let Command::PutDocument(document) = &command
            && let Some(delta) = self.delta_from_expected_version(document)
        {
            return Ok(Command::PutDelta {
                delta,
                document: NewDocument { content: "".into(), ..document.clone() },
            });
        }
        match command {
            Command::PutDocument(mut document) if document.content.len() > PART_BYTES => {
                let (upload, parts) = self.upload_content(&mut document, preceding, deadline).await?;
                Ok(Command::PutUploaded { upload, parts, document })
            }
            Command::EditDocument { mut edit, mut document } if document.content.len() > PART_BYTES => {
                edit.upload = Some(self.upload_content(&mut document, preceding, deadline).await?);
                Ok(Command::EditDocument { edit, document })
            }
            Command::Once { key, fingerprint, command } => {
                let command = Box::new(Box::pin(self.shrink_if_large(*command, preceding, deadline)).await?);
                Ok(Command::Once { key, fingerprint, command })
            }
            Command::Rollout { step, command } => {
                let command = Box::new(Box::pin(self.shrink_if_large(*command, preceding, deadline)).await?);
                Ok(Command::Rollout { step, command })
            }
            Command::Described { description, command } => {
                let command = Box::new(Box::pin(self.shrink_if_large(*command, preceding, deadline)).await?);
                Ok(Command::Described { description, command })
            }
            other => Ok(other),
        }
    }

    /// Moves the content of `document` into an upload, and returns the upload's id and its number of chunks.
    async fn upload_content(
        &self,
        document: &mut NewDocument,
        preceding: &mut Vec<Command>,
        deadline: Instant,
    ) -> Result<(u64, u32), ProposeError> {
        let bytes = self.encode_upload(std::mem::take(&mut document.content)).await?;
        let upload = platform::random();
        if bytes.len() > PART_BYTES {
            return Ok((upload, self.upload_chunks(upload, &bytes, deadline).await?));
        }
        preceding.push(Command::StorePart { upload, part: 0, bytes });
        Ok((upload, 1))
    }

    /// Returns `None` unless the document is large, and differs little from the version that it must replace.
    fn delta_from_expected_version(&self, document: &NewDocument) -> Option<DocumentDelta> {
        const DOCUMENT_BYTES_MIN: usize = 32 << 10;
        let expected = document.expected.filter(|_| document.content.len() >= DOCUMENT_BYTES_MIN)?;
        let base = self.read(|state| {
            state.documents().stored(expected).filter(|_| state.format() >= DELTAS_SINCE).cloned()
        })?;
        let delta = DocumentDelta::new(&base.render(), &document.content);
        (delta.size() <= PART_BYTES.min(document.content.len() / 2)).then_some(delta)
    }

    async fn encode_upload(&self, text: Arc<str>) -> Result<Bytes, ProposeError> {
        if self.read(State::format) < COMPRESSED_UPLOADS_SINCE {
            return Ok(Bytes::copy_from_slice(text.as_bytes()));
        }
        let compressed = platform::spawn_blocking(move || compress_upload(&text)).await;
        compressed.map_err(|error| ProposeError::NotDone {
            reason: format!("the document cannot be compressed: {error}"),
        })
    }

    /// Commits `bytes` in chunks that readers cannot see yet. Returns the number of chunks.
    async fn upload_chunks(
        &self,
        upload: u64,
        bytes: &Bytes,
        deadline: Instant,
    ) -> Result<u32, ProposeError> {
        let node = self.node();
        let parts = (0..).zip(bytes.chunks(PART_BYTES)).map(|(part, chunk)| {
            let command = Command::StorePart { upload, part, bytes: bytes.slice_ref(chunk) };
            node.proposer.propose(vec![command], deadline.saturating_duration_since(Instant::now()))
        });
        let stored = join_all(parts).await;
        let count = u32::try_from(stored.len()).unwrap_or(u32::MAX);
        for part in stored {
            part.map_err(|error| ProposeError::NotDone {
                reason: format!("the change is sent in {count} parts, and one was not stored ({error})"),
            })?;
        }
        Ok(count)
    }
}

//! The calls by which nodes find and copy the contents of sites.

use std::{io, time::Duration};

use bytes::Bytes;
use gogate_cluster::{Member, state::NodeId};
use gogate_site::{manifest::Content, pack::pack_size};
use serde::{Deserialize, Serialize};

use super::{
    node::Sites,
    pack_writer::PackWriter,
    store::{ContentStore, group_by_size},
};

const PROGRESS_TOPIC: &str = "site-progress";
const READ_TOPIC: &str = "site-read";
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// The reason why a version could not be fetched.
pub(super) struct FetchFailure {
    pub(super) error: io::Error,
    /// Whether a majority of the voters has responded, and no node has reported that it has the version.
    pub(super) is_absent_everywhere: bool,
}

/// Queries whether a node has stored `manifests` and serves the sites as of `revision`.
#[derive(Serialize, Deserialize)]
pub(super) struct ProgressRequest {
    pub(super) manifests: Vec<Content>,
    pub(super) revision: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Progress {
    Complete,
    Incomplete { fetched_bytes: u64 },
}

/// Requests the chunk at `offset` of the pack of `contents`. The reply is empty if the node lacks a file.
#[derive(Serialize, Deserialize)]
struct ReadRequest {
    contents: Vec<Content>,
    offset: u64,
}

fn encode(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message).expect("messages consist of strings and numbers").into()
}

impl Sites {
    pub(super) fn serve_peers(&self) {
        let status = self.status.clone();
        self.cluster.serve_calls(PROGRESS_TOPIC, move |request| {
            let status = status.lock();
            let request = serde_json::from_slice::<ProgressRequest>(&request).ok();
            let is_complete = request.as_ref().is_some_and(|request| {
                request.revision <= status.revision
                    && request.manifests.iter().all(|manifest| status.complete.contains(manifest))
            });
            let manifests = request.iter().flat_map(|request| &request.manifests);
            let fetched_bytes = manifests.filter_map(|manifest| status.fetched_bytes.get(manifest)).sum();
            let incomplete = Progress::Incomplete { fetched_bytes };
            std::future::ready(encode(&if is_complete { Progress::Complete } else { incomplete }))
        });
        let store = self.store.clone();
        self.cluster.serve_calls(READ_TOPIC, move |request| {
            let store = store.clone();
            async move {
                let read = store.run(move |store| {
                    let ReadRequest { contents, offset } = serde_json::from_slice(&request)?;
                    store.pack_encoder(contents, offset).next().transpose()
                });
                read.await.ok().flatten().unwrap_or_default()
            }
        });
    }

    /// Returns every member with its progress, or with `None` if it does not respond.
    pub(super) async fn query_progress(&self, request: &ProgressRequest) -> Vec<(Member, Option<Progress>)> {
        let replies = self.cluster.call_live_members(PROGRESS_TOPIC, encode(request), PROGRESS_TIMEOUT).await;
        replies
            .into_iter()
            .map(|(member, reply)| (member, reply.and_then(|reply| serde_json::from_slice(&reply).ok())))
            .collect()
    }

    /// Returns the name of each live node that lacks files of `manifest`, with the bytes that the node has fetched.
    pub async fn copies_in_progress(&self, manifest: Content) -> Vec<(String, u64)> {
        let members = self.query_progress(&ProgressRequest { manifests: vec![manifest], revision: 0 }).await;
        let incomplete = members.into_iter().filter_map(|(member, progress)| match progress? {
            Progress::Complete => None,
            Progress::Incomplete { fetched_bytes } => Some((member.name, fetched_bytes)),
        });
        incomplete.collect()
    }

    /// Fetches whatever this node lacks of a manifest and its files.
    pub(super) async fn fetch_version(&self, manifest: Content) -> Result<(), FetchFailure> {
        let mut members =
            self.query_progress(&ProgressRequest { manifests: vec![manifest], revision: 0 }).await;
        let voters = members.iter().filter(|(member, _)| member.voter).count();
        members.retain(|(_, progress)| progress.is_some());
        let is_absent_everywhere = members.iter().filter(|(member, _)| member.voter).count() * 2 > voters
            && members.iter().all(|(_, progress)| *progress != Some(Progress::Complete));
        members.retain(|(member, _)| member.id != self.cluster.node_id());
        // The node that received the upload has the files even before it reports them.
        members.sort_by_cached_key(|(_, progress)| {
            (*progress != Some(Progress::Complete), rand::random::<u32>())
        });
        let mut failure = io::Error::other("no other node responds");
        for (member, _) in members {
            match self.fetch_version_from(member.id, manifest).await {
                Ok(()) => return Ok(()),
                Err(error) => failure = error,
            }
        }
        Err(FetchFailure { error: failure, is_absent_everywhere })
    }

    /// Returns the contents of `manifest` that this node lacks. Fails if it lacks the manifest itself.
    pub(super) async fn missing_contents(&self, manifest: Content) -> io::Result<Vec<Content>> {
        let missing = self.store.run(move |store| {
            Ok(store
                .read_manifest(manifest)?
                .contents()
                .into_iter()
                .filter(|content| !store.contains(*content))
                .collect())
        });
        missing.await
    }

    async fn fetch_version_from(&self, member: NodeId, manifest: Content) -> io::Result<()> {
        let missing = match self.missing_contents(manifest).await {
            Ok(missing) => missing,
            Err(_) => {
                self.fetch_contents(member, manifest, &[manifest]).await?;
                self.missing_contents(manifest).await?
            }
        };
        self.fetch_contents(member, manifest, &missing).await?;
        self.store.run(ContentStore::sync_names).await
    }

    /// Stores `contents` from `member`, and counts their bytes as progress of `manifest`.
    async fn fetch_contents(
        &self,
        member: NodeId,
        manifest: Content,
        contents: &[Content],
    ) -> io::Result<()> {
        let mut writer = PackWriter::new(self.store.clone());
        for group in group_by_size(contents) {
            let mut request = ReadRequest { contents: group.to_vec(), offset: 0 };
            while request.offset < pack_size(group.iter().copied()) {
                let reply =
                    self.cluster.call_member(member, READ_TOPIC, encode(&request), READ_TIMEOUT).await;
                let Some(chunk) = reply.filter(|chunk| !chunk.is_empty()) else {
                    // Store the complete files now, so that the next node sends only the others.
                    drop(writer.finish().await);
                    return Err(io::Error::other(format!("node {member} did not send the files")));
                };
                let length = chunk.len() as u64;
                writer = writer.write(chunk).await?;
                request.offset += length;
                *self.status.lock().fetched_bytes.entry(manifest).or_default() += length;
            }
        }
        writer.finish().await
    }
}

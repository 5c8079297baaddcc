//! Streams the contents of published sites into and out of the admin API.

use std::{
    convert::Infallible,
    io::{self, ErrorKind},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_cluster::Backup;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::Instant;

use crate::{
    clock::wall_clock_ms,
    control::{
        admin::{
            body::{Incoming, read_body_until},
            context::Context,
            error::ApiError,
            response::{Body, Response},
        },
        sites::{record::SiteRecord, sync::sites_revision},
    },
    site::{
        backup_header::BackupHeader,
        pack::{CHUNK_BYTES, PackEncoder},
    },
};

/// Timeout for each chunk of an upload. The whole upload may take longer than any other call.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn store_error(error: io::Error) -> ApiError {
    match error.kind() {
        ErrorKind::InvalidData => ApiError::Malformed(format!("{error}; nothing was changed")),
        _ => ApiError::Unavailable(format!(
            "this node cannot use its store of sites: {error}; nothing was changed"
        )),
    }
}

/// Stores the pack that begins with `chunk` and continues in `body`, and returns its size.
pub(super) async fn receive_pack(
    context: &Context,
    mut chunk: Bytes,
    body: &mut Incoming,
    bytes_max: u64,
) -> Result<u64, ApiError> {
    let (mut writer, mut size) = (context.sites.store.pack_writer(), 0);
    loop {
        size += chunk.len() as u64;
        if size > bytes_max {
            return Err(ApiError::TooLarge { limit: bytes_max as usize });
        }
        writer = writer.write(chunk).await.map_err(store_error)?;
        chunk = read_body_until(body, usize::MAX, Instant::now() + CHUNK_TIMEOUT, |read| {
            read.len() >= CHUNK_BYTES
        })
        .await?;
        if chunk.is_empty() {
            return writer.finish().map(|()| size).map_err(store_error);
        }
    }
}

/// Returns a backup of the replicated state, and the contents of its sites if it has any.
pub(super) async fn back_up(context: &Context) -> Result<(Backup, Option<PackEncoder>), ApiError> {
    let (backup, sites) = loop {
        let (revision, sites) =
            context.cluster.read(|state| (sites_revision(state), SiteRecord::read_all(state)));
        let backup = context.cluster.backup(wall_clock_ms());
        if context.cluster.read(sites_revision) == revision {
            break (backup, sites);
        }
    };
    let pack = context.sites.store.run(move |store| {
        let contents = store.referenced_contents(sites.values().flat_map(SiteRecord::published_manifests))?;
        if !store.reserve(&contents).is_empty() {
            return Err(io::Error::other("it has not fetched all files yet"));
        }
        Ok((!contents.is_empty()).then(|| store.pack_encoder(contents, 0)))
    });
    Ok((backup, pack.await.map_err(store_error)?))
}

/// Streams a backup with sites. After a read error the body is shorter than its `Content-Length`, so that the
/// client notices the failure.
pub(super) fn backup_response(state: Bytes, pack: PackEncoder) -> Response {
    let header = BackupHeader { state_bytes: state.len() as u64, pack_bytes: pack.bytes_left() };
    let chunks = stream::unfold(pack, |mut pack| async move {
        let (chunk, pack) = tokio::task::spawn_blocking(move || (pack.next(), pack)).await.ok()?;
        let chunk =
            chunk?.inspect_err(|error| tracing::warn!(%error, "cannot add a site to a backup")).ok()?;
        Some((chunk, pack))
    });
    let frames = stream::iter([header.encode().into(), state])
        .chain(chunks)
        .map(|chunk| Ok::<_, Infallible>(Frame::data(chunk)));
    let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
    let length = BackupHeader::BYTES as u64 + header.state_bytes + header.pack_bytes;
    response.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
    response
}

//! Streams the contents of published sites into and out of the admin API.

use std::{
    convert::Infallible,
    io::{self, ErrorKind},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_cluster::{Backup, BackupAttachment, PortableBackup};
use gogate_control::sites::{pack_writer::PackWriter, record::SiteRecord, sync::sites_revision};
use gogate_site::{
    backup_header::BackupHeader,
    pack::{CHUNK_BYTES, pack_size},
};
use gogate_telemetry::clock::wall_clock_ms;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use tokio::time::Instant;

use crate::{
    call::{
        body::{Incoming, read_body_until},
        query::time_left,
    },
    context::Context,
    error::ApiError,
    response::{Body, Response},
};

/// Timeout for each chunk of an upload. The whole upload may take longer than any other call.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The contents of the sites in a backup.
pub(crate) struct BackupPack {
    bytes: u64,
    chunks: Box<dyn Iterator<Item = io::Result<Bytes>> + Send>,
}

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
pub(crate) async fn receive_pack(
    context: &Context,
    mut chunk: Bytes,
    body: &mut Incoming,
    bytes_max: u64,
) -> Result<u64, ApiError> {
    let (mut writer, mut size) = (PackWriter::new(context.sites.store.clone()), 0);
    loop {
        size += chunk.len() as u64;
        if size > bytes_max {
            return Err(ApiError::TooLarge { limit: bytes_max as usize });
        }
        writer = writer.write(chunk).await.map_err(store_error)?;
        let deadline = Instant::now() + CHUNK_TIMEOUT;
        chunk = read_body_until(body, usize::MAX, || deadline, |read| read.len() >= CHUNK_BYTES).await?;
        if chunk.is_empty() {
            return writer.finish().await.map(|()| size).map_err(store_error);
        }
    }
}

/// Returns a backup of the replicated state, and the contents of its sites.
pub(crate) async fn back_up(
    context: &Context,
    versions_max: usize,
    deadline: Instant,
) -> Result<(Backup, BackupPack), ApiError> {
    let (backup, sites) = loop {
        let (revision, sites) =
            context.cluster.read(|state| (sites_revision(state), SiteRecord::read_all(state)));
        let backup = context.cluster.backup_with_versions(wall_clock_ms(), versions_max);
        if context.cluster.read(sites_revision) == revision {
            break (backup, sites);
        }
    };
    if let Some(record) = sites.unreadable.values().next() {
        return Err(ApiError::Refused(format!(
            "{record}, so a backup would lack the files of that site: use another node, or delete the site"
        )));
    }
    let manifests: Vec<_> = sites.readable.values().flat_map(SiteRecord::published_manifests).collect();
    let timeout = time_left(deadline);
    let pack = context.sites.store.run(move |store| {
        let contents = store.reserve_for_backup(&manifests, timeout)?;
        Ok(BackupPack {
            bytes: pack_size(contents.iter().copied()),
            chunks: Box::new(store.verified_pack(&contents)),
        })
    });
    Ok((backup, pack.await.map_err(store_error)?))
}

/// Stores the pack that a portable backup contains.
pub(crate) async fn store_attached_pack(context: &Context, pack: BackupAttachment) -> Result<(), ApiError> {
    let mut writer = PackWriter::new(context.sites.store.clone());
    for chunk in pack {
        let chunk = chunk.map_err(|problem| store_error(io::Error::new(ErrorKind::InvalidData, problem)))?;
        writer = writer.write(chunk).await.map_err(store_error)?;
    }
    writer.finish().await.map_err(store_error)
}

/// Encodes a backup with the contents of its sites. Unless the file would be too large for the commands of earlier
/// releases, `is_portable` selects the encoding that all of them accept. Call it on a blocking thread.
pub(crate) fn backup_response(backup: &Backup, pack: BackupPack, is_portable: bool) -> Response {
    let BackupPack { bytes: pack_bytes, chunks: mut pack } = pack;
    if is_portable {
        match PortableBackup::new(backup, pack, pack_bytes) {
            Ok(file) => return streamed_response(file.file_bytes(), file),
            Err(unread) => pack = unread,
        }
    }
    let state = backup.encode();
    if pack_bytes == 0 {
        return Response::new(Full::new(state).into());
    }
    let header = BackupHeader { state_bytes: state.len() as u64, pack_bytes };
    let length = BackupHeader::BYTES as u64 + header.state_bytes + pack_bytes;
    streamed_response(length, [Ok(header.encode().into()), Ok(state)].into_iter().chain(pack))
}

/// After a read error the body is shorter than its `Content-Length`, so that the client notices the failure.
fn streamed_response(
    length: u64,
    chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
) -> Response {
    let chunks = stream::unfold(chunks, |mut chunks| async move {
        let (chunk, chunks) = tokio::task::spawn_blocking(move || (chunks.next(), chunks)).await.ok()?;
        let chunk =
            chunk?.inspect_err(|error| tracing::warn!(%error, "cannot add a site to a backup")).ok()?;
        Some((chunk, chunks))
    });
    let frames = chunks.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk)));
    let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
    response.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
    response
}

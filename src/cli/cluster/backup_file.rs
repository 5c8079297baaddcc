//! Reads and verifies backup files. The state is held in memory, and the contents of sites are streamed.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use bytes::Bytes;
use gogate_control::atomic_file::StagedFile;
use gogate_site::{
    backup_header::BackupHeader,
    pack::{CHUNK_BYTES, PackDecoder},
};
use serde_json::Value;

use crate::{cli::client::Download, node::offline};

/// The start of a backup, up to the chunk in which its state ends.
#[derive(Default)]
pub(super) struct BackupStart(pub(super) Vec<u8>);

fn invalid(problem: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("the response is not a valid backup: {problem}"))
}

impl BackupStart {
    pub(super) fn read(chunks: &mut impl Iterator<Item = io::Result<Bytes>>) -> io::Result<Self> {
        let mut start = Self::default();
        while !start.has_sites()
            && let Some(chunk) = chunks.next()
        {
            start.append(&chunk?)?;
        }
        Ok(start)
    }

    fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(chunk);
        if self.0.len() > offline::BYTES_MAX {
            return Err(io::Error::other(format!(
                "the state in a backup can have at most {} MiB",
                offline::BYTES_MAX >> 20
            )));
        }
        Ok(())
    }

    /// Returns whether the state is complete and is followed by the contents of sites.
    pub(super) fn has_sites(&self) -> bool {
        BackupHeader::split(&self.0).is_some()
    }

    /// Verifies the state and returns its summary.
    pub(super) fn inspect(&self) -> Result<Value, String> {
        let Some((header, state, _)) = BackupHeader::split(&self.0) else { return offline::inspect(&self.0) };
        let mut summary = offline::inspect(state)?;
        summary["bytes"] =
            header.pack_bytes.saturating_add((BackupHeader::BYTES + state.len()) as u64).into();
        Ok(summary)
    }
}

/// Opens a file, or standard input for `-`, as a sequence of chunks.
pub(super) fn open(file: &Path) -> io::Result<impl Iterator<Item = io::Result<Bytes>>> {
    let mut reader: Box<dyn Read> =
        if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    Ok(std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        let read = (&mut reader).take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        read.map(|count| (count > 0).then(|| Bytes::from(chunk))).transpose()
    }))
}

/// Writes a backup to standard output for `-`, and otherwise replaces `file` once the backup is verified.
/// Returns the backup's summary.
pub(super) async fn save(download: Download, file: &Path) -> io::Result<Value> {
    if file == Path::new("-") {
        return verify_and_copy(download, &mut io::stdout()).await;
    }
    let mut new = StagedFile::create(file)?;
    let summary = verify_and_copy(download, &mut new).await?;
    new.sync()?.commit()?;
    Ok(summary)
}

async fn verify_and_copy(mut download: Download, output: &mut impl Write) -> io::Result<Value> {
    let mut start = BackupStart::default();
    while !start.has_sites()
        && let Some(chunk) = download.chunk().await?
    {
        start.append(&chunk)?;
    }
    let summary = start.inspect().map_err(invalid)?;
    output.write_all(&start.0)?;
    if let Some((header, _, first_chunk)) = BackupHeader::split(&start.0) {
        let (mut decoder, mut size) = (PackDecoder::default(), first_chunk.len() as u64);
        verify_chunk(&mut decoder, first_chunk)?;
        while let Some(chunk) = download.chunk().await? {
            verify_chunk(&mut decoder, &chunk)?;
            size += chunk.len() as u64;
            output.write_all(&chunk)?;
        }
        header.check_pack_size(size).map_err(invalid)?;
    }
    output.flush().map(|()| summary)
}

fn verify_chunk(decoder: &mut PackDecoder, mut chunk: &[u8]) -> io::Result<()> {
    while decoder.next_event(&mut chunk).map_err(invalid)?.is_some() {}
    Ok(())
}

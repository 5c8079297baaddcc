//! One encoding of a file, with its prepared response headers.

use std::{
    fs::Metadata,
    io::{self, Read},
    ops::Range,
    os::unix::fs::MetadataExt,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use gogate_config::document::Coding;
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    memory::{Kind, ReservedVec},
    net::file_body::{FileBody, OpenFile},
    worker::disk::DiskQueue,
};
use gogate_site::manifest::{Content, ContentHash};
use gogate_telemetry::clock::wall_clock_s;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts};
use httpdate::HttpDate;

use super::{
    conditions::{Selection, Validators},
    hash_cache::HashCache,
    tree::{DamagedContent, TreeFile},
};

/// Files up to this size are held in memory, so that the head and the body take one system call.
const BUFFERED_BYTES_MAX: u64 = 32 << 10;

/// The entity tag of a file up to this size is the hash of its content.
const HASHED_BYTES_MAX: u64 = 8 << 20;

/// The resources with which a lookup loads files.
pub(super) struct Loader<'a> {
    pub(super) hashes: &'a HashCache,
    pub(super) disk: &'a DiskQueue,
    /// Whether the request will probably receive the file from its start.
    pub(super) sends_start: bool,
}

#[derive(Debug)]
pub(super) struct Representation {
    pub(super) coding: Option<Coding>,
    pub(super) headers: HeaderMap,
    validators: Validators,
    size: u64,
    storage: Storage,
}

#[derive(Debug)]
enum Storage {
    Memory(Bytes),
    Disk(Arc<OpenFile>),
}

impl Representation {
    /// Reads a file, and therefore blocks. A file of a published site is verified.
    pub(super) fn load(
        TreeFile { file, hash, .. }: TreeFile,
        media_type: HeaderValue,
        coding: Option<Coding>,
        loader: &Loader<'_>,
    ) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let size = metadata.len();
        // The files of a site have a different time on each node.
        let modified = modification_date(&metadata).filter(|_| hash.is_none());
        if size <= BUFFERED_BYTES_MAX {
            let mut bytes = Vec::with_capacity(size as usize);
            file.take(size).read_to_end(&mut bytes)?;
            let found = Content::from_bytes(&bytes).hash;
            DamagedContent::check(hash, found)?;
            return Ok(Self::in_memory(bytes, found, media_type, coding, modified));
        }
        let etag = if hash.is_some() || size <= HASHED_BYTES_MAX {
            let found = loader.hashes.hash(&file, &metadata, hash.is_some())?;
            DamagedContent::check(hash, found)?;
            content_etag(found)
        } else {
            let (seconds, nanoseconds) = match modified {
                Some(_) => (metadata.mtime(), metadata.mtime_nsec()),
                None => (metadata.ctime(), metadata.ctime_nsec()),
            };
            ascii_value(format!(
                "\"{seconds:x}.{nanoseconds:x}-{size:x}{}\"",
                coding.map_or("", Coding::name)
            ))
        };
        let storage = Storage::Disk(Arc::new(OpenFile::new(file, loader.disk.clone(), loader.sends_start)));
        Ok(Self::new(storage, size, Validators { etag, modified }, media_type, coding))
    }

    pub(super) fn generated(bytes: Vec<u8>, media_type: &'static str) -> Self {
        let hash = Content::from_bytes(&bytes).hash;
        Self::in_memory(bytes, hash, HeaderValue::from_static(media_type), None, None)
    }

    fn in_memory(
        bytes: Vec<u8>,
        hash: ContentHash,
        media_type: HeaderValue,
        coding: Option<Coding>,
        modified: Option<HttpDate>,
    ) -> Self {
        let size = bytes.len() as u64;
        let buffer = ReservedVec::from_vec(Kind::Cache, bytes);
        let validators = Validators { etag: content_etag(hash), modified };
        Self::new(Storage::Memory(buffer.freeze()), size, validators, media_type, coding)
    }

    fn new(
        storage: Storage,
        size: u64,
        validators: Validators,
        media_type: HeaderValue,
        coding: Option<Coding>,
    ) -> Self {
        let (mut headers, is_html) = (HeaderMap::new(), media_type.as_bytes().starts_with(b"text/html"));
        headers.insert(header::CONTENT_TYPE, media_type);
        headers.insert(header::CONTENT_LENGTH, size.into());
        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(header::ETAG, validators.etag.clone());
        if let Some(modified) = validators.modified {
            headers.insert(header::LAST_MODIFIED, ascii_value(modified.to_string()));
        }
        if let Some(coding) = coding {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
        }
        if is_html {
            // Otherwise, browsers estimate a lifetime and keep a page whose scripts a release has removed.
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        }
        Self { coding, headers, validators, size, storage }
    }

    /// Returns the cost of caching this value in bytes. An open file counts like the largest buffered file.
    pub(super) fn weight(&self) -> usize {
        match &self.storage {
            Storage::Memory(bytes) => bytes.len(),
            Storage::Disk(_) => BUFFERED_BYTES_MAX as usize,
        }
    }

    pub(super) fn respond(&self, request: &Parts) -> LocalResponse {
        let size = self.size;
        match self.validators.select(request, size) {
            Selection::Whole => self.response_with_range(0..size),
            Selection::Partial(Range { start, end }) => {
                let mut response = self.response_with_range(start..end);
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
                let headers = response.headers_mut();
                headers.insert(header::CONTENT_LENGTH, (end - start).into());
                headers
                    .insert(header::CONTENT_RANGE, ascii_value(format!("bytes {start}-{}/{size}", end - 1)));
                response
            }
            Selection::NotModified => self.response_without_content(StatusCode::NOT_MODIFIED),
            Selection::PreconditionFailed => self.response_without_content(StatusCode::PRECONDITION_FAILED),
            Selection::RangeNotSatisfiable => {
                let mut response = self.response_without_content(StatusCode::RANGE_NOT_SATISFIABLE);
                response.headers_mut().insert(header::CONTENT_RANGE, ascii_value(format!("bytes */{size}")));
                response
            }
        }
    }

    /// Responds with the whole file as the page of an error, to which conditions and ranges do not apply.
    pub(super) fn respond_with_error(&self, status: StatusCode) -> LocalResponse {
        let mut response = self.response_with_range(0..self.size);
        *response.status_mut() = status;
        for name in [header::ETAG, header::LAST_MODIFIED, header::ACCEPT_RANGES] {
            response.headers_mut().remove(name);
        }
        response
    }

    fn response_with_range(&self, range: Range<u64>) -> LocalResponse {
        let mut response = Response::new(match &self.storage {
            Storage::Memory(bytes) => LocalBody::Full(bytes.slice(range.start as usize..range.end as usize)),
            Storage::Disk(file) => LocalBody::File(Box::new(FileBody::new(Arc::clone(file), range))),
        });
        *response.headers_mut() = self.headers.clone();
        response
    }

    fn response_without_content(&self, status: StatusCode) -> LocalResponse {
        let mut response = Response::new(LocalBody::Full(Bytes::new()));
        *response.status_mut() = status;
        // Compression needs the description of the content to adapt a 304. The client does not receive these headers.
        let content = [header::CONTENT_TYPE, header::CONTENT_LENGTH, header::CONTENT_ENCODING];
        let content = content.into_iter().filter(|_| status == StatusCode::NOT_MODIFIED);
        for name in [header::ETAG, header::VARY, header::CACHE_CONTROL].into_iter().chain(content) {
            if let Some(value) = self.headers.get(&name) {
                response.headers_mut().insert(name, value.clone());
            }
        }
        response
    }
}

/// Returns `None` for the times 0 and 1, which reproducible builds give to all files.
fn modification_date(metadata: &Metadata) -> Option<HttpDate> {
    let seconds = u64::try_from(metadata.mtime().min(wall_clock_s())).ok().filter(|seconds| *seconds > 1)?;
    Some((UNIX_EPOCH + Duration::from_secs(seconds)).into())
}

/// Uses only half of the hash, because the whole hash would let another site include the content.
fn content_etag(hash: ContentHash) -> HeaderValue {
    ascii_value(format!("\"{:.32}\"", hash.to_string()))
}

fn ascii_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("numbers and dates are valid in a header")
}

//! The parts of a request's head that the list of recent failures shows.

use http::{HeaderValue, Uri};

/// Maximum number of bytes stored of the host, and of the path.
const STORED_BYTES_MAX: usize = 256;

/// The host and path of a request.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
}

/// The request id, the host and the path, each on a line. They share one allocation, because every streamed response has a summary.
#[derive(Debug)]
pub(in crate::exchange) struct RequestSummary(Box<[u8]>);

impl<'a> Target<'a> {
    /// Returns the target as the client has sent it.
    pub(in crate::exchange) fn of_client(host: Option<&'a HeaderValue>, uri: &'a Uri) -> Self {
        Self {
            host: host.and_then(|host| host.to_str().ok()).or_else(|| uri.host()).unwrap_or_default(),
            path: uri.path(),
        }
    }
}

impl RequestSummary {
    pub(in crate::exchange) fn new(request_id: &HeaderValue, Target { host, path }: Target<'_>) -> Self {
        let [host, path] = [host, path].map(|text| &text.as_bytes()[..text.len().min(STORED_BYTES_MAX)]);
        Self([request_id.as_bytes(), host, path].join(&b'\n').into())
    }

    pub(in crate::exchange) fn id_host_and_path(&self) -> [String; 3] {
        let mut lines = self.0.split(|byte| *byte == b'\n');
        std::array::from_fn(|_| String::from_utf8_lossy(lines.next().unwrap_or_default()).into_owned())
    }
}

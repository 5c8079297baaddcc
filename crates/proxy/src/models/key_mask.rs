//! Removes the provider's key from a response, because some providers quote it in their errors.

use bytes::Bytes;
use gogate_config::document::Provider;
use gogate_http::memory::{Kind, ReservedVec};
use http::{HeaderMap, HeaderValue, StatusCode};
use memchr::memmem;

/// The shortest keys that are masked in an error and in a successful response. Shorter keys are placeholders such as
/// `ollama`, which ordinary text may contain.
const ERROR_KEY_BYTES_MIN: usize = 8;
const CONTENT_KEY_BYTES_MIN: usize = 12;

#[derive(Debug)]
pub(crate) struct KeyMask {
    /// The header value that ends with the key.
    credential: HeaderValue,
    key_start: usize,
    /// The length of the start of the key with which the last chunk ended. These bytes have been withheld.
    matched: usize,
}

impl KeyMask {
    /// Returns `None` if the key is too short to be masked in a response with this status.
    pub(crate) fn new(provider: &Provider, status: StatusCode) -> Option<Self> {
        let bytes_min = if status.is_success() { CONTENT_KEY_BYTES_MIN } else { ERROR_KEY_BYTES_MIN };
        let key_bytes = provider.key.0.len();
        let key_start = provider.value.len().checked_sub(key_bytes)?;
        (key_bytes >= bytes_min).then(|| Self { credential: provider.value.clone(), key_start, matched: 0 })
    }

    fn key(&self) -> &[u8] {
        &self.credential.as_bytes()[self.key_start..]
    }

    pub(crate) fn remove_from_headers(&self, headers: &mut HeaderMap) {
        let has_key = |value: &HeaderValue| memmem::find(value.as_bytes(), self.key()).is_some();
        while let Some(name) = headers.iter().find(|(_, value)| has_key(value)).map(|(name, _)| name.clone())
        {
            headers.remove(name);
        }
    }

    /// Replaces each byte of the key with an asterisk. Withholds the end of the chunk if the key may begin there.
    pub(crate) fn apply(&mut self, chunk: Bytes) -> Bytes {
        let key = self.key();
        if self.matched == 0 && find_whole_or_start(key, &chunk).is_none() {
            return chunk;
        }
        let mut masked = [&key[..self.matched], &chunk].concat();
        let (mut at, mut matched) = (0, 0);
        while let Some(found) = find_whole_or_start(key, &masked[at..]) {
            at += found;
            let Some(whole) = masked.get_mut(at..at + key.len()) else {
                matched = masked.len() - at;
                masked.truncate(at);
                break;
            };
            whole.fill(b'*');
            at += key.len();
        }
        self.matched = matched;
        ReservedVec::from_vec(Kind::Bodies, masked).freeze()
    }

    /// Masks the last chunk of the body, and withholds nothing.
    pub(crate) fn finish(&mut self, chunk: Bytes) -> Bytes {
        let masked = self.apply(chunk);
        match std::mem::take(&mut self.matched) {
            0 => masked,
            matched => [&masked, &self.key()[..matched]].concat().into(),
        }
    }
}

/// Returns the position of the first `key` in `bytes`, or of a start of `key` with which `bytes` end. It does not use `memmem`, whose
/// preparation of a long key costs more than the search in an event of a stream.
fn find_whole_or_start(key: &[u8], bytes: &[u8]) -> Option<usize> {
    memchr::memchr_iter(key[0], bytes)
        .find(|start| bytes[*start..].iter().zip(key).all(|(one, other)| one == other))
}

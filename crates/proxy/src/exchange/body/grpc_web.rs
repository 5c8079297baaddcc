//! Translates between gRPC and gRPC-Web, its variant for browsers (grpc/grpc, doc/PROTOCOL-WEB.md).
//!
//! A request is converted as soon as its route is known, so that all rules for gRPC calls apply to it.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::{BufMut, Bytes};
use gogate_http::memory::reserve_chunk;
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;

const GRPC_CONTENT_TYPE: &[u8] = b"application/grpc";
const WEB_CONTENT_TYPE_SUFFIX: &[u8] = b"-web";
const TEXT_CONTENT_TYPE_SUFFIX: &[u8] = b"-text";

/// The flag byte that marks a gRPC-Web message as trailers.
const TRAILERS_FLAG: u8 = 0x80;

/// The encoding of a gRPC-Web call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrpcWeb {
    Binary,
    /// Base64 encoding, which browsers can read before the response is complete.
    Text,
}

/// Decodes base64 that arrives in chunks and may have padding in the middle.
#[derive(Debug, Default)]
pub(crate) struct Base64Decoder {
    /// Up to three characters that do not form a complete base64 group yet.
    rest: Vec<u8>,
}

impl GrpcWeb {
    /// Converts gRPC-Web request headers to gRPC. Returns `None` and changes nothing for other requests.
    pub(crate) fn translate_request(headers: &mut HeaderMap) -> Option<Self> {
        let kind = headers.get(header::CONTENT_TYPE)?.as_bytes();
        let rest = kind.strip_prefix(GRPC_CONTENT_TYPE)?.strip_prefix(WEB_CONTENT_TYPE_SUFFIX)?;
        let (web, format) = match rest.strip_prefix(TEXT_CONTENT_TYPE_SUFFIX) {
            Some(format) => (Self::Text, format),
            None => (Self::Binary, rest),
        };
        if !matches!(format, [] | [b'+' | b';', ..]) {
            return None;
        }
        let kind = HeaderValue::from_bytes(&[GRPC_CONTENT_TYPE, format].concat()).ok()?;
        headers.insert(header::CONTENT_TYPE, kind);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        if web == Self::Text {
            headers.remove(header::CONTENT_LENGTH);
        }
        Some(web)
    }

    /// Converts gRPC response headers to gRPC-Web. Returns `false` and changes nothing for other responses.
    pub(crate) fn translate_response(self, headers: &mut HeaderMap) -> bool {
        let kind = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
        let Some(format) = kind.and_then(|kind| kind.strip_prefix(GRPC_CONTENT_TYPE)) else { return false };
        let text = if self == Self::Text { TEXT_CONTENT_TYPE_SUFFIX } else { b"" };
        let Ok(kind) =
            HeaderValue::from_bytes(&[GRPC_CONTENT_TYPE, WEB_CONTENT_TYPE_SUFFIX, text, format].concat())
        else {
            return false;
        };
        headers.insert(header::CONTENT_TYPE, kind);
        headers.remove(header::CONTENT_LENGTH);
        true
    }

    /// Translates a frame of the response body. Trailers become the last message.
    pub(crate) fn translate_frame(self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => encode_trailers(&frame.into_trailers().unwrap_or_default()),
        };
        Frame::data(match self {
            Self::Binary => data,
            Self::Text => reserve_chunk(BASE64.encode(data)),
        })
    }
}

fn encode_trailers(trailers: &HeaderMap) -> Bytes {
    let mut fields = Vec::new();
    for (name, value) in trailers {
        for chunk in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            fields.extend_from_slice(chunk);
        }
    }
    let mut message = Vec::with_capacity(5 + fields.len());
    message.put_u8(TRAILERS_FLAG);
    message.put_u32(fields.len() as u32);
    message.extend_from_slice(&fields);
    message.into()
}

impl Base64Decoder {
    /// Returns whether the input so far ends on a base64 group boundary.
    pub(crate) fn is_at_base64_group_boundary(&self) -> bool {
        self.rest.is_empty()
    }

    /// Decodes a chunk together with the remainder of earlier chunks. Returns `None` for invalid base64.
    pub(crate) fn decode(&mut self, chunk: &[u8]) -> Option<Bytes> {
        self.rest.extend_from_slice(chunk);
        let whole = self.rest.len() / 4 * 4;
        let mut decoded = Vec::with_capacity(whole / 4 * 3);
        let mut text = &self.rest[..whole];
        while !text.is_empty() {
            // Decode up to the next padded group, because the decoder accepts padding only at the end.
            let padded = text.iter().position(|byte| *byte == b'=').map_or(text.len(), |at| at / 4 * 4 + 4);
            let (part, next) = text.split_at(padded);
            BASE64.decode_vec(part, &mut decoded).ok()?;
            text = next;
        }
        self.rest.drain(..whole);
        Some(decoded.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate_content_type(kind: &'static str) -> (Option<GrpcWeb>, HeaderMap) {
        let fields = [(header::CONTENT_TYPE, kind), (header::CONTENT_LENGTH, "8")];
        let mut headers =
            HeaderMap::from_iter(fields.map(|(name, value)| (name, HeaderValue::from_static(value))));
        (GrpcWeb::translate_request(&mut headers), headers)
    }

    #[test]
    fn content_types_are_translated_in_both_directions() {
        for (kind, expected, seen) in [
            ("application/grpc-web", Some(GrpcWeb::Binary), "application/grpc"),
            ("application/grpc-web+proto", Some(GrpcWeb::Binary), "application/grpc+proto"),
            ("application/grpc-web-text", Some(GrpcWeb::Text), "application/grpc"),
            ("application/grpc-web-text+json", Some(GrpcWeb::Text), "application/grpc+json"),
            ("application/grpc-webby", None, "application/grpc-webby"),
            ("application/grpc", None, "application/grpc"),
            ("text/html", None, "text/html"),
        ] {
            let (web, mut headers) = translate_content_type(kind);
            assert_eq!((web, headers["content-type"].to_str().unwrap()), (expected, seen));
            if let Some(web) = web {
                assert_eq!(headers["te"], "trailers");
                assert!(web.translate_response(&mut headers));
                assert_eq!(headers["content-type"], kind);
            }
        }
        let mut page = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static("text/html"))]);
        assert!(!GrpcWeb::Text.translate_response(&mut page), "an HTML response is not translated");
    }

    #[test]
    fn trailers_are_the_last_message() {
        let trailers = HeaderMap::from_iter([(
            http::HeaderName::from_static("grpc-status"),
            HeaderValue::from_static("0"),
        )]);
        let frame =
            |web: GrpcWeb| web.translate_frame(Frame::trailers(trailers.clone())).into_data().unwrap();
        assert_eq!(&frame(GrpcWeb::Binary)[..], b"\x80\0\0\0\x10grpc-status: 0\r\n");
        assert_eq!(&frame(GrpcWeb::Text)[..], b"gAAAABBncnBjLXN0YXR1czogMA0K");
    }

    #[test]
    fn no_input_panics_and_base64_decoding_ignores_chunk_boundaries() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let read = |chunks: &[&[u8]]| {
                let mut decoder = Base64Decoder::default();
                let decoded: Option<Vec<Bytes>> = chunks.iter().map(|chunk| decoder.decode(chunk)).collect();
                decoded.map(|decoded| decoded.concat())
            };
            let (begin, end) = bytes.split_at(bytes.len() / 3);
            assert_eq!(read(&[bytes]), read(&[begin, end]));
            let text = BASE64.encode(bytes);
            assert_eq!(read(&[text.as_bytes()]).unwrap(), bytes);
        });
    }

    #[test]
    fn base64_may_be_split_and_padded_anywhere() {
        let text = b"aGk=aGVsbG8gd29ybGQ=IQ==";
        for cut in 0..=text.len() {
            let mut decoder = Base64Decoder::default();
            let (begin, end) = text.split_at(cut);
            let decoded = [decoder.decode(begin).unwrap(), decoder.decode(end).unwrap()].concat();
            assert_eq!(decoded, b"hihello world!", "{cut}");
        }
        assert_eq!(Base64Decoder::default().decode(b"a*bc"), None);
        assert_eq!(Base64Decoder::default().decode(b"=abc"), None);
    }
}

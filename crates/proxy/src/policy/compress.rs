//! The `compress` policy, which compresses responses while they stream (RFC 9110, sections 8.4 and 12.5.3).
//!
//! A response is left alone if it is already encoded, partial, bodiless, shorter than `min_bytes` or of
//! another media type, or has `no-transform` or a digest. Every other response gets `Vary`, even if this
//! client accepts no coding.
//!
//! Memory use is bounded by the encoder's window. The encoder is flushed whenever the endpoint pauses or
//! fails, so that server-sent events arrive without delay.

use std::{
    cmp::Reverse,
    io::{self, Write},
    task::Poll,
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use gogate_config::{
    document::{Coding, Compress},
    header_text::utf8_header_value,
};
use gogate_http::{
    framing::bodiless,
    head::headers::is_event_stream,
    memory::{Kind, Reservation, pressure, reserve_chunk},
};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body::Frame;

/// Compressed output is sent once it reaches this size.
const CHUNK_BYTES: usize = 16 << 10;
/// Input bytes to compress before yielding to other tasks: about 0.5 ms of work for JSON, and 2 ms at worst.
const INPUT_BYTES_PER_YIELD: usize = 4 * CHUNK_BYTES;
/// The encoder is flushed after this much input if it has not produced a full chunk.
const INPUT_BYTES_PER_FLUSH: usize = 16 * CHUNK_BYTES;
/// A 256 KiB compression window, which accounts for most of a stream's memory.
const WINDOW_SIZE_LOG2: u32 = 18;
/// Compression levels for dynamic content, with about the CPU cost of nginx's and Envoy's defaults.
const GZIP_LEVEL: u32 = 4;
const BROTLI_LEVEL: u32 = 4;
const ZSTD_LEVEL: i32 = 3;

/// The memory of one encoder. A stalled client keeps its encoder allocated.
const GZIP_MEMORY_BYTES: usize = 512 << 10;
const BROTLI_MEMORY_BYTES: usize = 2 << 20;
const ZSTD_MEMORY_BYTES: usize = 1_280 << 10;

/// The number of codings that a policy can offer.
const CODINGS_MAX: usize = 3;

const VARY_ACCEPT_ENCODING: HeaderValue = HeaderValue::from_static("Accept-Encoding");

/// Compresses one response body.
pub(crate) struct Compressor {
    encoder: Option<Encoder>,
    /// The part of the last input chunk that has not been compressed yet.
    rest: Bytes,
    /// Whether the encoder has received input since the last flush.
    unflushed: bool,
    /// The number of input bytes since output was last sent.
    unsent: usize,
    /// The number of input bytes since the task last yielded, which is less than [`INPUT_BYTES_PER_YIELD`].
    taken: usize,
    should_yield: bool,
    /// An error from reading the uncompressed body. It is returned after the pending compressed output has
    /// been sent.
    failure: Option<io::Error>,
    trailers: Option<HeaderMap>,
    memory: Reservation,
}

enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

/// Selects the coding with the client's highest q-value. The policy's order breaks ties.
pub(crate) fn negotiate_content_coding(policy: &Compress, request: &HeaderMap) -> Option<Coding> {
    let (mut listed, mut any) = ([None; CODINGS_MAX], 0);
    for (name, quality) in accepted_codings(request) {
        match policy.codings.iter().zip(&mut listed).find(|(coding, _)| is_coding(name, coding.name())) {
            Some((_, listed)) => *listed = listed.or(Some(quality)),
            None if name == b"*" => any = quality,
            None => {}
        }
    }
    let qualities =
        policy.codings.iter().zip(listed).map(|(coding, listed)| (*coding, listed.unwrap_or(any)));
    // `min_by_key` returns the first of equal items, whereas `max_by_key` would return the last.
    qualities
        .filter(|(_, quality)| *quality > 0)
        .min_by_key(|(_, quality)| Reverse(*quality))
        .map(|(coding, _)| coding)
}

/// Returns a coding's q-value from `Accept-Encoding` in thousandths, or 0 if it is not acceptable.
pub(crate) fn accept_encoding_quality(coding: &str, request: &HeaderMap) -> u16 {
    let mut any = 0;
    for (name, quality) in accepted_codings(request) {
        if is_coding(name, coding) {
            return quality;
        }
        if name == b"*" {
            any = quality;
        }
    }
    any
}

/// Returns the names and q-values in `Accept-Encoding`.
fn accepted_codings(request: &HeaderMap) -> impl Iterator<Item = (&[u8], u16)> {
    let lines = request.get_all(header::ACCEPT_ENCODING).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(|item| {
        let mut parts = item.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();
        let quality = parts.find_map(|part| part.strip_prefix(b"q=").or(part.strip_prefix(b"Q=")));
        (name, quality.map_or(1_000, parse_quality))
    })
}

fn is_coding(name: &[u8], coding: &str) -> bool {
    name.eq_ignore_ascii_case(coding.as_bytes()) || (coding == "gzip" && name.eq_ignore_ascii_case(b"x-gzip"))
}

/// Parses a q-value, so that `0.5` becomes 500. An invalid value becomes 0.
fn parse_quality(quality: &[u8]) -> u16 {
    let (whole, fraction) = match quality {
        [b'1'] => return 1_000,
        [b'0'] => return 0,
        [whole, b'.', fraction @ ..] if fraction.len() <= 3 => (*whole, fraction),
        _ => return 0,
    };
    let mut value = 0;
    for index in 0..3 {
        let digit = fraction.get(index).copied().unwrap_or(b'0');
        if !digit.is_ascii_digit() {
            return 0;
        }
        value = value * 10 + u16::from(digit - b'0');
    }
    match whole {
        b'1' if value == 0 => 1_000,
        b'0' => value,
        _ => 0,
    }
}

/// Makes the ETags in `If-Match` strong again. Compression has weakened them, and `If-Match` never accepts a
/// weak ETag (RFC 9110, section 13.1.1). An ETag that the endpoint itself made weak fails either way.
pub(crate) fn restore_strong_etags(request: &mut HeaderMap) {
    let header::Entry::Occupied(mut field) = request.entry(header::IF_MATCH) else { return };
    for value in field.iter_mut() {
        let strong = value.to_str().map(|tags| tags.replace("W/\"", "\""));
        if let Some(strong) = strong.ok().and_then(|tags| utf8_header_value(&tags).ok()) {
            *value = strong;
        }
    }
}

/// If the response should be compressed, adjusts its headers and returns the compressor for its body.
pub(crate) fn start_compression(
    policy: &Compress,
    coding: Option<Coding>,
    status: StatusCode,
    headers: &mut HeaderMap,
    length: Option<u64>,
) -> Option<Compressor> {
    if !is_compressible(policy, status, headers, length) {
        return None;
    }
    add_vary(headers);
    let coding = coding?;
    // An event stream keeps its encoder for hours, so event streams must leave memory for pages.
    if Kind::Compress.reserved_bytes() >= pressure::share_of(Kind::Compress) / 2
        && headers.get(header::CONTENT_TYPE).is_some_and(|kind| is_event_stream(kind.as_bytes()))
    {
        return None;
    }
    let compressor = Compressor::new(coding)?;
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    weaken_etag(headers);
    Some(compressor)
}

pub(crate) fn add_vary(headers: &mut HeaderMap) {
    headers.append(header::VARY, VARY_ACCEPT_ENCODING);
}

/// Makes the ETag weak, because the compressed bytes differ from those that the tag describes.
pub(crate) fn weaken_etag(headers: &mut HeaderMap) {
    let strong = headers.get(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    if let Some(weak) = strong.and_then(|tag| HeaderValue::try_from([b"W/", tag.as_bytes()].concat()).ok()) {
        headers.insert(header::ETAG, weak);
    }
}

fn is_compressible(policy: &Compress, status: StatusCode, headers: &HeaderMap, length: Option<u64>) -> bool {
    bodiless::has_body(false, status)
        && !matches!(status, StatusCode::RESET_CONTENT | StatusCode::PARTIAL_CONTENT)
        && !headers.contains_key(header::CONTENT_RANGE)
        && has_compressible_content(policy, headers, length)
}

/// Returns `false` if the content is already encoded, or if its bytes must not change.
pub(crate) fn is_transformable(headers: &HeaderMap) -> bool {
    let no_transform = |value: &HeaderValue| {
        let mut directives = value.as_bytes().split(|byte| *byte == b',');
        directives.any(|directive| directive.trim_ascii().eq_ignore_ascii_case(b"no-transform"))
    };
    // One pass over the few headers of a response is cheaper than a lookup for each name.
    !headers.iter().any(|(name, value)| match name.as_str() {
        // Compression would invalidate a checksum of the body.
        "content-encoding" | "content-digest" | "digest" | "content-md5" => true,
        "cache-control" => no_transform(value),
        _ => false,
    })
}

/// Returns whether the policy compresses a complete response with these headers and this length.
pub(crate) fn has_compressible_content(policy: &Compress, headers: &HeaderMap, length: Option<u64>) -> bool {
    if length.is_some_and(|length| length < policy.min_bytes) || !is_transformable(headers) {
        return false;
    }
    headers.get(header::CONTENT_TYPE).is_some_and(|value| {
        let media = value.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
        policy.types.iter().any(|pattern| matches_media_type(media, pattern.as_bytes()))
    })
}

/// Matches a media type against a pattern such as `text/*` or `*+json`.
fn matches_media_type(media: &[u8], pattern: &[u8]) -> bool {
    if let Some(start) = pattern.strip_suffix(b"*") {
        return media.get(..start.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(start));
    }
    if let Some(end) = pattern.strip_prefix(b"*") {
        let begin = media.len().checked_sub(end.len());
        return begin.is_some_and(|begin| media[begin..].eq_ignore_ascii_case(end));
    }
    media.eq_ignore_ascii_case(pattern)
}

impl Compressor {
    /// Returns `None` if there is no memory for another encoder. The response is then sent uncompressed.
    fn new(coding: Coding) -> Option<Self> {
        let bytes = match coding {
            Coding::Gzip => GZIP_MEMORY_BYTES,
            Coding::Brotli => BROTLI_MEMORY_BYTES,
            Coding::Zstd => ZSTD_MEMORY_BYTES,
        };
        if !pressure::allows_optional_work(bytes) {
            return None;
        }
        let memory = Reservation::within_share_or_below(Kind::Compress, bytes, pressure::Relief::Shrink)?;
        let encoder = match coding {
            Coding::Gzip => Encoder::Gzip(GzEncoder::new(Vec::new(), Compression::new(GZIP_LEVEL))),
            Coding::Brotli => Encoder::Brotli(Box::new(brotli::CompressorWriter::new(
                Vec::new(),
                CHUNK_BYTES,
                BROTLI_LEVEL,
                WINDOW_SIZE_LOG2,
            ))),
            Coding::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL).ok()?;
                encoder.window_log(WINDOW_SIZE_LOG2).ok()?;
                Encoder::Zstd(encoder)
            }
        };
        Some(Self {
            encoder: Some(encoder),
            rest: Bytes::new(),
            unflushed: false,
            unsent: 0,
            taken: 0,
            should_yield: false,
            failure: None,
            trailers: None,
            memory,
        })
    }

    /// Polls for the next compressed frame. An empty frame may be returned so that the caller can yield to
    /// other tasks.
    pub(crate) fn poll_frame(
        &mut self,
        mut poll_content: impl FnMut() -> Poll<Option<io::Result<Frame<Bytes>>>>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        // The caller polls again only after it has sent the previous output.
        self.memory.mark_progress();
        if let Some(failure) = self.failure.take() {
            return Poll::Ready(Some(Err(failure)));
        }
        while let Some(encoder) = &mut self.encoder {
            if self.rest.is_empty() {
                let frame = match poll_content() {
                    Poll::Pending if !self.unflushed => {
                        self.taken = 0;
                        self.memory.put_on_standby();
                        return Poll::Pending;
                    }
                    Poll::Pending => return Poll::Ready(self.flush()),
                    Poll::Ready(frame) => frame,
                };
                let data = match frame.transpose() {
                    Err(failure) => {
                        self.failure = Some(failure);
                        return Poll::Ready(self.flush());
                    }
                    Ok(frame) => frame.map(Frame::into_data),
                };
                match data {
                    Some(Ok(data)) => self.rest = data,
                    last => {
                        self.trailers = last.and_then(|last| last.err()?.into_trailers().ok());
                        let rest = self.encoder.take().map(Encoder::finish);
                        return Poll::Ready(
                            rest.map(|rest| rest.map(|rest| Frame::data(reserve_chunk(rest)))),
                        );
                    }
                }
            }
            let chunk = self.rest.split_to(self.rest.len().min(INPUT_BYTES_PER_YIELD - self.taken));
            if let Err(error) = encoder.write(&chunk) {
                return Poll::Ready(Some(Err(error)));
            }
            self.taken += chunk.len();
            self.unsent += chunk.len();
            self.unflushed = true;
            if self.taken == INPUT_BYTES_PER_YIELD {
                (self.taken, self.should_yield) = (0, true);
            }
            if encoder.output_len() >= CHUNK_BYTES {
                self.unsent = 0;
                return Poll::Ready(Some(Ok(Frame::data(encoder.take_output()))));
            }
            // Flush highly compressible input periodically, because otherwise the client would receive
            // nothing.
            if self.unsent >= INPUT_BYTES_PER_FLUSH {
                return Poll::Ready(self.flush());
            }
            if self.should_yield {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::new()))));
            }
        }
        Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn flush(&mut self) -> Option<io::Result<Frame<Bytes>>> {
        let encoder = self.encoder.as_mut()?;
        (self.unflushed, self.unsent) = (false, 0);
        Some(encoder.flush().map(|()| Frame::data(encoder.take_output())))
    }

    /// Returns whether the caller should yield to the scheduler, and resets the flag. Yielding keeps
    /// compression from starving the worker's other tasks.
    pub(crate) fn should_yield(&mut self) -> bool {
        std::mem::take(&mut self.should_yield)
    }

    pub(crate) fn is_end_of_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compressor").field("ended", &self.is_end_of_stream()).finish_non_exhaustive()
    }
}

impl Encoder {
    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.write_all(data),
            Self::Brotli(encoder) => encoder.write_all(data),
            Self::Zstd(encoder) => encoder.write_all(data),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.flush(),
            Self::Brotli(encoder) => encoder.flush(),
            Self::Zstd(encoder) => encoder.flush(),
        }
    }

    fn output_buffer(&mut self) -> &mut Vec<u8> {
        match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        }
    }

    fn output_len(&mut self) -> usize {
        self.output_buffer().len()
    }

    fn take_output(&mut self) -> Bytes {
        reserve_chunk(std::mem::take(self.output_buffer()))
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Brotli(encoder) => Ok(encoder.into_inner()),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, io::Read};

    use super::*;

    fn header_map(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let field = |(name, value): &(&'static str, &'static str)| {
            (http::HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        fields.iter().map(field).collect()
    }

    #[test]
    fn the_coding_with_the_highest_quality_is_selected() {
        use Coding::{Brotli, Gzip, Zstd};
        for (accepted, expected) in [
            ("gzip, br, zstd", Some(Zstd)),
            ("gzip;q=1.0, br;q=0.9", Some(Gzip)),
            ("br;q=0.5, gzip;q=0.501", Some(Gzip)),
            ("*", Some(Zstd)),
            ("*;q=0.1, zstd;q=0", Some(Brotli)),
            ("x-gzip", Some(Gzip)),
            ("GZIP ; q=1", Some(Gzip)),
            ("gzip;q=0", None),
            ("gzip;q=2", None),
            ("gzip;q=x", None),
            ("identity", None),
            ("", None),
        ] {
            let request =
                HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            assert_eq!(negotiate_content_coding(&Compress::default(), &request), expected, "{accepted}");
        }
        assert_eq!(negotiate_content_coding(&Compress::default(), &HeaderMap::new()), None);
    }

    #[test]
    fn only_compressible_responses_are_compressed() {
        const TEXT_CONTENT_TYPE: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
        for (status, response, length, expected) in [
            (200, vec![TEXT_CONTENT_TYPE], Some(5_000), true),
            (404, vec![TEXT_CONTENT_TYPE], None, true),
            (200, vec![("content-type", "application/problem+json")], None, true),
            (200, vec![("content-type", "TEXT/event-stream")], None, true),
            (200, vec![("content-type", "image/png")], None, false),
            (200, vec![], None, false),
            (200, vec![TEXT_CONTENT_TYPE], Some(100), false),
            (204, vec![TEXT_CONTENT_TYPE], None, false),
            (304, vec![TEXT_CONTENT_TYPE], None, false),
            (206, vec![TEXT_CONTENT_TYPE], None, false),
            (200, vec![TEXT_CONTENT_TYPE, ("content-range", "bytes 0-1/2")], None, false),
            (200, vec![TEXT_CONTENT_TYPE, ("content-encoding", "gzip")], None, false),
            (200, vec![TEXT_CONTENT_TYPE, ("cache-control", "max-age=1, No-Transform")], None, false),
            (200, vec![TEXT_CONTENT_TYPE, ("content-digest", "sha-256=:abc=:")], None, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let fit = is_compressible(&Compress::default(), status, &header_map(&response), length);
            assert_eq!(fit, expected, "{status} {response:?} {length:?}");
        }
    }

    #[test]
    fn compression_updates_the_response_headers() {
        let mut headers = header_map(&[
            ("content-type", "text/html"),
            ("content-length", "5000"),
            ("accept-ranges", "bytes"),
            ("etag", "\"abc\""),
        ]);
        let policy = Compress::default();
        let plain = headers.clone();
        assert!(
            start_compression(&policy, Some(Coding::Gzip), StatusCode::OK, &mut headers, Some(5_000))
                .is_some()
        );
        let expected = header_map(&[
            ("content-type", "text/html"),
            ("content-encoding", "gzip"),
            ("etag", "W/\"abc\""),
            ("vary", "Accept-Encoding"),
        ]);
        assert_eq!(headers, expected);
        let mut headers = plain.clone();
        assert!(start_compression(&policy, None, StatusCode::OK, &mut headers, Some(5_000)).is_none());
        assert_eq!(headers.remove(header::VARY).unwrap(), "Accept-Encoding");
        assert_eq!(headers, plain);
    }

    #[test]
    fn the_compressor_yields_regularly_for_any_chunk_size() {
        const BODY_BYTES: usize = 4 * INPUT_BYTES_PER_FLUSH;
        for coding in [Coding::Gzip, Coding::Brotli, Coding::Zstd] {
            for size in [CHUNK_BYTES, INPUT_BYTES_PER_YIELD, INPUT_BYTES_PER_FLUSH, BODY_BYTES] {
                let mut compressor = Compressor::new(coding).unwrap();
                let content = Bytes::from(vec![b'a'; size]);
                let (mut left, mut yields, mut empty) = (BODY_BYTES, 0, 0);
                while !compressor.is_end_of_stream() {
                    let chunk = compressor.poll_frame(|| {
                        let frame = (left > 0).then(|| Ok(Frame::data(content.clone())));
                        left = left.saturating_sub(size);
                        Poll::Ready(frame)
                    });
                    let Poll::Ready(Some(Ok(frame))) = chunk else { panic!("{coding:?} {size}: {chunk:?}") };
                    yields += usize::from(compressor.should_yield());
                    empty += usize::from(frame.data_ref().is_some_and(Bytes::is_empty));
                }
                assert_eq!(yields, BODY_BYTES / INPUT_BYTES_PER_YIELD, "{coding:?} {size}");
                assert!(empty < yields, "{coding:?} {size}: the encoder was never flushed");
                assert!(!compressor.should_yield(), "each yield is requested once");
            }
        }
    }

    fn decompress(coding: Coding, encoded: &[u8]) -> Vec<u8> {
        let mut plain = Vec::new();
        // Ignore the decoder's error for an unfinished stream, because the data up to the last flush is still
        // decompressed.
        let _ = match coding {
            Coding::Gzip => flate2::read::GzDecoder::new(encoded).read_to_end(&mut plain),
            Coding::Brotli => brotli::Decompressor::new(encoded, 4096).read_to_end(&mut plain),
            Coding::Zstd => zstd::stream::read::Decoder::new(encoded).unwrap().read_to_end(&mut plain),
        };
        plain
    }

    #[test]
    fn every_coding_round_trips_and_flushes_when_input_pauses() {
        for coding in [Coding::Gzip, Coding::Brotli, Coding::Zstd] {
            let mut compressor = Compressor::new(coding).unwrap();
            let long: Vec<u8> =
                (0..400_000u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
            let frame = |data: &[u8]| Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(data)))));
            let mut script: VecDeque<Poll<Option<io::Result<Frame<Bytes>>>>> = VecDeque::new();
            script.extend([frame(b"data: 1\n\n"), Poll::Pending, Poll::Pending]);
            script.extend(long.chunks(50_000).map(frame));
            let trailers = header_map(&[("x-end", "1")]);
            script.push_back(Poll::Ready(Some(Ok(Frame::trailers(trailers.clone())))));
            let mut encoded = Vec::new();
            let mut next = |compressor: &mut Compressor| {
                compressor.poll_frame(|| script.pop_front().unwrap_or(Poll::Ready(None)))
            };
            let Poll::Ready(Some(Ok(first))) = next(&mut compressor) else {
                panic!("{coding:?} does not flush")
            };
            encoded.extend_from_slice(&first.into_data().unwrap());
            assert_eq!(decompress(coding, &encoded), b"data: 1\n\n", "{coding:?}");
            assert!(next(&mut compressor).is_pending());
            let mut seen_trailers = None;
            while let Poll::Ready(Some(frame)) = next(&mut compressor) {
                match frame.unwrap().into_data() {
                    Ok(data) => encoded.extend_from_slice(&data),
                    Err(frame) => seen_trailers = frame.into_trailers().ok(),
                }
            }
            assert!(compressor.is_end_of_stream());
            assert_eq!(seen_trailers, Some(trailers), "{coding:?}");
            assert!(decompress(coding, &encoded)[9..] == long, "{coding:?}");
        }
    }
}

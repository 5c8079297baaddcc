//! Tests the HTTP/3 parsers.

use bytes::Bytes;
use gogate_config::document::Limits;

use super::{
    control::{CONTROL_STREAM_START, UnidirectionalParser},
    frame::Code,
    request::{ParseError, RequestParser, RequestPart},
};

/// A HEADERS frame with `GET https://a/`.
const HEAD: &[u8] = b"\x01\x08\0\0\xd1\xd7\xc1\x50\x01a";

/// Returns the number of header blocks and the body of a whole stream that arrives in chunks of `size` bytes.
fn parse(stream: &[u8], size: usize) -> Result<(usize, Vec<u8>), ParseError> {
    let (mut parser, mut blocks, mut body, limits) =
        (RequestParser::default(), 0, Vec::new(), Limits::default());
    for mut chunk in stream.chunks(size).map(Bytes::copy_from_slice) {
        while let Some(part) = parser.next(&mut chunk, &limits)? {
            match part {
                RequestPart::Headers(_) => blocks += 1,
                RequestPart::Data(data) => body.extend(data),
            }
        }
    }
    parser.finish().map(|()| (blocks, body))
}

#[test]
fn unknown_and_empty_frames_are_skipped() {
    let stream = [b"\x21\x01?", HEAD, b"\0\x02ab\0\0\x40\x40\0\0\x40\x01c\x01\x02\0\0"].concat();
    assert_eq!(parse(&stream, 1).unwrap(), (2, b"abc".to_vec()));
}

#[test]
fn misplaced_and_truncated_frames_close_the_connection() {
    for (frames, expected) in [
        (&[&b"\0\0"[..]][..], Code::FrameUnexpected),
        (&[HEAD, b"\x04\0"], Code::FrameUnexpected),
        (&[HEAD, HEAD, b"\0\x01a"], Code::FrameUnexpected),
        (&[HEAD, b"\0\x02a"], Code::Frame),
        (&[HEAD, b"\x40"], Code::Frame),
        (&[b"\x01\x03\0\0\x80"], Code::Decompression),
    ] {
        assert!(
            matches!(parse(&frames.concat(), 64), Err(ParseError::Connection(code)) if code == expected),
            "{frames:?}"
        );
    }
}

#[test]
fn a_control_stream_begins_with_one_valid_settings_frame() {
    for (stream, expected) in [
        (&b"\0\x04\x02\x06\x10\x07\x01\0"[..], Ok(())),
        (b"\0\x07\x01\0", Err(Code::MissingSettings)),
        (b"\0\x04\0\x04\0", Err(Code::FrameUnexpected)),
        (b"\0\x04\x02\x02\0", Err(Code::Settings)),
        (b"\x01", Err(Code::StreamCreation)),
    ] {
        assert_eq!(
            UnidirectionalParser::default().receive(stream.into(), &mut [false; 4]),
            expected,
            "{stream:?}"
        );
    }
}

#[test]
fn no_input_panics_or_depends_on_its_chunks() {
    bolero::check!().for_each(|input: &[u8]| {
        let as_block = [1, input.len().min(61) as u8 + 2, 0, 0];
        for stream in [&[][..], HEAD, &as_block].map(|start| [start, input].concat()) {
            assert_eq!(format!("{:?}", parse(&stream, 1)), format!("{:?}", parse(&stream, usize::MAX)));
        }
        let _ = UnidirectionalParser::default()
            .receive([&CONTROL_STREAM_START, input].concat().into(), &mut [false; 4]);
    });
}

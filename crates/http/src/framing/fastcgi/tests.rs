//! Tests the FastCGI codec. Under `cargo bolero`, the tests of arbitrary input are coverage-guided.

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Full};

use super::{
    RequestEncoder, ResponseEvent, ResponseParser, StdinRecords,
    records::{END_REQUEST, PARAMS, STDERR, STDIN, STDOUT, header},
};

/// Everything that a parser has reported.
#[derive(Debug, Default, PartialEq, Eq)]
struct Transcript {
    head: String,
    body: Vec<u8>,
    stderr: Vec<u8>,
    has_failed: bool,
    has_ended: bool,
}

fn parse(input: &[u8], chunk_bytes: usize, is_head: bool) -> Transcript {
    let (mut parser, mut seen) = (ResponseParser::new(is_head), Transcript::default());
    for chunk in input.chunks(chunk_bytes) {
        let mut chunk = Bytes::copy_from_slice(chunk);
        loop {
            match parser.next(&mut chunk) {
                Ok(None) => break,
                Ok(Some(ResponseEvent::Head(head))) => {
                    seen.head = format!("{} {:?}", head.status.as_u16(), head.headers);
                }
                Ok(Some(ResponseEvent::Body(data))) => seen.body.extend(data),
                Ok(Some(ResponseEvent::Stderr(text))) => seen.stderr.extend(text),
                Err(_) => return Transcript { has_failed: true, ..seen },
            }
        }
    }
    Transcript { has_ended: parser.has_ended(), ..seen }
}

fn record(kind: u8, content: &[u8], padding: u8) -> Vec<u8> {
    let mut header = header(kind, content.len());
    header[6] = padding;
    [&header[..], content, &vec![0; padding.into()]].concat()
}

fn response(output: &str) -> Vec<u8> {
    [
        record(STDERR, b"warning", 1),
        record(STDOUT, output.as_bytes(), 3),
        record(STDOUT, b"", 0),
        record(END_REQUEST, &[0; 8], 0),
    ]
    .concat()
}

/// Returns the kind and the content of each record.
fn split_records(mut bytes: &[u8]) -> Vec<(u8, &[u8])> {
    let mut records = Vec::new();
    while let [_, kind, _, _, high, low, _, _, rest @ ..] = bytes {
        let content;
        (content, bytes) = rest.split_at(u16::from_be_bytes([*high, *low]).into());
        records.push((*kind, content));
    }
    records
}

#[test]
fn cgi_headers_become_an_http_head() {
    for (output, head, body) in [
        ("Content-Type: a/b\r\n\r\npage", r#"200 {"content-type": "a/b"}"#, "page"),
        ("Status: 404 Not Found\n\n\npage", "404 {}", "\npage"),
        ("Location: /home\r\n\r\n", r#"302 {"location": "/home"}"#, ""),
        ("Content-Length: 2\r\n\r\npage", r#"200 {"content-length": "2"}"#, "pa"),
        ("Status: 304\r\n\r\npage", "304 {}", ""),
    ] {
        let expected = Transcript {
            head: head.into(),
            body: body.into(),
            stderr: "warning".into(),
            has_failed: false,
            has_ended: true,
        };
        assert_eq!(parse(&response(output), 1, false), expected);
    }
    assert_eq!(parse(&response("Content-Length: 9\r\n\r\n"), 99, true).body, b"");
}

#[test]
fn an_invalid_or_incomplete_response_fails() {
    let large = record(STDOUT, "X-Large: value\r\n".repeat(3000).as_bytes(), 0).repeat(2);
    let outputs = [
        "",
        "A: b\r\n",
        "no colon\n\n",
        "A : b\n\n",
        "A: b\rC: d\n\n",
        "Status: 100\n\n",
        "Status: x\n\n",
        "Content-Length: 9\n\npage",
        "Content-Length: 1\nContent-Length: 2\n\nab",
    ];
    for input in outputs.map(response).into_iter().chain([large, b"HTTP/1.1 400 Bad".into()]) {
        assert!(parse(&input, 4096, false).has_failed, "{:.80}", String::from_utf8_lossy(&input));
    }
    let whole = response("\r\npage");
    assert!(!parse(&whole[..whole.len() - 1], 99, false).has_ended);
}

#[test]
fn the_last_chunk_ends_the_response_if_the_end_has_arrived_with_it() {
    let (mut parser, mut input) = (ResponseParser::new(false), Bytes::from(response("\r\npage")));
    while !matches!(parser.next(&mut input).unwrap().unwrap(), ResponseEvent::Body(_)) {
        assert!(!parser.has_ended());
    }
    assert!(parser.has_ended());
}

#[test]
fn a_variable_is_split_between_records_only_if_it_exceeds_one() {
    let (mut out, value) = (Vec::new(), [b'v'; 40_000]);
    let mut encoder = RequestEncoder::new(&mut out);
    encoder.add(b"A", &[&value]);
    encoder.add(b"B", &[&value]);
    encoder.add(b"C", &[&value, &value]);
    encoder.finish(false);
    let records = &split_records(&out)[1..];
    let lengths: Vec<_> = records.iter().map(|(kind, content)| (*kind, content.len())).collect();
    assert_eq!(
        lengths,
        [(PARAMS, 40_006), (PARAMS, 40_006), (PARAMS, 65_528), (PARAMS, 14_478), (PARAMS, 0), (STDIN, 0)]
    );
    assert!(records[1].1.starts_with(b"\x01\x80\0\x9c\x40Bvv"));
}

#[test]
fn a_body_becomes_records_and_ends_with_an_empty_one() {
    let encoded = StdinRecords::new(Full::new(Bytes::from(vec![7; 70_000]))).collect().now_or_never();
    let encoded = encoded.unwrap().unwrap().to_bytes();
    let lengths: Vec<_> =
        split_records(&encoded).iter().map(|(kind, content)| (*kind, content.len())).collect();
    assert_eq!(lengths, [(STDIN, 65_528), (STDIN, 4_472), (STDIN, 0)]);
}

#[test]
fn no_input_panics_or_depends_on_its_chunks() {
    bolero::check!().with_iterations(300).with_type::<(Vec<u8>, u8, bool)>().for_each(
        |(input, size, is_head)| {
            assert_eq!(parse(input, usize::from(*size) + 1, *is_head), parse(input, usize::MAX, *is_head));
        },
    );
}

/// Random bytes rarely form records, so this test builds records from the tokens of CGI.
#[test]
fn no_input_of_valid_records_depends_on_its_chunks() {
    const TOKENS: [&str; 12] = [
        "\r\n",
        "\n",
        "\r",
        "Status: ",
        "204",
        "404 x",
        "Content-Length: ",
        "3",
        "Location: /",
        "A:",
        " ",
        "\0",
    ];
    bolero::check!().with_iterations(300).with_type::<(Vec<(u8, Vec<u8>)>, u8)>().for_each(
        |(records, size)| {
            let encode = |(choice, tokens): &(u8, Vec<u8>)| {
                let text: String =
                    tokens.iter().take(8).map(|token| TOKENS[usize::from(*token) % TOKENS.len()]).collect();
                match choice % 8 {
                    0 => record(END_REQUEST, &[0; 8], choice / 64),
                    1 => record(STDERR, text.as_bytes(), choice / 64),
                    _ => record(STDOUT, text.as_bytes(), choice / 64),
                }
            };
            let input: Vec<u8> = records.iter().flat_map(encode).collect();
            let whole = parse(&input, usize::MAX, false);
            assert_eq!(parse(&input, usize::from(*size) + 1, false), whole);
            assert!(!whole.head.contains("\"status\"") && (whole.body.is_empty() || !whole.head.is_empty()));
        },
    );
}

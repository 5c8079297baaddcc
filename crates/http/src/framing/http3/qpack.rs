//! QPACK header compression (RFC 9204) with the static table only, so that no stream ever waits for another.

use http::{HeaderMap, StatusCode, header};

use crate::framing::{
    http2::{
        head::is_connection_specific,
        hpack::{
            Field, IntegerPrefix, PseudoHeader, has_type_prefix, pseudo_header, read_integer, read_string,
            read_string_of_length, regular_header, write_integer, write_string,
        },
    },
    http3::frame,
};

const REQUIRED_INSERT_COUNT: IntegerPrefix = (0x00, 8);
const BASE: IntegerPrefix = (0x00, 7);
const STATIC_ENTRY: IntegerPrefix = (0xc0, 6);
const STATIC_NAME: IntegerPrefix = (0x50, 4);
const NEVER_INDEXED_STATIC_NAME: IntegerPrefix = (0x70, 4);
const LITERAL_NAME: IntegerPrefix = (0x20, 3);
const NEVER_INDEXED_LITERAL_NAME: IntegerPrefix = (0x30, 3);
/// The bits that all forms with a literal name share.
const ANY_LITERAL_NAME: IntegerPrefix = (0x20, 5);
const HUFFMAN_NAME_FLAG: u8 = 0x08;

const STATUS_200_INDEX: usize = 25;
const TYPICAL_BLOCK_BYTES: usize = 256;

/// Decodes a header block. Returns `None` if it is malformed or refers to the dynamic table.
pub(super) fn decode(mut block: &[u8], mut on_header: impl FnMut(Field)) -> Option<()> {
    let (block, mut scratch) = (&mut block, Vec::new());
    read_integer(block, REQUIRED_INSERT_COUNT).filter(|count| *count == 0)?;
    read_integer(block, BASE)?;
    while let Some(first) = block.first().copied() {
        on_header(if has_type_prefix(block, STATIC_ENTRY) {
            STATIC_TABLE.get(read_integer(block, STATIC_ENTRY)?)?.clone()
        } else if has_type_prefix(block, STATIC_NAME) || has_type_prefix(block, NEVER_INDEXED_STATIC_NAME) {
            STATIC_TABLE.get(read_integer(block, STATIC_NAME)?)?.with_value(read_string(block, &mut scratch)?)
        } else if has_type_prefix(block, ANY_LITERAL_NAME) {
            let length = read_integer(block, LITERAL_NAME)?;
            let name = read_string_of_length(block, length, first & HUFFMAN_NAME_FLAG != 0, &mut scratch)?;
            Field::from_name(name).with_value(read_string(block, &mut scratch)?)
        } else {
            return None;
        });
    }
    Some(())
}

/// Writes a HEADERS frame. `status` is `None` for trailers.
pub fn write_headers_frame(out: &mut Vec<u8>, status: Option<StatusCode>, headers: &HeaderMap) {
    let mut block = Vec::with_capacity(TYPICAL_BLOCK_BYTES);
    write_integer(&mut block, REQUIRED_INSERT_COUNT, 0);
    write_integer(&mut block, BASE, 0);
    match status {
        Some(StatusCode::OK) => write_integer(&mut block, STATIC_ENTRY, STATUS_200_INDEX),
        Some(status) => {
            write_integer(&mut block, STATIC_NAME, STATUS_200_INDEX);
            write_string(&mut block, status.as_str().as_bytes());
        }
        None => {}
    }
    for (name, value) in headers.iter().filter(|(name, value)| !is_connection_specific(name, value)) {
        let (static_form, literal_form) = if value.is_sensitive() || name == header::SET_COOKIE {
            (NEVER_INDEXED_STATIC_NAME, NEVER_INDEXED_LITERAL_NAME)
        } else {
            (STATIC_NAME, LITERAL_NAME)
        };
        match STATIC_TABLE.iter().position(|field| matches!(field, Field::Regular(entry, _) if entry == name))
        {
            Some(index) => write_integer(&mut block, static_form, index),
            None => {
                write_integer(&mut block, literal_form, name.as_str().len());
                block.extend_from_slice(name.as_ref());
            }
        }
        write_string(&mut block, value.as_bytes());
    }
    frame::write_header(out, frame::HEADERS, block.len());
    out.extend(block);
}

/// The static table (RFC 9204, appendix A).
static STATIC_TABLE: [Field; 99] = [
    pseudo_header(PseudoHeader::Authority, ""),
    pseudo_header(PseudoHeader::Path, "/"),
    regular_header("age", "0"),
    regular_header("content-disposition", ""),
    regular_header("content-length", "0"),
    regular_header("cookie", ""),
    regular_header("date", ""),
    regular_header("etag", ""),
    regular_header("if-modified-since", ""),
    regular_header("if-none-match", ""),
    regular_header("last-modified", ""),
    regular_header("link", ""),
    regular_header("location", ""),
    regular_header("referer", ""),
    regular_header("set-cookie", ""),
    pseudo_header(PseudoHeader::Method, "CONNECT"),
    pseudo_header(PseudoHeader::Method, "DELETE"),
    pseudo_header(PseudoHeader::Method, "GET"),
    pseudo_header(PseudoHeader::Method, "HEAD"),
    pseudo_header(PseudoHeader::Method, "OPTIONS"),
    pseudo_header(PseudoHeader::Method, "POST"),
    pseudo_header(PseudoHeader::Method, "PUT"),
    pseudo_header(PseudoHeader::Scheme, "http"),
    pseudo_header(PseudoHeader::Scheme, "https"),
    pseudo_header(PseudoHeader::Status, "103"),
    pseudo_header(PseudoHeader::Status, "200"),
    pseudo_header(PseudoHeader::Status, "304"),
    pseudo_header(PseudoHeader::Status, "404"),
    pseudo_header(PseudoHeader::Status, "503"),
    regular_header("accept", "*/*"),
    regular_header("accept", "application/dns-message"),
    regular_header("accept-encoding", "gzip, deflate, br"),
    regular_header("accept-ranges", "bytes"),
    regular_header("access-control-allow-headers", "cache-control"),
    regular_header("access-control-allow-headers", "content-type"),
    regular_header("access-control-allow-origin", "*"),
    regular_header("cache-control", "max-age=0"),
    regular_header("cache-control", "max-age=2592000"),
    regular_header("cache-control", "max-age=604800"),
    regular_header("cache-control", "no-cache"),
    regular_header("cache-control", "no-store"),
    regular_header("cache-control", "public, max-age=31536000"),
    regular_header("content-encoding", "br"),
    regular_header("content-encoding", "gzip"),
    regular_header("content-type", "application/dns-message"),
    regular_header("content-type", "application/javascript"),
    regular_header("content-type", "application/json"),
    regular_header("content-type", "application/x-www-form-urlencoded"),
    regular_header("content-type", "image/gif"),
    regular_header("content-type", "image/jpeg"),
    regular_header("content-type", "image/png"),
    regular_header("content-type", "text/css"),
    regular_header("content-type", "text/html; charset=utf-8"),
    regular_header("content-type", "text/plain"),
    regular_header("content-type", "text/plain;charset=utf-8"),
    regular_header("range", "bytes=0-"),
    regular_header("strict-transport-security", "max-age=31536000"),
    regular_header("strict-transport-security", "max-age=31536000; includesubdomains"),
    regular_header("strict-transport-security", "max-age=31536000; includesubdomains; preload"),
    regular_header("vary", "accept-encoding"),
    regular_header("vary", "origin"),
    regular_header("x-content-type-options", "nosniff"),
    regular_header("x-xss-protection", "1; mode=block"),
    pseudo_header(PseudoHeader::Status, "100"),
    pseudo_header(PseudoHeader::Status, "204"),
    pseudo_header(PseudoHeader::Status, "206"),
    pseudo_header(PseudoHeader::Status, "302"),
    pseudo_header(PseudoHeader::Status, "400"),
    pseudo_header(PseudoHeader::Status, "403"),
    pseudo_header(PseudoHeader::Status, "421"),
    pseudo_header(PseudoHeader::Status, "425"),
    pseudo_header(PseudoHeader::Status, "500"),
    regular_header("accept-language", ""),
    regular_header("access-control-allow-credentials", "FALSE"),
    regular_header("access-control-allow-credentials", "TRUE"),
    regular_header("access-control-allow-headers", "*"),
    regular_header("access-control-allow-methods", "get"),
    regular_header("access-control-allow-methods", "get, post, options"),
    regular_header("access-control-allow-methods", "options"),
    regular_header("access-control-expose-headers", "content-length"),
    regular_header("access-control-request-headers", "content-type"),
    regular_header("access-control-request-method", "get"),
    regular_header("access-control-request-method", "post"),
    regular_header("alt-svc", "clear"),
    regular_header("authorization", ""),
    regular_header("content-security-policy", "script-src 'none'; object-src 'none'; base-uri 'none'"),
    regular_header("early-data", "1"),
    regular_header("expect-ct", ""),
    regular_header("forwarded", ""),
    regular_header("if-range", ""),
    regular_header("origin", ""),
    regular_header("purpose", "prefetch"),
    regular_header("server", ""),
    regular_header("timing-allow-origin", "*"),
    regular_header("upgrade-insecure-requests", "1"),
    regular_header("user-agent", ""),
    regular_header("x-forwarded-for", ""),
    regular_header("x-frame-options", "deny"),
    regular_header("x-frame-options", "sameorigin"),
];

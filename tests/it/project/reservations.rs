//! Checks that every byte buffer of the data plane is counted against the memory limit.
//!
//! A struct with a `Vec<u8>` or `BytesMut` must also hold a `Reservation`, or use `ReservedVec` instead. The system tests in
//! `tests/e2e/test_memory.py` run a node with a real limit.

use std::collections::BTreeSet;

use regex::Regex;

use super::tidy::sources;

const PER_WORKER: &str = "there is one for each worker, whatever the number of clients";
const SMALL: &str = "it is small and bounded, and part of the estimate of its request or connection";
const FROM_HEAD: &str = "it copies a credential from the head, and is freed before the request is forwarded";

/// The structs that need no reservation of their own, and why.
const EXEMPT: &[(&str, &str)] = &[
    ("AuthGrant", FROM_HEAD),
    ("Base64Decoder", SMALL),
    ("BodyEncoder", SMALL),
    ("Buffers", PER_WORKER),
    ("Caller", FROM_HEAD),
    ("Endpoint", PER_WORKER),
    ("FieldLines", "it exists only until the response head is encoded"),
    ("Forwarder", PER_WORKER),
    ("FrameParserState", "`Session` reserves it"),
    ("Http3Connection", SMALL),
    ("LineSplitter", "it holds one line of a head or of trailers, which are reserved as a whole"),
    ("OutputBuffer", "`Session` reserves it"),
    ("PasswordAttempt", FROM_HEAD),
    ("Place", "it holds a few short keys, and exists only while a buffered body is scanned"),
    ("RequestEncoder", "it borrows the scratch buffer of its worker"),
    ("ResponseBody", "`Http2Stream` reserves the stream's window"),
    ("ServedSite", "it is part of the configuration, which clients cannot enlarge"),
    ("SharedBuffer", PER_WORKER),
    ("SniSession", "`BufferedInput` reserves the datagrams of a handshake"),
    ("Transcript", "only a test has it"),
    ("UnidirectionalParser", SMALL),
    ("VerifiedCredential", FROM_HEAD),
];

#[test]
fn every_buffer_of_the_data_plane_holds_a_reservation() {
    let structs = Regex::new(r"(?ms)^(?:pub\S* )?struct (\w+)[^\n;]*(?:;$|\{$.*?^\})").unwrap();
    let buffer = Regex::new(r"Vec<u8>|\bBytesMut\b").unwrap();
    let mut unreserved = BTreeSet::new();
    for file in ["crates/http/src", "crates/models/src", "crates/proxy/src"].iter().flat_map(sources) {
        let source = std::fs::read_to_string(file).unwrap();
        for found in structs.captures_iter(&source) {
            if buffer.is_match(&found[0]) && !found[0].contains("Reservation") {
                unreserved.insert(found[1].to_owned());
            }
        }
    }
    let exempt: BTreeSet<_> = EXEMPT.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(
        unreserved, exempt,
        "use `ReservedVec` for a new buffer, or list its struct in EXEMPT with the reason"
    );
}

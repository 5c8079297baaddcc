//! Extracts the SNI host name from a TLS ClientHello (RFC 8446, section 4.1.2; RFC 6066, section 3).
//!
//! The parser rejects other input as early as possible, and rejects a ClientHello in which two parsers could
//! find different names. It never panics, and [`BYTES_MAX`] bounds its work.

/// Maximum size of a ClientHello, including record headers. With post-quantum key shares, 2 KiB is typical.
pub const BYTES_MAX: usize = 16 << 10;

/// The result of parsing the first bytes of a connection as a ClientHello.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientHelloResult {
    /// An incomplete ClientHello that needs at least this many more bytes.
    More(usize),
    /// A complete ClientHello, with its SNI host name in lower case.
    Name(Option<String>),
    /// The input is not a valid ClientHello.
    NotTls,
}

/// The size of a TLS record header: type, version and length.
const RECORD_HEADER_BYTES: usize = 5;
const RECORD_TYPE_HANDSHAKE: u8 = 22;
/// Maximum size of a TLS record's content (RFC 8446, section 5.1).
const RECORD_BYTES_MAX: usize = 1 << 14;
/// The size of a handshake message header: type and length.
const MESSAGE_HEADER_BYTES: usize = 4;
const MESSAGE_CLIENT_HELLO: u8 = 1;
const EXTENSION_SERVER_NAME: u16 = 0;
const NAME_TYPE_HOST: u8 = 0;

struct ByteCursor<'a>(&'a [u8]);

/// Parses a ClientHello that may be incomplete.
pub fn read(bytes: &[u8]) -> ClientHelloResult {
    // Reassemble the ClientHello, which may be split across several TLS records.
    let mut message: Vec<u8> = Vec::new();
    let mut rest = bytes;
    loop {
        if !may_be_handshake_record(rest) {
            return ClientHelloResult::NotTls;
        }
        let Some((head, content)) = rest.split_at_checked(RECORD_HEADER_BYTES) else {
            return ClientHelloResult::More(RECORD_HEADER_BYTES - rest.len());
        };
        let length = usize::from(u16::from_be_bytes([head[3], head[4]]));
        if length == 0 || length > RECORD_BYTES_MAX {
            return ClientHelloResult::NotTls;
        }
        let (content, after) = content.split_at(length.min(content.len()));
        message.extend_from_slice(content);
        match read_message(&message) {
            ClientHelloResult::More(more) if content.len() < length => {
                return ClientHelloResult::More(more.min(length - content.len()));
            }
            ClientHelloResult::More(_) => {}
            result => return result,
        }
        rest = after;
    }
}

/// Parses a ClientHello that may be incomplete and has no record headers, as in QUIC.
pub fn read_message(message: &[u8]) -> ClientHelloResult {
    let Ok(whole) = handshake_message_length(message) else { return ClientHelloResult::NotTls };
    match message.get(MESSAGE_HEADER_BYTES..whole) {
        Some(hello) => parse_sni_host_name(hello).map_or(ClientHelloResult::NotTls, ClientHelloResult::Name),
        None => ClientHelloResult::More(whole - message.len()),
    }
}

fn may_be_handshake_record(bytes: &[u8]) -> bool {
    bytes.first().is_none_or(|kind| *kind == RECORD_TYPE_HANDSHAKE)
        && bytes.get(1).is_none_or(|major| *major == 3)
}

/// Returns the total length of the handshake message, or only its header size while the header is incomplete.
fn handshake_message_length(message: &[u8]) -> Result<usize, ()> {
    if message.first().is_some_and(|kind| *kind != MESSAGE_CLIENT_HELLO) {
        return Err(());
    }
    let [_, high, middle, low, ..] = *message else { return Ok(MESSAGE_HEADER_BYTES) };
    let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
    if length == 0 || length > BYTES_MAX { Err(()) } else { Ok(MESSAGE_HEADER_BYTES + length) }
}

/// Returns the host name in the SNI extension, if the ClientHello has that extension.
fn parse_sni_host_name(hello: &[u8]) -> Result<Option<String>, ()> {
    let mut hello = ByteCursor(hello);
    // Skip the version and the client random.
    hello.read_bytes(2 + 32)?;
    // Skip the session id, cipher suites and compression methods.
    hello.read_length_prefixed(1)?;
    hello.read_length_prefixed(2)?;
    hello.read_length_prefixed(1)?;
    if hello.0.is_empty() {
        return Ok(None);
    }
    let mut extensions = ByteCursor(hello.read_length_prefixed(2)?);
    if !hello.0.is_empty() {
        return Err(());
    }
    let mut name = None;
    while !extensions.0.is_empty() {
        let kind = extensions.read_integer(2)?;
        let content = extensions.read_length_prefixed(2)?;
        if kind == usize::from(EXTENSION_SERVER_NAME) {
            // An extension must not be repeated (RFC 8446, section 4.2).
            if name.is_some() {
                return Err(());
            }
            name = Some(parse_server_name_list(content)?);
        }
    }
    Ok(name)
}

/// Parses a server name list, which must contain exactly one host name.
fn parse_server_name_list(list: &[u8]) -> Result<String, ()> {
    let mut whole = ByteCursor(list);
    let mut names = ByteCursor(whole.read_length_prefixed(2)?);
    let kind = names.read_integer(1)?;
    let name = names.read_length_prefixed(2)?;
    // Require exactly one `host_name` entry, because RFC 6066 defines no other name type and allows one name
    // per type.
    if kind != usize::from(NAME_TYPE_HOST) || !names.0.is_empty() || !whole.0.is_empty() {
        return Err(());
    }
    let name = name.strip_suffix(b".").unwrap_or(name);
    let allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b':');
    if name.is_empty() || name.len() > 255 || !name.iter().all(allowed) {
        return Err(());
    }
    Ok(name.iter().map(|byte| byte.to_ascii_lowercase() as char).collect())
}

impl<'a> ByteCursor<'a> {
    fn read_bytes(&mut self, count: usize) -> Result<&'a [u8], ()> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(())?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a big-endian integer that is `bytes` wide.
    fn read_integer(&mut self, bytes: usize) -> Result<usize, ()> {
        Ok(self.read_bytes(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a byte string whose length prefix is `length_bytes` wide.
    fn read_length_prefixed(&mut self, length_bytes: usize) -> Result<&'a [u8], ()> {
        let length = self.read_integer(length_bytes)?;
        self.read_bytes(length)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn length_prefixed(length_bytes: usize, content: &[u8]) -> Vec<u8> {
        let length = content.len().to_be_bytes();
        [&length[length.len() - length_bytes..], content].concat()
    }

    fn encode_extension(kind: u16, content: &[u8]) -> Vec<u8> {
        [&kind.to_be_bytes()[..], &length_prefixed(2, content)].concat()
    }

    fn sni_extension(hosts: &[&str]) -> Vec<u8> {
        let names: Vec<u8> =
            hosts.iter().flat_map(|host| [&[0][..], &length_prefixed(2, host.as_bytes())].concat()).collect();
        encode_extension(0, &length_prefixed(2, &names))
    }

    fn encode_client_hello(extensions: Option<&[u8]>) -> Vec<u8> {
        let mut hello = [
            &[3, 3][..],
            &[7; 32],
            &length_prefixed(1, &[1; 32]),
            &length_prefixed(2, &[0x13, 1]),
            &length_prefixed(1, &[0]),
        ]
        .concat();
        if let Some(extensions) = extensions {
            hello.extend(length_prefixed(2, extensions));
        }
        [&[1][..], &length_prefixed(3, &hello)].concat()
    }

    fn split_into_records(message: &[u8], size: usize) -> Vec<u8> {
        message
            .chunks(size)
            .flat_map(|piece| [&[22, 3, 1][..], &length_prefixed(2, piece)].concat())
            .collect()
    }

    fn hello_with_extensions(extensions: &[u8]) -> Vec<u8> {
        split_into_records(&encode_client_hello(Some(extensions)), RECORD_BYTES_MAX)
    }

    fn result_with_sni(name: &str) -> ClientHelloResult {
        ClientHelloResult::Name(Some(name.to_owned()))
    }

    #[test]
    fn sni_is_found_in_a_fragmented_client_hello() {
        let extensions = [
            encode_extension(0x2a2a, &[]),
            sni_extension(&["Shop.Example.com."]),
            encode_extension(16, b"h2"),
        ]
        .concat();
        for size in [1, 2, 3, 4, 5, 7, 50, RECORD_BYTES_MAX] {
            let bytes = split_into_records(&encode_client_hello(Some(&extensions)), size);
            assert_eq!(read(&bytes), result_with_sni("shop.example.com"), "records of {size} bytes");
            for end in 0..bytes.len() {
                match read(&bytes[..end]) {
                    ClientHelloResult::More(more) => {
                        assert!(more >= 1 && more <= bytes.len() - end, "{end}: {more}");
                    }
                    other => panic!("{end} of {} bytes in records of {size}: {other:?}", bytes.len()),
                }
            }
        }
    }

    #[test]
    fn bytes_after_the_client_hello_are_ignored() {
        let mut bytes = hello_with_extensions(&sni_extension(&["a.example"]));
        bytes.extend_from_slice(&[0xff; 99]);
        assert_eq!(read(&bytes), result_with_sni("a.example"));
    }

    #[test]
    fn a_client_hello_without_sni_is_accepted() {
        assert_eq!(
            read(&split_into_records(&encode_client_hello(None), RECORD_BYTES_MAX)),
            ClientHelloResult::Name(None)
        );
        assert_eq!(read(&hello_with_extensions(&[])), ClientHelloResult::Name(None));
        assert_eq!(read(&hello_with_extensions(&encode_extension(16, b"h2"))), ClientHelloResult::Name(None));
    }

    #[test]
    fn invalid_client_hellos_are_rejected_early() {
        let good = hello_with_extensions(&sni_extension(&["a.example"]));
        let changed = |index: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[index] = byte;
            bytes
        };
        for (why, bytes) in [
            ("a request", b"GET / HTTP/1.1\r\n".to_vec()),
            ("an alert", vec![21]),
            ("SSLv2", vec![0x80, 0x2e, 1]),
            ("an empty record", vec![22, 3, 1, 0, 0]),
            ("a record that is too long", vec![22, 3, 1, 0x40, 1]),
            ("another major version", vec![22, 2]),
            ("a server's hello", changed(5, 2)),
            ("a message beyond the bound", changed(6, 1)),
            ("a session id beyond its end", changed(5 + 4 + 34, 255)),
            (
                "another record inside",
                [&split_into_records(&encode_client_hello(None), 10)[..15], &[23]].concat(),
            ),
            ("two names", hello_with_extensions(&sni_extension(&["a.example", "b.example"]))),
            (
                "two lists",
                hello_with_extensions(
                    &[sni_extension(&["a.example"]), sni_extension(&["a.example"])].concat(),
                ),
            ),
            ("no name in the list", hello_with_extensions(&sni_extension(&[]))),
            ("an empty name", hello_with_extensions(&sni_extension(&[""]))),
            ("a NUL", hello_with_extensions(&sni_extension(&["a\0.example"]))),
            ("a name that is too long", hello_with_extensions(&sni_extension(&[&"a".repeat(256)]))),
            (
                "another type of name",
                hello_with_extensions(&encode_extension(0, &length_prefixed(2, &[1, 0, 1, b'a']))),
            ),
            (
                "something behind the list",
                hello_with_extensions(&encode_extension(0, &[0, 4, 0, 0, 1, b'a', 0])),
            ),
        ] {
            assert_eq!(read(&bytes), ClientHelloResult::NotTls, "{why}");
        }
    }

    #[test]
    fn no_input_panics_and_more_is_asked_for_only_within_the_bound() {
        bolero::check!().for_each(|bytes: &[u8]| {
            if let ClientHelloResult::More(more) = read(bytes) {
                assert!((1..=RECORD_BYTES_MAX).contains(&more));
            }
        });
        let good = hello_with_extensions(&sni_extension(&["a.example"]));
        for index in 0..good.len() {
            for byte in 0..=255 {
                let mut bytes = good.clone();
                bytes[index] = byte;
                read(&bytes);
            }
        }
    }
}

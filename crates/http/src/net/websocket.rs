//! Follows the frame headers of a relayed WebSocket (RFC 6455, section 5.2), to find out whether its service has failed.

/// A header with a 64-bit length and a masking key.
const HEADER_BYTES_MAX: usize = 14;
const CLOSE_OPCODE: u8 = 8;
/// The statuses "Internal Error", "Try Again Later" and "Bad Gateway".
const SERVER_ERROR_STATUSES: [u16; 3] = [1011, 1013, 1014];

/// Whether the service behind a WebSocket has failed or has not replied, according to the frames relayed so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WebSocketState {
    /// Nothing indicates a failure, or the connection is no WebSocket.
    #[default]
    Ordinary,
    /// The client has sent a message, and the service has sent none.
    Unanswered,
    /// The service has ended the connection first, either without a Close frame or with the status of a server error.
    Broken,
}

/// Follows one direction. The default value follows nothing.
#[derive(Debug, Default)]
pub struct FrameScanner {
    phase: Phase,
    has_message: bool,
    header: [u8; HEADER_BYTES_MAX],
    header_bytes: u8,
    payload_left: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Unknown,
    Open,
    Closed,
    ClosedWithError,
}

impl FrameScanner {
    /// Creates a scanner for a direction that has carried no bytes yet.
    pub fn at_start() -> Self {
        Self { phase: Phase::Open, ..Self::default() }
    }

    /// Returns whether the scanner needs the next bytes.
    pub(super) fn is_active(&self) -> bool {
        self.phase == Phase::Open
    }

    /// Follows the next bytes of the direction.
    #[inline]
    pub fn scan(&mut self, mut bytes: &[u8]) {
        while self.phase == Phase::Open {
            let skipped = self.payload_left.min(bytes.len() as u64);
            self.payload_left -= skipped;
            let Some((byte, rest)) = bytes[skipped as usize..].split_first() else { return };
            self.header[usize::from(self.header_bytes)] = *byte;
            self.header_bytes += 1;
            self.parse_header();
            bytes = rest;
        }
    }

    /// Begins the payload if the header is complete, which it is after at most [`HEADER_BYTES_MAX`].
    fn parse_header(&mut self) {
        let [first, second, rest @ ..] = &self.header[..self.header_bytes.into()] else { return };
        let (opcode, is_masked, length) = (first & 0x0f, second & 0x80 != 0, second & 0x7f);
        if opcode == CLOSE_OPCODE {
            if SERVER_ERROR_STATUSES.iter().any(|status| rest == status.to_be_bytes()) {
                self.phase = Phase::ClosedWithError;
            } else if is_masked || rest.len() >= size_of::<u16>().min(length.into()) {
                self.phase = Phase::Closed;
            }
            return;
        }
        let (initial, length_bytes) = match length {
            126 => (0, 2),
            127 => (0, 8),
            _ => (length.into(), 0),
        };
        if rest.len() == length_bytes + if is_masked { 4 } else { 0 } {
            self.payload_left =
                rest[..length_bytes].iter().fold(initial, |sum, byte| sum << 8 | u64::from(*byte));
            self.has_message |= opcode < CLOSE_OPCODE;
            self.header_bytes = 0;
        }
    }
}

impl WebSocketState {
    /// Returns the state after more frames. `has_service_left` is whether only the service has ended its connection.
    #[must_use]
    #[inline]
    pub fn next(self, client: &FrameScanner, service: &FrameScanner, has_service_left: bool) -> Self {
        match (self, client.phase, service.phase) {
            (Self::Broken, ..) | (_, Phase::Open, Phase::ClosedWithError) => Self::Broken,
            (_, Phase::Open, Phase::Open) if has_service_left => Self::Broken,
            (_, _, Phase::Open) if client.has_message && !service.has_message => Self::Unanswered,
            // A library replies to the client's Close frame even if the application hangs.
            (_, Phase::Closed, Phase::Closed) if !service.has_message => self,
            _ => Self::Ordinary,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_service_that_fails_first_breaks_a_websocket_however_the_frames_are_split() {
        use WebSocketState::{Broken, Ordinary, Unanswered};
        let [message, close, error, done]: [&[u8]; 4] =
            [b"\x81\x81maskx", b"\x88\x82maskxx", b"\x88\x02\x03\xf3", b"\x88\x02\x03\xe8"];
        let reply = &[&b"\x82\x7e\x01\x00"[..], &error.repeat(64)].concat()[..];
        for (sent, received, has_service_left, expected) in [
            (vec![message], vec![reply], false, Ordinary),
            (vec![message], vec![reply], true, Broken),
            (vec![message], vec![reply, error], false, Broken),
            (vec![message], vec![reply, done], true, Ordinary),
            (vec![message, close], vec![reply, error], true, Ordinary),
            (vec![message, close], vec![done], true, Unanswered),
            (vec![message], vec![done], true, Ordinary),
        ] {
            for size in [1, 3, 1000] {
                let [mut client, mut service] = [(); 2].map(|()| FrameScanner::at_start());
                sent.concat().chunks(size).for_each(|chunk| client.scan(chunk));
                let state = Ordinary.next(&client, &service, false);
                received.concat().chunks(size).for_each(|chunk| service.scan(chunk));
                assert_eq!(
                    state.next(&client, &service, has_service_left),
                    expected,
                    "{sent:?} {received:?}"
                );
            }
        }
    }
}

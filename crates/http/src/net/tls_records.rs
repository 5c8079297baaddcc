//! Tracks the boundaries of received TLS records, because rustls does not report an incomplete record in its buffer.

/// The length of a record's header, whose last two bytes are the length of the payload (RFC 8446, section 5.1).
const HEADER_BYTES: u8 = 5;

/// Tracks how much of the current TLS record has been received.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct RecordPosition {
    header_received: u8,
    /// The number of payload bytes still missing from the current record. While the record header is
    /// incomplete, this holds the last two header bytes received.
    length: u16,
}

impl RecordPosition {
    /// Returns the position in the TLS record stream after `bytes` have been received.
    pub(super) fn advanced_by(mut self, mut bytes: &[u8]) -> Self {
        while let [first, rest @ ..] = bytes {
            if self.header_received < HEADER_BYTES {
                self.length = self.length << 8 | u16::from(*first);
                self.header_received += 1;
                bytes = rest;
            } else {
                let skipped = bytes.len().min(self.length.into());
                self.length -= skipped as u16;
                bytes = &bytes[skipped..];
            }
            if self.header_received == HEADER_BYTES && self.length == 0 {
                self.header_received = 0;
            }
        }
        self
    }

    pub(super) fn is_between_records(self) -> bool {
        self.header_received == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_found_however_the_records_are_split() {
        let records = [&[23, 3, 3, 0, 2, 7, 7][..], &[23, 3, 3, 0, 0], &[23, 3, 3, 1, 0], &[7; 256]].concat();
        for step in 1..=records.len() {
            let (mut position, mut offset) = (RecordPosition::default(), 0);
            for chunk in records.chunks(step) {
                (position, offset) = (position.advanced_by(chunk), offset + chunk.len());
                assert_eq!(position.is_between_records(), [7, 12, 273].contains(&offset), "{step}: {offset}");
            }
        }
    }
}

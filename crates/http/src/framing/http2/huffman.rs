//! Decodes the Huffman code of HPACK (RFC 7541, section 5.2).
//!
//! The code is canonical, so it can be derived from the code lengths: shorter codes come first, and codes of
//! equal length are ordered by symbol.

/// The code length in bits of each byte value and of the EOS symbol (RFC 7541, appendix B).
const CODE_LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28,
    28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6,
    6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7,
    8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7,
    15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24,
    23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23,
    23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26,
    26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20,
    21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27,
    27, 27, 26, 30,
];
const CODE_BITS_MAX: usize = 30;
/// The code of the EOS symbol. Strings are padded with its leading bits.
const EOS: u32 = (1 << CODE_BITS_MAX) - 1;

/// Decoding tables. Codes are left-aligned to [`CODE_BITS_MAX`] bits, so that they can be compared as integers.
struct DecodingTables {
    /// All symbols, sorted by code.
    symbols: [u16; 257],
    /// For each code length, the smallest Huffman code of that length and its index in `symbols`.
    firsts: [(u32, usize); CODE_BITS_MAX + 2],
    /// For each 8-bit prefix, the length of the shortest matching code.
    shortest: [u8; 256],
}

static DECODING_TABLES: DecodingTables = {
    let mut codes =
        DecodingTables { symbols: [0; 257], firsts: [(EOS + 1, 0); CODE_BITS_MAX + 2], shortest: [0; 256] };
    let (mut code, mut index, mut length, mut begin) = (0, 0, 1, 0);
    while length <= CODE_BITS_MAX {
        codes.firsts[length] = (code, index);
        let mut symbol = 0;
        while symbol < CODE_LENGTHS.len() {
            if CODE_LENGTHS[symbol] as usize == length {
                codes.symbols[index] = symbol as u16;
                index += 1;
                code += 1 << (CODE_BITS_MAX - length);
            }
            symbol += 1;
        }
        while begin << (CODE_BITS_MAX - 8) < code {
            codes.shortest[begin as usize] = length as u8;
            begin += 1;
        }
        length += 1;
    }
    codes
};

/// Appends the decoded bytes to `out`. Returns `None` if the encoding is invalid.
pub(super) fn decode(mut coded: &[u8], out: &mut Vec<u8>) -> Option<()> {
    // `bits` holds the next `count` input bits, left-aligned.
    let (mut bits, mut count) = (0_u64, 0);
    loop {
        while count < 56
            && let [byte, rest @ ..] = coded
        {
            bits |= u64::from(*byte) << (56 - count);
            (count, coded) = (count + 8, rest);
        }
        let next = ((bits | (u64::MAX >> count)) >> (64 - CODE_BITS_MAX)) as u32;
        let mut length = usize::from(DECODING_TABLES.shortest[(next >> (CODE_BITS_MAX - 8)) as usize]);
        while next >= DECODING_TABLES.firsts[length + 1].0 {
            length += 1;
        }
        if length > count {
            return (count < 8 && next == EOS).then_some(());
        }
        let (first, index) = DECODING_TABLES.firsts[length];
        let symbol = DECODING_TABLES.symbols[index + ((next - first) >> (CODE_BITS_MAX - length)) as usize];
        out.push(u8::try_from(symbol).ok()?);
        (bits, count) = (bits << length, count - length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_to_vec(coded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        decode(coded, &mut text).map(|()| text)
    }

    /// A bit-by-bit reference encoder that is independent of the decoding tables.
    fn reference_encode(text: &[u8]) -> Vec<u8> {
        let mut bits = Vec::new();
        for symbol in text.iter().map(|byte| usize::from(*byte)) {
            let before = (0..CODE_LENGTHS.len())
                .filter(|other| (CODE_LENGTHS[*other], *other) < (CODE_LENGTHS[symbol], symbol));
            let code: u32 = before.map(|other| 1 << (CODE_LENGTHS[symbol] - CODE_LENGTHS[other])).sum();
            bits.extend((0..CODE_LENGTHS[symbol]).rev().map(|bit| (code >> bit) as u8 & 1));
        }
        bits.resize(bits.len().next_multiple_of(8), 1);
        bits.chunks(8).map(|bits| bits.iter().fold(0, |byte, bit| (byte << 1) | bit)).collect()
    }

    #[test]
    fn the_rfc_example_and_all_byte_values_are_decoded() {
        // The example is from RFC 7541, appendix C.4.1.
        let example = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(decode_to_vec(example).unwrap(), b"www.example.com");
        let all: Vec<u8> = (0..=255).collect();
        for text in all.chunks(1).chain(all.chunks(7)).chain([&all[..], b""]) {
            assert_eq!(decode_to_vec(&reference_encode(text)).unwrap(), text);
        }
    }

    #[test]
    fn no_input_decodes_unless_canonically_encoded() {
        for wrong in [&b"\xff"[..], b"\xff\xff\xff\xff", b"\x18", b"\x1f\xff"] {
            assert_eq!(decode_to_vec(wrong), None, "{wrong:x?}");
        }
        bolero::check!().for_each(|coded: &[u8]| {
            if let Some(text) = decode_to_vec(coded) {
                assert_eq!(reference_encode(&text), coded);
            }
        });
    }
}

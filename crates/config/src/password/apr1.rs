//! Apache's MD5 hash of passwords, `$apr1$`, which `htpasswd` makes unless it is told otherwise. Nothing else may use MD5.

/// How far each step rotates, by round.
const ROTATIONS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];
const ROUNDS: usize = 1000;
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// What follows the salt.
pub(super) fn hash(password: &[u8], salt: &[u8]) -> String {
    let mut mixed = md5(&[password, salt, password].concat());
    let mut text = [password, b"$apr1$", salt].concat();
    text.extend(mixed.iter().cycle().take(password.len()));
    let mut left = password.len();
    while left > 0 {
        text.push(if left & 1 == 1 { 0 } else { password[0] });
        left >>= 1;
    }
    mixed = md5(&text);
    for round in 0..ROUNDS {
        let (first, last) = if round % 2 == 1 { (password, &mixed[..]) } else { (&mixed[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        mixed = md5(&[first, salt, middle, last].concat());
    }
    let groups = [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]];
    let groups = groups.map(|places| places.map(|place| u32::from(mixed[place])));
    let last = (u32::from(mixed[11]), 2);
    let groups = groups.iter().map(|[a, b, c]| (a << 16 | b << 8 | c, 4)).chain([last]);
    let digits = groups.flat_map(|(bits, count)| (0..count).map(move |place| bits >> (6 * place) & 63));
    digits.map(|digit| char::from(DIGITS[digit as usize])).collect()
}

/// RFC 1321.
fn md5(message: &[u8]) -> [u8; 16] {
    let mut padded = message.to_vec();
    padded.push(0x80);
    let length = (message.len() + 8) / 64 * 64 + 64;
    padded.resize(length, 0);
    padded[length - 8..].copy_from_slice(&(8 * message.len() as u64).to_le_bytes());
    let mut state = [0x6745_2301_u32, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
    for block in padded.chunks_exact(64) {
        let word = |place: usize| {
            let bytes = &block[4 * place..4 * place + 4];
            u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
        };
        let [mut a, mut b, mut c, mut d] = state;
        for step in 0..64 {
            let (mixed, place) = match step / 16 {
                0 => (b & c | !b & d, step),
                1 => (d & b | !d & c, (5 * step + 1) % 16),
                2 => (b ^ c ^ d, (3 * step + 5) % 16),
                _ => (c ^ (b | !d), 7 * step % 16),
            };
            let constant = (((step + 1) as f64).sin().abs() * 4_294_967_296.0) as u32;
            let sum = a.wrapping_add(mixed).wrapping_add(constant).wrapping_add(word(place));
            let next = b.wrapping_add(sum.rotate_left(ROTATIONS[step / 16][step % 4]));
            (a, d, c, b) = (d, c, b, next);
        }
        for (sum, part) in state.iter_mut().zip([a, b, c, d]) {
            *sum = sum.wrapping_add(part);
        }
    }
    let mut digest = [0; 16];
    for (bytes, part) in digest.chunks_exact_mut(4).zip(state) {
        bytes.copy_from_slice(&part.to_le_bytes());
    }
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_those_of_the_standard() {
        for (text, expected) in [
            ("", "d41d8cd98f00b204e9800998ecf8427e"),
            ("abc", "900150983cd24fb0d6963f7d28e17f72"),
            (
                "12345678901234567890123456789012345678901234567890123456789012345678901234567890",
                "57edf4a22be3c955ac49da2e2107b67a",
            ),
            (
                "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
                "d174ab98d277d9f5a5611c2c9f419d9f",
            ),
        ] {
            let digest: String = md5(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(digest, expected, "{text}");
        }
    }

    #[test]
    fn hashes_are_those_of_openssl() {
        // `openssl passwd -apr1 -salt SALT PASSWORD`
        for (password, salt, expected) in HASHES {
            assert_eq!(hash(password.as_bytes(), salt.as_bytes()), expected, "{password}");
        }
    }

    const HASHES: [(&str, &str, &str); 3] = [
        ("secret", "c2FsdHNh", "s4a3P1BLrw.fbnwDbJ0Qi1"),
        ("a", "x", "16j9.5e7KiXmuYFAYpPJM/"),
        ("a longer password, with more than sixteen characters", "Yy./0aB9", "EgQp9xTfsaVCdH8muL21t1"),
    ];
}

//! Apache's `$apr1$` MD5 password hash, the default of `htpasswd`. No other code may use MD5.

use md5::{Digest, Md5};

const ROUNDS: usize = 1000;
const CRYPT_BASE64_ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Computes the encoded digest, which follows the salt in an `$apr1$` hash.
pub(super) fn hash(password: &[u8], salt: &[u8]) -> String {
    let mut mixed = Md5::digest([password, salt, password].concat());
    let mut text = [password, b"$apr1$", salt].concat();
    text.extend(mixed.iter().cycle().take(password.len()));
    let mut left = password.len();
    while left > 0 {
        text.push(if left & 1 == 1 { 0 } else { password[0] });
        left >>= 1;
    }
    mixed = Md5::digest(&text);
    for round in 0..ROUNDS {
        let (first, last) = if round % 2 == 1 { (password, &mixed[..]) } else { (&mixed[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        mixed = Md5::digest([first, salt, middle, last].concat());
    }
    let groups = [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]];
    let groups = groups.map(|places| places.map(|place| u32::from(mixed[place])));
    let last = (u32::from(mixed[11]), 2);
    let groups = groups.iter().map(|[a, b, c]| (a << 16 | b << 8 | c, 4)).chain([last]);
    let digits = groups.flat_map(|(bits, count)| (0..count).map(move |place| bits >> (6 * place) & 63));
    digits.map(|digit| char::from(CRYPT_BASE64_ALPHABET[digit as usize])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_openssl() {
        // The expected values come from `openssl passwd -apr1 -salt SALT PASSWORD`.
        for (password, salt, expected) in OPENSSL_TEST_VECTORS {
            assert_eq!(hash(password.as_bytes(), salt.as_bytes()), expected, "{password}");
        }
    }

    const OPENSSL_TEST_VECTORS: [(&str, &str, &str); 3] = [
        ("secret", "c2FsdHNh", "s4a3P1BLrw.fbnwDbJ0Qi1"),
        ("a", "x", "16j9.5e7KiXmuYFAYpPJM/"),
        ("a longer password, with more than sixteen characters", "Yy./0aB9", "EgQp9xTfsaVCdH8muL21t1"),
    ];
}

//! A 32-byte string hash that supports comparison and concatenation.
//!
//! The bytes of a string are the coefficients of a polynomial, which is evaluated at two points modulo the
//! prime 2^61 - 1. Two different strings of n bytes collide with a probability of (n / 2^61)^2, about 10^-24
//! for a megabyte.

/// The modulus. It is a Mersenne prime, so reduction needs only a shift and an addition.
const PRIME: u64 = (1 << 61) - 1;

/// The two points at which the polynomial is evaluated, chosen arbitrarily below the modulus.
const EVALUATION_POINTS: [u64; 2] = [0x0c35_8a1f_97e2_b46d, 0x13f0_6d5b_284c_e917];

/// The polynomial hash of a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TextHash([Polynomial; 2]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Polynomial {
    value: u64,
    /// The evaluation point raised to the string's length. Appending this string multiplies the hash of the
    /// prefix by this factor.
    power: u64,
}

impl TextHash {
    /// The hash of the empty string.
    pub const EMPTY: Self = Self([Polynomial { value: 0, power: 1 }; 2]);

    /// Returns the hash of this string followed by `other`.
    pub fn concat(self, other: Self) -> Self {
        Self([self.0[0].concat(other.0[0]), self.0[1].concat(other.0[1])])
    }
}

impl From<&[u8]> for TextHash {
    fn from(bytes: &[u8]) -> Self {
        Self(EVALUATION_POINTS.map(|point| {
            bytes.iter().fold(Self::EMPTY.0[0], |polynomial, byte| {
                // Add 1 to each byte, so that leading NUL bytes change the hash.
                polynomial.concat(Polynomial { value: u64::from(*byte) + 1, power: point })
            })
        }))
    }
}

impl From<&str> for TextHash {
    fn from(text: &str) -> Self {
        Self::from(text.as_bytes())
    }
}

impl Polynomial {
    fn concat(self, other: Self) -> Self {
        let moved = multiply_mod_prime(self.value, other.power);
        Self {
            value: reduce_mod_prime(moved + other.value),
            power: multiply_mod_prime(self.power, other.power),
        }
    }
}

/// Multiplies two numbers below [`PRIME`], modulo that prime.
fn multiply_mod_prime(left: u64, right: u64) -> u64 {
    let product = u128::from(left) * u128::from(right);
    let low = u64::try_from(product & u128::from(PRIME)).expect("61 bits fit");
    let high = u64::try_from(product >> 61).expect("the product has 122 bits");
    reduce_mod_prime(low + high)
}

/// Reduces a number below twice [`PRIME`], modulo that prime.
fn reduce_mod_prime(number: u64) -> u64 {
    if number >= PRIME { number - PRIME } else { number }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concatenated_hashes_equal_the_hash_of_the_whole_string() {
        let whole = TextHash::from("abc");
        assert_eq!(TextHash::from("a").concat(TextHash::from("bc")), whole);
        assert_eq!(TextHash::from("ab").concat(TextHash::from("c")), whole);
        assert_eq!(TextHash::EMPTY.concat(whole), whole);
        assert_eq!(whole.concat(TextHash::EMPTY), whole);
        assert_eq!(TextHash::from(""), TextHash::EMPTY);
    }

    #[test]
    fn different_strings_have_different_hashes() {
        let kv = ["", "\0", "\0\0", "a", "b", "ab", "ba", "abc", &"a".repeat(1000), &"a".repeat(1001)];
        for (index, text) in kv.iter().enumerate() {
            for other in &kv[index + 1..] {
                assert_ne!(TextHash::from(*text), TextHash::from(*other), "{text:?} {other:?}");
            }
        }
    }
}

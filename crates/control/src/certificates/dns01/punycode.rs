//! Converts an international domain name from Punycode to Unicode (RFC 3492).

const BASE: u32 = 36;
const THRESHOLD_MIN: u32 = 1;
const THRESHOLD_MAX: u32 = 26;
const SKEW: u32 = 38;
const DAMP: u32 = 700;
const INITIAL_BIAS: u32 = 72;
const INITIAL_CODE_POINT: u32 = 128;

/// Decodes the labels of a lower-case name that begin with `xn--`. An invalid label stays unchanged.
pub(super) fn to_unicode(name: &str) -> String {
    let labels = name
        .split('.')
        .map(|label| label.strip_prefix("xn--").and_then(decode).unwrap_or_else(|| label.to_owned()));
    labels.collect::<Vec<_>>().join(".")
}

fn decode(label: &str) -> Option<String> {
    let (literal, encoded) = label.rsplit_once('-').unwrap_or(("", label));
    let mut output: Vec<char> = literal.chars().collect();
    let mut digits = encoded.chars().peekable();
    let (mut code_point, mut position, mut bias) = (INITIAL_CODE_POINT, 0_u32, INITIAL_BIAS);
    while digits.peek().is_some() {
        let (delta, length) = (read_delta(&mut digits, bias)?, u32::try_from(output.len() + 1).ok()?);
        bias = adapt_bias(delta, length, position == 0);
        position = position.checked_add(delta)?;
        code_point = code_point.checked_add(position / length)?;
        position %= length;
        output.insert(usize::try_from(position).ok()?, char::from_u32(code_point)?);
        position += 1;
    }
    Some(output.into_iter().collect())
}

/// Reads one integer of variable length (section 3.3).
fn read_delta(digits: &mut impl Iterator<Item = char>, bias: u32) -> Option<u32> {
    let (mut delta, mut weight, mut level) = (0_u32, 1_u32, BASE);
    loop {
        // Punycode orders the letters before the decimal digits, unlike `to_digit`.
        let digit = (digits.next()?.to_digit(BASE)? + 26) % BASE;
        delta = delta.checked_add(digit.checked_mul(weight)?)?;
        let threshold = level.saturating_sub(bias).clamp(THRESHOLD_MIN, THRESHOLD_MAX);
        if digit < threshold {
            return Some(delta);
        }
        weight = weight.checked_mul(BASE - threshold)?;
        level += BASE;
    }
}

/// Returns the bias for the next integer (section 6.1).
fn adapt_bias(delta: u32, length: u32, is_first: bool) -> u32 {
    let mut delta = delta / if is_first { DAMP } else { 2 };
    delta += delta / length;
    let mut bias = 0;
    while delta > (BASE - THRESHOLD_MIN) * THRESHOLD_MAX / 2 {
        delta /= BASE - THRESHOLD_MIN;
        bias += BASE;
    }
    bias + BASE * delta / (delta + SKEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_labels_are_decoded_and_invalid_labels_stay_unchanged() {
        assert_eq!(to_unicode("www.xn--bcher-kva.example"), "www.bücher.example");
        assert_eq!(to_unicode("xn--e1afmkfd.xn--p1ai"), "пример.рф");
        for invalid in ["xn--999999999999999a.example", "xn--a-_.example", "xn--a-9.example"] {
            assert_eq!(to_unicode(invalid), invalid);
        }
    }
}

//! The parameter `search` of lists: a part of a text, in any case.

/// Whether `text` has `part`, which is in lower case. It is asked of a million texts, so ASCII is not copied.
pub(super) fn contains(text: &str, part: &str) -> bool {
    if part.is_empty() {
        return true;
    }
    if !text.is_ascii() {
        return text.to_lowercase().contains(part);
    }
    text.as_bytes().windows(part.len()).any(|own| own.eq_ignore_ascii_case(part.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_found_in_any_case() {
        for (text, part, expected) in [
            ("Cart-1", "cart", true),
            ("my-CART", "cart", true),
            ("car", "cart", false),
            ("", "", true),
            ("Ärger", "är", true),
            ("arger", "är", false),
        ] {
            assert_eq!(contains(text, part), expected, "{text} {part}");
        }
    }
}

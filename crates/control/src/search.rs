//! Case-insensitive substring matching for the `search` parameter of list calls.

/// Returns whether `text` contains the lowercase `needle`, ignoring case. ASCII text is not copied, because
/// one search may scan a million strings.
pub fn contains(text: &str, needle: &str) -> bool {
    if needle.is_empty() {
        return true;
    }
    if !text.is_ascii() {
        return text.to_lowercase().contains(needle);
    }
    text.as_bytes().windows(needle.len()).any(|window| window.eq_ignore_ascii_case(needle.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substring_search_ignores_case() {
        for (text, needle, expected) in [
            ("Cart-1", "cart", true),
            ("my-CART", "cart", true),
            ("car", "cart", false),
            ("", "", true),
            ("Ärger", "är", true),
            ("arger", "är", false),
        ] {
            assert_eq!(contains(text, needle), expected, "{text} {needle}");
        }
    }
}

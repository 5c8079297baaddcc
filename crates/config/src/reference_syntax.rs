//! The syntax of `${secret:NAME}` and `${var:NAME}`. An additional `$` in front makes either literal text.

pub(crate) const SECRET_OPENER: &str = "${secret:";
pub(crate) const VARIABLE_OPENER: &str = "${var:";

/// Returns the name of the stored secret if `text` is a reference and nothing else.
#[must_use]
pub fn secret_name(text: &str) -> Option<&str> {
    // A block scalar ends with a line break.
    let name = text.trim_end().strip_prefix(SECRET_OPENER)?.strip_suffix('}')?;
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (!name.is_empty() && name.bytes().all(is_name_byte)).then_some(name)
}

/// Returns the document value that represents exactly `text`, even if `text` looks like a reference.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace(SECRET_OPENER, "$${secret:").replace(VARIABLE_OPENER, "$${var:")
}

/// Reverses [`escape`].
pub(crate) fn unescape(text: &str) -> String {
    text.replace("$${secret:", SECRET_OPENER).replace("$${var:", VARIABLE_OPENER)
}

/// Returns the offset of the first `opener` in `text` that is not escaped.
pub(crate) fn find_unescaped(text: &str, opener: &str) -> Option<usize> {
    text.match_indices(opener).map(|(offset, _)| offset).find(|offset| !text[..*offset].ends_with('$'))
}

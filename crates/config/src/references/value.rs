//! Decodes the value of a stored secret as people type, pipe and save it.

use crate::{document::Secret, problem::Problem, saved_text, yaml};

/// Maximum size of a stored secret.
pub const SECRET_BYTES_MAX: usize = 60 << 10;

/// Returns the value without a byte-order mark, carriage returns and surrounding whitespace.
///
/// # Errors
/// Fails if the value is empty, too large, not text, or enclosed in quotes. The error never quotes the value.
pub fn parse_secret_value(bytes: &[u8]) -> Result<Secret, Problem> {
    let refuse = |problem: &str, suggestion: &str| Err(Problem::general(problem, Some(suggestion.into())));
    let text = saved_text::with_line_ends(yaml::text(bytes)?).replace("\r\n", "\n");
    let value = text.trim();
    let quotes = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];
    if value.is_empty() {
        refuse("the value is empty", "check that the file or variable that supplies it is set")
    } else if value.len() > SECRET_BYTES_MAX {
        refuse(
            &format!("the value has more than {SECRET_BYTES_MAX} bytes"),
            "use a file on each node instead",
        )
    } else if value.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\t')) {
        refuse("the value contains control characters", "store text, such as hexadecimal digits or PEM")
    } else if quotes.iter().any(|(open, close)| value.starts_with(*open) && value.ends_with(*close)) {
        refuse("the value is enclosed in quotes, which would become part of the secret", "remove the quotes")
    } else {
        Ok(Secret(value.to_owned()))
    }
}

//! Copies the headers that `log.access_fields` names, without their credentials.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::policy::CredentialRedactor;

/// Returns the value of each header in `names`. The values of a repeated header are joined with commas.
pub(in crate::exchange) fn copy(
    names: &[HeaderName],
    headers: &HeaderMap,
    credentials: &CredentialRedactor,
) -> Vec<Option<HeaderValue>> {
    let value_of = |name: &HeaderName| {
        let redacted = |value: &HeaderValue| credentials.redact_url(value).unwrap_or_else(|| value.clone());
        let mut values = headers.get_all(name).iter().map(redacted).peekable();
        let first = values.next().filter(|_| !credentials.is_credential_header(name))?;
        if values.peek().is_none() {
            return Some(first);
        }
        let joined = values.fold(first.as_bytes().to_vec(), |mut joined, value| {
            joined.extend(b", ".iter().chain(value.as_bytes()));
            joined
        });
        joined.try_into().ok()
    };
    names.iter().map(value_of).collect()
}

/// Like [`copy`], but includes the `Content-Length` that is added when the response is written.
pub(in crate::exchange) fn copy_response(
    names: &[HeaderName],
    headers: &HeaderMap,
    length: Option<u64>,
    credentials: &CredentialRedactor,
) -> Vec<Option<HeaderValue>> {
    let mut values = copy(names, headers, credentials);
    if let Some((index, length)) = names.iter().position(|name| name == header::CONTENT_LENGTH).zip(length) {
        values[index] = Some(HeaderValue::from(length));
    }
    values
}

//! Copies the headers that `log.access_fields` names, without their credentials.

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};

use crate::proxy::policy::CredentialRedactor;

/// Returns the value of each header in `names`. The values of a repeated header are joined with commas.
pub(super) fn copy(
    names: &[HeaderName],
    headers: &HeaderMap,
    credentials: &CredentialRedactor,
) -> Vec<Option<HeaderValue>> {
    let value_of = |name: &HeaderName| {
        let mut values = headers.get_all(name).iter().peekable();
        let first = values.next().filter(|_| !credentials.is_credential_header(name))?;
        if (name == header::REFERER || name == header::LOCATION) && first.as_bytes().contains(&b'?') {
            let mut url = Uri::try_from(first.as_bytes()).ok()?;
            credentials.redact_query(&mut url);
            return url.to_string().try_into().ok();
        }
        if values.peek().is_none() {
            return Some(first.clone());
        }
        let all: Vec<&[u8]> = [first].into_iter().chain(values).map(HeaderValue::as_bytes).collect();
        all.join(&b", "[..]).try_into().ok()
    };
    names.iter().map(value_of).collect()
}

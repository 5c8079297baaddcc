//! Extraction and removal of credentials, and the result types that all authentication policies share.
//!
//! Only the gateway may set a header that identifies the user to an endpoint, under any spelling of its name.

use std::borrow::Cow;

use gogate_config::{document::CredentialPlace, header_text::utf8_header_value};
use gogate_http::{
    head::{
        cookie,
        query::{decoded, parameters, remove_parameters},
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};

/// The result of a successful authentication: the user's identity and the headers to add to the request.
#[derive(Debug)]
pub(crate) struct AuthGrant {
    pub(crate) basis: AuthGrantReason,
    /// The user name for the access log.
    pub(crate) user: Option<Vec<u8>>,
    /// The identity headers to send to the endpoint.
    pub(crate) fields: Vec<(HeaderName, HeaderValue)>,
}

/// The reason why a request passed authentication.
#[derive(Debug)]
pub(crate) enum AuthGrantReason {
    /// The path is in `skip_paths`, so no credential was checked.
    SkippedPath,
    /// The request has no credential, and the policy is optional.
    Optional,
    Address,
    /// An authorization service approved the request.
    Service,
    /// The `ext_authz` service has failed, and its policy has `fail_open`.
    FailedOpen,
    /// The request has a session of the `oidc` policy.
    Session,
    Credential(VerifiedCredential),
}

#[derive(Debug)]
pub(crate) struct VerifiedCredential {
    pub(crate) text: Vec<u8>,
    /// The header that represents this credential for rate limits keyed by a header, even if the client sent
    /// it in a query parameter or cookie.
    pub(crate) field: HeaderName,
    pub(crate) is_in_authorization: bool,
    /// Whether the credential is forwarded to the endpoint.
    pub(crate) is_forwarded: bool,
    /// The user whose password the credential contains, if the policy is `basic_auth`.
    pub(crate) basic_user: Option<HeaderValue>,
}

/// The rejection of a request by one authentication method.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) error: ProxyError,
    pub(crate) cause: RefusalCause,
}

/// The cause of a rejection, from least to most informative. The client receives the most informative one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RefusalCause {
    Address,
    NoCredential,
    /// The JWT in a cookie is invalid. This cause has a low priority, so that a `forward_auth` login page is
    /// sent instead and the user can log in again.
    Cookie,
    Service,
    /// The request has no session of the `oidc` policy, so a browser can be sent to the login.
    NoSession,
    WrongCredential,
    /// The token's signature is valid, but its claims are not.
    Claims,
    /// The credential could not be checked, and may be valid.
    Unavailable,
}

impl AuthGrant {
    /// Creates a grant that identifies no user.
    pub(crate) fn without_user(basis: AuthGrantReason) -> Self {
        Self { basis, user: None, fields: Vec::new() }
    }
}

impl From<ProxyError> for Refusal {
    fn from(error: ProxyError) -> Self {
        Self { error, cause: RefusalCause::Unavailable }
    }
}

/// Builds a `WWW-Authenticate` value.
pub(crate) fn www_authenticate_value(text: &str) -> HeaderValue {
    // The fallback is never used, because the configured realm contains only printable ASCII.
    utf8_header_value(text).unwrap_or(HeaderValue::from_static("Bearer"))
}

/// Removes headers that only the gateway may set, including their underscore aliases.
pub(crate) fn remove_reserved_headers(headers: &mut HeaderMap, names: &[HeaderName]) {
    // Comparing the names is cheaper than hashing them, because few have the same length.
    let dash = |byte: u8| if byte == b'_' { b'-' } else { byte };
    let is_same = |one: &str, other: &str| {
        one.len() == other.len() && one.bytes().map(dash).eq(other.bytes().map(dash))
    };
    let find = |headers: &HeaderMap| {
        let is_reserved = |own: &&HeaderName| names.iter().any(|name| is_same(name.as_str(), own.as_str()));
        headers.keys().find(is_reserved).cloned()
    };
    while let Some(name) = find(headers) {
        headers.remove(name);
    }
}

/// Returns the credential in `Authorization`, or `None` if the header is missing or has another scheme.
pub(crate) fn credential<'a>(headers: &'a HeaderMap, scheme: &str) -> Result<Option<&'a str>, &'static str> {
    let mut fields = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        // Reject duplicate `Authorization` headers, because the gateway and the endpoint might each use a
        // different one.
        return Err("there is more than one Authorization");
    }
    // `to_str` tests one byte at a time, which is slow for a token. A header value has no control characters
    // other than tabs, so these two word-wise checks are equivalent.
    let text = str::from_utf8(value.as_bytes())
        .ok()
        .filter(|text| text.is_ascii())
        .ok_or("Authorization is malformed")?;
    let (candidate, credential) = text.split_once(' ').unwrap_or((text, ""));
    // Reject a tab after the `Authorization` scheme. Some endpoints accept it as a separator, and would use a
    // token that the gateway has not verified.
    if candidate.contains('\t') {
        return Err("Authorization is malformed");
    }
    if !candidate.eq_ignore_ascii_case(scheme) {
        return Ok(None);
    }
    let credential = credential.trim_matches(' ');
    if credential.is_empty() || memchr::memchr3(b' ', b',', b'\t', credential.as_bytes()).is_some() {
        return Err("Authorization is malformed");
    }
    Ok(Some(credential))
}

/// Returns the values of a query parameter. Names are percent-decoded first, as an endpoint would do.
pub(crate) fn query_parameter_values<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let named =
        parameters(uri.query().unwrap_or_default()).filter(move |(sent, _)| decoded(sent).eq(name.bytes()));
    named.map(|(_, value)| decode_query_value(value))
}

/// Percent-decodes a credential. A `+` is preserved, because credentials often contain it but never a space.
fn decode_query_value(value: &str) -> Cow<'_, [u8]> {
    percent_encoding::percent_decode_str(value).into()
}

/// Removes a query parameter, unless its value equals `forwarded`.
pub(crate) fn remove_parameter(uri: &mut Uri, name: &str, forwarded: Option<&[u8]>) {
    remove_parameters(uri, |pair| {
        let (sent, value) = pair.split_once('=').unwrap_or((pair, ""));
        decoded(sent).eq(name.bytes()) && Some(&*decode_query_value(value)) != forwarded
    });
}

/// Removes the credentials in a header, cookie or query parameter, except a credential whose value equals
/// `forwarded`.
pub(crate) fn remove_credentials(
    location: &CredentialPlace,
    forwarded: Option<&[u8]>,
    headers: &mut HeaderMap,
    uri: &mut Uri,
) {
    match location {
        CredentialPlace::Basic if credential(headers, "basic") == Ok(None) => {}
        // Remove `Authorization` regardless of its scheme, because services often use the token without
        // checking the scheme.
        CredentialPlace::Basic | CredentialPlace::Bearer => {
            let is_forwarded = |scheme| matches!(credential(headers, scheme), Ok(Some(text)) if Some(text.as_bytes()) == forwarded);
            if forwarded.is_none() || !(is_forwarded("bearer") || is_forwarded("basic")) {
                headers.remove(header::AUTHORIZATION);
            }
        }
        CredentialPlace::Header(name) if name == header::AUTHORIZATION => {
            remove_credentials(&CredentialPlace::Bearer, forwarded, headers, uri);
        }
        CredentialPlace::Header(name) if name == header::COOKIE => {
            cookie::remove_all_except(headers, forwarded);
        }
        CredentialPlace::Header(name) => {
            let verified =
                forwarded.and_then(|text| headers.get(name).filter(|value| *value == text).cloned());
            remove_reserved_headers(headers, std::slice::from_ref(name));
            if let Some(value) = verified {
                headers.insert(name, value);
            }
        }
        CredentialPlace::Cookie(name) => cookie::remove(headers, name, forwarded),
        CredentialPlace::Query(name) => remove_parameter(uri, name, forwarded),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_removed_with_its_underscore_aliases() {
        let mut headers = HeaderMap::new();
        for name in ["x-user", "x_user", "X-USER", "x-user_", "x-users"] {
            headers.append(HeaderName::from_bytes(name.as_bytes()).unwrap(), HeaderValue::from_static("eve"));
        }
        remove_reserved_headers(&mut headers, &[HeaderName::from_static("x-user")]);
        let mut left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["x-user_", "x-users"]);
    }

    #[test]
    fn removing_a_query_parameter_preserves_the_others() {
        for (target, expected) in [
            ("/a?key=1", "/a"),
            ("/a?x=%2F&key=1&y", "/a?x=%2F&y"),
            ("/a?key", "/a"),
            ("/a?key=1&key=2", "/a"),
            ("/a?%6bey=1&k%65y&x&key=2", "/a?x"),
            ("/a?%256bey=1", "/a?%256bey=1"),
            ("/a?keys=1", "/a?keys=1"),
            ("/a", "/a"),
        ] {
            let mut uri: Uri = target.parse().unwrap();
            remove_parameter(&mut uri, "key", None);
            assert_eq!(uri, expected, "{target}");
        }
    }

    #[test]
    fn a_key_is_decoded_and_keeps_its_pluses() {
        for (value, expected) in [("a", "a"), ("a+b", "a+b"), ("%41+%2b%20", "A++ "), ("%zz", "%zz")] {
            assert_eq!(&*decode_query_value(value), expected.as_bytes());
        }
    }

    #[test]
    fn a_credential_is_one_word_after_its_scheme() {
        let read = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::AUTHORIZATION, HeaderValue::from_static(value));
            }
            credential(&headers, "bearer").map(|found| found.map(str::to_owned))
        };
        assert_eq!(read(&[]), Ok(None));
        assert_eq!(read(&["Basic abc"]), Ok(None));
        assert_eq!(read(&["Bearer abc"]), Ok(Some("abc".into())));
        assert_eq!(read(&["bEARER  abc "]), Ok(Some("abc".into())));
        for bad in [
            &["Bearer"][..],
            &["Bearer "],
            &["Bearer\tabc"],
            &["Bearer a b"],
            &["Bearer a,b"],
            &["Bearer a", "Bearer a"],
            &["Basic a", "Bearer b"],
        ] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
    }
}

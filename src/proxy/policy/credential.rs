//! What the policies that ask who it is have in common: credentials in, fields out.
//!
//! Invariant: a field by which an endpoint is told who it is comes from the gateway alone, under whatever name servers
//! could read it. Neighbours: `guard`, `jwt`, `api_key`, `basic_auth`, `forward_auth`.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};

use crate::{
    config::document::CredentialPlace,
    proxy::{
        head::{
            cookie,
            query::{decoded, leave_out, parameters},
        },
        worker::error::ProxyError,
    },
};

/// A policy accepts a request. Nothing of the request has changed yet.
#[derive(Debug)]
pub(super) struct Grant {
    pub(super) proof: Proof,
    /// Whose request it is, for the log.
    pub(super) user: Option<Vec<u8>>,
    /// What the endpoint is told.
    pub(super) fields: Vec<(HeaderName, HeaderValue)>,
}

/// Why a request is accepted.
#[derive(Debug)]
pub(super) enum Proof {
    /// Its path needs no credential, and nothing was looked at.
    SkippedPath,
    /// It has no credential, and needs none.
    Optional,
    Address,
    /// Another service says so.
    Service,
    Credential(VerifiedCredential),
}

#[derive(Debug)]
pub(super) struct VerifiedCredential {
    pub(super) text: Vec<u8>,
    /// The field that budgets know it by, wherever it was sent.
    pub(super) field: HeaderName,
    pub(super) is_in_authorization: bool,
    /// Whether the endpoint gets it.
    pub(super) is_forwarded: bool,
}

/// A policy does not accept a request.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) error: ProxyError,
    pub(super) cause: Cause,
}

/// Why it does not. Of several refusals, the client learns most from the last kind in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Address,
    NoCredential,
    /// Nobody chose to send it, and a login page is the way to a new one.
    Cookie,
    Service,
    WrongCredential,
    /// The token is this policy's, by its signature.
    Claims,
    /// The credential may be right.
    Unavailable,
}

impl Grant {
    /// One that says nothing of who it is.
    pub(super) fn by(proof: Proof) -> Self {
        Self { proof, user: None, fields: Vec::new() }
    }
}

impl From<ProxyError> for Refusal {
    fn from(error: ProxyError) -> Self {
        Self { error, cause: Cause::Unavailable }
    }
}

/// WWW-Authenticate.
pub(super) fn challenge(text: &str) -> HeaderValue {
    // Realms are printable ASCII, so this cannot fail.
    HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("Bearer"))
}

/// Takes fields away that only the gateway may set, and their twins.
pub(crate) fn strip(headers: &mut HeaderMap, names: &[HeaderName]) {
    for name in names {
        headers.remove(name);
    }
    remove_underscore_aliases(headers, || names.iter());
}

/// Takes fields away whose names are these with `_` for `-`: servers that hand fields on as variables (CGI, WSGI,
/// FastCGI) cannot tell them apart.
pub(super) fn remove_underscore_aliases<'a, I: Iterator<Item = &'a HeaderName>>(
    headers: &mut HeaderMap,
    names: impl Fn() -> I,
) {
    let alike = |name: &HeaderName| {
        let same = |known: &HeaderName| {
            let dash = |byte: u8| if byte == b'_' { b'-' } else { byte };
            known.as_str().bytes().map(dash).eq(name.as_str().bytes().map(dash))
        };
        names().any(same)
    };
    let has_underscore = |name: &&HeaderName| name.as_str().contains('_');
    let aliases: Vec<HeaderName> =
        headers.keys().filter(has_underscore).filter(|name| alike(name)).cloned().collect();
    for twin in aliases {
        headers.remove(twin);
    }
}

/// The credential of a scheme in Authorization; none if the field is not there or of another scheme.
pub(super) fn credential<'a>(headers: &'a HeaderMap, scheme: &str) -> Result<Option<&'a str>, &'static str> {
    let mut fields = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        // One reader would take the first, another one the last.
        return Err("there is more than one Authorization");
    }
    let text = value.to_str().map_err(|_| "Authorization is malformed")?;
    let (known, credential) = text.split_once(' ').unwrap_or((text, ""));
    // Some endpoints take a tab for the space after the scheme: what is no bearer token here would be one there.
    if known.contains('\t') {
        return Err("Authorization is malformed");
    }
    if !known.eq_ignore_ascii_case(scheme) {
        return Ok(None);
    }
    let credential = credential.trim_matches(' ');
    if credential.is_empty() || credential.contains([' ', ',', '\t']) {
        return Err("Authorization is malformed");
    }
    Ok(Some(credential))
}

/// The values of a query parameter. An endpoint decodes its name before it looks.
pub(super) fn in_query<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let named =
        parameters(uri.query().unwrap_or_default()).filter(move |(sent, _)| decoded(sent).eq(name.bytes()));
    named.map(|(_, value)| query_value(value))
}

/// Many credentials have a `+`, and none a space, which it stands for in forms.
fn query_value(value: &str) -> Cow<'_, [u8]> {
    percent_encoding::percent_decode_str(value).into()
}

/// Takes a parameter away, unless its value is `kept`.
pub(super) fn remove_parameter(uri: &mut Uri, name: &str, kept: Option<&[u8]>) {
    leave_out(uri, |pair| {
        let (sent, value) = pair.split_once('=').unwrap_or((pair, ""));
        decoded(sent).eq(name.bytes()) && Some(&*query_value(value)) != kept
    });
}

/// Takes away what stands in a place, unless it is the credential `kept`.
pub(super) fn withdraw(place: &CredentialPlace, kept: Option<&[u8]>, headers: &mut HeaderMap, uri: &mut Uri) {
    match place {
        CredentialPlace::Basic if credential(headers, "basic") == Ok(None) => {}
        // Of any scheme: services that read a token often take the second word, whatever the first one is.
        CredentialPlace::Basic | CredentialPlace::Bearer => {
            let is_kept = |scheme| matches!(credential(headers, scheme), Ok(Some(text)) if Some(text.as_bytes()) == kept);
            if !is_kept("bearer") && !is_kept("basic") {
                headers.remove(header::AUTHORIZATION);
            }
        }
        CredentialPlace::Header(name) if name == header::AUTHORIZATION => {
            withdraw(&CredentialPlace::Bearer, kept, headers, uri);
        }
        CredentialPlace::Header(name) if name == header::COOKIE => cookie::remove_all(headers, kept),
        CredentialPlace::Header(name) => {
            let verified = headers.get(name).filter(|value| Some(value.as_bytes()) == kept).cloned();
            strip(headers, std::slice::from_ref(name));
            headers.extend(verified.map(|value| (name.clone(), value)));
        }
        CredentialPlace::Cookie(name) => cookie::remove(headers, name, kept),
        CredentialPlace::Query(name) => remove_parameter(uri, name, kept),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_taken_away_under_every_name_that_looks_like_it() {
        let mut headers = HeaderMap::new();
        for name in ["x-user", "x_user", "X-USER", "x-user_", "x-users"] {
            headers.append(HeaderName::from_bytes(name.as_bytes()).unwrap(), HeaderValue::from_static("eve"));
        }
        strip(&mut headers, &[HeaderName::from_static("x-user")]);
        let mut left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["x-user_", "x-users"]);
    }

    #[test]
    fn the_parameter_goes_and_the_others_stay_as_they_are() {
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
            assert_eq!(&*query_value(value), expected.as_bytes());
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

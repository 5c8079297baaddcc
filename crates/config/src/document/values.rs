//! What several sections have in common: names that must be declared, header fields, ranges of addresses.

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue, header};

use super::super::{
    address::{self, IpNetwork},
    field::Field,
    kind::{By, accept, by, path_schema, text_schema},
    problem::shown,
};

/// Fields that frame a message, address it or concern one hop only: the gateway's alone.
const NOT_TO_BE_EDITED: [HeaderName; 12] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::EXPECT,
    header::HOST,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    HeaderName::from_static("proxy-connection"),
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// An address or a range of them.
pub(super) const NETWORK: By<IpNetwork> = by(
    |field| accept(field, address::network(field.scalar_as("an IP address or a range such as 10.0.0.0/8")?)),
    text_schema,
);

/// The name of any header field.
pub(super) const HEADER: By<HeaderName> =
    by(|field| header_name(field, field.text_as("the name of a header field")?), text_schema);

/// The name of a header field that policies may touch.
pub(super) const EDITABLE_HEADER: By<HeaderName> =
    by(|field| editable(field, field.text_as("the name of a header field")?, &[]), text_schema);

/// A path in normal form.
pub(super) const PATH: By<String> = by(
    |field| {
        let text = field.scalar_as("a path such as /v1")?;
        accept(field, address::path(text, false)).map(|()| text.to_owned())
    },
    path_schema,
);

/// Says that there is no such thing, and which of the declared ones was probably meant; `otherwise` what to do.
pub(super) fn undeclared<T>(
    field: &Field<'_>,
    what: &str,
    name: &str,
    declared: &BTreeMap<String, T>,
    otherwise: &str,
) {
    let near = field.report.nearest(name, declared.keys().map(String::as_str));
    let suggestion = near.map_or_else(|| otherwise.to_owned(), |near| format!("did you mean `{near}`?"));
    field.problem(format!("there is no {what} `{}`", shown(name)), Some(suggestion));
}

/// RFC 9110 section 5.6.2.
pub(super) fn is_token(text: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    !text.is_empty() && text.bytes().all(allowed)
}

/// The name of a header field that policies may touch, or that is one of `may`.
pub(super) fn editable(field: &Field<'_>, text: &str, may: &[HeaderName]) -> Option<HeaderName> {
    let name = header_name(field, text)?;
    if NOT_TO_BE_EDITED.contains(&name) && !may.contains(&name) {
        field.problem(
            format!("`{name}` frames or addresses the message and is the gateway's alone"),
            Some("remove it".into()),
        );
        return None;
    }
    Some(name)
}

/// A mapping from names of header fields to their values; `may` are the gateway's, and may be set all the same: there is
/// one of them afterwards as well.
pub(super) fn header_fields(field: &Field<'_>, may: &[HeaderName]) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let mut fields = Vec::new();
    for (name, field) in field.texts("a mapping from header fields to values")? {
        let Some(text) = field.text_as("the value of a header field") else { continue };
        let Some(name) = editable(&field, name, may) else { continue };
        match HeaderValue::from_str(text) {
            Ok(value) => fields.push((name, value)),
            Err(_) => field.problem(
                // Not shown: it may be a credential, and problems are logged.
                "cannot be the value of a header field",
                Some("use visible ASCII characters, spaces and tabs".into()),
            ),
        }
    }
    Some(fields)
}

pub(super) fn header_name(field: &Field<'_>, text: &str) -> Option<HeaderName> {
    let name = HeaderName::from_bytes(text.as_bytes());
    if name.is_err() {
        field.problem(format!("`{}` cannot be the name of a header field", shown(text)), None);
    }
    name.ok()
}

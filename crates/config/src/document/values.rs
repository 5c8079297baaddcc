//! Parsers shared by several sections, for references, headers and address ranges.

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue, header, uri::Authority};

use super::super::{
    address::{self, IpNetwork},
    field::Field,
    kind::{FnParser, ValueParser, fn_parser, ok_or_report, path_schema, text_schema},
    problem::shown,
};
use crate::header_text::utf8_header_value;

/// Framing, addressing and hop-by-hop headers, which only the gateway may set.
const RESERVED_HEADERS: [HeaderName; 12] = [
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

/// Parses an IP address or CIDR range.
pub(super) const NETWORK: FnParser<IpNetwork> = fn_parser(
    |field| {
        ok_or_report(
            field,
            address::parse_ip_network(field.scalar_as("an IP address or a range such as 10.0.0.0/8")?),
        )
    },
    text_schema,
);

/// Parses any header name.
pub(super) const HEADER: FnParser<HeaderName> =
    fn_parser(|field| parse_header_name(field, field.text_as("the name of a header field")?), text_schema);

/// Parses the name of a header that policies may edit.
pub(super) const EDITABLE_HEADER: FnParser<HeaderName> = fn_parser(
    |field| parse_editable_header_name(field, field.text_as("the name of a header field")?, &[]),
    text_schema,
);

/// Parses the `Host` header of a request that the gateway itself sends.
pub(super) const HOST_HEADER: FnParser<HeaderValue> = fn_parser(
    |field| {
        let text = field.text_as("a host such as auth.example.com")?;
        if !is_valid_host_header(text) {
            let suggestion = "write a name with an optional port, such as auth.example.com";
            field.problem(format!("`{}` is not a host", shown(text)), Some(suggestion.into()));
            return None;
        }
        utf8_header_value(text).ok()
    },
    text_schema,
);

/// Returns whether `text` is a host with an optional port. Unlike the authority of a URL, it may not name a user.
pub(super) fn is_valid_host_header(text: &str) -> bool {
    !text.contains('@') && text.parse::<Authority>().is_ok()
}

/// Parses a path, which must be normalized.
pub(super) const PATH: FnParser<String> = fn_parser(
    |field| {
        let text = field.scalar_as("a path such as /v1")?;
        ok_or_report(field, address::validate_route_path(text, false)).map(|()| text.to_owned())
    },
    path_schema,
);

/// Reports an undeclared name. Suggests the closest declared name, or `otherwise` if none is close.
pub(super) fn report_undeclared_name<T>(
    field: &Field<'_>,
    what: &str,
    name: &str,
    declared: &BTreeMap<String, T>,
    otherwise: &str,
) {
    let near = field.report.nearest(
        name,
        declared.keys().map(String::as_str).filter(|own| !crate::generated_name::is_generated(own)),
    );
    if field.report.is_lone_part {
        let suggestion = near
            .map_or_else(|| "--with FILE checks that".into(), |near| format!("or did you mean `{near}`?"));
        return field
            .warning(format!("another part must declare the {what} `{}`", shown(name)), Some(suggestion));
    }
    let suggestion = near.map_or_else(|| otherwise.to_owned(), |near| format!("did you mean `{near}`?"));
    field.problem(format!("there is no {what} `{}`", shown(name)), Some(suggestion));
}

/// Returns whether `text` is an HTTP token (RFC 9110, section 5.6.2).
pub(super) fn is_http_token(text: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    !text.is_empty() && text.bytes().all(allowed)
}

/// Parses a header name, and rejects reserved headers that are not in `exceptions`.
pub(super) fn parse_editable_header_name(
    field: &Field<'_>,
    text: &str,
    exceptions: &[HeaderName],
) -> Option<HeaderName> {
    let name = parse_header_name(field, text)?;
    if RESERVED_HEADERS.contains(&name) && !exceptions.contains(&name) {
        field.problem(
            format!("`{name}` is a reserved header that only the gateway may set"),
            Some("remove it".into()),
        );
        return None;
    }
    Some(name)
}

/// Parses a mapping from header names to values. `exceptions` lists reserved headers that may be overwritten.
pub(super) fn parse_header_map(
    field: &Field<'_>,
    exceptions: &[HeaderName],
) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let mut fields = Vec::new();
    for (name, field) in field.string_keyed_entries("a mapping from header fields to values")? {
        let Some(text) = field.text_as("the value of a header field") else { continue };
        let Some(name) = parse_editable_header_name(&field, name, exceptions) else { continue };
        match utf8_header_value(text) {
            Ok(value) => fields.push((name, value)),
            Err(_) => field.problem(
                // Do not quote the value, because it may be a credential and problems are logged.
                "cannot be the value of a header field",
                Some("use visible ASCII characters, spaces and tabs".into()),
            ),
        }
    }
    Some(fields)
}

pub(super) fn parse_header_name(field: &Field<'_>, text: &str) -> Option<HeaderName> {
    let name = HeaderName::from_bytes(text.as_bytes());
    if name.is_err() {
        field.problem(format!("`{}` cannot be the name of a header field", shown(text)), None);
    }
    name.ok()
}

/// Parses the path of `add_prefix` or `strip_prefix`.
pub(super) const PATH_PREFIX: FnParser<String> = fn_parser(parse_path_prefix, path_schema);

fn parse_path_prefix(field: &Field<'_>) -> Option<String> {
    if field.scalar().is_some_and(|text| ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word)))
    {
        field.problem(
            "expected a prefix, found a boolean",
            Some("write the prefix itself, such as /api".into()),
        );
        return None;
    }
    let text = PATH.read(field)?;
    if let Some(prefix) = text.strip_suffix('/') {
        let suggestion = match prefix {
            "" => "leave it out".to_owned(),
            prefix => format!("write \"{}\"", shown(prefix)),
        };
        field.problem(format!("the prefix `{}` ends with `/`", shown(&text)), Some(suggestion));
        return None;
    }
    Some(text)
}

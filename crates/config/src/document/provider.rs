//! A service's `provider`, which holds the key for an API of language models.

use http::{HeaderName, HeaderValue, header};

use super::{
    super::{
        field::{Field, Section},
        kind::{BOOLEAN, fn_parser, scalar_schema, text_schema},
        spec_value::Credential,
        table::{open, secret, section},
    },
    auth::{Secret, read_sensitive_text},
    values::{EDITABLE_HEADER, PATH, is_valid_host_header},
};
use crate::header_text::utf8_header_value;

section! {
    /// The settings under `provider`, as written in the gateway document.
    pub(super) struct ProviderKeys => ProviderSpec {
        /// The API key that routes with `models` send to the service.
        key: Option<Secret> as Option<Credential> = secret(fn_parser(parse_provider_key, scalar_schema)),
        /// The header that carries the key; in `Authorization`, the key follows `Bearer`.
        header: HeaderName = open(EDITABLE_HEADER).or("Authorization"),
        /// Replaces the client's path up to and including `/v1`, as the base URL of an SDK does.
        base_path: Option<String> = open(PATH),
        /// The `Host` header of requests; by default the endpoint's address.
        host: Option<String> = open(fn_parser(parse_host, text_schema)),
        /// Whether the service accepts `stream_options`, with which gogate requests the usage of a stream.
        stream_options: bool = open(BOOLEAN).or("true"),
    }
}

/// The credential with which the gateway calls a provider of language models.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provider {
    /// The provider's API key, which is empty if the service needs none.
    pub key: Secret,
    /// The header that carries the key.
    pub header: HeaderName,
    /// The value of that header.
    pub value: HeaderValue,
    /// The path that replaces the client's path up to and including `/v1`, without a trailing slash.
    pub base_path: Option<String>,
    /// The `Host` header of requests, if it is not the endpoint's address.
    pub host: Option<String>,
    /// Whether the provider accepts `stream_options`.
    pub stream_options: bool,
}

impl Provider {
    /// Returns a provider with default settings, or `None` if the key cannot be sent in a header.
    #[must_use]
    pub fn new(key: Secret, header: HeaderName) -> Option<Self> {
        let scheme = if header == header::AUTHORIZATION { "Bearer " } else { "" };
        let mut value = utf8_header_value([scheme, &key.0].concat()).ok()?;
        value.set_sensitive(true);
        Some(Self { key, header, value, base_path: None, host: None, stream_options: true })
    }
}

fn parse_host(field: &Field<'_>) -> Option<String> {
    let host = field.text_as("a host such as api.example.com")?;
    if !is_valid_host_header(host) {
        field.problem(
            "this is not a host",
            Some("write a name with an optional port, without a scheme or a path".into()),
        );
        return None;
    }
    Some(host.to_owned())
}

fn parse_provider_key(field: &Field<'_>) -> Option<Secret> {
    // A key that was stored from a file often ends with a newline.
    let key = read_sensitive_text(field, "an API key")?.trim().to_owned();
    if !key.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        field.problem("the key cannot be sent in a header", Some("use visible ASCII characters".into()));
        return None;
    }
    Some(Secret(key))
}

pub(super) fn validate_provider(keys: ProviderKeys, section: &Section<'_>) -> Option<Provider> {
    let ProviderKeys { key, header, base_path, host, stream_options } = keys;
    if section.get("key").is_none()
        && ["base_path", "host", "stream_options"].iter().all(|own| section.get(own).is_none())
    {
        section.field.problem("`key` is missing", Some("add key: \"${secret:NAME}\"".into()));
    }
    let key = key.unwrap_or(Secret(String::new()));
    let base_path = base_path.map(|path| path.trim_end_matches('/').to_owned());
    Some(Provider { base_path, host, stream_options, ..Provider::new(key, header)? })
}

//! `jwt.resource_metadata`, from which OAuth clients learn where to obtain a token (RFC 9728).

use http::Uri;
use serde_json::Value;

use super::super::{
    field::{Field, Section},
    kind::{BOOLEAN, FnParser, ValueParser, ValueSchema, fn_parser, list, text_schema, union_schema},
    problem::shown,
    table::{Table, open, section},
    yaml,
};

section! {
    /// The settings under `resource_metadata`, as written in the gateway document.
    pub(super) struct ResourceMetadataKeys: Default => ResourceMetadataSpec #[non_exhaustive] {
        /// The URL that identifies the resource; by default the URL that the client requests.
        resource: Option<String> = open(URL),
        /// The issuers at which clients obtain tokens; by default the policy's `issuer`.
        authorization_servers: Vec<String> = open(list("URLs", URL)).or_empty(),
        /// The scopes that clients should request; by default those that the policy requires.
        scopes_supported: Vec<String> = open(list("scopes", SCOPE)).or_empty(),
        /// The name under which clients show the resource to their users.
        resource_name: Option<String> = open(fn_parser(|field| field.text_as("a name").map(str::to_owned), text_schema)),
        /// The URL of a page for the developers of clients.
        resource_documentation: Option<String> = open(URL),
    }
}

/// The metadata that the gateway publishes about the routes of a `jwt` policy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResourceMetadata {
    /// The URL that identifies the resource, or `None` for the URL that the client requests.
    pub resource: Option<String>,
    /// The issuers at which clients obtain tokens. The list is not empty.
    pub authorization_servers: Vec<String>,
    /// The scopes that clients should request.
    pub scopes_supported: Vec<String>,
    /// The name under which clients show the resource to their users.
    pub resource_name: Option<String>,
    /// The URL of a page for the developers of clients.
    pub resource_documentation: Option<String>,
}

/// Parses a boolean or a mapping. `false` is treated like a missing key.
pub(super) const RESOURCE_METADATA: FnParser<ResourceMetadataKeys> =
    fn_parser(parse_resource_metadata, resource_metadata_schema)
        .with_nested_section::<ResourceMetadataKeys>();
pub(super) const SCOPE: FnParser<String> = fn_parser(parse_scope, text_schema);
const URL: FnParser<String> = fn_parser(parse_url, text_schema);

/// Fills in the defaults from the policy's `issuers` and required `scopes`. Returns `None` if clients could not find a login.
pub(super) fn complete_resource_metadata(
    keys: ResourceMetadataKeys,
    issuers: &[String],
    scopes: Option<&str>,
    policy: &Section<'_>,
) -> Option<ResourceMetadata> {
    let ResourceMetadataKeys {
        resource,
        mut authorization_servers,
        mut scopes_supported,
        resource_name,
        resource_documentation,
    } = keys;
    let field = policy.get("resource_metadata")?;
    if authorization_servers.is_empty() {
        authorization_servers = issuers.iter().filter(|issuer| is_url(issuer)).cloned().collect();
    }
    if authorization_servers.is_empty() {
        let suggestion = "set the policy's `issuer` to the issuer's URL, or add `authorization_servers`";
        field.problem("clients would not learn where to obtain a token", Some(suggestion.into()));
        return None;
    }
    if policy.get("audience").is_none() {
        let suggestion = "add `audience` with the URL of this resource";
        field.warning(
            "the policy also accepts tokens that were issued for other resources",
            Some(suggestion.into()),
        );
    }
    if scopes_supported.is_empty() {
        scopes_supported = scopes.unwrap_or_default().split_ascii_whitespace().map(str::to_owned).collect();
    }
    Some(ResourceMetadata {
        resource,
        authorization_servers,
        scopes_supported,
        resource_name,
        resource_documentation,
    })
}

fn parse_resource_metadata(field: &Field<'_>) -> Option<ResourceMetadataKeys> {
    if let yaml::Value::Map(_) = field.node.value {
        return ResourceMetadataKeys::of(field);
    }
    BOOLEAN.read(field)?.then(ResourceMetadataKeys::default)
}

fn resource_metadata_schema() -> Value {
    union_schema(BOOLEAN.schema(), ResourceMetadataKeys::schema())
}

fn is_url(text: &str) -> bool {
    let is_http = |url: Uri| matches!(url.scheme_str(), Some("http" | "https"));
    !text.contains('#') && text.parse().is_ok_and(is_http)
}

fn parse_url(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a URL")?;
    if !is_url(text) {
        field
            .problem(format!("`{}` is not an https:// or http:// URL without a fragment", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

/// Accepts the characters of RFC 6749, section 3.3.
fn parse_scope(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a scope such as email")?;
    if !text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte)) {
        field.problem(format!("`{}` is not one scope", shown(text)), Some("write [email, groups]".into()));
        return None;
    }
    Some(text.to_owned())
}

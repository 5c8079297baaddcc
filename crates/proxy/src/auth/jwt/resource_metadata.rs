//! Builds the metadata of a protected resource and its URL (RFC 9728).
//!
//! The URL always ends with the path of the refused request. The gateway can therefore find the policy by routing that path,
//! and no route can publish metadata for the paths of another route.

use gogate_config::document::ResourceMetadata;
use gogate_http::head::{
    headers::{X_FORWARDED_HOST, is_https},
    origin::client_origin,
};
use http::{HeaderMap, HeaderValue, Uri};
use serde::Serialize;

const WELL_KNOWN_PATH: &str = "/.well-known/oauth-protected-resource";

#[derive(Serialize)]
struct MetadataDocument<'a> {
    resource: &'a str,
    authorization_servers: &'a [String],
    bearer_methods_supported: [&'static str; 1],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    scopes_supported: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    resource_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource_documentation: Option<&'a str>,
}

/// Returns the path of the resource whose metadata is at `path`. The result is empty if the resource is the whole origin.
pub(crate) fn described_path(path: &str) -> Option<&str> {
    path.strip_prefix(WELL_KNOWN_PATH).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the URL of the metadata for a request to `path`. `headers` must include the forwarding headers.
pub(super) fn metadata_url(metadata: &ResourceMetadata, headers: &HeaderMap, path: &str) -> String {
    // A proxy that the gateway does not trust may hide the public origin, which only `resource` then reveals.
    let configured = metadata.resource.as_ref().and_then(|url| {
        let url: Uri = url.parse().ok()?;
        Some(format!("{}://{}", url.scheme()?, url.authority()?))
    });
    let path = if path == "/" { "" } else { path };
    configured.unwrap_or_else(|| requested_origin(headers)) + WELL_KNOWN_PATH + path
}

/// Returns the metadata of the resource at `path` as JSON. `headers` must include the forwarding headers.
pub(crate) fn render(metadata: &ResourceMetadata, headers: &HeaderMap, path: &str) -> Vec<u8> {
    let document = MetadataDocument {
        resource: &metadata.resource.clone().unwrap_or_else(|| requested_origin(headers) + path),
        authorization_servers: &metadata.authorization_servers,
        bearer_methods_supported: ["header"],
        scopes_supported: &metadata.scopes_supported,
        resource_name: metadata.resource_name.as_deref(),
        resource_documentation: metadata.resource_documentation.as_deref(),
    };
    serde_json::to_vec(&document).expect("the document has only string keys")
}

fn requested_origin(headers: &HeaderMap) -> String {
    client_origin(is_https(headers), headers.get(X_FORWARDED_HOST).map_or(&[][..], HeaderValue::as_bytes))
}

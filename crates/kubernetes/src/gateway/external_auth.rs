//! Translates the `ExternalAuth` filter into an `ext_authz` or `forward_auth` policy.

use std::collections::BTreeSet;

use gogate_config::spec::{ExtAuthzSpec, ForwardAuthSpec, PolicySpec, Size};

use super::backends::BackendResolver;
use crate::resources::{
    Kind,
    object::Object,
    routes::{ExternalAuth, Filter, HttpAuth, Route, Rule},
};

/// The annotation with which a route confirms that its HTTP authorization services understand `forward_auth` requests.
pub(super) const FORWARD_AUTH_ANNOTATION: &str = "gogate.dev/forward-auth";

/// The headers that `forward_auth` accepts in `request_headers`, but never sends.
const UNSENT_HEADERS: [&str; 8] = [
    "content-encoding",
    "content-type",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "range",
];

fn is_external_auth(filter: &Filter) -> bool {
    filter.r#type == "ExternalAuth"
}

/// Returns the rule's `ExternalAuth` filter, if it has one. Fails if the gateway cannot run the filter in its position.
pub(super) fn find_external_auth(kind: Kind, rule: &Rule) -> Result<Option<&ExternalAuth>, String> {
    if rule.backend_refs.iter().flat_map(|backend| &backend.filters).any(is_external_auth) {
        return Err("the filter ExternalAuth is not supported on a backend; move it to the rule".into());
    }
    let Some(index) = rule.filters.iter().position(is_external_auth) else { return Ok(None) };
    if kind != Kind::HttpRoute {
        return Err("the filter ExternalAuth is supported only in an HTTPRoute".into());
    }
    if rule.filters[index + 1..].iter().any(is_external_auth) {
        return Err("the filter ExternalAuth may occur only once in a rule".into());
    }
    // The gateway authorizes a request before it changes the request. The service would therefore trust a header from the
    // client that an earlier filter was meant to replace.
    let changes_request =
        |filter: &&Filter| matches!(filter.r#type.as_str(), "RequestHeaderModifier" | "URLRewrite");
    if let Some(earlier) = rule.filters[..index].iter().find(changes_request) {
        return Err(format!(
            "the filter {} must come after ExternalAuth, because the authorization service receives the unchanged request",
            earlier.r#type
        ));
    }
    Ok(Some(&rule.filters[index].external_auth))
}

/// Adds the policy that implements the filter, and returns its name. Returns `None` if the filter's backend is invalid, in
/// which case the rule must deny its requests.
pub(super) fn add_external_auth(
    resolver: &mut BackendResolver<'_, '_>,
    auth: &ExternalAuth,
) -> Result<Option<String>, String> {
    let body_bytes = u64::try_from(auth.forward_body.max_size)
        .map_err(|_| "`forwardBody.maxSize` must not be negative")?;
    let policy = match (auth.protocol.as_str(), &auth.grpc, &auth.http) {
        ("GRPC", grpc, None) => {
            let headers = header_names(grpc.iter().flat_map(|grpc| &grpc.allowed_headers));
            resolver.grpc_service(&auth.backend_ref).map(|service| PolicySpec {
                ext_authz: Some(ExtAuthzSpec {
                    service: Some(service),
                    body: (body_bytes > 0).then_some(Size::Bytes(body_bytes)),
                    request_headers: (!headers.is_empty()).then_some(headers),
                    ..ExtAuthzSpec::default()
                }),
                ..PolicySpec::default()
            })
        }
        ("HTTP", None, http) => {
            let mut spec =
                translate_http(resolver.route, http.as_ref().unwrap_or(&HttpAuth::default()), body_bytes)?;
            resolver.http_service(&auth.backend_ref, None, None).map(|service| {
                spec.service = Some(service);
                PolicySpec { forward_auth: Some(spec), ..PolicySpec::default() }
            })
        }
        _ => {
            return Err(
                "the filter ExternalAuth requires the protocol GRPC or HTTP, and allows only the settings of that protocol"
                    .into(),
            );
        }
    };
    policy.map(|policy| resolver.builder.add_policy("external-auth", policy)).transpose()
}

/// Returns a policy without a service.
fn translate_http(
    route: &Object<Route>,
    http: &HttpAuth,
    body_bytes: u64,
) -> Result<ForwardAuthSpec, String> {
    // The Gateway API sends the client's method and path in the request line. A service that reads them there would judge
    // every `forward_auth` request as a GET of the same path, and could admit requests that it should deny.
    if route.annotations.get(FORWARD_AUTH_ANNOTATION).is_none_or(|value| value != "true") {
        return Err(format!(
            "ExternalAuth with the protocol HTTP sends a GET for `http.path`, with the client's method and path in \
             X-Forwarded-Method and X-Forwarded-Uri, and accepts any 2xx status; if the service supports that, set the \
             annotation `{FORWARD_AUTH_ANNOTATION}: \"true\"`, or else use the protocol GRPC"
        ));
    }
    if body_bytes > 0 {
        return Err("`forwardBody` requires the protocol GRPC".into());
    }
    let mut request_headers = header_names(http.allowed_headers.iter().chain([&"authorization".to_owned()]));
    // Listing these two has no effect in the Gateway API, but is an error in the gateway document.
    request_headers.retain(|name| name != "host" && name != "content-length");
    if let Some(name) = request_headers.iter().find(|name| UNSENT_HEADERS.contains(&name.as_str())) {
        return Err(format!(
            "`http.allowedHeaders` lists `{name}`, which can be sent only with the protocol GRPC"
        ));
    }
    let response_headers = header_names(&http.allowed_response_headers);
    if response_headers.is_empty() {
        return Err(
            "`http.allowedResponseHeaders` must list at least one header, because copying all headers is not supported"
                .into(),
        );
    }
    // `forward_auth` would send this header to the client instead.
    if response_headers.iter().any(|name| name == "set-cookie") {
        return Err(
            "`http.allowedResponseHeaders` lists `set-cookie`, which cannot be copied to the backend".into(),
        );
    }
    Ok(ForwardAuthSpec {
        path: (!http.path.is_empty()).then(|| http.path.clone()),
        request_headers: Some(request_headers),
        response_headers,
        ..ForwardAuthSpec::default()
    })
}

/// Returns the names in lower case and without duplicates, because Kubernetes allows two spellings of one name in a list.
fn header_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let names: BTreeSet<_> = names.into_iter().map(|name| name.to_ascii_lowercase()).collect();
    names.into_iter().collect()
}

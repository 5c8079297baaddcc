//! Declares services for upstream URLs.

use super::{
    output::{Translation, find_or_insert, first_problem},
    values::{parse_upstream_address, split_url},
};
use gogate_config::spec::{
    DocumentSpec, ForwardAuthSpec, PolicySpec, ServiceSpec, Shorthand, StickySpec, TimeoutsSpec,
};

pub(super) const ADDRESS_HINT: &str =
    "gogate connects to HOST:PORT, or to the absolute path of a Unix socket";
const SOCKET_ADVICE: &str = "Unix sockets: the user `gogate` must be able to write to them on each node. Applying them requires the role `admin`.";
const MAX_REQUESTS_ADVICE: &str = "`max_conns` became `pool.max_requests`. The limit applies to each node, so divide it by the number of nodes. \
    Further requests wait for `timeouts.queue` instead of failing.";
const SHARED_LIMIT_ADVICE: &str = "An `upstream` with `max_conns` became several services, because its locations have different settings. Each service \
    has its own `pool.max_requests`, so divide the limit among them, or give the routes one service.";

/// Declares a service whose endpoints are `urls` and returns its name, or `None` if gogate cannot connect to one of the URLs.
///
/// A URL cannot name a Unix socket, because container labels are translated with this function too.
pub(super) fn service_for_urls(
    output: &mut Translation,
    hint: &str,
    urls: &[&str],
    service: ServiceSpec,
) -> Option<String> {
    let (scheme, mut addresses) = (split_url(urls.first()?).0, Vec::new());
    for (own_scheme, host, path) in urls.iter().map(|text| split_url(text)) {
        let host = if host.starts_with(':') { format!("localhost{host}") } else { host.to_owned() };
        let is_plain = own_scheme == scheme && matches!(path, "" | "/");
        let address =
            parse_upstream_address(&host, if scheme == "https" { 443 } else { 80 }).filter(|_| is_plain)?;
        addresses.push(address);
    }
    service_with_endpoints(output, hint, scheme, addresses, service)
}

/// Adds `addresses` to a service, declares it and returns its name. Returns `None` if the service is invalid.
pub(super) fn service_with_endpoints(
    output: &mut Translation,
    hint: &str,
    scheme: &str,
    addresses: impl IntoIterator<Item = String>,
    mut service: ServiceSpec,
) -> Option<String> {
    for endpoint in addresses.into_iter().map(Shorthand::Short) {
        service.endpoints.extend((!service.endpoints.contains(&endpoint)).then_some(endpoint));
    }
    let service = with_scheme(service, scheme)?;
    let mut addresses = service.endpoints.iter().filter_map(|endpoint| match endpoint {
        Shorthand::Short(address) => Some(address),
        Shorthand::Full(endpoint) => endpoint.address.as_ref(),
    });
    output.advice.extend(addresses.any(|address| address.starts_with("unix:")).then_some(SOCKET_ADVICE));
    let has_request_limit = service.pool.as_ref().is_some_and(|pool| pool.max_requests.is_some());
    output.advice.extend(has_request_limit.then_some(MAX_REQUESTS_ADVICE));
    let is_variant = |other: &ServiceSpec| other.endpoints == service.endpoints && *other != service;
    let shares_limit = has_request_limit && output.document.services.values().any(is_variant);
    output.advice.extend(shares_limit.then_some(SHARED_LIMIT_ADVICE));
    // A service for a socket is named after the socket's file.
    let hint = hint
        .rsplit('/')
        .next()
        .filter(|_| hint.starts_with("unix"))
        .map_or(hint, |name| name.trim_end_matches(".sock"));
    Some(find_or_insert(&mut output.document.services, hint, service))
}

/// Configures a service for a URL scheme. Returns `None` if the scheme is unsupported or the service is invalid.
pub(super) fn with_scheme(mut service: ServiceSpec, scheme: &str) -> Option<ServiceSpec> {
    match scheme {
        "http" => {}
        "https" => service.tls = Some(service.tls.unwrap_or_default()),
        "h2c" => service.protocol = Some(scheme.into()),
        "fastcgi" if service.fastcgi.is_some() => service.protocol = Some(scheme.into()),
        _ => return None,
    }
    let services = [("service".into(), service.clone())].into();
    first_problem(&DocumentSpec { services, ..Default::default() }).is_none().then_some(service)
}

/// Returns a service with the longest request timeout, because Caddy and Traefik wait for a response indefinitely.
pub(super) fn service_with_max_timeout() -> ServiceSpec {
    let timeouts = Some(TimeoutsSpec { request: Some("24h".into()), ..Default::default() });
    ServiceSpec { timeouts, ..Default::default() }
}

pub(super) fn sticky_cookie_spec(cookie: &str) -> StickySpec {
    StickySpec { cookie: Some(cookie.into()), ..Default::default() }
}

/// Declares the authentication service at `auth_url` and returns a `forward_auth` policy that calls it.
pub(super) fn forward_auth_policy(
    output: &mut Translation,
    auth_url: &str,
    mut auth: ForwardAuthSpec,
) -> Option<PolicySpec> {
    let (scheme, host, path) = split_url(auth_url);
    let origin = format!("{scheme}://{host}");
    auth.service = Some(service_for_urls(output, host, &[&origin], ServiceSpec::default())?);
    auth.path = Some(if path.is_empty() { "/" } else { path }.into());
    Some(PolicySpec { forward_auth: Some(auth), ..Default::default() })
}

//! Declares services for upstream URLs.

use super::{
    output::{Translation, find_or_insert, first_problem},
    values::{parse_upstream_address, split_url},
};
use gogate_config::spec::{
    DocumentSpec, ForwardAuthSpec, PolicySpec, ServiceSpec, Shorthand, StickySpec, TimeoutsSpec,
};

/// Declares a service whose endpoints are `urls` and returns its name, or `None` if gogate cannot connect to one of the URLs.
pub(super) fn service_for_urls(
    output: &mut Translation,
    hint: &str,
    urls: &[&str],
    mut service: ServiceSpec,
) -> Option<String> {
    let scheme = split_url(urls.first()?).0;
    for (own_scheme, host, path) in urls.iter().map(|text| split_url(text)) {
        let host = if host.starts_with(':') { format!("localhost{host}") } else { host.to_owned() };
        let is_plain = own_scheme == scheme && matches!(path, "" | "/");
        let address =
            parse_upstream_address(&host, if scheme == "https" { 443 } else { 80 }).filter(|_| is_plain)?;
        let endpoint = Shorthand::Short(address);
        service.endpoints.extend((!service.endpoints.contains(&endpoint)).then_some(endpoint));
    }
    Some(find_or_insert(&mut output.document.services, hint, with_scheme(service, scheme)?))
}

/// Configures a service for a URL scheme. Returns `None` if the scheme is unsupported or the service is invalid.
pub(super) fn with_scheme(mut service: ServiceSpec, scheme: &str) -> Option<ServiceSpec> {
    match scheme {
        "http" => {}
        "https" => service.tls = Some(service.tls.unwrap_or_default()),
        "h2c" => service.protocol = Some(scheme.into()),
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

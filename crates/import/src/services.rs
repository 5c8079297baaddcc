//! Services, and what asks one of them about each request.

use super::{
    document::{Document, Json, json, named, problem},
    values::{address, url},
};

/// The name of a service at these URLs, with what else is known of it; none: gogate cannot connect to one.
pub(super) fn service(to: &mut Document, hint: &str, urls: &[&str], mut service: Json) -> Option<String> {
    let scheme = url(urls.first()?).0;
    let mut endpoints: Vec<String> = Vec::new();
    for (own, host, path) in urls.iter().filter(|_| service["endpoints"].is_null()).map(|text| url(text)) {
        let host = if host.starts_with(':') { format!("localhost{host}") } else { host.to_owned() };
        let is_plain = own == scheme && matches!(path, "" | "/");
        let address = address(&host, if own == "https" { 443 } else { 80 }).filter(|_| is_plain)?;
        endpoints.extend((!endpoints.contains(&address)).then_some(address));
    }
    if service["endpoints"].is_null() {
        service["endpoints"] = json!(endpoints);
    }
    match scheme {
        "http" => {}
        "https" if service["tls"].is_null() => service["tls"] = json!({}),
        "https" => {}
        "h2c" => service["protocol"] = scheme.into(),
        _ => return None,
    }
    problem(json!({ "services": { "own": service } }))
        .is_none()
        .then(|| named(&mut to.services, hint, service))
}

/// `forward_auth` by a service at a URL, with what else is known of it.
pub(super) fn forward_auth(to: &mut Document, text: &str, mut fields: Json) -> Option<Json> {
    let (scheme, host, path) = url(text);
    fields["service"] = service(to, host, &[&format!("{scheme}://{host}")], json!({}))?.into();
    fields["path"] = if path.is_empty() { "/" } else { path }.into();
    Some(json!({ "forward_auth": fields }))
}

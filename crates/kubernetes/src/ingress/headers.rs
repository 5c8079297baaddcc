//! Translates CORS and the annotations that change headers.

use gogate_config::spec::{CorsSpec, HeaderEditSpec, Map, PolicySpec};

use super::{
    annotations::{expand_variables, is_host_variable, split_list},
    model::{Denial, Ingress, Reason},
    tls::ClientAuth,
};
use crate::{part::PartBuilder, resources::Kind};

/// ingress-nginx describes the client's certificate in these headers, so backends trust them.
pub(super) const CLIENT_CERTIFICATE_HEADERS: [&str; 4] =
    ["ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn", "ssl-client-cert"];

const CORS_METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_SECONDS_MAX: u64 = 24 * 3600;

pub(super) fn cors(ingress: &Ingress<'_>) -> Result<Option<PolicySpec>, Denial> {
    if !ingress.is_enabled("enable-cors") {
        return Ok(None);
    }
    let list = |name, default| split_list(ingress.text(name).unwrap_or(default));
    let mut origins: Vec<String> = list("cors-allow-origin", "*").map(str::to_ascii_lowercase).collect();
    let allows_all = origins.iter().any(|origin| origin == "*");
    if allows_all {
        origins = vec!["*".into()];
    } else if origins.iter().any(|origin| origin.contains('*')) {
        ingress.warn(Reason::Differs, "annotation `cors-allow-origin`: a wildcard matches subdomains at any depth; list the origins to prevent that".into());
    }
    let cors = CorsSpec {
        allowed_origins: origins,
        allowed_methods: list("cors-allow-methods", CORS_METHODS).map(str::to_ascii_uppercase).collect(),
        allowed_headers: list("cors-allow-headers", CORS_HEADERS).map(str::to_owned).collect(),
        exposed_headers: list("cors-expose-headers", "").map(str::to_owned).collect(),
        // ingress-nginx allows credentials together with the origin `*`, but browsers reject that combination.
        credentials: Some(ingress.strict_flag("cors-allow-credentials")?.unwrap_or(true) && !allows_all),
        max_age: Some(format!(
            "{}s",
            ingress.number("cors-max-age").unwrap_or(u64::MAX).min(CORS_SECONDS_MAX)
        )),
    };
    Ok(Some(PolicySpec { cors: Some(cors), ..PolicySpec::default() }))
}

pub(super) fn upstream_host(ingress: &Ingress<'_>) -> Result<Option<PolicySpec>, Denial> {
    let is_default = |host: &str| host.strip_prefix('$').is_some_and(is_host_variable);
    let Some(host) = ingress.text("upstream-vhost").filter(|host| !is_default(host)) else { return Ok(None) };
    let host =
        expand_variables(host, |_| None).map_err(|problem| Denial::annotation("upstream-vhost", problem))?;
    let edit = HeaderEditSpec { set: Map::from([("Host".into(), host)]), ..HeaderEditSpec::default() };
    Ok(Some(PolicySpec { request_headers: Some(edit), ..PolicySpec::default() }))
}

pub(super) fn custom_headers(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
) -> Result<Option<PolicySpec>, Denial> {
    if ingress.text("custom-headers").is_none() {
        return Ok(None);
    }
    let headers = &ingress.referenced(builder, Kind::ConfigMap, "custom-headers")?.spec.data;
    let edit = HeaderEditSpec { set: headers.clone().into_iter().collect(), ..HeaderEditSpec::default() };
    Ok((!headers.is_empty()).then(|| PolicySpec { response_headers: Some(edit), ..PolicySpec::default() }))
}

/// Prevents clients from forging the headers that describe their certificate.
pub(super) fn client_certificate(mode: ClientAuth) -> PolicySpec {
    let mut edit = HeaderEditSpec {
        remove: CLIENT_CERTIFICATE_HEADERS.map(str::to_owned).into(),
        ..HeaderEditSpec::default()
    };
    if mode == ClientAuth::Required {
        edit.remove.retain(|name| name != "ssl-client-verify");
        edit.set.insert("ssl-client-verify".into(), "SUCCESS".into());
    }
    PolicySpec { request_headers: Some(edit), ..PolicySpec::default() }
}

//! Translates the annotations that restrict access: source ranges, limits and authentication.

use std::collections::BTreeSet;

use gogate_config::{
    masked_network,
    password::htpasswd,
    spec::{
        BasicAuthSpec, BudgetRefSpec, BudgetSpec, BufferSpec, Credential, ForwardAuthSpec, PolicySpec,
        ServiceSpec, ServiceTlsSpec, Size,
    },
};
use http::Uri;

use super::{
    annotations::{expand_variables, is_host_variable, parse_number, redirect_target, split_list},
    backends,
    headers::CLIENT_CERTIFICATE_HEADERS,
    hosts::Host,
    model::{Denial, Ingress, Reason},
    tls::HostTls,
};
use crate::{part::PartBuilder, resources::Kind};

const DEFAULT_BODY_BYTES: u64 = 1 << 20;
/// The largest body of unknown length that is buffered to add its length. nginx would store a larger body on disk.
const BUFFERED_BODY_BYTES: u64 = 4 << 20;
const DEFAULT_BURST_MULTIPLIER: u64 = 5;

pub(super) fn allowlist(ingress: &Ingress<'_>) -> Result<Option<PolicySpec>, Denial> {
    let networks =
        networks(ingress, "allowlist-source-range")?.or(networks(ingress, "whitelist-source-range")?);
    Ok(networks.map(|networks| PolicySpec { ip_allow: Some(networks), ..PolicySpec::default() }))
}

pub(super) fn denylist(ingress: &Ingress<'_>) -> Result<Option<PolicySpec>, Denial> {
    let networks = networks(ingress, "denylist-source-range")?;
    Ok(networks.map(|networks| PolicySpec { ip_deny: Some(networks), ..PolicySpec::default() }))
}

fn networks(ingress: &Ingress<'_>, name: &str) -> Result<Option<Vec<String>>, Denial> {
    ingress.strict(name, "a comma-separated list of IP addresses or ranges such as 10.0.0.0/8", |value| {
        let networks: BTreeSet<String> = split_list(value).map(masked_network).collect::<Option<_>>()?;
        (!networks.is_empty()).then(|| networks.into_iter().collect())
    })
}

/// Returns the maximum size of a request body, or 0 if the size is unlimited.
fn body_bytes(ingress: &Ingress<'_>) -> Result<u64, Denial> {
    let parse = |value: &str| {
        let digits = value.trim_end_matches(char::is_alphabetic);
        let suffix = value[digits.len()..].trim_end_matches(['b', 'B']);
        // People also write the units of Kubernetes, such as `Mi`.
        let suffix = suffix.strip_suffix('i').filter(|unit| !unit.is_empty()).unwrap_or(suffix);
        let exponent = ["", "k", "m", "g"].iter().position(|unit| unit.eq_ignore_ascii_case(suffix))?;
        digits.parse::<u64>().ok()?.checked_mul(1 << (10 * exponent))
    };
    Ok(ingress
        .strict("proxy-body-size", "a size such as 512k, 8m or 1g, or 0 for no limit", parse)?
        .unwrap_or(DEFAULT_BODY_BYTES))
}

/// Limits request bodies, and adds the length to those that lack it, as nginx does.
pub(super) fn request_bodies(
    builder: &PartBuilder<'_>,
    ingress: &Ingress<'_>,
) -> Result<Option<PolicySpec>, Denial> {
    let (bytes, active) = (body_bytes(ingress)?, &builder.rejections.active);
    let shared = builder.annotated_policies(&ingress.object.annotations).unwrap_or_default();
    let is_streamed = active.lacks_format_9
        || ingress.text("proxy-request-buffering") == Some("off")
        || ingress.text("backend-protocol").is_some_and(|name| name.to_ascii_uppercase().starts_with("GRPC"))
        || shared.iter().any(|name| active.buffering_policies.contains(name));
    let buffer = (!is_streamed).then(|| BufferSpec {
        request: Some(Size::Bytes(BUFFERED_BODY_BYTES)),
        stream_larger: Some(true),
        ..BufferSpec::default()
    });
    let policy =
        PolicySpec { body_limit: (bytes > 0).then_some(Size::Bytes(bytes)), buffer, ..PolicySpec::default() };
    Ok((policy != PolicySpec::default()).then_some(policy))
}

/// Limits each client address on each node, for all hosts and paths of the Ingress together.
pub(super) fn rate_limit(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
    name: &str,
    period: &str,
) -> Result<Option<PolicySpec>, Denial> {
    let positive = |name| {
        ingress.strict(name, "a whole number", parse_number).map(|number| number.filter(|number| *number > 0))
    };
    let Some(rate) = positive(name)? else { return Ok(None) };
    let budget = BudgetSpec {
        rate: Some(rate),
        per: Some(period.into()),
        burst: Some(rate * positive("limit-burst-multiplier")?.unwrap_or(DEFAULT_BURST_MULTIPLIER)),
        key: Some("client_ip".into()),
        scope: Some("node".into()),
        ..BudgetSpec::default()
    };
    let budget = builder
        .add_budget(&ingress.name().to_string(), budget)
        .map_err(|problem| Denial::annotation(name, problem))?;
    Ok(Some(PolicySpec { rate_limit: Some(BudgetRefSpec { budget: Some(budget) }), ..PolicySpec::default() }))
}

/// The annotation that names the Secret with the users of basic authentication.
const USERS_SECRET: &str = "auth-secret";

pub(super) fn basic_auth(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
) -> Result<Option<PolicySpec>, Denial> {
    match (ingress.raw("auth-type"), ingress.raw(USERS_SECRET)) {
        (None, None) => return Ok(None),
        (Some("basic"), _) => {}
        _ => {
            return Err(Denial::annotation(
                "auth-type",
                "the value must be `basic`; digest authentication is not supported",
            ));
        }
    }
    let users = match builder.retained_secret(&[ingress.reference(Kind::Secret, USERS_SECRET)?]) {
        Some(retained) => retained,
        None => add_users(builder, ingress)?,
    };
    let is_quotable = |realm: &str| realm.chars().all(|c| matches!(c, ' '..='~') && !matches!(c, '"' | '\\'));
    let auth = BasicAuthSpec {
        users_file: Some(users),
        realm: ingress.lenient("auth-realm", "ASCII text without quotes or backslashes", |realm| {
            is_quotable(realm).then(|| realm.to_owned())
        }),
        ..BasicAuthSpec::default()
    };
    Ok(Some(PolicySpec { basic_auth: Some(auth), ..PolicySpec::default() }))
}

fn add_users(builder: &mut PartBuilder<'_>, ingress: &Ingress<'_>) -> Result<Credential, Denial> {
    let format = ingress.strict("auth-secret-type", "auth-file or auth-map", |value| {
        matches!(value, "auth-file" | "auth-map").then_some(value)
    })?;
    let secret = ingress.referenced(builder, Kind::Secret, USERS_SECRET)?;
    let invalid = |problem: &str| Denial::annotation(USERS_SECRET, format!("{}: {problem}", secret.id));
    let users = match format {
        Some("auth-map") => {
            secret.spec.data.iter().map(|(user, hash)| format!("{user}:{}\n", hash.trim())).collect()
        }
        _ => secret.spec.value("auth").map_err(|problem| invalid(&problem))?.to_owned(),
    };
    // The parser's messages are discarded, because events must not quote the contents of a Secret.
    let usable = htpasswd(&users, drop).len();
    if usable == 0 {
        return Err(invalid("no user has a supported password hash; create the hashes with `htpasswd -B`"));
    }
    if usable < users.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')).count() {
        ingress.warn(
            Reason::Differs,
            invalid(
                "some lines are unusable, so their users cannot log in; create the hashes with `htpasswd -B`",
            )
            .message,
        );
    }
    Ok(builder.add_secret(secret, users)?)
}

pub(super) fn external_auth(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
    host: &Host<'_>,
    tls: &HostTls<'_>,
) -> Result<Option<PolicySpec>, Denial> {
    let url = match (ingress.raw("auth-url"), ingress.text("auth-signin")) {
        (Some(url), _) => url,
        (None, Some(_)) => return Err(Denial::annotation("auth-signin", "`auth-url` is required too")),
        (None, None) => return Ok(None),
    };
    ingress.strict("auth-method", "GET", |method| matches!(method, "GET" | "").then_some(()))?;
    let mut headers: BTreeSet<String> = split_list(ingress.text("auth-response-headers").unwrap_or_default())
        .map(str::to_ascii_lowercase)
        .collect();
    headers.insert("set-cookie".into());
    if tls.client_auth.is_some() {
        // The gateway removes the listed headers from the request before the authentication service receives it.
        headers.extend(CLIENT_CERTIFICATE_HEADERS.map(str::to_owned));
    }
    let auth = ForwardAuthSpec {
        response_headers: headers.into_iter().collect(),
        sign_in: sign_in(ingress).map_err(|problem| Denial::annotation("auth-signin", problem))?,
        original_headers: Some(true),
        timeout: Some("60s".into()),
        ..auth_destination(builder, url, host).map_err(|problem| Denial::annotation("auth-url", problem))?
    };
    Ok(Some(PolicySpec { forward_auth: Some(auth), ..PolicySpec::default() }))
}

fn auth_destination(
    builder: &mut PartBuilder<'_>,
    url: &str,
    host: &Host<'_>,
) -> Result<ForwardAuthSpec, String> {
    const INVALID: &str = "the value must be an http:// or https:// URL without a user name";
    let url = expand_variables(url, |name| {
        host.exact_name().filter(|_| is_host_variable(name)).map(str::to_owned)
    })?;
    let url: Uri = url.parse().map_err(|_| INVALID)?;
    let authority = url.authority().filter(|authority| !authority.as_str().contains('@')).ok_or(INVALID)?;
    let name = authority.host();
    let (default_port, tls) = match url.scheme_str() {
        Some("http") => (80, None),
        // ingress-nginx does not verify the certificate either, and has no annotation for its CA.
        Some("https") => (
            443,
            Some(ServiceTlsSpec {
                verify: Some(false),
                server_name: Some(name.into()),
                ..ServiceTlsSpec::default()
            }),
        ),
        _ => return Err(INVALID.into()),
    };
    let port = if authority.as_str() == name { default_port } else { authority.port_u16().ok_or(INVALID)? };
    Ok(ForwardAuthSpec {
        service: Some(backends::add_by_dns_name(
            builder,
            name,
            port.into(),
            ServiceSpec { tls, ..ServiceSpec::default() },
        )?),
        host: Some(name.into()),
        path: Some(
            url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())),
        ),
        ..ForwardAuthSpec::default()
    })
}

/// Returns the URL of the login page, with a parameter that leads back to the requested URL.
fn sign_in(ingress: &Ingress<'_>) -> Result<Option<String>, String> {
    let Some(url) = ingress.text("auth-signin") else { return Ok(None) };
    // Browsers follow the redirect with GET, so that is also the method with which they return.
    let mut url = url.replace("$request_method", "GET");
    let parameter = format!("{}=", ingress.text("auth-signin-redirect-param").unwrap_or("rd"));
    if !url.split(['?', '&']).skip(1).any(|pair| pair.starts_with(&parameter)) {
        let separator = if url.contains('?') { '&' } else { '?' };
        url = format!("{url}{separator}{parameter}$scheme://$host$request_uri");
    }
    redirect_target(&url).map(Some)
}

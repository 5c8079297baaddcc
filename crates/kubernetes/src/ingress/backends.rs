//! Translates backends, and the annotations for protocols, timeouts and load balancing.

use std::time::Duration;

use gogate_config::spec::{ServiceSpec, ServiceTlsSpec, Shorthand, StickySpec, TimeoutsSpec};
use k8s_openapi::{
    api::{core::v1::ServicePort, networking::v1::IngressBackend},
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::{
    hosts::is_dns_name,
    model::{Denial, Ingress, Reason},
};
use crate::{
    part::{
        PartBuilder, PortSelector,
        values::{COOKIE_SECONDS_MAX, timeout},
    },
    resources::{Kind, QualifiedName},
    settings::ExternalNames,
};

const DEFAULT_TIMEOUT_SECONDS: u64 = 60;

/// Adds the service for a backend of `ingress`, and returns the service's name.
pub(super) fn add(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
    backend: &IngressBackend,
    mut options: ServiceSpec,
) -> Result<String, Denial> {
    let reference = backend.service.as_ref().ok_or_else(|| "the backend must be a Service".to_owned())?;
    let name = QualifiedName::new(ingress.namespace(), &reference.name);
    let selector = reference.port.as_ref().and_then(|port| {
        port.number.map(PortSelector::Number).or(port.name.as_deref().map(PortSelector::Name))
    });
    let selector = selector.ok_or_else(|| format!("the backend {name} needs a port"))?;
    let Some(service) = builder.service(&name) else {
        return Err(Denial {
            reason: Reason::MissingReference,
            message: format!("Service {name} does not exist"),
        });
    };
    let mut ports = service.spec.ports.iter().flatten();
    if service.spec.type_.as_deref() != Some("ExternalName") {
        // ingress-nginx also accepts the target port in place of the Service's port.
        let backend = builder.find_backend(&name, selector).or_else(|problem| {
            let target = match selector {
                PortSelector::Number(number) => IntOrString::Int(number),
                PortSelector::Name(name) => IntOrString::String(name.to_owned()),
            };
            let port = ports.find(|port| port.target_port.as_ref() == Some(&target)).ok_or(problem)?;
            builder.find_backend(&name, PortSelector::Number(port.port))
        })?;
        if options.tls.is_none() && !ingress.is_enabled("ssl-passthrough") {
            options.tls = backend.implied_tls();
        }
        let session = options.sticky.is_some().then(|| ingress.object.id.to_string());
        return Ok(builder.add_backend_for_session(backend, options, session.as_deref())?);
    }
    let declared = ports.find(|port| match selector {
        PortSelector::Number(number) => port.port == number,
        PortSelector::Name(name) => port.name.as_deref() == Some(name),
    });
    let port = match (declared, selector) {
        (
            Some(ServicePort { target_port: Some(IntOrString::Int(port)), .. } | ServicePort { port, .. }),
            _,
        ) => *port,
        (None, PortSelector::Number(number)) => number,
        (None, PortSelector::Name(_)) => return Err(format!("Service {name} has no port {selector}").into()),
    };
    let host = service.spec.external_name.as_deref().unwrap_or_default();
    Ok(check_external_name(builder, ingress.namespace(), host)
        .and_then(|()| add_by_dns_name(builder, host, port, options))
        .map_err(|problem| format!("Service {name}: {problem}"))?)
}

/// Fails if `--external-names` forbids a backend in `namespace` to lead to `host`.
fn check_external_name(builder: &PartBuilder<'_>, namespace: &str, host: &str) -> Result<(), String> {
    match builder.settings.external_names {
        ExternalNames::Allow => return Ok(()),
        ExternalNames::Deny => return Err("this installation does not allow the type ExternalName".into()),
        ExternalNames::OutsideCluster => {}
    }
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let labels: Vec<&str> = host.split('.').collect();
    let exists = |name: &&str| builder.snapshot.namespaces.contains_key(&QualifiedName::new("", name));
    // The search domains of the gateway's pods complete `SERVICE.NAMESPACE`, and the cluster's domain can have any name.
    let qualified = labels.windows(2).find(|pair| matches!(pair[1], "svc" | "pod")).map(|pair| pair[0]);
    match qualified.or(labels.last().copied().filter(exists)) {
        Some(target) if target != namespace => {
            Err(format!("`{host}` leads to the namespace `{target}`, which this installation does not allow"))
        }
        _ => Ok(()),
    }
}

/// Adds a service for a DNS name. The name of a known Kubernetes Service leads directly to its endpoints.
pub(super) fn add_by_dns_name(
    builder: &mut PartBuilder<'_>,
    host: &str,
    port: i32,
    options: ServiceSpec,
) -> Result<String, String> {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let labels: Vec<&str> = host.split('.').collect();
    if let [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] = labels[..]
        && let Ok(backend) =
            builder.find_backend(&QualifiedName::new(namespace, name), PortSelector::Number(port))
    {
        return builder.add_backend(backend, options);
    }
    // A name without a dot could be an alias of the gateway's own pod in /etc/hosts.
    let is_internal = matches!(
        labels[..],
        [_] | ["localhost", ..] | [.., "localhost"] | ["metadata", "google", "internal"]
    );
    if is_internal || !is_dns_name(&host) {
        return Err(format!(
            "`{host}` is not allowed, because it could lead to the gateway's own pod or machine; use a fully qualified DNS name"
        ));
    }
    let address = format!("{host}:{port}");
    builder
        .add_service(&address, ServiceSpec { endpoints: vec![Shorthand::Short(address.clone())], ..options })
}

/// Returns the settings that the annotations specify for all backends of an Ingress.
pub(super) fn options(builder: &mut PartBuilder<'_>, ingress: &Ingress<'_>) -> Result<ServiceSpec, Denial> {
    let (is_grpc, has_tls) = match ingress.text("backend-protocol").map(str::to_ascii_uppercase).as_deref() {
        None | Some("HTTP") => (false, false),
        Some("HTTPS") => (false, true),
        Some("AUTO_HTTP") => {
            let message = "annotation `backend-protocol`: `AUTO_HTTP` means HTTPS for all requests of an Ingress with `tls`, and otherwise HTTP";
            ingress.warn(Reason::Differs, message.into());
            (false, ingress.object.spec.tls.as_ref().is_some_and(|entries| !entries.is_empty()))
        }
        Some("GRPC") => (true, false),
        Some("GRPCS") => (true, true),
        Some(_) => {
            return Err(Denial::annotation(
                "backend-protocol",
                "the value must be HTTP, HTTPS, AUTO_HTTP, GRPC or GRPCS",
            ));
        }
    };
    let has_tls = ingress.strict_flag("ssl-passthrough")?.unwrap_or(false) || has_tls;
    let options = ServiceSpec {
        protocol: is_grpc.then(|| if has_tls { "h2" } else { "h2c" }.into()),
        tls: has_tls.then(|| tls(builder, ingress)).transpose()?,
        timeouts: timeouts(ingress),
        ..ServiceSpec::default()
    };
    Ok(with_balancing(ingress, options))
}

fn tls(builder: &mut PartBuilder<'_>, ingress: &Ingress<'_>) -> Result<ServiceTlsSpec, Denial> {
    let verify = ingress
        .strict("proxy-ssl-verify", "on or off", |value| {
            matches!(value, "on" | "off").then_some(value == "on")
        })?
        .unwrap_or(false);
    let server_name = ingress.text("proxy-ssl-name").map(str::to_owned);
    let mut tls = ServiceTlsSpec { verify: Some(verify), server_name, ..ServiceTlsSpec::default() };
    if ingress.raw("proxy-ssl-secret").is_some() {
        let id = ingress.reference(Kind::Secret, "proxy-ssl-secret")?;
        let has_key = match ingress.referenced(builder, Kind::Secret, "proxy-ssl-secret") {
            Ok(secret) => secret.spec.data.contains_key("tls.key"),
            Err(_) if builder.rejections.is_forbidden(&id) => {
                builder.rejections.active.key_pair_of(&id.name).is_some()
            }
            Err(denial) => return Err(denial),
        };
        if verify {
            tls.ca_file = Some(builder.add_ca(&id)?);
        }
        if has_key {
            let pair = builder.add_key_pair(&id.name)?;
            pair.ignored_update.into_iter().for_each(|message| ingress.warn(Reason::Differs, message));
            tls.cert_file = Some(pair.reference);
            tls.key_file.clone_from(&tls.cert_file);
        }
    }
    Ok(tls)
}

fn timeouts(ingress: &Ingress<'_>) -> Option<TimeoutsSpec> {
    let [connect, read, send] = ["proxy-connect-timeout", "proxy-read-timeout", "proxy-send-timeout"]
        .map(|name| ingress.number(name));
    // The gateway has one idle timeout for both directions.
    let idle = read
        .or(send)
        .map(|_| read.unwrap_or(DEFAULT_TIMEOUT_SECONDS).max(send.unwrap_or(DEFAULT_TIMEOUT_SECONDS)));
    let format = |seconds| timeout(Duration::from_secs(seconds));
    connect.or(idle).map(|_| TimeoutsSpec {
        connect: connect.map(format),
        request: read.map(format),
        idle: idle.map(format),
        ..TimeoutsSpec::default()
    })
}

/// Applies the annotations for affinity and load balancing, which a canary can set independently.
pub(super) fn with_balancing(ingress: &Ingress<'_>, mut options: ServiceSpec) -> ServiceSpec {
    let algorithm = ingress.lenient("load-balance", "round_robin or ewma", |value| match value {
        "round_robin" => Some("round_robin"),
        "ewma" => Some("peak_ewma"),
        _ => None,
    });
    let hash_on = ingress.lenient(
        "upstream-hash-by",
        "one of $remote_addr, $request_uri, $uri, $http_NAME and $cookie_NAME",
        hash_key,
    );
    if let Some(algorithm) = hash_on.as_ref().map(|_| "consistent_hash").or(algorithm) {
        (options.balance, options.hash_on) = (Some(algorithm.into()), hash_on);
    }
    if ingress.lenient("affinity", "cookie", |value| (value == "cookie").then_some(())).is_some() {
        let seconds =
            ingress.number("session-cookie-max-age").or_else(|| ingress.number("session-cookie-expires"));
        let same_site = |value: &str| {
            Some(value.to_ascii_lowercase())
                .filter(|value| ["none", "lax", "strict"].contains(&value.as_str()))
        };
        options.sticky = Some(StickySpec {
            cookie: Some(ingress.text("session-cookie-name").unwrap_or("INGRESSCOOKIE").into()),
            ttl: seconds.map(|seconds| format!("{}s", seconds.clamp(1, COOKIE_SECONDS_MAX))),
            same_site: ingress.lenient("session-cookie-samesite", "None, Lax or Strict", same_site),
            secure: ingress.is_enabled("session-cookie-secure").then_some(true),
        });
    }
    options
}

fn hash_key(value: &str) -> Option<String> {
    match value
        .strip_prefix('$')
        .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))?
    {
        "remote_addr" | "binary_remote_addr" => Some("client_ip".into()),
        "request_uri" | "uri" => Some("path".into()),
        name => match name.split_once('_')? {
            ("http", header) => Some(format!("header:{}", header.replace('_', "-"))),
            ("cookie", cookie) => Some(format!("cookie:{cookie}")),
            _ => None,
        },
    }
}

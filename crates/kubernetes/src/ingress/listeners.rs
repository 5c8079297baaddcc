//! The two listeners that all Ingresses share.

use gogate_config::spec::{
    HeaderEditSpec, ListenerSpec, ListenerTlsSpec, Map, MatchSpec, PolicySpec, RouteSpec, ServerNameSpec,
};

use super::model::{Ingress, Reason};
use crate::part::{PartBuilder, remove_needless_server_names, values::fixed_response};

pub(super) const HTTP: &str = "k8s.ingress-http";
pub(super) const HTTPS: &str = "k8s.ingress-https";

/// The Ingress listeners that the gateway has not refused.
pub(super) struct Listeners(Map<ListenerSpec>);

impl Listeners {
    pub fn new(builder: &mut PartBuilder<'_>, ingresses: &[Ingress<'_>]) -> Self {
        let mut listeners = Map::new();
        for (name, listener) in [(HTTP, http_listener(builder)), (HTTPS, https_listener(builder, ingresses))]
        {
            match builder.check_listener(name).and(listener) {
                Ok(listener) => drop(listeners.insert(name.to_owned(), listener)),
                Err(problem) => {
                    for ingress in ingresses {
                        ingress.warn(
                            Reason::Denied,
                            format!("the gateway refused the listener `{name}`: {problem}"),
                        );
                    }
                }
            }
        }
        Self(listeners)
    }

    pub fn available(&self, names: &[&str]) -> Vec<String> {
        self.0.keys().filter(|name| names.contains(&name.as_str())).cloned().collect()
    }

    pub fn add_server_name(&mut self, host: &str, entry: Option<ServerNameSpec>) {
        if let (Some(listener), Some(entry)) = (self.0.get_mut(HTTPS), entry) {
            listener.server_names.insert(host.to_owned(), entry);
        }
    }

    pub fn finish(self, builder: &mut PartBuilder<'_>) {
        // Without this route, a host that only a Gateway serves would receive 421. An earlier route without a
        // host and path takes precedence, and a refusal concerns no Ingress.
        if !self.0.is_empty() {
            let _ = builder.add_route(RouteSpec {
                name: Some("k8s.ingress-not-found".into()),
                listeners: self.available(&[HTTP, HTTPS]),
                r#match: Some(MatchSpec::default()),
                ..fixed_response(404)
            });
        }
        for (name, mut listener) in self.0 {
            remove_needless_server_names(&mut listener);
            builder.add_listener(name, listener);
        }
    }
}

fn http_listener(builder: &mut PartBuilder<'_>) -> Result<ListenerSpec, String> {
    // Applications may trust `X-Scheme`, because ingress-nginx always overwrites that header.
    let edit = HeaderEditSpec { remove: vec!["X-Scheme".into()], ..HeaderEditSpec::default() };
    listener(
        builder,
        builder.settings.ingress_http_port,
        PolicySpec { request_headers: Some(edit), ..PolicySpec::default() },
    )
}

fn https_listener(builder: &mut PartBuilder<'_>, ingresses: &[Ingress<'_>]) -> Result<ListenerSpec, String> {
    let configured = builder
        .settings
        .default_certificate
        .as_ref()
        .map(|secret| builder.add_certificate(secret, "").map(|pair| pair.reference));
    if let Some(Err(problem)) = &configured {
        let uses_default = |ingress: &&Ingress<'_>| {
            ingress.object.spec.tls.iter().flatten().any(|tls| tls.secret_name.is_none())
        };
        for ingress in ingresses.iter().filter(uses_default) {
            ingress
                .warn(Reason::MissingCertificate, format!("the default certificate is unusable: {problem}"));
        }
    }
    let certificate =
        configured.and_then(Result::ok).map_or_else(|| builder.add_internal_certificate(), Ok)?;
    let set = |names: &[&str], value: &str| {
        let set = names.iter().map(|name| ((*name).to_owned(), value.to_owned())).collect();
        Some(HeaderEditSpec { set, ..HeaderEditSpec::default() })
    };
    let policy = PolicySpec {
        request_headers: set(&["X-Scheme", "X-Forwarded-Scheme"], "https"),
        response_headers: set(&["Strict-Transport-Security"], "max-age=31536000; includeSubDomains"),
        ..PolicySpec::default()
    };
    let tls = ListenerTlsSpec { certificates: vec![certificate], ..ListenerTlsSpec::default() };
    Ok(ListenerSpec { tls: Some(tls), ..listener(builder, builder.settings.ingress_https_port, policy)? })
}

fn listener(builder: &mut PartBuilder<'_>, port: u16, policy: PolicySpec) -> Result<ListenerSpec, String> {
    Ok(ListenerSpec {
        address: Some(builder.settings.listen_address(port)),
        proxy_protocol: builder.settings.ingress_proxy_protocol.then_some(true),
        policies: vec![builder.add_policy("ingress-headers", policy)?],
        ..ListenerSpec::default()
    })
}

//! Combines the annotations of an Ingress into the settings of its routes on one host.

use gogate_config::spec::{PolicySpec, RetriesSpec, ServiceSpec};

use super::{
    access, backends, fallbacks, headers,
    hosts::Host,
    model::{Denial, Ingress},
    tls::{ClientAuth, HostTls},
};
use crate::part::PartBuilder;

#[derive(Default)]
pub(super) struct RouteSettings {
    /// The policy that redirects to HTTPS. It also applies to routes that are denied.
    pub https_redirect: Option<String>,
    pub policies: Vec<String>,
    /// The policies of paths that serve ACME challenges, which are exempt from authentication.
    pub challenge_policies: Vec<String>,
    pub service: ServiceSpec,
    pub retries: Option<RetriesSpec>,
    /// The service that receives the requests of a backend without endpoints.
    pub default_backend: Option<String>,
    /// All causes for denying the routes, so that the owner can correct them together.
    pub denials: Vec<Denial>,
}

impl RouteSettings {
    pub fn new(
        builder: &mut PartBuilder<'_>,
        ingress: &Ingress<'_>,
        host: &Host<'_>,
        tls: &HostTls<'_>,
    ) -> Self {
        builder.set_owner(ingress.object);
        let mut settings = Self { denials: ingress.unsupported.clone(), ..Self::default() };
        settings.denials.extend(tls.conflicts.get(ingress.name()).cloned());
        settings.service = settings.record(backends::options(builder, ingress));
        settings.retries = fallbacks::retries(ingress);
        settings.default_backend = fallbacks::default_backend(builder, ingress);
        settings.https_redirect = settings.add(builder, "ssl-redirect", https_redirect(ingress, tls));

        let mut common = Vec::new();
        for (annotation, policy) in [
            ("denylist-source-range", access::denylist(ingress)),
            ("limit-rps", access::rate_limit(builder, ingress, "limit-rps", "1s")),
            ("limit-rpm", access::rate_limit(builder, ingress, "limit-rpm", "1m")),
            ("proxy-body-size", access::request_bodies(builder, ingress)),
            ("enable-cors", headers::cors(ingress)),
            ("upstream-vhost", headers::upstream_host(ingress)),
            ("custom-headers", headers::custom_headers(builder, ingress)),
            ("configuration-snippet", Ok(ingress.snippets.header_policy())),
            ("custom-http-errors", Ok(fallbacks::error_pages(ingress, settings.default_backend.as_deref()))),
        ] {
            common.extend(settings.add(builder, annotation, policy));
        }
        common.extend(settings.record(shared_policies(builder, ingress)));

        let allowlist = settings.add(builder, "allowlist-source-range", access::allowlist(ingress));
        let checks = settings.access_checks(builder, ingress, host, tls, allowlist.clone());
        let [verified, unverified] = [tls.client_auth, tls.client_auth.and(Some(ClientAuth::Optional))]
            .map(|mode| settings.add(builder, "auth-tls-secret", Ok(mode.map(headers::client_certificate))));
        settings.challenge_policies = common.iter().cloned().chain(allowlist).chain(unverified).collect();
        settings.policies = common.into_iter().chain(checks).chain(verified).collect();
        settings
    }

    /// Returns the policies for the checks that `satisfy` combines.
    fn access_checks(
        &mut self,
        builder: &mut PartBuilder<'_>,
        ingress: &Ingress<'_>,
        host: &Host<'_>,
        tls: &HostTls<'_>,
        allowlist: Option<String>,
    ) -> Vec<String> {
        let mut checks = Vec::from_iter(allowlist);
        for (annotation, policy) in [
            ("auth-secret", access::basic_auth(builder, ingress)),
            ("auth-url", access::external_auth(builder, ingress, host, tls)),
        ] {
            checks.extend(self.add(builder, annotation, policy));
        }
        let satisfy =
            ingress.strict("satisfy", "all or any", |value| matches!(value, "all" | "any").then_some(value));
        if self.record(satisfy) != Some("any") || checks.len() < 2 {
            return checks;
        }
        Vec::from_iter(self.add(
            builder,
            "satisfy",
            Ok(Some(PolicySpec { any_of: Some(checks), ..PolicySpec::default() })),
        ))
    }

    fn add(
        &mut self,
        builder: &mut PartBuilder<'_>,
        annotation: &str,
        policy: Result<Option<PolicySpec>, Denial>,
    ) -> Option<String> {
        let name = builder.add_policy(annotation, self.record(policy)?);
        self.record(name.map(Some).map_err(|problem| Denial::annotation(annotation, problem)))
    }

    /// Records a denial, and returns a placeholder so that the remaining annotations can still be checked.
    fn record<T: Default>(&mut self, result: Result<T, Denial>) -> T {
        result.map_err(|denial| self.denials.push(denial)).unwrap_or_default()
    }
}

pub(super) fn shared_policies(
    builder: &PartBuilder<'_>,
    ingress: &Ingress<'_>,
) -> Result<Vec<String>, Denial> {
    builder
        .annotated_policies(&ingress.object.annotations)
        .map_err(|problem| Denial::annotation("gogate.dev/policies", problem))
}

fn https_redirect(ingress: &Ingress<'_>, tls: &HostTls<'_>) -> Result<Option<PolicySpec>, Denial> {
    let is_forced = ingress.strict_flag("force-ssl-redirect")?.unwrap_or(false);
    let is_enabled =
        ingress.text("ssl-redirect").is_none() || ingress.strict_flag("ssl-redirect")? == Some(true);
    Ok((is_forced || (is_enabled && tls.requested_by.iter().any(|other| other.may_affect(ingress))))
        .then(|| PolicySpec { https_only: Some(true), ..PolicySpec::default() }))
}

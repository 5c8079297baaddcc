//! The types of the gateway document, with one module per section.
//!
//! Each module declares its keys in a `section!` table, which parses single values, and validates the rules
//! that involve several keys. In a parsed [`Document`], names are unique and every reference to a service or
//! listener resolves.

pub(crate) mod acme;
pub(crate) mod action;
mod any_of;
pub(crate) mod auth;
pub(crate) mod backends;
mod balance;
pub(crate) mod budget;
pub(crate) mod cache;
pub(crate) mod canary;
pub(crate) mod compress;
mod consumer_access;
pub(crate) mod cors;
pub(crate) mod dns01;
pub(crate) mod error_service;
pub(crate) mod extension;
pub(crate) mod fastcgi;
pub(crate) mod files;
pub mod generated;
pub(crate) mod health_check;
mod hidden;
mod hosts;
pub(crate) mod identity;
pub(crate) mod jwt;
pub(crate) mod limits;
pub(crate) mod listener;
pub(crate) mod models;
pub(crate) mod oidc;
mod ownership;
pub(crate) mod plan;
mod plan_models;
pub(crate) mod policy;
mod policy_effects;
pub(crate) mod provider;
pub(crate) mod redirect;
pub(crate) mod regex_order;
pub(crate) mod resource_metadata;
pub(crate) mod retries;
pub(crate) mod route;
pub(crate) mod route_match;
mod route_policies;
mod secret_references;
pub(crate) mod server_names;
pub(crate) mod service;
pub(crate) mod split;
pub(crate) mod subset;
pub(crate) mod tls;
pub(crate) mod trusted_proxy;
mod udp;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    field::Section,
    kind::{BOOLEAN, deferred, list, map_by_name, nested_section, validated},
    table::{ComputedField, Map, Shorthand, Table, open, section},
};
use budget::BudgetKeys;
use limits::validate_limits;
use listener::ListenerKeys;
use policy::PolicyKeys;
use route::RouteKeys;
use tls::CertificateKeys;
use trusted_proxy::TRUSTED_PROXY;

use crate::collect::CollectBTree;

pub use self::{
    acme::{Acme, Challenge, Directory, ExternalAccount, KeyType, OnDemand},
    action::{Action, Mirror, Respond},
    auth::{
        ApiKey, BasicAuth, CredentialPlace, ForwardAuth, HOW_TO_HASH_A_KEY, Secret, parse_api_key_lines,
        parse_api_keys, sha256_hash,
    },
    balance::{Balance, HashOn},
    budget::{Budget, BudgetKey, BudgetScope, OnPartition},
    cache::Cache,
    canary::{Canary, LatencyIncrease, Percentage, is_last_good_service, last_good_settings},
    compress::{Coding, Compress},
    consumer_access::ConsumerAccess,
    cors::Cors,
    dns01::{DnsProvider, DnsServer, DnsSolver, TsigAlgorithm},
    error_service::ErrorService,
    extension::{BodyMode, ExtAuthz, ExtProc},
    fastcgi::FastCgi,
    files::{FileSource, Files, is_servable_path},
    health_check::{HealthCheck, Probe},
    jwt::{HttpUrl, Jwt, JwtKeys, SkipPath},
    limits::Limits,
    listener::{ConnectionRate, Listener, Protocol, default_listeners},
    models::{ModelTarget, Models},
    oidc::{Oidc, OidcUrl},
    ownership::DEFAULT_PART,
    plan::{Plan, QuotaPeriod},
    policy::{
        ErrorPage, HeaderEdit, Policy, PolicyKind, ReplacePath, ReplaceValue, RequestIdPolicy, TrustId,
    },
    policy_effects::PolicyEffects,
    provider::Provider,
    redirect::{Part, Redirect},
    resource_metadata::ResourceMetadata,
    retries::{GatewayStatuses, Retries, RetryOn},
    route::Route,
    route_match::{InternalRedirects, Match, PathPattern, Wanted, is_literal_path},
    secret_references::{SecretReference, SecretReferences},
    server_names::{ServerName, ServerNameTls},
    service::{
        CircuitBreaker, DnsName, Endpoint, Outlier, Pool, ProxyProtocol, SameSite, Secure, Service,
        ServiceProtocol, Sticky, Timeouts,
    },
    split::{Share, ShareTarget, StreamShare},
    subset::{Subset, declared_name},
    tls::{Certificate, ClientAuth, ListenerTls, ServiceTls, TlsVersion},
    trusted_proxy::TrustedProxy,
};
pub use super::{
    address::{HostPattern, IpNetwork, Origin},
    percent::decoded_fully,
    value_regex::ValueRegex,
};

section! {
    /// A gateway document.
    pub struct Document: Default => DocumentSpec {
        /// Where the gateway accepts connections; by default `web` at 127.0.0.1:8080.
        listeners: BTreeMap<String, Listener> as Map<listener::ListenerSpec> = open(deferred(map_by_name(nested_section::<ListenerKeys>()))).or_empty(),
        /// Certificates for listeners with `tls`.
        certificates: BTreeMap<String, Certificate> as Map<tls::CertificateSpec> = open(deferred(map_by_name(nested_section::<CertificateKeys>()))).or_empty(),
        /// The upstream services that receive requests, by name.
        services: BTreeMap<String, Service> = open(service::SERVICES).or_empty(),
        /// Rules that match requests and choose an action. Among equally specific routes, the first wins.
        routes: Vec<Route> as Vec<route::RouteSpec> = open(deferred(list("routes", nested_section::<RouteKeys>()))).or_empty(),
        /// Named policies that routes apply to requests, such as authentication and header changes.
        policies: BTreeMap<String, Policy> as Map<policy::PolicySpec> = open(deferred(map_by_name(nested_section::<PolicyKeys>()))).or_empty(),
        /// Named rate limits and concurrency limits.
        budgets: BTreeMap<String, Budget> as Map<budget::BudgetSpec> = open(deferred(map_by_name(nested_section::<BudgetKeys>()))).or_empty(),
        /// The rates and quotas that consumers can have, by name.
        plans: BTreeMap<String, Plan> as Map<plan::PlanSpec> = open(deferred(map_by_name(nested_section::<Plan>()))).or_empty(),
        /// Addresses of proxies whose `X-Forwarded-*` headers are trusted.
        trusted_proxies: Vec<TrustedProxy> as Vec<Shorthand<String, trusted_proxy::TrustedProxySpec>> = open(list("addresses and ranges", TRUSTED_PROXY)).or_empty(),
        /// Sends `Forwarded` (RFC 7239) to endpoints, in addition to `X-Forwarded-*`.
        forwarded: bool = open(BOOLEAN).or("false"),
        /// Limits on client requests and connections.
        limits: Limits = open(validated(validate_limits)).or_empty(),
    } also {
        /// The stored secrets that the document refers to.
        secrets: SecretReferences = ComputedField,
    }
}

/// Sets the default `Host` of health checks if a service's routes name exactly one host, because frameworks
/// such as Django and Rails reject unknown hosts.
fn set_default_probe_hosts(Document { services, routes, .. }: &mut Document) {
    let mut hosts: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for route in routes.iter() {
        if let HostPattern::Exact(host) = &route.matches.host {
            route.responding_services().for_each(|service| {
                hosts.entry(declared_name(service)).or_default().insert(host);
            });
        }
    }
    for (name, service) in services {
        let Some(check) = service.health_check.as_mut().filter(|check| check.host.is_none()) else {
            continue;
        };
        let hosts = hosts.get(name.as_str()).filter(|hosts| hosts.len() == 1);
        check.host = hosts.and_then(BTreeSet::first).map(|host| (*host).to_owned());
    }
}

/// Adds a generated service, such as `api[v2]`, for each filter on registered instances (`subset`) that a
/// route uses. Generated services have no static endpoints.
fn add_subset_services(services: &mut BTreeMap<String, Service>, named: subset::SubsetCollector) {
    for (name, subset) in named.subsets {
        // The service of a container need not be declared.
        let declared = services.get(declared_name(&name)).cloned().unwrap_or_default();
        let subset = Some(subset.intersect(declared.subset.as_ref()));
        services.insert(name, Service { subset, endpoints: Vec::new(), discover: None, ..declared });
    }
}

/// Parses the document's sections in dependency order, so that references can be checked.
pub(super) fn parse_sections(top: &Section<'_>) -> Option<Document> {
    let mut document = Document::read(top)?;
    document.budgets = budget::parse_budgets(top);
    document.plans = plan::parse_plans(top);
    let certificates = tls::parse_certificates(top);
    document.listeners = listener::parse_listeners(top, &certificates, &document.services, &document.budgets);
    parse_policies_and_routes(top, &mut document);
    plan_models::warn_of_unknown_models(top, &document.plans, &document.routes);
    document.certificates =
        certificates.into_iter().filter_map(|(name, certificate)| Some((name, certificate?))).collect_btree();
    hosts::add_certificates(top, &mut document.listeners, &document.routes, &mut document.certificates);
    Some(document)
}

/// Parses some of a document's services, routes, policies and budgets. The listeners and plans are copied from `settings`.
pub(super) fn parse_excerpt(top: &Section<'_>, settings: &Document) -> Option<Document> {
    let mut document = Document {
        listeners: settings.listeners.clone(),
        plans: settings.plans.clone(),
        budgets: budget::parse_budgets(top),
        ..Document::read(top)?
    };
    parse_policies_and_routes(top, &mut document);
    Some(document)
}

/// Parses the policies and routes, and derives the settings that depend on several entries.
///
/// [`incremental`](crate::incremental) runs this on excerpts. A new rule that relates entries by anything other than a name
/// must therefore be added to the relations there.
fn parse_policies_and_routes(top: &Section<'_>, document: &mut Document) {
    let services = &document.services;
    document.policies = policy::parse_policies(top, services, &document.budgets);
    for (name, policy) in &document.policies {
        for (kind, access) in
            policy.kinds.iter().filter_map(|kind| Some((kind.name(), kind.consumer_access()?)))
        {
            consumer_access::check_plan_references(top, (name, kind), &access, &document.plans);
        }
    }
    any_of::validate_any_of_policies(top, &document.policies);
    route_policies::parse_listener_policies(top, &mut document.listeners, &document.policies);
    let mut subsets = subset::SubsetCollector::default();
    document.routes =
        route::parse_routes(top, &document.listeners, services, &document.policies, &mut subsets);
    identity::reserve_identity_headers(document);
    set_default_probe_hosts(document);
    add_subset_services(&mut document.services, subsets);
    let canaries = document.routes.iter().map(|route| (&route.action, route.canary.as_deref()));
    canary::add_canary_services(top, canaries, &mut document.services);
}

//! `/v1/routes`: the routes of the current document, with their conditions and targets.
//!
//! The call works without a quorum. Each version is parsed once, on a blocking thread, and the response is
//! cached. Header and query conditions are listed by name only, because their values may be secrets.

use std::sync::Arc;

use bytes::Bytes;
use gogate_api as api;
use gogate_config::{
    check,
    document::{Action, Document, HostPattern, Listener, ModelTarget, PathPattern, Protocol, Route, Wanted},
};
use gogate_control::document_memory;
use gogate_proxy::{split_shares, steps_in_execution_order};

use crate::{
    call::Request,
    error::ApiError,
    response::{self, Response},
    work::run_with_memory,
};

/// `GET /v1/routes`
pub(crate) async fn list(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let mut cache = Arc::clone(&context.views.routes).lock_owned().await;
    let Some(current) = context.cluster.read(|state| state.documents().current().cloned()) else {
        return Ok(response::json_text(routes_json(0, &Document::default())));
    };
    // The cache key includes the hash, because a restore can give the same version number to a different
    // document.
    let (generation, generated) = context.published.generated_with_revision();
    let identity = (current.version, current.sha256.clone(), generation);
    if let Some((_, json)) = cache.as_ref().filter(|(key, _)| *key == identity) {
        return Ok(response::json_text(json.clone()));
    }
    let read = run_with_memory(
        "the routes could not be read",
        document_memory::for_parsing(&current.content),
        move || -> Result<Bytes, ApiError> {
            let (mut document, _) = check::stored_document(&current.content).map_err(ApiError::Invalid)?;
            generated.add_to(&mut document);
            let json = routes_json(current.version, &document);
            *cache = Some((identity, json.clone()));
            Ok(json)
        },
    );
    Ok(response::json_text(read.await??))
}

fn routes_json(version: u64, document: &Document) -> Bytes {
    let routes = document.routes.iter().map(|own| to_api_route(own, document)).collect();
    let listeners = document.listeners.iter().map(to_api_listener).collect();
    response::json_bytes(&api::Routes { version, routes, listeners }).into()
}

fn to_api_route(route: &Route, document: &Document) -> api::Route {
    let matches = &route.matches;
    let names = |conditions: &[(String, Wanted)]| conditions.iter().map(|(name, _)| name.clone()).collect();
    let listeners =
        document.listeners.iter().filter(|(name, listener)| listener.is_http() && route.is_on(name));
    let mut policies = Vec::new();
    for name in listeners.flat_map(|(_, listener)| route.policies_with(&listener.policies)) {
        if !policies.contains(name) {
            policies.push(name.clone());
        }
    }
    let mut summary = api::Route {
        name: route.name.clone(),
        listeners: route.listeners.clone(),
        one_level: matches.one_level,
        methods: matches.methods.clone(),
        headers: names(&matches.headers),
        query: names(&matches.query),
        host_regex: matches.host_regex.as_ref().map(|regex| regex.as_str().to_owned()),
        cookies: names(&matches.cookies),
        exclusions: (!matches.not.is_empty()).then_some(matches.not.len() as u64),
        priority: (matches.priority > 0).then_some(matches.priority),
        path_rank: (matches.path_rank > 0).then_some(matches.path_rank),
        internal: matches.is_internal(),
        accel_redirect: matches.redirects.as_ref().is_some_and(|own| own.follows_accel_redirect),
        follow_redirect: matches.follows_own_redirect(),
        policies,
        ..api::Route::default()
    };
    match &matches.host {
        HostPattern::Any => {}
        HostPattern::Exact(host) => summary.host = Some(host.clone()),
        HostPattern::Wildcard(parent) => summary.host = Some(format!("*.{parent}")),
    }
    match &matches.path {
        PathPattern::Any => {}
        PathPattern::Exact(path) => summary.path = Some(path.clone()),
        PathPattern::Prefix(prefix) => summary.path_prefix = Some(prefix.clone()),
        PathPattern::Regex(regex) => summary.path_regex = Some(regex.clone()),
    }
    summary.services = route.responding_services().cloned().collect();
    let shares = split_shares(&route.action).into_iter();
    summary.split =
        shares.map(|share| api::SplitShare { service: share.service, percent: share.percent }).collect();
    summary.steps = policy_steps(route, document, &summary.policies);
    summary.status = route.action.status().filter(|_| !matches.follows_own_redirect());
    if let Action::Files(files) = &route.action {
        summary.files = Some(files.source.to_string());
    }
    if let Action::Models(models) = &route.action {
        let to_api = |target: &ModelTarget| api::ModelTarget {
            service: target.service.clone(),
            model: target.model.clone(),
        };
        let models = models.targets().iter();
        summary.models =
            models.map(|(name, targets)| (name.clone(), targets.iter().map(to_api).collect())).collect();
    }
    summary
}

/// Returns the steps of `policies`, which are those of the route and of all its listeners.
fn policy_steps(route: &Route, document: &Document, policies: &[String]) -> Vec<api::PolicyStep> {
    let inherited: Vec<String> =
        policies.iter().filter(|name| !route.policies.contains(name)).cloned().collect();
    let steps = steps_in_execution_order(document, route, &inherited).into_iter();
    steps
        .map(|step| api::PolicyStep {
            policy: step.policy,
            kind: step.kind.into(),
            from: step.from.into(),
            members: step.members,
            service: step.service,
            fail_open: step.fail_open,
        })
        .collect()
}

fn to_api_listener((name, listener): (&String, &Listener)) -> api::Listener {
    let protocol = match listener.protocol {
        Protocol::Http => "http",
        Protocol::Tcp { .. } | Protocol::TcpSplit => "tcp",
        Protocol::TlsPassthrough { .. } => "tls_passthrough",
        Protocol::Udp { .. } => "udp",
    };
    api::Listener {
        name: name.clone(),
        address: listener.address.to_string(),
        protocol: protocol.into(),
        tls: listener.terminates_tls(),
        policies: listener.policies.clone(),
        services: listener.services().cloned().collect(),
    }
}

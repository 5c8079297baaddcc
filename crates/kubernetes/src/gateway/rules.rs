//! Translates what a rule of an HTTPRoute or GRPCRoute does with the requests that it matches.

use std::time::Duration;

use gogate_config::{
    parse_duration,
    spec::{MirrorSpec, PolicySpec, RetriesSpec, RouteSpec, ShareSpec, TimeoutsSpec},
};

use super::{
    backends::{BackendResolver, weighted_backends},
    external_auth::{FORWARD_AUTH_ANNOTATION, add_external_auth, find_external_auth},
    filters::{extend_policy, mirror_percent, translate_redirect},
    references::gogate_annotations,
    sessions::{Session, translate_session},
};
use crate::{
    part::values::{fixed_response, is_valid_policy, timeout},
    resources::{
        Kind,
        gateway_api::{Listener, Reference},
        object::Object,
        routes::{BackendRef, Filter, Redirect, Route, Rule},
    },
    status::Failure,
};

const RETRIES_MAX: i64 = 10;

/// Returns a route without a name, listeners or match.
pub(super) fn translate_rule(
    resolver: &mut BackendResolver<'_, '_>,
    rule: &Rule,
    index: usize,
    listener: &Listener,
) -> Result<RouteSpec, String> {
    let session = translate_session(&resolver.route.id, rule, index)?;
    let external_auth = find_external_auth(resolver.route.id.kind, rule)?;
    // A filter may replace the prefix only if the rule has exactly one match.
    let prefix = rule.matches.first().map_or("", |first| &first.path.value);
    let mut route = match redirect_of(rule) {
        Some(redirect) => RouteSpec {
            redirect: Some(translate_redirect(redirect, listener, prefix)?),
            ..RouteSpec::default()
        },
        None => forward_to_backends(resolver, rule, session.as_ref(), prefix)?,
    };
    // A misspelled annotation must not leave the route without its policies.
    let is_known = |name: &str| matches!(name, "gogate.dev/policies" | FORWARD_AUTH_ANNOTATION);
    if let Some(name) = gogate_annotations(resolver.route).find(|name| !is_known(name)) {
        return Err(format!(
            "the annotation `{name}` is unknown; correct it to `gogate.dev/policies` or `{FORWARD_AUTH_ANNOTATION}`, or remove it"
        ));
    }
    let annotated =
        resolver.builder.annotated_policies(&resolver.route.annotations).inspect_err(|message| {
            resolver.report.invalid_reference.get_or_insert_with(|| Failure::new("PolicyNotFound", message));
        })?;
    for name in annotated.into_iter().chain(add_policies(resolver, policy_filters(rule), prefix)?) {
        if !route.policies.contains(&name) {
            route.policies.push(name);
        }
    }
    if let Some(auth) = external_auth {
        let Some(policy) = add_external_auth(resolver, auth)? else { return Ok(fixed_response(500)) };
        route.policies.push(policy);
    }
    Ok(route)
}

/// Returns the filters of a rule other than those that have a translation of their own.
fn policy_filters(rule: &Rule) -> impl Iterator<Item = &Filter> {
    let has_own_translation = |filter: &Filter| {
        matches!(filter.r#type.as_str(), "RequestRedirect" | "RequestMirror" | "ExternalAuth")
    };
    rule.filters.iter().filter(move |filter| !has_own_translation(filter))
}

/// Returns whether a rule is valid, has no [policies](has_policies), and leaves the path of its requests unchanged. The gateway reports
/// the problems of served rules only, so this function validates the filters itself.
pub(super) fn forwards_unchanged(route: &Object<Route>, rule: &Rule) -> bool {
    // The filters of a backend may only edit headers.
    let is_valid_backend = |backend: &BackendRef| {
        valid_policy(backend.filters.iter())
            .is_some_and(|own| own.replace_path.is_none() && own.cors.is_none())
    };
    !has_policies(route, rule)
        && translate_session(&route.id, rule, 0).is_ok()
        && translate_timing(rule).is_ok()
        && valid_policy(policy_filters(rule)).is_some_and(|own| own.replace_path.is_none())
        && weighted_backends(rule).all(|(backend, _)| is_valid_backend(backend))
}

/// Returns the policy for `filters`, or `None` if the translation or the gateway would refuse that policy.
fn valid_policy<'a>(mut filters: impl Iterator<Item = &'a Filter>) -> Option<PolicySpec> {
    let mut policy = PolicySpec::default();
    filters.try_for_each(|filter| extend_policy(&mut policy, filter, "")).ok()?;
    Some(policy).filter(|own| *own == PolicySpec::default() || is_valid_policy(own))
}

fn forward_to_backends(
    resolver: &mut BackendResolver<'_, '_>,
    rule: &Rule,
    session: Option<&Session>,
    prefix: &str,
) -> Result<RouteSpec, String> {
    let (mut route, timeouts) = translate_timing(rule)?;
    // The Gateway API requires UNAVAILABLE for an invalid backend of a GRPCRoute, because clients retry that status.
    let invalid_status = if resolver.route.id.kind == Kind::GrpcRoute { 503 } else { 500 };
    for (backend, weight) in weighted_backends(rule) {
        let share = match resolver.http_service(&backend.reference, timeouts.clone(), session) {
            Some(service) => ShareSpec {
                service: Some(service),
                policies: add_policies(resolver, backend.filters.iter(), prefix)?,
                ..ShareSpec::default()
            },
            None => ShareSpec { status: Some(invalid_status), ..ShareSpec::default() },
        };
        route.split.push(ShareSpec { weight: Some(weight), ..share });
    }
    if route.split.iter().all(|share| share.service.is_none()) {
        return Ok(fixed_response(invalid_status));
    }
    if matches!(&route.split[..], [only] if only.policies.is_empty()) {
        route.service = route.split.pop().and_then(|only| only.service);
    }
    for filter in rule.filters.iter().filter(|filter| filter.r#type == "RequestMirror") {
        if let Some(service) = resolver.http_service(&filter.request_mirror.backend_ref, None, None) {
            route.mirrors.push(MirrorSpec {
                service: Some(service),
                percent: mirror_percent(&filter.request_mirror),
                credentials: Some(true),
            });
        }
    }
    Ok(route)
}

/// Returns a route with the rule's overall timeout and retries, and the timeouts for the rule's services.
fn translate_timing(rule: &Rule) -> Result<(RouteSpec, Option<TimeoutsSpec>), String> {
    let parse = |text: &Option<String>| {
        let duration =
            text.as_ref().map(|text| parse_duration(text).map_err(|_| format!("`{text}` is not a duration")));
        duration.transpose().map(|duration| {
            duration.map(|duration| if duration.is_zero() { Duration::MAX } else { duration })
        })
    };
    let (overall, per_attempt) = (parse(&rule.timeouts.request)?, parse(&rule.timeouts.backend_request)?);
    let shortest = overall.into_iter().chain(per_attempt).min();
    // A rule that allows a slow response also allows long pauses within a streamed response.
    let idle =
        shortest.filter(|limit| *limit > gogate_config::document::Timeouts::default().idle).map(timeout);
    let timeouts =
        shortest.map(|limit| TimeoutsSpec { request: Some(timeout(limit)), idle, ..TimeoutsSpec::default() });
    let Some(retry) = rule.retry.as_ref().filter(|retry| retry.attempts.is_none_or(|attempts| attempts > 0))
    else {
        return Ok((RouteSpec::default(), timeouts));
    };
    let retries = RetriesSpec {
        attempts: retry.attempts.map(|attempts| attempts.min(RETRIES_MAX).unsigned_abs()),
        on: ["connect", "reset", "timeout"]
            .map(String::from)
            .into_iter()
            .chain(retry.codes.iter().map(u16::to_string))
            .collect(),
        backoff: retry.backoff.clone(),
        ..RetriesSpec::default()
    };
    // Without an overall timeout, the gateway would limit all attempts together to the time of one attempt.
    let overall = overall.or(per_attempt.map(|_| Duration::MAX));
    Ok((
        RouteSpec { retries: Some(retries), timeout: overall.map(timeout), ..RouteSpec::default() },
        timeouts,
    ))
}

/// Returns the names of the policies that implement `filters`.
fn add_policies<'a>(
    resolver: &mut BackendResolver<'_, '_>,
    filters: impl Iterator<Item = &'a Filter>,
    prefix: &str,
) -> Result<Vec<String>, String> {
    let (mut names, mut policy) = (Vec::new(), PolicySpec::default());
    for filter in filters {
        if filter.r#type == "ExtensionRef" {
            names.push(resolve_extension(resolver, &filter.extension_ref)?);
        } else {
            extend_policy(&mut policy, filter, prefix)?;
        }
    }
    if policy != PolicySpec::default() {
        names.push(resolver.builder.add_policy("filters", policy)?);
    }
    Ok(names)
}

fn resolve_extension(
    resolver: &mut BackendResolver<'_, '_>,
    reference: &Reference,
) -> Result<String, String> {
    let policy = match (reference.group.as_deref(), reference.kind.as_deref()) {
        (Some("gogate.dev"), Some("Policy")) => resolver
            .builder
            .shared_policy(&reference.name)
            .map_err(|message| Failure::new("PolicyNotFound", message)),
        _ => Err(Failure::new(
            "InvalidKind",
            "an `extensionRef` must have the group gogate.dev and the kind Policy",
        )),
    };
    policy.map_err(|failure| {
        resolver.report.invalid_reference.get_or_insert_with(|| failure.clone());
        failure.message
    })
}

pub(super) fn redirect_of(rule: &Rule) -> Option<&Redirect> {
    rule.filters
        .iter()
        .find(|filter| filter.r#type == "RequestRedirect")
        .map(|filter| &filter.request_redirect)
}

/// Returns whether a rule has gogate's policies or an authorization service.
pub(super) fn has_policies(route: &Object<Route>, rule: &Rule) -> bool {
    let mut filters =
        rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|backend| &backend.filters));
    gogate_annotations(route).any(|name| name != FORWARD_AUTH_ANNOTATION)
        || filters.any(|filter| matches!(filter.r#type.as_str(), "ExtensionRef" | "ExternalAuth"))
}

/// Returns whether a rule has no other purpose than to block its requests.
pub(super) fn is_block(rule: &Rule) -> bool {
    redirect_of(rule).is_none() && weighted_backends(rule).next().is_none()
}

/// Returns whether a rule is meant to restrict or block its requests. Such a rule keeps them where the order of rules is approximated.
pub(super) fn is_protected_rule(route: &Object<Route>, rule: &Rule) -> bool {
    has_policies(route, rule) || is_block(rule)
}

pub(super) fn is_protected(route: &Object<Route>) -> bool {
    route.spec.rules.iter().any(|rule| is_protected_rule(route, rule))
}

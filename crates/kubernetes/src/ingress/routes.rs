//! Adds the routes of one host.

use std::{cmp::Reverse, collections::HashMap};

use gogate_config::spec::{MatchSpec, RouteSpec};
use gogate_import::snippet::SnippetRoute;

use super::{
    backends,
    canary::{self, Canary},
    failures::{DENIED, DENIED_STATUS, HostFailures},
    hosts::Host,
    listeners::{HTTP, HTTPS, Listeners},
    model::{Denial, Ingress, Reason},
    paths::{self, Location, OlderPaths},
    policies::RouteSettings,
    rewrite,
    snippets::{CHALLENGE_PRIORITY, EXACT_PATH_PRIORITY, SERVER_RESPONSE_PRIORITY},
    tls::{ClientAuth, HostTls},
};
use crate::part::{
    PartBuilder, RouteOutcome,
    names::entry_name,
    values::{exact_path, fixed_response},
};

struct HostRoutes<'a, 's> {
    builder: &'a mut PartBuilder<'s>,
    host: &'a Host<'a>,
    listeners: &'a Listeners,
    requires_certificate: bool,
    /// The matches of the routes that snippets have added, without their priorities.
    snippet_matches: Vec<MatchSpec>,
    /// The protected paths that cannot be matched, and whose requests are not denied yet.
    unserved: Vec<UnservedPath<'a>>,
}

struct UnservedPath<'a> {
    ingress: &'a Ingress<'a>,
    start: String,
    widened: MatchSpec,
}

pub(super) fn add_host<'a>(
    builder: &mut PartBuilder<'_>,
    host: &Host<'a>,
    tls: &HostTls<'a>,
    listeners: &Listeners,
) {
    let locations = paths::locations(host);
    let canaries = canary::by_path(host, &locations);
    let Some(oldest) = host.ingresses().next() else { return };
    let mut routes = HostRoutes {
        builder,
        host,
        listeners,
        requires_certificate: tls.client_auth == Some(ClientAuth::Required),
        snippet_matches: Vec::new(),
        unserved: Vec::new(),
    };
    if host.is_redirect {
        routes.add(
            oldest,
            &[HTTP, HTTPS],
            rewrite::redirect(format!("{{scheme}}://{}{{uri}}", host.rule_name), 308),
        );
        for location in locations
            .iter()
            .filter(|location| host.members[location.member].is_solver() && !location.is_default)
        {
            let settings =
                RouteSettings::new(routes.builder, host.members[location.member].ingress, host, tls);
            routes.add_location(location, &settings, None, !settings.denials.is_empty());
        }
        return;
    }
    if routes.requires_certificate {
        routes.add(oldest, &[HTTP], rewrite::redirect("https://{host}{uri}".into(), 308));
    }
    let mut owned = host
        .ingresses()
        .filter(|ingress| ingress.namespace() == oldest.namespace() && host.accepts_settings_of(ingress));
    if let Some((ingress, route)) = owned.find_map(|ingress| Some((ingress, rewrite::app_root(ingress)?))) {
        let root = MatchSpec { path: Some("/".into()), ..MatchSpec::default() };
        routes.add(ingress, routes.listener_names(false), RouteSpec { r#match: Some(root), ..route });
    }

    let settings: Vec<_> =
        host.ingresses().map(|ingress| RouteSettings::new(routes.builder, ingress, host, tls)).collect();
    for (ingress, settings) in host.ingresses().zip(&settings) {
        settings.denials.iter().for_each(|denial| ingress.report(DENIED, denial));
    }
    let mut failures = HostFailures::new(host);
    for (ingress, denial) in &tls.failures {
        ingress.report(DENIED, denial);
        failures.record(ingress, "`auth-tls-*`", denial.reason);
    }
    for ingress in host.ingresses().filter(|ingress| !ingress.is_left_out) {
        if let Err(problem) = routes.add_snippet_locations(ingress) {
            ingress.warn(
                Reason::Denied,
                format!("{DENIED}: a `location` of a snippet cannot be applied: {problem}"),
            );
            failures.record_for_namespace(ingress, "a snippet");
        }
    }
    let mut winners = HashMap::new();
    let older_paths = OlderPaths::new(host, &locations);
    for location in &locations {
        let (ingress, settings) = (host.members[location.member].ingress, &settings[location.member]);
        if let Ok(MatchSpec { path, path_prefix, path_regex, .. }) = &location.conditions {
            let winner = match older_paths.equivalent_of(ingress, location) {
                Some(older) => older.name(),
                None => *winners.entry([path, path_prefix, path_regex]).or_insert(ingress.name()),
            };
            if winner != ingress.name() {
                let url = format!("{}{}", host.name, location.path.text);
                ingress.warn(
                    Reason::Differs,
                    format!(
                        "`{url}` is served by Ingress {winner}, which has the same path and takes precedence"
                    ),
                );
                continue;
            }
        }
        let is_denied =
            (!location.path.is_acme_challenge() && failures.denies(ingress)) || !settings.denials.is_empty();
        let is_covered = routes.deny_unserved_paths(ingress, location);
        routes.add_location(location, settings, canaries.get(&location.path), is_denied || is_covered);
    }
}

impl<'a> HostRoutes<'a, '_> {
    fn add_snippet_locations(&mut self, ingress: &Ingress<'_>) -> Result<(), String> {
        let mut locations: Vec<_> = ingress.snippets.locations.iter().collect();
        locations
            .sort_by_key(|own| Reverse(own.route.r#match.as_ref().map(|conditions| conditions.priority)));
        for SnippetRoute { route, policy } in locations {
            // A route with a priority also takes the requests of more specific hosts.
            if self.host.exact_name().is_none() {
                return Err("every rule needs a host without a wildcard".into());
            } else if !self.host.accepts_settings_of(ingress) {
                return Err(format!("another namespace has an older Ingress for `{}`", self.host.name));
            } else if route.follow_redirect.is_some() && self.builder.rejections.active.lacks_format_9 {
                return Err("`rewrite` requires that every gogate node runs 0.6.0; then run `gogate cluster upgrade --finish`".into());
            }
            // Charts repeat a snippet in each Ingress of a host, and the gateway refuses a second route with the same match.
            let conditions = MatchSpec { priority: None, ..route.r#match.clone().unwrap_or_default() };
            if self.snippet_matches.contains(&conditions) {
                continue;
            }
            self.snippet_matches.push(conditions);
            let mut route = route.clone();
            route
                .policies
                .extend(policy.clone().map(|policy| self.builder.add_policy("rewrite", policy)).transpose()?);
            self.try_add(ingress, self.listener_names(false), route)?;
        }
        if !ingress.snippets.locations.is_empty() {
            let message = format!(
                "the `server-snippet` of Ingress {} takes precedence over this Ingress's paths on `{}`",
                ingress.name(),
                self.host.name
            );
            let others =
                self.host.members.iter().filter(|member| {
                    member.ingress.namespace() != ingress.namespace() && !member.is_solver()
                });
            others.for_each(|member| member.ingress.warn(Reason::Differs, message.clone()));
        }
        Ok(())
    }

    /// Keeps the requests of unserved paths away from `location` if it is in the same namespace. Returns whether all requests of
    /// `location` must be denied. The paths of other namespaces lead to other Services, and so need no such protection.
    fn deny_unserved_paths(&mut self, ingress: &Ingress<'_>, location: &Location<'_>) -> bool {
        if self.unserved.is_empty() || location.conditions.is_err() {
            return false;
        }
        let start = location.path.start();
        let is_own = |path: &UnservedPath<'_>| path.ingress.namespace() == ingress.namespace();
        // A denial placed before an expression could also precede the paths of an older namespace.
        let (host, is_plain) = (self.host, start.eq_ignore_ascii_case(location.path.text));
        let is_below = |path: &mut UnservedPath<'_>| {
            is_own(path)
                && path.start.starts_with(&start)
                && (is_plain || host.accepts_settings_of(path.ingress))
        };
        for path in self.unserved.extract_if(.., is_below).collect::<Vec<_>>() {
            self.deny(path.ingress, path.widened);
        }
        self.unserved
            .iter()
            .any(|path| is_own(path) && (start.starts_with(&path.start) || path.start.starts_with(&start)))
    }

    fn deny(&mut self, ingress: &Ingress<'_>, conditions: MatchSpec) {
        self.add(
            ingress,
            self.listener_names(false),
            RouteSpec { r#match: Some(conditions), ..fixed_response(DENIED_STATUS) },
        );
    }

    fn add_location(
        &mut self,
        location: &Location<'_>,
        settings: &RouteSettings,
        canary: Option<&Canary<'_>>,
        is_denied: bool,
    ) {
        let ingress = self.host.members[location.member].ingress;
        let is_challenge = location.path.is_acme_challenge();
        let listeners = self.listener_names(is_challenge);
        let conditions = match &location.conditions {
            Ok(conditions) => conditions,
            Err(problem) => return self.reject_path(ingress, location, problem),
        };
        let action = self.action(ingress, location, settings);
        let failure = action.as_ref().err().cloned();
        let mut route = action.ok().filter(|_| !is_denied).unwrap_or_else(|| fixed_response(DENIED_STATUS));
        // In nginx, an exact path precedes the snippets' locations. A challenge also precedes their redirects.
        let precedes_snippets = !self.snippet_matches.is_empty()
            && (is_challenge || exact_path(location.path.text).as_ref() == Ok(conditions));
        route.r#match = Some(MatchSpec {
            priority: precedes_snippets.then_some(if is_challenge {
                CHALLENGE_PRIORITY
            } else {
                EXACT_PATH_PRIORITY
            }),
            ..conditions.clone()
        });
        route.policies.extend(settings.https_redirect.clone().filter(|_| !is_challenge));
        let canary =
            canary.map(|canary| (canary.ingress, canary.apply(self.builder, &mut route, &settings.service)));

        let outcome = self.try_add(ingress, listeners, route);
        if let Err(problem) = &outcome
            && self.builder.has_invalid_match(&self.host.name, conditions)
        {
            return self.reject_path(ingress, location, problem);
        }
        if let Some(denial) = failure {
            ingress.report(&format!("{DENIED} at `{}{}`", self.host.name, location.path.text), &denial);
        }
        match (outcome, canary) {
            (Err(problem), _) => self.report_refusal(ingress, &problem),
            (Ok(RouteOutcome::Added), Some((canary, Ok(routes)))) => {
                routes.into_iter().for_each(|route| self.add(canary, listeners, route));
            }
            (Ok(_), Some((canary, Err(denial)))) => canary.report("the canary receives no requests", &denial),
            (Ok(_), _) => {}
        }
    }

    /// Returns a route with the action and the policies of a location.
    fn action(
        &mut self,
        ingress: &Ingress<'_>,
        location: &Location<'_>,
        settings: &RouteSettings,
    ) -> Result<RouteSpec, Denial> {
        let is_challenge = location.path.is_acme_challenge();
        let is_catch_all = location.is_default && self.host.name.is_empty();
        let mut route = if is_challenge || is_catch_all {
            RouteSpec::default()
        } else if let Some(response) = &ingress.snippets.response {
            RouteSpec::clone(response)
        } else {
            rewrite::translate(self.builder, ingress, location.path)?
        };
        if route.redirect.is_none() && route.respond.is_none() {
            let Some(backend) = location.backend else { return Ok(fixed_response(404)) };
            let service = backends::add(self.builder, ingress, backend, settings.service.clone())?;
            let fallback =
                settings.default_backend.clone().filter(|_| self.builder.lacks_endpoints(&service));
            route.service = Some(fallback.unwrap_or(service));
            route.retries.clone_from(&settings.retries);
        }
        route.policies.extend_from_slice(if is_challenge {
            &settings.challenge_policies
        } else {
            &settings.policies
        });
        Ok(route)
    }

    /// Handles a path that the gateway cannot match. If the Ingress restricts access, everything that the path
    /// might match is denied, because those requests would otherwise reach a shorter, unprotected path.
    fn reject_path(&mut self, ingress: &'a Ingress<'a>, location: &Location<'_>, problem: &str) {
        let mut message = format!(
            "the path `{}` is not served: {problem}; rewrite it, or split it into several paths",
            location.path.text
        );
        if ingress.is_protected {
            let widened = location.path.widened();
            if self.host.is_shared_by_namespaces() {
                self.unserved.push(UnservedPath { ingress, start: location.path.start(), widened });
            } else {
                self.deny(ingress, widened);
            }
            message += ". Because this Ingress restricts access, all requests for this namespace that begin like this path receive 503";
        }
        ingress.warn(Reason::Denied, message);
    }

    /// Routes that require a client certificate exist only on the HTTPS listener. A policy would not suffice,
    /// because `https_only` accepts plain HTTP from a trusted proxy that has terminated TLS.
    fn listener_names(&self, is_challenge: bool) -> &'static [&'static str] {
        if self.requires_certificate && !is_challenge { &[HTTPS] } else { &[HTTP, HTTPS] }
    }

    fn add(&mut self, ingress: &Ingress<'_>, listeners: &[&str], route: RouteSpec) {
        if let Err(problem) = self.try_add(ingress, listeners, route) {
            self.report_refusal(ingress, &problem);
        }
    }

    fn try_add(
        &mut self,
        ingress: &Ingress<'_>,
        listeners: &[&str],
        mut route: RouteSpec,
    ) -> Result<RouteOutcome, String> {
        route.listeners = self.listeners.available(listeners);
        // A route with an empty list would apply on every listener of the gateway.
        if route.listeners.is_empty() {
            return Err("its listener is unavailable".into());
        }
        let conditions = route.r#match.get_or_insert_default();
        conditions.host = Some(self.host.name.clone()).filter(|name| !name.is_empty());
        conditions.one_level = self.host.is_wildcard().then_some(true);
        let MatchSpec {
            host, path, path_prefix, path_regex, headers, headers_regex, cookies, priority, ..
        } = conditions;
        let identity = (listeners, host, path, path_prefix, path_regex, headers, headers_regex, cookies);
        let kind = match *priority {
            None | Some(EXACT_PATH_PRIORITY | CHALLENGE_PRIORITY) => "ingress".to_owned(),
            // Several rewrites and locations can have the same expression.
            Some(priority) if priority > SERVER_RESPONSE_PRIORITY as u64 => format!("rewrite-{priority}"),
            Some(_) => "snippet".to_owned(),
        };
        route.name = Some(entry_name(&format!("{kind}/{}", ingress.name()), &identity));
        self.builder.set_owner(ingress.object);
        self.builder.add_route(route)
    }

    fn report_refusal(&self, ingress: &Ingress<'_>, problem: &str) {
        ingress.warn(
            Reason::Denied,
            format!("the gateway refused a route for `{}/`: {problem}", self.host.name),
        );
    }
}

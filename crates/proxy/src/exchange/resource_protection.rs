//! Finds the route that protects a file under another name than the client has used, such as `/tools/index.php` for `/tools/`.

use std::cell::RefCell;

use gogate_config::named_parts::DEFAULT_PART;
use gogate_http::head::path::interpretations_of;
use http::{Uri, request::Parts};

use crate::{
    exchange::{
        find_route::{RouteMatch, Target, request_host},
        routed::RoutedRequest,
    },
    files::names::{FileGuard, NameKind, OtherNames, Usage, fallback_of},
    routing::{
        action::{Action, CompiledRoute},
        compiled_document::Routing,
        listener_routes::ListenerRoutes,
        route_match::{LookupResult, MatchRequest},
    },
};

/// The routes that one request has passed, and the route that it must pass next.
pub(super) struct ResourceProtection<'a> {
    routing: &'a Routing,
    routes: &'a ListenerRoutes,
    /// The request before any route has changed it.
    pub(super) head: Parts,
    /// The routes so far, each with the names of its protections. The current route is the last.
    passed: Vec<(&'a CompiledRoute, &'a [String])>,
    /// The target with which the request has entered the current route.
    pub(super) target: Uri,
    redirect: RefCell<Option<RouteMatch>>,
}

/// Returns whether `route` is internal, and accepts redirects from the routes of `part`.
pub(super) fn may_enter_internal_route(part: &str, route: &CompiledRoute) -> bool {
    route
        .matches
        .redirects
        .as_ref()
        .is_some_and(|own| own.is_internal && (own.part == part || part == DEFAULT_PART))
}

/// Returns the prefixes that remain of two paths without their common last segments. A policy has replaced the first with the second.
pub(super) fn differing_prefixes<'p>(requested: &'p str, rewritten: &'p str) -> (&'p str, &'p str) {
    let (mut outer, mut inner) = (requested.trim_end_matches('/'), rewritten.trim_end_matches('/'));
    while let Some((one, other)) =
        outer.rsplit_once('/').zip(inner.rsplit_once('/')).filter(|(one, other)| one.1 == other.1)
    {
        (outer, inner) = (one.0, other.0);
    }
    (outer, inner)
}

impl<'a> ResourceProtection<'a> {
    pub(super) fn new(routing: &'a Routing, routes: &'a ListenerRoutes, head: Parts) -> Self {
        Self {
            routing,
            routes,
            head,
            passed: Vec::new(),
            target: Uri::default(),
            redirect: RefCell::new(None),
        }
    }

    pub(super) fn enter(&mut self, request: &RoutedRequest<'a>) {
        self.passed.push((request.route, request.policies.map_or(&[], |policies| &policies.protections)));
        self.target = request.uri.clone();
    }

    pub(super) fn was_redirected(&self) -> bool {
        self.passed.len() > 1
    }

    pub(super) fn take_redirect(&self) -> Option<RouteMatch> {
        self.redirect.take()
    }

    /// Returns whether the route with this index, which matches the `name` of this `kind`, must handle the request.
    fn takes_over(&self, index: usize, kind: NameKind, usage: Usage, name: &str) -> bool {
        let other = &*self.routing.routes[index];
        let Some(files) = self.passed.last().and_then(|(route, _)| route.files()) else { return false };
        if self.passed.iter().any(|(route, _)| route.name == other.name)
            || (kind == NameKind::Related && other.files().is_none_or(|own| own.source != files.source))
        {
            return false;
        }
        let is_fallback = usage == Usage::Fallback || fallback_of(files) == Some(name);
        let is_passed = |name| self.passed.iter().any(|(_, protections)| protections.contains(name));
        let protects = match &other.action {
            // A route that blocks the URL of the fallback only hides that URL. Otherwise the site would have no pages at all.
            Action::Local(_) => other.is_refusal && usage != Usage::ErrorPage && !is_fallback,
            _ if other.matches.is_internal() => {
                kind == NameKind::File
                    && usage != Usage::ErrorPage
                    && may_enter_internal_route(&files.part, other)
            }
            _ => self
                .routes
                .policies(index)
                .is_some_and(|policies| !policies.protections.iter().all(is_passed)),
        };
        // If the other route also covers the requested path, the current route is a deliberate exception, such as a public login page.
        protects && !other.covers_path(self.target.path())
    }
}

impl FileGuard for ResourceProtection<'_> {
    fn permits(&self, rewritten: &str, names: &OtherNames, usage: Usage) -> bool {
        let (outer, inner) = differing_prefixes(self.target.path(), rewritten);
        // After a policy such as `replace_path`, a name that does not follow the prefixes is its own URL.
        let client_path = |name: &str| {
            name.strip_prefix(inner)
                .filter(|rest| rest.starts_with('/'))
                .map_or_else(|| name.to_owned(), |rest| [outer, rest].concat())
        };
        let host = request_host(&self.head);
        let Ok(request) = Target::from_request(&self.head, host.as_ref()) else { return false };
        let protecting = names.iter(usage).find_map(|(name, kind)| {
            let path = &client_path(name);
            match self.routes.index.find(&MatchRequest { path, ..request.route_query(&self.head.method) }) {
                LookupResult::Route(index) if self.takes_over(index, kind, usage, name) => Some(index),
                _ => None,
            }
        });
        let Some(index) = protecting else { return true };
        let (path, query) =
            (client_path(&names.canonical), self.target.query().map(|query| format!("?{query}")));
        if usage != Usage::ErrorPage
            && let Ok(readings) = interpretations_of(&path, true)
            && let Ok(uri) = (path + &query.unwrap_or_default()).parse()
        {
            self.redirect.replace(Some(RouteMatch { index, uri, readings, ambiguity: None }));
        }
        false
    }
}

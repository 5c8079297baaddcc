//! Finds the route that protects a file under another name than the client has used, such as `/tools/index.php` for `/tools/`.

use std::{cell::RefCell, sync::Arc};

use gogate_config::{document::PathPattern, named_parts::DEFAULT_PART};
use gogate_http::{
    head::path::{interpretations_of, normalize},
    worker::error::ProxyError,
};
use http::{HeaderMap, Uri, header::LOCATION, request::Parts};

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
    shared::Slots,
    upstream::plan::Upstream,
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

    /// Selects the route for the `Location` of the current route's own redirect. Internal routes are out of reach, because the client
    /// can influence that path.
    pub(super) fn follow(&self, response: &HeaderMap) -> Result<(), ProxyError> {
        let (host, mut redirected) = (request_host(&self.head), self.head.clone());
        let target = response.get(LOCATION).and_then(|location| Uri::try_from(location.as_bytes()).ok());
        redirected.uri =
            target.ok_or(ProxyError::InternalRedirect("the target of `redirect` is not a valid path"))?;
        let found = Target::from_request(&redirected, host.as_ref())?.route(self.routing, self.routes)?;
        if self.routing.routes[found.index].matches.is_internal() {
            return Err(ProxyError::NoRoute);
        }
        self.redirect.replace(Some(found));
        Ok(())
    }

    pub(super) fn take_redirect(&self) -> Option<RouteMatch> {
        self.redirect.take()
    }

    /// Returns the index of the route that the request would reach with another path.
    fn find_route(&self, path: &str) -> Option<usize> {
        let host = request_host(&self.head);
        let request = Target::from_request(&self.head, host.as_ref()).ok()?;
        match self.routes.index.find(&MatchRequest { path, ..request.route_query(&self.head.method) }) {
            LookupResult::Route(index) => Some(index),
            LookupResult::OtherMethods(_) | LookupResult::Nothing => None,
        }
    }

    /// Returns whether the route with this index refuses the request, or has a protection that the request has not passed yet.
    fn adds_protection(&self, index: usize) -> bool {
        let other = &*self.routing.routes[index];
        let is_passed = |name| self.passed.iter().any(|(_, protections)| protections.contains(name));
        let protects = match &other.action {
            Action::Local(_) => other.is_refusal,
            _ => {
                other.matches.is_internal()
                    || self
                        .routes
                        .policies(index)
                        .is_some_and(|policies| !policies.protections.iter().all(is_passed))
            }
        };
        // If the other route also covers the requested path, the current route is a deliberate exception, such as a public login page.
        protects
            && !other.covers_path(self.target.path())
            && self.passed.iter().all(|(route, _)| route.name != other.name)
    }

    /// Returns whether the route with this index, which matches the `name` of this `kind`, must handle the request.
    fn takes_over(&self, index: usize, kind: NameKind, usage: Usage, name: &str) -> bool {
        let other = &*self.routing.routes[index];
        let Some(files) = self.passed.last().and_then(|(route, _)| route.files()) else { return false };
        let has_same_files = other.files().is_some_and(|own| own.source == files.source);
        let means_this_file = match kind {
            NameKind::File | NameKind::Spelling | NameKind::Stem => true,
            NameKind::Page => has_same_files || blocks_page(other),
            NameKind::Related => has_same_files,
        };
        let applies = match &other.action {
            // A route that blocks the URL of the fallback only hides that URL. Otherwise the site would have no pages at all.
            Action::Local(_) => usage == Usage::Requested && fallback_of(files) != Some(name),
            _ if other.matches.is_internal() => {
                kind == NameKind::Stem
                    || (kind == NameKind::File
                        && usage != Usage::ErrorPage
                        && may_enter_internal_route(&files.part, other))
            }
            _ => true,
        };
        means_this_file && applies && self.adds_protection(index)
    }

    fn redirect_to(&self, index: usize, path: String) -> Option<RouteMatch> {
        let readings = interpretations_of(&path, true).ok()?;
        let uri = (path + &self.target.query().map(|query| format!("?{query}")).unwrap_or_default())
            .parse()
            .ok()?;
        Some(RouteMatch { index, uri, readings, ambiguity: None })
    }

    /// Returns the route that protects `/admin`, if the request is for `/index.php/admin` and the current route reaches a service
    /// with that `fastcgi.script`. Returns an error if the request cannot be passed to that route.
    pub(super) fn find_page_of_fixed_script(
        &self,
        upstreams: &Slots<Arc<Upstream>>,
    ) -> Result<Option<RouteMatch>, ProxyError> {
        let protected_page = || {
            let (path, (route, _)) = (normalize(self.target.path()).ok()?.text, self.passed.last()?);
            let (script, page) = path.split_once(".php/")?;
            let (directory, stem) = script.rsplit_once('/')?;
            let (name, page) = (format!("/{stem}.php"), format!("{directory}/{page}"));
            let index = self.find_route(&page).filter(|index| self.adds_protection(*index))?;
            let other = &*self.routing.routes[index];
            let runs_script = |service: &Arc<Upstream>| {
                service
                    .transport
                    .fastcgi
                    .as_ref()
                    .and_then(|own| own.script.as_ref())
                    .is_some_and(|script| script.ends_with(&name))
                    && (blocks_page(other) || other.action.sends_to(service, upstreams))
            };
            route.action.sends_to_any(runs_script, upstreams).then_some((
                index,
                page,
                other.matches.is_internal(),
            ))
        };
        match protected_page() {
            None => Ok(None),
            Some((index, page, is_internal)) => {
                self.redirect_to(index, page).filter(|_| !is_internal).map(Some).ok_or(ProxyError::NoRoute)
            }
        }
    }
}

/// Returns whether a route blocks a page of an application. Regular expressions usually hide kinds of files instead, whose names
/// are harmless behind a script.
fn blocks_page(route: &CompiledRoute) -> bool {
    route.is_refusal && !matches!(route.matches.path, PathPattern::Regex(_))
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
        let protecting = names.iter(usage).find_map(|(name, kind)| {
            let find = |path: &str, kind| {
                self.find_route(path).filter(|index| self.takes_over(*index, kind, usage, name))
            };
            let beside =
                find(&client_path(name), kind).map(|index| (index, kind, client_path(&names.canonical)));
            // The same files may also be mounted without a prefix.
            beside.or_else(|| {
                Some((
                    (outer != inner).then(|| find(name, NameKind::Related))??,
                    kind,
                    names.canonical.clone(),
                ))
            })
        });
        let Some((index, kind, path)) = protecting else { return true };
        // A client must not reach an internal route by appending something to its path.
        let is_hidden = kind == NameKind::Stem && self.routing.routes[index].matches.is_internal();
        if usage != Usage::ErrorPage && !is_hidden {
            self.redirect.replace(self.redirect_to(index, path));
        }
        false
    }
}

//! Finds the route that protects a file under another name than the client has used, such as `/tools/index.php` for `/tools/`.

use std::{cell::RefCell, sync::Arc};

use gogate_config::{
    document::{Files, PathPattern},
    named_parts::DEFAULT_PART,
};
use gogate_http::{
    head::path::{interpretations_of, normalize},
    worker::error::ProxyError,
};
use http::{HeaderMap, Uri, header::LOCATION, request::Parts};

use crate::{
    exchange::{
        lookup::find_route::{RouteMatch, Target, request_host},
        routed::RoutedRequest,
    },
    files::names::{FileGuard, NameKind, OtherNames, Usage, fallback_of},
    routing::{
        action::{Action, CompiledRoute},
        compiled_document::Routing,
        listener_routes::ListenerRoutes,
        mounts::below,
        route_match::{LookupResult, MatchRequest},
        view::View,
    },
    shared::Slots,
    upstream::plan::Upstream,
};

/// The routes that one request has passed, and the route that it must pass next.
pub(in crate::exchange) struct ResourceProtection<'a> {
    routing: &'a Routing,
    upstreams: &'a Slots<Arc<Upstream>>,
    routes: &'a ListenerRoutes,
    /// The request before any route has changed it.
    pub(in crate::exchange) head: Parts,
    /// The routes so far, each with the names of its protections. The current route is the last.
    passed: Vec<(&'a CompiledRoute, &'a [String])>,
    /// The target with which the request has entered the current route.
    pub(in crate::exchange) target: Uri,
    /// The prefix of the current route's mount, or `None` if the route changes paths in another way.
    prefix: Option<&'a str>,
    redirect: RefCell<Option<RouteMatch>>,
}

/// Returns whether `route` is internal, and accepts redirects from the routes of `part`.
pub(in crate::exchange) fn may_enter_internal_route(part: &str, route: &CompiledRoute) -> bool {
    route
        .matches
        .redirects
        .as_ref()
        .is_some_and(|own| own.is_internal && (own.part == part || part == DEFAULT_PART))
}

/// Returns the prefixes that remain of two paths without their common last segments. A policy has replaced the first with the second.
pub(in crate::exchange) fn differing_prefixes<'p>(
    requested: &'p str,
    rewritten: &'p str,
) -> (&'p str, &'p str) {
    let (mut outer, mut inner) = (requested.trim_end_matches('/'), rewritten.trim_end_matches('/'));
    while let Some((one, other)) =
        outer.rsplit_once('/').zip(inner.rsplit_once('/')).filter(|(one, other)| one.1 == other.1)
    {
        (outer, inner) = (one.0, other.0);
    }
    (outer, inner)
}

/// Returns a normalized path as a script interprets it. `PATH_INFO` is decoded, so `%2F` separates segments there.
fn with_decoded_slashes(path: &str) -> String {
    let decoded = path.replace("%2F", "/");
    normalize(&decoded).map_or_else(|_| decoded.clone(), |path| path.text.into_owned())
}

impl<'a> ResourceProtection<'a> {
    pub(in crate::exchange) fn new(view: &'a View, routes: &'a ListenerRoutes, head: Parts) -> Self {
        Self {
            routing: &view.table.routing,
            upstreams: &view.table.upstreams,
            prefix: None,
            routes,
            head,
            passed: Vec::new(),
            target: Uri::default(),
            redirect: RefCell::new(None),
        }
    }

    pub(in crate::exchange) fn enter(&mut self, request: &RoutedRequest<'a>) {
        self.passed.push((request.route, request.policies.map_or(&[], |policies| &policies.protections)));
        self.target = request.uri.clone();
        self.prefix = request.policies.map_or(Some(""), |policies| policies.mount_prefix());
    }

    pub(in crate::exchange) fn was_redirected(&self) -> bool {
        self.passed.len() > 1
    }

    /// Returns whether the current route may use its cache. That requires that a client could have requested the current target
    /// directly: each earlier route has only followed its own redirect, and has no protection that the current route lacks.
    pub(in crate::exchange) fn allows_cache(&self) -> bool {
        self.passed.split_last().is_some_and(|((_, current), earlier)| {
            earlier.iter().all(|(route, protections)| {
                route.matches.follows_own_redirect() && protections.iter().all(|name| current.contains(name))
            })
        })
    }

    /// Selects the route for the `Location` of the current route's own redirect. Internal routes are out of reach, because the client
    /// can influence that path.
    pub(in crate::exchange) fn follow(&self, response: &HeaderMap) -> Result<(), ProxyError> {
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

    pub(in crate::exchange) fn take_redirect(&self) -> Option<RouteMatch> {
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
    fn has_further_protection(&self, index: usize) -> bool {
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
        protects && self.passed.iter().all(|(route, _)| route.name != other.name)
    }

    /// Returns whether the request must also pass the route with this index. If that route covers the requested path too, the
    /// current route is a deliberate exception, such as a public login page.
    fn adds_protection(&self, index: usize) -> bool {
        self.has_further_protection(index) && !self.routing.routes[index].covers_path(self.target.path())
    }

    /// Returns whether the current route has a regular expression that is not meant for scripts. An expression for style sheets
    /// also matches `/report.php/a.css`, but makes no exception for that script.
    fn matches_script_by_accident(&self, (name, kind): (&str, NameKind), usage: Usage) -> bool {
        let Some(PathPattern::Regex(text)) = self.passed.last().map(|(route, _)| &route.matches.path) else {
            return false;
        };
        // An expression that begins with a path, such as `/hook/[0-9]+`, names public pages of the front controller.
        let selects_by_ending =
            text.trim_start_matches("(?i)").trim_start_matches(['^', '/']).starts_with('.');
        name.as_bytes().ends_with(b".php")
            && !text.contains("php")
            && (kind == NameKind::Stem || (usage == Usage::Fallback && selects_by_ending))
    }

    /// Returns whether a route reaches a service whose `fastcgi.script` ends with `name`.
    fn runs_fixed_script(&self, route: &CompiledRoute, name: &str) -> bool {
        let has_script = |service: &Arc<Upstream>| {
            service
                .transport
                .fastcgi
                .as_ref()
                .and_then(|own| own.script.as_ref())
                .is_some_and(|script| script.ends_with(name))
        };
        route.action.sends_to_any(has_script, self.upstreams)
    }

    /// Returns the index of the route that must handle the request, because it protects `path`. That path is the URL of one `name`
    /// of a file among the `files` of a mount.
    fn find_protection(
        &self,
        files: &Files,
        path: &str,
        (name, kind): (&str, NameKind),
        usage: Usage,
    ) -> Option<usize> {
        let page = (kind == NameKind::Page).then(|| with_decoded_slashes(path));
        let path = page.as_deref().unwrap_or(path);
        let index = self.find_route(path)?;
        let other = &*self.routing.routes[index];
        let has_same_files = other.files().is_some_and(|own| own.source == files.source);
        let means_this_file = match kind {
            NameKind::File | NameKind::Stem => true,
            NameKind::Spelling => other.is_refusal || other.files().is_some(),
            NameKind::Page => {
                has_same_files || blocks_page(other, path) || self.runs_fixed_script(other, ".php")
            }
            NameKind::Related => {
                has_same_files
                    || (other.is_refusal
                        && name != "/"
                        && matches!(other.matches.path, PathPattern::Exact(_)))
            }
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
        // The limits of a script also hold for the paths behind it. Those of the front controller are not meant for all of its pages.
        let has_limits = kind == NameKind::Stem
            && has_same_files
            && other.is_for_one_script()
            && fallback_of(files) != Some(name)
            && self.routes.policies(index).is_some()
            && !self.was_redirected();
        let protects = || match self.matches_script_by_accident((name, kind), usage) {
            true => self.has_further_protection(index),
            false => self.adds_protection(index),
        };
        (has_limits || (means_this_file && applies && protects())).then_some(index)
    }

    /// Returns the route that protects the file in another mount of the host, and the file's path there.
    fn find_protection_elsewhere(
        &self,
        rewritten: &str,
        names: &OtherNames,
        usage: Usage,
    ) -> Option<(usize, String)> {
        let ((route, protections), mounts) = (self.passed.last()?, &self.routes.mounts);
        let (matches, files, prefix) = (&route.matches, route.files()?, self.prefix);
        if matches.is_internal()
            || !mounts.has_others(&matches.host, protections.is_empty() && prefix.is_some())
        {
            return None;
        }
        // The top is the directory or file that the route's own settings name, whereas the client chooses the rest of the path.
        let (removed, inserted) =
            prefix.map_or_else(|| differing_prefixes(self.target.path(), rewritten), |prefix| (prefix, ""));
        let matched = match &matches.path {
            PathPattern::Exact(path) | PathPattern::Prefix(path) => path.strip_prefix(removed),
            PathPattern::Any | PathPattern::Regex(_) => None,
        };
        let top = Some([inserted, matched.unwrap_or_default()].concat()).filter(|top| !top.is_empty());
        let is_script = files.php.is_some() && names.canonical.contains(".php");
        let page = (is_script && usage == Usage::Fallback).then_some((
            (rewritten, NameKind::Page),
            Usage::Requested,
            rewritten,
        ));
        mounts.others(&matches.host, &files.source, prefix, &names.canonical).iter().find_map(|mount| {
            names.iter(usage).map(|name| (name, usage, &*names.canonical)).chain(page).find_map(
                |(name, usage, target)| {
                    let path = mount.path_of(name.0)?;
                    let routes = mount
                        .routes
                        .iter()
                        .map(|index| &*self.routing.routes[*index])
                        .filter(|own| own.covers_path(&path));
                    // A mount without `php` blocks scripts only to hide their source.
                    let mounted = routes
                        .filter_map(CompiledRoute::files)
                        .find(|own| !is_script || own.php.is_some())?;
                    let index = self.find_protection(mounted, &path, name, usage)?;
                    let other = &*self.routing.routes[index];
                    // A route that publishes nothing but a protected directory does so on purpose.
                    let is_deliberate = mount
                        .path_of(top.as_deref().unwrap_or("/"))
                        .is_some_and(|top| other.covers_path(&top));
                    let concerns_mount = other.is_refusal || other.files().is_some();
                    (concerns_mount && !is_deliberate).then_some((index, mount.path_of(target)?))
                },
            )
        })
    }

    fn redirect_to(&self, index: usize, path: String) -> Option<RouteMatch> {
        let readings = interpretations_of(&path, true).ok()?;
        let uri = (path + &self.target.query().map(|query| format!("?{query}")).unwrap_or_default())
            .parse()
            .ok()?;
        Some(RouteMatch { index, uri, readings, ambiguity: None })
    }

    /// Returns whether the route with this index publishes `service` under `prefix`.
    fn publishes_service(&self, index: usize, service: usize, prefix: &str) -> bool {
        self.routing.routes[index].action.services().any(|own| own == service)
            && self.routes.policies(index).map_or(Some(""), |policies| policies.mount_prefix())
                == Some(prefix)
    }

    /// Returns the index of the route that protects the requested page under another prefix of `service`, and the request's path
    /// under that prefix. Returns `None` if the service has no `fastcgi.script`.
    fn find_page_under_other_prefix(&self, service: usize) -> Option<(usize, String)> {
        let (route, protections) = *self.passed.last().filter(|(route, _)| !route.matches.is_internal())?;
        let script = self.upstreams[service].transport.fastcgi.as_ref()?.script.as_deref()?;
        let (prefix, path) = (self.prefix?, normalize(self.target.path()).ok()?.text);
        let (prefix, rest) = below(&path, prefix).map_or(("", &*path), |rest| (prefix, rest));
        let rest = if rest.is_empty() { "/" } else { rest };
        let decoded = with_decoded_slashes(rest);
        let page = match below(&decoded, &script[script.rfind('/')?..]) {
            Some("") => "/",
            Some(page) => page,
            None => decoded.as_str(),
        };
        // `top` is the part of the page's path that the route's `match` names. The operator has published that part
        // deliberately, whereas the client chooses the rest of the path.
        let top = match &route.matches.path {
            PathPattern::Exact(own) | PathPattern::Prefix(own) => below(own, prefix),
            // An expression that selects pages for a protection of their own names all of these pages.
            PathPattern::Regex(_) if !protections.is_empty() && !route.covers_path(&format!("{prefix}/")) => {
                return None;
            }
            PathPattern::Any | PathPattern::Regex(_) => None,
        };
        let top = top.filter(|top| !top.is_empty()).unwrap_or("/");
        self.routes.service_prefixes.of_service(service).filter(|other| *other != prefix).find_map(|other| {
            let url = [other, page].concat();
            let index = self.find_route(&url).filter(|index| self.adds_protection(*index))?;
            let protecting = &*self.routing.routes[index];
            // A fixed response names no service, so it belongs to the application that has the start page of its prefix.
            let owner =
                if blocks_page(protecting, &url) { self.find_route(&format!("{other}/"))? } else { index };
            let is_deliberate = protecting.covers_path(&[other, top].concat());
            (self.publishes_service(owner, service, other) && !is_deliberate)
                .then(|| (index, [other, rest].concat()))
        })
    }

    /// Returns the route that protects `/admin`, if the current route reaches a service with a `fastcgi.script`, and the request is
    /// for `/index.php/admin` or for `/admin` below another prefix. Returns an error if the request cannot be passed to that route.
    pub(in crate::exchange) fn find_page_of_fixed_script(&self) -> Result<Option<RouteMatch>, ProxyError> {
        let protected_page = || {
            let (path, (route, _)) = (normalize(self.target.path()).ok()?.text, self.passed.last()?);
            let decoded = path.contains(".php").then(|| with_decoded_slashes(&path))?;
            let (script, page) = decoded.split_once(".php/")?;
            let (directory, stem) = script.rsplit_once('/')?;
            let (name, page) = (format!("/{stem}.php"), format!("{directory}/{page}"));
            let index = self.find_route(&page).filter(|index| self.adds_protection(*index))?;
            let other = &*self.routing.routes[index];
            let is_same_application = self.runs_fixed_script(other, &name)
                || other.files().is_some_and(|files| files.php.is_some());
            (self.runs_fixed_script(route, &name) && (is_same_application || blocks_page(other, &page)))
                .then_some((index, path.to_string()))
        };
        // The route has not chosen among its services yet, so the page must be public in all of them.
        let under_other_prefix = || {
            self.passed
                .last()?
                .0
                .action
                .services()
                .find_map(|service| self.find_page_under_other_prefix(service))
        };
        match protected_page().or_else(under_other_prefix) {
            None => Ok(None),
            Some((index, path)) => {
                let is_internal = self.routing.routes[index].matches.is_internal();
                self.redirect_to(index, path).filter(|_| !is_internal).map(Some).ok_or(ProxyError::NoRoute)
            }
        }
    }
}

/// Returns whether a route that matches `page` blocks that page of an application. A regular expression that depends on a dot hides
/// a kind of file instead, whose name is harmless behind a script.
fn blocks_page(route: &CompiledRoute, page: &str) -> bool {
    route.is_refusal
        && (!matches!(route.matches.path, PathPattern::Regex(_))
            || route.covers_path(page.split('.').next().unwrap_or(page)))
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
        // Routing has already examined the name that the client has used.
        let beside = names.iter(usage).filter(|(name, _)| *name != rewritten).find_map(|(name, kind)| {
            let index = self.find_protection(
                self.passed.last()?.0.files()?,
                &client_path(name),
                (name, kind),
                usage,
            )?;
            Some(((index, client_path(&names.canonical)), kind == NameKind::File))
        });
        let protecting =
            beside.or_else(|| Some((self.find_protection_elsewhere(rewritten, names, usage)?, false)));
        let Some(((index, path), may_be_internal)) = protecting else { return true };
        // A client must not reach an internal route by adding something to its path.
        let is_hidden = !may_be_internal && self.routing.routes[index].matches.is_internal();
        if usage != Usage::ErrorPage && !is_hidden {
            self.redirect.replace(self.redirect_to(index, path));
        }
        false
    }
}

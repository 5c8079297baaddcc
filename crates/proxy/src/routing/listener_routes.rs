//! The routes of one listener and their policies on that listener.
//!
//! Both are stored together, so that a route is never served with the policies of another listener.

use std::sync::Arc;

use gogate_config::document::HostPattern;
use gogate_http::head::origin::{headers_listed_in_preflight, headers_needing_preflight};
use http::{HeaderMap, HeaderValue};

use crate::{
    auth::oidc::LoginEndpoints,
    policy::RoutePolicies,
    routing::{
        action::CompiledRoute,
        mounts::{Mounts, ServicePrefixes},
        route_match::{LookupResult, MatchRequest, PreflightHeaders, RouteIndex},
    },
    shared::Slots,
};

#[derive(Debug, Clone, Default)]
pub(crate) struct ListenerRoutes {
    pub(crate) index: RouteIndex,
    /// The policies by route index. A route without policies has none, so that its requests skip the pipeline.
    policies: Slots<Arc<RoutePolicies>>,
    /// Whether a CORS preflight, which carries no header values, may match a different route than the request
    /// that follows it.
    pub(crate) has_uncertain_preflights: bool,
    pub(crate) login: Arc<LoginEndpoints>,
    /// Whether a route depends on cookies or excludes headers. A CORS preflight is routed as if it had neither.
    has_unannounced_conditions: bool,
    counts: RouteCounts,
    pub(crate) mounts: Mounts,
    pub(crate) service_prefixes: ServicePrefixes,
    /// Whether a route with an `oidc` policy was added or removed since `login` was built.
    is_login_outdated: bool,
}

/// The numbers of routes with the properties that affect the requests of other routes.
#[derive(Debug, Clone, Default)]
struct RouteCounts {
    protected: isize,
    with_cors: isize,
    with_headers: isize,
    with_unannounced_conditions: isize,
}

impl ListenerRoutes {
    /// Records the policies of a new route of this listener. Call [`Self::finish_changes`] afterwards.
    pub(crate) fn add_route(
        &mut self,
        index: usize,
        route: &CompiledRoute,
        policies: Option<Arc<RoutePolicies>>,
    ) {
        self.count(index, route, policies.as_deref(), 1);
        self.policies.set(index, policies);
    }

    /// Undoes [`Self::add_route`], and returns the route's policies.
    pub(crate) fn remove_route(&mut self, index: usize, route: &CompiledRoute) -> Option<Arc<RoutePolicies>> {
        let policies = self.policies.set(index, None);
        self.count(index, route, policies.as_deref(), -1);
        policies
    }

    fn count(
        &mut self,
        index: usize,
        route: &CompiledRoute,
        policies: Option<&RoutePolicies>,
        change: isize,
    ) {
        let matches = &route.matches;
        let is_protected = route.is_refusal
            || matches.is_internal()
            || policies.is_some_and(|own| !own.protections.is_empty());
        self.counts.protected +=
            change * isize::from(is_protected || (policies.is_some() && route.is_for_one_script()));
        if let Some(prefix) = policies.map_or(Some(""), RoutePolicies::mount_prefix).filter(|prefix| {
            route.files().is_some() && !(is_protected && route.covers_path(&format!("{prefix}/")))
        }) {
            self.mounts.update(index, route, prefix, change > 0);
        }
        if let Some(prefix) =
            policies.and_then(RoutePolicies::mount_prefix).filter(|prefix| !prefix.is_empty())
        {
            route.action.services().for_each(|service| self.service_prefixes.update(service, prefix, change));
        }
        let is_unannounced = !matches.cookies.is_empty()
            || matches.not.iter().any(|not| !not.cookies.is_empty() || !not.headers.is_empty());
        self.counts.with_cors +=
            change * isize::from(policies.is_some_and(RoutePolicies::handles_preflights));
        self.counts.with_headers += change * isize::from(!matches.headers.is_empty());
        self.counts.with_unannounced_conditions += change * isize::from(is_unannounced);
        self.is_login_outdated |= policies.is_some_and(|policies| !policies.oidc.is_empty());
    }

    /// Updates the settings that depend on all routes of the listener. `host_of` returns the host of a route by its index.
    pub(crate) fn finish_changes<'a>(&mut self, host_of: impl Fn(usize) -> &'a HostPattern) {
        let RouteCounts { with_cors, with_headers, with_unannounced_conditions, .. } = self.counts;
        self.has_unannounced_conditions = with_cors > 0 && with_unannounced_conditions > 0;
        self.has_uncertain_preflights = with_cors > 0 && with_unannounced_conditions + with_headers > 0;
        if std::mem::take(&mut self.is_login_outdated) {
            let mut login = LoginEndpoints::default();
            for (index, policies) in self.policies.indexed() {
                policies.oidc.iter().for_each(|policy| login.add(index, host_of(index), policy));
            }
            self.login = Arc::new(login);
        }
    }

    pub(crate) fn has_protected_routes(&self) -> bool {
        self.counts.protected > 0
    }

    /// Iterates over the policies of all routes that have some.
    pub(crate) fn all_policies(&self) -> impl Iterator<Item = &Arc<RoutePolicies>> {
        self.policies.iter()
    }

    /// Returns the policies of the route with this index.
    pub(crate) fn policies(&self, position: usize) -> Option<&Arc<RoutePolicies>> {
        self.policies.get(position)
    }

    /// Returns whether the route answers CORS preflights, even if it does not match `OPTIONS`.
    pub(crate) fn handles_preflights(&self, position: usize) -> bool {
        self.policies(position).is_some_and(|policies| policies.handles_preflights())
    }

    fn route_allows_origin(&self, position: usize, origin: &HeaderValue) -> bool {
        self.policies(position).is_some_and(|policies| policies.allows_origin(origin))
    }

    /// Returns the route that answers a CORS preflight, which is the route of the actual request. A preflight
    /// lists header names without values, so among the routes that match on those headers, the first that
    /// allows the origin wins.
    pub(crate) fn route_for_preflight(
        &self,
        request: &MatchRequest<'_>,
        origin: &HeaderValue,
    ) -> Option<usize> {
        let names = if self.has_uncertain_preflights {
            headers_listed_in_preflight(request.headers)
        } else {
            Vec::new()
        };
        let may_take = |position| self.route_allows_origin(position, origin);
        let (position, _) = self
            .index
            .find_by_header_names(request, PreflightHeaders { names: &names, may_take: &may_take })?;
        self.handles_preflights(position).then_some(position)
    }

    /// Returns whether caching this CORS preflight is unsafe. It is unsafe if the same request without the
    /// listed headers would match a route that disallows the origin, because the browser would reuse the
    /// cached approval.
    pub(crate) fn preflight_depends_on_header_names(
        &self,
        request: &MatchRequest<'_>,
        origin: &HeaderValue,
    ) -> bool {
        matches!(self.index.find(request), LookupResult::Route(other) if !self.route_allows_origin(other, origin))
    }

    /// Returns whether the route at `position` disallows the request's `Origin`, while a different route may
    /// have approved the request's CORS preflight.
    pub(crate) fn preflight_may_have_matched_other_route(
        &self,
        position: usize,
        request: &MatchRequest<'_>,
        origin: &HeaderValue,
    ) -> bool {
        if self.route_allows_origin(position, origin) {
            return false;
        }
        let may_take = |position| self.handles_preflights(position);
        let names = headers_needing_preflight(request.headers);
        let matches_other_route = |request: &MatchRequest<'_>| {
            let found = self
                .index
                .find_by_header_names(request, PreflightHeaders { names: &names, may_take: &may_take });
            found.is_some_and(|(other, is_by_name)| {
                self.handles_preflights(other) && (is_by_name || other != position)
            })
        };
        matches_other_route(request)
            || self.has_unannounced_conditions
                && matches_other_route(&MatchRequest { headers: &HeaderMap::new(), ..*request })
    }
}

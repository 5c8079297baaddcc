//! The routes of one listener and their policies on that listener.
//!
//! Both are stored together, so that a route is never served with the policies of another listener.

use std::sync::Arc;

use gogate_config::document::{Match, Route};
use gogate_http::head::origin::{headers_listed_in_preflight, headers_needing_preflight};
use http::{HeaderMap, HeaderValue};

use crate::{
    policy::{Compiler, RoutePolicies, oidc::LoginEndpoints},
    routing::route_match::{LookupResult, MatchRequest, PreflightHeaders, RouteIndex},
};

#[derive(Debug)]
pub(crate) struct ListenerRoutes {
    pub(crate) index: Arc<RouteIndex>,
    /// The policies by route index. A route without policies has `None`, so that its requests skip the
    /// pipeline.
    policies: Box<[Option<Arc<RoutePolicies>>]>,
    /// Whether a CORS preflight, which carries no header values, may match a different route than the request
    /// that follows it.
    pub(crate) has_uncertain_preflights: bool,
    pub(crate) login: LoginEndpoints,
    /// Whether a route depends on cookies or excludes headers. A CORS preflight is routed as if it had neither.
    has_unannounced_conditions: bool,
}

impl ListenerRoutes {
    /// Compiles the policies of the routes on `listener`, including those `inherited` from it. `index` must
    /// contain the same routes.
    pub(crate) fn new<'a>(
        listener: &str,
        inherited: &'a [String],
        routes: &'a [Route],
        index: Arc<RouteIndex>,
        compiler: &mut Compiler<'a>,
    ) -> Self {
        let compile = |route: &'a Route| route.is_on(listener).then(|| compiler.compile(route, inherited))?;
        let policies: Box<[_]> = routes.iter().map(compile).collect();
        let has_cors = policies.iter().flatten().any(|policies| policies.handles_preflights());
        let any_route = |test: fn(&Match) -> bool| {
            has_cors && routes.iter().any(|route| route.is_on(listener) && test(&route.matches))
        };
        let has_unannounced_conditions = any_route(|matches| {
            !matches.cookies.is_empty()
                || matches.not.iter().any(|not| !not.cookies.is_empty() || !not.headers.is_empty())
        });
        let has_uncertain_preflights =
            has_unannounced_conditions || any_route(|matches| !matches.headers.is_empty());
        let mut login = LoginEndpoints::default();
        for (route, policies) in routes.iter().zip(&policies) {
            policies
                .iter()
                .flat_map(|policies| &policies.oidc)
                .for_each(|policy| login.add(&route.matches.host, policy));
        }
        Self { index, policies, has_uncertain_preflights, login, has_unannounced_conditions }
    }

    /// Returns the policies of the route at this position in the document.
    pub(crate) fn policies(&self, position: usize) -> Option<&Arc<RoutePolicies>> {
        self.policies[position].as_ref()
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

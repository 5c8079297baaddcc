//! The routes of one listener, with the policies that they have there.
//!
//! Invariant: whoever finds a route finds its policies in the same place, so that no listener serves a route with another
//! one's. Neighbours: `table` compiles one for each listener, `find_route` asks.

use std::sync::Arc;

use http::HeaderValue;

use crate::{
    config::document::Route,
    proxy::{
        head::origin::{announced_before, announced_by_preflight},
        policy::{Compiler, RoutePolicies},
        routing::route_match::{Announced, Asked, Found, RouteIndex},
    },
};

#[derive(Debug)]
pub(crate) struct ListenerRoutes {
    pub(crate) index: Arc<RouteIndex>,
    /// By the route's place in the document. None costs a request nothing.
    policies: Box<[Option<Arc<RoutePolicies>>]>,
    /// Whether a preflight may be handled by another route than the one that its request takes.
    pub(crate) has_uncertain_preflights: bool,
}

// === impl ListenerRoutes ===

impl ListenerRoutes {
    /// `index` has those of `routes` that are on the listener, which has this name and the policies `inherited`.
    pub(crate) fn new<'a>(
        listener: &str,
        inherited: &'a [String],
        routes: &'a [Route],
        index: Arc<RouteIndex>,
        compiler: &mut Compiler<'a>,
    ) -> Self {
        let compile = |route: &'a Route| route.is_on(listener).then(|| compiler.compile(route, inherited))?;
        let policies: Box<[_]> = routes.iter().map(compile).collect();
        let has_uncertain_preflights =
            policies.iter().flatten().any(|policies| policies.handles_preflights())
                && routes.iter().any(|route| route.is_on(listener) && !route.matches.headers.is_empty());
        Self { index, policies, has_uncertain_preflights }
    }

    /// Those of the route at this place in the document.
    pub(crate) fn policies(&self, place: usize) -> Option<&Arc<RoutePolicies>> {
        self.policies[place].as_ref()
    }

    /// Whether a route takes the preflights of its requests, whatever methods it is for.
    pub(crate) fn handles_preflights(&self, place: usize) -> bool {
        self.policies(place).is_some_and(|policies| policies.handles_preflights())
    }

    fn allows(&self, place: usize, origin: &HeaderValue) -> bool {
        self.policies(place).is_some_and(|policies| policies.allows_origin(origin))
    }

    /// The route that responds to a preflight: the one that takes the request which it asks about. It names that request's
    /// fields and not their values, so of the routes that match by these, it is the first that allows the origin.
    pub(crate) fn of_preflight(&self, asked: &Asked<'_>, origin: &HeaderValue) -> Option<usize> {
        let names =
            if self.has_uncertain_preflights { announced_by_preflight(asked.headers) } else { Vec::new() };
        let may_take = |place| self.allows(place, origin);
        let (place, _) = self.index.find_by_names(asked, Announced { names: &names, may_take: &may_take })?;
        self.handles_preflights(place).then_some(place)
    }

    /// Whether the request that a preflight asks about would, without the fields that it names, take a route that does not
    /// allow its origin. A browser that keeps the response would send that request without asking again.
    pub(crate) fn depends_on_names(&self, asked: &Asked<'_>, origin: &HeaderValue) -> bool {
        matches!(self.index.find(asked), Found::Route(other) if !self.allows(other, origin))
    }

    /// Whether the route at `place` does not allow the origin of a request, and another route may have told the browser
    /// that it does.
    pub(crate) fn was_promised_in_error(
        &self,
        place: usize,
        asked: &Asked<'_>,
        origin: &HeaderValue,
    ) -> bool {
        if self.allows(place, origin) {
            return false;
        }
        let may_take = |place| self.handles_preflights(place);
        let found = self
            .index
            .find_by_names(asked, Announced { names: &announced_before(asked.headers), may_take: &may_take });
        found.is_some_and(|(other, is_by_name)| {
            self.handles_preflights(other) && (is_by_name || other != place)
        })
    }
}

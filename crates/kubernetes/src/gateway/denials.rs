//! Describes the requests of a protected rule that cannot be served, which must not reach a rule with less protection.

use gogate_config::{path_regex, spec::RouteSpec};

use super::{
    blocks::BlockedPaths,
    matches::{beginning_of, overlap, specificity_of},
    precedence::PathRank,
};
use crate::part::{Tier, names::derived_name, values::fixed_response};

/// The requests that a protected match might have received at one listener and host.
pub(super) struct Denial {
    /// The route that responds with 500 to all these requests.
    pub response: RouteSpec,
    /// The rank of the protected match.
    rank: PathRank,
    /// The path of each request begins with one of these texts.
    beginnings: Vec<String>,
    /// Whether every request whose path has one of the `beginnings` is denied.
    is_unconditional: bool,
    pub cause: DenialCause,
    /// The host name of the listener that does not serve the rule.
    pub listener_hostname: String,
    /// Is `None` if the denial is for rules with policies.
    pub blocked: Option<BlockedPaths>,
}

/// The reason why a protected rule is not served.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum DenialCause {
    /// The rule is invalid, or its route is too large.
    Route,
    /// The route's listener is not served. If that listener worked, no other listener would receive the denied requests.
    ListenerOutage,
    /// The route's listener could not serve the route even if it worked, so the requests belong to another listener.
    UnusableListener,
    /// The listener works, but a limit keeps the route's namespace from it.
    Detached,
    /// The route's listener is not served, and a wider listener serves the route under its own host name. Only the routes that name the
    /// absent listener's host precede it there.
    WiderHost,
    /// Like `WiderHost`, but the routes that name the host would precede the route on its own listener too. Only those that are not members
    /// of that listener are therefore denied.
    WiderHostBehindNamedRoutes,
}

impl DenialCause {
    /// Returns whether the route would be served if its listener worked and no limit kept its namespace out.
    pub fn is_temporary(self) -> bool {
        !matches!(self, Self::Route | Self::UnusableListener)
    }
}

/// Returns a route that responds with 500 to the requests of `route`.
pub(super) fn denying(route: &RouteSpec) -> RouteSpec {
    let name = route.name.as_deref().map(|name| derived_name(name, "denied"));
    RouteSpec {
        name,
        listeners: route.listeners.clone(),
        r#match: route.r#match.clone(),
        ..fixed_response(500)
    }
}

pub(super) fn listener_of(route: &RouteSpec) -> &str {
    route.listeners.first().map_or("", String::as_str)
}

pub(super) fn host_of(route: &RouteSpec) -> &str {
    route.r#match.as_ref().and_then(|own| own.host.as_deref()).unwrap_or_default()
}

impl Denial {
    pub fn new(response: RouteSpec, rank: PathRank) -> Self {
        let conditions = response.r#match.clone().unwrap_or_default();
        let regex = conditions.path_regex.as_deref();
        let texts = regex
            .filter(|regex| path_regex::is_grouped(regex))
            .and_then(|regex| path_regex::texts(regex.strip_suffix(".*")?));
        Self {
            is_unconditional: texts.is_some() && specificity_of(&conditions) == [0; 3],
            beginnings: (texts.or_else(|| regex.map(path_regex::beginnings)))
                .unwrap_or_else(|| vec![beginning_of(&conditions)]),
            response,
            rank,
            cause: DenialCause::Route,
            listener_hostname: String::new(),
            blocked: None,
        }
    }

    /// Returns whether a route may receive some of the denied requests. `beginning` is that of the route.
    pub fn reaches(&self, route: &RouteSpec, beginning: &str) -> bool {
        let precedes_rule = route.r#match.as_ref().is_some_and(|own| match self.rank {
            PathRank::Exact => false,
            PathRank::Regex => own.path.is_some(),
            PathRank::Prefix(length) => {
                own.path.is_some() || own.path_prefix.as_ref().is_some_and(|own| own.len() > length)
            }
        });
        let [tier, denied_tier] = [route, &self.response].map(|own| own.r#match.as_ref().map(Tier::of));
        !(precedes_rule && tier >= denied_tier && host_of(route) == host_of(&self.response))
            && self.beginnings.iter().any(|own| overlap(own, beginning))
    }

    pub fn covers(&self, route: &RouteSpec, beginning: &str) -> bool {
        self.is_unconditional
            && host_of(route) == host_of(&self.response)
            && self.beginnings.iter().any(|own| beginning.starts_with(own))
    }
}

//! A route as requests use it: what it does with them, compiled.
//!
//! Job: [`CompiledRoute`] and how it is made of the document's route. Invariant: what counts requests of the node,
//! such as a split's turns, goes on from the table before where the document did not change it. Neighbours: `table`
//! compiles all routes, `exchange` does what they say.

use std::{collections::HashMap, sync::Arc, time::Duration};

use http::HeaderName;

use crate::{
    config::document::{self, Retries, Route},
    proxy::routing::{fixed::FixedResponse, split::Turns},
};

/// A route as requests use it.
#[derive(Debug)]
pub(crate) struct CompiledRoute {
    pub(crate) name: Arc<str>,
    pub(crate) action: Action,
    pub(crate) mirror: Option<Mirror>,
    /// The place in [`Routing::counted`](crate::proxy::routing::table::Routing::counted) of requests whose service is
    /// not chosen yet.
    pub(crate) counted: usize,
    /// It is not simply on all of them.
    pub(crate) names_listeners: bool,
    pub(crate) allow_encoded_slash: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) retries: Option<Retries>,
    /// Fields in which its services are told who it is, by whichever route.
    pub(crate) reserved_fields: Arc<[HeaderName]>,
}

/// What a route does with a request.
#[derive(Debug)]
pub(crate) enum Action {
    Send(Branch),
    Split(Split),
    Respond(FixedResponse),
}

/// A way to a service.
#[derive(Debug)]
pub(crate) struct Branch {
    /// Its place in the table's upstreams.
    pub(crate) upstream: usize,
    /// Its place in [`Routing::counted`](crate::proxy::routing::table::Routing::counted).
    pub(crate) counted: usize,
}

/// Several ways, in turns.
#[derive(Debug)]
pub(crate) struct Split {
    pub(crate) turns: Arc<Turns>,
    /// By the turns' shares.
    pub(crate) branches: Box<[Branch]>,
}

/// Copies of some requests.
#[derive(Debug)]
pub(crate) struct Mirror {
    /// Share 0 is copied.
    pub(crate) turns: Arc<Turns>,
    pub(crate) upstream: usize,
    /// Whether copies have the client's credentials.
    pub(crate) credentials: bool,
}

/// The turns of a route in the table before.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PreviousTurns<'a> {
    pub(crate) split: Option<&'a Arc<Turns>>,
    pub(crate) mirror: Option<&'a Arc<Turns>>,
}

/// Compiles routes one after the other.
pub(crate) struct RouteCompiler<'a> {
    pub(crate) services: &'a HashMap<Arc<str>, usize>,
    /// By route.
    pub(crate) previous: HashMap<&'a str, PreviousTurns<'a>>,
    pub(crate) counted: Vec<(Arc<str>, Arc<str>)>,
}

// === impl RouteCompiler ===

impl RouteCompiler<'_> {
    pub(crate) fn compile(&mut self, route: &Route) -> CompiledRoute {
        let name: Arc<str> = route.name.as_str().into();
        let previous = self.previous.get(&*name).copied().unwrap_or_default();
        let counted = self.counted.len();
        let action = match &route.action {
            document::Action::Service(service) => Action::Send(self.branch(&name, service)),
            document::Action::Split(shares) => {
                self.count(&name, "".into());
                let weights =
                    shares.iter().map(|share| (self.service(&share.service).0, share.weight)).collect();
                let branches = shares.iter().map(|share| self.branch(&name, &share.service)).collect();
                Action::Split(Split { turns: Turns::new(weights, previous.split), branches })
            }
            document::Action::Redirect(redirect) => {
                self.count(&name, "".into());
                Action::Respond(FixedResponse::redirect(redirect))
            }
            document::Action::Respond(respond) => {
                self.count(&name, "".into());
                Action::Respond(FixedResponse::respond(respond))
            }
            document::Action::Unavailable => {
                self.count(&name, "".into());
                Action::Respond(FixedResponse::Unavailable)
            }
        };
        let mirror = route.mirror.as_ref().filter(|mirror| mirror.percent > 0).map(|mirror| {
            let (service, upstream) = self.service(&mirror.service);
            let shares = vec![(service, mirror.percent), ("".into(), 100_u32.saturating_sub(mirror.percent))];
            let turns = Turns::new(shares, previous.mirror);
            Mirror { turns, upstream, credentials: mirror.credentials }
        });
        CompiledRoute {
            name,
            action,
            mirror,
            counted,
            names_listeners: !route.listeners.is_empty(),
            allow_encoded_slash: route.allow_encoded_slash,
            timeout: route.timeout,
            retries: route.retries.clone(),
            reserved_fields: Arc::clone(&route.reserved_fields),
        }
    }

    fn branch(&mut self, route: &Arc<str>, service: &str) -> Branch {
        let (service, upstream) = self.service(service);
        Branch { upstream, counted: self.count(route, service) }
    }

    fn count(&mut self, route: &Arc<str>, service: Arc<str>) -> usize {
        self.counted.push((Arc::clone(route), service));
        self.counted.len() - 1
    }

    fn service(&self, name: &str) -> (Arc<str>, usize) {
        let known = self.services.get_key_value(name);
        let (name, upstream) = known.expect("compile gave every routed service an upstream");
        (Arc::clone(name), *upstream)
    }
}

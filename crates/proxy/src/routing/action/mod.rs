//! Compiles routes and their actions.
//!
//! Each action is a module here and an arm in [`RouteCompiler::compile`]. An action that needs no service implements
//! [`LocalAction`]. The counters of splits and mirrors are carried over from the previous table.

pub(crate) mod canary;
pub(crate) mod local;
pub(crate) mod models;
mod redirect;
mod respond;
pub(crate) mod service;
pub(crate) mod split;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use gogate_config::{
    document::{self, Match, PathPattern, Policy, Retries, Route, Share, ShareTarget},
    path_regex::Automaton,
};
use http::{HeaderName, StatusCode};

use self::{
    canary::CanarySplit,
    local::LocalAction,
    models::ModelRoute,
    service::ServiceTarget,
    split::{Branch, Split},
};
use crate::{
    files::route::FileRoute,
    policy::ShareEdits,
    routing::weighted_round_robin::WeightedRoundRobin,
    shared::{NameMap, Slots},
    upstream::plan::Upstream,
};

#[derive(Debug)]
pub struct CompiledRoute {
    pub name: Arc<str>,
    /// The name in the document, which the copies of a route for its listed hosts share.
    pub(crate) written_name: Arc<str>,
    pub(crate) action: Action,
    pub(crate) mirrors: Box<[Mirror]>,
    /// The index into the per-route metrics under which a request is counted until a service has been
    /// selected.
    pub(crate) counted: usize,
    /// The indexes of all the route's request metrics.
    pub(crate) all_counted: Box<[usize]>,
    /// The listeners that the route names. If there are none, the route applies on every HTTP listener.
    pub(crate) listeners: Box<[String]>,
    /// The conditions, from which the index of the route's host is rebuilt when another route of that host changes.
    pub(crate) matches: Match,
    /// The route's `path_regex` alone, which is compiled on first use.
    path_automaton: OnceLock<Option<Arc<Automaton>>>,
    /// Whether the route refuses every request, on purpose or because it cannot run on this node.
    pub(crate) is_refusal: bool,
    pub(crate) allow_encoded_slash: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) retries: Option<Retries>,
    /// Headers that are removed from client requests, because an authentication policy on some route uses
    /// them to identify users to the same service.
    pub(crate) reserved_fields: Arc<[HeaderName]>,
}

/// What a route does with a request.
#[derive(Debug)]
pub(crate) enum Action {
    Send(ServiceTarget),
    Split(Split),
    Canary(Arc<CanarySplit>),
    Local(Box<dyn LocalAction>),
    /// Serves files. The service receives the requests that no file answers.
    Files(Arc<FileRoute>, Option<ServiceTarget>),
    Models(ModelRoute),
}

impl Action {
    /// Iterates over the indexes in the table's upstreams of the services that this action names, other than as language models.
    pub(crate) fn services(&self) -> impl Iterator<Item = usize> {
        let (targets, branches) = match self {
            Self::Send(target) | Self::Files(_, Some(target)) => ([Some(target), None], &[][..]),
            Self::Canary(split) => ([Some(&split.stable), Some(&split.canary)], &[][..]),
            Self::Split(split) => ([None, None], &split.branches[..]),
            Self::Local(_) | Self::Files(_, None) | Self::Models(_) => ([None, None], &[][..]),
        };
        targets
            .into_iter()
            .flatten()
            .chain(branches.iter().filter_map(Branch::service))
            .map(|target| target.upstream)
    }

    /// Returns whether this action currently sends requests to `service`, other than as a language model.
    pub(crate) fn sends_to(&self, service: &Arc<Upstream>, upstreams: &Slots<Arc<Upstream>>) -> bool {
        self.sends_to_any(|own| Arc::ptr_eq(own, service), upstreams)
    }

    /// Like [`Self::sends_to`], for any service that `filter` accepts.
    pub(crate) fn sends_to_any(
        &self,
        filter: impl Fn(&Arc<Upstream>) -> bool,
        upstreams: &Slots<Arc<Upstream>>,
    ) -> bool {
        let is_service = |target: &ServiceTarget| filter(&upstreams[target.upstream]);
        match self {
            Self::Send(target) | Self::Files(_, Some(target)) => is_service(target),
            Self::Split(split) => split.branches.iter().filter_map(Branch::service).any(is_service),
            Self::Canary(split) => split.wanted_services(upstreams).any(&filter),
            Self::Local(_) | Self::Files(_, None) | Self::Models(_) => false,
        }
    }
}

/// Sends a copy of a percentage of requests to another service.
#[derive(Debug)]
pub(crate) struct Mirror {
    /// Samples the requests to mirror. A request is mirrored when the round robin selects index 0.
    pub(crate) round_robin: Arc<WeightedRoundRobin>,
    pub(crate) upstream: usize,
    /// Whether mirrored requests keep the client's credentials.
    pub(crate) credentials: bool,
}

pub(crate) struct RouteCompiler<'a> {
    pub(crate) services: &'a NameMap<usize>,
    pub(crate) policies: &'a BTreeMap<String, Policy>,
    pub(crate) counted: &'a mut Slots<(Arc<str>, Arc<str>)>,
    /// The indexes in `counted` that the current route has received. Every action allocates at least one.
    pub(crate) allocated: Vec<usize>,
}

impl CompiledRoute {
    pub(crate) fn is_on(&self, listener: &str) -> bool {
        self.listeners.is_empty() || self.listeners.iter().any(|name| name == listener)
    }

    /// Returns whether the route runs PHP for an exact path, as a route with a rate limit for `/wp-login.php` does.
    pub(crate) fn is_for_one_script(&self) -> bool {
        matches!(self.matches.path, PathPattern::Exact(_))
            && self.files().is_some_and(|files| files.php.is_some())
    }

    /// Returns whether the route's path pattern matches, regardless of its other conditions and of other routes.
    pub(crate) fn covers_path(&self, path: &str) -> bool {
        match &self.matches.path {
            PathPattern::Any => true,
            PathPattern::Exact(own) => own == path,
            PathPattern::Prefix(own) => path
                .strip_prefix(own.trim_end_matches('/'))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            PathPattern::Regex(text) => self
                .path_automaton
                .get_or_init(|| Automaton::of(&[text]).ok())
                .as_ref()
                .is_some_and(|own| own.first(path).is_some()),
        }
    }

    pub(crate) fn files(&self) -> Option<&document::Files> {
        if let Action::Files(files, _) = &self.action { Some(&files.settings) } else { None }
    }

    pub(crate) fn models(&self) -> Option<&ModelRoute> {
        if let Action::Models(models) = &self.action { Some(models) } else { None }
    }

    pub(crate) fn canary(&self) -> Option<Arc<CanarySplit>> {
        if let Action::Canary(split) = &self.action { Some(Arc::clone(split)) } else { None }
    }
}

impl RouteCompiler<'_> {
    pub(crate) fn compile(&mut self, route: &Route, previous: Option<&CompiledRoute>) -> CompiledRoute {
        gogate_config::interruption::checkpoint(size_of::<Route>() + size_of::<CompiledRoute>());
        // The copies of a route for its listed hosts count as that one route in metrics, logs and watches.
        let name: Arc<str> = gogate_config::written_name(&route.name).into();
        let previous_split = previous.and_then(|previous| match &previous.action {
            Action::Split(split) => Some(&split.round_robin),
            Action::Send(_)
            | Action::Canary(_)
            | Action::Local(_)
            | Action::Files(..)
            | Action::Models(_) => None,
        });
        let action = match &route.action {
            document::Action::Service(service) => match &route.canary {
                None => Action::Send(self.compile_service_target(&name, service)),
                Some(canary) => {
                    self.allocate_metrics_index(&name, "".into());
                    let target = |service: &str| self.compile_service_target(&name, service);
                    Action::Canary(Arc::new(CanarySplit::new(&name, service, canary, target)))
                }
            },
            document::Action::Split(shares) => {
                self.allocate_metrics_index(&name, "".into());
                Action::Split(Split::new(shares, previous_split, |share| self.compile_share(&name, share)))
            }
            document::Action::Redirect(redirect) => self.compile_local_action(&name, redirect.clone()),
            document::Action::Respond(respond) => {
                self.compile_local_action(&name, respond::FixedResponse::new(respond))
            }
            document::Action::Files(files) => {
                self.allocate_metrics_index(&name, "".into());
                let service = files.service().map(|service| self.compile_service_target(&name, service));
                Action::Files(Arc::new(FileRoute::new(files)), service)
            }
            document::Action::Models(models) => {
                self.allocate_metrics_index(&name, "".into());
                let previous = previous.and_then(CompiledRoute::models);
                let target = |service: &str| self.compile_service_target(&name, service);
                Action::Models(ModelRoute::new(models, previous, target))
            }
            document::Action::Unavailable => self.compile_local_action(&name, local::UnavailableAction),
        };
        let mirrors =
            route.mirrors.iter().filter(|mirror| mirror.percent > 0).enumerate().map(|(index, mirror)| {
                let (service, upstream) = service::resolve_service_index(self.services, &mirror.service);
                let shares =
                    vec![(service, mirror.percent), ("".into(), 100_u32.saturating_sub(mirror.percent))];
                let round_robin = WeightedRoundRobin::new(
                    shares,
                    previous.and_then(|old| Some(&old.mirrors.get(index)?.round_robin)),
                );
                Mirror { round_robin, upstream, credentials: mirror.credentials }
            });
        CompiledRoute {
            name: if *name == route.name { Arc::clone(&name) } else { route.name.as_str().into() },
            written_name: name,
            action,
            mirrors: mirrors.collect(),
            counted: self.allocated[0],
            all_counted: self.allocated.drain(..).collect(),
            listeners: route.listeners.as_slice().into(),
            matches: route.matches.clone(),
            path_automaton: OnceLock::new(),
            is_refusal: route.hides_files(),
            allow_encoded_slash: route.allow_encoded_slash,
            timeout: route.timeout,
            retries: route.retries.clone(),
            reserved_fields: Arc::clone(&route.reserved_fields),
        }
    }

    fn compile_share(&mut self, route: &Arc<str>, share: &Share) -> Branch {
        match &share.target {
            ShareTarget::Status(status) => {
                Branch::Status(StatusCode::from_u16(*status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR))
            }
            ShareTarget::Service(service) => {
                let policies = share.policies.iter().filter_map(|name| self.policies.get(name));
                let kinds = policies.flat_map(|policy| &policy.kinds);
                let edits = (!share.policies.is_empty()).then(|| Arc::new(ShareEdits::new(kinds)));
                Branch::Service(self.compile_service_target(route, service), edits)
            }
        }
    }

    fn compile_service_target(&mut self, route: &Arc<str>, service: &str) -> ServiceTarget {
        let (service, upstream) = service::resolve_service_index(self.services, service);
        ServiceTarget { upstream, counted: self.allocate_metrics_index(route, service) }
    }

    fn allocate_metrics_index(&mut self, route: &Arc<str>, service: Arc<str>) -> usize {
        let index = self.counted.insert((Arc::clone(route), service));
        self.allocated.push(index);
        index
    }

    fn compile_local_action(&mut self, route: &Arc<str>, action: impl LocalAction + 'static) -> Action {
        self.allocate_metrics_index(route, "".into());
        Action::Local(Box::new(action))
    }
}

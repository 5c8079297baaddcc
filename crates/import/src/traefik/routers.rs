//! Translates Traefik routers whose listeners, services and middlewares the caller has already resolved, such as those of container labels.

use std::collections::BTreeMap;

use super::{
    STICKY_COOKIE,
    middlewares::{
        self, MIDDLEWARES_PER_ROUTER_MAX, RouterContext, error_service_policy, forward_auth_headers,
    },
    rule,
    tree::Tree,
};
use crate::{
    cases::{
        Action, CandidateRoutes, Condition, RouteOutcome, fail_closed, for_all_requests, prepend_policy,
    },
    output::{Note, Translation},
    policies::Policy,
    routes::{VirtualHosts, add_routes},
    services::{service_with_max_timeout, sticky_cookie_spec, with_scheme},
};
use gogate_config::spec::{PolicySpec, ServiceSpec};

/// A Traefik router with all references resolved.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Router {
    /// The matching rule, in Traefik's syntax.
    pub rule: String,
    /// Routers with a higher priority are tried first. Among equal priorities, the earlier router wins.
    pub priority: usize,
    /// The name of each listener, and whether that listener uses TLS.
    pub listeners: Vec<(String, bool)>,
    /// The destination of matching requests.
    pub target: Target,
}

/// The destination of a router's requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    /// Forwards requests to a service after applying the steps in order.
    Forward(Service, Vec<Step>),
    /// Responds with 404.
    NotFound,
    /// Responds with 503.
    Unavailable,
}

/// A service whose endpoints come from the registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Service {
    /// The name in the gateway document.
    pub name: String,
    /// `http`, `https` or `h2c`.
    pub scheme: String,
    /// The name of the session affinity cookie. An empty string selects the default name.
    pub sticky_cookie: Option<String>,
}

/// A middleware or policy that a request passes before it is forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Step {
    /// A Traefik middleware. The caller must expand chains.
    Middleware(Middleware),
    /// A `forwardAuth` middleware, with the service and path to call in place of its `address` option.
    ForwardAuth(Middleware, Service, String),
    /// An `errors` middleware, with the service to call in place of its `service` option.
    Errors(Middleware, Service),
    /// The name of a policy that is declared outside the translated document.
    Policy(String),
}

/// The definition of a Traefik middleware.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Middleware {
    /// The middleware's name, after which the generated policy and rate limit are named.
    pub name: String,
    /// The middleware type, such as `basicauth`.
    pub kind: String,
    /// Option values by dotted name. Unknown options are ignored and file paths are accepted, so the caller must filter untrusted input.
    pub options: BTreeMap<String, String>,
}

/// Translates routers into routes, services, policies and budgets. Every route names its listeners, but no listener is declared.
#[must_use]
pub fn translate_routers(routers: &[Router]) -> Translation {
    translate_with_parser(routers, |rule| rule::parse(rule, ""))
}

/// Like [`translate_routers`], but for a cluster that accepts only the `match` keys of release 0.3. A rule that needs newer keys fails closed.
#[must_use]
pub fn translate_routers_to_basic_matches(routers: &[Router]) -> Translation {
    translate_with_parser(routers, rule::parse_for_basic_matches)
}

fn translate_with_parser(routers: &[Router], parse_rule: fn(&str) -> Condition) -> Translation {
    let mut output = Translation::default();
    let mut listeners: BTreeMap<String, VirtualHosts> = BTreeMap::new();
    for (index, router) in routers.iter().enumerate() {
        let rule = router.rule.trim();
        for (listener, is_tls) in &router.listeners {
            let context = RouterContext { rule, is_tls: *is_tls };
            let mut cases = match &router.target {
                Target::Forward(service, steps) => {
                    build_forwarding_routes(&mut output, service, steps, context).unwrap_or_else(fail_closed)
                }
                Target::NotFound => for_all_requests(RouteOutcome::status(404)),
                Target::Unavailable => for_all_requests(RouteOutcome::status(503)),
            };
            // Record which router produced each route. Skip routers that respond with 404, so that their
            // routes equal gogate's default response and can usually be omitted.
            if router.target != Target::NotFound {
                cases.iter_mut().for_each(|case| case.then.router = Some(index));
            }
            let site = ((router.priority, 0), parse_rule(rule), cases);
            listeners.entry(listener.clone()).or_default().push(site);
        }
    }
    add_routes(&mut output, listeners.into_iter().collect(), true, false);
    output
}

fn build_forwarding_routes(
    output: &mut Translation,
    service: &Service,
    steps: &[Step],
    router: RouterContext<'_>,
) -> Result<CandidateRoutes, Note> {
    if steps.len() > MIDDLEWARES_PER_ROUTER_MAX {
        return Err(Note::new(
            "",
            "middlewares",
            &format!("a router may have at most {MIDDLEWARES_PER_ROUTER_MAX}"),
        ));
    }
    output
        .document
        .services
        .entry(service.name.clone())
        .or_insert(service.to_spec(service_with_max_timeout())?);
    let mut cases = for_all_requests(RouteOutcome::new(Action::Service(service.name.clone())));
    for step in steps.iter().rev() {
        cases = match step {
            Step::Middleware(Middleware { name, kind, options }) => middlewares::apply_middleware(
                output,
                (name, kind, &Tree::from_options(options)),
                router,
                cases,
            ),
            Step::ForwardAuth(Middleware { name, options, .. }, service, path) => {
                output
                    .document
                    .services
                    .insert(service.name.clone(), service.to_spec(ServiceSpec::default())?);
                let mut auth = forward_auth_headers(&Tree::from_options(options));
                (auth.service, auth.path) = (Some(service.name.clone()), Some(path.clone()));
                let policy = PolicySpec { forward_auth: Some(auth), ..Default::default() };
                prepend_policy(&Policy::new(name, policy), cases)
            }
            Step::Errors(Middleware { name, options, .. }, service) => {
                let spec = service.to_spec(service_with_max_timeout())?;
                output.document.services.entry(service.name.clone()).or_insert(spec);
                let policy = error_service_policy(&Tree::from_options(options), service.name.clone());
                prepend_policy(&Policy::new(name, policy), cases)
            }
            Step::Policy(name) => prepend_policy(&Policy::External(name.clone()), cases),
        };
    }
    Ok(cases)
}

impl Service {
    fn to_spec(&self, defaults: ServiceSpec) -> Result<ServiceSpec, Note> {
        let cookie =
            self.sticky_cookie.as_deref().map(|name| if name.is_empty() { STICKY_COOKIE } else { name });
        with_scheme(ServiceSpec { sticky: cookie.map(sticky_cookie_spec), ..defaults }, &self.scheme)
            .ok_or_else(|| Note::new("", &format!("service {}", self.name), "invalid scheme or cookie name"))
    }
}

//! Policies, and the order in which they run.
//!
//! A policy is a module that provides steps (see [`step`]) and an entry in the `policy_order!` list below. The list is
//! evaluated when a document is compiled, so a request runs only the steps of its own route, and a route without policies
//! costs one branch. Steps are synchronous. A policy that waits or handles a body is a stage of `exchange::pipeline`, and its
//! entry here only compiles the stage's settings.
//!
//! Policies see a request after its hop-by-hop headers have been removed. Otherwise a client could remove a header that a
//! policy adds, by naming it in `Connection`.

pub(crate) mod ext_authz;

mod api_key;
mod authenticator;
mod basic_auth;
mod body_limit;
mod cache;
mod compiler;
pub(crate) mod compress;
mod consumer;
mod cors;
mod error_pages;
mod error_service;
mod explain;
mod ext_proc;
mod forward_auth;
mod headers;
mod https_only;
mod ip_filter;
mod max_in_flight;
mod plan;
mod rate_limit;
mod redaction;
mod request_id;
mod resources;
mod rewrite;
mod route_policies;
mod step;
mod tokens;
mod usage;

use std::sync::Arc;

use gogate_config::document::{Document, PolicyKind, Route};

use self::compiler::RouteBuilder;

pub(crate) use self::{
    authenticator::{AuthFailure, Verifiers},
    cache::CachePolicy,
    compiler::Compiler,
    compress::accept_encoding_quality,
    consumer::Sender,
    cors::is_preflight,
    error_service::ErrorServicePolicy,
    explain::PolicyStep,
    ext_proc::ExtProc,
    forward_auth::ForwardAuth,
    headers::ShareEdits,
    https_only::redirect_to_https,
    plan::plan_limit_names,
    rate_limit::RateLimit,
    redaction::CredentialRedactor,
    resources::{PolicyLoadError, PolicyResources},
    route_policies::{ResponsePolicies, RoutePolicies},
    step::{BilledRequest, Caller, PolicyInput},
    tokens::{TokenAccount, TokenPlans},
    usage::{Dependency, PolicyUsage},
};
pub use self::{
    explain::steps_in_execution_order,
    plan::{plan_period_unit, plan_quota},
};

/// Defines the order of policies as a list of match arms. It generates `add_steps`, which builds a route's
/// handlers, and `position`, which reports the same order to operators.
///
/// Unlike in a `match`, every matching arm applies, so a policy can act at several points. Omitting a
/// `PolicyKind` variant is a compile error.
macro_rules! policy_order {
    (|$document:ident, $route:ident, $name:ident, $kind:ident| $($pattern:pat $(if $guard:expr)? => $add:expr,)*) => {
        /// Adds the handlers of a route's policies in the order of the `policy_order!` arms. Policies of the
        /// same kind run in the order in which the route lists them.
        fn add_steps($route: &mut RouteBuilder<'_, '_>) {
            use PolicyKind::*;
            let $document = $route.compiler.document;
            $(for &($name, $kind) in $route.kinds {
                let _ = $name;
                if let $pattern = $kind $(&& $guard)? {
                    $add;
                }
            })*
        }

        /// Returns the position of a policy in the execution order, which is the index of its first arm in
        /// `policy_order!`.
        #[expect(unused_variables, unreachable_patterns, reason = "the patterns are written for `add_steps`")]
        fn position($document: &Document, $kind: &PolicyKind) -> Option<usize> {
            use PolicyKind::*;
            match $kind { $($pattern => {})* }
            [$(matches!($kind, $pattern $(if $guard)?)),*].iter().position(|matches| *matches)
        }
    };
}

policy_order! { |document, route, name, kind|
    // gRPC-Web translation and request id selection happen right after routing, before all other policies.
    GrpcWeb => route.policies.accepts_grpc_web = true,
    RequestId(settings) => route.policies.request_id = Some(settings.clone()),

    HttpsOnly => {
        route.policies.is_https_only = true;
        route.policies.before_auth.push(https_only::redirect_step());
    },
    IpDeny(networks) => route.policies.before_auth.push(ip_filter::deny_list_step(networks)),
    IpAllow(networks) => route.policies.before_auth.push(ip_filter::allow_list_step(networks)),
    Cors(settings) => {
        let cors = route.policies.cors.insert(Arc::new(cors::Cors::new(settings)));
        route.policies.before_auth.push(Arc::clone(cors).preflight_step());
    },
    MaxInFlight(_) | InFlightOf(_) => route.add_max_in_flight_step(name, kind),
    RateLimit(budget) if !is_keyed_by_identity(document, budget) => {
        let step = route.add_rate_limit(budget);
        route.policies.before_auth.extend(step);
    },

    AnyOf(_) => route.add_authenticator(name, kind),
    Jwt(_) => route.add_authenticator(name, kind),
    ApiKey(_) => route.add_authenticator(name, kind),
    BasicAuth(_) => route.add_authenticator(name, kind),
    Oidc(_) => route.add_authenticator(name, kind),
    ForwardAuth(_) => route.add_authenticator(name, kind),
    ExtAuthz(_) => route.add_authenticator(name, kind),

    // A rate limit keyed by a header or a claim runs after authentication, so that a client cannot spend
    // another user's quota.
    RateLimit(budget) if is_keyed_by_identity(document, budget) => {
        let step = route.add_rate_limit(budget);
        route.policies.after_auth.extend(step);
    },
    BodyLimit(bytes_max) => {
        route.policies.body_bytes_max = Some(*bytes_max);
        route.policies.after_auth.push(body_limit::request_step(*bytes_max));
    },
    ReplacePath(_) => route.add_rewrite_step(),
    StripPrefix(_) => route.add_rewrite_step(),
    AddPrefix(_) => route.add_rewrite_step(),
    // A consumer's plan applies after the other limits, so that the requests which they refuse are not counted as usage.
    AnyOf(_) | Jwt(_) | ApiKey(_) => route.add_plan_steps(name, kind),
    RequestId(settings) => route.policies.after_auth.push(request_id::request_step(settings.header.clone())),
    RequestHeaders(edit) => {
        route.policies.added_request_headers.extend(edit.set.iter().chain(&edit.add).cloned());
        route.policies.after_auth.push(headers::request_step(edit));
    },
    ExtProc(settings) => route.add_processor(name, settings),
    Buffer(buffer) => {
        route.policies.buffered_body_bytes_max = Some(buffer.request);
        route.policies.spool = buffer.spool;
        route.policies.streams_larger_bodies = buffer.stream_larger;
    },
    Cache(settings) => route.add_cache(settings),

    // The entries from here on apply to the response. They run after the route's action, and after the
    // cookies of `forward_auth` and the rate limit headers have been added.
    RequestId(settings) => route.policies.on_response.push(request_id::response_step(settings.header.clone())),
    ResponseHeaders(edit) => route.policies.on_response.push(headers::response_step(edit)),
    Cors(_) => route.policies.on_response.extend(route.policies.cors.clone().map(cors::Cors::response_step)),

    // Compression and custom error pages apply to the response body.
    Compress(settings) => route.policies.compress = Some(Arc::new(settings.clone())),
    ErrorPages(_) => route.policies.error_pages = route.compiler.resources.error_pages_of(name),
    ErrorService(settings) => {
        let upstream = route.compiler.services.get(settings.service.as_str());
        route.policies.error_service = upstream.map(|&upstream| ErrorServicePolicy { settings: settings.clone(), upstream });
    },
}

fn is_keyed_by_identity(document: &Document, budget: &str) -> bool {
    document.budgets.get(budget).is_some_and(|budget| budget.key.is_identity())
}

impl<'a> Compiler<'a> {
    /// Compiles the policies of `route` and those `inherited` from its listener. Returns `None` if there are no policies.
    pub(crate) fn compile(
        &mut self,
        route: &'a Route,
        inherited: &'a [String],
    ) -> Option<Arc<RoutePolicies>> {
        self.compile_route_policies(route, inherited, add_steps)
    }
}

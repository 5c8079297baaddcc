//! Explains how the gateway would handle a request, without sending it.
//!
//! The request goes through the real parser and router. No budget is spent, no service is called and access
//! policies are not evaluated, so the real request may still be rejected. The body and headers of a `respond`
//! action are omitted, because they may contain secrets.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use gogate_config::document::{self, Document, Limits};
use gogate_http::{
    framing::request::RequestFraming,
    head::headers::{self, TlsSelection},
    worker::error::ProxyError,
};
use http::{
    HeaderMap, HeaderValue, Response, Uri,
    header::{self, HeaderName},
    request::Parts,
    uri::{PathAndQuery, Scheme},
};
use serde::Serialize;

use super::{
    automatic_https,
    find_listener::BoundListener,
    find_route::{RouteMatch, Target, check_connection, preflight_method, request_host},
    protected_resource,
};
use crate::{
    policy::{PolicyStep, redirect_to_https, steps_in_execution_order},
    routing::{
        action::{Action, CompiledRoute, local::ActionRequest, service::ServiceTarget, split::Branch},
        listener::Destination,
        rejected::{Rejected, rejected},
        table::RoutingTable,
    },
};

/// A description of how the gateway would handle a request.
#[derive(Debug, Clone, Serialize)]
pub struct Explanation {
    /// The version of the gateway document.
    pub version: u64,
    /// The name of the listener that receives the request.
    pub listener: String,
    /// The address of the listener on this node.
    pub address: SocketAddr,
    /// The name of the matching route, if there is one.
    pub route: Option<String>,
    /// The selected service, or `None` if the gateway responds itself or selects by weight.
    pub service: Option<String>,
    /// The services that requests of the route are distributed over.
    pub split: Vec<Share>,
    /// The path that the service receives.
    pub path: Option<String>,
    /// The names of the route's policies, in the order in which they start to run.
    pub policies: Vec<String>,
    /// The policy steps in execution order.
    pub steps: Vec<PolicyStep>,
    /// The policies that the route inherits from the listener.
    pub listener_policies: Vec<String>,
    /// The names of the listener's policies that the route opts out of.
    pub without: Vec<String>,
    /// The response, if the gateway generates it.
    pub response: Option<OwnResponse>,
    /// The routes that came closest to matching.
    pub rejected: Vec<Rejected>,
}

/// A service's share of a traffic split.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Share {
    /// The name of the service. A share without a service has a label such as `(status 500)` or `(closed)`.
    pub service: String,
    /// The percentage of requests that the service receives.
    pub percent: f64,
}

/// A response that the gateway generates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OwnResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The reason code in metrics and logs, if the response is an error.
    pub reason: Option<&'static str>,
    /// A description of why the gateway sends this response.
    pub detail: &'static str,
    /// The allowed methods, if the status is 405.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<String>,
    /// The target of a redirect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}

/// An arbitrary listener id for the copy of the routing table in which a request is routed as a dry run.
const TEMPORARY_LISTENER_ID: u64 = 0;

/// Explains `request`, whose target is an absolute URL. `table` must have been compiled from `document`.
pub(crate) fn explain(
    document: &Document,
    table: &RoutingTable,
    at: BoundListener<'_>,
    request: &Parts,
) -> Explanation {
    let mut explanation = Explanation {
        version: table.version(),
        listener: at.name.to_owned(),
        address: at.address,
        route: None,
        service: None,
        split: Vec::new(),
        path: None,
        policies: Vec::new(),
        steps: Vec::new(),
        listener_policies: Vec::new(),
        without: Vec::new(),
        response: None,
        rejected: Vec::new(),
    };
    let mut table = table.clone();
    table.assign_listener_ids([(TEMPORARY_LISTENER_ID, at.name)].into_iter());
    if let Err(error) = explanation.describe_listener(document, &table, request) {
        explanation.response = Some(OwnResponse::from_error(&error));
    }
    explanation
}

impl Explanation {
    fn describe_listener(
        &mut self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
    ) -> Result<(), ProxyError> {
        let listener = table.listener(TEMPORARY_LISTENER_ID).ok_or(ProxyError::NoRoute)?;
        let server_name = server_name(&request.uri);
        let (tls, destination) = listener.select(server_name.as_deref());
        let is_https_listener = listener.tls.is_some() && listener.destination.is_routes();
        if is_https_listener && request.uri.scheme() == Some(&Scheme::HTTP) {
            return Err(ProxyError::ClearText);
        }
        let Destination::Streams(split) = destination else {
            let client_verification = tls.and_then(|tls| tls.client_verification()).cloned();
            let parts = parse_head(request, &table.routing.limits)?;
            check_connection(listener, &TlsSelection { server_name, client_verification }, &parts)?;
            return self.describe_routing(document, table, request);
        };
        if let [only] = *split.upstreams {
            let service = only.ok_or_else(|| listener.no_service_error())?;
            self.service = Some(table.upstreams[service].name.to_string());
        } else {
            let label = |service: &str| if service.is_empty() { "(closed)" } else { service }.to_owned();
            self.split =
                percentages(split.round_robin.shares().iter().map(|(name, weight)| (label(name), *weight)));
        }
        Ok(())
    }

    /// Finds the matching route, and the reasons why other routes do not match.
    fn describe_routing(
        &mut self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
    ) -> Result<(), ProxyError> {
        let routing = &*table.routing;
        let mut parts = parse_head(request, &routing.limits)?;
        if let Some(response) = automatic_https::challenge_or_redirect(table, TEMPORARY_LISTENER_ID, &parts) {
            let location = header_text(response.headers(), &header::LOCATION);
            let detail = match location {
                Some(_) => {
                    "the host has a certificate by `acme`, and no route that names this listener takes the request"
                }
                None => "the gateway answers a CA's challenge",
            };
            self.response = Some(OwnResponse { location, ..OwnResponse::new(&response, detail) });
            return Ok(());
        }
        if let Some(metadata) = protected_resource::find(table, TEMPORARY_LISTENER_ID, &parts) {
            let detail = "the gateway serves the `resource_metadata` of a `jwt` policy";
            self.response = Some(OwnResponse::new(&protected_resource::respond(metadata, &parts), detail));
            return Ok(());
        }
        headers::remove_underscore_aliases(&mut parts.headers);
        let host = request_host(&parts);
        let target = Target::from_request(&parts, host.as_ref())?;
        let routes = table.routes(TEMPORARY_LISTENER_ID).ok_or(ProxyError::NoRoute)?;
        let found = target.clone().route(routing, routes);
        let handles_preflights = |found: &RouteMatch| routes.handles_preflights(found.index);
        let preflight = preflight_method(&parts).filter(|_| found.as_ref().is_ok_and(handles_preflights));
        let position = found.as_ref().ok().and_then(|found| {
            document.routes.iter().position(|route| *route.name == *routing.routes[found.index].name)
        });
        if let Ok(_) | Err(ProxyError::NoRoute | ProxyError::MethodNotAllowed(_)) = &found {
            let asked = target.route_query(preflight.as_ref().unwrap_or(&parts.method));
            self.rejected = rejected(&document.routes, &self.listener, &asked, position);
        }
        let RouteMatch { index, mut uri, readings, .. } = found?;
        let (route, policies) = (&routing.routes[index], routes.policies(index));
        self.route = Some(route.name.to_string());
        if route.matches.is_internal() {
            let detail = "only internal redirects reach this route";
            self.response = Some(OwnResponse { detail, ..OwnResponse::from_error(&ProxyError::NoRoute) });
            return Ok(());
        }
        if let Some(configured) = position.map(|position| &document.routes[position]) {
            let inherited =
                document.listeners.get(&self.listener).map_or(&[][..], |listener| &listener.policies);
            (self.without, self.listener_policies) =
                inherited.iter().cloned().partition(|name| configured.without.contains(name));
            self.steps = steps_in_execution_order(document, configured, inherited);
            self.split = split_shares(&configured.action);
        }
        for step in &self.steps {
            if !self.policies.contains(&step.policy) {
                self.policies.push(step.policy.clone());
            }
        }
        let scheme = request.uri.scheme_str().unwrap_or("http");
        if policies.is_some_and(|policies| policies.is_https_only()) && scheme != "https" {
            let response = redirect_to_https(headers::host_name(&parts.headers), None, &parts);
            let location = header_text(response.headers(), &header::LOCATION);
            self.response =
                Some(OwnResponse { location, ..OwnResponse::new(&response, "https_only redirects it") });
            return Ok(());
        }
        if let (Some(policies), Some(_)) = (policies, preflight) {
            let response = policies.preflight_response(&parts.headers);
            self.response =
                response.map(|response| OwnResponse::new(&response, "cors answers the preflight"));
            return Ok(());
        }
        if let Some(policies) = policies {
            policies.rewrite(&mut uri, &readings, &mut HeaderMap::new())?;
        }
        self.describe_action(table, route, &ActionRequest { headers: &parts.headers, uri: &uri, scheme })
    }

    fn describe_action(
        &mut self,
        table: &RoutingTable,
        route: &CompiledRoute,
        request: &ActionRequest<'_>,
    ) -> Result<(), ProxyError> {
        let service = |branch: &ServiceTarget| table.upstreams[branch.upstream].name.to_string();
        match &route.action {
            Action::Send(branch) => self.service = Some(service(branch)),
            Action::Canary(split) => {
                self.service = split.fixed_service(&table.upstreams, request.headers).map(service);
                let percent = f64::from(split.percent(&table.upstreams));
                let sides =
                    [(split.stable_side(&table.upstreams), 100.0 - percent), (&split.canary, percent)];
                self.split = sides.map(|(side, percent)| Share { service: service(side), percent }).into();
            }
            Action::Split(split) => {
                self.service = split
                    .sticky_branch(&table.upstreams, request.headers)
                    .and_then(Branch::service)
                    .map(service);
            }
            // The service depends on the body, which is not part of an explanation.
            Action::Models(_) => {}
            Action::Files(_, Some(branch)) => self.service = Some(service(branch)),
            Action::Files(_, None) => {
                let detail = "the route serves a file, if it exists and no other route protects that file";
                self.response =
                    Some(OwnResponse { status: 200, reason: None, detail, allow: None, location: None });
            }
            Action::Local(action) => {
                let response = action.respond(request)?;
                let location =
                    header_text(response.headers(), &header::LOCATION).filter(|_| action.is_redirect());
                let detail = if route.matches.follows_own_redirect() {
                    "gogate follows this redirect itself; explain its target next"
                } else if action.is_redirect() {
                    "the route redirects"
                } else {
                    "the route responds itself"
                };
                self.response = Some(OwnResponse { location, ..OwnResponse::new(&response, detail) });
                return Ok(());
            }
        }
        self.path = Some(request.uri.path().to_owned());
        Ok(())
    }
}

/// Passes the request through the HTTP/1.1 parser, so that it is validated like a real request.
fn parse_head(request: &Parts, limits: &Arc<Limits>) -> Result<Parts, ProxyError> {
    let target = request.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let mut head = format!("{} {target} HTTP/1.1\r\n", request.method).into_bytes();
    let mut add = |name: &HeaderName, value: &[u8]| {
        head.extend([name.as_str().as_bytes(), b": ", value, b"\r\n"].concat());
    };
    if !request.headers.contains_key(header::HOST) {
        add(&header::HOST, request.uri.authority().map_or("", |host| host.as_str()).as_bytes());
    }
    request.headers.iter().for_each(|(name, value)| add(name, value.as_bytes()));
    head.extend(b"\r\n");
    let parsed = RequestFraming::new(Arc::clone(limits)).next_head(&mut Bytes::from(head))?;
    parsed.map(|head| head.parts).ok_or(ProxyError::Malformed("the head of the request has no end"))
}

/// Returns the SNI name for a URL, or `None` for an IP address (RFC 6066, section 3).
fn server_name(url: &Uri) -> Option<String> {
    let host = url.host()?;
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    (!is_address).then(|| host.to_ascii_lowercase())
}

/// Returns the percentage of requests that each target of an action receives.
pub fn split_shares(action: &document::Action) -> Vec<Share> {
    percentages(action.shares().iter().map(|share| (share.target.to_string(), share.weight)))
}

fn percentages(weights: impl Iterator<Item = (String, u32)> + Clone) -> Vec<Share> {
    let sum: f64 = weights.clone().map(|(_, weight)| f64::from(weight)).sum();
    let percent = |weight: u32| (f64::from(weight) * 1000.0 / sum).round() / 10.0;
    weights.map(|(service, weight)| Share { service, percent: percent(weight) }).collect()
}

impl OwnResponse {
    fn new<B>(response: &Response<B>, detail: &'static str) -> Self {
        Self { status: response.status().as_u16(), reason: None, detail, allow: None, location: None }
    }

    fn from_error(error: &ProxyError) -> Self {
        let (row, response) = (error.report_info(), error.response(&HeaderValue::from_static("")));
        let allow = header_text(response.headers(), &header::ALLOW);
        Self { reason: Some(row.reason), allow, ..Self::new(&response, row.detail) }
    }
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

//! What would become of a request that nobody sent.
//!
//! Job: [`explain`] takes a request the way that all others take, and stops where it would be sent. Invariants: no rule
//! stands here twice: `framing` reads the head, `find_route` finds the route; nothing is spent or counted, no service is
//! asked, and no policy, which may still refuse the request; of a route's own response neither body nor headers are told,
//! for they may be secrets. Neighbours: `Proxy::explain` calls, `rejected` says why other routes do not take it.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Response, Uri,
    header::{self, HeaderName},
    request::Parts,
    uri::{PathAndQuery, Scheme},
};
use serde::Serialize;

use crate::{
    config::document::{self, Document, Limits},
    proxy::{
        exchange::{
            automatic_https,
            find_listener::At,
            find_route::{Routed, Target, host_of, preflight_method},
        },
        framing::request::RequestFraming,
        head::headers,
        policy::{PolicyStep, in_order, to_https},
        routing::{
            action::{Action, CompiledRoute, local::ActionRequest, service::Branch},
            rejected::{Rejected, rejected},
            table::{Destination, RoutingTable},
        },
        worker::error::ProxyError,
    },
};

/// What would become of a request.
#[derive(Debug, Clone, Serialize)]
pub struct Explanation {
    /// The document's.
    pub version: u64,
    /// Where the request comes in.
    pub listener: String,
    /// Where this node has that listener.
    pub address: SocketAddr,
    /// None: no route takes it, or the listener has none.
    pub route: Option<String>,
    /// None: the gateway responds itself, or it is one of `split`.
    pub service: Option<String>,
    /// The services that requests of the route are distributed over.
    pub split: Vec<Share>,
    /// As the service gets it.
    pub path: Option<String>,
    /// The route's policies, each where it first has something to do.
    pub policies: Vec<String>,
    /// What they do, in the order they do it.
    pub steps: Vec<PolicyStep>,
    /// Those of `policies` that the listener names.
    pub listener_policies: Vec<String>,
    /// The listener's policies that the route leaves out.
    pub without: Vec<String>,
    /// What the gateway responds itself.
    pub response: Option<OwnResponse>,
    /// The routes that come nearest to taking it.
    pub rejected: Vec<Rejected>,
}

/// A service of a split.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Share {
    /// Its name.
    pub service: String,
    /// How many of 100 requests it gets.
    pub percent: f64,
}

/// A response of the gateway itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OwnResponse {
    /// Its code.
    pub status: u16,
    /// As metrics and logs name it; none: it is no refusal.
    pub reason: Option<&'static str>,
    /// Why it is given.
    pub detail: &'static str,
    /// With 405: the methods that would do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<String>,
    /// Where a redirect leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}

/// The number that the listener goes by here.
const LISTENER: u64 = 0;

/// What would become of `request`, whose target is a URL, by a table that was made of `document`.
pub(crate) fn explain(document: &Document, table: &RoutingTable, at: At<'_>, request: &Parts) -> Explanation {
    let mut told = Explanation {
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
    table.serve([(LISTENER, at.name)].into_iter());
    if let Err(error) = told.accept(document, &table, request) {
        told.response = Some(OwnResponse::refusal(&error));
    }
    told
}

// === impl Explanation ===

impl Explanation {
    /// Follows a connection to its service, or else the request on it.
    fn accept(
        &mut self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
    ) -> Result<(), ProxyError> {
        let listener = table.listener(LISTENER).ok_or(ProxyError::NoRoute)?;
        let server_name = server_name(&request.uri);
        let service = match &listener.destination {
            Destination::Routes if listener.tls.is_some() && request.uri.scheme() == Some(&Scheme::HTTP) => {
                return Err(ProxyError::ClearText);
            }
            Destination::Routes => return self.route(document, table, request),
            Destination::Service(place) => *place,
            Destination::Names(names) => {
                names.find(server_name.as_deref()).ok_or(ProxyError::NoServerName)?
            }
        };
        self.service = Some(table.upstreams[service].name.to_string());
        Ok(())
    }

    /// Finds the route, and why it is none of the others.
    fn route(
        &mut self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
    ) -> Result<(), ProxyError> {
        let routing = &*table.routing;
        let mut parts = read(request, &routing.limits)?;
        if let Some(response) = automatic_https::response(table, LISTENER, &parts) {
            let location = text(response.headers(), &header::LOCATION);
            let detail = match location {
                Some(_) => {
                    "the host has a certificate by `acme`, and no route that names this listener takes the request"
                }
                None => "the gateway answers a CA's challenge",
            };
            self.response = Some(OwnResponse { location, ..OwnResponse::new(&response, detail) });
            return Ok(());
        }
        headers::remove_shadows(&mut parts.headers);
        let host = host_of(&parts);
        let target = Target::of(&parts, host.as_ref())?;
        let routes = table.routes(LISTENER).ok_or(ProxyError::NoRoute)?;
        let found = target.clone().route(routing, routes);
        let handles_preflights = |found: &Routed| routes.handles_preflights(found.place);
        let preflight = preflight_method(&parts).filter(|_| found.as_ref().is_ok_and(handles_preflights));
        if let Ok(_) | Err(ProxyError::NoRoute | ProxyError::MethodNotAllowed(_)) = &found {
            let asked = target.asked(preflight.as_ref().unwrap_or(&parts.method));
            self.rejected = rejected(
                &document.routes,
                &self.listener,
                &asked,
                found.as_ref().ok().map(|found| found.place),
            );
        }
        let Routed { place, mut uri, readings, .. } = found?;
        let (route, policies) = (&routing.routes[place], routes.policies(place));
        self.route = Some(route.name.to_string());
        if let Some(written) = document.routes.get(place) {
            let inherited =
                document.listeners.get(&self.listener).map_or(&[][..], |listener| &listener.policies);
            (self.without, self.listener_policies) =
                inherited.iter().cloned().partition(|name| written.without.contains(name));
            self.steps = in_order(document, written, inherited);
            self.split = shares(&written.action);
        }
        for step in &self.steps {
            if !self.policies.contains(&step.policy) {
                self.policies.push(step.policy.clone());
            }
        }
        let scheme = request.uri.scheme_str().unwrap_or("http");
        if policies.is_some_and(|policies| policies.is_https_only()) && scheme != "https" {
            let response = to_https(headers::host_name(&parts.headers), None, &parts);
            let location = text(response.headers(), &header::LOCATION);
            self.response =
                Some(OwnResponse { location, ..OwnResponse::new(&response, "https_only redirects it") });
            return Ok(());
        }
        if let (Some(policies), Some(_)) = (policies, preflight) {
            let response = policies.preflight(&parts.headers);
            self.response =
                response.map(|response| OwnResponse::new(&response, "cors answers the preflight"));
            return Ok(());
        }
        if let Some(policies) = policies {
            policies.rewrite(&mut uri, &readings, &mut HeaderMap::new())?;
        }
        self.act(table, route, &ActionRequest { headers: &parts.headers, uri: &uri, scheme })
    }

    /// Says what the route does with the request.
    fn act(
        &mut self,
        table: &RoutingTable,
        route: &CompiledRoute,
        request: &ActionRequest<'_>,
    ) -> Result<(), ProxyError> {
        let service = |branch: &Branch| table.upstreams[branch.upstream].name.to_string();
        match &route.action {
            Action::Send(branch) => self.service = Some(service(branch)),
            Action::Split(split) => {
                self.service = split.pinned(&table.upstreams, request.headers).map(service);
            }
            Action::Local(action) => {
                let response = action.respond(request)?;
                let location = text(response.headers(), &header::LOCATION).filter(|_| action.is_redirect());
                let detail =
                    if action.is_redirect() { "the route redirects" } else { "the route responds itself" };
                self.response = Some(OwnResponse { location, ..OwnResponse::new(&response, detail) });
                return Ok(());
            }
        }
        self.path = Some(request.uri.path().to_owned());
        Ok(())
    }
}

/// The request as it is read off a connection, or why it is refused there.
fn read(request: &Parts, limits: &Arc<Limits>) -> Result<Parts, ProxyError> {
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
    let read = RequestFraming::new(Arc::clone(limits)).next_head(&mut Bytes::from(head))?;
    read.map(|head| head.parts).ok_or(ProxyError::Malformed("the head of the request has no end"))
}

/// The name that a TLS client asks for: none for an address (RFC 6066, section 3).
fn server_name(url: &Uri) -> Option<String> {
    let host = url.host()?;
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    (!is_address).then(|| host.to_ascii_lowercase())
}

fn shares(action: &document::Action) -> Vec<Share> {
    let document::Action::Split(shares) = action else { return Vec::new() };
    let sum: f64 = shares.iter().map(|share| f64::from(share.weight)).sum();
    let percent = |weight: u32| (f64::from(weight) * 1000.0 / sum).round() / 10.0;
    shares
        .iter()
        .map(|share| Share { service: share.service.clone(), percent: percent(share.weight) })
        .collect()
}

// === impl OwnResponse ===

impl OwnResponse {
    fn new<B>(response: &Response<B>, detail: &'static str) -> Self {
        Self { status: response.status().as_u16(), reason: None, detail, allow: None, location: None }
    }

    fn refusal(error: &ProxyError) -> Self {
        let (row, response) = (error.row(), error.response(&HeaderValue::from_static("")));
        let allow = text(response.headers(), &header::ALLOW);
        Self { reason: Some(row.reason), allow, ..Self::new(&response, row.detail) }
    }
}

fn text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

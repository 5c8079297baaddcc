//! The current document without what cannot run on this node: a file that is missing, a port that is taken.
//!
//! Job: take out one part after the other until the rest runs. Invariants: nothing opens by it: a route whose guard, service
//! or certificate is missing refuses its requests, and no other route gets them; only a missing error page is left out.
//! Applying a document stays all or nothing: only what the cluster has already activated comes here.
//! Neighbours: [`super::activation`] compiles, [`super::publish`] runs the rest and tries the whole again.

use std::fmt;

use crate::{
    config::document::{Document, PolicyKind, Protocol},
    proxy::{CompileError, PublishError},
};

/// A part of the current document that does not run on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedPart {
    /// Its section and name: `policy login`.
    pub part: String,
    /// What is wrong, naming the file or the address, for the operator alone.
    pub reason: String,
}

/// Why a document does not run here.
#[derive(Debug)]
pub(super) enum Unfit {
    Compile(CompileError),
    Listener(PublishError),
    /// Not a part's fault.
    Whole(String),
}

/// Takes out of the document what `unfit` names; none: nothing less than the document is at fault.
pub(super) fn take_out(document: &mut Document, unfit: &Unfit) -> Option<FailedPart> {
    let failed = |part: String, reason: &str| Some(FailedPart { part, reason: reason.to_owned() });
    match unfit {
        Unfit::Compile(CompileError::Policy { policy, pages, reason }) if !pages.is_empty() => {
            for kind in &mut document.policies.get_mut(policy)?.kinds {
                if let PolicyKind::ErrorPages(all) = kind {
                    all.retain(|page| !pages.contains(&page.file));
                }
            }
            failed(format!("policy {policy}.error_pages"), reason)
        }
        Unfit::Compile(CompileError::Policy { policy, reason, .. }) => {
            without_policy(document, policy);
            failed(format!("policy {policy}"), reason)
        }
        Unfit::Compile(CompileError::Certificate { certificate, reason }) => {
            without_certificate(document, certificate);
            failed(format!("certificate {certificate}"), reason)
        }
        Unfit::Compile(CompileError::ServiceTls { service, reason }) => {
            without_service(document, service);
            failed(format!("service {service}"), reason)
        }
        Unfit::Compile(CompileError::ListenerTls { listener, reason }) => {
            without_listener(document, listener);
            failed(format!("listener {listener}"), reason)
        }
        Unfit::Listener(error) => {
            without_listener(document, &error.listener);
            failed(
                format!("listener {}", error.listener),
                &format!("cannot open {}: {}", error.address, error.reason),
            )
        }
        Unfit::Compile(
            CompileError::Endpoint { .. } | CompileError::Listener { .. } | CompileError::Expressions(_),
        )
        | Unfit::Whole(_) => None,
    }
}

/// Pages are left out; whatever else a policy does may be a guard. Its name stays where a listener or `any_of` has it: the
/// routes that get it from there refuse their requests, on that listener alone.
fn without_policy(document: &mut Document, name: &str) {
    let policy = document.policies.remove(name);
    let is_guard = policy
        .is_none_or(|policy| policy.kinds.iter().any(|kind| !matches!(kind, PolicyKind::ErrorPages(_))));
    if !is_guard {
        document
            .listeners
            .values_mut()
            .for_each(|listener| listener.policies.retain(|policy| policy != name));
    }
    for route in &mut document.routes {
        let before = route.policies.len();
        route.policies.retain(|policy| policy != name);
        if is_guard && route.policies.len() < before {
            route.refuse_all();
        }
    }
}

/// A listener shows its other certificates; one that has no other stays closed.
fn without_certificate(document: &mut Document, name: &str) {
    document.certificates.remove(name);
    let mut closed = Vec::new();
    for (listener, settings) in &mut document.listeners {
        let Some(tls) = &mut settings.tls else { continue };
        tls.certificates.retain(|certificate| certificate != name);
        if tls.certificates.is_empty() && tls.acme.is_none() {
            closed.push(listener.clone());
        }
    }
    closed.iter().for_each(|listener| without_listener(document, listener));
}

fn without_listener(document: &mut Document, name: &str) {
    document.listeners.remove(name);
    // A route that names no listener is on all of them: one that was on this alone goes with it.
    document.routes.retain_mut(|route| {
        let was_on_some = !route.listeners.is_empty();
        route.listeners.retain(|listener| listener != name);
        !was_on_some || !route.listeners.is_empty()
    });
}

/// Who cannot verify a service's endpoints, or show them a certificate, sends them nothing.
fn without_service(document: &mut Document, name: &str) {
    document.services.remove(name);
    for route in &mut document.routes {
        if route.mirror.as_ref().is_some_and(|mirror| mirror.service == name) {
            route.mirror = None;
        }
        if route.services().any(|service| service == name) {
            route.refuse_all();
        }
    }
    let asks = |kind: &PolicyKind| matches!(kind, PolicyKind::ForwardAuth(auth) if auth.service == name);
    let guards = document.policies.iter().filter(|(_, policy)| policy.kinds.iter().any(asks));
    for guard in guards.map(|(policy, _)| policy.clone()).collect::<Vec<_>>() {
        without_policy(document, &guard);
    }
    let streams = document.listeners.iter().filter(|(_, listener)| {
        !matches!(listener.protocol, Protocol::Http) && listener.services().any(|service| service == name)
    });
    for listener in streams.map(|(listener, _)| listener.clone()).collect::<Vec<_>>() {
        without_listener(document, &listener);
    }
}

/// All of them in one line.
pub(super) fn listed(parts: &[FailedPart]) -> String {
    parts.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

// === impl FailedPart, Unfit ===

impl fmt::Display for FailedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.part, self.reason)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compile(error) => error.fmt(f),
            Self::Listener(error) => error.fmt(f),
            Self::Whole(reason) => f.write_str(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{check, document::Action};

    const DOCUMENT: &str = "
listeners:
  web: { address: '127.0.0.1:80' }
  secure: { address: '127.0.0.1:443', tls: { certificates: [a, b] } }
  cache: { address: '127.0.0.1:6379', protocol: tcp, service: store }
certificates:
  a: { cert_file: a.pem, key_file: a.key }
  b: { cert_file: b.pem, key_file: b.key }
services: { store: { tls: {} }, auth: {}, api: {} }
policies:
  login: { basic_auth: { users_file: users } }
  asked: { forward_auth: { service: store, path: / } }
  pages: { ip_allow: [127.0.0.1], error_pages: { '503': { file: sorry.html }, '404': { file: lost.html } } }
routes:
  - { name: admin, match: { path_prefix: /admin }, service: api, policies: [login, pages] }
  - { name: asked, match: { path_prefix: /asked }, service: api, policies: [asked] }
  - { name: inner, listeners: [secure], match: { path_prefix: /inner }, service: api }
  - { name: store, match: { path_prefix: /store }, split: [{ service: store, weight: 1 }, { service: api, weight: 9 }] }
  - { name: open, service: api, policies: [pages], mirror: { service: store, percent: 1 } }
";

    /// What is left of the document without a part: its listeners, and its routes with an `x` behind those that refuse.
    fn left(error: CompileError) -> (Vec<String>, Vec<String>, Document) {
        let mut document = check::document(DOCUMENT).unwrap();
        take_out(&mut document, &Unfit::Compile(error)).unwrap();
        let refuses = |action: &Action| if *action == Action::Unavailable { " x" } else { "" };
        let routes = document.routes.iter().map(|route| format!("{}{}", route.name, refuses(&route.action)));
        (document.listeners.keys().cloned().collect(), routes.collect(), document.clone())
    }

    #[test]
    fn without_its_guard_a_route_refuses_and_the_others_go_on() {
        let (_, routes, _) =
            left(CompileError::Policy { policy: "login".into(), pages: Vec::new(), reason: String::new() });
        assert_eq!(routes, ["admin x", "asked", "inner", "store", "open"]);
    }

    #[test]
    fn a_missing_error_page_is_left_out() {
        let (_, routes, document) = left(CompileError::Policy {
            policy: "pages".into(),
            pages: vec!["sorry.html".into()],
            reason: String::new(),
        });
        assert_eq!(routes, ["admin", "asked", "inner", "store", "open"]);
        assert_eq!(document.routes[0].policies, ["login", "pages"]);
        let rest = check::document(&DOCUMENT.replace("'503': { file: sorry.html }, ", "")).unwrap();
        assert_eq!(document.policies["pages"], rest.policies["pages"]);
    }

    #[test]
    fn a_listener_closes_with_its_last_certificate_and_its_routes_do_not_move_to_others() {
        let certificate =
            |name: &str| CompileError::Certificate { certificate: name.into(), reason: String::new() };
        let (listeners, _, mut document) = left(certificate("a"));
        assert_eq!(listeners, ["cache", "secure", "web"]);
        take_out(&mut document, &Unfit::Compile(certificate("b"))).unwrap();
        assert_eq!(document.listeners.keys().collect::<Vec<_>>(), ["cache", "web"]);
        assert!(!document.routes.iter().any(|route| route.name == "inner"));
    }

    #[test]
    fn nothing_is_sent_to_a_service_that_cannot_be_verified() {
        let (listeners, routes, document) =
            left(CompileError::ServiceTls { service: "store".into(), reason: String::new() });
        assert_eq!(listeners, ["secure", "web"]);
        assert_eq!(routes, ["admin", "asked x", "inner", "store x", "open"]);
        assert!(document.routes.iter().all(|route| route.services().all(|service| service != "store")));
    }
}

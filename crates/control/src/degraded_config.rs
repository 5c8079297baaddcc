//! Removes the components of the active document that cannot run on this node, for example because a file is
//! missing or a port is in use.
//!
//! Removal fails closed. A route that loses a policy or a service rejects its requests, and they do not fall
//! through to another route. Only a missing error page is simply skipped. This applies only to documents that
//! the cluster has already activated; applying a new document is all or nothing.

use std::fmt;

use gogate_config::{
    document::{Action, Document, PolicyKind, Protocol, Route, declared_name},
    problem::Cause,
};
use gogate_proxy::{CompileError, PublishError};

/// A component of the active document that cannot run on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedPart {
    /// The kind and name of the component, such as `policy login`.
    pub part: String,
    /// The cause of the failure. It may name a file or an address, so only operators may see it.
    pub reason: String,
}

impl FailedPart {
    pub(crate) fn of_listener(error: &PublishError) -> Self {
        Self {
            part: format!("listener {}", error.listener),
            reason: format!("cannot open {}: {}", error.address, error.reason),
        }
    }
}

/// The reason why this node cannot run a document.
#[derive(Debug)]
pub(crate) enum PrepareError {
    Compile(CompileError),
    Listener(PublishError),
    /// A failure that cannot be attributed to a single component.
    Whole(String),
    /// Like `Whole`, for a failure that programs can react to.
    Typed(Cause, String),
}

impl PrepareError {
    pub(crate) fn cause(&self) -> Cause {
        match self {
            Self::Compile(error) => error.to_cause(),
            Self::Listener(error) => {
                Cause::CannotRun { entry: Some(format!("listeners.{}", error.listener)) }
            }
            Self::Whole(_) => Cause::CannotRun { entry: None },
            Self::Typed(cause, _) => cause.clone(),
        }
    }
}

/// Removes the component that caused the error. Returns `None` if no single component is at fault.
pub(crate) fn remove_failed_component(document: &mut Document, failure: &PrepareError) -> Option<FailedPart> {
    let failed = |part: String, reason: &str| Some(FailedPart { part, reason: reason.to_owned() });
    match failure {
        PrepareError::Compile(CompileError::Policy { policy, pages, reason }) if !pages.is_empty() => {
            for kind in &mut document.policies.get_mut(policy)?.kinds {
                if let PolicyKind::ErrorPages(all) = kind {
                    all.retain(|page| !pages.contains(&page.file));
                }
            }
            failed(format!("policy {policy}.error_pages"), reason)
        }
        PrepareError::Compile(CompileError::Policy { policy, reason, .. }) => {
            remove_policy(document, policy);
            failed(format!("policy {policy}"), reason)
        }
        PrepareError::Compile(CompileError::Certificate { certificate, reason }) => {
            remove_certificate(document, certificate);
            failed(format!("certificate {certificate}"), reason)
        }
        PrepareError::Compile(CompileError::ServiceTls { service, reason }) => {
            remove_service(document, service);
            failed(format!("service {service}"), reason)
        }
        PrepareError::Compile(CompileError::ListenerTls { listener, server_name: Some(host), reason }) => {
            failed(close_server_name(document, listener, &host.to_string())?, reason)
        }
        PrepareError::Compile(CompileError::ListenerTls { listener, server_name: None, reason }) => {
            remove_listener(document, listener);
            failed(format!("listener {listener}"), reason)
        }
        PrepareError::Listener(error) => {
            remove_listener(document, &error.listener);
            Some(FailedPart::of_listener(error))
        }
        PrepareError::Compile(
            CompileError::Endpoint { .. } | CompileError::Listener { .. } | CompileError::Expressions(_),
        )
        | PrepareError::Whole(_)
        | PrepareError::Typed(..) => None,
    }
}

/// Removes the components that refer to a stored secret that is missing or unusable on this node.
pub(crate) fn remove_entries_without_secrets(document: &mut Document) -> Vec<FailedPart> {
    let references = document.secrets.clone();
    let failed = references.unresolved().map(|(reference, reason)| {
        if let ("listeners", [key, host, ..]) = (&*reference.section, &reference.keys[..])
            && key == "server_names"
            && let Some(part) = close_server_name(document, &reference.entry, host)
        {
            return FailedPart { part, reason: reason.to_owned() };
        }
        let kind = remove_entry(document, &reference.section, &reference.entry);
        FailedPart { part: format!("{kind} {}", reference.entry), reason: reason.to_owned() }
    });
    failed.collect()
}

/// Makes one server name of a listener close its connections, and returns the name of that component.
fn close_server_name(document: &mut Document, listener: &str, host: &str) -> Option<String> {
    let mut names = document.listeners.get_mut(listener)?.server_names.iter_mut();
    names.find(|name| name.host.to_string().eq_ignore_ascii_case(host))?.refuse_all();
    Some(format!("listener {listener}.server_names.{host}"))
}

/// Removes or disables an entry of a top-level section, and returns the kind of the entry.
fn remove_entry(document: &mut Document, section: &str, name: &str) -> &'static str {
    match section {
        "policies" => {
            remove_policy(document, name);
            "policy"
        }
        "certificates" => {
            remove_certificate(document, name);
            "certificate"
        }
        "listeners" => {
            remove_listener(document, name);
            "listener"
        }
        "services" => {
            let subsets: Vec<_> =
                document.services.keys().filter(|own| declared_name(own) == name).cloned().collect();
            subsets.iter().for_each(|service| remove_service(document, service));
            "service"
        }
        _ => {
            document.routes.iter_mut().filter(|route| route.name == name).for_each(Route::refuse_all);
            "route"
        }
    }
}

/// Removes a policy that cannot be loaded. Unless it only defines error pages, the policy may be access
/// control, so the routes that use it reject all requests.
///
/// Listeners and `any_of` policies keep their references to it. A route that inherits the policy from a
/// listener therefore rejects requests on that listener only.
fn remove_policy(document: &mut Document, name: &str) {
    let policy = document.policies.remove(name);
    let may_restrict_access = policy
        .is_none_or(|policy| policy.kinds.iter().any(|kind| !matches!(kind, PolicyKind::ErrorPages(_))));
    if !may_restrict_access {
        document
            .listeners
            .values_mut()
            .for_each(|listener| listener.policies.retain(|policy| policy != name));
    }
    for route in &mut document.routes {
        let before = route.policies.len();
        route.policies.retain(|policy| policy != name);
        if (may_restrict_access && route.policies.len() < before)
            || route.share_policies().any(|policy| policy == name)
        {
            route.refuse_all();
        }
    }
}

/// Removes a certificate, and closes every server name and listener that has nothing left to serve.
fn remove_certificate(document: &mut Document, name: &str) {
    document.certificates.remove(name);
    let mut closed = Vec::new();
    for (listener, settings) in &mut document.listeners {
        for server_name in &mut settings.server_names {
            let Some(tls) = server_name.tls.as_mut().filter(|tls| !tls.certificates.is_empty()) else {
                continue;
            };
            tls.certificates.retain(|certificate| certificate != name);
            if tls.certificates.is_empty() {
                server_name.refuse_all();
            }
        }
        let Some(tls) = &mut settings.tls else { continue };
        tls.certificates.retain(|certificate| certificate != name);
        if tls.certificates.is_empty() && tls.acme.is_none() && settings.server_names.is_empty() {
            closed.push(listener.clone());
        }
    }
    closed.iter().for_each(|listener| remove_listener(document, listener));
}

fn remove_listener(document: &mut Document, name: &str) {
    document.listeners.remove(name);
    // Remove the routes that used only this listener, because a route with an empty `listeners` list would
    // apply to all listeners.
    document.routes.retain_mut(|route| {
        let was_on_some = !route.listeners.is_empty();
        route.listeners.retain(|listener| listener != name);
        !was_on_some || !route.listeners.is_empty()
    });
}

/// Removes a service whose TLS settings cannot be loaded, and disables everything that sends traffic to it.
fn remove_service(document: &mut Document, name: &str) {
    document.services.remove(name);
    for route in &mut document.routes {
        if let Action::Models(models) = &mut route.action {
            models.remove_service(name);
        }
        route.mirrors.retain(|mirror| mirror.service != name);
        let stable = route.action.services().next().map_or("", String::as_str);
        route.canary.take_if(|canary| canary.service == name || canary.last_good_service(stable) == name);
        if route.services().any(|service| service == name) {
            route.refuse_all();
        }
    }
    let calls_service = |kind: &PolicyKind| kind.consulted_service().is_some_and(|service| service == name);
    let guards = document.policies.iter().filter(|(_, policy)| policy.kinds.iter().any(calls_service));
    for guard in guards.map(|(policy, _)| policy.clone()).collect::<Vec<_>>() {
        remove_policy(document, &guard);
    }
    for listener in document.listeners.values_mut() {
        let of_names = listener.server_names.iter_mut().flat_map(|server_name| &mut server_name.split);
        for share in of_names.chain(&mut listener.split) {
            share.service.take_if(|service| service == name);
        }
    }
    let streams = document.listeners.iter().filter(|(_, listener)| {
        !matches!(listener.protocol, Protocol::Http) && listener.services().any(|service| service == name)
    });
    for listener in streams.map(|(listener, _)| listener.clone()).collect::<Vec<_>>() {
        remove_listener(document, &listener);
    }
}

/// Formats the failed components as one line.
pub(crate) fn describe_failed_components(parts: &[FailedPart]) -> String {
    parts.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

impl fmt::Display for FailedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.part, self.reason)
    }
}

impl fmt::Display for PrepareError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compile(error) => error.fmt(f),
            Self::Listener(error) => error.fmt(f),
            Self::Whole(reason) | Self::Typed(_, reason) => f.write_str(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use gogate_config::{check, document::Action};

    use super::*;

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

    /// Returns the listeners, routes and document that remain after `error`. Routes that reject all requests
    /// are marked with ` x`.
    fn config_remaining_after_error(error: CompileError) -> (Vec<String>, Vec<String>, Document) {
        let mut document = check::document(DOCUMENT).unwrap();
        remove_failed_component(&mut document, &PrepareError::Compile(error)).unwrap();
        let refuses = |action: &Action| if *action == Action::Unavailable { " x" } else { "" };
        let routes = document.routes.iter().map(|route| format!("{}{}", route.name, refuses(&route.action)));
        (document.listeners.keys().cloned().collect(), routes.collect(), document.clone())
    }

    #[test]
    fn a_failed_auth_policy_closes_only_its_own_routes() {
        let (_, routes, _) = config_remaining_after_error(CompileError::Policy {
            policy: "login".into(),
            pages: Vec::new(),
            reason: String::new(),
        });
        assert_eq!(routes, ["admin x", "asked", "inner", "store", "open"]);
    }

    #[test]
    fn a_missing_secret_closes_only_the_server_name_or_route_that_needs_it() {
        let text = "
certificates:
  good: { cert_file: a, key_file: b }
  bad: { cert: '${secret:a}', key: '${secret:a}' }
listeners:
  web:
    address: '127.0.0.1:443'
    tls: { certificates: [good] }
    server_names:
      a.test: { certificates: [bad] }
      '*.B.test': { client_auth: required, client_ca_file: '${secret:a}' }
      c.test: { certificates: [bad, good] }
services: { api: {} }
policies: { key: { request_headers: { set: { x-key: '${secret:a}' } } } }
routes: [{ name: all, split: [{ service: api, weight: 1, policies: [key] }] }]";
        let mut document = check::document(text).unwrap();
        remove_entries_without_secrets(&mut document);
        let names = document.listeners["web"].server_names.iter();
        assert_eq!(names.map(|name| name.tls.is_some()).collect::<Vec<_>>(), [false, false, true]);
        assert_eq!(document.routes[0].action, Action::Unavailable);
    }

    #[test]
    fn a_missing_error_page_is_left_out() {
        let (_, routes, document) = config_remaining_after_error(CompileError::Policy {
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
    fn losing_its_last_certificate_removes_a_listener_and_its_routes() {
        let certificate =
            |name: &str| CompileError::Certificate { certificate: name.into(), reason: String::new() };
        let (listeners, _, mut document) = config_remaining_after_error(certificate("a"));
        assert_eq!(listeners, ["cache", "secure", "web"]);
        remove_failed_component(&mut document, &PrepareError::Compile(certificate("b"))).unwrap();
        assert_eq!(document.listeners.keys().collect::<Vec<_>>(), ["cache", "web"]);
        assert!(!document.routes.iter().any(|route| route.name == "inner"));
    }

    #[test]
    fn a_service_with_failed_tls_settings_receives_no_traffic() {
        let (listeners, routes, document) = config_remaining_after_error(CompileError::ServiceTls {
            service: "store".into(),
            reason: String::new(),
        });
        assert_eq!(listeners, ["secure", "web"]);
        assert_eq!(routes, ["admin", "asked x", "inner", "store x", "open"]);
        assert!(document.routes.iter().all(|route| route.services().all(|service| service != "store")));
    }
}

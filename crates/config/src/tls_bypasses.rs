//! Warns about documents in which clients miss the TLS listener that is meant for them.

use std::collections::HashMap;

use crate::{
    document::{
        Action, ClientAuth, Document, HostPattern, Listener, Match, PolicyKind, Respond, Route, ServerName,
    },
    generated_name::written_name,
    problem::Problem,
};

/// Finds the routes that require a client certificate on one listener, and are also on a listener that does not. A route that
/// names its listeners is exempt, because that choice is deliberate.
pub(crate) fn find_routes_without_client_certificates(document: &Document) -> Vec<Problem> {
    let listeners: Vec<_> = document.listeners.iter().filter(|(_, listener)| listener.is_http()).collect();
    let requires_any = |listener: &Listener| {
        let of_names = listener.server_names.iter().filter_map(|entry| Some(entry.tls.as_ref()?.client_auth));
        of_names
            .chain(listener.tls.as_ref().map(|tls| tls.client_auth))
            .any(|own| own == ClientAuth::Required)
    };
    let requiring: Vec<_> = listeners.iter().filter(|(_, listener)| requires_any(listener)).collect();
    let warning = |(position, route): (usize, &Route)| {
        if !route.listeners.is_empty() || serves_no_content(route) {
            return None;
        }
        // A route for many hosts is open for a protected host among them, unless that host has a route of its own for all requests.
        let has_own_route = |host: &HostPattern| {
            let is_whole_host =
                |other: &Route| other.matches == Match { host: host.clone(), ..Match::default() };
            document.routes.iter().any(|other| other.listeners.is_empty() && is_whole_host(other))
        };
        let named =
            requiring.iter().flat_map(|(_, listener)| &listener.server_names).map(|entry| &entry.host);
        let included = named.filter(|host| is_below(host, &route.matches.host) && !has_own_route(host));
        let (host, protected, open) =
            std::iter::once(&route.matches.host).chain(included).find_map(|host| {
                let (protected, _) =
                    requiring.iter().find(|(_, listener)| requires_certificate(listener, host))?;
                let (open, _) = listeners.iter().find(|(_, listener)| {
                    !requires_certificate(listener, host) && !redirects_to_https(document, listener, route)
                })?;
                Some((host, protected, open))
            })?;
        let of_host = if *host == route.matches.host { String::new() } else { format!(" on `{host}`") };
        let problem = format!(
            "the listener `{protected}` requires a client certificate for route `{}`{of_host}, but the listener `{open}` serves the route without one",
            route.name
        );
        let suggestion =
            format!("write listeners: [{protected}], or list both listeners if that is intended");
        Some(Problem { path: format!("routes[{position}]"), ..Problem::general(problem, Some(suggestion)) })
    };
    document.routes.iter().enumerate().filter_map(warning).collect()
}

/// Finds the routes with a list of hosts of which a listener requires a client certificate for only some. Clients without a
/// certificate reach such a route under its other hosts.
pub(crate) fn find_partly_protected_host_lists(document: &Document) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for (name, listener) in
        document.listeners.iter().filter(|(_, own)| own.is_http() && !own.server_names.is_empty())
    {
        // The document has a copy of the route for each listed host.
        let routes = document
            .routes
            .iter()
            .enumerate()
            .filter(|(_, route)| route.is_on(name) && !serves_no_content(route));
        let (protected, open): (Vec<_>, Vec<_>) =
            routes.partition(|(_, route)| requires_certificate(listener, &route.matches.host));
        let protected_hosts: HashMap<&str, &HostPattern> = protected
            .into_iter()
            .map(|(_, route)| (written_name(&route.name), &route.matches.host))
            .collect();
        for (position, route) in open {
            let route_name = written_name(&route.name);
            let Some(protected_host) = protected_hosts.get(route_name) else { continue };
            let problem = format!(
                "the listener `{name}` requires a client certificate for `{protected_host}`, but serves route `{route_name}` without one on `{}`",
                route.matches.host
            );
            let suggestion = "set `client_auth` for all hosts of the route, or write a separate route for the public hosts";
            warnings.push(Problem {
                path: format!("routes[{position}]"),
                ..Problem::general(problem, Some(suggestion.into()))
            });
        }
    }
    warnings
}

fn serves_no_content(route: &Route) -> bool {
    matches!(route.action, Action::Redirect(_) | Action::Respond(Respond { status: 400.., .. }))
}

/// Finds an `https_only` policy that redirects to port 443 although HTTPS has another port. Other ports are often mapped to 80 and
/// 443, so the check applies only if the plain listener has port 80 or a loopback address.
pub(crate) fn find_redirect_to_unused_port(document: &Document) -> Option<Problem> {
    let (name, _) =
        document.policies.iter().find(|(_, policy)| policy.kinds.contains(&PolicyKind::HttpsOnly))?;
    let (secure, plain): (Vec<_>, Vec<_>) = document
        .listeners
        .values()
        .filter(|listener| listener.is_http())
        .partition(|listener| listener.tls.is_some());
    let is_reached_directly =
        |listener: &&Listener| listener.address.port() == 80 || listener.address.ip().is_loopback();
    let port = secure.first()?.address.port();
    let has_default_port = document.listeners.values().any(|listener| listener.address.port() == 443);
    (!has_default_port && plain.iter().any(is_reached_directly) && document.trusted_proxies.is_empty()).then(|| {
        let problem = format!("`https_only` redirects to port 443, but HTTPS is served on port {port}");
        let suggestion = format!("unless port 443 leads there, use a route with redirect: {{ to: \"https://{{host}}:{port}{{uri}}\" }}");
        Problem { path: format!("policies.{name}"), ..Problem::general(problem, Some(suggestion)) }
    })
}

/// Finds the entries of `server_names` that require a client certificate for a host without a route of its own. The host is then
/// misspelt, or its route also serves other names without a certificate.
/// A document without routes is exempt, because the routes come from other parts or from containers then.
pub(crate) fn find_protections_of_unused_hosts(document: &Document) -> Vec<Problem> {
    let is_used = |host: &HostPattern| {
        let mut routed = document.routes.iter().map(|route| &route.matches.host);
        document.routes.is_empty() || routed.any(|own| own == host || is_below(own, host))
    };
    let listeners = document
        .listeners
        .iter()
        .filter(|(_, listener)| listener.is_http() && !requires_certificate(listener, &HostPattern::Any));
    let entries =
        listeners.flat_map(|(name, listener)| listener.server_names.iter().map(move |entry| (name, entry)));
    let unused = entries.filter(|(_, entry)| {
        entry.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Required) && !is_used(&entry.host)
    });
    let warning = |(name, entry): (&String, &ServerName)| Problem {
        path: format!("listeners.{name}.server_names"),
        ..Problem::general(
            format!(
                "`{}` requires a client certificate, but no route has this host; a route for more hosts is served without a certificate under its other names",
                entry.host
            ),
            Some("check the spelling, or give the protected route this host".into()),
        )
    };
    unused.map(warning).collect()
}

/// Finds a trusted proxy whose `X-Forwarded-Client-Cert` precedes the certificate that a listener has verified.
pub(crate) fn find_trusted_certificate_header(document: &Document) -> Option<Problem> {
    let position = document.trusted_proxies.iter().position(|proxy| proxy.sets.is_none())?;
    let (name, _) = document.listeners.iter().find(|(_, listener)| {
        let of_names = listener.server_names.iter().filter_map(|entry| entry.tls.as_ref());
        listener.is_http()
            && (listener.tls.as_ref().is_some_and(|tls| tls.client_ca_file.is_some())
                || of_names.into_iter().any(|tls| tls.client_ca_file.is_some()))
    })?;
    let problem = format!(
        "the listener `{name}` verifies client certificates, but any client in this range can also send `X-Forwarded-Client-Cert`"
    );
    let suggestion =
        "list the headers that the proxy sets, as in { address: 10.0.0.0/8, sets: [X-Forwarded-Proto] }";
    Some(Problem {
        path: format!("trusted_proxies[{position}]"),
        ..Problem::general(problem, Some(suggestion.into()))
    })
}

/// Returns whether `outer` matches more hosts than `host`, including those of `host`.
fn is_below(host: &HostPattern, outer: &HostPattern) -> bool {
    match (host, outer) {
        (HostPattern::Exact(name) | HostPattern::Wildcard(name), HostPattern::Wildcard(parent)) => {
            name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
        }
        _ => *outer == HostPattern::Any && host != outer,
    }
}

fn requires_certificate(listener: &Listener, host: &HostPattern) -> bool {
    let specificity = |pattern: &HostPattern| match pattern {
        _ if pattern == host => Some(usize::MAX),
        HostPattern::Wildcard(parent) if is_below(host, pattern) => Some(parent.len()),
        _ => None,
    };
    let entries = listener.server_names.iter().filter_map(|entry| Some((specificity(&entry.host)?, entry)));
    let client_auth = match entries.max_by_key(|(specificity, _)| *specificity) {
        Some((_, entry)) => entry.tls.as_ref().map(|tls| tls.client_auth),
        None => listener.tls.as_ref().map(|tls| tls.client_auth),
    };
    client_auth == Some(ClientAuth::Required)
}

fn redirects_to_https(document: &Document, listener: &Listener, route: &Route) -> bool {
    let mut policies = route.policies_with(&listener.policies).filter_map(|name| document.policies.get(name));
    let host = route.matches.host.to_string();
    let mut automatic = document.listeners.values().filter_map(|listener| listener.tls.as_ref());
    listener.tls.is_none()
        // `https_only` admits the plain requests of a trusted proxy that has terminated TLS.
        && (document.trusted_proxies.is_empty() && policies.any(|policy| policy.kinds.contains(&PolicyKind::HttpsOnly))
            || automatic.any(|tls| tls.hosts().contains(&host)))
}

#[cfg(test)]
mod tests {
    use crate::check::document_and_warnings;

    const CLIENT_AUTH: &str = "client_auth: required, client_ca_file: /ca.pem";

    fn count_warnings(web: &str, secure: &str, route: &str, subject: &str) -> usize {
        let text = format!(
            "certificates: {{ own: {{ cert_file: /own.pem, key_file: /own.key }} }}
listeners: {{ web: {{ address: '{web}' }}, secure: {{ {secure} }} }}
policies: {{ encrypted: {{ https_only: true }} }}
routes: [{{ name: admin, service: '127.0.0.1:9000', {route} }}]"
        );
        let (_, warnings) = document_and_warnings(&text).unwrap();
        warnings.iter().filter(|warning| warning.problem.contains(subject)).count()
    }

    #[test]
    fn a_route_that_avoids_client_certificates_on_another_listener_causes_a_warning() {
        let whole = format!("address: '0.0.0.0:443', tls: {{ certificates: [own], {CLIENT_AUTH} }}");
        let by_name = format!(
            "address: '0.0.0.0:443', tls: {{ certificates: [own] }}, \
             server_names: {{ '*.corp.test': {{ {CLIENT_AUTH} }}, www.corp.test: {{ client_auth: none }} }}"
        );
        for (secure, route, expected) in [
            (&whole, "", 1),
            (&whole, "listeners: [web, secure]", 0),
            (&whole, "policies: [encrypted]", 0),
            (&by_name, "match: { host: admin.corp.test }", 1),
            (&by_name, "match: { host: admin.corp.test }, listeners: [secure]", 0),
            (&by_name, "match: { host: '*.test' }", 1),
            (&by_name, "", 1),
            (&by_name, "match: { host: www.corp.test }", 0),
            (&by_name, "match: { host: notcorp.test }", 0),
        ] {
            assert_eq!(
                count_warnings("0.0.0.0:80", secure, route, "serves the route without one"),
                expected,
                "{secure} {route}"
            );
        }
    }

    #[test]
    fn a_list_of_hosts_that_differ_in_client_authentication_causes_a_warning() {
        let secure = format!(
            "address: '0.0.0.0:443', tls: {{ certificates: [own] }}, server_names: {{ '*.corp.test': {{ {CLIENT_AUTH} }} }}"
        );
        for (hosts, expected) in [
            ("a.corp.test, www.test", 1),
            ("www.test, a.corp.test", 1),
            ("a.corp.test, b.corp.test", 0),
            ("www.test, shop.test", 0),
        ] {
            let route = format!("match: {{ host: [{hosts}] }}, listeners: [secure]");
            let count = count_warnings(
                "0.0.0.0:80",
                &secure,
                &route,
                "serves route `admin` without one on `www.test`",
            );
            assert_eq!(count, expected, "{hosts}");
        }
    }

    #[test]
    fn a_protected_host_without_a_route_causes_a_warning() {
        let secure = format!(
            "address: '0.0.0.0:443', tls: {{ certificates: [own] }}, server_names: {{ admn.test: {{ {CLIENT_AUTH} }} }}"
        );
        for (route, expected) in
            [("match: { host: admin.test }", 1), ("match: { host: admn.test }", 0), ("", 1)]
        {
            assert_eq!(
                count_warnings("0.0.0.0:80", &secure, route, "no route has this host"),
                expected,
                "{route}"
            );
        }
    }

    #[test]
    fn https_only_does_not_replace_a_client_certificate_behind_a_trusted_proxy() {
        let secure = format!("address: '0.0.0.0:443', tls: {{ certificates: [own], {CLIENT_AUTH} }}");
        let route = "policies: [encrypted] }]\ntrusted_proxies: [{ address: 10.0.0.0/8";
        assert_eq!(count_warnings("0.0.0.0:80", &secure, route, "serves the route without one"), 1);
    }

    #[test]
    fn a_host_that_does_not_inherit_the_protection_of_its_wildcard_causes_a_warning() {
        for (own, expected) in [("certificates: [own]", 1), ("client_auth: none", 0)] {
            let secure = format!(
                "address: '0.0.0.0:443', tls: {{ certificates: [own] }}, server_names: {{ '*.corp.test': {{ {CLIENT_AUTH} }}, a.corp.test: {{ {own} }} }}"
            );
            assert_eq!(count_warnings("0.0.0.0:80", &secure, "", "does not inherit"), expected, "{own}");
        }
    }

    #[test]
    fn https_only_causes_a_warning_if_port_443_is_neither_served_nor_mapped() {
        for (web, port, expected) in [
            ("0.0.0.0:80", 8443, 1),
            ("127.0.0.1:8080", 8443, 1),
            ("0.0.0.0:8080", 8443, 0),
            ("0.0.0.0:80", 443, 0),
        ] {
            let secure = format!("address: '0.0.0.0:{port}', tls: {{ certificates: [own] }}");
            assert_eq!(
                count_warnings(web, &secure, "policies: [encrypted]", "port 443"),
                expected,
                "{web} {port}"
            );
        }
    }
}

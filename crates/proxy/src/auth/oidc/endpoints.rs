//! Finds the policies to which a callback or a logout belongs.
//!
//! These paths are served before routing, on every host that has a route with the policy. A route such as
//! `/admin` therefore works without another route for `/oauth2/callback`.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use gogate_config::document::HostPattern;
use gogate_http::worker::error::ProxyError;
use http::{Method, Response, request::Parts};

use super::{
    browser::BrowserRequest,
    cookies::LoginCookies,
    policy::{OidcPolicy, Site, cookie_name_of},
    prefetch::is_prefetch,
};

/// The callback and logout paths of one listener.
#[derive(Debug, Default)]
pub(crate) struct LoginEndpoints {
    by_path: BTreeMap<String, Vec<(HostPattern, Arc<OidcPolicy>)>>,
    /// The index of the first route that uses a login, by the prefix of that login's states.
    first_routes: BTreeMap<String, usize>,
    /// Like `first_routes`, for each exact host. A provider can accept the redirect URI of one host, and reject that of another.
    first_routes_of_hosts: BTreeMap<(String, String), usize>,
}

/// The policies that serve the host and path of one request.
pub(crate) struct LoginEndpoint<'a> {
    policies: Vec<&'a OidcPolicy>,
    /// Whether the host and path are the redirect URI of more than one provider.
    has_several_issuers: bool,
    /// The index of the route whose login the request completes.
    pub(crate) route: Option<usize>,
}

impl LoginEndpoints {
    pub(crate) fn add(&mut self, route: usize, host: &HostPattern, policy: &Arc<OidcPolicy>) {
        self.first_routes.entry(policy.party.state_prefix.clone()).or_insert(route);
        if let HostPattern::Exact(name) = host {
            self.first_routes_of_hosts
                .entry((policy.party.state_prefix.clone(), name.clone()))
                .or_insert(route);
        }
        for path in [&policy.settings.callback_path, &policy.settings.logout_path] {
            let entries = self.by_path.entry(path.clone()).or_default();
            if !entries.last().is_some_and(|(last_host, last)| last_host == host && Arc::ptr_eq(last, policy))
            {
                entries.push((host.clone(), Arc::clone(policy)));
            }
        }
    }

    /// Returns the index of the route for which the logins of `policy` on `host` are counted.
    pub(crate) fn first_route(&self, policy: &OidcPolicy, host: &str) -> Option<usize> {
        let prefix = &policy.party.state_prefix;
        self.first_routes_of_hosts
            .get(&(prefix.clone(), host.to_owned()))
            .or_else(|| self.first_routes.get(prefix))
            .copied()
    }

    pub(crate) fn has_path(&self, path: &str) -> bool {
        self.by_path.contains_key(path)
    }

    /// Returns `None` if the request should be routed. `host` must be in lower case and have no port.
    ///
    /// If `has_own_routes`, the host may run an application with the same paths. A policy of a wildcard route
    /// then takes only the requests that carry its state or its session.
    pub(crate) fn find(&self, parts: &Parts, host: &str, has_own_routes: bool) -> Option<LoginEndpoint<'_>> {
        let cookies = LoginCookies::peek(&parts.headers);
        let may_take = |policy: &OidcPolicy| {
            let has_state =
                || parts.uri.query().is_some_and(|query| query.contains(&policy.party.state_prefix));
            let has_session = |is_https| {
                let jar = policy.session_site(Site::of_host(is_https, host.as_bytes(), &cookies)).jar;
                policy.scopes().into_iter().any(|scope| jar.get(cookie_name_of(scope)).is_some())
            };
            let is_logout = parts.uri.path() == policy.settings.logout_path;
            !has_own_routes || if is_logout { has_session(true) || has_session(false) } else { has_state() }
        };
        let entries = self.by_path.get(parts.uri.path())?.iter().filter(|(pattern, _)| match pattern {
            HostPattern::Exact(name) => name == host,
            HostPattern::Wildcard(parent) => {
                host.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            HostPattern::Any => true,
        });
        let mut policies: Vec<&OidcPolicy> = entries
            .clone()
            .filter(|(pattern, policy)| matches!(pattern, HostPattern::Exact(_)) || may_take(policy))
            .map(|(_, policy)| &**policy)
            .collect();
        if policies.iter().all(|policy| policy.settings.callback_path != parts.uri.path()) {
            policies.extend(self.policies_of_same_domain(&policies, parts.uri.path()));
        }
        // Policies that do not take this request also count, because in a mix-up attack the code comes from
        // another provider than the state.
        let mut issuers = entries
            .filter(|(_, policy)| policy.settings.callback_path == parts.uri.path())
            .map(|(_, policy)| &policy.settings.issuer);
        let has_several_issuers = issuers.next().is_some_and(|first| issuers.any(|other| other != first));
        let endpoint = LoginEndpoint { policies, has_several_issuers, route: None };
        let route = endpoint.policy_of_callback(parts).and_then(|policy| self.first_route(policy, host));
        (!endpoint.policies.is_empty()).then_some(LoginEndpoint { route, ..endpoint })
    }

    /// Returns the policies on any host that have the client and the `cookie_domain` of one of `policies`. A logout ends their
    /// sessions too, which are separate if the policies differ in their scopes, login parameters or forwarded tokens.
    fn policies_of_same_domain(&self, policies: &[&OidcPolicy], logout_path: &str) -> Vec<&OidcPolicy> {
        let with_domain: Vec<_> = policies
            .iter()
            .map(|policy| &policy.settings)
            .filter(|own| own.cookie_domain.is_some())
            .collect();
        if with_domain.is_empty() {
            return Vec::new();
        }
        let is_related = |OidcPolicy { settings: other, .. }: &OidcPolicy| {
            other.callback_path != logout_path
                && with_domain.iter().any(|own| {
                    (&own.cookie_domain, &own.issuer, &own.client_id)
                        == (&other.cookie_domain, &other.issuer, &other.client_id)
                })
        };
        let all = self.by_path.values().flatten().map(|(_, policy)| &**policy);
        let by_scope: BTreeMap<_, _> = all
            .filter(|policy| is_related(policy))
            .map(|policy| (&policy.party.session_scope, policy))
            .collect();
        by_scope.into_values().collect()
    }
}

impl LoginEndpoint<'_> {
    /// Returns the policy whose login a callback completes, or `None` for a logout and for an unknown state.
    fn policy_of_callback(&self, parts: &Parts) -> Option<&OidcPolicy> {
        let query = parts.uri.query()?;
        let is_own = |policy: &&OidcPolicy| {
            policy.settings.callback_path == parts.uri.path() && query.contains(&policy.party.state_prefix)
        };
        self.policies.iter().copied().find(is_own)
    }

    pub(crate) async fn respond(self, request: BrowserRequest<'_>) -> Result<Response<Bytes>, ProxyError> {
        if is_prefetch(&request.parts.headers) {
            return Err(request.refuse_prefetch());
        }
        let is_callback = |policy: &&OidcPolicy| policy.settings.callback_path == request.parts.uri.path();
        let (callbacks, logouts): (Vec<_>, Vec<_>) = self.policies.into_iter().partition(is_callback);
        match (callbacks.is_empty(), &request.parts.method) {
            (false, &Method::GET) => request.callback(&callbacks, self.has_several_issuers).await,
            (false, _) => Err(ProxyError::MethodNotAllowed(vec![Method::GET])),
            (true, &Method::GET | &Method::POST) => request.logout(&logouts).await,
            (true, _) => Err(ProxyError::MethodNotAllowed(vec![Method::GET, Method::POST])),
        }
    }
}

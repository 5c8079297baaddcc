//! Sends requests to one route as its users, and checks the rules that apply to every single response.

use std::sync::{
    LazyLock,
    atomic::{AtomicU64, Ordering},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{Method, Request};
use serde_json::json;

use super::{
    answer::Answer,
    client::{Client, PROTOCOLS, Protocol},
    samples::{Combination, Login},
    service::{ANYBODY, Received},
    site::{Site, USERS, WRITE_ROUTE, host_of, key_of},
};
use crate::authentication::jwt::{hs256_token, unix_time_after};

pub const STRANGER: &str = "stranger";
/// A user always sends the same token, because the cache keeps the responses for different tokens apart.
static TOKEN_EXPIRY: LazyLock<i64> = LazyLock::new(|| unix_time_after(24 * 3600));

#[derive(Debug)]
pub struct Violation {
    pub rule: &'static str,
    pub route: String,
    pub detail: String,
}

/// A request, as the node's bookkeeping should show it.
#[derive(Debug)]
pub struct Sent {
    pub id: String,
    /// The route's name, or `None` for a URL of the gateway itself.
    pub route: Option<String>,
    pub status: u16,
    pub is_cache_hit: bool,
    /// Whether the route must refuse the request.
    pub is_unauthorized: bool,
    /// The consumer who pays for the request.
    pub billed: Option<&'static str>,
}

/// One request of a visit, with its response and what the application received.
#[derive(Debug, Clone)]
pub struct Step {
    pub description: String,
    pub answer: Answer,
    pub received: Vec<Received>,
}

pub type Transcript = Vec<Step>;

#[derive(Default)]
pub struct Report {
    pub transcript: Transcript,
    pub sent: Vec<Sent>,
    pub violations: Vec<Violation>,
}

#[derive(Clone)]
pub struct Probe {
    pub user: &'static str,
    pub method: Method,
    pub target: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
    /// `None` takes the next protocol in turn.
    pub protocol: Option<Protocol>,
    /// Whether the application must receive the same requests on an equivalent route.
    pub is_repeatable: bool,
}

pub struct Visit<'a> {
    pub site: &'a Site,
    client: &'a mut Client,
    route: &'a str,
    pub combination: &'a Combination,
    next_protocol: usize,
    /// The session cookies of each user.
    sessions: [Vec<String>; 2],
    pub report: Report,
}

pub fn get(user: &'static str, resource: &str) -> Probe {
    let target = format!("/site/{resource}");
    Probe {
        user,
        method: Method::GET,
        target,
        headers: Vec::new(),
        body: Bytes::new(),
        protocol: None,
        is_repeatable: true,
    }
}

impl Probe {
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    pub fn method(self, method: Method) -> Self {
        Self { method, ..self }
    }
}

impl<'a> Visit<'a> {
    /// Logs the users in. `position` determines the first protocol, so that routes use different ones for a step.
    pub async fn begin(
        site: &'a Site,
        client: &'a mut Client,
        route: &'a str,
        combination: &'a Combination,
        position: usize,
    ) -> Self {
        let (sessions, report) = Default::default();
        let mut visit = Self { site, client, route, combination, next_protocol: position, sessions, report };
        if combination.logins().any(|login| login == Login::Session) && !combination.refuses_all() {
            for (index, user) in USERS.into_iter().enumerate() {
                visit.log_in(index, user).await;
            }
        }
        visit
    }

    pub fn host(&self) -> String {
        host_of(self.route)
    }

    /// Reports a broken rule if `problem` is `Some`.
    pub fn check(&mut self, rule: &'static str, problem: Option<String>) {
        let route = self.combination.to_string();
        self.report.violations.extend(problem.map(|detail| Violation { rule, route, detail }));
    }

    pub async fn send(&mut self, probe: Probe) -> Answer {
        let (combination, user) = (self.combination, probe.user);
        let description = format!("{} {} {:?} as {user}", probe.method, probe.target, probe.headers);
        let is_for_route = probe.method != Method::PUT;
        let is_unauthorized =
            is_for_route && (combination.refuses_all() || (user == STRANGER && combination.has_login()));
        let (answer, mut sent) =
            self.exchange(&probe, if is_for_route { self.route } else { WRITE_ROUTE }).await;
        let is_consumer = is_for_route && combination.logins().any(|login| login == Login::ConsumerKey);
        let is_free = (combination.action.always_fails && answer.status >= 500)
            || (combination.action.refunds_requests && matches!(answer.status, 400 | 405))
            || (combination.login_reads_body() && answer.status == 413);
        sent.billed = (is_consumer && !is_unauthorized && !is_free).then_some(user);
        sent.is_unauthorized = is_unauthorized;
        let mut received = self.site.services.received(&sent.id);
        received.retain(|request| !request.is_mirrored);

        let problem = |is_broken: bool| {
            is_broken.then(|| format!("{description}: {} {:?}", answer.status, answer.headers))
        };
        let is_refused = matches!(answer.status, 401 | 403);
        self.check(
            "without credentials, a request is refused and nothing comes from the cache",
            problem(is_unauthorized && (!is_refused || answer.cache_status.is_some())),
        );
        self.check("a user with credentials is admitted", problem(!is_unauthorized && is_refused));
        self.check(
            "no limit refuses a request, because all permits are returned",
            problem(answer.status == 429),
        );
        self.check(
            "nobody gets a response that was made for somebody else",
            problem(answer.header("x-made-for").is_some_and(|owner| ![user, ANYBODY].contains(&owner))),
        );
        let expected_user = (is_for_route && combination.has_login()).then_some(user);
        self.check(
            "the service receives the verified identity, and no forged one",
            problem(received.iter().any(|request| request.user.as_deref() != expected_user)),
        );

        self.report.sent.push(sent);
        let received = if probe.is_repeatable { received } else { Vec::new() };
        self.report.transcript.push(Step { description, answer: answer.clone(), received });
        answer
    }

    /// Sends a request over every protocol, and returns the first response.
    pub async fn send_over_all_protocols(&mut self, probe: Probe) -> Answer {
        let start = self.next_protocol;
        let mut first: Option<(Protocol, Answer)> = None;
        for protocol in (start..start + PROTOCOLS.len()).map(|index| PROTOCOLS[index % PROTOCOLS.len()]) {
            let answer = self.send(Probe { protocol: Some(protocol), ..probe.clone() }).await;
            let (first_protocol, first) = first.get_or_insert_with(|| (protocol, answer.clone()));
            let (method, target) = (&probe.method, &probe.target);
            let problem = first.difference(&answer).map(|difference| {
                format!(
                    "{method} {target}, {first_protocol:?} against {protocol:?} ({:?}): {difference}",
                    answer.cache_status
                )
            });
            self.check("the three protocols agree, and so do a hit and a miss", problem);
            let problem = (first.cookies != answer.cookies)
                .then(|| format!("{:?} against {:?}", first.cookies, answer.cookies));
            self.check("a hit sets the same cookies as a miss", problem);
        }
        first.unwrap().1
    }

    /// Sends a request for which the rules of the visit's route do not hold, because it matches another route.
    pub async fn send_to_neighbour(&mut self, probe: Probe) -> Answer {
        self.exchange(&probe, self.route).await.0
    }

    async fn exchange(&mut self, probe: &Probe, route: &str) -> (Answer, Sent) {
        static REQUESTS: AtomicU64 = AtomicU64::new(0);
        let id = format!("request-{:012}", REQUESTS.fetch_add(1, Ordering::Relaxed));
        let protocol = probe.protocol.unwrap_or(PROTOCOLS[self.next_protocol % PROTOCOLS.len()]);
        self.next_protocol += usize::from(probe.protocol.is_none());
        let (target, credentials) = self.with_credentials(probe);
        let mut request =
            Request::builder().method(&probe.method).uri(format!("https://{}{target}", self.host()));
        // Everybody claims to be the first user.
        for (name, value) in [("x-request-id", id.clone()), ("x-user", USERS[0].into())]
            .iter()
            .chain(&credentials)
            .chain(&probe.headers)
        {
            request = request.header(*name, value);
        }
        let response = self.client.send(protocol, request.body(probe.body.clone()).unwrap()).await;
        let response = response.unwrap_or_else(|error| {
            panic!("[{}] {} {target} over {protocol:?}: {error:?}", self.combination, probe.method)
        });
        let answer = Answer::new(&response, &id);
        let (route, status, is_cache_hit) = (Some(route.to_owned()), answer.status, answer.is_cache_hit());
        (answer, Sent { id, route, status, is_cache_hit, is_unauthorized: false, billed: None })
    }

    /// Returns the target and the headers with which the user passes the route's authentication.
    fn with_credentials(&self, Probe { user, target, .. }: &Probe) -> (String, Vec<(&'static str, String)>) {
        let (mut target, mut headers, mut cookies) = (target.clone(), Vec::new(), Vec::new());
        let Some(index) = USERS.iter().position(|known| known == user) else { return (target, headers) };
        let token = || hs256_token(&json!({ "sub": user, "exp": *TOKEN_EXPIRY }));
        for login in self.combination.logins() {
            match login {
                Login::BearerToken => headers.push(("authorization", format!("Bearer {}", token()))),
                Login::TokenCookie => cookies.push(format!("token={}", token())),
                Login::KeyOrPassword if index == 0 => headers.push(("x-api-key", key_of(user))),
                Login::Key | Login::ConsumerKey => headers.push(("x-api-key", key_of(user))),
                Login::QueryKey => {
                    target +=
                        &format!("{}key={}", if target.contains('?') { '&' } else { '?' }, key_of(user));
                }
                Login::Password | Login::KeyOrPassword => {
                    headers
                        .push(("authorization", format!("Basic {}", STANDARD.encode(format!("{user}:pw")))));
                }
                Login::Session => cookies.extend(self.sessions[index].iter().cloned()),
                // `forward_auth` and `ext_authz` read the same ticket.
                Login::Ticket if headers.iter().any(|(name, _)| *name == "x-ticket") => {}
                Login::Ticket => headers.push(("x-ticket", (*user).to_owned())),
            }
        }
        // On a route without authentication, the application has a login of its own.
        cookies.extend((!self.combination.has_login()).then(|| format!("user={user}")));
        headers.extend((!cookies.is_empty()).then(|| ("cookie", cookies.join("; "))));
        (target, headers)
    }

    async fn log_in(&mut self, index: usize, user: &'static str) {
        let (redirect, sent) =
            self.exchange(&get(user, "page.html").header("accept", "text/html"), self.route).await;
        self.report.sent.push(Sent { is_unauthorized: true, ..sent });
        assert_eq!(redirect.status, 302, "[{}] {redirect:?}", self.combination);
        self.sessions[index] = redirect.cookies.clone();
        let site = self.site;
        let _current_user = site.login_lock.lock().await;
        {
            let mut provider = site.provider.state.lock();
            (provider.userinfo, provider.overrides) = (json!({ "sub": user }), json!({ "sub": user }));
        }
        let target =
            format!("/oauth2/callback?{}", site.provider.approve(redirect.header("location").unwrap()));
        let (callback, sent) = self.exchange(&Probe { target, ..get(user, "") }, self.route).await;
        self.report.sent.push(Sent { route: None, ..sent });
        assert_eq!(callback.status, 303, "[{}] {callback:?}", self.combination);
        self.sessions[index] = callback.cookies.into_iter().filter(|cookie| !cookie.ends_with('=')).collect();
    }
}

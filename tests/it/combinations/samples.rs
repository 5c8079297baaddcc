//! The samples from which routes are generated. Every kind of policy and action needs at least one.

use std::{cmp::Ordering, fmt, hash::Hash};

use gogate::config::document::{Action, PolicyKind};

#[derive(Debug)]
pub struct Sample {
    pub name: &'static str,
    /// The keys of a policy or a route. The site replaces placeholders such as `$FILES`.
    pub keys: &'static str,
    /// Whether `keys` belong to a policy instead of the route.
    pub is_policy: bool,
    /// Whether the sample has nothing to do for the requests of this test.
    pub is_idle: bool,
    /// Another sample that gives this idle sample something to do.
    pub busy_with: Option<&'static str>,
    pub login: Option<Login>,
    /// Whether the login reads the request body, so that a body that is too large is refused before a plan counts the request.
    pub login_reads_body: bool,
    /// Whether the sample reads the request body while the request's headers are still being processed.
    pub reads_body_early: bool,
    /// Whether the sample's limit is below the size of the test's upload.
    pub refuses_upload: bool,
    pub caches: bool,
    /// Whether the sample refuses every request with 401 or 403 before it is authenticated. Its policy must declare `restricts_access`.
    pub refuses_all: bool,
    /// Whether the action reaches the test's service.
    pub reaches_service: bool,
    /// Whether the action responds with a server error without reaching a service.
    pub always_fails: bool,
    /// Whether the action refuses the requests of this test, and takes them out of the usage.
    pub refunds_requests: bool,
}

/// The way in which a user logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Login {
    BearerToken,
    TokenCookie,
    Key,
    QueryKey,
    ConsumerKey,
    Password,
    Session,
    Ticket,
    /// One user sends a key, and the other a password.
    KeyOrPassword,
}

/// A route's action with its policies and options.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Combination {
    pub action: &'static Sample,
    pub extras: Vec<&'static Sample>,
}

/// Defines the samples of each variant of an enum. The generated `match` has no wildcard, so a new variant does not compile
/// until it has an arm, and an arm needs a sample.
macro_rules! samples {
    ($list:ident, $of:ident, $type:ident { $($pattern:pat => [$($sample:expr),+ $(,)?],)* $(; $impossible:pat)? }) => {
        static $list: &[Sample] = &[$($($sample),+),*];

        /// Returns the names of the samples for this variant.
        pub fn $of(value: &$type) -> Vec<&'static str> {
            use $type::*;
            match value {
                $($pattern => vec![$($sample.name),+],)*
                $($impossible => Vec::new(),)?
            }
        }
    };
}

samples!(POLICIES, samples_of_policy, PolicyKind {
    RequestId(_) => [policy("request-id", "request_id: {}")],
    IpAllow(_) => [idle("allow-all", "ip_allow: [127.0.0.0/8]")],
    IpDeny(_) => [
        idle("deny-others", "ip_deny: [192.0.2.0/24]"),
        Sample { refuses_all: true, ..policy("deny-all", "ip_deny: [127.0.0.0/8]") },
    ],
    Cors(_) => [policy("cors", "cors: { allowed_origins: ['https://other.test'] }")],
    // These limits are lower than the number of requests, so a permit that is not returned makes them refuse.
    MaxInFlight(_) => [idle("in-flight", "max_in_flight: 40")],
    InFlightOf(_) => [idle("in-flight-budget", "max_in_flight: { budget: concurrent }")],
    RateLimit(_) => [
        policy("rate", "rate_limit: { budget: ample }"),
        idle("rate-dry-run", "rate_limit: { budget: observed }"),
    ],
    Jwt(_) => [
        login("jwt", "jwt: { $JWT, forward_credential: false }", Login::BearerToken),
        login("jwt-cookie", "jwt: { $JWT, cookie: token }", Login::TokenCookie),
    ],
    ApiKey(_) => [
        login("key", "api_key: { $KEYS }", Login::Key),
        login("key-in-query", "api_key: { $KEYS, query: key }", Login::QueryKey),
        login("consumers", "api_key: { consumers: true, forward_name: X-User }", Login::ConsumerKey),
    ],
    BasicAuth(_) => [login("password", "basic_auth: { $USERS }", Login::Password)],
    Oidc(_) => [login("oidc", "oidc: { $OIDC, forward_claims: { sub: X-User }, forward_id_token: X-Id-Token, forward_access_token: X-Access-Token }", Login::Session)],
    ForwardAuth(_) => [login("forward-auth", "forward_auth: { service: auth, response_headers: [X-User] }", Login::Ticket)],
    ExtAuthz(_) => [Sample {
        login_reads_body: true,
        ..login("ext-authz", "ext_authz: { service: authorizer, body: 1MiB, identity_headers: [X-User], timeout: 60s }", Login::Ticket)
    }],
    ExtProc(_) => [
        policy("ext-proc-buffered", "ext_proc: { service: processor, request_body: buffered, response_body: buffered, timeout: 60s }"),
        Sample {
            reads_body_early: true,
            ..policy("ext-proc-streamed", "ext_proc: { service: processor, request_body: streamed, response_body: streamed, timeout: 60s }")
        },
        Sample {
            reads_body_early: true,
            ..policy("ext-proc-duplex", "ext_proc: { service: duplex, request_body: full_duplex, response_body: full_duplex, timeout: 60s }")
        },
    ],
    AnyOf(_) => [login("any-of", "any_of: [key, password]", Login::KeyOrPassword)],
    BodyLimit(_) => [
        idle("body-limit-high", "body_limit: 1MiB"),
        Sample { refuses_upload: true, ..policy("body-limit-low", "body_limit: 100") },
    ],
    // Buffering finds out that a body is too large before the gateway finds out that the service is down.
    Buffer(_) => [
        Sample { busy_with: Some("body-limit-low"), ..idle("buffer", "buffer: { request: 1MiB }") },
        Sample { busy_with: Some("body-limit-low"), ..idle("buffer-exceeded", "buffer: { request: 1, stream_larger: true }") },
        Sample { busy_with: Some("body-limit-low"), ..idle("spool", "buffer: { spool: true }") },
    ],
    ReplacePath(_) => [
        policy("replace-path", "replace_path: { regex: '^/site/(.*)$', with: '/site/index/$1', query: 'id=$1' }"),
        idle("replace-other-path", "replace_path: { regex: '^/other$', with: /site }"),
    ],
    StripPrefix(_) => [policy("strip-prefix", "strip_prefix: /site"), idle("strip-other-prefix", "strip_prefix: /other")],
    AddPrefix(_) => [policy("add-prefix", "add_prefix: /v2")],
    RequestHeaders(_) => [
        policy("remove-cookies", "request_headers: { remove: [Cookie], set: { X-Stage: test } }"),
        idle("remove-absent-header", "request_headers: { remove: [X-Absent] }"),
    ],
    Cache(_) => [
        Sample { caches: true, ..policy("cache", "cache: {}") },
        Sample { caches: true, ..policy("cache-all", "cache: { ttl: 1h, stale_if_error: 1h, ignore_query: ['utm_*'] }") },
    ],
    ResponseHeaders(_) => [
        policy("set-header", "response_headers: { set: { X-Frame-Options: DENY } }"),
        idle("hide-absent-header", "response_headers: { remove: [X-Absent] }"),
    ],
    Compress(_) => [policy("compress", "compress: {}")],
    GrpcWeb => [idle("grpc-web", "grpc_web: true")],
    HttpsOnly => [idle("https-only", "https_only: true")],
    ErrorPages(_) => [idle("error-pages", "error_pages: { '418': { file: '$FILES/page.html' } }")],
    ErrorService(_) => [
        policy("error-service", "error_service: { service: pages }"),
        idle("error-service-idle", "error_service: { service: pages, statuses: [418] }"),
    ],
});

samples!(ACTIONS, samples_of_action, Action {
    Service(_) => [
        forwards("service", "service: app"),
        forwards("h2c-service", "service: h2c"),
        forwards("sticky-service", "service: sticky"),
        forwards("canary", "service: app, canary: { service: absent, steps: [50], interval: 1h }"),
        Sample { always_fails: true, ..route("absent-service", "service: absent") },
        Sample { always_fails: true, ..route("dead-service", "service: dead") },
    ],
    Split(_) => [
        forwards("split", "split: [{ service: app, weight: 1, policies: [set-header] }, { service: absent, weight: 0 }]"),
        Sample { always_fails: true, ..route("split-status", "split: [{ status: 503, weight: 1 }, { service: app, weight: 0 }]") },
    ],
    Redirect(_) => [route("redirect", "redirect: { to: 'https://other.test{path}' }")],
    Respond(_) => [route("respond", "respond: { body: hello }")],
    Files(_) => [route("files", "files: { root: '$FILES' }"), route("pages", "files: { root: '$FILES', pages: true }"),
        forwards("php", "files: { root: '$FILES/scripts', php: fpm }"),
        forwards("file-or-service", "files: { root: '$FILES/scripts', fallback_service: app }"),
    ],
    // The requests of this test name no model, so the action refuses them. `crate::metering::models` tests it with other features.
    Models(_) => [Sample { refunds_requests: true, ..route("models", "models: { fast: [{ service: app }] }") }],
    // A document cannot specify this action.
    ; Unavailable
});

static OPTIONS: &[Sample] = &[
    Sample { is_idle: true, ..route("mirror", "mirror: { service: mirror }") },
    Sample { is_idle: true, ..route("retries", "retries: { on: [418] }, timeout: 60s") },
    Sample { is_idle: true, ..route("accel-redirect", "accel_redirect: true") },
];

const fn route(name: &'static str, keys: &'static str) -> Sample {
    Sample {
        name,
        keys,
        is_policy: false,
        is_idle: false,
        busy_with: None,
        login: None,
        login_reads_body: false,
        reads_body_early: false,
        refuses_upload: false,
        caches: false,
        refuses_all: false,
        reaches_service: false,
        always_fails: false,
        refunds_requests: false,
    }
}

const fn forwards(name: &'static str, keys: &'static str) -> Sample {
    Sample { reaches_service: true, ..route(name, keys) }
}

const fn policy(name: &'static str, keys: &'static str) -> Sample {
    Sample { is_policy: true, ..route(name, keys) }
}

const fn idle(name: &'static str, keys: &'static str) -> Sample {
    Sample { is_idle: true, ..policy(name, keys) }
}

const fn login(name: &'static str, keys: &'static str, login: Login) -> Sample {
    Sample { login: Some(login), ..policy(name, keys) }
}

/// Returns the actions. The first forwards to the test's service, without any other setting.
pub fn actions() -> Vec<&'static Sample> {
    ACTIONS.iter().collect()
}

/// Returns the policies, and the options of a route that act like policies.
pub fn extras() -> Vec<&'static Sample> {
    POLICIES.iter().chain(OPTIONS).collect()
}

pub fn named(name: &str) -> &'static Sample {
    actions().into_iter().chain(extras()).find(|sample| sample.name == name).unwrap()
}

impl Combination {
    pub fn new(action: &'static Sample, extras: impl IntoIterator<Item = &'static Sample>) -> Self {
        let mut extras: Vec<_> = extras.into_iter().collect();
        extras.sort();
        extras.dedup();
        Self { action, extras }
    }

    pub fn contains(&self, sample: &Sample) -> bool {
        self.action == sample || self.extras.contains(&sample)
    }

    /// Returns the combination without the samples that have nothing to do in it.
    pub fn without_idle_samples(&self) -> Self {
        let is_busy = |sample: &&Sample| {
            !sample.is_idle || self.extras.iter().any(|other| sample.busy_with == Some(other.name))
        };
        Self::new(self.action, self.extras.iter().copied().filter(is_busy))
    }

    pub fn logins(&self) -> impl Iterator<Item = Login> {
        self.extras.iter().filter_map(|sample| sample.login)
    }

    pub fn has_login(&self) -> bool {
        self.logins().next().is_some()
    }

    pub fn login_reads_body(&self) -> bool {
        self.extras.iter().any(|sample| sample.login_reads_body)
    }

    pub fn caches(&self) -> bool {
        self.extras.iter().any(|sample| sample.caches)
    }

    pub fn refuses_all(&self) -> bool {
        self.extras.iter().any(|sample| sample.refuses_all)
    }
}

impl fmt::Display for Combination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.action.name)?;
        self.extras.iter().try_for_each(|sample| write!(f, " + {}", sample.name))
    }
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Sample {}

impl PartialOrd for Sample {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Sample {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name.cmp(other.name)
    }
}

impl Hash for Sample {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

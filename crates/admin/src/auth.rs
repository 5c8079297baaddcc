//! Authentication and authorization for the admin API.
//!
//! The hash of a token is compared in constant time with every configured hash. Tokens are never stored or
//! logged. The table of calls specifies the role that each call requires.

pub mod hosts;
pub mod login;
mod rate;

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use gogate_cluster::state::Registrar;
use gogate_config::{
    problem::shown,
    sha256,
    tokens::{Credential, PartGrant, Proof, Role},
};
use gogate_tls::ClientCas;
use http::{HeaderMap, HeaderName, Version, header};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{
    hosts::Hosts,
    login::{AdminLogin, SessionWatch},
    rate::{ChangeRate, RateKey},
};
use crate::error::ApiError;

/// Maximum number of distinct invalid tokens from one address within [`AUTH_FAILURE_WINDOW`]. A repeated token
/// counts once, so that a client with an outdated token does not get its address throttled.
const INVALID_TOKENS_PER_ADDRESS_MAX: usize = 10;

/// The period over which an address's failures are counted, starting at its first failure.
const AUTH_FAILURE_WINDOW: Duration = Duration::from_secs(60);

/// Maximum number of denied requests that are logged for one client address within [`AUTH_FAILURE_WINDOW`].
const LOGGED_DENIALS_PER_ADDRESS_MAX: u32 = 20;

/// Maximum number of addresses whose failures are tracked. At the limit, the oldest entry is evicted.
const TRACKED_ADDRESSES_MAX: usize = 4096;

/// Tokens longer than this are always rejected.
const TOKEN_BYTES_MAX: usize = 1024;

/// The header that carries the token if a reverse proxy uses `Authorization` itself. An empty value means no
/// token. Browsers send this header cross-origin only if CORS allows it, which this node never does.
const TOKEN_HEADER: HeaderName = HeaderName::from_static("x-gogate-token");

/// The client of an admin connection.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The remote address of the connection.
    pub address: SocketAddr,
    /// The names in the verified client certificate, if the client presented a certificate.
    pub names: Arc<[String]>,
}

/// The identity and permissions of a caller.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The credential that the caller authenticated with, or `None` if no credential is required.
    who: Option<Arc<Credential>>,
    address: IpAddr,
    revocation: RevocationWatch,
}

/// Tracks whether a caller's credential is revoked during a long-running call.
#[derive(Debug, Clone, Default)]
pub(crate) struct RevocationWatch {
    /// Becomes true when the caller's credential is revoked. `None` if the credential cannot be revoked.
    is_revoked: Option<watch::Receiver<bool>>,
    /// The session of a caller who has logged in with single sign-on.
    session: Option<Box<SessionWatch>>,
}

/// The access control of this node's admin API.
#[derive(Debug)]
pub struct Access {
    known: ArcSwap<AuthMode>,
    tracker: Mutex<FailureTracker>,
    changes: ChangeRate,
    hosts: Hosts,
    login: OnceLock<Arc<AdminLogin>>,
    /// The current content of `admin.tls.client_ca`, with which open connections are verified again.
    pub client_cas: ArcSwapOption<ClientCas>,
}

#[derive(Debug)]
enum AuthMode {
    /// No credential is required. This is allowed only on loopback or with `--insecure`.
    Anyone,
    /// Any client certificate that the TLS handshake verified grants access.
    Certificates,
    /// Only the credentials in the tokens file grant access.
    Listed(Vec<Arc<CredentialEntry>>),
}

/// A credential from the tokens file.
#[derive(Debug)]
struct CredentialEntry {
    credential: Arc<Credential>,
    /// Becomes true when the credential is changed in the tokens file or removed from it.
    is_revoked: watch::Sender<bool>,
}

/// The authentication failures of the last minute, by address.
#[derive(Debug, Default)]
struct FailureTracker {
    addresses: HashMap<IpAddr, AuthFailures>,
}

#[derive(Debug)]
struct AuthFailures {
    since: Instant,
    /// The first eight bytes of the hash of each invalid token.
    guesses: Vec<u64>,
    refusals: u32,
}

impl Access {
    /// Creates the access control.
    ///
    /// `listed` is the content of the tokens file, if there is one. `certificates` specifies whether client
    /// certificates are verified. `change_rate` is the number of document and cluster changes per second that
    /// each caller may request. `hosts` contains this node's host names.
    #[must_use]
    pub fn new(listed: Option<Vec<Credential>>, certificates: bool, change_rate: u32, hosts: Hosts) -> Self {
        let known = match (listed, certificates) {
            (Some(listed), _) => AuthMode::from_credentials(listed, &[]),
            (None, true) => AuthMode::Certificates,
            (None, false) => AuthMode::Anyone,
        };
        let (known, changes) = (ArcSwap::from_pointee(known), ChangeRate::new(change_rate));
        Self {
            known,
            tracker: Mutex::default(),
            changes,
            hosts,
            login: OnceLock::new(),
            client_cas: ArcSwapOption::empty(),
        }
    }

    /// Accepts the sessions of `login` in addition to the tokens file.
    pub fn accept_sessions(&self, login: Arc<AdminLogin>) {
        self.login.get_or_init(|| login);
    }

    /// Returns the credentials of the tokens file that are accepted now.
    pub(crate) fn credentials(&self) -> Vec<Credential> {
        self.known.load().entries().iter().map(|entry| Credential::clone(&entry.credential)).collect()
    }

    /// Replaces the accepted credentials. Calls in flight are notified if their credential is revoked.
    pub fn replace(&self, listed: Vec<Credential>) {
        let known = self.known.load_full();
        let before = known.entries();
        let now = Arc::new(AuthMode::from_credentials(listed, before));
        for entry in before {
            // Revoke before the new list is stored, so that no call in flight succeeds once new calls are refused.
            if !now.entries().iter().any(|kept| Arc::ptr_eq(kept, entry)) {
                entry.is_revoked.send_replace(true);
            }
        }
        self.known.store(now);
    }

    /// Authenticates the caller. `is_required` specifies whether the call needs a credential on a node that
    /// has authentication enabled.
    pub(crate) fn identify(
        &self,
        is_required: bool,
        version: Version,
        headers: &HeaderMap,
        origin: &Origin,
    ) -> Result<Caller, ApiError> {
        let has_another_login =
            headers.contains_key(TOKEN_HEADER) && headers.contains_key(header::AUTHORIZATION);
        self.find_caller(is_required, version, headers, origin).map_err(|error| match error {
            // The `Authorization` header holds the password for a reverse proxy, and only the gogate token is
            // wrong. Return 403, because 401 would make the browser discard that password and prompt for it
            // again.
            ApiError::Unauthenticated { .. } if has_another_login => {
                ApiError::NotAllowed { detail: error.to_string() }
            }
            error => error,
        })
    }

    fn find_caller(
        &self,
        is_required: bool,
        version: Version,
        headers: &HeaderMap,
        origin: &Origin,
    ) -> Result<Caller, ApiError> {
        let address = origin.address.ip().to_canonical();
        let known = self.known.load();
        let mut revocation = RevocationWatch::default();
        let who = match &**known {
            AuthMode::Anyone => {
                self.hosts.check_host(version, headers)?;
                None
            }
            _ if !is_required => None,
            AuthMode::Certificates => match origin.names.first() {
                Some(name) => Some(Arc::new(Credential {
                    name: name.clone(),
                    proof: Proof::Certificate(name.clone()),
                    role: Role::Admin,
                    services: Vec::new(),
                    max_instances: u64::MAX,
                    max_bytes: u64::MAX,
                    part: None,
                })),
                None => {
                    let detail =
                        "this call requires a client certificate (of the CA in `admin.tls.client_ca`)";
                    return Err(ApiError::Unauthenticated { detail: detail.into(), is_wrong: false });
                }
            },
            AuthMode::Listed(listed) => {
                let token = token_from_headers(headers)?;
                if let Some((login, token)) = self.login.get().zip(token)
                    && AdminLogin::is_session_token(token)
                {
                    let (person, session) = login.authenticate(token)?;
                    revocation.session = Some(Box::new(session));
                    return Ok(Caller { who: Some(Arc::new(person)), address, revocation });
                }
                let entry = self.find_credential(listed, token, origin, address)?;
                revocation.is_revoked = Some(entry.is_revoked.subscribe());
                Some(entry.credential.clone())
            }
        };
        Ok(Caller { who, address, revocation })
    }

    fn find_credential<'a>(
        &self,
        listed: &'a [Arc<CredentialEntry>],
        token: Option<&[u8]>,
        origin: &Origin,
        address: IpAddr,
    ) -> Result<&'a Arc<CredentialEntry>, ApiError> {
        let Some(token) = token else {
            let is_named = |entry: &&Arc<CredentialEntry>| matches!(&entry.credential.proof, Proof::Certificate(name) if origin.names.contains(name));
            return listed.iter().find(is_named).ok_or_else(|| {
                let detail = if origin.names.is_empty() {
                    "this call requires a token: send `Authorization: Bearer TOKEN` (the command line takes --token, and GOGATE_TOKEN unless it uses a context)"
                } else {
                    "the tokens file has no entry for this certificate, and no token was sent"
                };
                ApiError::Unauthenticated { detail: detail.into(), is_wrong: false }
            });
        };
        let hash = sha256(token);
        let mut found = None;
        // Compare with all entries, so that the timing does not reveal which entry matched.
        for entry in listed {
            if let Proof::Token(known) = &entry.credential.proof
                && verify_slices_are_equal(known, &hash).is_ok()
            {
                found = Some(entry);
            }
        }
        // Accept a valid token even from a throttled address, because many clients may share an address, and
        // guessing 256 random bits is infeasible anyway.
        found.filter(|_| token.len() <= TOKEN_BYTES_MAX).ok_or_else(|| {
            let (mut tracker, now) = (self.lock_failure_tracker(), Instant::now());
            if let Some(left) = tracker.remaining_throttle_time(address, now) {
                return ApiError::TooManyGuesses { seconds: left.as_secs() + 1 };
            }
            let guess = u64::from_le_bytes(hash[..8].try_into().expect("8 of 32 bytes"));
            tracker.record_invalid_token(address, guess, now);
            let detail = "unknown token";
            ApiError::Unauthenticated { detail: detail.into(), is_wrong: true }
        })
    }

    /// Rejects a cross-origin request, to prevent cross-site request forgery. A request that is authenticated
    /// by `X-Gogate-Token` is exempt, because browsers never add that header automatically.
    pub(crate) fn check_origin(&self, is_required: bool, headers: &HeaderMap) -> Result<(), ApiError> {
        let has_token =
            headers.contains_key(TOKEN_HEADER) && matches!(token_from_headers(headers), Ok(Some(_)));
        if is_required && has_token && matches!(**self.known.load(), AuthMode::Listed(_)) {
            return Ok(());
        }
        self.hosts.check_origin(headers)
    }

    /// Counts a configuration or cluster change against the caller's rate limit (`admin.change_rate`), and
    /// returns an error if the limit is exceeded.
    pub(crate) fn check_rate(&self, caller: &Caller) -> Result<(), ApiError> {
        let counted = match caller.name() {
            Some(name) => RateKey::Named(name.to_owned()),
            None => RateKey::From(client_network_prefix(caller.address)),
        };
        self.changes.take(&counted, Instant::now()).map_err(|too_fast| ApiError::TooManyChanges {
            caller: caller.to_string(),
            per_second: too_fast.per_second,
            seconds: too_fast.wait.as_secs() + 1,
        })
    }

    /// Counts a denied request, to limit the audit log lines per client address. Returns `None` if the denial
    /// must not be logged, and `Some(true)` if it is the last to be logged in this minute.
    pub(crate) fn should_log_refusal(&self, origin: &Origin) -> Option<bool> {
        self.lock_failure_tracker().should_log_refusal(origin.address.ip().to_canonical(), Instant::now())
    }

    fn lock_failure_tracker(&self) -> parking_lot::MutexGuard<'_, FailureTracker> {
        self.tracker.lock()
    }
}

/// Returns the token from `X-Gogate-Token`, or else from `Authorization`. A repeated header is an error.
fn token_from_headers(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
    let mut values = headers.get_all(TOKEN_HEADER).iter();
    match (values.next(), values.next()) {
        (None, _) => bearer_token(headers),
        (Some(value), None) => Ok(Some(value.as_bytes().trim_ascii()).filter(|token| !token.is_empty())),
        (Some(_), Some(_)) => {
            Err(ApiError::Unauthenticated { detail: "send `X-Gogate-Token` once".into(), is_wrong: false })
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let token = value.as_bytes().split_at_checked(7).filter(|(scheme, token)| {
        scheme.eq_ignore_ascii_case(b"bearer ") && !token.trim_ascii().is_empty() && values.next().is_none()
    });
    match token {
        Some((_, token)) => Ok(Some(token.trim_ascii())),
        None => {
            let detail = "send `Authorization` once, as `Bearer TOKEN`";
            Err(ApiError::Unauthenticated { detail: detail.into(), is_wrong: false })
        }
    }
}

impl AuthMode {
    /// Builds the list of credentials. Unchanged entries of `before` are reused, so that their calls in
    /// flight are not revoked.
    fn from_credentials(credentials: Vec<Credential>, before: &[Arc<CredentialEntry>]) -> Self {
        let entry = |credential: Credential| {
            let known = before.iter().find(|entry| *entry.credential == credential).cloned();
            known.unwrap_or_else(|| {
                Arc::new(CredentialEntry {
                    credential: Arc::new(credential),
                    is_revoked: watch::Sender::new(false),
                })
            })
        };
        Self::Listed(credentials.into_iter().map(entry).collect())
    }

    fn entries(&self) -> &[Arc<CredentialEntry>] {
        match self {
            Self::Listed(entries) => entries,
            Self::Anyone | Self::Certificates => &[],
        }
    }
}

impl RevocationWatch {
    /// Returns an error if the credential has been revoked.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        match &self.is_revoked {
            Some(is_revoked) if *is_revoked.borrow() => {
                let detail = "this token or certificate was removed from the tokens file";
                Err(ApiError::Unauthenticated { detail: detail.into(), is_wrong: true })
            }
            _ => self.session.as_ref().map_or(Ok(()), |session| session.check()),
        }
    }

    /// Waits until the credential is revoked. Cancel-safe.
    pub(crate) async fn wait_until_revoked(&mut self) {
        if let Some(session) = &self.session {
            return Box::pin(session.wait_until_ended()).await;
        }
        if let Some(is_revoked) = &mut self.is_revoked
            && is_revoked.wait_for(|revoked| *revoked).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

impl FailureTracker {
    /// Returns the remaining throttling time if the address has sent too many invalid tokens.
    fn remaining_throttle_time(&self, address: IpAddr, now: Instant) -> Option<Duration> {
        let failures = self.addresses.get(&client_network_prefix(address))?;
        let left = AUTH_FAILURE_WINDOW.checked_sub(now.saturating_duration_since(failures.since))?;
        (failures.guesses.len() >= INVALID_TOKENS_PER_ADDRESS_MAX).then_some(left)
    }

    fn record_invalid_token(&mut self, address: IpAddr, guess: u64, now: Instant) {
        let failures = self.failures_of(address, now);
        if !failures.guesses.contains(&guess) && failures.guesses.len() < INVALID_TOKENS_PER_ADDRESS_MAX {
            failures.guesses.push(guess);
        }
    }

    fn should_log_refusal(&mut self, address: IpAddr, now: Instant) -> Option<bool> {
        let failures = self.failures_of(address, now);
        failures.refusals = failures.refusals.saturating_add(1);
        (failures.refusals <= LOGGED_DENIALS_PER_ADDRESS_MAX)
            .then_some(failures.refusals == LOGGED_DENIALS_PER_ADDRESS_MAX)
    }

    fn failures_of(&mut self, address: IpAddr, now: Instant) -> &mut AuthFailures {
        let address = client_network_prefix(address);
        let is_over =
            |failures: &AuthFailures| now.saturating_duration_since(failures.since) >= AUTH_FAILURE_WINDOW;
        if self.addresses.len() >= TRACKED_ADDRESSES_MAX && !self.addresses.contains_key(&address) {
            self.addresses.retain(|_, failures| !is_over(failures));
            if self.addresses.len() >= TRACKED_ADDRESSES_MAX {
                let oldest = self.addresses.iter().min_by_key(|(_, failures)| failures.since);
                if let Some(oldest) = oldest.map(|(address, _)| *address) {
                    self.addresses.remove(&oldest);
                }
            }
        }
        let fresh = || AuthFailures { since: now, guesses: Vec::new(), refusals: 0 };
        let failures = self.addresses.entry(address).or_insert_with(fresh);
        if is_over(failures) {
            *failures = fresh();
        }
        failures
    }
}

/// Reduces an IPv6 address to its /64 prefix, because one client usually controls the whole prefix.
fn client_network_prefix(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
    }
}

impl Caller {
    /// Returns the anonymous caller of a call that requires no credential.
    pub(crate) fn anonymous(origin: &Origin) -> Self {
        Self {
            who: None,
            address: origin.address.ip().to_canonical(),
            revocation: RevocationWatch::default(),
        }
    }

    /// Returns the name of the credential, or `None` if no credential was required.
    pub(crate) fn name(&self) -> Option<&str> {
        self.who.as_ref().map(|who| who.name.as_str())
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the handle with which a long-running call detects revocation.
    pub(crate) fn revocation(&self) -> &RevocationWatch {
        &self.revocation
    }

    /// Returns whether the caller has logged in with single sign-on.
    pub(crate) fn has_session(&self) -> bool {
        self.revocation.session.is_some()
    }

    /// Returns the caller's role, which is `Admin` if no credential was required.
    pub(crate) fn role(&self) -> Role {
        self.who.as_ref().map_or(Role::Admin, |who| who.role)
    }

    /// Returns whether the caller is restricted to certain services or to one part of the document.
    pub(crate) fn is_limited(&self) -> bool {
        self.role() == Role::Register || self.part_grant().is_some()
    }

    /// Returns the caller's permissions within its named part of the gateway document, if the caller is
    /// restricted to one part.
    pub(crate) fn part_grant(&self) -> Option<&PartGrant> {
        self.who.as_ref()?.part.as_ref()
    }

    /// Returns an error if the caller's token is restricted to a named configuration part other than `part`.
    /// Pass `None` for a change that no such token may make.
    pub(crate) fn check_may_change_part(&self, part: Option<&str>) -> Result<(), ApiError> {
        match self.part_grant() {
            Some(PartGrant { name, .. }) if part != Some(name.as_str()) => Err(self
                .permission_denied_error(&format!("it may change the part `{name}` only (`--part {name}`)"))),
            _ => Ok(()),
        }
    }

    /// Returns the token name and quotas that apply when a restricted token registers instances. `is_checked`
    /// specifies whether nodes check the instances for forbidden addresses.
    pub(crate) fn registration_quota(&self, is_checked: bool) -> Option<Registrar> {
        let who = self.who.as_ref().filter(|_| self.is_limited())?;
        Some(Registrar {
            name: who.name.as_str().into(),
            instances_max: who.max_instances,
            bytes_max: who.max_bytes,
            is_checked,
        })
    }

    /// Returns an error if the caller may not change the instances of `service`.
    pub(crate) fn check_may_change_service(&self, service: &str) -> Result<(), ApiError> {
        let Some(who) = self.who.as_ref().filter(|_| self.is_limited()) else { return Ok(()) };
        if who.services.iter().any(|pattern| pattern.matches(service)) {
            return Ok(());
        }
        let own: Vec<String> = who.services.iter().map(ToString::to_string).collect();
        Err(self.permission_denied_error(&format!(
            "limited to the services {}, not `{}`",
            own.join(", "),
            shown(service)
        )))
    }

    /// Returns an error unless the caller has the admin role, which is required to read secrets.
    pub(crate) fn check_may_read_secrets(&self) -> Result<(), ApiError> {
        if self.role() == Role::Admin {
            return Ok(());
        }
        Err(self.permission_denied_error("only the role admin can read secrets"))
    }

    pub(crate) fn permission_denied_error(&self, why: &str) -> ApiError {
        let (name, role) = (self.name().unwrap_or("-"), self.role().word());
        ApiError::NotAllowed { detail: format!("`{name}` has the role {role}: {why}; nothing was done") }
    }
}

/// Formats the caller as the author in the document's version history.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => write!(f, "{name} from {}", self.address),
            None => write!(f, "{}", self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    use gogate_config::{sha256_hex, tokens};
    use http::HeaderValue;

    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn origin(names: &[&str]) -> Origin {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        Origin { address: "10.0.0.1:5".parse().unwrap(), names: names.into() }
    }

    fn sample_access_control() -> Access {
        let text = format!(
            "tokens:\n  - {{ name: r, sha256: {}, role: read }}\n  - {{ name: g, sha256: {}, role: register, services: [api] }}\n  - {{ name: c, certificate: c.internal, role: admin }}\n",
            sha256_hex("reading"),
            sha256_hex("registering")
        );
        Access::new(Some(tokens::parse(&text).unwrap()), true, 1, Hosts::default())
    }

    fn authorization(value: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())])
    }

    #[test]
    fn callers_are_identified_by_token_or_certificate() {
        let access = sample_access_control();
        let who = |headers: &HeaderMap, names: &[&str]| {
            access
                .identify(true, Version::HTTP_11, headers, &origin(names))
                .map(|caller| caller.name().map(str::to_owned))
        };
        assert_eq!(who(&authorization("bearer  registering "), &[]), Ok(Some("g".into())));
        assert_eq!(who(&HeaderMap::new(), &["x", "c.internal"]), Ok(Some("c".into())));
        for (headers, names) in [
            (authorization("Bearer wrong"), &["c.internal"][..]),
            (authorization("Basic registering"), &[]),
            (authorization("Bearer "), &[]),
            (HeaderMap::new(), &["other.internal"]),
        ] {
            assert!(matches!(who(&headers, names), Err(ApiError::Unauthenticated { .. })), "{headers:?}");
        }
        let mut twice = authorization("Bearer registering");
        twice.append(header::AUTHORIZATION, "Bearer registering".parse().unwrap());
        assert!(who(&twice, &[]).is_err());
        let open =
            access.identify(false, Version::HTTP_11, &authorization("Bearer wrong"), &origin(&[])).unwrap();
        assert_eq!(open.name(), None);
    }

    #[test]
    fn an_unverified_token_does_not_bypass_the_origin_check() {
        let sent = [(header::ORIGIN, "https://other.example"), (TOKEN_HEADER, "any")];
        let headers = HeaderMap::from_iter(sent.map(|(name, value)| (name, HeaderValue::from_static(value))));
        assert!(
            sample_access_control().check_origin(true, &headers).is_ok()
                && sample_access_control().check_origin(false, &headers).is_err()
        );
    }

    #[test]
    fn a_registrar_is_limited_to_its_services() {
        let access = sample_access_control();
        let caller = |token: &str| {
            access
                .identify(true, Version::HTTP_11, &authorization(&format!("Bearer {token}")), &origin(&[]))
                .unwrap()
        };
        let (reader, registrar) = (caller("reading"), caller("registering"));
        assert_eq!((reader.role(), registrar.role()), (Role::Read, Role::Register));
        assert!(registrar.check_may_change_service("api").is_ok());
        let refusal = registrar.check_may_change_service("web").unwrap_err();
        assert!(refusal.to_string().contains("limited to the services api, not `web`"), "{refusal}");
        assert!(registrar.check_may_read_secrets().is_err());
    }

    #[test]
    fn only_distinct_invalid_tokens_count_towards_throttling() {
        let (mut tracker, now) = (FailureTracker::default(), Instant::now());
        let (one, other) = (address("10.0.0.1"), address("10.0.0.2"));
        for _ in 0..1000 {
            tracker.record_invalid_token(one, 7, now);
        }
        assert_eq!(tracker.remaining_throttle_time(one, now), None);
        for guess in 0..10 {
            tracker.record_invalid_token(one, guess, now);
        }
        assert_eq!(tracker.remaining_throttle_time(one, now), Some(AUTH_FAILURE_WINDOW));
        assert_eq!(tracker.remaining_throttle_time(other, now), None);
        assert_eq!(
            tracker.remaining_throttle_time(one, now + AUTH_FAILURE_WINDOW + Duration::from_millis(1)),
            None
        );
        tracker.record_invalid_token(one, 1, now + AUTH_FAILURE_WINDOW);
        assert_eq!(
            tracker.remaining_throttle_time(one, now + AUTH_FAILURE_WINDOW),
            None,
            "a new window resets the count"
        );
    }

    #[test]
    fn failure_tracking_and_logging_are_bounded() {
        let (mut tracker, now) = (FailureTracker::default(), Instant::now());
        for number in 0..TRACKED_ADDRESSES_MAX + 100 {
            let address = IpAddr::V4(std::net::Ipv4Addr::from(u32::try_from(number).unwrap()));
            for guess in 0..=10 {
                tracker.record_invalid_token(address, guess, now);
            }
        }
        assert_eq!(tracker.addresses.len(), TRACKED_ADDRESSES_MAX);
        assert!(
            tracker
                .addresses
                .values()
                .all(|failures| failures.guesses.len() <= INVALID_TOKENS_PER_ADDRESS_MAX)
        );
        assert_eq!(
            client_network_prefix(address("fd00::1:2:3:4")),
            client_network_prefix(address("fd00::5"))
        );
        let refusals =
            (0..100).filter_map(|_| tracker.should_log_refusal(address("::1"), now)).collect::<Vec<_>>();
        assert_eq!((refusals.len(), refusals.last()), (20, Some(&true)));
    }
}

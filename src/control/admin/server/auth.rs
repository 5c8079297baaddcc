//! Who calls, and whether they may.
//!
//! Invariants: a token is compared by its hash, in constant time, with all there are; it is neither kept nor logged.
//! Neighbours: `calls` has the role that each call requires, and the router checks it before more of a call is read than
//! its head; `config::tokens` reads who may call, `control::credentials` keeps that fresh.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use gogate_cluster::state::Registrar;
use http::{HeaderMap, HeaderName, Version, header};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    hosts::Hosts,
    rate::{ChangeRate, Counted},
};
use crate::{
    config::{
        problem::shown,
        sha256,
        tokens::{Credential, PartGrant, Proof, Role},
    },
    control::admin::error::ApiError,
};

/// Wrong tokens that an address may show within [`GUESS_WINDOW`]. One that is shown again is no new guess: a client
/// with an old token is not locked out, nor those beside it.
const GUESSES_MAX: usize = 10;

/// From the first guess until it is forgotten.
const GUESS_WINDOW: Duration = Duration::from_secs(60);

/// Refusals of one address that are logged within [`GUESS_WINDOW`].
const TOLD_MAX: u32 = 20;

/// Addresses that are remembered; beyond, the one that has been for longest is forgotten.
const ADDRESSES_MAX: usize = 4096;

/// A longer token is nobody's.
const TOKEN_BYTES_MAX: usize = 1024;

/// Has the token where `Authorization` belongs to a proxy in front; empty: the caller has none. A browser sends it for a page of
/// another origin only if this node allows that, which it never does.
const TOKEN: HeaderName = HeaderName::from_static("x-gogate-token");

/// Where a call comes from.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The other end of the connection.
    pub address: SocketAddr,
    /// The names in its certificate, if it showed one that was verified.
    pub names: Arc<[String]>,
}

/// Who calls.
#[derive(Debug, Clone)]
pub struct Caller {
    /// None: nobody is asked who they are.
    who: Option<Arc<Credential>>,
    address: IpAddr,
    validity: Validity,
}

/// Whether what a caller showed still counts, for calls that go on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Validity {
    /// None: it counts for ever.
    is_revoked: Option<watch::Receiver<bool>>,
}

/// Who may call this node.
#[derive(Debug)]
pub struct Access {
    known: ArcSwap<Known>,
    refused: Mutex<Refused>,
    changes: ChangeRate,
    hosts: Hosts,
}

#[derive(Debug)]
enum Known {
    /// Without credentials: everybody who reaches it, which loopback or `--insecure` is responsible for.
    Anyone,
    /// Everybody with a certificate, which was verified before anything came.
    Certificates,
    /// These.
    Listed(Vec<Arc<Entry>>),
}

/// One of the tokens file.
#[derive(Debug)]
struct Entry {
    credential: Arc<Credential>,
    /// Turns true when the file has no such entry any more.
    is_revoked: watch::Sender<bool>,
}

/// What addresses were refused, in the last minute.
#[derive(Debug, Default)]
struct Refused {
    addresses: HashMap<IpAddr, Failures>,
}

#[derive(Debug)]
struct Failures {
    since: Instant,
    /// The beginnings of the hashes of wrong tokens.
    guesses: Vec<u64>,
    told: u32,
}

// === impl Access ===

impl Access {
    /// `listed`: the tokens file's content, if there is one; `certificates`: whether clients can show one;
    /// `change_rate`: changes of the document and of the cluster that a caller may ask for each second; `hosts`: what
    /// this node is called.
    #[must_use]
    pub fn new(listed: Option<Vec<Credential>>, certificates: bool, change_rate: u32, hosts: Hosts) -> Self {
        let known = match (listed, certificates) {
            (Some(listed), _) => Known::listed(listed, &[]),
            (None, true) => Known::Certificates,
            (None, false) => Known::Anyone,
        };
        let (known, changes) = (ArcSwap::from_pointee(known), ChangeRate::new(change_rate));
        Self { known, refused: Mutex::default(), changes, hosts }
    }

    /// From now on these may call, and nobody else: calls that go on are told, too.
    pub fn replace(&self, listed: Vec<Credential>) {
        let known = self.known.load_full();
        let before = known.entries();
        let now = Arc::new(Known::listed(listed, before));
        self.known.store(now.clone());
        for entry in before {
            // Only now: whoever was found in the old list meanwhile hears of it as well.
            if !now.entries().iter().any(|kept| Arc::ptr_eq(kept, entry)) {
                entry.is_revoked.send_replace(true);
            }
        }
    }

    /// Who makes a call; `is_required`: whether the call requires a credential where this node has any.
    pub(crate) fn identify(
        &self,
        is_required: bool,
        version: Version,
        headers: &HeaderMap,
        origin: &Origin,
    ) -> Result<Caller, ApiError> {
        let has_another_login = headers.contains_key(TOKEN) && headers.contains_key(header::AUTHORIZATION);
        self.find_caller(is_required, version, headers, origin).map_err(|error| match error {
            // A browser that gets 401 forgets the password that it has sent, and asks for it again.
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
        let mut validity = Validity::default();
        let who = match &**known {
            Known::Anyone => {
                self.hosts.check_host(version, headers)?;
                None
            }
            _ if !is_required => None,
            Known::Certificates => match origin.names.first() {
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
            Known::Listed(listed) => {
                let entry = self.of(listed, token(headers)?, origin, address)?;
                validity.is_revoked = Some(entry.is_revoked.subscribe());
                Some(entry.credential.clone())
            }
        };
        Ok(Caller { who, address, validity })
    }

    fn of<'a>(
        &self,
        listed: &'a [Arc<Entry>],
        token: Option<&[u8]>,
        origin: &Origin,
        address: IpAddr,
    ) -> Result<&'a Arc<Entry>, ApiError> {
        let Some(token) = token else {
            let is_named = |entry: &&Arc<Entry>| matches!(&entry.credential.proof, Proof::Certificate(name) if origin.names.contains(name));
            return listed.iter().find(is_named).ok_or_else(|| {
                let detail = if origin.names.is_empty() {
                    "this call requires a token: send `Authorization: Bearer TOKEN` (the command line takes --token and GOGATE_TOKEN)"
                } else {
                    "the tokens file has no entry for this certificate, and no token was sent"
                };
                ApiError::Unauthenticated { detail: detail.into(), is_wrong: false }
            });
        };
        let hash = sha256(token);
        let mut found = None;
        // All are compared, whichever it is.
        for entry in listed {
            if let Proof::Token(known) = &entry.credential.proof
                && verify_slices_are_equal(known, &hash).is_ok()
            {
                found = Some(entry);
            }
        }
        // A good one is let in whatever came from there before: behind one address may be many, and a guess at 256
        // random bits does not get better by being answered.
        found.filter(|_| token.len() <= TOKEN_BYTES_MAX).ok_or_else(|| {
            let (mut refused, now) = (self.refused(), Instant::now());
            if let Some(left) = refused.blocked(address, now) {
                return ApiError::TooManyGuesses { seconds: left.as_secs() + 1 };
            }
            let guess = u64::from_le_bytes(hash[..8].try_into().expect("8 of 32 bytes"));
            refused.guessed(address, guess, now);
            let detail = "unknown token";
            ApiError::Unauthenticated { detail: detail.into(), is_wrong: true }
        })
    }

    /// Refuses a call of a page of somewhere else: it may have a credential that its browser adds. No browser adds [`TOKEN`], so
    /// a call passes whose token is there and, because it `is_required`, will be verified.
    pub(crate) fn check_origin(&self, is_required: bool, headers: &HeaderMap) -> Result<(), ApiError> {
        let has_token = headers.contains_key(TOKEN) && matches!(token(headers), Ok(Some(_)));
        if is_required && has_token && matches!(**self.known.load(), Known::Listed(_)) {
            return Ok(());
        }
        self.hosts.check_origin(headers)
    }

    /// Refuses a change to whoever asks for them too fast.
    pub(crate) fn check_rate(&self, caller: &Caller) -> Result<(), ApiError> {
        let counted = match caller.name() {
            Some(name) => Counted::Named(name.to_owned()),
            None => Counted::From(network(caller.address)),
        };
        self.changes.take(&counted, Instant::now()).map_err(|too_fast| ApiError::TooManyChanges {
            caller: caller.to_string(),
            per_second: too_fast.per_second,
            seconds: too_fast.wait.as_secs() + 1,
        })
    }

    /// Whether a refusal is to be logged, and whether it is the last one for a while.
    pub(crate) fn tells(&self, origin: &Origin) -> Option<bool> {
        self.refused().tells(origin.address.ip().to_canonical(), Instant::now())
    }

    fn refused(&self) -> parking_lot::MutexGuard<'_, Refused> {
        self.refused.lock()
    }
}

/// The one token of a call.
fn token(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
    let mut values = headers.get_all(TOKEN).iter();
    match (values.next(), values.next()) {
        (None, _) => bearer(headers),
        (Some(value), None) => Ok(Some(value.as_bytes().trim_ascii()).filter(|token| !token.is_empty())),
        (Some(_), Some(_)) => {
            Err(ApiError::Unauthenticated { detail: "send `X-Gogate-Token` once".into(), is_wrong: false })
        }
    }
}

fn bearer(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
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

// === impl Known ===

impl Known {
    /// Entries that were there `before` stay the same ones.
    fn listed(credentials: Vec<Credential>, before: &[Arc<Entry>]) -> Self {
        let entry = |credential: Credential| {
            let known = before.iter().find(|entry| *entry.credential == credential).cloned();
            known.unwrap_or_else(|| {
                Arc::new(Entry { credential: Arc::new(credential), is_revoked: watch::Sender::new(false) })
            })
        };
        Self::Listed(credentials.into_iter().map(entry).collect())
    }

    fn entries(&self) -> &[Arc<Entry>] {
        match self {
            Self::Listed(entries) => entries,
            Self::Anyone | Self::Certificates => &[],
        }
    }
}

// === impl Validity ===

impl Validity {
    /// Refuses to go on once the tokens file has no such entry any more.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        match &self.is_revoked {
            Some(is_revoked) if *is_revoked.borrow() => {
                let detail = "this token or certificate was removed from the tokens file";
                Err(ApiError::Unauthenticated { detail: detail.into(), is_wrong: true })
            }
            _ => Ok(()),
        }
    }

    /// Returns when it does not count any more. Cancel-safe.
    pub(crate) async fn revoked(&mut self) {
        if let Some(is_revoked) = &mut self.is_revoked
            && is_revoked.wait_for(|revoked| *revoked).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

// === impl Refused ===

impl Refused {
    /// For how long the wrong tokens of an address are not counted one by one any more.
    fn blocked(&self, address: IpAddr, now: Instant) -> Option<Duration> {
        let failures = self.addresses.get(&network(address))?;
        let left = GUESS_WINDOW.checked_sub(now.saturating_duration_since(failures.since))?;
        (failures.guesses.len() >= GUESSES_MAX).then_some(left)
    }

    fn guessed(&mut self, address: IpAddr, guess: u64, now: Instant) {
        let failures = self.of(address, now);
        if !failures.guesses.contains(&guess) && failures.guesses.len() < GUESSES_MAX {
            failures.guesses.push(guess);
        }
    }

    fn tells(&mut self, address: IpAddr, now: Instant) -> Option<bool> {
        let failures = self.of(address, now);
        failures.told = failures.told.saturating_add(1);
        (failures.told <= TOLD_MAX).then_some(failures.told == TOLD_MAX)
    }

    fn of(&mut self, address: IpAddr, now: Instant) -> &mut Failures {
        let address = network(address);
        let is_over = |failures: &Failures| now.saturating_duration_since(failures.since) >= GUESS_WINDOW;
        if self.addresses.len() >= ADDRESSES_MAX && !self.addresses.contains_key(&address) {
            self.addresses.retain(|_, failures| !is_over(failures));
            if self.addresses.len() >= ADDRESSES_MAX {
                let oldest = self.addresses.iter().min_by_key(|(_, failures)| failures.since);
                if let Some(oldest) = oldest.map(|(address, _)| *address) {
                    self.addresses.remove(&oldest);
                }
            }
        }
        let fresh = || Failures { since: now, guesses: Vec::new(), told: 0 };
        let failures = self.addresses.entry(address).or_insert_with(fresh);
        if is_over(failures) {
            *failures = fresh();
        }
        failures
    }
}

/// Whoever has one address of IPv6 has its /64.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
    }
}

// === impl Caller ===

impl Caller {
    /// Of a call that everybody may make.
    pub(crate) fn anybody(origin: &Origin) -> Self {
        Self { who: None, address: origin.address.ip().to_canonical(), validity: Validity::default() }
    }

    /// Who it is, if that was asked.
    pub(crate) fn name(&self) -> Option<&str> {
        self.who.as_ref().map(|who| who.name.as_str())
    }

    /// Where it calls from.
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// For a call that goes on.
    pub(crate) fn validity(&self) -> &Validity {
        &self.validity
    }

    /// What it may do.
    pub(crate) fn role(&self) -> Role {
        self.who.as_ref().map_or(Role::Admin, |who| who.role)
    }

    /// Whether it may do so with some services only.
    pub(crate) fn is_limited(&self) -> bool {
        self.role() == Role::Register || self.part_grant().is_some()
    }

    /// What it is granted, if it is limited to a part of the document.
    pub(crate) fn part_grant(&self) -> Option<&PartGrant> {
        self.who.as_ref()?.part.as_ref()
    }

    /// Refuses a change of another part than its own; none: of something that is no part.
    pub(crate) fn check_part(&self, part: Option<&str>) -> Result<(), ApiError> {
        match self.part_grant() {
            Some(PartGrant { name, .. }) if part != Some(name.as_str()) => {
                Err(self.refusal(&format!("it may change the part `{name}` only (`--part {name}`)")))
            }
            _ => Ok(()),
        }
    }

    /// As whom it registers instances, if it may have only so many; `is_checked`: whether nodes look where they lead.
    pub(crate) fn registrar(&self, is_checked: bool) -> Option<Registrar> {
        let who = self.who.as_ref().filter(|_| self.is_limited())?;
        Some(Registrar {
            name: who.name.as_str().into(),
            instances_max: who.max_instances,
            bytes_max: who.max_bytes,
            is_checked,
        })
    }

    /// Refuses what concerns another service than it may register instances of.
    pub(crate) fn check_service(&self, service: &str) -> Result<(), ApiError> {
        let Some(who) = self.who.as_ref().filter(|_| self.is_limited()) else { return Ok(()) };
        if who.services.iter().any(|pattern| pattern.matches(service)) {
            return Ok(());
        }
        let own: Vec<String> = who.services.iter().map(ToString::to_string).collect();
        Err(self.refusal(&format!("limited to the services {}, not `{}`", own.join(", "), shown(service))))
    }

    /// Refuses secrets to whoever is no admin.
    pub(crate) fn check_secrets(&self) -> Result<(), ApiError> {
        if self.role() == Role::Admin {
            return Ok(());
        }
        Err(self.refusal("only the role admin can read secrets"))
    }

    pub(crate) fn refusal(&self, why: &str) -> ApiError {
        let (name, role) = (self.name().unwrap_or("-"), self.role().word());
        ApiError::NotAllowed { detail: format!("`{name}` has the role {role}: {why}; nothing was done") }
    }
}

/// As the history of documents has it.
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
    use http::HeaderValue;

    use super::*;
    use crate::config::{sha256_hex, tokens};

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn origin(names: &[&str]) -> Origin {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        Origin { address: "10.0.0.1:5".parse().unwrap(), names: names.into() }
    }

    fn access() -> Access {
        let text = format!(
            "tokens:\n  - {{ name: r, sha256: {}, role: read }}\n  - {{ name: g, sha256: {}, role: register, services: [api] }}\n  - {{ name: c, certificate: c.internal, role: admin }}\n",
            sha256_hex("reading"),
            sha256_hex("registering")
        );
        Access::new(Some(tokens::parse(&text).unwrap()), true, 1, Hosts::default())
    }

    fn with(value: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())])
    }

    #[test]
    fn callers_are_told_by_token_or_certificate() {
        let access = access();
        let who = |headers: &HeaderMap, names: &[&str]| {
            access
                .identify(true, Version::HTTP_11, headers, &origin(names))
                .map(|caller| caller.name().map(str::to_owned))
        };
        assert_eq!(who(&with("bearer  registering "), &[]), Ok(Some("g".into())));
        assert_eq!(who(&HeaderMap::new(), &["x", "c.internal"]), Ok(Some("c".into())));
        for (headers, names) in [
            (with("Bearer wrong"), &["c.internal"][..]),
            (with("Basic registering"), &[]),
            (with("Bearer "), &[]),
            (HeaderMap::new(), &["other.internal"]),
        ] {
            assert!(matches!(who(&headers, names), Err(ApiError::Unauthenticated { .. })), "{headers:?}");
        }
        let mut twice = with("Bearer registering");
        twice.append(header::AUTHORIZATION, "Bearer registering".parse().unwrap());
        assert!(who(&twice, &[]).is_err());
        let open = access.identify(false, Version::HTTP_11, &with("Bearer wrong"), &origin(&[])).unwrap();
        assert_eq!(open.name(), None);
    }

    #[test]
    fn a_token_that_will_not_be_verified_excuses_no_origin() {
        let sent = [(header::ORIGIN, "https://other.example"), (TOKEN, "any")];
        let headers = HeaderMap::from_iter(sent.map(|(name, value)| (name, HeaderValue::from_static(value))));
        assert!(
            access().check_origin(true, &headers).is_ok() && access().check_origin(false, &headers).is_err()
        );
    }

    #[test]
    fn a_registrar_is_limited_to_its_services() {
        let access = access();
        let caller = |token: &str| {
            access.identify(true, Version::HTTP_11, &with(&format!("Bearer {token}")), &origin(&[])).unwrap()
        };
        let (reader, registrar) = (caller("reading"), caller("registering"));
        assert_eq!((reader.role(), registrar.role()), (Role::Read, Role::Register));
        assert!(registrar.check_service("api").is_ok());
        let refusal = registrar.check_service("web").unwrap_err();
        assert!(refusal.to_string().contains("limited to the services api, not `web`"), "{refusal}");
        assert!(registrar.check_secrets().is_err());
    }

    #[test]
    fn guesses_are_counted_and_a_repeated_one_is_none() {
        let (mut refused, now) = (Refused::default(), Instant::now());
        let (one, other) = (address("10.0.0.1"), address("10.0.0.2"));
        for _ in 0..1000 {
            refused.guessed(one, 7, now);
        }
        assert_eq!(refused.blocked(one, now), None);
        for guess in 0..10 {
            refused.guessed(one, guess, now);
        }
        assert_eq!(refused.blocked(one, now), Some(GUESS_WINDOW));
        assert_eq!(refused.blocked(other, now), None);
        assert_eq!(refused.blocked(one, now + GUESS_WINDOW + Duration::from_millis(1)), None);
        refused.guessed(one, 1, now + GUESS_WINDOW);
        assert_eq!(refused.blocked(one, now + GUESS_WINDOW), None, "it begins anew");
    }

    #[test]
    fn what_is_remembered_of_refusals_is_bounded() {
        let (mut refused, now) = (Refused::default(), Instant::now());
        for number in 0..ADDRESSES_MAX + 100 {
            let address = IpAddr::V4(std::net::Ipv4Addr::from(u32::try_from(number).unwrap()));
            for guess in 0..=10 {
                refused.guessed(address, guess, now);
            }
        }
        assert_eq!(refused.addresses.len(), ADDRESSES_MAX);
        assert!(refused.addresses.values().all(|failures| failures.guesses.len() <= GUESSES_MAX));
        assert_eq!(network(address("fd00::1:2:3:4")), network(address("fd00::5")));
        let told = (0..100).filter_map(|_| refused.tells(address("::1"), now)).collect::<Vec<_>>();
        assert_eq!((told.len(), told.last()), (20, Some(&true)));
    }
}

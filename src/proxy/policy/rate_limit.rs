//! `rate_limit`: spends a budget, or refuses with 429.
//!
//! Job: choose the key that the budget counts by; `proxy::limiter` does the counting. Clients are told what is
//! left by the fields of draft-ietf-httpapi-ratelimit-headers-10: `RateLimit-Policy` says the quota, `RateLimit`
//! what remains of it; they are lists, so an endpoint's own stay beside them.
//! Invariant: an IPv6 client is its /64, for it can choose among the addresses in there.

use std::{
    borrow::Cow,
    hash::Hash,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Instant,
};

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    config::{
        document::{Budget, BudgetKey},
        sha256_hex,
    },
    proxy::{
        head::client_address::subscriber,
        limiter::{Decision, Limiter},
        policy::{jwt::Claims, step::RequestStep},
        worker::{error::ProxyError, metrics::WorkerMetrics},
    },
};

const RATELIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATELIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// Of the hash of a key that is shown: enough to tell a few keys apart.
const HASH_DIGITS: usize = 6;

/// A budget that a route spends.
#[derive(Debug)]
pub(crate) struct RateLimit {
    pub(super) name: Arc<str>,
    pub(super) limiter: Arc<Limiter>,
    policy: HeaderValue,
    /// How what remains of it is told, up to the number.
    remaining: String,
}

/// Whose request was refused.
struct Refused<'a> {
    headers: &'a HeaderMap,
    client: IpAddr,
    claims: Option<&'a Claims>,
    /// The name of its API key, or of its user.
    consumer: Option<&'a [u8]>,
}

/// Whom a request is counted for. The kinds are apart: no header can pass for an address.
#[derive(Hash)]
enum Key<'a> {
    Everybody,
    Address(u128),
    Header(Vec<&'a [u8]>),
    Claim(Cow<'a, str>),
}

// === impl RateLimit ===

impl RateLimit {
    pub(super) fn new(name: &str, limiter: Arc<Limiter>) -> Self {
        let policy = policy_of(name, limiter.budget());
        Self { name: name.into(), limiter, policy, remaining: format!("\"{name}\";r=") }
    }

    /// Returns the step that spends the budget. `index` is the position of this limit among the route's limits.
    pub(super) fn step(self: Arc<Self>, index: usize) -> RequestStep {
        let no_headers = HeaderMap::new();
        Box::new(move |request, state| {
            let (budget, client, claims) = (self.limiter.budget(), request.client, request.claims.as_deref());
            let headers = match (&budget.key, &request.credentials) {
                _ if request.is_anonymous => &no_headers,
                (BudgetKey::Header(name), Some(credentials)) if credentials.contains_key(name) => credentials,
                _ => &request.parts.headers,
            };
            let decision = self.spend(headers, client, claims, request.at);
            request.metrics.decide(&self.name, decision.allowed, budget.enforce);
            if !decision.allowed {
                let who = Refused { headers, client, claims, consumer: request.consumer.as_deref() };
                self.count_refusal(&who, request.metrics, request.at);
            }
            if budget.enforce {
                state.decisions.push((index, decision));
                if !decision.allowed {
                    return Err(ProxyError::RateLimited(Arc::clone(&self.name), seconds(&decision)));
                }
            }
            Ok(None)
        })
    }

    /// Spends one request.
    fn spend(&self, headers: &HeaderMap, client: IpAddr, claims: Option<&Claims>, at: Instant) -> Decision {
        self.limiter.spend(self.key(headers, client, claims), at)
    }

    /// Counts a refusal for whom operators can recognise: the consumer, else the key's hash, else the client. The value of a
    /// header or a claim may be a secret.
    #[cold]
    fn count_refusal(&self, who: &Refused<'_>, metrics: &WorkerMetrics, at: Instant) {
        let key = match self.key(who.headers, who.client, who.claims) {
            Key::Everybody => Key::Address(subscriber(who.client)),
            key => key,
        };
        let hashed = |value: &[u8]| format!("sha256:{}", &sha256_hex(value)[..HASH_DIGITS]);
        let name = || match &key {
            Key::Header(values) => hashed(&values.join(&b", "[..])),
            Key::Claim(claim) => hashed(claim.as_bytes()),
            Key::Everybody | Key::Address(_) => match who.client.to_canonical() {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("{}/64", Ipv6Addr::from(address.to_bits() >> 64 << 64)),
            },
        };
        match who.consumer {
            Some(name) => {
                metrics.refused.count(&self.name, name, || String::from_utf8_lossy(name).into(), at);
            }
            None => metrics.refused.count(&self.name, &key, name, at),
        }
    }

    /// The same where only the client's address is known.
    pub(super) fn count_refusal_of(&self, client: IpAddr, metrics: &WorkerMetrics, at: Instant) {
        let who = Refused { headers: &HeaderMap::new(), client, claims: None, consumer: None };
        self.count_refusal(&who, metrics, at);
    }

    fn key<'a>(&self, headers: &'a HeaderMap, client: IpAddr, claims: Option<&'a Claims>) -> Key<'a> {
        match &self.limiter.budget().key {
            BudgetKey::Global | BudgetKey::Route => Key::Everybody,
            BudgetKey::ClientAddress => Key::Address(subscriber(client)),
            BudgetKey::Header(name) => {
                let values: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
                // Leaving the header out must not be a way around the limit.
                if values.is_empty() { Key::Address(subscriber(client)) } else { Key::Header(values) }
            }
            BudgetKey::Claim(name) => {
                let claim = claims.and_then(|claims| claims.text(name));
                claim.map_or_else(|| Key::Address(subscriber(client)), Key::Claim)
            }
        }
    }

    /// Spends one connection; false: it may not be opened.
    pub(crate) fn connect(&self, client: IpAddr, at: Instant, metrics: &WorkerMetrics) -> bool {
        let decision = self.spend(&HeaderMap::new(), client, None, at);
        let enforced = self.limiter.budget().enforce;
        metrics.decide(&self.name, decision.allowed, enforced);
        if !decision.allowed {
            self.count_refusal_of(client, metrics, at);
        }
        decision.allowed || !enforced
    }

    /// Tells the client how it stands.
    pub(super) fn tell(&self, decision: &Decision, headers: &mut HeaderMap) {
        headers.append(RATELIMIT_POLICY, self.policy.clone());
        let (mut remaining, mut wait) = (itoa::Buffer::new(), itoa::Buffer::new());
        let (remaining, wait) = (remaining.format(decision.remaining), wait.format(seconds(decision)));
        // Put together at its exact length, the text becomes the value without another allocation.
        if let Ok(value) = HeaderValue::try_from([&self.remaining, remaining, ";t=", wait].concat()) {
            headers.append(RATELIMIT, value);
        }
    }
}

/// Whole seconds until a refused client may come again, or until an admitted one has its whole burst back.
pub(super) fn seconds(decision: &Decision) -> u64 {
    let ms = u64::try_from(decision.wait.as_millis()).unwrap_or(u64::MAX);
    ms.div_ceil(1_000).max(u64::from(!decision.allowed))
}

/// `"free";q=100;w=1`; the window is left out where it is not whole seconds, which is all that the field can say.
fn policy_of(name: &str, budget: &Budget) -> HeaderValue {
    let window = match budget.per.subsec_nanos() {
        0 => format!(";w={}", budget.per.as_secs()),
        _ => String::new(),
    };
    let text = format!("\"{name}\";q={}{window}", budget.rate);
    // A name has nothing that a header value could not have.
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::document::BudgetScope;

    fn limit(key: BudgetKey) -> RateLimit {
        let (per, scope) = (Duration::from_secs(60), BudgetScope::Node);
        let budget = Budget { per, scope, ..Budget::new(1, key) };
        RateLimit::new("free", Arc::new(Limiter::keyed(budget)))
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_ipv6_client_is_its_network() {
        let limit = limit(BudgetKey::ClientAddress);
        let now = Instant::now();
        let ask = |client| limit.spend(&HeaderMap::new(), address(client), None, now).allowed;
        assert!(ask("2001:db8::1") && !ask("2001:db8::2") && ask("2001:db8:0:1::1"));
        assert!(ask("192.0.2.1") && ask("192.0.2.2") && !ask("::ffff:192.0.2.1"));
    }

    #[test]
    fn without_the_header_a_client_is_its_address() {
        let limit = limit(BudgetKey::Header(HeaderName::from_static("x-key")));
        let now = Instant::now();
        let with = |value: &'static str| {
            [(HeaderName::from_static("x-key"), HeaderValue::from_static(value))].into_iter().collect()
        };
        let client = address("192.0.2.1");
        assert!(limit.spend(&with("a"), client, None, now).allowed);
        assert!(!limit.spend(&with("a"), address("192.0.2.2"), None, now).allowed);
        assert!(limit.spend(&with("b"), client, None, now).allowed);
        assert!(limit.spend(&HeaderMap::new(), client, None, now).allowed);
        assert!(!limit.spend(&HeaderMap::new(), client, None, now).allowed);
    }

    #[test]
    fn a_client_is_told_how_it_stands() {
        let limit = limit(BudgetKey::ClientAddress);
        let now = Instant::now();
        let client = address("192.0.2.1");
        let mut headers = HeaderMap::new();
        limit.tell(&limit.spend(&headers, client, None, now), &mut headers);
        let refused = limit.spend(&headers, client, None, now);
        limit.tell(&refused, &mut headers);
        let told: Vec<_> = headers.get_all(RATELIMIT).iter().collect();
        assert_eq!(told, ["\"free\";r=0;t=60", "\"free\";r=0;t=60"]);
        assert_eq!(headers[RATELIMIT_POLICY], "\"free\";q=1;w=60");
        assert_eq!(seconds(&refused), 60);
    }
}

//! The `rate_limit` policy, which charges requests to a budget and rejects them with 429 when it is
//! exhausted.
//!
//! Responses report the quota in `RateLimit-Policy` and `RateLimit`
//! (draft-ietf-httpapi-ratelimit-headers-10). Both are lists, so the endpoint's own values are preserved. An
//! IPv6 client is counted by its /64, because it can use any address in that network.

use std::{
    borrow::Cow,
    hash::Hash,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Instant,
};

use gogate_config::{
    document::{Budget, BudgetKey},
    header_text::utf8_header_value,
    sha256_hex,
};
use gogate_http::{
    head::client_address::client_network_key,
    worker::{error::ProxyError, metrics::WorkerMetrics},
};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    auth::jwt::Claims,
    limiter::{Decision, Limiter},
    policy::step::RequestStep,
};

pub(super) const RATELIMIT: HeaderName = HeaderName::from_static("ratelimit");
pub(super) const RATELIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// The number of hex digits of a hashed rate limit key that identify a client in rejection statistics.
const KEY_HASH_HEX_DIGITS: usize = 6;

/// The rate limit of a route or a listener.
#[derive(Debug)]
pub(crate) struct RateLimit {
    pub(super) name: Arc<str>,
    pub(super) limiter: Arc<Limiter>,
    policy: HeaderValue,
    /// The precomputed prefix of the `RateLimit` header value, to which the remaining quota is appended.
    remaining: String,
}

struct RejectedClient<'a> {
    headers: &'a HeaderMap,
    client: IpAddr,
    claims: Option<&'a Claims>,
    /// The name of the verified API key or user.
    consumer: Option<&'a [u8]>,
}

/// The key of a rate limit bucket. Its hash includes the enum variant, so that a crafted header value cannot
/// use up the bucket of an IP address.
#[derive(Hash)]
enum BucketKey<'a> {
    Global,
    Address(u128),
    Header(Vec<&'a [u8]>),
    Claim(Cow<'a, str>),
}

impl RateLimit {
    pub(super) fn new(name: &str, limiter: Arc<Limiter>) -> Self {
        let policy = ratelimit_policy_header(name, limiter.budget());
        Self { name: name.into(), limiter, policy, remaining: format!("\"{name}\";r=") }
    }

    /// Returns the request step that enforces this rate limit. `index` is its position among the route's rate
    /// limits.
    pub(super) fn into_request_step(self: Arc<Self>, index: usize) -> RequestStep {
        let no_headers = HeaderMap::new();
        Box::new(move |request, state| {
            if state.was_charged(&self.limiter) {
                return Ok(None);
            }
            let (budget, client, claims) =
                (self.limiter.budget(), request.client, request.caller.claims.as_deref());
            let headers = match (&budget.key, &request.caller.credentials) {
                _ if request.caller.is_anonymous => &no_headers,
                (BudgetKey::Header(name), Some(credentials)) if credentials.contains_key(name) => credentials,
                _ => &request.parts.headers,
            };
            let decision = self.charge_request(headers, client, claims, request.at);
            request.metrics.count_rate_limit_decision(&self.name, decision.allowed, budget.enforce);
            if !decision.allowed {
                let rejected =
                    RejectedClient { headers, client, claims, consumer: request.caller.name.as_deref() };
                self.count_refusal(&rejected, request.metrics, request.at);
            }
            if budget.enforce {
                state.decisions.push((index, decision));
                if !decision.allowed {
                    return Err(ProxyError::RateLimited(
                        Arc::clone(&self.name),
                        seconds_until_reset(&decision),
                    ));
                }
            }
            Ok(None)
        })
    }

    /// Counts one request against the rate limit.
    fn charge_request(
        &self,
        headers: &HeaderMap,
        client: IpAddr,
        claims: Option<&Claims>,
        at: Instant,
    ) -> Decision {
        self.limiter.spend(self.bucket_key(headers, client, claims), at)
    }

    /// Records a rate limit rejection in the per-client statistics. The client is identified by its user or
    /// API key name, else by a hash of its bucket key, which may be secret, else by its address.
    #[cold]
    fn count_refusal(&self, rejected: &RejectedClient<'_>, metrics: &WorkerMetrics, at: Instant) {
        let key = match self.bucket_key(rejected.headers, rejected.client, rejected.claims) {
            BucketKey::Global => BucketKey::Address(client_network_key(rejected.client)),
            key => key,
        };
        let hashed = |value: &[u8]| format!("sha256:{}", &sha256_hex(value)[..KEY_HASH_HEX_DIGITS]);
        let name = || match &key {
            BucketKey::Header(values) => hashed(&values.join(&b", "[..])),
            BucketKey::Claim(claim) => hashed(claim.as_bytes()),
            BucketKey::Global | BucketKey::Address(_) => match rejected.client.to_canonical() {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("{}/64", Ipv6Addr::from(address.to_bits() >> 64 << 64)),
            },
        };
        match rejected.consumer {
            Some(name) => {
                metrics.refused.count(&self.name, name, || String::from_utf8_lossy(name).into(), at);
            }
            None => metrics.refused.count(&self.name, &key, name, at),
        }
    }

    pub(super) fn count_refusal_by_address(&self, client: IpAddr, metrics: &WorkerMetrics, at: Instant) {
        let rejected = RejectedClient { headers: &HeaderMap::new(), client, claims: None, consumer: None };
        self.count_refusal(&rejected, metrics, at);
    }

    fn bucket_key<'a>(
        &self,
        headers: &'a HeaderMap,
        client: IpAddr,
        claims: Option<&'a Claims>,
    ) -> BucketKey<'a> {
        match &self.limiter.budget().key {
            BudgetKey::Global | BudgetKey::Route => BucketKey::Global,
            // Plans charge their limiters directly, so no request step has the key `Consumer`.
            BudgetKey::ClientAddress | BudgetKey::Consumer => BucketKey::Address(client_network_key(client)),
            BudgetKey::Header(name) => {
                let values: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
                // If the header that keys the rate limit is missing, use the client's address, so that
                // omitting the header does not bypass the limit.
                if values.is_empty() {
                    BucketKey::Address(client_network_key(client))
                } else {
                    BucketKey::Header(values)
                }
            }
            BudgetKey::Claim(name) => {
                let claim = claims.and_then(|claims| claims.text(name));
                claim.map_or_else(|| BucketKey::Address(client_network_key(client)), BucketKey::Claim)
            }
        }
    }

    /// Counts a new connection against the rate limit, and returns whether it is allowed.
    pub(crate) fn admit_connection(&self, client: IpAddr, at: Instant, metrics: &WorkerMetrics) -> bool {
        let decision = self.charge_request(&HeaderMap::new(), client, None, at);
        let enforced = self.limiter.budget().enforce;
        metrics.count_rate_limit_decision(&self.name, decision.allowed, enforced);
        if !decision.allowed {
            self.count_refusal_by_address(client, metrics, at);
        }
        decision.allowed || !enforced
    }

    /// Adds the `RateLimit-Policy` and `RateLimit` headers to a response.
    pub(super) fn add_headers(&self, decision: &Decision, headers: &mut HeaderMap) {
        headers.append(RATELIMIT_POLICY, self.policy.clone());
        let (mut remaining, mut wait) = (itoa::Buffer::new(), itoa::Buffer::new());
        let (remaining, wait) =
            (remaining.format(decision.remaining), wait.format(seconds_until_reset(decision)));
        // `concat` allocates the exact length, so the header value can take over the buffer.
        if let Ok(value) = utf8_header_value([&self.remaining, remaining, ";t=", wait].concat()) {
            headers.append(RATELIMIT, value);
        }
    }
}

/// Returns the seconds until a rejected client may retry, or until an admitted client's burst is refilled.
pub(super) fn seconds_until_reset(decision: &Decision) -> u64 {
    let ms = u64::try_from(decision.wait.as_millis()).unwrap_or(u64::MAX);
    ms.div_ceil(1_000).max(u64::from(!decision.allowed))
}

/// Formats `RateLimit-Policy`, such as `"free";q=100;w=1`. A window that is not whole seconds is omitted.
fn ratelimit_policy_header(name: &str, budget: &Budget) -> HeaderValue {
    let window = match budget.per.subsec_nanos() {
        0 => format!(";w={}", budget.per.as_secs()),
        _ => String::new(),
    };
    let text = format!("\"{name}\";q={}{window}", budget.rate);
    // The fallback is never used, because rate limit names contain only characters that are valid in a
    // header.
    utf8_header_value(text).unwrap_or(HeaderValue::from_static(""))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use gogate_config::document::BudgetScope;

    use super::*;

    fn rate_limit_keyed_by(key: BudgetKey) -> RateLimit {
        let (per, scope) = (Duration::from_secs(60), BudgetScope::Node);
        let budget = Budget { per, scope, ..Budget::new(1, key) };
        RateLimit::new("free", Arc::new(Limiter::keyed(budget)))
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn ipv6_clients_are_limited_by_their_64_bit_prefix() {
        let limit = rate_limit_keyed_by(BudgetKey::ClientAddress);
        let now = Instant::now();
        let is_allowed = |client| limit.charge_request(&HeaderMap::new(), address(client), None, now).allowed;
        assert!(is_allowed("2001:db8::1") && !is_allowed("2001:db8::2") && is_allowed("2001:db8:0:1::1"));
        assert!(is_allowed("192.0.2.1") && is_allowed("192.0.2.2") && !is_allowed("::ffff:192.0.2.1"));
    }

    #[test]
    fn a_missing_key_header_falls_back_to_the_client_address() {
        let limit = rate_limit_keyed_by(BudgetKey::Header(HeaderName::from_static("x-key")));
        let now = Instant::now();
        let with = |value: &'static str| {
            [(HeaderName::from_static("x-key"), HeaderValue::from_static(value))].into_iter().collect()
        };
        let client = address("192.0.2.1");
        assert!(limit.charge_request(&with("a"), client, None, now).allowed);
        assert!(!limit.charge_request(&with("a"), address("192.0.2.2"), None, now).allowed);
        assert!(limit.charge_request(&with("b"), client, None, now).allowed);
        assert!(limit.charge_request(&HeaderMap::new(), client, None, now).allowed);
        assert!(!limit.charge_request(&HeaderMap::new(), client, None, now).allowed);
    }

    #[test]
    fn response_headers_report_the_remaining_quota() {
        let limit = rate_limit_keyed_by(BudgetKey::ClientAddress);
        let now = Instant::now();
        let client = address("192.0.2.1");
        let mut headers = HeaderMap::new();
        limit.add_headers(&limit.charge_request(&headers, client, None, now), &mut headers);
        let refused = limit.charge_request(&headers, client, None, now);
        limit.add_headers(&refused, &mut headers);
        let values: Vec<_> = headers.get_all(RATELIMIT).iter().collect();
        assert_eq!(values, ["\"free\";r=0;t=60", "\"free\";r=0;t=60"]);
        assert_eq!(headers[RATELIMIT_POLICY], "\"free\";q=1;w=60");
        assert_eq!(seconds_until_reset(&refused), 60);
    }
}

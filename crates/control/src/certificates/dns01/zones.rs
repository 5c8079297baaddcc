//! Caches the zones of a provider account, and chooses among those that could hold a record.
//!
//! An account may have zones that the public does not see, such as a subzone without a delegation.

use std::{cmp::Reverse, collections::HashMap, time::Duration};

use tokio::{sync::Mutex, time::Instant};

const CACHE_LIFETIME: Duration = Duration::from_secs(60);
/// The cache is emptied when it has this many lists and zones.
const CACHED_ITEMS_MAX: usize = 10_000;

/// A public zone of a provider account.
#[derive(Debug, Clone)]
pub(super) struct Zone {
    pub(super) id: String,
    /// The name in Punycode, without a trailing dot.
    pub(super) name: String,
    /// False if the provider reports that the zone is not in use.
    pub(super) is_active: bool,
    /// The host names of the zone's name servers, if they are known.
    pub(super) name_servers: Vec<String>,
}

/// The closest zone of a name according to DNS.
pub(super) struct Delegation {
    pub(super) zone: String,
    pub(super) name_servers: Vec<String>,
}

/// The results of recent zone queries with their times, by a key that the provider's module chooses.
#[derive(Default)]
pub(super) struct ZoneCache(Mutex<HashMap<String, (Instant, Vec<Zone>)>>);

impl Zone {
    /// Returns whether `dns.zone` selects this zone, by its name or its id.
    pub(super) fn is_named(&self, configured: &str) -> bool {
        self.name.eq_ignore_ascii_case(configured) || self.id.eq_ignore_ascii_case(configured)
    }
}

impl Delegation {
    /// Returns whether DNS delegates to `zone`. The name alone does not suffice, because an account can have
    /// two zones of one name, and because the node's resolver may serve an internal zone of that name.
    fn leads_to(&self, zone: &Zone) -> bool {
        let is_listed = |host: &String| {
            self.name_servers.iter().any(|own| own.eq_ignore_ascii_case(host.trim_end_matches('.')))
        };
        zone.name == self.zone && zone.name_servers.iter().any(is_listed)
    }
}

impl ZoneCache {
    /// Returns the cached zones for `key`, or else runs `fetch`. Concurrent callers share one fetch.
    pub(super) async fn get(
        &self,
        key: &str,
        fetch: impl Future<Output = Result<Vec<Zone>, String>>,
    ) -> Result<Vec<Zone>, String> {
        let mut cached = self.0.lock().await;
        cached.retain(|_, (fetched_at, _)| fetched_at.elapsed() < CACHE_LIFETIME);
        if let Some((_, zones)) = cached.get(key) {
            return Ok(zones.clone());
        }
        let zones = fetch.await?;
        if cached.values().map(|(_, zones)| zones.len() + 1).sum::<usize>() >= CACHED_ITEMS_MAX {
            cached.clear();
        }
        cached.insert(key.to_owned(), (Instant::now(), zones.clone()));
        Ok(zones)
    }

    pub(super) async fn clear(&self) {
        self.0.lock().await.clear();
    }
}

/// Returns the id of the zone that DNS delegates to. If DNS confirms none of the `candidates`, an active zone
/// is preferred, and then the longest name.
pub(super) fn choose(record: &str, candidates: &[Zone], delegation: Option<&Delegation>) -> Option<String> {
    let is_delegated = |zone: &Zone| delegation.is_some_and(|delegation| delegation.leads_to(zone));
    let best = candidates
        .iter()
        .min_by_key(|zone| Reverse((is_delegated(zone), zone.is_active, zone.name.len())))?;
    if !is_delegated(best) && candidates.iter().filter(|zone| zone.is_active).count() > 1 {
        let zones: Vec<String> =
            candidates.iter().map(|zone| format!("{} ({})", zone.name, zone.id)).collect();
        let zones = zones.join(", ");
        tracing::warn!(
            record,
            zones,
            chosen = best.id,
            "the zone of a TXT record is ambiguous, because DNS delegates to none of the account's zones; set `dns.zone`"
        );
    }
    Some(best.id.clone())
}

//! Tracks the addresses of one DNS name across responses.
//!
//! Names are resolved far more often than their TTL requires, because container engines set long TTLs but
//! reuse addresses immediately. A new address is used at once. An address that is missing from a response
//! stays until its TTL expires, so that a server that returns rotating subsets causes no changes.

use std::{sync::Arc, time::Duration};

use gogate_proxy::ResolvedAddress;
use tokio::time::Instant;

/// The current and recently returned addresses of a name.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// The addresses of the last response in sorted order, each with the time at which it appeared.
    last: Vec<(ResolvedAddress, Instant)>,
    /// The time of the last successful response.
    received_at: Option<Instant>,
    /// The time at which the TTL of the last response expires.
    valid_until: Option<Instant>,
    /// Addresses from earlier responses that the last response lacks, with their expiry times.
    missing: Vec<(ResolvedAddress, Instant)>,
}

impl Addresses {
    /// Records a response, which must be sorted by address.
    pub(super) fn record_response(&mut self, response: Vec<ResolvedAddress>, ttl: Duration, now: Instant) {
        let valid_until = self.valid_until.unwrap_or(now);
        let since = |found: &ResolvedAddress| {
            let before = self.last.binary_search_by_key(&found.address, |(found, _)| found.address);
            before.map_or(now, |index| self.last[index].1)
        };
        let response =
            response.into_iter().map(|found| (since(&found), found)).map(|(since, found)| (found, since));
        self.replace_last_response(response.collect(), valid_until, now);
        self.received_at = Some(now);
        // A very large TTL could overflow `Instant`.
        self.valid_until = now.checked_add(ttl);
    }

    /// Records that the name does not exist. Its addresses stay in use until `until`.
    pub(super) fn record_nxdomain(&mut self, until: Instant, now: Instant) {
        self.replace_last_response(Vec::new(), until, now);
    }

    fn replace_last_response(
        &mut self,
        response: Vec<(ResolvedAddress, Instant)>,
        until: Instant,
        now: Instant,
    ) {
        let before = std::mem::replace(&mut self.last, response);
        self.missing.extend(before.into_iter().map(|(found, _)| (found, until)));
        let last = &self.last;
        self.missing.retain(|(found, until)| {
            *until > now && !last.iter().any(|(current, _)| current.address == found.address)
        });
    }

    /// Returns the addresses of the last response, each with the time at which it appeared.
    pub(super) fn last_response(&self) -> &[(ResolvedAddress, Instant)] {
        &self.last
    }

    /// Returns whether any address in use is missing from the last response.
    pub(super) fn has_addresses_missing_from_last_response(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Drops the addresses that the last DNS response no longer contained and that match `is_over`. Returns
    /// whether any were dropped.
    pub(super) fn drop_missing(&mut self, is_over: impl Fn(&ResolvedAddress) -> bool) -> bool {
        let before = self.missing.len();
        self.missing.retain(|(found, _)| !is_over(found));
        self.missing.len() < before
    }

    /// Drops the addresses that another name has acquired since this name's last response, and returns
    /// whether there were any. Used while the name's lookups fail.
    pub(super) fn drop_reassigned_addresses(
        &mut self,
        since: impl Fn(&ResolvedAddress) -> Option<Instant>,
    ) -> bool {
        let (before, received_at) = (self.last.len(), self.received_at);
        self.last.retain(|(found, _)| since(found) <= received_at);
        self.last.len() < before
    }

    /// Returns up to `max` usable addresses, sorted so that all nodes agree, or `None` if there are none.
    pub(super) fn usable_addresses(&self, max: usize) -> Option<Arc<[ResolvedAddress]>> {
        let missing = self.missing.iter().map(|(found, _)| found);
        let last = self.last.iter().map(|(found, _)| found);
        let mut all: Vec<_> = last.chain(missing).take(max).cloned().collect();
        all.sort_unstable();
        Some(all.into()).filter(|all: &Arc<[ResolvedAddress]>| !all.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address_with_last_octet(last: u8) -> ResolvedAddress {
        ResolvedAddress {
            address: ([10, 0, 0, last], 80).into(),
            host: "a:80".into(),
            weight: 1,
            priority: 0,
        }
    }

    #[test]
    fn missing_addresses_stay_for_their_ttl_and_new_ones_are_used_immediately() {
        let (mut addresses, start, ttl) = (Addresses::default(), Instant::now(), Duration::from_secs(600));
        let at = |second| start + Duration::from_secs(second);
        let all = |addresses: &Addresses| -> Vec<ResolvedAddress> {
            addresses.usable_addresses(9).iter().flat_map(|all| all.iter().cloned()).collect()
        };
        addresses.record_response(vec![address_with_last_octet(1), address_with_last_octet(2)], ttl, at(0));
        addresses.record_response(vec![address_with_last_octet(2), address_with_last_octet(3)], ttl, at(5));
        assert_eq!(all(&addresses), [1, 2, 3].map(address_with_last_octet));
        // A DNS server that returns a different subset each time does not change the addresses in use.
        addresses.record_response(vec![address_with_last_octet(1), address_with_last_octet(2)], ttl, at(10));
        assert_eq!(all(&addresses), [1, 2, 3].map(address_with_last_octet));
        addresses.record_response(vec![address_with_last_octet(1)], ttl, at(606));
        assert_eq!(
            all(&addresses),
            [1, 2].map(address_with_last_octet),
            "address 3 was last returned at second 5 and has expired"
        );
        assert!(
            addresses.drop_missing(|missing| *missing == address_with_last_octet(2))
                && !addresses.has_addresses_missing_from_last_response()
        );
        addresses.record_nxdomain(at(640), at(610));
        addresses.record_nxdomain(at(645), at(615));
        assert_eq!(all(&addresses), [address_with_last_octet(1)]);
        addresses.record_nxdomain(at(670), at(640));
        assert_eq!(addresses.usable_addresses(9), None);
    }
}

//! The addresses of one name over time.
//!
//! Job: [`Addresses`] takes in what DNS says of a name, and says which addresses to use. Names are asked for far more often
//! than their TTL asks for, since container engines give names a TTL of minutes or hours and hand addresses on at once.
//! Invariants: a new address is used at once; one that is missing from a response stays for its TTL, so that a server which
//! says another part of its addresses each time changes nothing. Neighbour: `discovery` also knows what ends that earlier.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::proxy::Found;

/// What DNS has said of a name.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// The last response, ordered by address, with since when each is in it.
    last: Vec<(Found, Instant)>,
    /// When it came.
    said: Option<Instant>,
    /// When its TTL ends.
    valid_until: Option<Instant>,
    /// Those that it had before, and until when they stay.
    missing: Vec<(Found, Instant)>,
}

// === impl Addresses ===

impl Addresses {
    /// Takes in a response, ordered by address.
    pub(super) fn note(&mut self, response: Vec<Found>, ttl: Duration, now: Instant) {
        let valid_until = self.valid_until.unwrap_or(now);
        let since = |found: &Found| {
            let before = self.last.binary_search_by_key(&found.address, |(found, _)| found.address);
            before.map_or(now, |place| self.last[place].1)
        };
        let response =
            response.into_iter().map(|found| (since(&found), found)).map(|(since, found)| (found, since));
        self.replace(response.collect(), valid_until, now);
        self.said = Some(now);
        // A TTL may have more seconds than the clock.
        self.valid_until = now.checked_add(ttl);
    }

    /// DNS says that there is no such name: its addresses stay until then.
    pub(super) fn note_gone(&mut self, until: Instant, now: Instant) {
        self.replace(Vec::new(), until, now);
    }

    fn replace(&mut self, response: Vec<(Found, Instant)>, until: Instant, now: Instant) {
        let before = std::mem::replace(&mut self.last, response);
        self.missing.extend(before.into_iter().map(|(found, _)| (found, until)));
        let last = &self.last;
        self.missing.retain(|(found, until)| {
            *until > now && !last.iter().any(|(said, _)| said.address == found.address)
        });
    }

    /// The last response, with since when each address is in it.
    pub(super) fn last(&self) -> &[(Found, Instant)] {
        &self.last
    }

    /// Whether addresses are used that are missing from it.
    pub(super) fn has_missing(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Ends the time of missing ones; whether there were such.
    pub(super) fn drop_missing(&mut self, is_over: impl Fn(&Found) -> bool) -> bool {
        let before = self.missing.len();
        self.missing.retain(|(found, _)| !is_over(found));
        self.missing.len() < before
    }

    /// Ends the use of those that have been another name's since the last response; whether there were such. For a name of
    /// which DNS says nothing.
    pub(super) fn drop_lost(&mut self, since: impl Fn(&Found) -> Option<Instant>) -> bool {
        let (before, said) = (self.last.len(), self.said);
        self.last.retain(|(found, _)| since(found) <= said);
        self.last.len() < before
    }

    /// All that are to be used, in the same order at each node, and at most `max`; none: there are none.
    pub(super) fn all(&self, max: usize) -> Option<Arc<[Found]>> {
        let missing = self.missing.iter().map(|(found, _)| found);
        let last = self.last.iter().map(|(found, _)| found);
        let mut all: Vec<_> = last.chain(missing).take(max).cloned().collect();
        all.sort_unstable();
        Some(all.into()).filter(|all: &Arc<[Found]>| !all.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(last: u8) -> Found {
        Found { address: ([10, 0, 0, last], 80).into(), host: "a:80".into(), weight: 1, priority: 0 }
    }

    #[test]
    fn an_address_that_is_missing_stays_for_its_ttl_and_a_new_one_is_used_at_once() {
        let (mut addresses, start, ttl) = (Addresses::default(), Instant::now(), Duration::from_secs(600));
        let at = |second| start + Duration::from_secs(second);
        let all = |addresses: &Addresses| -> Vec<Found> {
            addresses.all(9).iter().flat_map(|all| all.iter().cloned()).collect()
        };
        addresses.note(vec![found(1), found(2)], ttl, at(0));
        addresses.note(vec![found(2), found(3)], ttl, at(5));
        assert_eq!(all(&addresses), [1, 2, 3].map(found));
        // Rotating responses change nothing.
        addresses.note(vec![found(1), found(2)], ttl, at(10));
        assert_eq!(all(&addresses), [1, 2, 3].map(found));
        addresses.note(vec![found(1)], ttl, at(606));
        assert_eq!(all(&addresses), [1, 2].map(found), "3 was last there at 5");
        assert!(addresses.drop_missing(|missing| *missing == found(2)) && !addresses.has_missing());
        addresses.note_gone(at(640), at(610));
        addresses.note_gone(at(645), at(615));
        assert_eq!(all(&addresses), [found(1)]);
        addresses.note_gone(at(670), at(640));
        assert_eq!(addresses.all(9), None);
    }
}

//! Decides which share of a cluster-wide rate limit a node requests.
//!
//! A larger share shrinks the buckets of the other nodes, which lose their stored credit. A node therefore serves a short batch
//! from its own bucket, and requests more only for traffic that lasts.

use gogate_cluster::state::LEASED;

/// The number of measurement intervals for which the stored credit must last, which leaves time to obtain a larger share.
const RESERVE_INTERVALS: u64 = 3;

/// The traffic and the bucket of one rate limit. The rates are fractions of the limit, where 2^24 is 100 %.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    /// The rates of the last two measurement intervals.
    pub rates: [u32; 2],
    pub has_refused: bool,
    /// The share that the node has.
    pub share: u32,
    /// The rate at which one measurement interval would use up the stored credit.
    pub credit: u64,
    pub is_half_full: bool,
}

impl Demand {
    /// Returns the share to request among `nodes` nodes. It exceeds the recent rate by an eighth, so that traffic can grow.
    pub fn requested_share(self, nodes: u32) -> u32 {
        let [latest, earlier] = self.rates;
        let (peak, lasting) = (latest.max(earlier), latest.min(earlier));
        let wanted = peak.saturating_add(peak / 8);
        let has_reserve = self.is_half_full && self.credit >= RESERVE_INTERVALS * u64::from(lasting);
        let is_served = !self.has_refused && (lasting <= self.share - self.share / 8 || has_reserve);
        if is_served { wanted.min(self.share.max(LEASED / nodes.max(1))) } else { wanted }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THIRD: u32 = LEASED / 3;
    const BATCH: Demand =
        Demand { rates: [LEASED, 0], has_refused: false, share: THIRD, credit: 0, is_half_full: false };

    #[test]
    fn a_batch_that_the_bucket_covers_takes_nothing_from_other_nodes() {
        assert_eq!(BATCH.requested_share(3), THIRD);
        let long_batch =
            Demand { rates: [LEASED; 2], credit: 100 * u64::from(LEASED), is_half_full: true, ..BATCH };
        assert_eq!(long_batch.requested_share(3), THIRD);
        assert_eq!(
            Demand { share: 0, ..BATCH }.requested_share(3),
            THIRD,
            "every node is entitled to an equal share"
        );
    }

    #[test]
    fn refusals_and_lasting_traffic_request_more() {
        let lasting = Demand { rates: [LEASED; 2], ..BATCH };
        for demand in [
            Demand { has_refused: true, ..BATCH },
            Demand { credit: 100 * u64::from(LEASED), ..lasting },
            Demand { credit: LEASED.into(), is_half_full: true, ..lasting },
        ] {
            assert!(demand.requested_share(3) > LEASED);
        }
    }

    #[test]
    fn a_node_keeps_the_share_that_it_uses() {
        let share = LEASED / 8 * 7;
        let steady = Demand { rates: [share; 2], share, credit: u64::MAX, is_half_full: true, ..BATCH };
        assert_eq!(steady.requested_share(3), share);
    }
}

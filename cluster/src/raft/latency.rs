//! Measured round trips and disk latency, from which the timeouts of consensus are derived.
//!
//! The timeouts in [`Timers`](crate::Timers) suit a local network and a fast disk. Each is extended by the
//! delays that the awaited step depends on, so that a cluster across regions needs no tuning and a local
//! cluster fails over quickly.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::storage::codec::NodeId;

/// Round-trip measurements older than this are ignored when timeouts are computed.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);

/// The disk counts as stalled when a write takes longer than twice the median sync time plus this margin.
const DISK_STALL_MARGIN: Duration = Duration::from_secs(1);

/// Maximum disk latency that extends a timeout, so that one long stall does not delay the next election for
/// minutes.
const DISK_LATENCY_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct LatencyTracker {
    measurements: Mutex<LatencyMeasurements>,
}

#[derive(Debug, Default)]
struct LatencyMeasurements {
    round_trips: BTreeMap<NodeId, (LatencySamples, Instant)>,
    syncs: LatencySamples,
    /// The start of the disk write that is in progress.
    writing_since: Option<Instant>,
}

/// The last three measurements. Their median ignores one outlier, and follows a lasting change after two
/// samples.
#[derive(Debug, Default)]
struct LatencySamples(Option<[Duration; 3]>);

impl LatencySamples {
    fn record(&mut self, sample: Duration) {
        self.0 = Some(self.0.map_or([sample; 3], |[_, older, newer]| [older, newer, sample]));
    }

    fn median(&self) -> Duration {
        let mut samples = self.0.unwrap_or_default();
        samples.sort_unstable();
        samples[1]
    }
}

impl LatencyTracker {
    /// Records the round-trip time of a call to `peer`. Overlapping calls count as one sample, because a
    /// short partition delays all of them.
    pub(super) fn record_round_trip(&self, peer: NodeId, started: Instant, ended: Instant) {
        let round_trips = &mut self.measurements.lock().round_trips;
        if !round_trips.contains_key(&peer) {
            // Initialize a new peer's round-trip estimate from the other peers, because its first sample may
            // be an outlier.
            let usual = round_trips.values().map(|(samples, _)| samples.median()).max();
            round_trips.retain(|_, (_, measured)| ended - *measured < SAMPLE_AGE_MAX);
            round_trips.insert(peer, (LatencySamples(usual.map(|usual| [usual; 3])), started));
        }
        if let Some((samples, measured)) =
            round_trips.get_mut(&peer).filter(|(_, measured)| started >= *measured)
        {
            samples.record(ended - started);
            *measured = ended;
        }
    }

    /// Records when the current disk write began, for stall detection. `None` means that no write is in
    /// progress.
    pub(super) fn set_disk_write_start(&self, since: Option<Instant>) {
        self.measurements.lock().writing_since = since;
    }

    pub(super) fn record_disk_sync(&self, duration: Duration) {
        self.measurements.lock().syncs.record(duration);
    }

    /// Returns the round trip to `peer`, or zero if it was not measured.
    pub(crate) fn round_trip_to(&self, peer: NodeId) -> Duration {
        self.measurements
            .lock()
            .round_trips
            .get(&peer)
            .map_or(Duration::ZERO, |(samples, _)| samples.median())
    }

    /// Returns the round trip to the slowest peer that responded recently.
    pub(crate) fn max_round_trip(&self) -> Duration {
        let measurements = self.measurements.lock();
        let recent = measurements.round_trips.values().filter(|(_, at)| at.elapsed() < SAMPLE_AGE_MAX);
        recent.map(|(samples, _)| samples.median()).max().unwrap_or_default()
    }

    /// Returns how long a sync of this node's disk takes.
    pub(crate) fn disk_sync_time(&self) -> Duration {
        self.measurements.lock().syncs.median().min(DISK_LATENCY_MAX)
    }

    /// Returns whether the current disk write is taking much longer than usual.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let measurements = self.measurements.lock();
        let limit = DISK_STALL_MARGIN + 2 * measurements.syncs.median().min(DISK_LATENCY_MAX);
        measurements.writing_since.is_some_and(|since| since.elapsed() > limit)
    }

    /// Adds four network round trips and four disk syncs, as currently measured, to `timeout`. That is enough
    /// for an operation such as an election.
    pub(crate) fn extend_timeout(&self, timeout: Duration) -> Duration {
        timeout + 4 * (self.max_round_trip() + self.disk_sync_time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_ignore_one_outlier_and_follow_a_lasting_change() {
        let (latency, ms) = (LatencyTracker::default(), Duration::from_millis);
        assert_eq!(latency.extend_timeout(ms(300)), ms(300));
        let start = Instant::now();
        let call = |peer, from, to| latency.record_round_trip(peer, start + ms(from), start + ms(to));
        call(2, 0, 1);
        call(2, 100, 1000);
        assert_eq!(latency.max_round_trip(), ms(1));
        call(2, 1000, 1300);
        call(3, 1000, 1002);
        call(3, 1100, 1102);
        latency.record_disk_sync(ms(100));
        assert_eq!([2, 3, 4].map(|peer| latency.round_trip_to(peer)), [ms(300), ms(2), ms(0)]);
        assert_eq!(latency.extend_timeout(ms(300)), ms(1900));
    }

    #[test]
    fn rpcs_delayed_by_a_single_network_partition_do_not_extend_timeouts() {
        let (latency, ms, start) = (LatencyTracker::default(), Duration::from_millis, Instant::now());
        latency.record_round_trip(2, start, start + ms(1));
        for (peer, from) in [(2, 100), (2, 200), (2, 300), (3, 100), (3, 200)] {
            latency.record_round_trip(peer, start + ms(from), start + ms(1900));
        }
        assert_eq!(latency.max_round_trip(), ms(1));
    }

    #[test]
    fn a_disk_is_stalled_only_if_a_write_takes_much_longer_than_usual() {
        let latency = LatencyTracker::default();
        latency.set_disk_write_start(Some(Instant::now() - Duration::from_secs(2)));
        assert!(latency.is_disk_stalled());
        latency.record_disk_sync(Duration::from_secs(5));
        assert!(!latency.is_disk_stalled());
    }
}

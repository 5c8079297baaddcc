//! Detects an endpoint that accepts requests but has stopped responding, long before those requests time out.
//!
//! An endpoint is *stalled* if it has responded to nothing for a while, although other endpoints have answered later requests.
//! That is only a suspicion, because the unanswered requests may be long polls. A stalled endpoint therefore receives trial
//! requests, the first of them at once, and any response clears it. It is *hanging* once it has left all trials unanswered.
//!
//! Workers share this state, but hardly write it while responses keep arriving.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// Requests are counted only this long after the last response, so that a busy endpoint causes no writes.
const QUIET_AFTER_MS: u64 = 50;

/// Pairs of `(requests, milliseconds)`. An endpoint is stalled if it has left that many requests unanswered, and another
/// endpoint has answered a request that was sent that much later than the first of them.
const STALL_THRESHOLDS: [(u32, u64); 3] = [(2, 750), (4, 200), (8, 50)];

/// No endpoint is stalled while the whole service has left this many requests unanswered, as when all clients begin to poll.
const SERVICE_UNANSWERED_MAX: u32 = 8;

/// How long each trial request may stay unanswered before the next step. The last value applies to all further trials.
const TRIAL_WAITS_MS: [u64; 3] = [500, 1_000, 2_000];

/// The number of unanswered trials after which an endpoint is hanging.
const TRIALS_MAX: usize = 3;
/// The same number for a service with long requests, where a few trials in a row may all happen to be long.
const TRIALS_MAX_WITH_LONG_REQUESTS: usize = 15;

/// A service has long requests if one of its endpoints has responded after leaving a request unanswered for this long.
const LONG_REQUEST_MS: u64 = 750;
/// How long a service counts as having long requests after the last one.
const LONG_REQUESTS_MEMORY_MS: u64 = 300_000;

const MISSED_DATAGRAM_MEMORY_MS: u64 = 30_000;

/// The precision of [`ServiceResponses::newest_answered_ms`], which limits how often that field is written.
const ANSWERED_PRECISION_MS: u64 = 10;

/// Counts the requests that were sent since the last response.
#[derive(Debug, Default)]
struct UnansweredRequests {
    count: AtomicU32,
    first_sent_ms: AtomicU64,
    counts_from_ms: AtomicU64,
}

/// The responses of all endpoints of a service, with which each endpoint is compared.
#[derive(Debug, Default)]
pub(crate) struct ServiceResponses {
    unanswered: UnansweredRequests,
    /// When the newest request that has succeeded was sent.
    newest_answered_ms: AtomicU64,
    has_long_requests_until_ms: AtomicU64,
}

/// The unanswered requests of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    unanswered: UnansweredRequests,
    trials: AtomicU32,
    last_trial_ms: AtomicU64,
    misses_datagrams_until_ms: AtomicU64,
    /// The time in milliseconds at which the endpoint last recovered from an outage, or 0 if it has had none.
    recovered_ms: AtomicU64,
}

/// Whether an endpoint should receive a request, given its unanswered requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StallVerdict {
    Admit,
    Skip,
    /// The last trial has failed too.
    Hanging,
}

impl UnansweredRequests {
    #[inline]
    fn record_request(&self, now_ms: u64) {
        if now_ms >= self.counts_from_ms.load(Relaxed) && self.count.fetch_add(1, Relaxed) == 0 {
            self.first_sent_ms.store(now_ms, Relaxed);
        }
    }

    /// Records a response, and returns whether any requests had been counted.
    #[inline]
    fn record_response(&self, now_ms: u64) -> bool {
        if self.counts_from_ms.load(Relaxed) < now_ms + QUIET_AFTER_MS {
            self.counts_from_ms.store(now_ms + QUIET_AFTER_MS, Relaxed);
        }
        self.count.load(Relaxed) != 0 && self.count.swap(0, Relaxed) != 0
    }
}

impl ServiceResponses {
    /// Returns whether a request that was sent after `since_ms` has succeeded at any endpoint.
    pub(super) fn has_succeeded_since(&self, since_ms: u64) -> bool {
        self.newest_answered_ms.load(Relaxed) > since_ms
    }

    /// Records a successful response to a request that was sent at `sent_ms`, before `endpoint` records that response. Errors must
    /// not be recorded, because an endpoint that fails quickly would make the working ones look stalled.
    #[inline]
    pub(super) fn record_success(&self, endpoint: &StallDetector, sent_ms: u64, now_ms: u64) {
        let UnansweredRequests { count, first_sent_ms, .. } = &endpoint.unanswered;
        if count.load(Relaxed) != 0 && now_ms > first_sent_ms.load(Relaxed) + LONG_REQUEST_MS {
            self.has_long_requests_until_ms.store(now_ms + LONG_REQUESTS_MEMORY_MS, Relaxed);
        }
        self.unanswered.record_response(now_ms);
        if sent_ms >= self.newest_answered_ms.load(Relaxed) + ANSWERED_PRECISION_MS {
            self.newest_answered_ms.fetch_max(sent_ms, Relaxed);
        }
    }
}

impl StallDetector {
    #[inline]
    pub(super) fn record_request(&self, service: &ServiceResponses, now_ms: u64) {
        self.unanswered.record_request(now_ms);
        service.unanswered.record_request(now_ms);
    }

    /// Records a response of any status. `now_ms` should be the time of the worker's last tick, which rarely changes.
    #[inline]
    pub(super) fn record_response(&self, now_ms: u64) {
        if self.unanswered.record_response(now_ms) {
            self.trials.store(0, Relaxed);
        }
    }

    pub(super) fn record_recovery(&self, now_ms: u64) {
        self.recovered_ms.store(now_ms, Relaxed);
    }

    /// Returns whether an outage of the endpoint has ended after `since_ms`.
    pub(super) fn has_recovered_since(&self, since_ms: u64) -> bool {
        self.recovered_ms.load(Relaxed) > since_ms
    }

    pub(super) fn record_missed_datagram(&self, now_ms: u64) {
        self.misses_datagrams_until_ms.store(now_ms + MISSED_DATAGRAM_MEMORY_MS, Relaxed);
    }

    /// Returns whether a datagram has been recorded as unanswered after `since_ms`.
    pub(super) fn has_missed_datagram_since(&self, since_ms: u64) -> bool {
        self.misses_datagrams_until_ms.load(Relaxed) > since_ms + MISSED_DATAGRAM_MEMORY_MS
    }

    /// Returns whether the endpoint has left a datagram unanswered, and has responded to nothing since.
    pub(super) fn misses_datagrams(&self, now_ms: u64) -> bool {
        let until_ms = self.misses_datagrams_until_ms.load(Relaxed);
        now_ms < until_ms && !self.has_responded_since(until_ms - MISSED_DATAGRAM_MEMORY_MS)
    }

    /// Returns whether the endpoint has responded to any request after `since_ms`.
    pub(super) fn has_responded_since(&self, since_ms: u64) -> bool {
        self.unanswered.counts_from_ms.load(Relaxed) > since_ms + QUIET_AFTER_MS
    }

    /// Returns how long ago the oldest request since the endpoint's last response was sent.
    pub(super) fn silence_ms(&self, now_ms: u64) -> u64 {
        match self.unanswered.count.load(Relaxed) {
            0 => 0,
            _ => now_ms.saturating_sub(self.unanswered.first_sent_ms.load(Relaxed)),
        }
    }

    /// Returns whether the endpoint has left a request unanswered for `limit_ms` without any other response, while another endpoint
    /// has answered a request that was sent after that time.
    pub(super) fn is_silent_for(&self, limit_ms: u64, service: &ServiceResponses) -> bool {
        self.unanswered.count.load(Relaxed) > 0
            && service.newest_answered_ms.load(Relaxed)
                > self.unanswered.first_sent_ms.load(Relaxed) + limit_ms
    }

    /// Decides about a request that could also go to another endpoint. If the endpoint is stalled, an admitted request is a trial.
    #[inline]
    pub(super) fn check(&self, service: &ServiceResponses, now_ms: u64) -> StallVerdict {
        match self.unanswered.count.load(Relaxed) {
            0 | 1 => StallVerdict::Admit,
            unanswered => self.check_quiet_endpoint(unanswered, service, now_ms),
        }
    }

    fn check_quiet_endpoint(&self, unanswered: u32, service: &ServiceResponses, now_ms: u64) -> StallVerdict {
        let answered_ms = service.newest_answered_ms.load(Relaxed);
        let lead_ms = answered_ms.saturating_sub(self.unanswered.first_sent_ms.load(Relaxed));
        let is_stalled = STALL_THRESHOLDS.iter().any(|(count, ms)| unanswered >= *count && lead_ms > *ms)
            && service.unanswered.count.load(Relaxed) < SERVICE_UNANSWERED_MAX;
        if !is_stalled {
            return StallVerdict::Admit;
        }
        let (trials, last_trial_ms) = (self.trials.load(Relaxed) as usize, self.last_trial_ms.load(Relaxed));
        let wait_ms = TRIAL_WAITS_MS.iter().take(trials).next_back();
        if wait_ms.is_some_and(|wait_ms| now_ms < last_trial_ms + wait_ms)
            || self.last_trial_ms.compare_exchange(last_trial_ms, now_ms, Relaxed, Relaxed).is_err()
        {
            return StallVerdict::Skip;
        }
        // A trial has failed only if another endpoint has answered a later request.
        if trials > 0 && answered_ms <= last_trial_ms {
            return StallVerdict::Admit;
        }
        let has_long_requests = now_ms < service.has_long_requests_until_ms.load(Relaxed);
        if trials >= if has_long_requests { TRIALS_MAX_WITH_LONG_REQUESTS } else { TRIALS_MAX } {
            self.trials.store(0, Relaxed);
            return StallVerdict::Hanging;
        }
        self.trials.fetch_add(1, Relaxed);
        StallVerdict::Admit
    }
}

#[cfg(test)]
mod tests {
    use super::{
        StallVerdict::{Admit, Hanging, Skip},
        *,
    };

    /// Returns an endpoint that has received `count` requests at time 0, and has answered none.
    fn endpoint_with_requests(count: u32) -> (StallDetector, ServiceResponses) {
        let (endpoint, service) = (StallDetector::default(), ServiceResponses::default());
        (0..count).for_each(|_| endpoint.record_request(&service, 0));
        (endpoint, service)
    }

    fn answer_elsewhere(service: &ServiceResponses, now_ms: u64) {
        service.record_success(&StallDetector::default(), now_ms, now_ms);
    }

    #[test]
    fn more_unanswered_requests_make_an_endpoint_stalled_sooner() {
        for (count, ms, expected) in [
            (1, 60_000, Admit),
            (2, 700, Admit),
            (2, 800, Skip),
            (4, 190, Admit),
            (4, 210, Skip),
            (8, 60, Skip),
            (500, 40, Admit),
        ] {
            let (endpoint, service) = endpoint_with_requests(count);
            answer_elsewhere(&service, ms);
            let verdicts = [endpoint.check(&service, ms), endpoint.check(&service, ms)];
            assert_eq!(verdicts, [Admit, expected], "{count} requests in {ms} ms");
        }
    }

    #[test]
    fn a_response_to_the_trial_clears_an_endpoint_with_long_polls() {
        let (endpoint, service) = endpoint_with_requests(2);
        answer_elsewhere(&service, 2_000);
        assert_eq!([endpoint.check(&service, 2_000), endpoint.check(&service, 2_001)], [Admit, Skip]);
        endpoint.record_response(2_002);
        assert_eq!([endpoint.check(&service, 2_003), endpoint.check(&service, 2_004)], [Admit, Admit]);
    }

    #[test]
    fn an_endpoint_hangs_after_three_unanswered_trials() {
        let (endpoint, service) = endpoint_with_requests(2);
        let verdicts = (1_000..=4_500).step_by(100).filter_map(|now| {
            answer_elsewhere(&service, now);
            Some((now, endpoint.check(&service, now))).filter(|(_, verdict)| *verdict != Skip)
        });
        let expected = [(1_000, Admit), (1_500, Admit), (2_500, Admit), (4_500, Hanging)];
        assert_eq!(verdicts.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn an_endpoint_gets_more_trials_if_the_service_has_long_requests() {
        let (endpoint, service) = endpoint_with_requests(2);
        let with_long_request = StallDetector::default();
        with_long_request.record_request(&service, 0);
        service.record_success(&with_long_request, 900, 900);
        let hangs_at = (1_000..60_000).step_by(100).find(|now| {
            answer_elsewhere(&service, *now);
            endpoint.check(&service, *now) == Hanging
        });
        assert_eq!(hangs_at, Some(28_500));
    }

    #[test]
    fn no_endpoint_is_skipped_while_the_others_do_not_respond_either() {
        let (endpoint, service) = endpoint_with_requests(2);
        answer_elsewhere(&service, 1_000);
        assert_eq!([endpoint.check(&service, 1_000), endpoint.check(&service, 1_100)], [Admit, Skip]);
        let other = StallDetector::default();
        (0..SERVICE_UNANSWERED_MAX).for_each(|_| other.record_request(&service, 1_100));
        assert_eq!(endpoint.check(&service, 1_100), Admit);
    }

    #[test]
    fn trials_do_not_fail_while_no_later_request_is_answered() {
        let (endpoint, service) = endpoint_with_requests(2);
        answer_elsewhere(&service, 1_000);
        assert!((1..100).all(|second| endpoint.check(&service, second * 1_000) == Admit));
    }
}

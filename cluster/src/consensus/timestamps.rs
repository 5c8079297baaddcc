//! Stamps each batch with the time since the last tick, from which all nodes derive the replicated clock.

use std::time::Duration;

use tokio::time::Instant;

/// Measures the time since the leader last advanced the replicated clock with a `Tick` command. The
/// measurement restarts in each term.
#[derive(Debug, Default)]
pub(super) struct BatchTimestamper {
    term: u64,
    ticked: Option<Instant>,
}

impl BatchTimestamper {
    /// Returns a batch's timestamp, in milliseconds since the leader last advanced the replicated clock in
    /// `term`.
    ///
    /// If the batch itself advances the clock (it starts with a tick, and `tick_elapsed_ms` is not 0),
    /// the elapsed time is written into that tick instead, and the timestamp is 0.
    pub(super) fn stamp_elapsed_time(
        &mut self,
        term: u64,
        tick_elapsed_ms: Option<&mut u64>,
        now: Instant,
    ) -> u64 {
        if self.term != term {
            *self = Self { term, ticked: None };
        }
        let since = self.ticked.map_or(Duration::ZERO, |ticked| now.saturating_duration_since(ticked));
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        match tick_elapsed_ms {
            Some(elapsed_ms) if *elapsed_ms > 0 => {
                *elapsed_ms = since_ms;
                // Move the reference time forward by whole milliseconds only, so that rounding does not make
                // the replicated clock drift.
                self.ticked =
                    Some(self.ticked.map_or(now, |ticked| ticked + Duration::from_millis(since_ms)));
                0
            }
            _ => since_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stamps a batch that begins with a tick, and returns the time that the tick then carries.
    fn stamp_tick(clock: &mut BatchTimestamper, term: u64, now: Instant) -> u64 {
        let mut elapsed_ms = 77;
        assert_eq!(clock.stamp_elapsed_time(term, Some(&mut elapsed_ms), now), 0);
        elapsed_ms
    }

    #[test]
    fn a_new_leaders_first_tick_does_not_advance_the_cluster_clock() {
        let (mut clock, start) = (BatchTimestamper::default(), Instant::now());
        assert_eq!(stamp_tick(&mut clock, 3, start), 0);
        let later = start + Duration::from_micros(1_000_900);
        assert_eq!(stamp_tick(&mut clock, 3, later), 1000);
        assert_eq!(stamp_tick(&mut clock, 4, later + Duration::from_secs(9)), 0);
    }

    #[test]
    fn fractions_of_a_millisecond_carry_over_to_the_next_tick() {
        let (mut clock, start) = (BatchTimestamper::default(), Instant::now());
        let ticks =
            (0..=10).map(|step| stamp_tick(&mut clock, 1, start + Duration::from_micros(1500) * step));
        assert_eq!(ticks.sum::<u64>(), 15);
    }

    #[test]
    fn a_heartbeat_only_tick_does_not_restart_the_clock() {
        let (mut clock, start) = (BatchTimestamper::default(), Instant::now());
        stamp_tick(&mut clock, 1, start);
        let mut elapsed_ms = 0;
        assert_eq!(
            clock.stamp_elapsed_time(1, Some(&mut elapsed_ms), start + Duration::from_millis(700)),
            700
        );
        assert_eq!(elapsed_ms, 0);
        assert_eq!(stamp_tick(&mut clock, 1, start + Duration::from_secs(1)), 1000);
    }

    #[test]
    fn ordinary_commands_carry_the_time_since_the_last_clock_tick() {
        let (mut clock, start) = (BatchTimestamper::default(), Instant::now());
        stamp_tick(&mut clock, 1, start);
        assert_eq!(clock.stamp_elapsed_time(1, None, start + Duration::from_millis(420)), 420);
    }
}

//! Derives from the history the periods in which faults were active. Clock skew is left out, because it must
//! not affect a node.

use crate::history::{Event, Fault, FaultKind};

/// The period during which one fault was active.
pub(super) struct FaultPeriod<'a> {
    pub(super) kind: FaultKind,
    pub(super) nodes: &'a [String],
    pub(super) from_us: u64,
    pub(super) to_us: u64,
}

/// The time after the end of a fault within which all nodes must have recovered.
pub(super) const RECOVERY_TIME_US: u64 = 5_000_000;

/// How far the start of each fault is moved back, because a kill is recorded just after it happens.
const RECORDING_DELAY_US: u64 = 100_000;

/// Returns all fault periods, sorted by start time. A fault without an end record lasts forever.
pub(super) fn fault_periods(events: &[Event]) -> Vec<FaultPeriod<'_>> {
    let mut fault_periods: Vec<FaultPeriod<'_>> = Vec::new();
    for event in events {
        let Event::Fault { at_us, fault: Fault { kind, nodes, .. } } = event else { continue };
        let is_open = |period: &&mut FaultPeriod<'_>, kind: FaultKind| {
            period.kind == kind && period.nodes == nodes && period.to_us == u64::MAX
        };
        // A node is down after a planned stop just as it is after a kill.
        let kind = if *kind == FaultKind::Stop { &FaultKind::Kill } else { kind };
        let ends = match kind {
            FaultKind::Kill
            | FaultKind::Stop
            | FaultKind::Impair
            | FaultKind::Pause
            | FaultKind::Partition
            | FaultKind::Delay
            | FaultKind::Exhaust => {
                // If a node is killed again during startup, its current fault period continues.
                if !fault_periods.iter_mut().any(|period| is_open(&period, *kind)) {
                    let from_us = at_us.saturating_sub(RECORDING_DELAY_US);
                    fault_periods.push(FaultPeriod { kind: *kind, nodes, from_us, to_us: u64::MAX });
                }
                continue;
            }
            FaultKind::Serves => FaultKind::Kill,
            FaultKind::Continue => FaultKind::Pause,
            FaultKind::Rejoin => FaultKind::Partition,
            FaultKind::DelayEnd => FaultKind::Delay,
            FaultKind::ExhaustEnd => FaultKind::Exhaust,
            FaultKind::Repair => FaultKind::Impair,
            FaultKind::ClockOff
            | FaultKind::ClockRight
            | FaultKind::PowerCut
            | FaultKind::Start
            | FaultKind::Cut
            | FaultKind::Heal
            | FaultKind::Settled => continue,
        };
        if let Some(period) = fault_periods.iter_mut().find(|period| is_open(period, ends)) {
            period.to_us = *at_us;
        }
    }
    fault_periods
}

/// Returns how many microseconds of `from_us..to_us` had at least one active fault.
pub(super) fn time_under_fault_us(fault_periods: &[FaultPeriod<'_>], from_us: u64, to_us: u64) -> u64 {
    let (mut sum_us, mut counted_to_us) = (0, from_us);
    for period in fault_periods {
        let (begin, end) = (period.from_us.max(counted_to_us), period.to_us.min(to_us));
        if begin < end {
            sum_us += end - begin;
            counted_to_us = end;
        }
    }
    sum_us
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::FaultStatus;

    #[test]
    fn overlapping_fault_periods_are_counted_once() {
        let fault = |at_us, kind, node: &str| {
            let (nodes, note) = (vec![node.to_owned()], String::new());
            Event::Fault { at_us, fault: Fault { kind, nodes, status: FaultStatus::Installed, note } }
        };
        let events = [
            fault(1_100_000, FaultKind::Pause, "n1"),
            fault(2_100_000, FaultKind::Kill, "n2"),
            fault(2_500_000, FaultKind::Kill, "n2"),
            fault(3_000_000, FaultKind::Continue, "n1"),
            fault(4_000_000, FaultKind::Serves, "n2"),
            fault(6_100_000, FaultKind::Delay, "n1"),
        ];
        let fault_periods = fault_periods(&events);
        assert_eq!(fault_periods.len(), 3);
        assert_eq!(time_under_fault_us(&fault_periods, 0, 5_000_000), 3_000_000);
        assert_eq!(time_under_fault_us(&fault_periods, 3_500_000, 8_000_000), 2_500_000);
        assert_eq!(time_under_fault_us(&fault_periods, 4_000_000, 6_000_000), 0);
    }
}

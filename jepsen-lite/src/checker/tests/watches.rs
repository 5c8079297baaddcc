//! Tests the checker's rules for watch streams and long polling.

use super::*;
use crate::history::WatchEvent;

impl History {
    fn watch_event(&mut self, watcher: &str, index: u64, told: WatchEvent) {
        self.clock_us += 1000;
        let (watcher, node) = (watcher.to_owned(), "n1".to_owned());
        self.events.push(Event::Watched { at_us: self.clock_us, watcher, node, index, told });
    }

    fn record_watched_change(&mut self, watcher: &str, index: u64, id: &str, content: Option<&str>) {
        let (id, content) = (id.to_owned(), content.map(str::to_owned));
        self.watch_event(watcher, index, WatchEvent::Change { id, content });
    }

    fn record_watched_snapshot(&mut self, watcher: &str, index: u64, instances: &[(&str, &str)]) {
        let Observation::Instances { instances, .. } = instance_list_observation(instances) else {
            unreachable!("a list has instances")
        };
        self.watch_event(watcher, index, WatchEvent::Snapshot { instances });
    }

    #[track_caller]
    fn assert_watch_violations(self, expected: &[&str]) {
        let judgement = check_workload(WorkloadKind::Watches, &self.events, &requirements());
        let rules: Vec<_> = judgement.violations.iter().map(|violation| violation.rule).collect();
        assert_eq!(rules, expected, "{:?}", judgement.violations);
    }
}

/// Returns a history in which one watcher receives every change: `a` is added at index 3, `b` at 4, `a` is
/// removed at 5, and `c` is added at 6.
fn history_with_one_watcher() -> History {
    let mut history = History::default();
    history.record_watched_snapshot("w1", 2, &[]);
    history.record_watched_change("w1", 3, "a", Some("1"));
    history.record_watched_change("w1", 4, "b", Some("2"));
    history.record_watched_change("w1", 5, "a", None);
    history.record_watched_change("w1", 6, "c", Some("3"));
    history
}

#[test]
fn consistent_watchers_are_valid_regardless_of_their_index_ranges() {
    let mut history = history_with_one_watcher();
    history.record_watched_snapshot("w2", 3, &[("a", "1")]);
    history.record_watched_change("w2", 4, "b", Some("2"));
    history.record_watched_change("w2", 5, "a", None);
    history.record_watched_snapshot("w2", 6, &[("b", "2"), ("c", "3")]);
    let registered = ok_with(Observation::Registered { created: true, epoch: 4 });
    history.record_write(register_call("b", "2"), registered);
    history.record_write(deregister_call("a"), ok_with(Observation::Removed { index: 5 }));
    history.assert_watch_violations(&[]);
}

#[test]
fn change_missed_by_one_watcher_is_a_violation() {
    let mut history = history_with_one_watcher();
    history.record_watched_snapshot("w2", 2, &[]);
    history.record_watched_change("w2", 3, "a", Some("1"));
    history.record_watched_change("w2", 5, "a", None);
    history.assert_watch_violations(&["a watcher misses a change"]);
}

#[test]
fn acknowledged_write_missed_by_all_watchers_is_a_violation() {
    let mut history = History::default();
    history.record_watched_snapshot("w1", 2, &[]);
    history
        .record_write(register_call("b", "2"), ok_with(Observation::Registered { created: true, epoch: 3 }));
    history.record_watched_change("w1", 4, "a", Some("1"));
    history.assert_watch_violations(&["a watcher misses a change"]);
}

#[test]
fn duplicate_or_reordered_event_is_a_violation() {
    let rule = "a change is delivered twice or out of order";
    let mut history = history_with_one_watcher();
    history.record_watched_change("w1", 6, "c", Some("3"));
    history.assert_watch_violations(&[rule]);
    let mut history = history_with_one_watcher();
    history.record_watched_change("w1", 5, "a", None);
    history.assert_watch_violations(&[rule]);
}

#[test]
fn registration_applied_twice_is_a_violation() {
    let mut history = history_with_one_watcher();
    history.record_watched_change("w1", 7, "b", None);
    history.record_watched_change("w1", 8, "b", Some("2"));
    history.assert_watch_violations(&["a registration is applied twice"]);
}

#[test]
fn several_changes_may_share_an_index() {
    let mut history = history_with_one_watcher();
    history.record_watched_change("w1", 7, "b", None);
    history.record_watched_change("w1", 7, "c", None);
    history.record_watched_change("w1", 8, "d", Some("4"));
    history.assert_watch_violations(&[]);
}

#[test]
fn event_with_different_contents_for_two_watchers_is_a_violation() {
    let mut history = history_with_one_watcher();
    history.record_watched_snapshot("w2", 3, &[("a", "1")]);
    history.record_watched_change("w2", 4, "b", Some("other"));
    history.assert_watch_violations(&["a change is delivered with different contents"]);
}

#[test]
fn snapshot_that_contradicts_earlier_events_is_a_violation() {
    let mut history = history_with_one_watcher();
    history.record_watched_snapshot("w2", 5, &[("a", "1"), ("b", "2")]);
    history.assert_watch_violations(&["a snapshot contradicts earlier changes"]);
}

fn long_poll(since: Option<u64>, service: Option<&str>) -> Call {
    Call::Wait { since, service: service.map(str::to_owned) }
}

fn long_poll_outcome(index: u64, instances: &[(&str, &str)]) -> Outcome {
    let Observation::Instances { instances, .. } = instance_list_observation(instances) else {
        unreachable!("a list has instances")
    };
    ok_with(Observation::Instances { index, instances })
}

#[test]
fn long_poll_may_return_newer_state_or_time_out_at_the_old_index() {
    let mut history = history_with_one_watcher();
    history.record_call("p1", "n1", long_poll(None, None), long_poll_outcome(3, &[("a", "1")]));
    history.record_call("p1", "n1", long_poll(Some(3), None), long_poll_outcome(5, &[("b", "2")]));
    history.record_call("p2", "n1", long_poll(Some(3), Some("b")), long_poll_outcome(5, &[("b", "2")]));
    history.record_call("p2", "n1", long_poll(Some(5), Some("b")), long_poll_outcome(5, &[("b", "other")]));
    let acknowledged = ok_with(Observation::Registered { created: true, epoch: 6 });
    history.record_write(register_call("c", "3"), acknowledged);
    history.record_call("p2", "n1", long_poll(Some(5), Some("b")), long_poll_outcome(5, &[("b", "2")]));
    history.assert_watch_violations(&[]);
}

#[test]
fn long_poll_with_a_lower_index_missed_change_or_wrong_state_is_a_violation() {
    let mut history = history_with_one_watcher();
    history.record_call(
        "p1",
        "n1",
        long_poll(Some(5), None),
        long_poll_outcome(4, &[("a", "1"), ("b", "2")]),
    );
    history.assert_watch_violations(&["a long poll returns an older index"]);

    let mut history = history_with_one_watcher();
    history
        .record_write(register_call("c", "3"), ok_with(Observation::Registered { created: true, epoch: 6 }));
    history.record_call("p1", "n1", long_poll(Some(5), None), long_poll_outcome(5, &[("b", "2")]));
    history.assert_watch_violations(&["a long poll misses a change"]);

    let mut history = history_with_one_watcher();
    history.record_call("p1", "n1", long_poll(Some(3), None), long_poll_outcome(4, &[("a", "1")]));
    history.assert_watch_violations(&["a long poll returns a wrong state"]);
}

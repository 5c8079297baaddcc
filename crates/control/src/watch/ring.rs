//! A ring buffer of recent change events, which each watcher reads at its own pace.
//!
//! Every event gets an increasing sequence number, its position, and each watcher remembers the next position
//! to read. The oldest events are evicted at a count or byte limit, even if a slow watcher has not read them.
//! When the whole state is replaced, as by a Raft snapshot, the buffer is cleared and one position is
//! skipped, so that even an up-to-date watcher notices the gap.

use std::{collections::VecDeque, sync::Arc};

use gogate_cluster::state::{Change, ChangeKind};

use super::event::Event;

/// Maximum number of buffered events. At 200 changes per second, a watcher has over a minute to reconnect.
pub(super) const BUFFERED_EVENTS_MAX: usize = 16_384;

/// Maximum total size of the buffered events, as estimated by [`Event::size`].
pub(super) const BUFFERED_BYTES_MAX: usize = 32 << 20;

/// On a node with little memory, the buffered events use at most this fraction of it.
const MEMORY_DIVISOR: usize = 32;

/// Maximum number of events that one read returns.
const EVENTS_PER_READ_MAX: usize = 128;
const BYTES_PER_READ_MAX: usize = 16 << 10;

/// A bounded buffer of the most recent events.
#[derive(Debug)]
pub(super) struct Ring {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// The sequence number of the oldest buffered event or, if the buffer is empty, of the next event to be
    /// added.
    first: u64,
    /// The position of the first event after the buffer was last cleared. A watcher with an earlier position
    /// needs a new snapshot.
    reset: u64,
    /// The index of the newest change that is no longer buffered.
    base: u64,
    /// The index of the newest state change that this buffer has received.
    last: u64,
}

/// A watcher's read position in the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The position of the next event to read.
    position: u64,
    /// Events up to this index are skipped, because the watcher already has them.
    pub(super) after: u64,
    /// Whether the watcher also receives updates of health checks.
    pub(super) reads_checks: bool,
    /// Whether service names are compared without regard to case.
    pub(super) ignores_case: bool,
}

/// The result of reading the ring at a cursor.
#[derive(Debug)]
pub(super) enum ReadOutcome {
    /// One or more matching events.
    Events(Vec<Arc<Event>>),
    /// There are no new matching events up to this index.
    Nothing(u64),
    /// The ring was reset, so the watcher needs a new snapshot.
    Reset,
    /// The watcher's next event has been evicted.
    Lagged,
}

impl Ring {
    /// Creates an empty ring for the changes after `index`.
    pub(super) fn new(index: u64) -> Self {
        Self { events: VecDeque::new(), bytes: 0, first: 1, reset: 1, base: index, last: index }
    }

    /// Appends the events of a change and calls `on_event` for each. A change that was already received is
    /// ignored.
    pub(super) fn push(&mut self, change: &Change, mut on_event: impl FnMut(&Event)) {
        if let ChangeKind::Reset = change.kind {
            self.first += self.events.len() as u64 + 1;
            self.reset = self.first;
            self.events.clear();
            (self.bytes, self.base, self.last) = (0, change.index, change.index);
            return;
        }
        if change.index <= self.last {
            return;
        }
        self.last = change.index;
        for event in Event::from_change(change) {
            on_event(&event);
            self.bytes += event.size();
            self.events.push_back(Arc::new(event));
        }
        let bytes_max = BUFFERED_BYTES_MAX.min(gogate_http::memory::memory_max() / MEMORY_DIVISOR);
        while self.events.len() > BUFFERED_EVENTS_MAX || self.bytes > bytes_max {
            let Some(event) = self.events.pop_front() else { break };
            self.first += 1;
            self.bytes -= event.size();
            self.base = event.index;
        }
    }

    /// Returns a number that changes whenever the buffer is cleared because the whole state was replaced. A
    /// state snapshot taken under a different number is outdated.
    pub(super) fn generation(&self) -> u64 {
        self.reset
    }

    /// Returns up to `count` of the most recent events of all services, newest first.
    pub(super) fn latest(&self, count: usize) -> Vec<Arc<Event>> {
        self.events
            .iter()
            .rev()
            .filter(|event| event.is_visible_to_watcher(None, false))
            .take(count)
            .cloned()
            .collect()
    }

    /// Returns a cursor to the events after `index`, or `None` if some of them have been evicted.
    pub(super) fn cursor_after(&self, index: u64) -> Option<Cursor> {
        if index < self.base {
            return None;
        }
        let known = self.events.partition_point(|event| event.index <= index);
        Some(Cursor {
            position: self.first + known as u64,
            after: index,
            reads_checks: false,
            ignores_case: false,
        })
    }

    /// Reads the next batch of events for `service`, or for all services, and advances the cursor.
    pub(super) fn read(&self, cursor: &mut Cursor, service: Option<&str>) -> ReadOutcome {
        if cursor.position < self.reset {
            return ReadOutcome::Reset;
        }
        let Some(skipped) = cursor.position.checked_sub(self.first) else { return ReadOutcome::Lagged };
        let mut found = Vec::new();
        let mut bytes = 0;
        for event in
            self.events.range(usize::try_from(skipped).unwrap_or(usize::MAX).min(self.events.len())..)
        {
            if found.len() >= EVENTS_PER_READ_MAX || bytes >= BYTES_PER_READ_MAX {
                break;
            }
            cursor.position += 1;
            let watched = match (service, event.instance()) {
                (Some(name), Some(instance))
                    if cursor.ignores_case && instance.name.eq_ignore_ascii_case(name) =>
                {
                    Some(&*instance.name)
                }
                _ => service,
            };
            if event.index > cursor.after && event.is_visible_to_watcher(watched, cursor.reads_checks) {
                cursor.after = event.index;
                bytes += event.size();
                found.push(event.clone());
            }
        }
        if found.is_empty() { ReadOutcome::Nothing(self.last) } else { ReadOutcome::Events(found) }
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::Instance;

    use super::*;

    fn instance(id: &str, name: &str, address: &str) -> Arc<Instance> {
        Arc::new(Instance {
            id: id.into(),
            name: name.into(),
            address: address.into(),
            ttl_ms: 0,
            weight: 1,
            metadata: std::collections::BTreeMap::new(),
            tags: Vec::new(),
            epoch: 1,
            held: None,
        })
    }

    fn registration_change(index: u64, name: &str) -> Change {
        let kind = ChangeKind::Registered(instance(&format!("i{index}"), name, "h:1"));
        Change { index, kind }
    }

    fn ring_with(changes: impl IntoIterator<Item = Change>) -> Ring {
        let mut ring = Ring::new(0);
        changes.into_iter().for_each(|change| ring.push(&change, |_| {}));
        ring
    }

    /// Returns the indexes of all events that a watcher receives after `since`.
    fn received_indexes(ring: &Ring, since: u64, service: Option<&str>) -> Vec<u64> {
        let mut cursor = ring.cursor_after(since).expect("the index is still buffered");
        let mut indexes = Vec::new();
        while let ReadOutcome::Events(events) = ring.read(&mut cursor, service) {
            indexes.extend(events.iter().map(|event| event.index));
        }
        indexes
    }

    #[test]
    fn a_read_returns_only_newer_events_of_the_watched_service() {
        let ring = ring_with(
            (1..=300).map(|index| registration_change(index, if index % 3 == 0 { "a" } else { "b" })),
        );
        assert_eq!(received_indexes(&ring, 0, None), (1..=300).collect::<Vec<_>>());
        assert_eq!(received_indexes(&ring, 297, None), [298, 299, 300]);
        assert_eq!(received_indexes(&ring, 291, Some("a")), [294, 297, 300]);
        assert_eq!(received_indexes(&ring, 0, Some("c")), [0; 0]);
    }

    #[test]
    fn duplicate_changes_are_delivered_once() {
        let twice = (1..=3).chain(2..=4).map(|index| registration_change(index, "a"));
        assert_eq!(received_indexes(&ring_with(twice), 0, None), [1, 2, 3, 4]);
        // The watcher read the state at index 6, before the ring received the changes 5 and 6.
        let mut ring = ring_with((1..=4).map(|index| registration_change(index, "a")));
        let mut cursor = ring.cursor_after(6).unwrap();
        (5..=7).for_each(|index| ring.push(&registration_change(index, "a"), |_| {}));
        let ReadOutcome::Events(events) = ring.read(&mut cursor, None) else {
            panic!("expected the event at index 7")
        };
        assert_eq!(events.iter().map(|event| event.index).collect::<Vec<_>>(), [7]);
    }

    #[test]
    fn a_moved_instance_is_deregistered_from_one_service_and_registered_in_the_other() {
        let (was, now) = (instance("i", "a", "h:1"), instance("i", "b", "h:1"));
        let ring = ring_with([Change { index: 1, kind: ChangeKind::Updated { was, now } }]);
        let one = |service| {
            let ReadOutcome::Events(events) = ring.read(&mut ring.cursor_after(0).unwrap(), service) else {
                return "";
            };
            assert_eq!(events.len(), 1);
            match events[0].kind {
                super::super::EventKind::Registered(_) => "registered",
                super::super::EventKind::Updated { .. } => "updated",
                super::super::EventKind::Deregistered(_) => "deregistered",
                _ => "other",
            }
        };
        let seen = [None, Some("a"), Some("b"), Some("c")].map(one);
        assert_eq!(seen, ["updated", "deregistered", "registered", ""]);
    }

    #[test]
    fn a_watcher_cannot_read_or_resume_at_an_evicted_event() {
        let mut ring = ring_with([registration_change(1, "a")]);
        let mut cursor = ring.cursor_after(0).unwrap();
        let count = BUFFERED_EVENTS_MAX as u64;
        (2..=count + 1).for_each(|index| ring.push(&registration_change(index, "a"), |_| {}));
        assert!(matches!(ring.read(&mut cursor, None), ReadOutcome::Lagged));
        assert_eq!(ring.cursor_after(0), None);
        assert_eq!(received_indexes(&ring, 1, None).len(), BUFFERED_EVENTS_MAX);
    }

    #[test]
    fn the_ring_is_bounded_by_bytes_too() {
        let mut ring = Ring::new(0);
        for index in 1..=1000 {
            let kind = ChangeKind::Registered(instance("i", "a", &"x".repeat(100_000)));
            ring.push(&Change { index, kind }, |_| {});
        }
        assert!(ring.bytes <= BUFFERED_BYTES_MAX && ring.events.len() > 100, "{}", ring.events.len());
        let events: usize = ring.events.iter().map(|event| event.size()).sum();
        assert_eq!(events, ring.bytes);
    }

    #[test]
    fn a_reset_invalidates_only_earlier_cursors() {
        let mut ring = ring_with((1..=3).map(|index| registration_change(index, "a")));
        let (mut at_the_start, mut at_the_end) =
            (ring.cursor_after(0).unwrap(), ring.cursor_after(3).unwrap());
        ring.push(&Change { index: 9, kind: ChangeKind::Reset }, |_| {});
        assert!(matches!(ring.read(&mut at_the_start, None), ReadOutcome::Reset));
        assert!(matches!(ring.read(&mut at_the_end, None), ReadOutcome::Reset));
        assert_eq!(ring.cursor_after(8), None, "a watcher cannot resume before a reset");
        ring.push(&registration_change(10, "a"), |_| {});
        assert_eq!(received_indexes(&ring, 9, None), [10]);
        // Reset to a lower index, as after a restore.
        ring.push(&Change { index: 2, kind: ChangeKind::Reset }, |_| {});
        ring.push(&registration_change(3, "a"), |_| {});
        assert_eq!(received_indexes(&ring, 2, None), [3]);
    }
}

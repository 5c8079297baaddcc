//! The events that watchers receive.
//!
//! An event is encoded at most once per wire format, regardless of the number of watchers. If an instance
//! moves to another service, watchers of the old service receive a deregistration, and watchers of the new
//! service a registration.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gogate_cluster::state::{Change, ChangeKind, Instance};
use gogate_telemetry::clock::wall_clock_ms;

/// Estimated memory use of an event in bytes, excluding its strings. It counts towards the ring's size limit.
const EVENT_OVERHEAD_BYTES: usize = 400;

/// A change that is sent to watchers.
#[derive(Debug)]
pub struct Event {
    /// The position of the change in the cluster-wide order of changes.
    pub index: u64,
    /// The Unix time in milliseconds at which this node received the change.
    pub at_ms: u64,
    /// The type and data of the change.
    pub kind: EventKind,
    audience: Audience,
    frames: [OnceLock<Bytes>; Form::COUNT],
}

/// The wire format of events and snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Form {
    /// Server-sent events with JSON.
    #[default]
    Json,
    /// gRPC messages.
    Grpc,
}

/// The type and data of an event.
#[derive(Debug, Clone)]
pub enum EventKind {
    /// A new instance.
    Registered(Arc<Instance>),
    /// An instance was replaced by one of the same id.
    Updated {
        /// The instance before the update.
        was: Arc<Instance>,
        /// The instance after the update.
        now: Arc<Instance>,
    },
    /// An instance was removed.
    Deregistered(Arc<Instance>),
    /// An instance expired because it sent no heartbeat within its TTL.
    Expired(Arc<Instance>),
    /// This version of the gateway document was activated.
    Config(u64),
}

/// The watchers that receive an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Audience {
    /// Watchers of the instance's service, and watchers of all changes.
    Service,
    /// Only watchers of the instance's service. Watchers of all changes receive a separate event.
    ServiceOnly,
    /// Only watchers of all changes.
    Everything,
    /// Watchers of the instance's service or of all changes, provided that they subscribed to health check
    /// updates.
    Checks,
}

impl Form {
    pub(super) const COUNT: usize = 2;

    pub(super) fn index(self) -> usize {
        match self {
            Self::Json => 0,
            Self::Grpc => 1,
        }
    }
}

impl EventKind {
    /// Returns the event's name in the admin API.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Registered(_) => "registered",
            Self::Updated { .. } => "updated",
            Self::Deregistered(_) => "deregistered",
            Self::Expired(_) => "expired",
            Self::Config(_) => "config",
        }
    }
}

impl Event {
    /// Converts a change to events. There are several if an instance moves between services, and none if the
    /// change is invisible to watchers.
    pub(super) fn from_change(change: &Change) -> Vec<Self> {
        let at_ms = wall_clock_ms();
        let event =
            |kind, audience| Self { index: change.index, at_ms, kind, audience, frames: Default::default() };
        match &change.kind {
            ChangeKind::Registered(instance) => {
                vec![event(EventKind::Registered(instance.clone()), Audience::Service)]
            }
            ChangeKind::Deregistered(instance) => {
                vec![event(EventKind::Deregistered(instance.clone()), Audience::Service)]
            }
            ChangeKind::Expired(instance) => {
                vec![event(EventKind::Expired(instance.clone()), Audience::Service)]
            }
            ChangeKind::Updated { was, now } => {
                let updated = EventKind::Updated { was: was.clone(), now: now.clone() };
                if was.name == now.name {
                    return vec![event(updated, Audience::Service)];
                }
                vec![
                    event(updated, Audience::Everything),
                    event(EventKind::Deregistered(was.clone()), Audience::ServiceOnly),
                    event(EventKind::Registered(now.clone()), Audience::ServiceOnly),
                ]
            }
            ChangeKind::Checked(instance) => {
                vec![event(
                    EventKind::Updated { was: instance.clone(), now: instance.clone() },
                    Audience::Checks,
                )]
            }
            ChangeKind::Document(version) => vec![event(EventKind::Config(*version), Audience::Everything)],
            // These changes produce no event. Watchers see a configuration only once it is active, and
            // `Ring::push` handles a state reset by clearing the event buffer.
            ChangeKind::Staged(_) | ChangeKind::Refused(_) | ChangeKind::Reset => Vec::new(),
        }
    }

    /// Returns the latest state of the affected instance, or `None` for a configuration event.
    #[must_use]
    pub fn instance(&self) -> Option<&Arc<Instance>> {
        match &self.kind {
            EventKind::Registered(instance)
            | EventKind::Updated { now: instance, .. }
            | EventKind::Deregistered(instance)
            | EventKind::Expired(instance) => Some(instance),
            EventKind::Config(_) => None,
        }
    }

    /// Returns whether a watcher of `service`, or of all changes if `None`, receives this event.
    pub(super) fn is_visible_to_watcher(&self, service: Option<&str>, reads_checks: bool) -> bool {
        match (service, self.audience) {
            (_, Audience::Checks) if !reads_checks => false,
            (None, audience) => audience != Audience::ServiceOnly,
            (Some(_), Audience::Everything) => false,
            (Some(service), _) => self.instance().is_some_and(|instance| *instance.name == *service),
        }
    }

    /// Returns whether the instance has `tag`, before or after the change.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        let has = |instance: &Instance| instance.tags.iter().any(|own| own == tag);
        let was = matches!(&self.kind, EventKind::Updated { was, .. } if has(was));
        was || self.instance().is_some_and(|instance| has(instance))
    }

    /// Returns the event encoded in `form`. Only the first caller runs `render`, and the result is cached.
    pub fn rendered(&self, form: Form, render: impl FnOnce(&Self) -> Bytes) -> &Bytes {
        self.frames[form.index()].get_or_init(|| render(self))
    }

    /// Estimates the memory that the event retains, including its encoded form.
    pub(super) fn size(&self) -> usize {
        let of = |instance: &Instance| {
            let labels = instance.metadata.iter().map(|(key, value)| key.len() + value.len() + 100);
            let tags = instance.tags.iter().map(|tag| tag.len() + 40);
            let texts = instance.id.len() + instance.name.len() + instance.address.len();
            texts + labels.chain(tags).sum::<usize>()
        };
        let was = match &self.kind {
            EventKind::Updated { was, .. } => of(was),
            _ => 0,
        };
        // Count the instance twice, because the encoded event contains a copy of its strings.
        EVENT_OVERHEAD_BYTES + was + self.instance().map_or(0, |instance| 2 * of(instance))
    }
}

//! The settings against which each datagram is checked, and how long a session waits for a response.

use std::{rc::Rc, sync::LazyLock, time::Duration};

use gogate_config::document::Timeouts;

use super::link::{Link, SILENCE_TIMEOUT_DEFAULT};
use crate::{
    routing::{
        datagram_rules::DatagramRules,
        listener::{CompiledListener, StreamSplit},
        view::View,
    },
    upstream::LocalUpstream,
};

/// The default of `timeouts.request` suits HTTP, and would keep clients at a dead name server for a minute.
static REQUEST_TIMEOUT_DEFAULT: LazyLock<Duration> = LazyLock::new(|| Timeouts::default().request);

/// The settings of the listener in one routing table.
pub(super) struct Rules<'a> {
    pub(super) view: &'a View,
    pub(super) listener: &'a CompiledListener,
    pub(super) datagrams: &'a DatagramRules,
    pub(super) split: &'a StreamSplit,
}

impl Rules<'_> {
    /// Returns the service of a link, or `None` if the listener no longer uses that service.
    pub(super) fn upstream_of(&self, link: &Link) -> Option<&Rc<LocalUpstream>> {
        let mut upstreams = self.split.upstreams.iter().flatten().map(|index| &self.view.upstreams[*index]);
        upstreams.find(|upstream| upstream.plan.name == link.service)
    }

    /// Returns whether an endpoint must respond to each datagram.
    pub(super) fn requires_responses(&self) -> bool {
        self.datagrams.responses.is_some_and(|responses| responses > 0)
    }
}

/// The timeouts of a listener's sessions at one service.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseTimeouts {
    /// The time after which the session has failed at its endpoint.
    pub(super) overdue: Duration,
    /// The time after which unanswered datagrams count towards an outage. This time
    /// can be short even for a slow protocol, because an outage loses no responses and ends with the next response.
    pub(super) silence: Duration,
}

impl ResponseTimeouts {
    /// Returns `None` if sessions do not wait for responses.
    pub(super) fn new(rules: &DatagramRules, upstream: &LocalUpstream) -> Option<Self> {
        let request = upstream.plan.service.timeouts.request;
        let is_configured = request != *REQUEST_TIMEOUT_DEFAULT;
        match rules.responses {
            None | Some(0) => None,
            Some(_) => {
                let overdue = request.min(rules.idle_timeout);
                let silence = if is_configured { overdue } else { overdue.min(SILENCE_TIMEOUT_DEFAULT) };
                Some(Self { overdue, silence })
            }
        }
    }
}

//! The compiled settings that only a `udp` listener has.

use std::{net::IpAddr, time::Duration};

use gogate_config::document::{Document, Listener, PolicyKind, Protocol};
use gogate_http::head::networks::Networks;

/// The default of `idle_timeout`. It outlasts the usual keep-alive intervals, such as WireGuard's 25 seconds.
const IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// The default of `connections`. Sessions always have a limit, because source addresses can be forged.
pub(super) const SESSIONS_MAX_DEFAULT: usize = 10_000;

/// Which clients a `udp` listener admits, and when their sessions end.
#[derive(Debug)]
pub(crate) struct DatagramRules {
    pub(crate) idle_timeout: Duration,
    /// The number of responses to each request after which a session ends.
    pub(crate) responses: Option<u32>,
    /// The number of datagrams after which a client gets a new session.
    pub(crate) requests: Option<u32>,
    allow_lists: Vec<Networks>,
    deny_lists: Vec<Networks>,
}

impl DatagramRules {
    /// Returns `None` for a listener with another protocol.
    pub(super) fn new(listener: &Listener, document: &Document) -> Option<Self> {
        let Protocol::Udp { responses, .. } = listener.protocol else { return None };
        let idle_timeout = listener.idle_timeout.unwrap_or(IDLE_TIMEOUT_DEFAULT);
        let mut rules = Self {
            idle_timeout,
            responses,
            requests: listener.requests,
            allow_lists: Vec::new(),
            deny_lists: Vec::new(),
        };
        for name in &listener.policies {
            // Validation admits only declared IP lists. A document that was built in code may have other policies, which
            // admit nobody rather than everybody.
            let Some(policy) = document.policies.get(name) else {
                rules.allow_lists.push(Networks::default());
                continue;
            };
            for kind in &policy.kinds {
                match kind {
                    PolicyKind::IpAllow(networks) => rules.allow_lists.push(Networks::new(networks)),
                    PolicyKind::IpDeny(networks) => rules.deny_lists.push(Networks::new(networks)),
                    _ => rules.allow_lists.push(Networks::default()),
                }
            }
        }
        Some(rules)
    }

    /// Returns whether a client is in every allow list and in no deny list.
    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        self.allow_lists.iter().all(|list| list.contains(client))
            && !self.deny_lists.iter().any(|list| list.contains(client))
    }
}

//! The settings against which each datagram is checked.

use std::rc::Rc;

use super::link::Link;
use crate::{
    routing::{
        datagram_rules::DatagramRules,
        listener::{CompiledListener, StreamSplit},
        view::View,
    },
    upstream::LocalUpstream,
};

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

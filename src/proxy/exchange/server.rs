//! What the requests of one worker are served by.
//!
//! Job: [`Server`] is the table in force, as this worker sees it, and what it takes beside it to respond. Invariant: a
//! new table costs the request that first meets it one look at a pointer, and the making of a [`View`]. Neighbours:
//! `crate::proxy` swaps the table, `thread` makes a server for each worker, whatever serves a client uses it.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, atomic::AtomicUsize},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;

use crate::proxy::{
    policy::{Passwords, Verified},
    routing::{table::RoutingTable, view::View},
    upstream::{LocalUpstream, forbidden::Forbidden, target::Target},
    worker::Worker,
};

/// What all workers share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) table: ArcSwap<RoutingTable>,
    /// Client connections of this node.
    pub(crate) connections: Arc<AtomicUsize>,
    /// This node's threads that verify passwords.
    pub(crate) passwords: Passwords,
    pub(crate) forbidden: Arc<Forbidden>,
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) worker: Rc<Worker>,
    pub(crate) node: Arc<Shared>,
    /// Passwords that were right.
    pub(crate) verified: Verified,
    view: RefCell<Rc<View>>,
}

/// A connection that took so long was not open at the first try: the system tries again after a second.
const SLOW_CONNECT: Duration = Duration::from_millis(500);

impl Server {
    pub(crate) fn new(worker: Rc<Worker>, node: Arc<Shared>) -> Rc<Self> {
        let view = View::new(node.table.load_full(), None, &worker);
        Rc::new(Self { worker, node, verified: Verified::new(), view: RefCell::new(Rc::new(view)) })
    }

    /// This worker's view of the table in force.
    pub(crate) fn view(&self) -> Rc<View> {
        let table = self.node.table.load();
        let view = self.view.borrow();
        if Arc::ptr_eq(&view.table, &table) {
            return Rc::clone(&view);
        }
        let next = Rc::new(View::new(Arc::clone(&table), Some(&view), &self.worker));
        drop(view);
        *self.view.borrow_mut() = Rc::clone(&next);
        next
    }

    /// Whether a connection that was begun then may have reached another service: a container that stops leaves its address to
    /// the next one, which takes the system's next try.
    pub(crate) fn may_be_anothers(&self, upstream: &LocalUpstream, target: &Target, begun: Instant) -> bool {
        if begun.elapsed() < SLOW_CONNECT {
            return false;
        }
        let view = self.view();
        let mut now = view.upstreams.iter().filter(|now| now.plan.name == upstream.plan.name);
        !now.any(|now| now.plan.endpoints.iter().any(|endpoint| endpoint.target == *target))
    }
}

//! Connections to endpoints that a client has logged in on, and that nobody else may use.
//!
//! Job: [`OwnConnections`] keeps them from one request of a client's connection to the next, and closes them with it.
//! Invariant: at most [`CONNECTIONS_MAX`], one for each service. Neighbours: `client` has them, `forward` uses them,
//! `connection_login` tells which.

use std::{cell::RefCell, rc::Rc};

use crate::proxy::upstream::{LocalUpstream, local_endpoint::LocalEndpoint, pool::PooledConnection};

/// The oldest is closed for one more; its client has to log in there again.
const CONNECTIONS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct OwnConnections(RefCell<Vec<(Rc<LocalEndpoint>, PooledConnection)>>);

// === impl OwnConnections ===

impl OwnConnections {
    pub(super) fn put(&self, endpoint: &Rc<LocalEndpoint>, pooled: PooledConnection) {
        let mut all = self.0.borrow_mut();
        if all.len() == CONNECTIONS_MAX {
            all.remove(0);
        }
        all.push((Rc::clone(endpoint), pooled));
    }

    /// The one to an endpoint of this service, if that has not closed it.
    pub(super) fn take(&self, upstream: &LocalUpstream) -> Option<(Rc<LocalEndpoint>, PooledConnection)> {
        let mut all = self.0.borrow_mut();
        all.retain(|(_, pooled)| pooled.is_usable());
        let leads_there = |endpoint: &Rc<LocalEndpoint>| {
            upstream.endpoints().iter().any(|known| Rc::ptr_eq(known, endpoint))
        };
        let place = all.iter().position(|(endpoint, _)| leads_there(endpoint))?;
        Some(all.remove(place))
    }
}

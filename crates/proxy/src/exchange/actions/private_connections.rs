//! Upstream connections on which a client has authenticated, as with NTLM, and which no other client may use.
//!
//! There is at most one for each service. They are closed together with the client's connection.

use std::{cell::RefCell, rc::Rc};

use crate::upstream::{LocalUpstream, local_endpoint::LocalEndpoint, pool::PooledConnection};

/// Maximum number of authenticated upstream connections reserved for one client. At the limit the oldest is
/// closed, and the client must authenticate to that service again.
const CONNECTIONS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(in crate::exchange) struct PrivateConnections(RefCell<Vec<(Rc<LocalEndpoint>, PooledConnection)>>);

impl PrivateConnections {
    pub(in crate::exchange) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(in crate::exchange) fn put(&self, endpoint: &Rc<LocalEndpoint>, pooled: PooledConnection) {
        let mut all = self.0.borrow_mut();
        if all.len() == CONNECTIONS_MAX {
            all.remove(0);
        }
        all.push((Rc::clone(endpoint), pooled));
    }

    /// Returns the endpoint of this service to which the client has a connection that is still open.
    #[inline]
    pub(in crate::exchange) fn endpoint_of(&self, upstream: &LocalUpstream) -> Option<Rc<LocalEndpoint>> {
        if self.is_empty() {
            return None;
        }
        let mut all = self.0.borrow_mut();
        all.retain(|(_, pooled)| pooled.is_usable());
        let belongs_to_service = |endpoint: &&Rc<LocalEndpoint>| {
            upstream.endpoints().iter().any(|other| Rc::ptr_eq(other, endpoint))
        };
        all.iter().map(|(endpoint, _)| endpoint).find(belongs_to_service).cloned()
    }

    /// Takes the client's connection to `endpoint`, if it is still open.
    pub(in crate::exchange) fn take(&self, endpoint: &Rc<LocalEndpoint>) -> Option<PooledConnection> {
        let mut all = self.0.borrow_mut();
        let index = all.iter().position(|(other, _)| Rc::ptr_eq(other, endpoint))?;
        Some(all.remove(index).1).filter(PooledConnection::is_usable)
    }
}

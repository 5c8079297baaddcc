//! Takes a port away from HTTP/3 connections that are still finishing, when a `udp` listener needs it.

use std::{
    cell::RefCell,
    net::SocketAddr,
    rc::{Rc, Weak},
};

use gogate_http::framing::http3::frame::Code;
use socket2::SockRef;

use super::{accept::Http3Handle, endpoint::Endpoint};

/// One worker's HTTP/3 endpoints, including those that are closing.
#[derive(Default)]
pub(crate) struct Http3Ports(RefCell<Vec<Weak<Endpoint>>>);

impl Http3Ports {
    pub(crate) fn add(&self, handle: &Http3Handle) {
        let mut endpoints = self.0.borrow_mut();
        endpoints.retain(|endpoint| endpoint.strong_count() > 0);
        endpoints.push(Rc::downgrade(&handle.0));
    }

    /// Aborts the closing endpoints that would receive datagrams for `address`. The kernel distributes clients over all sockets
    /// of a port, so neither protocol would work while both have a socket there.
    pub(crate) fn release(&self, address: SocketAddr) {
        let includes = |wide: SocketAddr, other: SocketAddr| {
            wide.ip() == other.ip() || (wide.ip().is_unspecified() && (wide.is_ipv6() || other.is_ipv4()))
        };
        for endpoint in self.0.borrow().iter().filter_map(Weak::upgrade) {
            let own = endpoint.listener.node.address;
            if endpoint.is_closing()
                && own.port() == address.port()
                && (includes(own, address) || includes(address, own))
            {
                // A socket that is connected to itself receives nothing from clients, but can still notify them of the close.
                // If connecting fails, the port is free a little later, when the connections have ended.
                let _ = SockRef::from(&endpoint.socket).connect(&own.into());
                endpoint
                    .connections
                    .borrow()
                    .values()
                    .for_each(|quic| quic.borrow_mut().close(Code::NoError));
            }
        }
    }
}

//! The UDP socket of the DNS server. It responds from the address to which a query was sent, because a client ignores a response
//! from another address of the machine.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use tokio::{io::Interest, net::UdpSocket};

/// The size of a receive buffer, which holds the longest run of datagrams that the kernel merges.
pub(super) const RECEIVE_BUFFER_BYTES: usize = 1 << 16;

pub(super) struct DnsSocket {
    socket: UdpSocket,
    state: UdpSocketState,
}

/// The two addresses of a query.
#[derive(Clone, Copy)]
pub(super) struct QueryPath {
    pub client: SocketAddr,
    local_ip: Option<IpAddr>,
}

impl DnsSocket {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind(address)?;
        let state = UdpSocketState::new((&socket).into())?;
        // `quinn-udp` forbids fragmentation, on which large responses rely.
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::WANT)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
        }
        Ok(Self { socket: UdpSocket::from_std(socket)?, state })
    }

    /// Receives one or more queries of one client.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(QueryPath, Vec<Vec<u8>>)> {
        let mut message = [RecvMeta::default()];
        let receive = || self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut message);
        self.socket.async_io(Interest::READABLE, receive).await?;
        let [RecvMeta { addr, dst_ip, len, stride, .. }] = message;
        let queries = buffer[..len].chunks(stride.max(1)).map(<[u8]>::to_vec).collect();
        Ok((QueryPath { client: addr, local_ip: dst_ip }, queries))
    }

    pub async fn respond(&self, path: QueryPath, response: &[u8]) -> io::Result<()> {
        let transmit = Transmit {
            destination: path.client,
            ecn: None,
            contents: response,
            segment_size: None,
            src_ip: path.local_ip,
        };
        self.socket
            .async_io(Interest::WRITABLE, || self.state.try_send((&self.socket).into(), &transmit))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_comes_from_the_address_that_the_client_used() {
        let server = DnsSocket::bind("0.0.0.0:0".parse().unwrap()).unwrap();
        let second_address = SocketAddr::from(([127, 0, 0, 2], server.socket.local_addr().unwrap().port()));
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.send_to(b"query", second_address).await.unwrap();
        let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
        let (path, queries) = server.receive(&mut buffer).await.unwrap();
        assert_eq!(queries, [b"query"]);
        server.respond(path, b"response").await.unwrap();
        assert_eq!(client.recv_from(&mut buffer).await.unwrap(), (8, second_address));
    }
}

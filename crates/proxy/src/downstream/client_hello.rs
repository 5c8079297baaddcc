//! Reads the ClientHello of a connection whose TLS settings or destination depend on the SNI.

use std::future::poll_fn;

use bytes::BufMut;
use gogate_http::{
    framing::client_hello::{self, ClientHelloResult},
    memory::{Kind, ReservedVec},
    net::{postgres, socket},
    worker::error::ProxyError,
};
use tokio::net::TcpStream;

/// Initial buffer size for reading a ClientHello.
const CLIENT_HELLO_BUFFER_BYTES: usize = 2 << 10;

/// The beginning of a connection, which has been consumed from its socket.
#[derive(Debug)]
pub(crate) struct ReceivedHello {
    /// The bytes that the TLS server, which is the gateway or an endpoint, still has to process.
    pub(super) bytes: ReservedVec,
    /// The SNI, in lower case.
    pub(super) server_name: Option<String>,
    /// Whether PostgreSQL's SSLRequest came before `bytes`.
    pub(super) is_postgres: bool,
}

impl Default for ReceivedHello {
    fn default() -> Self {
        Self { bytes: ReservedVec::new(Kind::Handshakes), server_name: None, is_postgres: false }
    }
}

impl ReceivedHello {
    /// Reads the ClientHello. Returns `false` if the client disconnected without sending one.
    pub(super) async fn read(&mut self, client: &TcpStream) -> Result<bool, ProxyError> {
        self.is_postgres = negotiate_postgres_tls(client).await?;
        let Some(name) = read_sni(client, &mut self.bytes).await? else { return Ok(false) };
        self.server_name = name;
        Ok(true)
    }
}

/// Accepts a PostgreSQL client's SSLRequest. Returns `false` if the client uses another protocol.
async fn negotiate_postgres_tls(client: &TcpStream) -> Result<bool, ProxyError> {
    let mut first = [0];
    // Peek at the first byte to detect PostgreSQL. EOF and errors are ignored, because the next read reports
    // them.
    let is_postgres =
        matches!(client.peek(&mut first).await, Ok(1)) && first == [postgres::STARTUP_FIRST_BYTE];
    if is_postgres {
        postgres::accept_ssl_request(client).await.map_err(|_| ProxyError::NotTls)?;
    }
    Ok(is_postgres)
}

/// Reads the ClientHello into `bytes` and returns its SNI, if any. The outer `None` means that the client
/// disconnected without sending anything.
async fn read_sni(client: &TcpStream, bytes: &mut ReservedVec) -> Result<Option<Option<String>>, ProxyError> {
    let mut wanted = 1;
    loop {
        let before = bytes.len();
        if before + wanted > client_hello::BYTES_MAX {
            return Err(ProxyError::NotTls);
        }
        // Reserve enough space to receive a typical ClientHello in one read, or more if the parser needs more
        // bytes.
        bytes.edit(|bytes| bytes.reserve(CLIENT_HELLO_BUFFER_BYTES.max(wanted)));
        let limit = client_hello::BYTES_MAX - before;
        match poll_fn(|cx| bytes.edit(|bytes| socket::poll_read(client, cx, &mut bytes.limit(limit)))).await {
            Ok(0) | Err(_) if before == 0 => return Ok(None),
            Ok(0) | Err(_) => return Err(ProxyError::NotTls),
            Ok(read) if read < wanted => {
                wanted -= read;
                continue;
            }
            Ok(_) => {}
        }
        wanted = match client_hello::read(bytes) {
            ClientHelloResult::More(more) => more,
            ClientHelloResult::Name(name) => return Ok(Some(name)),
            ClientHelloResult::NotTls => return Err(ProxyError::NotTls),
        };
    }
}

//! PostgreSQL's TLS negotiation, in which the client sends a plaintext SSLRequest before the handshake.
//!
//! The gateway answers the SSLRequest itself, so that it can read the SNI before choosing an endpoint, and
//! then repeats the request to that endpoint. No bytes after the request are consumed.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
};

use bytes::BufMut;
use tokio::net::TcpStream;

use crate::{
    net::{io::Io, socket},
    worker::{buffers::ByteSource, error::ProxyError},
};

/// The first byte of a PostgreSQL connection. Neither TLS nor HTTP begins with it.
pub const STARTUP_FIRST_BYTE: u8 = 0;

/// The SSLRequest message: its length, followed by the codes 1234 and 5679.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The GSSENCRequest message, which clients with a Kerberos ticket send before the SSLRequest.
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// The major protocol version, which identifies the StartupMessage of a client that does not use TLS.
const PROTOCOL_MAJOR_VERSION: [u8; 2] = [0, 3];
/// The longest StartupMessage that PostgreSQL accepts.
const STARTUP_BYTES_MAX: usize = 10_000;

const ENCRYPTION_ACCEPTED: &[u8] = b"S";
const ENCRYPTION_DECLINED: &[u8] = b"N";
/// The severity, code and message of the ErrorResponse for clients without TLS.
const TLS_REQUIRED_ERROR: &[u8] = b"SFATAL\0C28000\0Mthis port needs TLS: connect with sslmode=require\0\0";

/// Accepts the client's SSLRequest. Fails with [`ErrorKind::Unsupported`] if the protocol is not PostgreSQL.
pub async fn accept_ssl_request(client: &TcpStream) -> io::Result<()> {
    loop {
        let request = read_exact(client, SSL_REQUEST.len()).await?;
        if request[4..].starts_with(&PROTOCOL_MAJOR_VERSION) {
            let length = usize::from(request[2]) << 8 | usize::from(request[3]);
            // Read the whole message, because closing with unread data sends a reset, and the client could
            // lose the error.
            read_exact(client, length.min(STARTUP_BYTES_MAX).saturating_sub(SSL_REQUEST.len())).await?;
            let length = u32::try_from(TLS_REQUIRED_ERROR.len() + 4).unwrap_or_default();
            let error = [&b"E"[..], &length.to_be_bytes(), TLS_REQUIRED_ERROR].concat();
            poll_fn(|cx| socket::poll_write(client, cx, &error)).await?;
            return Err(ErrorKind::PermissionDenied.into());
        }
        let agrees = request == SSL_REQUEST;
        if !agrees && request != GSSENC_REQUEST {
            return Err(ErrorKind::Unsupported.into());
        }
        poll_fn(|cx| {
            socket::poll_write(client, cx, if agrees { ENCRYPTION_ACCEPTED } else { ENCRYPTION_DECLINED })
        })
        .await?;
        if agrees {
            return Ok(());
        }
    }
}

async fn read_exact(client: &TcpStream, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(count);
    while bytes.len() < count {
        let missing = count - bytes.len();
        let mut room = (&mut bytes).limit(missing);
        if poll_fn(|cx| socket::poll_read(client, cx, &mut room)).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

/// Sends an SSLRequest to the endpoint and waits until it is accepted.
pub async fn send_ssl_request(endpoint: &Io) -> Result<(), ProxyError> {
    let mut response = Vec::with_capacity(1);
    let negotiation = async {
        // One write suffices, because the send buffer of a new connection is empty.
        poll_fn(|cx| endpoint.poll_write(cx, &SSL_REQUEST)).await?;
        poll_fn(|cx| endpoint.poll_read(cx, &mut (&mut response).limit(1))).await
    };
    match negotiation.await {
        Ok(1) if response == ENCRYPTION_ACCEPTED => Ok(()),
        Ok(1) => Err(ProxyError::TlsFailed),
        Ok(_) | Err(_) => Err(ProxyError::ConnectFailed),
    }
}

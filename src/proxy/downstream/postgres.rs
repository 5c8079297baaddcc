//! How PostgreSQL speaks TLS: the client asks for it in clear text, and begins once the server agrees.
//!
//! Job: [`agree_on_tls`] responds to clients in the server's place, and [`ask_for_tls`] asks an endpoint in the client's, so that a
//! ClientHello with its server name comes before an endpoint has to be chosen. Invariant: nothing that follows a request is
//! taken. Neighbours: `tcp` and `tls` call it for connections that begin with [`FIRST`].

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
};

use bytes::BufMut;
use tokio::net::TcpStream;

use crate::proxy::{
    net::{io::Io, socket},
    worker::{buffers::ByteSource, error::ProxyError},
};

/// The first byte of every request; neither TLS nor HTTP begins with it.
pub(super) const FIRST: u8 = 0;

/// Length and code, 1234 and 5679, of a request for TLS.
const TLS: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The same for encryption by GSSAPI, which clients with a Kerberos ticket ask for first.
const GSSAPI: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// What is in the place of the code where a client begins without TLS: the major version of the protocol.
const VERSION: [u8; 2] = [0, 3];
/// Bytes of such a beginning; servers take no longer one.
const BEGINNING_MAX: usize = 10_000;

const YES: &[u8] = b"S";
const NO: &[u8] = b"N";
/// An error's fields: severity, code and message.
const NEEDS_TLS: &[u8] = b"SFATAL\0C28000\0Mthis port needs TLS: connect with sslmode=require\0\0";

/// Has a client go on by TLS. It fails with [`ErrorKind::Unsupported`] where this is not PostgreSQL.
pub(super) async fn agree_on_tls(client: &TcpStream) -> io::Result<()> {
    loop {
        let request = read(client, TLS.len()).await?;
        if request[4..].starts_with(&VERSION) {
            let length = usize::from(request[2]) << 8 | usize::from(request[3]);
            // What is left unread would reset the connection, and the reset overtake the error.
            read(client, length.min(BEGINNING_MAX).saturating_sub(TLS.len())).await?;
            let length = u32::try_from(NEEDS_TLS.len() + 4).unwrap_or_default();
            let error = [&b"E"[..], &length.to_be_bytes(), NEEDS_TLS].concat();
            poll_fn(|cx| socket::poll_write(client, cx, &error)).await?;
            return Err(ErrorKind::PermissionDenied.into());
        }
        let agrees = request == TLS;
        if !agrees && request != GSSAPI {
            return Err(ErrorKind::Unsupported.into());
        }
        poll_fn(|cx| socket::poll_write(client, cx, if agrees { YES } else { NO })).await?;
        if agrees {
            return Ok(());
        }
    }
}

/// So many bytes, and nothing of what follows.
async fn read(client: &TcpStream, count: usize) -> io::Result<Vec<u8>> {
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

/// Has an endpoint expect a ClientHello.
pub(super) async fn ask_for_tls(endpoint: &Io) -> Result<(), ProxyError> {
    let mut response = Vec::with_capacity(1);
    let asked = async {
        // A new connection has room for so little.
        poll_fn(|cx| endpoint.poll_write(cx, &TLS)).await?;
        poll_fn(|cx| endpoint.poll_read(cx, &mut (&mut response).limit(1))).await
    };
    match asked.await {
        Ok(1) if response == YES => Ok(()),
        Ok(1) => Err(ProxyError::TlsFailed),
        Ok(_) | Err(_) => Err(ProxyError::ConnectFailed),
    }
}

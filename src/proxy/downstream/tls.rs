//! TLS from clients: from the first byte to a connection that carries something.
//!
//! Job: [`accept`] shakes hands with a client. Invariants: a handshake has as long as a request's head, is evicted like a
//! connection without a request, and there are at most [`HANDSHAKES_MAX`] on a worker; what they compute is done by one
//! at a time, so that requests under way have their turn. Neighbours: `listener` accepts, `listener_tls` has the
//! certificates, `net::tls` carries the bytes.

use std::{io, net::IpAddr, rc::Rc, sync::Arc, time::Duration};

use http::{HeaderValue, Version};
use rustix::net::{Shutdown, shutdown};
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{self, Connection, ServerConfig, ServerConnection, server::Acceptor};

use crate::proxy::{
    downstream::postgres,
    exchange::record,
    head::headers::ClientTls,
    net::{io::Io, tls::TlsStream},
    routing::{
        listener_tls::ListenerTls,
        managed::{ACME_TLS, ChallengeResponses},
    },
    worker::{Worker, error::ProxyError, listener_state::ListenerState},
};

/// Handshakes under way on one worker; a client beyond them is turned away.
const HANDSHAKES_MAX: usize = 4096;

/// The first byte of a ClientHello's record.
const HANDSHAKE: u8 = 0x16;
/// For how long a client may still send that was refused.
const LINGER: Duration = Duration::from_secs(1);

/// A CA's ClientHello is no larger; what it lacks is looked for so often, this far apart.
const HELLO_BYTES_MAX: usize = 8 << 10;
const HELLO_LOOKS: usize = 50;
const HELLO_PAUSE: Duration = Duration::from_millis(20);

/// How a handshake ended, as metrics name it.
const OK: &str = "ok";
const FAILED: &str = "failed";
const TIMEOUT: &str = "timeout";
const OVERLOAD: &str = "overload";

/// A connection that carries something, and whether that is HTTP/2.
pub(crate) struct Accepted {
    pub(crate) io: Io,
    pub(crate) tls: ClientTls,
    pub(crate) is_http2: bool,
}

/// Shakes hands within `limits.header_timeout`. None: it came to nothing, which is counted.
pub(crate) async fn accept(
    worker: &Rc<Worker>,
    listener: &ListenerState,
    tls: &Arc<ListenerTls>,
    tcp: TcpStream,
    client: IpAddr,
    time: Duration,
) -> Option<Accepted> {
    let under_way = worker.handshakes.under_way();
    if under_way.count() > HANDSHAKES_MAX {
        listener.shook_hands("", OVERLOAD);
        return None;
    }
    let deadline = worker.deadlines.add();
    deadline.mark_idle();
    let mut proof = None;
    if let Some(answers) = tls.answers() {
        let Some(found) = deadline.within(time, Box::pin(proof_for_ca(&tcp, &answers))).await else {
            listener.shook_hands("", TIMEOUT);
            return None;
        };
        proof = found;
    }
    let is_ca = proof.is_some();
    let session = ServerConnection::new(proof.unwrap_or_else(|| tls.config())).ok()?;
    let stream = TlsStream::new(tcp, Connection::Server(session));
    let shaken = deadline.within(time, begin(&stream, &worker.handshakes.turns)).await;
    let result = match &shaken {
        Some(Ok(())) => OK,
        Some(Err(_)) => FAILED,
        None => TIMEOUT,
    };
    listener.shook_hands(stream.version(), result);
    if let Some(Err(error)) = &shaken {
        // Whoever shows a certificate wants to be let in, and somebody will ask why it was not.
        if is_of_certificate(error) {
            tracing::warn!(listener = %listener.name.borrow(), %client, %error, "a client's certificate is refused");
        } else {
            tracing::debug!(listener = %listener.name.borrow(), %client, %error, "a TLS handshake failed");
        }
        if error.kind() == io::ErrorKind::Unsupported {
            // In its own language it understands why.
            let id = record::refuse(
                worker,
                listener,
                client.to_string().as_bytes(),
                Version::HTTP_11,
                &ProxyError::ClearText,
            );
            let _ = stream.tcp.try_write(&ProxyError::ClearText.raw_response(&id));
        }
        let _ = tokio::time::timeout(LINGER, let_go(&stream.tcp)).await;
    }
    shaken?.ok()?;
    if is_ca {
        // The handshake was the answer, and no client certificate was asked for: nothing more is served.
        stream.say_end();
        let _ = tokio::time::timeout(LINGER, let_go(&stream.tcp)).await;
        return None;
    }
    let (certificate, is_http2) = stream.with_session(|session| {
        let Connection::Server(server) = session else { return (None, false) };
        let certificate = server.peer_certificates().and_then(|chain| chain.first());
        let described = certificate.map(|certificate| crate::tls::described(certificate));
        (
            described.and_then(|text| HeaderValue::from_maybe_shared(bytes::Bytes::from(text)).ok()),
            server.alpn_protocol() == Some(b"h2"),
        )
    });
    let tls = ClientTls { certificate };
    Some(Accepted { io: Io::Tls(Box::new(stream)), tls, is_http2 })
}

/// The settings that answer the challenge tls-alpn-01, if that is what the client has come for. Nothing is read.
async fn proof_for_ca(tcp: &TcpStream, answers: &ChallengeResponses) -> Option<Arc<ServerConfig>> {
    for _ in 0..HELLO_LOOKS {
        tcp.peek(&mut [0]).await.ok()?;
        let mut bytes = vec![0; HELLO_BYTES_MAX];
        let length = tcp.peek(&mut bytes).await.ok()?;
        if bytes[0] != HANDSHAKE {
            return None;
        }
        let (mut acceptor, mut left) = (Acceptor::default(), &bytes[..length]);
        while !left.is_empty() && acceptor.read_tls(&mut left).ok()? > 0 {}
        if let Some(accepted) = acceptor.accept().ok()? {
            let hello = accepted.client_hello();
            let is_ca = hello.alpn()?.eq([ACME_TLS.as_bytes()]);
            return answers.tls(&hello.server_name().filter(|_| is_ca)?.to_ascii_lowercase());
        }
        if length == HELLO_BYTES_MAX {
            return None;
        }
        // The socket stays readable, so it does not tell when more has come.
        tokio::time::sleep(HELLO_PAUSE).await;
    }
    None
}

fn is_of_certificate(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}

/// Shakes hands with whoever speaks TLS; another one's first word is left unread.
async fn begin(stream: &TlsStream, turns: &Semaphore) -> io::Result<()> {
    let mut first = [0];
    match (stream.tcp.peek(&mut first).await?, first) {
        (1, [postgres::FIRST]) => postgres::agree_on_tls(&stream.tcp).await?,
        (1, [first]) if first != HANDSHAKE => return Err(io::ErrorKind::Unsupported.into()),
        _ => {}
    }
    stream.handshake(turns).await
}

/// Reads what still comes. Closing at once would reset the connection, and the reset overtakes why it ends.
async fn let_go(tcp: &TcpStream) -> io::Result<()> {
    shutdown(tcp, Shutdown::Write)?;
    let mut buffer = vec![0; 4 << 10];
    loop {
        tcp.readable().await?;
        match tcp.try_read(&mut buffer) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
}

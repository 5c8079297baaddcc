//! Performs TLS handshakes with clients.
//!
//! A handshake has the same timeout as a request head, and can be evicted like an idle connection. A worker
//! runs the cryptography of one handshake at a time, so that in-flight requests are not starved.

use std::{io, net::IpAddr, rc::Rc, sync::Arc, time::Duration};

use gogate_http::{
    head::headers::{ClientTls, TlsSelection},
    memory::pressure::{self, Relief},
    net::{io::Io, postgres, tls::TlsStream},
    worker::{Worker, error::ProxyError, listener_state::ListenerState},
};
use http::HeaderValue;
use rustix::net::{Shutdown, shutdown};
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{self, Connection, ServerConnection, server::Acceptor};

use crate::{
    exchange::record::early_rejection,
    routing::{listener_tls::ListenerTls, managed::ACME_TLS_ALPN_PROTOCOL},
};

/// The number of concurrent handshakes at which a worker that cannot keep up closes further connections.
pub(super) const CONCURRENT_HANDSHAKES_MAX: usize = 4096;

/// The first byte of a ClientHello's record.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;
/// The headers of the record and of the ClientHello, which end with the ClientHello's length in three bytes.
const CLIENT_HELLO_HEADER_BYTES: usize = 9;
/// How long input is discarded before a rejected connection is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits on peeking at the ClientHello: its size, the number of attempts, and their
/// interval.
const CLIENT_HELLO_BYTES_MAX: usize = 8 << 10;
const CLIENT_HELLO_PEEKS_MAX: usize = 50;
const CLIENT_HELLO_PEEK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a handshake waits for its on-demand certificate. The order continues after this timeout.
const ON_DEMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Metric label values for the result of a handshake.
pub(super) const RESULT_LABEL_OK: &str = "ok";
pub(super) const RESULT_LABEL_FAILED: &str = "failed";
pub(super) const RESULT_LABEL_TIMEOUT: &str = "timeout";
pub(super) const RESULT_LABEL_OVERLOAD: &str = "overload";

/// A client connection whose TLS handshake has completed.
pub(crate) struct AcceptedTlsConnection {
    pub(crate) io: Io,
    pub(crate) tls: ClientTls,
    pub(crate) is_http2: bool,
}

/// Performs the handshake within `time` and counts its result. Returns `None` if it failed or only served an
/// ACME challenge. `received` holds the bytes that the caller has already read from `tcp`.
pub(crate) async fn accept(
    worker: &Rc<Worker>,
    listener: &ListenerState,
    tls: &Arc<ListenerTls>,
    tcp: TcpStream,
    received: &[u8],
    client: IpAddr,
    time: Duration,
) -> Option<AcceptedTlsConnection> {
    let under_way = worker.handshakes.track_handshake();
    // Handshakes that wait for their clients need no CPU time, and the node closes them if it lacks memory. They must not lock out
    // other clients, so the limit applies only while handshakes are waiting for this worker.
    if under_way.count() > CONCURRENT_HANDSHAKES_MAX && worker.handshakes.turns.available_permits() == 0 {
        listener.count_handshake("", RESULT_LABEL_OVERLOAD);
        return None;
    }
    let deadline = worker.deadlines.add();
    deadline.mark_waiting();
    let mut challenge_config = None;
    if tls.inspects_client_hello() {
        let Some(found) = deadline.run_with_timeout(time, Box::pin(peek_client_hello(&tcp, received))).await
        else {
            listener.count_handshake("", RESULT_LABEL_TIMEOUT);
            return None;
        };
        match found {
            Some(PeekedHello { host, is_ca: true }) => challenge_config = tls.acme_challenge_config(&host),
            Some(PeekedHello { host, is_ca: false }) => {
                if let Some(issued) = tls.request_missing_certificate(&host)
                    && deadline.run_with_timeout(ON_DEMAND_TIMEOUT, issued).await.is_none()
                {
                    listener.count_handshake("", RESULT_LABEL_TIMEOUT);
                    return None;
                }
            }
            None => {}
        }
    }
    let is_ca = challenge_config.is_some();
    let loaded = tls.loaded();
    let session =
        ServerConnection::new(challenge_config.unwrap_or_else(|| Arc::clone(&loaded.server))).ok()?;
    let stream = TlsStream::new(tcp, Connection::Server(session));
    let outcome = deadline
        .run_with_timeout(time, detect_protocol_and_handshake(&stream, received, &worker.handshakes.turns))
        .await;
    let result = match &outcome {
        Some(Ok(())) => RESULT_LABEL_OK,
        Some(Err(error)) if error.kind() == io::ErrorKind::OutOfMemory => {
            listener.count_handshake("", RESULT_LABEL_OVERLOAD);
            return None;
        }
        Some(Err(_)) => RESULT_LABEL_FAILED,
        None => RESULT_LABEL_TIMEOUT,
    };
    listener.count_handshake(stream.version(), result);
    if let Some(Err(error)) = &outcome {
        // Log rejected client certificates as warnings, because an operator will need to know why access was
        // denied.
        if is_certificate_error(error) {
            tracing::warn!(listener = %listener.name.borrow(), %client, %error, "TLS handshake failed: the client's certificate is refused");
        } else {
            tracing::debug!(listener = %listener.name.borrow(), %client, %error, "a TLS handshake failed");
        }
        if error.kind() == io::ErrorKind::Unsupported {
            // The client did not send TLS, so explain the error in plain HTTP.
            let client = client.to_string();
            let response =
                early_rejection::reject_http1(worker, listener, client.as_bytes(), &ProxyError::ClearText);
            let _ = stream.tcp.try_write(&response);
        }
        let _ = tokio::time::timeout(LINGER_TIMEOUT, linger_close(&stream.tcp)).await;
    }
    outcome?.ok()?;
    if is_ca {
        // Close an ACME tls-alpn-01 validation connection right after the handshake. It must not carry
        // requests, because it skipped client certificate authentication.
        stream.send_close_notify();
        let _ = tokio::time::timeout(LINGER_TIMEOUT, linger_close(&stream.tcp)).await;
        return None;
    }
    let (tls, is_http2) = stream.with_session(|session| {
        let server_name = if let Connection::Server(server) = session { server.server_name() } else { None };
        let selection = TlsSelection {
            server_name: server_name.map(|name| name.trim_end_matches('.').to_owned()),
            client_verification: tls.client_verification().cloned(),
        };
        (
            ClientTls { selection, ..client_tls(session.peer_certificates()) },
            session.alpn_protocol() == Some(b"h2"),
        )
    });
    if let (Some(chain), Some(cas)) = (&tls.chain, &loaded.client_cas) {
        chain.mark_verified_by(cas);
    }
    Some(AcceptedTlsConnection { io: Io::Tls(Box::new(stream)), tls, is_http2 })
}

struct PeekedHello {
    /// The SNI, in lower case.
    host: String,
    /// Whether the client validates a tls-alpn-01 challenge.
    is_ca: bool,
}

/// Reads the ClientHello without consuming it. Returns `None` if it is malformed or has no SNI.
async fn peek_client_hello(tcp: &TcpStream, received: &[u8]) -> Option<PeekedHello> {
    if !received.is_empty() {
        return parse_client_hello(received)?;
    }
    for _ in 0..CLIENT_HELLO_PEEKS_MAX {
        tcp.peek(&mut [0]).await.ok()?;
        let mut bytes = vec![0; CLIENT_HELLO_BYTES_MAX];
        let length = tcp.peek(&mut bytes).await.ok()?;
        if bytes[0] != HANDSHAKE_RECORD_TYPE {
            return None;
        }
        if let Some(hello) = parse_client_hello(&bytes[..length])? {
            return Some(hello);
        }
        if length == CLIENT_HELLO_BYTES_MAX {
            return None;
        }
        drop(bytes);
        // Sleep until more of the ClientHello may have arrived. Waiting for readability would return
        // immediately, because the peeked bytes are still in the socket.
        tokio::time::sleep(CLIENT_HELLO_PEEK_INTERVAL).await;
    }
    None
}

/// Returns `None` if the ClientHello is malformed or has no SNI, and `Some(None)` if it is incomplete.
fn parse_client_hello(mut bytes: &[u8]) -> Option<Option<PeekedHello>> {
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() && acceptor.read_tls(&mut bytes).ok()? > 0 {}
    let Some(accepted) = acceptor.accept().ok()? else { return Some(None) };
    let hello = accepted.client_hello();
    let is_ca = hello.alpn().is_some_and(|offered| offered.eq([ACME_TLS_ALPN_PROTOCOL.as_bytes()]));
    Some(Some(PeekedHello { host: hello.server_name()?.to_ascii_lowercase(), is_ca }))
}

/// Describes a completed handshake, in which the client sent the certificates `chain`.
pub(super) fn client_tls(chain: Option<&[rustls::pki_types::CertificateDer<'_>]>) -> ClientTls {
    let described = chain.and_then(<[_]>::first).map(|certificate| gogate_tls::described(certificate));
    ClientTls {
        selection: TlsSelection::default(),
        is_outdated: false.into(),
        chain: gogate_tls::ClientChain::new(chain).map(Box::new),
        certificate: described.and_then(|text| HeaderValue::from_maybe_shared(bytes::Bytes::from(text)).ok()),
    }
}

fn is_certificate_error(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}

/// Performs the TLS handshake, after PostgreSQL's negotiation if needed. Fails with `Unsupported` for other
/// protocols, and with `OutOfMemory` if the node has no memory for the ClientHello.
async fn detect_protocol_and_handshake(
    stream: &TlsStream,
    received: &[u8],
    turns: &Semaphore,
) -> io::Result<()> {
    let mut peeked = [0; CLIENT_HELLO_HEADER_BYTES];
    let start = match received {
        [] => {
            let length = stream.tcp.peek(&mut peeked).await?;
            &peeked[..length]
        }
        received => received,
    };
    match start {
        // Refuse a large ClientHello before it waits for its turn, because a waiting handshake occupies memory too.
        [HANDSHAKE_RECORD_TYPE, _, _, _, _, _, high, middle, low, ..]
            if pressure::refuses_head(u32::from_be_bytes([0, *high, *middle, *low]) as usize) =>
        {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        [HANDSHAKE_RECORD_TYPE, ..] if !received.is_empty() => {
            stream.process_received(received, turns).await?;
        }
        [postgres::STARTUP_FIRST_BYTE, ..] if received.is_empty() => {
            postgres::accept_ssl_request(&stream.tcp).await?;
        }
        [HANDSHAKE_RECORD_TYPE, ..] | [] => {}
        [_, ..] => return Err(io::ErrorKind::Unsupported.into()),
    }
    stream.handshake(turns).await
}

/// Discards input until EOF. Closing immediately would reset the connection, and the client could lose the
/// error.
async fn linger_close(tcp: &TcpStream) -> io::Result<()> {
    shutdown(tcp, Shutdown::Write)?;
    while !Relief::CloseSlow.is_needed() {
        tcp.readable().await?;
        match tcp.try_read(&mut [0; 4 << 10]) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

//! Accepts and serves the connections of the admin API, over HTTP/1.1 and HTTP/2.
//!
//! The number of connections is bounded. Idle connections and slow request bodies are evicted, so that they
//! cannot lock out a health probe. The limit is higher than the number of watchers, so that other calls
//! remain possible. A client that stops reading, or ignores an HTTP/2 ping, is disconnected. A TLS handshake
//! and an HTTP/1.1 request head each have one overall deadline.

use std::{
    collections::HashMap,
    convert::Infallible,
    io,
    net::SocketAddr,
    os::fd::AsFd,
    pin::pin,
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use gogate_config::{certificates, document::Limits};
use gogate_control::watch::HEARTBEAT;
use gogate_http::{framing::Framing, worker::descriptors::Descriptors};
use gogate_telemetry::clock::wall_clock;
use gogate_tls::ClientChain;
use http::{HeaderValue, Method, Request, Version, header};
use http_body::Body as _;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use rustix::net::RecvFlags;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest},
    net::{TcpListener, TcpStream},
    sync::{Notify, watch::Receiver},
    task::{self, JoinSet},
};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};
use tokio_util::io::InspectReader;
use tracing::{debug, warn};

use super::{
    handle_request,
    slot::{CallGuard, ConnectionSlot, TrackedBody},
};
use crate::{
    auth::{Access, Origin},
    consul::api as consul,
    context::SharedStartupState,
    error::ApiError,
    response,
};

/// Size of the socket's send buffer, which bounds the kernel memory for a client that does not read.
const SEND_BUFFER_BYTES: usize = 128 << 10;
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a request head in bytes.
const REQUEST_HEAD_BYTES_MAX: usize = 64 << 10;

/// Grace period for calls in flight when the server stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which the client certificate of an open connection is checked again.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of concurrent streams on one HTTP/2 connection.
const HTTP2_STREAMS_MAX: u32 = 256;

/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long the client that was accepted with the last, reserved file descriptor may take before a connection
/// is evicted to free a descriptor.
const EVICTION_DELAY_WHEN_OUT_OF_FDS: Duration = Duration::from_millis(250);

/// The connection builders for HTTP/1.1 and HTTP/2. hyper's own protocol detection is not used, because a
/// graceful shutdown during detection closes the connection and loses the incoming request.
static HTTP_CONNECTION_BUILDERS: LazyLock<[auto::Builder<TokioExecutor>; 2]> = LazyLock::new(|| {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // `ConnectionSlot` enforces the timeouts, because hyper's header timeout would also count idle time.
    builder.http1().header_read_timeout(None).max_buf_size(REQUEST_HEAD_BYTES_MAX).half_close(false);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_STREAMS_MAX)
        .max_header_list_size(u32::try_from(REQUEST_HEAD_BYTES_MAX).unwrap_or(u32::MAX))
        .max_send_buf_size(REQUEST_HEAD_BYTES_MAX)
        .keep_alive_interval(Some(HEARTBEAT))
        .keep_alive_timeout(HEARTBEAT);
    [builder.clone().http1_only(), builder.http2_only()]
});

/// The open connections of an admin listener.
#[derive(Default)]
struct Connections {
    open: JoinSet<()>,
    slots: HashMap<task::Id, Arc<ConnectionSlot>>,
}

/// The state that the requests on one connection share.
struct Connection {
    access: Arc<Access>,
    start: SharedStartupState,
    origin: Origin,
    slot: Arc<ConnectionSlot>,
    /// The reason why the HTTP/1.1 framing is ambiguous, which could allow request smuggling.
    ambiguous: OnceLock<&'static str>,
    serves: Serves,
    /// Notified when a request arrives on the connection.
    request_received: Notify,
}

/// The APIs that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Serves {
    /// The admin API and the Consul-compatible API.
    All,
    /// Only the Consul-compatible API.
    Consul,
}

/// Serves connections until `stop` becomes true, then gives calls in flight a short grace period. Until the
/// node has started, only the probes and the console's files are served.
pub async fn serve(
    listener: TcpListener,
    serves: Serves,
    access: Arc<Access>,
    tls: Option<Arc<ArcSwap<ServerConfig>>>,
    context: SharedStartupState,
    mut stop: Receiver<bool>,
) {
    let mut connections = Connections::default();
    let mut spare = None;
    loop {
        // Reserve a file descriptor, so that a health probe can be accepted even if descriptors are
        // exhausted.
        spare = spare.or_else(|| listener.as_fd().try_clone_to_owned().ok());
        if spare.is_none() && !connections.open.is_empty() && !*stop.borrow() {
            // File descriptors are exhausted, including the one reserved for health probes. Wait briefly for
            // a connection to close and otherwise evict one, so that the next client can be accepted.
            if tokio::time::timeout(EVICTION_DELAY_WHEN_OUT_OF_FDS, connections.wait_for_any_to_close())
                .await
                .is_err()
            {
                let open = connections.open.len();
                let eviction = connections.evict_until_below(|| open);
                let _ = tokio::time::timeout(ACCEPT_RETRY_DELAY, eviction).await;
            }
            continue;
        }
        let accepted = tokio::select! {
            _ = stop.wait_for(|stopped| *stopped) => break,
            accepted = listener.accept() => accepted,
            () = connections.wait_for_any_to_close(), if !connections.open.is_empty() => continue,
        };
        let accepted = match accepted {
            Err(_) if spare.take().is_some() => match listener.accept().now_or_never() {
                Some(accepted) => accepted,
                None => continue,
            },
            accepted => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let _ = stream.set_nodelay(true);
                let socket = socket2::SockRef::from(&stream);
                let _ = socket.set_send_buffer_size(SEND_BUFFER_BYTES);
                let _ = socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
                let connection =
                    Connection { serves, ..Connection::new(access.clone(), context.clone(), peer) };
                let tls = tls.as_ref().map(|tls| TlsAcceptor::from(tls.load_full()));
                connections.evict_until_below(|| connections_max(&context)).await;
                connections.serve(connection, stream, tls, stop.clone());
            }
            Err(error) => {
                warn!(%error, "cannot accept an admin connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    let all = async { while connections.open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, all).await;
}

/// Returns the connection limit. It grows with the number of watchers, so that capacity for other calls
/// remains.
fn connections_max(start: &SharedStartupState) -> usize {
    let watchers = start.context.get().map_or(0, |context| context.watches.watchers());
    let admin = Descriptors::get().admin;
    admin.max(watchers + admin / 8)
}

/// Peeks at the first bytes to detect the HTTP/2 preface (RFC 9113, section 3.4), with which no HTTP/1.1
/// request begins.
async fn is_http2(stream: &TcpStream, slot: &ConnectionSlot) -> io::Result<bool> {
    const HTTP2_PREFACE_START: &[u8] = b"PRI ";
    let mut first = [0; HTTP2_PREFACE_START.len()];
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        let peeked = stream.try_io(Interest::READABLE, || {
            let (_, count) = rustix::net::recv(stream, &mut first, RecvFlags::PEEK)?;
            if (1..HTTP2_PREFACE_START.len()).contains(&count)
                && HTTP2_PREFACE_START.starts_with(&first[..count])
                && !is_closed
            {
                slot.on_bytes_received(true);
                // Clear the socket's readiness, so that the task sleeps until more bytes arrive.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Ok(first == *HTTP2_PREFACE_START)
        });
        match peeked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            peeked => return peeked,
        }
    }
}

/// Waits until the client's certificate is no longer valid. Never returns for a client without a certificate.
async fn wait_until_untrusted(access: &Access, chain: Option<ClientChain>) {
    let Some(chain) = chain else { return std::future::pending().await };
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        if access.client_cas.load().as_ref().is_some_and(|cas| !cas.accept(Some(&chain), wall_clock())) {
            return;
        }
    }
}

impl Connection {
    fn new(access: Arc<Access>, start: SharedStartupState, peer: SocketAddr) -> Self {
        let origin = Origin { address: peer, names: Arc::default() };
        Self {
            access,
            start,
            origin,
            slot: Arc::new(ConnectionSlot::new()),
            ambiguous: OnceLock::new(),
            serves: Serves::All,
            request_received: Notify::new(),
        }
    }

    async fn serve_tls(mut self, stream: TcpStream, tls: TlsAcceptor, stop: Receiver<bool>) {
        let peer = self.origin.address;
        let handshake = tokio::select! {
            handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => handshake,
            // Abort the TLS handshake if this connection is evicted, so that stalled handshakes cannot lock
            // out other clients.
            _ = self.slot.wait_for_close() => return,
        };
        let stream = match handshake {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return debug!(%peer, %error, "TLS handshake of an admin connection failed"),
            Err(_) => return debug!(%peer, "TLS handshake of an admin connection timed out"),
        };
        let session = stream.get_ref().1;
        if let Some(certificate) = session.peer_certificates().and_then(<[_]>::first) {
            self.origin.names = certificates::names(certificate).into();
        }
        let (access, chain) = (self.access.clone(), ClientChain::new(session.peer_certificates()));
        let is_http2 = session.alpn_protocol() == Some(b"h2");
        tokio::select! {
            () = self.serve(stream, is_http2, stop) => {}
            () = wait_until_untrusted(&access, chain) => {
                warn!(%peer, "closing an admin connection, because its client certificate has expired or its CA was removed");
            }
        }
    }

    async fn serve_plain(self, stream: TcpStream, stop: Receiver<bool>) {
        let is_http2 = tokio::select! {
            is_http2 = is_http2(&stream, &self.slot) => is_http2,
            _ = self.slot.wait_for_close() => return,
        };
        match is_http2 {
            Ok(is_http2) => self.serve(stream, is_http2, stop).await,
            Err(error) => debug!(peer = %self.origin.address, %error, "admin connection failed"),
        }
    }

    /// Serves requests until the connection closes, times out or is evicted.
    async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
        mut stop: Receiver<bool>,
    ) {
        let connection = Arc::new(self);
        let (inspected, served) = (connection.clone(), connection.clone());
        // Validate HTTP/1.1 framing strictly to prevent request smuggling, because a reverse proxy may send
        // the requests of many callers over one connection.
        let limits = Limits {
            header_bytes: REQUEST_HEAD_BYTES_MAX,
            uri_bytes: REQUEST_HEAD_BYTES_MAX,
            ..Limits::default()
        };
        let mut framing = Framing::new(Arc::new(limits));
        let stream = InspectReader::new(stream, move |bytes: &[u8]| {
            inspected.slot.on_bytes_received(!is_http2);
            if !is_http2
                && inspected.ambiguous.get().is_none()
                && let Err(why) = framing.check(bytes)
            {
                let _ = inspected.ambiguous.set(why);
            }
        });
        let service = service_fn(move |request| served.clone().respond(request));
        let mut serving = pin!(
            HTTP_CONNECTION_BUILDERS[usize::from(is_http2)].serve_connection(TokioIo::new(stream), service)
        );
        let may_stop = async {
            let _ = stop.wait_for(|stopped| *stopped).await;
            // Delay the graceful shutdown of an HTTP/1.1 connection until its first request has arrived.
            // hyper would otherwise close it immediately, and clients do not retry a request that fails on a
            // fresh connection.
            if !is_http2 {
                connection.request_received.notified().await;
            }
        };
        let ended = tokio::select! {
            ended = serving.as_mut() => ended,
            () = may_stop => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
            is_evicted = connection.slot.wait_for_close() => {
                if !is_evicted && connection.slot.is_streaming() {
                    debug!(peer = %connection.origin.address, "closing an admin connection, because the client stopped reading a streamed response");
                    if let Some(context) = connection.start.context.get() {
                        context.watches.count_cut();
                    }
                    return;
                }
                // Let a request that has just arrived finish, unless the connection is being evicted for
                // another client.
                let deadline = if is_evicted { Duration::ZERO } else { SHUTDOWN_GRACE };
                serving.as_mut().graceful_shutdown();
                tokio::time::timeout(deadline, serving).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = ended {
            debug!(peer = %connection.origin.address, %error, "admin connection failed");
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<http::Response<TrackedBody>, Infallible> {
        self.request_received.notify_one();
        let has_body = !request.body().is_end_stream();
        let call = CallGuard::new(&self.slot, has_body);
        let is_http2 = request.version() == Version::HTTP_2;
        let is_head = request.method() == Method::HEAD;
        let mut response = match self.ambiguous.get() {
            Some(why) => {
                let mut response = ApiError::Malformed(format!("{why}; nothing was done")).response(None);
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                response
            }
            None if self.serves == Serves::Consul && !consul::is_consul_api_path(request.uri().path()) => {
                consul::refusal(&ApiError::NotFound(
                    "this port has Consul's calls only: use `admin.listen`".into(),
                ))
            }
            None => handle_request(&self.start, &self.access, &self.origin, request).await,
        };
        // These refusals leave the body unread. hyper may then close the connection, which would fail the client's next request.
        if has_body && !is_http2 && matches!(response.status().as_u16(), 401 | 403 | 413 | 429) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        // hyper omits the body of a `HEAD` response by itself only over HTTP/1.1.
        Ok(call.respond(if is_http2 && is_head { response::without_body(response) } else { response }))
    }
}

impl Connections {
    fn serve(
        &mut self,
        connection: Connection,
        stream: TcpStream,
        tls: Option<TlsAcceptor>,
        stop: Receiver<bool>,
    ) {
        let slot = connection.slot.clone();
        let task = match tls {
            Some(tls) => self.open.spawn(connection.serve_tls(stream, tls, stop)),
            None => self.open.spawn(connection.serve_plain(stream, stop)),
        };
        self.slots.insert(task.id(), slot);
    }

    /// Waits until a connection closes. Returns immediately if no connection is open.
    async fn wait_for_any_to_close(&mut self) {
        if let Some(ended) = self.open.join_next_with_id().await {
            self.slots.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
        }
    }

    /// Evicts connections until fewer than `limit` are open. The longest-idle connection is evicted first, or
    /// else the connection that has been busy longest.
    ///
    /// The limit is read again in each round, because it grows when open connections become watchers, which are never evicted.
    async fn evict_until_below(&mut self, limit: impl Fn() -> usize) {
        while self.open.len() >= limit() {
            let evictable = self.slots.values().filter_map(|slot| Some((slot.eviction_order()?, slot)));
            if let Some((_, slot)) = evictable.min_by_key(|(order, _)| *order) {
                slot.evict();
            }
            // Wait only briefly for the evicted connection to close. It stays open if it has just received a
            // request, and the loop then evicts another connection.
            let _ = tokio::time::timeout(ACCEPT_RETRY_DELAY, self.wait_for_any_to_close()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::Instant,
    };

    use super::{
        super::slot::{BUSY_EVICTION_DELAY, IDLE_TIMEOUT, REQUEST_HEAD_TIMEOUT},
        *,
    };
    use crate::auth::hosts::Hosts;

    /// Starts serving a new connection and returns the client's socket.
    async fn connect_client(
        connections: &mut Connections,
        tls: Option<TlsAcceptor>,
        stopped: &Receiver<bool>,
    ) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let access = Arc::new(Access::new(None, false, 1, Hosts::default()));
        let connection = Connection::new(access, SharedStartupState::default(), address);
        connections.serve(connection, stream, tls, stopped.clone());
        client
    }

    fn acceptor() -> TlsAcceptor {
        let folder = tempfile::tempdir().unwrap();
        let (cert, key) = (folder.path().join("cert"), folder.path().join("key"));
        let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(&cert, pair.cert.pem()).unwrap();
        std::fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
        gogate_tls::server(&cert, &key, gogate_tls::Clients::Unasked, &[]).unwrap().into()
    }

    #[tokio::test]
    async fn the_first_request_of_a_connection_is_served_during_shutdown() {
        let (_stop, stopped) = tokio::sync::watch::channel(true);
        // Repeat the test, because the server notices the request and the shutdown in random order.
        for _ in 0..20 {
            let mut connections = Connections::default();
            let mut client = connect_client(&mut connections, None, &stopped).await;
            client.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 "), "{response:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slowly_sent_head_or_handshake_has_one_overall_deadline() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let call = b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n";
        for (what, tls, call, first, more) in [
            ("the first head", None, &b""[..], &call[..9], &b"x"[..]),
            ("the second head", None, call, &call[..9], b"x"),
            ("what may begin HTTP/2", None, b"", b"P", b""),
            ("a ClientHello", Some(acceptor()), b"", b"\x16\x03\x01\x02\x00\x01", b"x"),
        ] {
            let mut connections = Connections::default();
            let mut client = connect_client(&mut connections, tls, &stopped).await;
            if !call.is_empty() {
                client.write_all(call).await.unwrap();
                assert!(client.read(&mut [0; 1024]).await.unwrap() > 0);
                let idle = tokio::time::timeout(IDLE_TIMEOUT / 2, connections.wait_for_any_to_close()).await;
                assert!(idle.is_err(), "the head timeout must not apply to an idle connection");
            }
            let began = Instant::now();
            client.write_all(first).await.unwrap();
            while tokio::time::timeout(Duration::from_secs(1), connections.wait_for_any_to_close())
                .await
                .is_err()
            {
                assert!(began.elapsed() < 2 * REQUEST_HEAD_TIMEOUT, "{what}: the connection is still open");
                client.write_all(more).await.unwrap();
            }
            assert!(
                began.elapsed() >= REQUEST_HEAD_TIMEOUT - Duration::from_secs(1),
                "{what}: {:?}",
                began.elapsed()
            );
        }
    }

    #[tokio::test]
    async fn a_connection_with_a_stalled_tls_handshake_is_evicted() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let mut connections = Connections::default();
        let _silent = connect_client(&mut connections, Some(acceptor()), &stopped).await;
        connections.evict_until_below(|| 1).await;
        assert!(connections.open.is_empty() && connections.slots.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_connection_is_admitted_when_watchers_raise_the_limit() {
        // A connection without a slot is never evicted, like that of a watcher.
        let (mut connections, limit) = (Connections::default(), std::cell::Cell::new(1));
        connections.open.spawn(std::future::pending());
        let mut eviction = pin!(connections.evict_until_below(|| limit.get()));
        assert!(tokio::time::timeout(IDLE_TIMEOUT, eviction.as_mut()).await.is_err());
        limit.set(2);
        assert!(tokio::time::timeout(IDLE_TIMEOUT, eviction).await.is_ok());
    }

    #[tokio::test]
    async fn http2_connections_with_unread_responses_are_evicted_immediately() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let mut connections = Connections::default();
        let mut held = Vec::new();
        for _ in 0..20 {
            let client = connect_client(&mut connections, None, &stopped).await;
            let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            let (mut caller, work) =
                builder.initial_stream_window_size(0).handshake(TokioIo::new(client)).await.unwrap();
            task::spawn(work);
            let call = Request::get("http://localhost/livez").body(String::new()).unwrap();
            held.push((caller.send_request(call).await.unwrap(), caller));
        }
        let eviction =
            tokio::time::timeout(Duration::from_secs(10), connections.evict_until_below(|| 1)).await;
        assert!(eviction.is_ok(), "{} are still open", connections.open.len());
    }

    #[tokio::test(start_paused = true)]
    async fn protocol_detection_waits_for_a_partial_preface_without_polling() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let began = Instant::now();
        for (rest, expected) in [("RI * HTTP/2.0", true), ("OST /", false), ("", false)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            client.write_all(b"P").await.unwrap();
            stream.readable().await.unwrap();
            let slot = ConnectionSlot::new();
            let mut found = pin!(is_http2(&stream, &slot));
            assert!(found.as_mut().now_or_never().is_none());
            client.write_all(rest.as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            assert_eq!(found.await.unwrap(), expected, "P{rest}");
        }
        // Verify that protocol detection did not poll with a timer, which would have advanced tokio's paused
        // clock.
        assert_eq!(began, Instant::now());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_a_slow_request_body_is_evicted() {
        let (mut connections, mut calls) = (Connections::default(), Vec::new());
        for (has_body, after) in [(false, 0), (true, 1), (true, 1)] {
            tokio::time::advance(Duration::from_secs(after)).await;
            let slot = Arc::new(ConnectionSlot::new());
            calls.push(CallGuard::new(&slot, has_body));
            let task = slot.clone();
            let task = connections.open.spawn(async move { assert!(task.wait_for_close().await) });
            connections.slots.insert(task.id(), slot);
        }
        let (began, eviction) = (Instant::now(), connections.evict_until_below(|| 3));
        tokio::time::timeout(IDLE_TIMEOUT / 2, eviction).await.expect("a connection is evicted");
        assert!(began.elapsed() < BUSY_EVICTION_DELAY, "the older slow request must be evicted first");
        assert_eq!(connections.open.len(), 2);
        assert!(
            connections.slots.values().any(|slot| slot.eviction_order().is_none()),
            "the blocking query must not be evicted"
        );
    }
}

//! The connections of the admin API: HTTP/1.1, and HTTP/2 with prior knowledge.
//!
//! Invariants: their number is bounded, and neither idle ones nor bodies that never end keep a probe out. Watchers and
//! calls share them, and neither keeps the other out: there is room for more connections than the watchers that
//! `control::watch` admits. A client that takes nothing of what it is sent, signs of life at least, does not stay, nor
//! one that does not respond to a ping over HTTP/2. A TLS handshake has one deadline for all of its bytes, and so has the
//! head of a call over HTTP/1.1. Neighbours: `slot` knows what each does, and `super` responds to the calls.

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
    auth::{Access, Origin},
    handle,
    slot::{Slot, Tracked, TrackedBody},
};
use crate::{
    config::{certificates, document::Limits},
    control::{
        admin::{context::Starting, error::ApiError, response},
        consul::api as consul,
        watch::HEARTBEAT,
    },
    proxy::{Descriptors, Framing},
};

/// What the kernel may hold for a client that does not read, and how long for one that does not acknowledge.
const SEND_BUFFER: usize = 128 << 10;
const USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Bytes of a call's head.
const HEAD_MAX: usize = 64 << 10;

/// How long open calls may go on when the server stops.
const STOP_DEADLINE: Duration = Duration::from_secs(2);

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls of one HTTP/2 connection at once, streams among them.
const STREAMS_MAX: u32 = 256;

/// How long to wait when no connection can be accepted, most often for want of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long the caller who has the last descriptor keeps it at the least: for the head of its call.
const SPARE_GRACE: Duration = Duration::from_millis(250);

/// HTTP/1.1 and HTTP/2. Which of them it is has to be known before: asked to stop, hyper closes a connection of which it
/// does not know that yet, and a call that is on its way would be lost.
static PROTOCOLS: LazyLock<[auto::Builder<TokioExecutor>; 2]> = LazyLock::new(|| {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // The slot has the deadlines: hyper's own for a head begins when the connection is idle.
    builder.http1().header_read_timeout(None).max_buf_size(HEAD_MAX).half_close(false);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::try_from(HEAD_MAX).unwrap_or(u32::MAX))
        .max_send_buf_size(HEAD_MAX)
        .keep_alive_interval(Some(HEARTBEAT))
        .keep_alive_timeout(HEARTBEAT);
    [builder.clone().http1_only(), builder.http2_only()]
});

/// The open connections.
#[derive(Default)]
struct Connections {
    open: JoinSet<()>,
    slots: HashMap<task::Id, Arc<Slot>>,
}

/// What the calls of a connection share.
struct Connection {
    access: Arc<Access>,
    start: Starting,
    origin: Origin,
    slot: Arc<Slot>,
    /// Why what arrived over HTTP/1.1 can be read in two ways.
    ambiguous: OnceLock<&'static str>,
    serves: Serves,
    /// Has a permit once there was a call.
    called: Notify,
}

/// Which calls a listener takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Serves {
    /// Those of gogate, and those of Consul.
    All,
    /// Those of Consul.
    Consul,
}

/// Serves until `stop` turns true, then lets open calls finish for a short while. Before there is a context
/// every call but the probes is refused.
pub async fn serve(
    listener: TcpListener,
    serves: Serves,
    access: Arc<Access>,
    tls: Option<Arc<ArcSwap<ServerConfig>>>,
    context: Starting,
    mut stop: Receiver<bool>,
) {
    let mut connections = Connections::default();
    let mut spare = None;
    loop {
        // For a caller who comes when there is no descriptor left: whoever watches this node is served then, too.
        spare = spare.or_else(|| listener.as_fd().try_clone_to_owned().ok());
        if spare.is_none() && !connections.open.is_empty() && !*stop.borrow() {
            // One has its place. Only with a spare one can be seen whether another waits.
            if tokio::time::timeout(SPARE_GRACE, connections.ended()).await.is_err() {
                let room = connections.make_room_below(connections.open.len());
                let _ = tokio::time::timeout(ACCEPT_PAUSE, room).await;
            }
            continue;
        }
        let accepted = tokio::select! {
            _ = stop.wait_for(|stopped| *stopped) => break,
            accepted = listener.accept() => accepted,
            () = connections.ended(), if !connections.open.is_empty() => continue,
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
                let _ = socket.set_send_buffer_size(SEND_BUFFER);
                let _ = socket.set_tcp_user_timeout(Some(USER_TIMEOUT));
                let connection =
                    Connection { serves, ..Connection::new(access.clone(), context.clone(), peer) };
                let tls = tls.as_ref().map(|tls| TlsAcceptor::from(tls.load_full()));
                connections.make_room_below(connections_max(&context)).await;
                connections.serve(connection, stream, tls, stop.clone());
            }
            Err(error) => {
                warn!(%error, "cannot accept an admin connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    let all = async { while connections.open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(STOP_DEADLINE, all).await;
}

/// Connections at most: beside those of many watchers there is room for calls.
fn connections_max(start: &Starting) -> usize {
    let watchers = start.context.get().map_or(0, |context| context.watches.watchers());
    let admin = Descriptors::get().admin;
    admin.max(watchers + admin / 8)
}

/// Whether the client begins as HTTP/2 does (RFC 9113, section 3.4): no method of HTTP/1.1 does so.
async fn is_http2(stream: &TcpStream, slot: &Slot) -> io::Result<bool> {
    const PREFACE: &[u8] = b"PRI ";
    let mut first = [0; PREFACE.len()];
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        let looked = stream.try_io(Interest::READABLE, || {
            let (_, count) = rustix::net::recv(stream, &mut first, RecvFlags::PEEK)?;
            if (1..PREFACE.len()).contains(&count) && PREFACE.starts_with(&first[..count]) && !is_closed {
                slot.received(true);
                // As if nothing had come: more of it wakes this, and nothing else does.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Ok(first == *PREFACE)
        });
        match looked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            looked => return looked,
        }
    }
}

// === impl Connection ===

impl Connection {
    fn new(access: Arc<Access>, start: Starting, peer: SocketAddr) -> Self {
        let origin = Origin { address: peer, names: Arc::default() };
        Self {
            access,
            start,
            origin,
            slot: Arc::new(Slot::new()),
            ambiguous: OnceLock::new(),
            serves: Serves::All,
            called: Notify::new(),
        }
    }

    async fn serve_tls(mut self, stream: TcpStream, tls: TlsAcceptor, stop: Receiver<bool>) {
        let peer = self.origin.address;
        let shaken = tokio::select! {
            shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => shaken,
            // Who opens connections and says nothing must not keep others out.
            _ = self.slot.over() => return,
        };
        let stream = match shaken {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return debug!(%peer, %error, "TLS handshake of an admin connection failed"),
            Err(_) => return debug!(%peer, "TLS handshake of an admin connection timed out"),
        };
        let session = stream.get_ref().1;
        if let Some(certificate) = session.peer_certificates().and_then(<[_]>::first) {
            self.origin.names = certificates::names(certificate).into();
        }
        let is_http2 = session.alpn_protocol() == Some(b"h2");
        self.serve(stream, is_http2, stop).await;
    }

    async fn serve_plain(self, stream: TcpStream, stop: Receiver<bool>) {
        let is_http2 = tokio::select! {
            is_http2 = is_http2(&stream, &self.slot) => is_http2,
            _ = self.slot.over() => return,
        };
        match is_http2 {
            Ok(is_http2) => self.serve(stream, is_http2, stop).await,
            Err(error) => debug!(peer = %self.origin.address, %error, "admin connection failed"),
        }
    }

    /// Serves the connection to its end.
    async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
        mut stop: Receiver<bool>,
    ) {
        let connection = Arc::new(self);
        let (inspected, served) = (connection.clone(), connection.clone());
        // Behind a proxy of somebody else's, calls of many callers may come on one connection.
        let limits = Limits { header_bytes: HEAD_MAX, uri_bytes: HEAD_MAX, ..Limits::default() };
        let mut framing = Framing::new(Arc::new(limits));
        let stream = InspectReader::new(stream, move |bytes: &[u8]| {
            inspected.slot.received(!is_http2);
            if !is_http2
                && inspected.ambiguous.get().is_none()
                && let Err(why) = framing.check(bytes)
            {
                let _ = inspected.ambiguous.set(why);
            }
        });
        let service = service_fn(move |request| served.clone().respond(request));
        let mut serving =
            pin!(PROTOCOLS[usize::from(is_http2)].serve_connection(TokioIo::new(stream), service));
        let may_stop = async {
            let _ = stop.wait_for(|stopped| *stopped).await;
            // Before the first call of HTTP/1.1, hyper would close at once, and its client does not try again.
            if !is_http2 {
                connection.called.notified().await;
            }
        };
        let ended = tokio::select! {
            ended = serving.as_mut() => ended,
            () = may_stop => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
            is_needed = connection.slot.over() => {
                if !is_needed && connection.slot.is_streaming() {
                    debug!(peer = %connection.origin.address, "client does not read its stream: connection closed");
                    if let Some(context) = connection.start.context.get() {
                        context.watches.count_cut();
                    }
                    return;
                }
                // A call may have just come: it gets its response, unless somebody else waits for the place.
                let deadline = if is_needed { Duration::ZERO } else { STOP_DEADLINE };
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
        self.called.notify_one();
        let call = Tracked::new(&self.slot, !request.body().is_end_stream());
        let is_http2 = request.version() == Version::HTTP_2;
        let is_head = request.method() == Method::HEAD;
        let response = match self.ambiguous.get() {
            Some(why) => {
                let mut response = ApiError::Malformed(format!("{why}; nothing was done")).response(None);
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                response
            }
            None if self.serves == Serves::Consul && !consul::has(request.uri().path()) => consul::refusal(
                &ApiError::NotFound("this port has Consul's calls only: use `admin.listen`".into()),
            ),
            None => handle(&self.start, &self.access, &self.origin, request).await,
        };
        // Over HTTP/1.1 hyper leaves the body away by itself.
        Ok(call.respond(if is_http2 && is_head { response::without_body(response) } else { response }))
    }
}

// === impl Connections ===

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

    /// Returns when one has ended, or there is none.
    async fn ended(&mut self) {
        if let Some(ended) = self.open.join_next_with_id().await {
            self.slots.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
        }
    }

    /// Returns once there are fewer than `limit`, closing the one that has been idle for longest if need be, or else the
    /// one whose call has lasted for longest.
    async fn make_room_below(&mut self, limit: usize) {
        while self.open.len() >= limit {
            let evictable = self.slots.values().filter_map(|slot| Some((slot.eviction_order()?, slot)));
            if let Some((_, slot)) = evictable.min_by_key(|(order, _)| *order) {
                slot.evict();
            }
            // It may have got a call in this moment: then another one is chosen.
            let _ = tokio::time::timeout(ACCEPT_PAUSE, self.ended()).await;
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
        super::{
            hosts::Hosts,
            slot::{CALL_PATIENCE, HEAD_TIMEOUT, IDLE_TIMEOUT},
        },
        *,
    };

    /// A client's end of a connection that is served.
    async fn connected(
        connections: &mut Connections,
        tls: Option<TlsAcceptor>,
        stopped: &Receiver<bool>,
    ) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let access = Arc::new(Access::new(None, false, 1, Hosts::default()));
        let connection = Connection::new(access, Starting::default(), address);
        connections.serve(connection, stream, tls, stopped.clone());
        client
    }

    fn acceptor() -> TlsAcceptor {
        let folder = tempfile::tempdir().unwrap();
        let (cert, key) = (folder.path().join("cert"), folder.path().join("key"));
        let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(&cert, pair.cert.pem()).unwrap();
        std::fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
        certificates::server(&cert, &key, certificates::Clients::Unasked, &[]).unwrap().into()
    }

    #[tokio::test]
    async fn the_first_call_of_a_connection_gets_its_response_though_the_server_stops_meanwhile() {
        let (_stop, stopped) = tokio::sync::watch::channel(true);
        // Which of both is noticed first is left to chance.
        for _ in 0..20 {
            let mut connections = Connections::default();
            let mut client = connected(&mut connections, None, &stopped).await;
            client.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 "), "{response:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_arrives_byte_by_byte_has_one_deadline_for_all_of_them() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let call = b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n";
        for (what, tls, call, first, more) in [
            ("the first head", None, &b""[..], &call[..9], &b"x"[..]),
            ("the second head", None, call, &call[..9], b"x"),
            ("what may begin HTTP/2", None, b"", b"P", b""),
            ("a ClientHello", Some(acceptor()), b"", b"\x16\x03\x01\x02\x00\x01", b"x"),
        ] {
            let mut connections = Connections::default();
            let mut client = connected(&mut connections, tls, &stopped).await;
            if !call.is_empty() {
                client.write_all(call).await.unwrap();
                assert!(client.read(&mut [0; 1024]).await.unwrap() > 0);
                let idle = tokio::time::timeout(IDLE_TIMEOUT / 2, connections.ended()).await;
                assert!(idle.is_err(), "between two calls there is more time");
            }
            let began = Instant::now();
            client.write_all(first).await.unwrap();
            while tokio::time::timeout(Duration::from_secs(1), connections.ended()).await.is_err() {
                assert!(began.elapsed() < 2 * HEAD_TIMEOUT, "{what}: it is still open");
                client.write_all(more).await.unwrap();
            }
            assert!(
                began.elapsed() >= HEAD_TIMEOUT - Duration::from_secs(1),
                "{what}: {:?}",
                began.elapsed()
            );
        }
    }

    #[tokio::test]
    async fn a_connection_that_never_shakes_hands_makes_room_for_another() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let mut connections = Connections::default();
        let _silent = connected(&mut connections, Some(acceptor()), &stopped).await;
        connections.make_room_below(1).await;
        assert!(connections.open.is_empty() && connections.slots.is_empty());
    }

    #[tokio::test]
    async fn connections_over_http2_that_take_no_response_make_room_at_once() {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let mut connections = Connections::default();
        let mut held = Vec::new();
        for _ in 0..20 {
            let client = connected(&mut connections, None, &stopped).await;
            let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            let (mut caller, work) =
                builder.initial_stream_window_size(0).handshake(TokioIo::new(client)).await.unwrap();
            task::spawn(work);
            let call = Request::get("http://localhost/livez").body(String::new()).unwrap();
            held.push((caller.send_request(call).await.unwrap(), caller));
        }
        let room = tokio::time::timeout(Duration::from_secs(10), connections.make_room_below(1)).await;
        assert!(room.is_ok(), "{} are still open", connections.open.len());
    }

    #[tokio::test(start_paused = true)]
    async fn the_rest_of_a_preface_is_waited_for_and_not_looked_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let began = Instant::now();
        for (rest, expected) in [("RI * HTTP/2.0", true), ("OST /", false), ("", false)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            client.write_all(b"P").await.unwrap();
            stream.readable().await.unwrap();
            let slot = Slot::new();
            let mut found = pin!(is_http2(&stream, &slot));
            assert!(found.as_mut().now_or_never().is_none());
            client.write_all(rest.as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            assert_eq!(found.await.unwrap(), expected, "P{rest}");
        }
        // The clock stands still unless somebody sleeps.
        assert_eq!(began, Instant::now());
    }

    /// As one is whose body never comes to its end.
    #[tokio::test(start_paused = true)]
    async fn a_call_that_lasts_makes_room_for_another_connection() {
        let (mut connections, mut calls) = (Connections::default(), Vec::new());
        for (has_body, after) in [(false, 0), (true, 1), (true, 1)] {
            tokio::time::advance(Duration::from_secs(after)).await;
            let slot = Arc::new(Slot::new());
            calls.push(Tracked::new(&slot, has_body));
            let task = slot.clone();
            let task = connections.open.spawn(async move { assert!(task.over().await) });
            connections.slots.insert(task.id(), slot);
        }
        let (began, room) = (Instant::now(), connections.make_room_below(3));
        tokio::time::timeout(IDLE_TIMEOUT / 2, room).await.expect("there is room");
        assert!(began.elapsed() < CALL_PATIENCE, "the first call lasted longer than the second");
        assert_eq!(connections.open.len(), 2);
        assert!(connections.slots.values().any(|slot| slot.eviction_order().is_none()), "a wait goes on");
    }
}

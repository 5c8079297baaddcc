//! Accepts and opens peer connections, with or without TLS.
//!
//! If TLS is configured, every connection uses it. With only a shared secret, the client first authenticates
//! the server by the [`handshake`] module's protocol. An accepted connection is unauthenticated until its
//! first valid call. Such connections are limited in number and lifetime, so that they can neither exhaust
//! the proxy's file descriptors nor lock out real peers.

use std::{
    collections::{BTreeSet, VecDeque},
    convert::Infallible,
    error::Error,
    future::Future,
    io,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{TryFutureExt, future::MapErr, task::AtomicWaker};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream, rustls::pki_types::CertificateDer};
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response, Uri},
    },
    transport::{self, Channel, server::Connected},
};

use super::{
    compat::legacy_peers::LegacyPeers,
    handshake::{self, HandshakeError},
};
use crate::{
    platform::{self, Listener, Socket},
    profile::NodeProfile,
    secret::PeerSecret,
    tls::{PeerTls, certificate_is_for, host_name},
};

/// Timeout for the TCP handshake with a peer, which may be on another continent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the client's side of the shared-secret handshake.
const SECRET_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a connection may stay unauthenticated, including its TLS handshake. Real peers make a call right
/// after connecting.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of bytes that are read from an unauthenticated connection. It suffices for the headers of a
/// peer's first call.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 << 10;

/// Minimum lifetime of an unauthenticated connection before it can be evicted, so that a distant peer has
/// time to authenticate.
const EVICTION_GRACE: Duration = Duration::from_millis(250);

/// The pause after `accept` fails, which usually means that the process is out of file descriptors.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of distinct handshake errors that are logged.
const LOGGED_ERRORS_MAX: usize = 64;

/// A peer connection, which limits time and bytes until the other side has authenticated.
pub(crate) struct PeerStream {
    transport: Transport,
    auth: ConnectionAuth,
    auth_state: AuthState,
    /// The number of bytes that were read before authentication.
    unauthenticated_bytes: usize,
}

enum AuthState {
    /// The client has not authenticated yet. The future completes when the connection times out or is
    /// evicted.
    Unauthenticated(AuthTimeoutFuture),
    /// The connection timed out or was evicted before the client authenticated.
    Expired,
    Authenticated,
}

type AuthTimeoutFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

enum Transport {
    Plain(Box<dyn Socket>),
    Tls(Box<TlsStream<Box<dyn Socket>>>),
}

/// The unauthenticated connections, oldest first, each with its accept time and eviction signal.
#[derive(Default)]
struct UnauthenticatedConnections(VecDeque<(Instant, watch::Sender<()>)>);

/// The credentials and authentication status of an accepted connection.
#[derive(Clone, Default)]
pub(crate) struct ConnectionAuth {
    certificate: Option<Arc<CertificateDer<'static>>>,
    /// The last address for which the certificate was verified, cached to avoid a verification per call.
    verified_address: Arc<Mutex<Option<String>>>,
    signal: Arc<AuthSignal>,
    /// Whether the client completed a TLS or shared-secret handshake, or needed none.
    pub(crate) handshake_done: bool,
}

#[derive(Default)]
struct AuthSignal {
    is_authenticated: AtomicBool,
    /// Wakes a reader that has reached the byte limit for unauthenticated connections.
    reader: AtomicWaker,
}

/// Accepts connections forever, and sends each to `ready` after its handshake.
pub(crate) async fn accept(
    listener: Box<dyn Listener>,
    unauthenticated_max: usize,
    tls: Option<Arc<PeerTls>>,
    profile: Arc<NodeProfile>,
    ready: mpsc::Sender<PeerStream>,
) -> Infallible {
    let mut unauthenticated = UnauthenticatedConnections::default();
    let logged_errors = Arc::new(Mutex::new(BTreeSet::new()));
    let mut handshakes = JoinSet::new();
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "error on the cluster port: a peer connection cannot be accepted; retrying");
                sleep(ACCEPT_ERROR_PAUSE).await;
                continue;
            }
        };
        let (ready, logged_errors, profile) = (ready.clone(), logged_errors.clone(), profile.clone());
        let config = tls.as_ref().map(|tls| tls.server());
        let mut expiry = unauthenticated.add(unauthenticated_max).await;
        handshakes.spawn(async move {
            let established = async {
                match config {
                    None => {
                        let mut stream = stream;
                        let configured = &profile.configured;
                        let secret = configured.secret.as_deref();
                        let handshake_done =
                            handshake::respond(&mut *stream, secret, &configured.advertise).await?;
                        // No handshake is expected if no secret is configured.
                        let handshake_done = handshake_done || secret.is_none();
                        Ok((Transport::Plain(stream), handshake_done))
                    }
                    Some(config) => {
                        let stream = TlsAcceptor::from(config).accept(stream).await?;
                        Ok((Transport::Tls(Box::new(stream.into())), true))
                    }
                }
            };
            let established: io::Result<(Transport, bool)> = tokio::select! {
                established = established => established,
                () = &mut expiry => return,
            };
            match established {
                Ok((transport, handshake_done)) => {
                    // Pass the connection to the gRPC server. Sending fails only if the server has stopped.
                    let _ = ready.send(PeerStream::new(transport, handshake_done, expiry)).await;
                }
                Err(error) => log_handshake_error_once(
                    &logged_errors,
                    &format!("refused a peer at {}", peer.ip()),
                    &error,
                ),
            }
        });
        while handshakes.try_join_next().is_some() {}
    }
}

/// Logs each kind of error once per peer. Digits are ignored in the comparison, because some errors contain a
/// timestamp.
fn log_handshake_error_once(logged_errors: &Mutex<BTreeSet<String>>, what: &str, error: &io::Error) {
    let error = error.to_string();
    let kind = format!("{what}: {}", error.replace(|letter: char| letter.is_ascii_digit(), ""));
    let mut logged_errors = logged_errors.lock();
    if logged_errors.len() < LOGGED_ERRORS_MAX && logged_errors.insert(kind) {
        tracing::warn!("peer handshake failed: {what}: {error}");
    }
}

impl UnauthenticatedConnections {
    /// Registers a connection, and returns a future that completes when it times out or is evicted. At the
    /// limit `max`, the oldest connection is evicted first.
    async fn add(&mut self, max: usize) -> AuthTimeoutFuture {
        if self.0.len() >= max {
            self.0.retain(|(_, evict)| !evict.is_closed());
        }
        if self.0.len() >= max
            && let Some((since, evict)) = self.0.pop_front()
        {
            sleep_until(since + EVICTION_GRACE).await;
            evict.send_replace(());
            // Wait until the evicted connection's task has closed it. Otherwise a flood could hold twice as
            // many file descriptors as allowed.
            let _ = timeout(EVICTION_GRACE, evict.closed()).await;
        }
        let (evict, mut replaced) = watch::channel(());
        self.0.push_back((Instant::now(), evict));
        Box::pin(async move {
            let _ = timeout(AUTHENTICATION_TIMEOUT, replaced.changed()).await;
        })
    }
}

impl ConnectionAuth {
    /// Marks the connection as authenticated, which lifts its time and byte limits.
    pub(crate) fn mark_authenticated(&self) {
        self.signal.is_authenticated.store(true, Ordering::Release);
        self.signal.reader.wake();
    }

    /// Verifies that the client's certificate is valid for the host of `address`, the client's advertised
    /// address.
    pub(crate) fn verify_certificate_for_address(&self, address: &str) -> Result<(), String> {
        let mut verified_address = self.verified_address.lock();
        if verified_address.as_deref() == Some(address) {
            return Ok(());
        }
        let certificate = self.certificate.as_ref().ok_or("there is no certificate")?;
        certificate_is_for(certificate, address)?;
        *verified_address = Some(address.to_owned());
        Ok(())
    }
}

impl PeerStream {
    fn new(transport: Transport, handshake_done: bool, expiry: AuthTimeoutFuture) -> Self {
        let certificate = match &transport {
            Transport::Plain(_) => None,
            Transport::Tls(stream) => stream.get_ref().1.peer_certificates().and_then(<[_]>::first),
        };
        let certificate = certificate.map(|certificate| Arc::new(certificate.clone().into_owned()));
        let auth = ConnectionAuth { certificate, handshake_done, ..ConnectionAuth::default() };
        Self { transport, auth, auth_state: AuthState::Unauthenticated(expiry), unauthenticated_bytes: 0 }
    }

    /// Returns the underlying socket, or an error if the client did not authenticate in time. Both reads and
    /// writes call this, so that a client cannot avoid the timeout by blocking the server's writes.
    fn transport_unless_expired(&mut self, context: &mut Context<'_>) -> io::Result<&mut Transport> {
        if let AuthState::Unauthenticated(expiry) = &mut self.auth_state {
            if self.auth.signal.is_authenticated.load(Ordering::Acquire) {
                self.auth_state = AuthState::Authenticated;
            } else if expiry.as_mut().poll(context).is_ready() {
                self.auth_state = AuthState::Expired;
            }
        }
        match self.auth_state {
            AuthState::Expired => Err(io::ErrorKind::TimedOut.into()),
            AuthState::Unauthenticated(_) | AuthState::Authenticated => Ok(&mut self.transport),
        }
    }
}

impl Connected for PeerStream {
    type ConnectInfo = ConnectionAuth;

    fn connect_info(&self) -> ConnectionAuth {
        self.auth.clone()
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unauthenticated_bytes >= UNAUTHENTICATED_BYTES_MAX {
            this.auth.signal.reader.register(context.waker());
        }
        this.transport_unless_expired(context)?;
        let is_unauthenticated = !matches!(this.auth_state, AuthState::Authenticated);
        if is_unauthenticated && this.unauthenticated_bytes >= UNAUTHENTICATED_BYTES_MAX {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = match &mut this.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        };
        if is_unauthenticated {
            this.unauthenticated_bytes += buffer.filled().len() - before;
        }
        read
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut().transport_unless_expired(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_write(context, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_write(context, buffer),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut().transport_unless_expired(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_flush(context),
            Transport::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut().transport_unless_expired(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Transport::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut().transport_unless_expired(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
            Transport::Tls(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.transport {
            Transport::Plain(stream) => stream.is_write_vectored(),
            Transport::Tls(stream) => stream.is_write_vectored(),
        }
    }
}

/// The method by which the two sides of a peer connection authenticate each other.
#[derive(Clone)]
pub(super) enum AuthMethod {
    /// The node has neither certificates nor a secret, so every peer is trusted.
    None,
    Tls(Arc<PeerTls>),
    /// Peers authenticate with the shared-secret handshake. The listed legacy peers may skip it, because
    /// release 0.1.0 does not implement it.
    Secret(Arc<PeerSecret>, Arc<LegacyPeers>),
}

/// Opens connections to one peer address, and authenticates the server.
#[derive(Clone)]
pub(super) struct Connector {
    address: String,
    method: AuthMethod,
    /// The connection errors that were already logged. The reference is weak, because the connection pool
    /// owns both this set and this connector.
    logged_errors: Weak<Mutex<BTreeSet<String>>>,
}

/// A gRPC channel that reports a failed shared-secret handshake as `PERMISSION_DENIED`.
#[derive(Clone)]
pub(crate) struct PeerChannel(pub(super) Channel);

type BoxError = Box<dyn Error + Send + Sync>;

impl Connector {
    pub(super) fn new(
        address: &str,
        method: AuthMethod,
        logged_errors: &Arc<Mutex<BTreeSet<String>>>,
    ) -> Self {
        Self { address: address.to_owned(), method, logged_errors: Arc::downgrade(logged_errors) }
    }

    async fn connect(self) -> Result<TokioIo<PeerStream>, BoxError> {
        let Self { address, method, logged_errors } = self;
        let mut stream = platform::connect(&address, CONNECT_TIMEOUT).await?;
        let transport = match method {
            AuthMethod::None => Transport::Plain(stream),
            AuthMethod::Secret(secret, legacy_peers) => {
                let handshake_done =
                    timeout(SECRET_HANDSHAKE_TIMEOUT, handshake::initiate(&mut *stream, &secret, &address))
                        .await;
                match handshake_done.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
                {
                    Ok(()) => legacy_peers.record_handshake(&address),
                    Err(error)
                        if error.is::<HandshakeError>() || !legacy_peers.may_skip_handshake(&address) =>
                    {
                        return Err(error);
                    }
                    Err(_) => stream = platform::connect(&address, CONNECT_TIMEOUT).await?,
                }
                Transport::Plain(stream)
            }
            AuthMethod::Tls(tls) => {
                let name = host_name(&address)?;
                match TlsConnector::from(tls.client()).connect(name, stream).await {
                    Ok(stream) => Transport::Tls(Box::new(stream.into())),
                    Err(error) => {
                        if let Some(logged_errors) = logged_errors.upgrade() {
                            log_handshake_error_once(
                                &logged_errors,
                                &format!("cannot connect to the peer at {address}"),
                                &error,
                            );
                        }
                        return Err(error.into());
                    }
                }
            }
        };
        Ok(TokioIo::new(PeerStream {
            transport,
            auth: ConnectionAuth::default(),
            auth_state: AuthState::Authenticated,
            unauthenticated_bytes: 0,
        }))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<PeerStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = MapErr<<Channel as Service<Request<Body>>>::Future, fn(transport::Error) -> BoxError>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context).map_err(map_handshake_error)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_err(map_handshake_error)
    }
}

fn map_handshake_error(error: transport::Error) -> BoxError {
    let mut source: Option<&(dyn Error + 'static)> = Some(&error);
    while let Some(error) = source {
        if let Some(failure) = error.downcast_ref::<HandshakeError>() {
            return Status::permission_denied(failure.to_string()).into();
        }
        source = error.source();
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_evicted_connection_closes_before_the_next_is_admitted() {
        let (mut unauthenticated, connected) = (UnauthenticatedConnections::default(), Arc::new(()));
        for number in 0..20 {
            if number == 4 {
                // Let the grace period of the first connections pass, so that they can be evicted
                // immediately.
                sleep(2 * EVICTION_GRACE).await;
            }
            let (expiry, connection) = (unauthenticated.add(4).await, Arc::clone(&connected));
            tokio::spawn(async move {
                expiry.await;
                drop(connection);
            });
            assert!(Arc::strong_count(&connected) <= 1 + 4, "{number}");
        }
    }
}

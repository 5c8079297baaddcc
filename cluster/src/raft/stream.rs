//! Connections between peers, with TLS or without.
//!
//! Job: [`accept`] takes them, [`Connector`] makes them. Invariants: where there is TLS nothing is spoken without it,
//! and where there is only a secret nothing to those who do not know it ([`proof`]); strangers, which have not made a
//! call yet that a peer may make, are bounded in number and time, so that whoever reaches the port can take neither the
//! descriptors that requests need nor the place of a peer. Neighbours: `peers` says who is authenticated, and speaks gRPC over
//! them, as `links` does.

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
    proof::{self, Unproven},
    unproven::UnprovenMembers,
};
use crate::{
    platform::{self, Listener, Socket},
    profile::Profile,
    secret::PeerSecret,
    tls::{PeerTls, certificate_is_for, host_name},
};

/// Timeout for the TCP handshake with a peer, which may be on another continent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the other end may take to prove that it knows the secret.
const PROVEN_WITHIN: Duration = Duration::from_millis(1500);

/// How long one may stay a stranger, with its TLS handshake. Peers connect when they have a call to make.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(3);

/// Bytes that are read of one: what a peer's first call takes, with its head, and little to work through.
const STRANGER_BYTES_MAX: usize = 64 << 10;

/// How long it may stay at the least: for a handshake and a call over a long way.
const STRANGER_GRACE: Duration = Duration::from_millis(250);

/// How long to wait when no connection can be accepted, most often for want of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Kinds of failed handshakes that are logged.
const KINDS_MAX: usize = 64;

/// A connection with a peer, or with a stranger who made it.
pub(crate) struct Stream {
    transport: Transport,
    shown: Shown,
    owner: Owner,
    /// Bytes that were read while it was a stranger's.
    taken: usize,
}

enum Owner {
    /// It was not authenticated yet, and can be until then.
    Stranger(End),
    /// It was a stranger for too long.
    Gone,
    Peer,
}

type End = Pin<Box<dyn Future<Output = ()> + Send>>;

enum Transport {
    Plain(Box<dyn Socket>),
    Tls(Box<TlsStream<Box<dyn Socket>>>),
}

/// The strangers that are connected, the longest first.
#[derive(Default)]
struct Strangers(VecDeque<(Instant, watch::Sender<()>)>);

/// What is known of who made it.
#[derive(Clone, Default)]
pub(crate) struct Shown {
    certificate: Option<Arc<CertificateDer<'static>>>,
    /// The address that it was found to be for.
    found: Arc<Mutex<Option<String>>>,
    let_in: Arc<LetIn>,
    /// Whether it proved itself before it said anything.
    pub(crate) proved: bool,
}

#[derive(Default)]
struct LetIn {
    is_let_in: AtomicBool,
    /// Whoever has read as much as it may until then.
    reader: AtomicWaker,
}

/// Takes connections for ever and hands them on once they are ready.
pub(crate) async fn accept(
    listener: Box<dyn Listener>,
    strangers_max: usize,
    tls: Option<Arc<PeerTls>>,
    profile: Arc<Profile>,
    ready: mpsc::Sender<Stream>,
) -> Infallible {
    let mut strangers = Strangers::default();
    let told = Arc::new(Mutex::new(BTreeSet::new()));
    let mut handshakes = JoinSet::new();
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a peer connection cannot be accepted");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (ready, told, profile) = (ready.clone(), told.clone(), profile.clone());
        let config = tls.as_ref().map(|tls| tls.server());
        let mut end = strangers.add(strangers_max).await;
        handshakes.spawn(async move {
            let begun = async {
                match config {
                    None => {
                        let mut stream = stream;
                        let configured = &profile.configured;
                        let secret = configured.secret.as_deref();
                        let proved = proof::respond(&mut *stream, secret, &configured.advertise).await?;
                        // Without a secret there is nothing to prove.
                        let proved = proved || secret.is_none();
                        Ok((Transport::Plain(stream), proved))
                    }
                    Some(config) => {
                        let stream = TlsAcceptor::from(config).accept(stream).await?;
                        Ok((Transport::Tls(Box::new(stream.into())), true))
                    }
                }
            };
            let begun: io::Result<(Transport, bool)> = tokio::select! {
                begun = begun => begun,
                () = &mut end => return,
            };
            match begun {
                Ok((transport, proved)) => {
                    // An error means that the server has ended.
                    let _ = ready.send(Stream::new(transport, proved, end)).await;
                }
                Err(error) => tell_once(&told, &format!("refused a peer at {}", peer.ip()), &error),
            }
        });
        while handshakes.try_join_next().is_some() {}
    }
}

/// Of one peer each kind of error is told once; some have the time in them.
fn tell_once(told: &Mutex<BTreeSet<String>>, what: &str, error: &io::Error) {
    let error = error.to_string();
    let kind = format!("{what}: {}", error.replace(|letter: char| letter.is_ascii_digit(), ""));
    let mut told = told.lock();
    if told.len() < KINDS_MAX && told.insert(kind) {
        tracing::warn!("{what}: {error}");
    }
}

// === impl Strangers ===

impl Strangers {
    /// Counts one more, and returns its end. If there are `max`, the longest there makes room.
    async fn add(&mut self, max: usize) -> End {
        if self.0.len() >= max {
            self.0.retain(|(_, stays)| !stays.is_closed());
        }
        if self.0.len() >= max
            && let Some((since, stays)) = self.0.pop_front()
        {
            sleep_until(since + STRANGER_GRACE).await;
            stays.send_replace(());
            // Its descriptor is free only once its task has run; else a flood would have twice its share.
            let _ = timeout(STRANGER_GRACE, stays.closed()).await;
        }
        let (stays, mut replaced) = watch::channel(());
        self.0.push_back((Instant::now(), stays));
        Box::pin(async move {
            // Either way it is time.
            let _ = timeout(STRANGER_TIMEOUT, replaced.changed()).await;
        })
    }
}

// === impl Shown ===

impl Shown {
    /// Its owner made a call that a peer may make.
    pub(crate) fn let_in(&self) {
        self.let_in.is_let_in.store(true, Ordering::Release);
        self.let_in.reader.wake();
    }

    /// Whether the certificate is for the host of `address`, by which its owner says to be reached.
    pub(crate) fn is_for(&self, address: &str) -> Result<(), String> {
        let mut found = self.found.lock();
        if found.as_deref() == Some(address) {
            return Ok(());
        }
        let certificate = self.certificate.as_ref().ok_or("there is no certificate")?;
        certificate_is_for(certificate, address)?;
        *found = Some(address.to_owned());
        Ok(())
    }
}

// === impl Stream ===

impl Stream {
    fn new(transport: Transport, proved: bool, end: End) -> Self {
        let certificate = match &transport {
            Transport::Plain(_) => None,
            Transport::Tls(stream) => stream.get_ref().1.peer_certificates().and_then(<[_]>::first),
        };
        let certificate = certificate.map(|certificate| Arc::new(certificate.clone().into_owned()));
        let shown = Shown { certificate, proved, ..Shown::default() };
        Self { transport, shown, owner: Owner::Stranger(end), taken: 0 }
    }

    /// The transport, unless its owner has been a stranger for too long. Asked both ways: one that takes no responses
    /// is not read from either.
    fn transport(&mut self, context: &mut Context<'_>) -> io::Result<&mut Transport> {
        if let Owner::Stranger(end) = &mut self.owner {
            if self.shown.let_in.is_let_in.load(Ordering::Acquire) {
                self.owner = Owner::Peer;
            } else if end.as_mut().poll(context).is_ready() {
                self.owner = Owner::Gone;
            }
        }
        match self.owner {
            Owner::Gone => Err(io::ErrorKind::TimedOut.into()),
            Owner::Stranger(_) | Owner::Peer => Ok(&mut self.transport),
        }
    }
}

impl Connected for Stream {
    type ConnectInfo = Shown;

    fn connect_info(&self) -> Shown {
        self.shown.clone()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.taken >= STRANGER_BYTES_MAX {
            this.shown.let_in.reader.register(context.waker());
        }
        this.transport(context)?;
        let is_strangers = !matches!(this.owner, Owner::Peer);
        if is_strangers && this.taken >= STRANGER_BYTES_MAX {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = match &mut this.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        };
        if is_strangers {
            this.taken += buffer.filled().len() - before;
        }
        read
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut().transport(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_write(context, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_write(context, buffer),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut().transport(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_flush(context),
            Transport::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut().transport(context)? {
            Transport::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Transport::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut().transport(context)? {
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

/// By what both ends of a connection know that it leads where it should.
#[derive(Clone)]
pub(super) enum Proof {
    /// The node has neither certificates nor a secret, so every peer is trusted.
    None,
    Tls(Arc<PeerTls>),
    /// Who cannot prove it may be a member of an older release.
    Secret(Arc<PeerSecret>, Arc<UnprovenMembers>),
}

/// Makes connections to one address whose other end proves itself.
#[derive(Clone)]
pub(super) struct Connector {
    address: String,
    proof: Proof,
    /// What failed before. Weak, for whoever has it has the channels too that use this.
    told: Weak<Mutex<BTreeSet<String>>>,
}

/// A channel on which a call fails as one that was refused if the other end did not prove itself.
#[derive(Clone)]
pub(crate) struct Way(pub(super) Channel);

type BoxError = Box<dyn Error + Send + Sync>;

// === impl Connector ===

impl Connector {
    pub(super) fn new(address: &str, proof: Proof, told: &Arc<Mutex<BTreeSet<String>>>) -> Self {
        Self { address: address.to_owned(), proof, told: Arc::downgrade(told) }
    }

    async fn connect(self) -> Result<TokioIo<Stream>, BoxError> {
        let Self { address, proof, told } = self;
        let mut stream = platform::connect(&address, CONNECT_TIMEOUT).await?;
        let transport = match proof {
            Proof::None => Transport::Plain(stream),
            Proof::Secret(secret, unproven) => {
                let proved = timeout(PROVEN_WITHIN, proof::call(&mut *stream, &secret, &address)).await;
                match proved.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into())) {
                    Ok(()) => unproven.note_proven(&address),
                    Err(error) if error.is::<Unproven>() || !unproven.allows(&address) => return Err(error),
                    Err(_) => stream = platform::connect(&address, CONNECT_TIMEOUT).await?,
                }
                Transport::Plain(stream)
            }
            Proof::Tls(tls) => {
                let name = host_name(&address)?;
                match TlsConnector::from(tls.client()).connect(name, stream).await {
                    Ok(stream) => Transport::Tls(Box::new(stream.into())),
                    Err(error) => {
                        if let Some(told) = told.upgrade() {
                            tell_once(&told, &format!("cannot connect to the peer at {address}"), &error);
                        }
                        return Err(error.into());
                    }
                }
            }
        };
        Ok(TokioIo::new(Stream { transport, shown: Shown::default(), owner: Owner::Peer, taken: 0 }))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}

// === impl Way ===

impl Service<Request<Body>> for Way {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = MapErr<<Channel as Service<Request<Body>>>::Future, fn(transport::Error) -> BoxError>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context).map_err(refused)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_err(refused)
    }
}

fn refused(error: transport::Error) -> BoxError {
    let mut source: Option<&(dyn Error + 'static)> = Some(&error);
    while let Some(error) = source {
        if let Some(unproven) = error.downcast_ref::<Unproven>() {
            return Status::permission_denied(unproven.to_string()).into();
        }
        source = error.source();
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stranger_has_left_before_another_one_takes_its_place() {
        let (mut strangers, connected) = (Strangers::default(), Arc::new(()));
        for number in 0..20 {
            if number == 4 {
                // Nobody has to be waited for any more.
                sleep(2 * STRANGER_GRACE).await;
            }
            let (end, connection) = (strangers.add(4).await, Arc::clone(&connected));
            tokio::spawn(async move {
                end.await;
                drop(connection);
            });
            assert!(Arc::strong_count(&connected) <= 1 + 4, "{number}");
        }
    }
}

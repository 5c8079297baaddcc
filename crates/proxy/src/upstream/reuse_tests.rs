//! A property test of `worker::reuse`: whatever happens on one connection, no other request receives its bytes.

use std::{
    io::{ErrorKind, Write},
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    rc::Rc,
    sync::{Arc, LazyLock},
    task::{Context, Poll, Waker},
};

use gogate_http::{
    framing::response::ResponsePart,
    net::{io::Io, tls::TlsStream},
    worker::buffers::Buffers,
};
use http::{HeaderMap, Method, Uri};
use proptest::{prelude::*, sample::Index};
use tokio::{net::TcpStream, sync::Semaphore, task::yield_now};
use tokio_rustls::rustls::{
    ClientConnection, ServerConfig, ServerConnection, crypto::aws_lc_rs, pki_types::PrivateKeyDer,
};

use crate::upstream::{
    body::RequestBody, connection::Connection, http1::Http1Connection, outgoing::OutgoingRequest,
    transport::Transport,
};

const UNSOLICITED_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nsurplus";
const CORRUPT_RECORD: &[u8] = b"\x17\x03\x03\x00\x14twenty corrupt bytes";

static TLS_SERVER_CONFIG: LazyLock<Arc<ServerConfig>> = LazyLock::new(|| {
    let certified = rcgen::generate_simple_self_signed(["app".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(vec![certified.cert.der().clone()], key).unwrap())
});

#[derive(Debug, Clone)]
enum Fault {
    None,
    /// A second response follows in the same TLS record.
    Surplus,
    /// The endpoint sends the start of an unsolicited second response, in a separate TLS record.
    PartialSurplus(Index),
    CorruptRecord,
    /// The endpoint closes the connection during or after the response.
    Close(Index),
    /// The client disconnects during the response.
    Cancel(Index),
}

#[derive(Debug, Clone)]
struct ResponseScenario {
    has_tls: bool,
    is_chunked: bool,
    length: usize,
    /// The offsets at which the response is split into separate socket writes.
    splits: Vec<Index>,
    fault: Fault,
}

/// The gateway's and the backend's ends of a test connection. It uses Unix sockets instead of TCP, so that
/// written bytes are readable immediately.
struct ConnectionPair {
    gateway: Connection,
    socket: UnixStream,
    tls: Option<ServerConnection>,
}

impl ConnectionPair {
    async fn open(has_tls: bool, buffers: &Rc<Buffers>) -> Self {
        let (own, mut socket) = UnixStream::pair().unwrap();
        own.set_nonblocking(true).and(socket.set_nonblocking(true)).unwrap();
        let tcp = TcpStream::from_std(OwnedFd::from(own).into()).unwrap();
        if !has_tls {
            return Self {
                gateway: Connection::Http1(Http1Connection::new(Io::Tcp(tcp), buffers)),
                socket,
                tls: None,
            };
        }
        let config = gogate_tls::for_service(false, None, None, &["http/1.1"]).unwrap();
        let client = ClientConnection::new(config, "app".try_into().unwrap()).unwrap();
        let (stream, turns) = (TlsStream::new(tcp, client.into()), Semaphore::new(1));
        let mut server = ServerConnection::new(TLS_SERVER_CONFIG.clone()).unwrap();
        let accept = async {
            while server.is_handshaking() {
                yield_now().await;
                if let Err(error) = server.complete_io(&mut socket) {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock);
                }
            }
        };
        tokio::join!(stream.handshake(&turns), accept).0.unwrap();
        let gateway = Connection::Http1(Http1Connection::new(Io::Tls(Box::new(stream)), buffers));
        Self { gateway, socket, tls: Some(server) }
    }

    fn encrypt_if_tls(&mut self, plaintext: &[u8]) -> Vec<u8> {
        let Some(tls) = &mut self.tls else { return plaintext.to_vec() };
        tls.writer().write_all(plaintext).unwrap();
        let mut records = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut records).unwrap();
        }
        records
    }

    /// Returns the bytes that the endpoint sends for `body`.
    fn response_wire_bytes(&mut self, exchange: &ResponseScenario, body: &str) -> Vec<u8> {
        let mut response = match exchange.is_chunked {
            true => format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
                body.len()
            ),
            false => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()),
        }
        .into_bytes();
        if matches!(exchange.fault, Fault::Surplus) {
            response.extend_from_slice(UNSOLICITED_RESPONSE);
        }
        let mut wire = self.encrypt_if_tls(&response);
        match exchange.fault {
            Fault::None | Fault::Surplus => {}
            Fault::PartialSurplus(end) => {
                let surplus = self.encrypt_if_tls(UNSOLICITED_RESPONSE);
                wire.extend_from_slice(&surplus[..=end.index(surplus.len())]);
            }
            Fault::CorruptRecord => wire.extend_from_slice(CORRUPT_RECORD),
            Fault::Close(end) => wire.truncate(end.index(wire.len() + 1)),
            Fault::Cancel(end) => wire.truncate(end.index(wire.len())),
        }
        wire
    }

    /// Sends one request, and returns the response body bytes that the client would receive.
    async fn fetch_response_body(
        &mut self,
        exchange: &ResponseScenario,
        body: &str,
        buffers: &Buffers,
    ) -> String {
        let (target, headers, transport) = (Uri::from_static("/"), HeaderMap::new(), Transport::default());
        let request = OutgoingRequest::new(
            Method::GET,
            &target,
            &headers,
            None,
            RequestBody::None,
            &buffers.scratch,
            &transport,
        );
        self.gateway.begin(&request);
        let wire = self.response_wire_bytes(exchange, body);
        let mut ends: Vec<_> = exchange.splits.iter().map(|split| split.index(wire.len() + 1)).collect();
        ends.sort_unstable();
        let (mut received, mut start, mut is_reading) = (Vec::new(), 0, true);
        for end in ends.into_iter().chain([wire.len()]) {
            self.socket.write_all(&wire[std::mem::replace(&mut start, end)..end]).unwrap();
            if end == wire.len() && matches!(exchange.fault, Fault::Close(_)) {
                self.socket.shutdown(Shutdown::Write).unwrap();
            }
            yield_now().await;
            while is_reading {
                match self.gateway.poll_part(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Ok(Some(ResponsePart::Body(frame)))) => {
                        received.extend(frame.into_data().unwrap_or_default());
                    }
                    Poll::Ready(Ok(Some(_))) => {}
                    Poll::Ready(Ok(None) | Err(_)) => is_reading = false,
                    Poll::Pending => break,
                }
            }
        }
        String::from_utf8_lossy(&received).into_owned()
    }
}

/// Sends the requests through shared buffers and reused connections, and asserts that each client receives
/// only its own response.
async fn assert_no_bytes_leak(read_max: usize, exchanges: Vec<ResponseScenario>) {
    let buffers = Rc::new(Buffers::with_read_max(read_max));
    let mut pool: [Option<ConnectionPair>; 2] = [None, None];
    for (letter, exchange) in ('a'..).zip(exchanges) {
        let idle = &mut pool[usize::from(exchange.has_tls)];
        let mut link = match idle.take() {
            Some(link) => link,
            None => ConnectionPair::open(exchange.has_tls, &buffers).await,
        };
        let body = letter.to_string().repeat(exchange.length);
        let received = link.fetch_response_body(&exchange, &body, &buffers).await;
        assert!(body.starts_with(&received), "client {letter} received foreign bytes: {received:.40}");
        let is_clean = matches!(exchange.fault, Fault::None);
        assert!(!is_clean || received == body, "client {letter} received {} bytes", received.len());
        assert_eq!(link.gateway.is_usable(), is_clean, "the connection's reuse after client {letter}");
        if is_clean {
            link.gateway.mark_idle();
            *idle = Some(link);
        }
    }
}

fn response_scenarios(length_max: usize) -> impl Strategy<Value = Vec<ResponseScenario>> {
    let fault = prop_oneof![
        3 => Just(Fault::None),
        2 => Just(Fault::Surplus),
        1 => any::<Index>().prop_map(Fault::PartialSurplus),
        1 => Just(Fault::CorruptRecord),
        1 => any::<Index>().prop_map(Fault::Close),
        1 => any::<Index>().prop_map(Fault::Cancel),
    ];
    let exchange =
        (any::<bool>(), any::<bool>(), 1..length_max, prop::collection::vec(any::<Index>(), 0..4), fault)
            .prop_map(|(has_tls, is_chunked, length, splits, fault)| ResponseScenario {
                has_tls,
                is_chunked,
                length,
                splits,
                fault,
            });
    prop::collection::vec(exchange, 1..8)
}

proptest! {
    /// The read sizes include very small ones, so that a response often ends exactly at a read boundary and
    /// surplus bytes stay unread.
    #[test]
    fn no_client_receives_bytes_of_another_exchange(
        (read_max, exchanges) in prop_oneof![(1..8_usize, response_scenarios(100)), (4_096..128_usize << 10, response_scenarios(40_000))],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        // Disable tokio's cooperative scheduling, which could make a read return `Pending` although bytes
        // have arrived.
        runtime.block_on(tokio::task::unconstrained(assert_no_bytes_leak(read_max, exchanges)));
    }
}

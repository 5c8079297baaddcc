//! The two ends of one request, which a test drives phase by phase. Dropping an end closes its connection.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::{RecvStream, SendStream, client::ResponseFuture, server::SendResponse};
use http::{HeaderMap, Request, Response};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// The first half of each body.
const HALF_BODY: &str = "half";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Get,
    Post,
    EventStream,
    WebSocket,
    Grpc,
}

/// The client's end. `_driver` owns the task of an HTTP/2 connection.
pub enum ClientEnd {
    Http1(TcpStream),
    Grpc {
        upload: SendStream<Bytes>,
        response: ResponseFuture,
        body: Option<RecvStream>,
        _driver: JoinSet<()>,
    },
}

pub enum ServiceEnd {
    Http1(TcpStream),
    Grpc {
        upload: RecvStream,
        respond: SendResponse<Bytes>,
        body: Option<SendStream<Bytes>>,
        _driver: JoinSet<()>,
    },
}

impl Kind {
    pub fn has_body(self) -> bool {
        matches!(self, Self::Post | Self::Grpc)
    }
}

/// Reads up to and including `end`. Returns `None` if the connection ends before that.
async fn read_through(stream: &mut TcpStream, end: &str) -> Option<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(stream.read_u8().await.ok()?.into());
    }
    Some(text)
}

impl ClientEnd {
    /// Sends the head of a request, and the first half of its body if it has one.
    pub async fn begin(kind: Kind, gateway: SocketAddr, path: &str, key: &str) -> Self {
        let mut stream = TcpStream::connect(gateway).await.unwrap();
        let (method, rest) = match kind {
            Kind::Get | Kind::EventStream => ("GET", "Connection: close\r\n\r\n"),
            Kind::Post => ("POST", "Connection: close\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"),
            Kind::WebSocket => ("GET", "Connection: close, upgrade\r\nUpgrade: websocket\r\n\r\n"),
            Kind::Grpc => {
                let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
                let request = Request::post(format!("http://app{path}"))
                    .header("content-type", "application/grpc")
                    .header("te", "trailers")
                    .header("x-api-key", key);
                let (response, mut upload) = sender.send_request(request.body(()).unwrap(), false).unwrap();
                upload.send_data(HALF_BODY.into(), false).unwrap();
                let _driver = JoinSet::from_iter([async { drop(connection.await) }]);
                return Self::Grpc { upload, response, body: None, _driver };
            }
        };
        let text = format!("{method} {path} HTTP/1.1\r\nHost: app\r\nX-API-Key: {key}\r\n{rest}");
        stream.write_all(text.as_bytes()).await.unwrap();
        Self::Http1(stream)
    }

    /// Sends the rest of the body. That fails harmlessly if the gateway has already responded.
    pub async fn finish_upload(&mut self) {
        match self {
            Self::Http1(stream) => drop(stream.write_all(b"4\r\nrest\r\n0\r\n\r\n").await),
            Self::Grpc { upload, .. } => drop(upload.send_data(HALF_BODY.into(), true)),
        }
    }

    pub async fn read_first_half(&mut self) {
        match self {
            Self::Http1(stream) => drop(read_through(stream, HALF_BODY).await.unwrap()),
            Self::Grpc { response, body, .. } => {
                drop(body.insert(response.await.unwrap().into_body()).data().await.unwrap());
            }
        }
    }

    /// Waits until the gateway has ended the request in any way.
    pub async fn read_to_end(self) {
        match self {
            Self::Http1(mut stream) => drop(stream.read_to_end(&mut Vec::new()).await),
            Self::Grpc { response, body, upload: _upload, _driver } => {
                let mut body = if let Some(body) = body { body } else { response.await.unwrap().into_body() };
                while let Some(Ok(_)) = body.data().await {}
            }
        }
    }
}

impl ServiceEnd {
    /// Waits for the head of a request, and also returns whether its path ends with `mark`.
    pub async fn accept(kind: Kind, listener: &TcpListener, mark: &str) -> (Self, bool) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if kind == Kind::Grpc {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                let (request, respond) = connection.accept().await.unwrap().unwrap();
                // The gateway must open another connection for the next request.
                connection.graceful_shutdown();
                let _driver =
                    JoinSet::from_iter([async move { while connection.accept().await.is_some() {} }]);
                let has_mark = request.uri().path().ends_with(mark);
                return (Self::Grpc { upload: request.into_body(), respond, body: None, _driver }, has_mark);
            }
            if let Some(head) = read_through(&mut stream, "\r\n\r\n").await {
                return (Self::Http1(stream), head.contains(&format!("{mark} ")));
            }
        }
    }

    pub async fn read_upload(&mut self) {
        match self {
            Self::Http1(stream) => drop(read_through(stream, "rest").await.unwrap()),
            Self::Grpc { upload, .. } => while upload.data().await.transpose().unwrap().is_some() {},
        }
    }

    /// Sends the head of a successful response, and the first half of its body.
    pub async fn begin_response(&mut self, kind: Kind) {
        match self {
            Self::Http1(stream) => {
                let head = if kind == Kind::WebSocket {
                    "101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
                } else if kind == Kind::EventStream {
                    "200 OK\r\nConnection: close\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n8"
                } else {
                    "200 OK\r\nConnection: close\r\nContent-Length: 8\r\n"
                };
                stream.write_all(format!("HTTP/1.1 {head}\r\n{HALF_BODY}").as_bytes()).await.unwrap();
            }
            Self::Grpc { respond, body, .. } => {
                let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                body.insert(respond.send_response(head, false).unwrap())
                    .send_data(HALF_BODY.into(), false)
                    .unwrap();
            }
        }
    }

    pub async fn finish_response(&mut self, kind: Kind) {
        match self {
            Self::Http1(stream) => {
                let end = if kind == Kind::EventStream { "rest\r\n0\r\n\r\n" } else { "rest" };
                stream.write_all(end.as_bytes()).await.unwrap();
                // The gateway may have closed the connection already.
                let _ = stream.shutdown().await;
            }
            Self::Grpc { body, .. } => {
                let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
                body.as_mut().unwrap().send_trailers(trailers).unwrap();
            }
        }
    }
}

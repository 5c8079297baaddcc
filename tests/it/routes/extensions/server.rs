//! A gRPC server that plays an extension. It frames its messages itself, so that it can also violate the protocol.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use gogate_proto::extensions::{
    HttpStatus,
    common::{HeaderValue, HeaderValueOption},
    ext_authz::{
        CheckRequest, CheckResponse, DeniedHttpResponse, OkHttpResponse, check_response::HttpResponse,
    },
    ext_proc::{
        BodyMutation, BodyResponse, CommonResponse, HeaderMutation, HeadersResponse, ImmediateResponse,
        ProcessingRequest, ProcessingResponse, StreamedBodyResponse, TrailersResponse,
        body_mutation::Mutation, processing_request::Request, processing_response::Response,
    },
};
use http::HeaderMap;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::sync::mpsc;

/// One thing that the extension sends.
pub enum Answer {
    Bytes(Bytes),
    /// Ends the call with this gRPC status.
    End(u16),
}

type Handler = dyn Fn(Bytes) -> Vec<Answer> + Send + Sync;

/// Starts an authorization service. A call stays open unless `decide` ends it.
pub fn start_authorizer(decide: impl Fn(CheckRequest) -> Vec<Answer> + Send + Sync + 'static) -> SocketAddr {
    start(Arc::new(move |message| decide(CheckRequest::decode(message).unwrap())))
}

pub fn start_processor(
    process: impl Fn(ProcessingRequest) -> Vec<Answer> + Send + Sync + 'static,
) -> SocketAddr {
    start(Arc::new(move |message| process(ProcessingRequest::decode(message).unwrap())))
}

fn start(handler: Arc<Handler>) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let handler = Arc::clone(&handler);
            let service = service_fn(move |request: http::Request<Incoming>| {
                let (sender, mut receiver) = mpsc::channel(1);
                let is_stream = request.uri().path().ends_with("/Process");
                tokio::spawn(answer_messages(request.into_body(), is_stream, Arc::clone(&handler), sender));
                let frames = futures_util::stream::poll_fn(move |cx| receiver.poll_recv(cx));
                std::future::ready(
                    http::Response::builder()
                        .header("content-type", "application/grpc")
                        .body(StreamBody::new(frames)),
                )
            });
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service),
            );
        }
    };
    std::thread::spawn(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(serve);
    });
    address
}

/// Starts an authorization service that ends each call with `status` in its response head, as gRPC libraries do before any message.
pub fn start_failing_authorizer(status: u16) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(move |request: http::Request<Incoming>| async move {
                drop(request.into_body().collect().await);
                http::Response::builder()
                    .header("content-type", "application/grpc")
                    .header("grpc-status", status)
                    .body(Empty::<Bytes>::new())
            });
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service),
            );
        }
    };
    std::thread::spawn(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(serve);
    });
    address
}

async fn answer_messages(
    mut body: Incoming,
    is_stream: bool,
    handler: Arc<Handler>,
    sender: mpsc::Sender<Result<Frame<Bytes>, Infallible>>,
) {
    let status =
        |code: u16| Frame::trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())]));
    let mut input = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        input.extend_from_slice(&frame.into_data().unwrap_or_default());
        while let Some(length) = input
            .get(1..5)
            .map(|mut length| 5 + length.get_u32() as usize)
            .filter(|length| *length <= input.len())
        {
            for answer in handler(input.split_to(length).freeze().slice(5..)) {
                match answer {
                    Answer::Bytes(bytes) => drop(sender.send(Ok(Frame::data(bytes))).await),
                    Answer::End(code) => return drop(sender.send(Ok(status(code))).await),
                }
            }
        }
    }
    if is_stream {
        drop(sender.send(Ok(status(0))).await);
    } else {
        sender.closed().await;
    }
}

pub fn message(message: &impl Message) -> Answer {
    let length = (message.encoded_len() as u32).to_be_bytes();
    Answer::Bytes([&[0], &length[..], &message.encode_to_vec()].concat().into())
}

pub fn headers(lines: &[(&str, &str)]) -> Vec<HeaderValueOption> {
    let option = |(name, value): &(&str, &str)| HeaderValueOption {
        header: Some(HeaderValue { key: (*name).into(), value: (*value).into(), ..HeaderValue::default() }),
        ..HeaderValueOption::default()
    };
    lines.iter().map(option).collect()
}

// === ext_authz ===

pub fn allow(changes: OkHttpResponse) -> Vec<Answer> {
    vec![
        message(&CheckResponse {
            http_response: Some(HttpResponse::OkResponse(changes)),
            ..CheckResponse::default()
        }),
        Answer::End(0),
    ]
}

pub fn allow_with_headers(lines: &[(&str, &str)]) -> Vec<Answer> {
    allow(OkHttpResponse { headers: headers(lines), ..OkHttpResponse::default() })
}

/// Returns a denial, and leaves the call open.
pub fn denial(code: i32, lines: &[(&str, &str)], body: &str) -> Answer {
    let denied =
        DeniedHttpResponse { status: Some(HttpStatus { code }), headers: headers(lines), body: body.into() };
    let mut response = CheckResponse {
        http_response: Some(HttpResponse::DeniedResponse(denied)),
        ..CheckResponse::default()
    };
    response.status.get_or_insert_default().code = 7;
    message(&response)
}

// === ext_proc ===

/// Answers `request` with the changes in `common`.
pub fn proceed(request: &ProcessingRequest, common: CommonResponse) -> Answer {
    message(&answer_to(request, common))
}

pub fn answer_to(request: &ProcessingRequest, common: CommonResponse) -> ProcessingResponse {
    let trailers = TrailersResponse { header_mutation: common.header_mutation.clone() };
    let response = Some(common);
    let response = match request.request.as_ref().unwrap() {
        Request::RequestHeaders(_) => Response::RequestHeaders(HeadersResponse { response }),
        Request::ResponseHeaders(_) => Response::ResponseHeaders(HeadersResponse { response }),
        Request::RequestBody(_) => Response::RequestBody(BodyResponse { response }),
        Request::ResponseBody(_) => Response::ResponseBody(BodyResponse { response }),
        Request::RequestTrailers(_) => Response::RequestTrailers(trailers),
        Request::ResponseTrailers(_) => Response::ResponseTrailers(trailers),
    };
    ProcessingResponse { response: Some(response), ..ProcessingResponse::default() }
}

pub fn setting(lines: &[(&str, &str)]) -> CommonResponse {
    let mutation = HeaderMutation { set_headers: headers(lines), remove_headers: Vec::new() };
    CommonResponse { header_mutation: Some(mutation), ..CommonResponse::default() }
}

pub fn with_body(body: impl Into<Bytes>) -> CommonResponse {
    with_mutation(Mutation::Body(body.into()))
}

/// Returns a chunk in the `full_duplex` mode.
pub fn with_chunk(body: impl Into<Bytes>, end_of_stream: bool) -> CommonResponse {
    with_mutation(Mutation::StreamedResponse(StreamedBodyResponse { body: body.into(), end_of_stream }))
}

pub fn with_mutation(mutation: Mutation) -> CommonResponse {
    CommonResponse {
        body_mutation: Some(BodyMutation { mutation: Some(mutation) }),
        ..CommonResponse::default()
    }
}

pub fn immediately(code: i32, body: &'static str) -> Answer {
    let immediate = ImmediateResponse {
        status: Some(HttpStatus { code }),
        body: body.into(),
        ..ImmediateResponse::default()
    };
    message(&ProcessingResponse {
        response: Some(Response::ImmediateResponse(immediate)),
        ..ProcessingResponse::default()
    })
}

/// Returns the chunk in a message, and whether it is the last.
pub fn chunk_of(request: &ProcessingRequest) -> Option<(&Bytes, bool)> {
    match request.request.as_ref()? {
        Request::RequestBody(chunk) | Request::ResponseBody(chunk) => {
            Some((&chunk.body, chunk.end_of_stream))
        }
        _ => None,
    }
}

/// Returns a header or a trailer in a message.
pub fn header_of(request: &ProcessingRequest, name: &str) -> Option<String> {
    let map = match request.request.as_ref()? {
        Request::RequestHeaders(head) | Request::ResponseHeaders(head) => &head.headers,
        Request::RequestTrailers(end) | Request::ResponseTrailers(end) => &end.trailers,
        Request::RequestBody(_) | Request::ResponseBody(_) => return None,
    };
    let header = map.as_ref()?.headers.iter().find(|header| header.key == name)?;
    Some(String::from_utf8_lossy(&header.raw_value).into_owned())
}

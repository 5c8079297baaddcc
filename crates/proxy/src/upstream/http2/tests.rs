//! Tests HTTP/2 connections to endpoints.

use std::io::Read;

use gogate_http::framing::http2::frame::PREFACE;
use h2::server::SendResponse;
use http::Response;
use http_body::Frame;
use tokio::{
    net::{TcpListener, TcpStream},
    task::{LocalSet, spawn_local},
};

use super::*;

/// Connects to an endpoint that answers every request with `respond`, and keeps the returned stream open.
async fn connect(respond: impl Fn(SendResponse<Bytes>) -> SendStream<Bytes> + 'static) -> Rc<Http2Session> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    spawn_local(async move {
        let mut endpoint = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let mut streams = Vec::new();
        while let Some(Ok((_request, responder))) = endpoint.accept().await {
            streams.push(respond(responder));
        }
    });
    Http2Session::open(Io::Tcp(tcp), || ()).await.unwrap()
}

/// Sends a request, and reads the head of its response.
async fn request(session: &Rc<Http2Session>, method: Method) -> Http2Stream {
    let mut stream = session.reserve_stream();
    let request = Request::builder().method(method).uri("http://app/").body(()).unwrap();
    stream.begin(&request, RequestBody::None, false);
    let head = poll_fn(|cx| stream.poll_part(cx)).await;
    assert!(matches!(head, Ok(Some(ResponsePart::Head(_)))));
    stream
}

async fn read_frames(mut stream: Http2Stream) -> Vec<Frame<Bytes>> {
    let mut frames = Vec::new();
    while let Some(ResponsePart::Body(frame)) = poll_fn(|cx| stream.poll_part(cx)).await.unwrap() {
        frames.push(frame);
    }
    frames
}

/// Returns the bytes that a request has reserved while it forwards the first `sent_bytes` of the body, and while it waits for more.
async fn reserved_bytes(method: Method, length: Option<u64>, sent_bytes: usize) -> [usize; 2] {
    let session = connect(move |mut responder| {
        let mut head = Response::new(());
        head.headers_mut().extend(length.map(|length| (header::CONTENT_LENGTH, length.into())));
        let mut body = responder.send_response(head, false).unwrap();
        if sent_bytes > 0 {
            body.send_data(vec![0; sent_bytes].into(), false).unwrap();
        }
        body
    });
    let mut stream = request(&session.await, method).await;
    if sent_bytes > 0 {
        poll_fn(|cx| stream.poll_part(cx)).await.unwrap();
    }
    let forwarding = stream.memory.bytes();
    let _ = stream.poll_part(&mut Context::from_waker(Waker::noop()));
    [forwarding, stream.memory.bytes()]
}

/// Returns whether a client's output, which begins with the preface, includes a HEADERS frame.
fn has_headers_frame(output: &[u8]) -> bool {
    let mut rest = output.get(PREFACE.len()..).unwrap_or_default();
    while let [_, high, low, kind, ..] = *rest {
        if kind == 1 {
            return true;
        }
        rest = rest.get(9 + usize::from(u16::from_be_bytes([high, low]))..).unwrap_or_default();
    }
    false
}

#[tokio::test]
async fn a_small_body_is_written_together_with_its_head() {
    let test = async {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut endpoint, _) = listener.accept().unwrap();
        endpoint.set_nonblocking(true).unwrap();
        let mut stream = Http2Session::open(Io::Tcp(tcp), || ()).await.unwrap().reserve_stream();
        let request = Request::post("http://app/").body(()).unwrap();
        stream.begin(&request, RequestBody::Whole("message".into()), false);
        spawn_local(poll_fn(move |cx| stream.poll_part(cx).map(drop)));
        // This task reads between any two polls of the connection, so that two writes cannot look like one.
        let mut output = Vec::new();
        let read_head = spawn_local(poll_fn(move |cx| {
            let _would_block = endpoint.read_to_end(&mut output);
            cx.waker().wake_by_ref();
            if has_headers_frame(&output) { Poll::Ready(output.clone()) } else { Poll::Pending }
        }));
        assert!(read_head.await.unwrap().ends_with(b"message"));
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn small_frames_that_wait_for_a_client_are_merged_in_order() {
    let sizes = [vec![1; 2_000], vec![10_000], vec![5; 2_000]].concat();
    let chunks: Vec<_> = sizes.iter().enumerate().map(|(number, size)| vec![number as u8; *size]).collect();
    let expected = chunks.concat();
    let test = async {
        let session = connect(move |mut responder| {
            let mut body = responder.send_response(Response::new(()), false).unwrap();
            for chunk in &chunks {
                body.send_data(chunk.clone().into(), false).unwrap();
            }
            body.send_trailers(HeaderMap::from_iter([(header::AGE, 1.into())])).unwrap();
            body
        })
        .await;
        let paused = request(&session, Method::GET).await;
        // Read two more responses, so that all frames of the paused response have arrived and have been merged.
        for _ in 0..2 {
            read_frames(request(&session, Method::GET).await).await;
        }
        let frames = read_frames(paused).await;
        assert!(frames.len() < 10, "{} frames", frames.len());
        assert!(frames.iter().filter_map(Frame::data_ref).flatten().eq(&expected));
        assert!(frames.last().unwrap().is_trailers());
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn a_response_is_reserved_while_it_waits_for_the_client_but_not_for_the_endpoint() {
    let test = async {
        let window = with_read_buffer_overhead(stream_window_bytes() as usize);
        assert_eq!(reserved_bytes(Method::GET, Some(1 << 30), 0).await, [window, 0]);
        assert_eq!(reserved_bytes(Method::GET, Some(1 << 30), 16_000).await, [window, 0]);
        assert_eq!(reserved_bytes(Method::GET, None, 2_000).await, [window, 0]);
        assert_eq!(reserved_bytes(Method::GET, Some(100), 0).await, [0, 0]);
        assert_eq!(reserved_bytes(Method::GET, None, 0).await, [0, 0]);
        assert_eq!(reserved_bytes(Method::HEAD, Some(1 << 30), 0).await, [0, 0]);
    };
    LocalSet::new().run_until(test).await;
}

//! Tests that drive a `Session` with a simulated client.

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use http::{HeaderMap, StatusCode};

use super::{
    credit,
    frame::{
        self, ACK, Code, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, RST_STREAM, SETTINGS,
        WINDOW_UPDATE,
    },
    request_body::{INITIAL_WINDOW, WINDOW_MAX},
    session::{Session, StreamResetError},
};

/// The HPACK block of `POST /` with the authority `a`.
const POST_HEADER_BLOCK: &[u8] = b"\x83\x86\x84\x01\x01a";

/// A frame's type, flags, stream id and payload.
type Frame = (u8, u8, u32, Vec<u8>);

/// A session and a simulated client that respects flow control.
struct TestConnection {
    session: Session,
    now: Instant,
    /// The client's send windows by stream id. Id 0 is the connection window.
    windows: BTreeMap<u32, i64>,
    initial: i64,
}

fn encode_frame(kind: u8, flags: u8, id: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::write(&mut bytes, kind, flags, id, payload);
    bytes
}

fn read_u32(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes[..4].try_into().unwrap())
}

fn encode_initial_window_setting(window: u32) -> Vec<u8> {
    [&frame::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &window.to_be_bytes()].concat()
}

fn noop_context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

impl TestConnection {
    fn new(streams: u32) -> Self {
        let now = Instant::now();
        let mut session = Session::new(Arc::new(Limits { streams, ..Limits::default() }), now);
        session.receive(&[frame::PREFACE, &encode_frame(SETTINGS, 0, 0, &[])].concat(), now).unwrap();
        let initial = frame::DEFAULT_WINDOW_BYTES.into();
        let mut pair = Self { session, now, windows: BTreeMap::from([(0, initial)]), initial };
        pair.read_frames();
        pair
    }

    fn send_frame(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) -> Result<(), Code> {
        self.session.receive(&encode_frame(kind, flags, id, payload), self.now)
    }

    fn open_stream(&mut self, id: u32, flags: u8) {
        self.send_frame(HEADERS, END_HEADERS | flags, id, POST_HEADER_BLOCK).unwrap();
        self.windows.insert(id, self.initial);
        assert_eq!(self.session.next_request().map(|request| request.id), Some(id));
    }

    /// Starts a response whose body is `bytes` long.
    fn respond(&mut self, id: u32, bytes: usize) {
        self.session.send_fields(id, Some(StatusCode::OK), &HeaderMap::new(), false).unwrap();
        self.session.send_data(id, vec![0; bytes].into(), true).unwrap();
    }

    /// Reads the server's pending frames, and updates the simulated client's flow-control windows from them.
    fn read_frames(&mut self) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let bytes @ [_, ..] = self.session.unsent() {
            let length = frame::total_frame_length(bytes).unwrap();
            let (kind, flags, id, payload) = (
                bytes[3],
                bytes[4],
                read_u32(&bytes[5..]),
                bytes[frame::FRAME_HEADER_BYTES..length].to_vec(),
            );
            self.session.mark_bytes_sent(length, self.now);
            if kind == WINDOW_UPDATE {
                assert!(read_u32(&payload) > 0);
                *self.windows.entry(id).or_default() += i64::from(read_u32(&payload));
            } else if kind == SETTINGS && flags != ACK {
                let setting =
                    payload.chunks(6).find(|setting| setting[1] == frame::INITIAL_WINDOW_SIZE as u8);
                let window = i64::from(read_u32(&setting.unwrap()[2..]));
                assert_eq!(
                    self.initial,
                    i64::from(frame::DEFAULT_WINDOW_BYTES),
                    "only the handshake sets the initial window"
                );
                self.initial = window;
                let _ = self.send_frame(SETTINGS, ACK, 0, &[]);
            }
            frames.push((kind, flags, id, payload));
        }
        self.session.release_unused_buffers();
        frames
    }

    /// Returns the stream id and length of each pending DATA frame.
    fn read_data_frames(&mut self) -> Vec<(u32, usize)> {
        self.read_frames()
            .into_iter()
            .filter(|frame| frame.0 == DATA)
            .map(|(_, _, id, payload)| (id, payload.len()))
            .collect()
    }

    /// Sends up to `bytes` bytes, as the windows allow, and returns the number sent.
    fn upload_within_window(&mut self, id: u32, bytes: usize) -> usize {
        self.read_frames();
        let bytes = bytes.min(self.windows[&0].min(self.windows[&id]).max(0) as usize);
        vec![0; bytes]
            .chunks(frame::PAYLOAD_BYTES_MAX)
            .for_each(|piece| self.send_frame(DATA, 0, id, piece).unwrap());
        for window in [0, id] {
            *self.windows.get_mut(&window).unwrap() -= bytes as i64;
        }
        bytes
    }

    /// Consumes the buffered request body and returns its length.
    fn consume_request_body(&mut self, id: u32) -> usize {
        let mut bytes = 0;
        while let Poll::Ready(Ok(Some(frame))) = self.session.poll_body(id, &noop_context()) {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        bytes
    }
}

#[test]
fn responses_are_sent_round_robin_within_the_windows() {
    let mut pair = TestConnection::new(10);
    pair.send_frame(SETTINGS, 0, 0, &encode_initial_window_setting(0)).unwrap();
    for id in [1, 3, 5] {
        pair.open_stream(id, END_STREAM);
        pair.respond(id, 40_000);
    }
    assert_eq!(pair.read_data_frames(), []);
    for (id, increment) in [(1, 40_000_u32), (3, 100), (5, 40_000)] {
        pair.send_frame(WINDOW_UPDATE, 0, id, &increment.to_be_bytes()).unwrap();
    }
    assert_eq!(pair.read_data_frames(), [(1, 16_384), (3, 100), (5, 16_384), (1, 16_384), (5, 16_283)]);
    pair.send_frame(WINDOW_UPDATE, 0, 0, &100_000_u32.to_be_bytes()).unwrap();
    assert_eq!(pair.read_data_frames(), [(1, 7_232), (5, 7_333)]);
    assert_eq!(
        [1, 3, 5].map(|id| pair.session.watch_unsent_bytes(id, &noop_context())),
        [Ok(0), Ok(39_900), Ok(0)]
    );
    pair.send_frame(SETTINGS, 0, 0, &encode_initial_window_setting(50)).unwrap();
    assert_eq!(pair.read_data_frames(), [(3, 50)]);
}

#[test]
fn unread_request_bodies_do_not_block_other_streams() {
    let mut pair = TestConnection::new(4);
    for id in [1, 3, 5] {
        pair.open_stream(id, 0);
        assert_eq!(pair.upload_within_window(id, 1 << 20), INITIAL_WINDOW as usize);
    }
    for id in (7..100).step_by(2) {
        pair.open_stream(id, 0);
        for _ in 0..5 {
            let sent = pair.upload_within_window(id, 1 << 20);
            assert!(sent > 0 && pair.consume_request_body(id) == sent, "{id}: {sent}");
        }
        pair.upload_within_window(id, 30_000);
        pair.session.finish(id);
    }
}

#[test]
fn uploads_that_stall_with_large_windows_block_no_other_upload() {
    let mut pair = TestConnection::new(128);
    for id in (1..20).step_by(2) {
        pair.open_stream(id, 0);
        for _ in 0..2 {
            pair.upload_within_window(id, usize::MAX);
            pair.consume_request_body(id);
        }
        assert!(pair.upload_within_window(id, usize::MAX) > WINDOW_MAX as usize / 2);
    }
    pair.open_stream(21, 0);
    assert_eq!(
        pair.upload_within_window(21, usize::MAX),
        INITIAL_WINDOW as usize,
        "a new stream does not inherit a window"
    );
}

#[test]
fn the_connection_window_is_renewed_for_uploads_that_exceed_it() {
    let mut pair = TestConnection::new(1);
    for _ in 0..3 * (frame::U31_MAX >> 14) {
        pair.session.renew_connection_window(1 << 14);
        *pair.windows.get_mut(&0).unwrap() -= 1 << 14;
        pair.read_frames();
        assert!((1 << 30..=frame::U31_MAX.into()).contains(&pair.windows[&0]));
    }
}

#[test]
fn an_invalid_header_fails_only_its_request_and_keeps_the_table_intact() {
    let mut pair = TestConnection::new(10);
    // The first two requests add invalid headers to the HPACK table. The third refers to the first header by
    // index, and the fourth reuses only its name.
    let fields: [&[u8]; 4] = [b"\x40\x03x-a\x02a\x1b", b"\x40\x03X-B\x01b", b"\xbf", b"\x0f\x30\x02ok"];
    let heads = [1, 3, 5, 7].into_iter().zip(fields).map(|(id, field)| {
        pair.send_frame(HEADERS, END_HEADERS | END_STREAM, id, &[POST_HEADER_BLOCK, field].concat()).unwrap();
        let head = pair.session.next_request().unwrap().head;
        head.map(|head| head.parts.headers["x-a"].clone())
            .map_err(|error| error.report_info().status.as_u16())
    });
    assert_eq!(heads.collect::<Vec<_>>(), [Err(400), Err(400), Err(400), Ok("ok".parse().unwrap())]);
}

#[test]
fn broken_frames_are_reported_with_their_own_error_codes() {
    for (kind, flags, id, payload, expected) in [
        (HEADERS, END_HEADERS, 3, &b"\x80"[..], Code::Compression),
        (HEADERS, END_HEADERS | 0x20, 3, b"\0\0\0", Code::FrameSize),
        (PING, 0, 0, &[0; 7], Code::FrameSize),
        (PING, 0, 1, &[0; 8], Code::Protocol),
        (RST_STREAM, 0, 1, &[0; 3], Code::FrameSize),
        (SETTINGS, ACK, 0, &[0; 6], Code::FrameSize),
        (SETTINGS, 0, 0, &encode_initial_window_setting(1 << 31), Code::FlowControl),
        (WINDOW_UPDATE, 0, 0, &[0; 5], Code::FrameSize),
        (WINDOW_UPDATE, 0, 0, &[0; 4], Code::Protocol),
    ] {
        let mut pair = TestConnection::new(10);
        pair.open_stream(1, 0);
        assert_eq!(pair.send_frame(kind, flags, id, payload), Err(expected), "{kind} {payload:?}");
    }
}

#[test]
fn an_error_of_one_stream_resets_only_that_stream() {
    for (kind, payload, code) in
        [(DATA, &b"late"[..], Code::StreamClosed), (WINDOW_UPDATE, &[0; 4], Code::Protocol)]
    {
        let mut pair = TestConnection::new(10);
        pair.open_stream(1, END_STREAM);
        pair.send_frame(kind, 0, 1, payload).unwrap();
        assert_eq!(pair.read_frames(), [(RST_STREAM, 0, 1, vec![0, 0, 0, code as u8])]);
    }
}

#[test]
fn only_response_data_counts_as_progress_for_a_stream_that_waits_for_its_turn() {
    let (mut pair, minute) = (TestConnection::new(10), Duration::from_secs(60));
    let start = pair.now;
    for id in [1, 3] {
        pair.open_stream(id, END_STREAM);
        pair.respond(id, 1 << 20);
    }
    pair.now += minute;
    pair.read_frames();
    assert_eq!(pair.session.send_queue_progressed_at(1), None, "its own window is closed");
    assert_eq!(pair.session.send_queue_progressed_at(3), Some(start + minute));
    pair.now += minute;
    pair.send_frame(PING, 0, 0, &[0; 8]).unwrap();
    pair.read_frames();
    assert_eq!(pair.session.send_queue_progressed_at(3), Some(start + minute));
}

#[test]
fn exceeding_a_window_is_a_flow_control_error() {
    let mut pair = TestConnection::new(2);
    pair.open_stream(1, 0);
    pair.upload_within_window(1, 1 << 20);
    assert_eq!(pair.send_frame(DATA, 0, 1, b"x"), Err(Code::FlowControl));
}

#[test]
fn data_in_flight_on_a_reset_stream_is_not_a_flood() {
    let mut pair = TestConnection::new(128);
    for id in [3, 5] {
        pair.open_stream(id, 0);
        for _ in 0..2 {
            pair.upload_within_window(id, usize::MAX);
            pair.consume_request_body(id);
        }
        if id == 3 {
            pair.session.reset(id, Code::Internal);
        }
        pair.session.finish(id);
        assert!(pair.upload_within_window(id, usize::MAX) > WINDOW_MAX as usize / 2);
    }
}

#[test]
fn data_before_a_reset_is_delivered_as_an_incomplete_body() {
    let mut pair = TestConnection::new(1);
    pair.open_stream(1, 0);
    pair.send_frame(DATA, END_STREAM, 1, b"bye").unwrap();
    pair.send_frame(RST_STREAM, 0, 1, &[0; 4]).unwrap();
    assert_eq!((pair.consume_request_body(1), pair.session.is_read(1)), (3, false));
    assert!(matches!(pair.session.poll_body(1, &noop_context()), Poll::Ready(Err(StreamResetError))));
}

#[test]
fn a_stream_holds_its_concurrency_slot_until_it_closes() {
    let mut pair = TestConnection::new(1);
    pair.open_stream(1, END_STREAM);
    pair.send_frame(HEADERS, END_HEADERS, 3, POST_HEADER_BLOCK).unwrap();
    pair.send_frame(DATA, 0, 3, b"on its way").unwrap();
    pair.send_frame(HEADERS, END_HEADERS | END_STREAM, 3, b"").unwrap();
    assert_eq!(pair.read_frames(), [(RST_STREAM, 0, 3, vec![0, 0, 0, Code::RefusedStream as u8])]);
    pair.respond(1, 5);
    pair.open_stream(5, 0);
    pair.send_frame(RST_STREAM, 0, 5, &[0; 4]).unwrap();
    assert_eq!(pair.session.watch_unsent_bytes(5, &noop_context()), Err(StreamResetError));
    pair.open_stream(7, 0);
    pair.respond(7, 0);
    pair.read_frames();
    [1, 5, 7].into_iter().for_each(|id| pair.session.finish(id));
    assert_eq!(
        pair.read_frames(),
        [(RST_STREAM, 0, 7, vec![0; 4])],
        "only the stream that is still uploading is reset"
    );
}

#[test]
fn an_immediately_reset_request_is_counted_but_not_dispatched() {
    let mut pair = TestConnection::new(2);
    for id in (1..20).step_by(2) {
        pair.send_frame(HEADERS, END_HEADERS | END_STREAM, id, POST_HEADER_BLOCK).unwrap();
        pair.send_frame(RST_STREAM, 0, id, &[0; 4]).unwrap();
    }
    assert!(pair.session.next_request().is_none());
    assert_eq!((pair.session.take_early_resets().without_deadline, pair.read_frames()), (10, vec![]));
}

#[test]
fn graceful_shutdown_accepts_requests_in_flight() {
    let mut pair = TestConnection::new(10);
    pair.session.close();
    let [(GOAWAY, _, _, first), (PING, _, _, ping)] = &pair.read_frames()[..] else {
        panic!("expected exactly GOAWAY and PING")
    };
    assert_eq!(read_u32(first), frame::U31_MAX);
    pair.open_stream(1, END_STREAM);
    pair.send_frame(PING, ACK, 0, ping).unwrap();
    pair.send_frame(HEADERS, END_HEADERS | END_STREAM, 3, POST_HEADER_BLOCK).unwrap();
    assert!(pair.session.next_request().is_none());
    assert_eq!(pair.read_frames()[0], (GOAWAY, 0, 0, vec![0, 0, 0, 1, 0, 0, 0, 0]));
    pair.respond(1, 5);
    pair.session.finish(1);
    assert!(!pair.session.is_over(), "the response is not sent yet");
    assert_eq!(pair.read_data_frames(), [(1, 5)]);
    assert!(pair.session.is_over());
}

#[test]
fn flood_detection_limits_the_rate_and_not_the_total() {
    let mut pair = TestConnection::new(10);
    let start = pair.now;
    for (periods, expected) in [(1, Ok(())), (2, Ok(())), (3, Ok(())), (3, Err(Code::EnhanceYourCalm))] {
        pair.now = start + credit::CREDIT_REFILL_PERIOD * periods;
        let sent = (0..credit::BASE_CREDIT_BYTES_PER_PERIOD / 4096)
            .try_for_each(|_| pair.send_frame(0xbb, 0, 0, &[0; 4096 - frame::FRAME_HEADER_BYTES]));
        assert_eq!(sent, expected, "{periods}");
    }
}

#[test]
fn early_hints_do_not_accumulate_for_a_client_that_does_not_read() {
    let mut pair = TestConnection::new(1);
    pair.open_stream(1, END_STREAM);
    for _ in 0..50_000 {
        pair.session.send_fields(1, Some(StatusCode::EARLY_HINTS), &HeaderMap::new(), false).unwrap();
    }
    pair.respond(1, 5);
    assert!(pair.session.unsent().len() < 200 << 10);
    assert_eq!(pair.read_data_frames(), [(1, 5)]);
}

#[test]
fn input_pauses_while_the_client_does_not_read() {
    let mut pair = TestConnection::new(10);
    while pair.session.can_accept_input() {
        pair.send_frame(PING, 0, 0, &[0; 8]).unwrap();
    }
    assert!(pair.read_frames().len() < 10_000);
    assert!(pair.session.can_accept_input());
}

#[test]
fn no_input_panics_or_depends_on_read_boundaries() {
    bolero::check!().for_each(|input: &[u8]| {
        // Turn the fuzz input into frames. Use only a few frame types and stream ids, so that several frames
        // hit the same stream.
        let mut bytes = Vec::new();
        for piece in input.split(|byte| *byte == 0xff) {
            let [kind, flags, id, payload @ ..] = piece else { continue };
            let payload = &payload[..payload.len().min(100)];
            let payload = if kind % 11 == HEADERS && *id < 200 {
                [POST_HEADER_BLOCK, payload].concat()
            } else {
                payload.to_vec()
            };
            frame::write(&mut bytes, kind % 11, *flags, u32::from(id % 6), &payload);
        }
        let [whole, cut] = [bytes.len().max(1), 1].map(|length| {
            let mut pair = TestConnection::new(2);
            let received = bytes.chunks(length).try_for_each(|piece| pair.session.receive(piece, pair.now));
            let requests: Vec<_> = std::iter::from_fn(|| pair.session.next_request()).collect();
            (received, format!("{requests:?}"), pair.read_frames())
        });
        assert_eq!(whole, cut);
    });
}

#[test]
fn no_input_leaks_a_stream_slot_or_window_bytes() {
    const STREAMS: u32 = 4;
    bolero::check!().for_each(|input: &[u8]| {
        let (mut pair, mut next, mut responded) = (TestConnection::new(STREAMS), 1_u32, Vec::new());
        let (mut allowed, mut sent) = (frame::DEFAULT_WINDOW_BYTES as usize, 0);
        for &[step, choice] in input.as_chunks().0 {
            let (id, size) =
                (next.saturating_sub(2 + 2 * u32::from(choice % 5)) | 1, 300 * usize::from(choice));
            let is_handed_out = pair.session.watch_unsent_bytes(id, &noop_context()).is_ok();
            match step % 10 {
                0 | 1 => {
                    pair.send_frame(HEADERS, END_HEADERS | (choice & END_STREAM), next, POST_HEADER_BLOCK)
                        .unwrap();
                    pair.windows.extend((choice & END_STREAM == 0).then_some((next, pair.initial)));
                    pair.session.next_request();
                    next += 2;
                }
                _ if id >= next => {}
                2 if is_handed_out
                    && pair.session.streams[&id].is_open
                    && !pair.session.streams[&id].has_received_all =>
                {
                    pair.upload_within_window(id, size);
                }
                3 => _ = pair.consume_request_body(id),
                4 if is_handed_out && !responded.contains(&id) => {
                    responded.push(id);
                    pair.respond(id, size);
                }
                5 => pair.send_frame(RST_STREAM, 0, id, &[0; 4]).unwrap(),
                6 => pair.session.finish(id),
                7 => {
                    allowed += size + 1;
                    for id in [0, id] {
                        pair.send_frame(WINDOW_UPDATE, 0, id, &(size as u32 + 1).to_be_bytes()).unwrap();
                    }
                }
                8 => pair.send_frame(SETTINGS, 0, 0, &encode_initial_window_setting(size as u32)).unwrap(),
                _ => pair.session.reset(id, Code::Internal),
            }
            sent += pair.read_data_frames().iter().map(|(_, bytes)| bytes).sum::<usize>();
            let Session { streams, open, output, .. } = &pair.session;
            assert_eq!(sent + output.window as usize, allowed);
            assert!(output.window == 0 || streams.values().all(|stream| !stream.can_send()), "{streams:?}");
            assert_eq!(*open, streams.values().filter(|stream| !stream.is_closed()).count());
            for (id, stream) in streams.iter().filter(|(_, stream)| !stream.has_received_all) {
                assert_eq!(pair.windows[id], i64::from(stream.body.remaining_window()));
            }
        }
    });
}

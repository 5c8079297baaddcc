//! Formats one access log line as text or JSON. Both formats have the same fields, which docs/operations/logs.md
//! documents.
//!
//! Whatever the client sent, a line is printable ASCII with a single trailing newline, and a JSON line is one
//! valid object. Client-controlled values are truncated, so that the line length is bounded.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;

/// Maximum logged length of the request target. A longer target is truncated and marked with `...`.
pub(super) const TARGET_BYTES_MAX: usize = 2048;
/// Maximum logged length of any text field other than the target.
pub(super) const TEXT_BYTES_MAX: usize = 256;

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// The access log fields of one request or TCP stream. An absent value is logged as `-` in text and as null
/// in JSON.
#[derive(Debug, Clone, Default)]
pub struct Entry<'a> {
    /// The client's address.
    pub client: &'a [u8],
    /// The listener's name.
    pub listener: &'a str,
    /// The request method, or `None` if no request could be parsed.
    pub method: Option<&'a str>,
    /// The request target as the client sent it, without credentials.
    pub target: Option<&'a [u8]>,
    /// The protocol name, such as `HTTP/1.1` or `TCP`.
    pub protocol: &'a str,
    /// The requested host.
    pub host: Option<&'a [u8]>,
    /// The user that an authentication policy identified.
    pub user: Option<&'a [u8]>,
    /// The status of the response.
    pub status: Option<u16>,
    /// The route's name.
    pub route: Option<&'a str>,
    /// The service's name.
    pub service: Option<&'a str>,
    /// The last endpoint that was tried.
    pub endpoint: Option<&'a str>,
    /// The number of attempts to connect to an endpoint and send the request.
    pub attempts: u32,
    /// The time spent waiting for a slot in the connection pool.
    pub queue: Option<Duration>,
    /// The time spent connecting, or `None` if a pooled connection was used.
    pub connect: Option<Duration>,
    /// The time from the request head to the head of the endpoint's response.
    pub first_byte: Option<Duration>,
    /// The time from the request head to the end of the response.
    pub total: Duration,
    /// The size of the request body.
    pub request_bytes: u64,
    /// The size of the response body.
    pub response_bytes: u64,
    /// The outcome: `complete`, `client_left`, `upstream_cut`, or the reason code of a proxy error.
    pub reason: &'a str,
    /// The X-Request-ID that the endpoint received.
    pub request_id: Option<&'a [u8]>,
    /// The trace id from the `traceparent` header.
    pub trace_id: Option<&'a [u8]>,
    /// The `User-Agent` header.
    pub user_agent: Option<&'a [u8]>,
    /// The producer of the response: `service`, `cache`, `stale_cache` or `gateway`.
    pub responder: Option<&'a str>,
    /// The status with which the service responded, which the client may not have received.
    pub service_status: Option<u16>,
    /// The id of the consumer's API key that authenticated the request.
    pub key_id: Option<&'a str>,
    /// The language model that the request was admitted for.
    pub model: Option<ModelFields<'a>>,
}

/// The access log fields that only a request to a language model has.
#[derive(Debug, Clone, Copy)]
pub struct ModelFields<'a> {
    /// The name of the model, as the client sent it.
    pub name: &'a str,
    /// The tokens of the prompt, including cached ones.
    pub input_tokens: u64,
    /// The tokens that the model has generated.
    pub output_tokens: u64,
    /// The source of the token counts: `reported`, `estimated` or `none`.
    pub usage: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Json,
}

/// Caches the formatted date and time, so that it is computed once per second.
#[derive(Debug, Default)]
pub(super) struct TimestampCache {
    second: u64,
    text: String,
    /// The same time in the combined format, or an empty string until that is needed.
    combined: String,
}

/// Appends the log line of a request that ended at `now`.
pub(super) fn write(
    out: &mut Vec<u8>,
    clock: &mut TimestampCache,
    format: Format,
    now: SystemTime,
    entry: &Entry<'_>,
) {
    let time = clock.timestamp(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    match format {
        Format::Text => write_text_line(out, time, entry),
        Format::Json => write_json_line(out, time, entry),
    }
    out.push(b'\n');
}

#[derive(Clone, Copy)]
pub(super) struct Timestamp<'a> {
    second: &'a str,
    millis: u32,
}

fn write_text_line(out: &mut Vec<u8>, time: Timestamp<'_>, entry: &Entry<'_>) {
    time.write(out);
    out.push(b' ');
    write_value(out, Some(entry.client));
    out.extend_from_slice(b" \"");
    write_value(out, entry.method.map(str::as_bytes));
    out.push(b' ');
    match entry.target {
        Some(target) => write_truncated(out, target, TARGET_BYTES_MAX),
        None => out.push(b'-'),
    }
    out.push(b' ');
    out.extend_from_slice(entry.protocol.as_bytes());
    out.extend_from_slice(b"\" ");
    match entry.status {
        Some(status) => write_decimal(out, u64::from(status)),
        None => out.push(b'-'),
    }
    let words = [
        (" host=", entry.host),
        (" user=", entry.user),
        (" listener=", Some(entry.listener.as_bytes())),
        (" route=", entry.route.map(str::as_bytes)),
        (" service=", entry.service.map(str::as_bytes)),
        (" endpoint=", entry.endpoint.map(str::as_bytes)),
    ];
    for (key, value) in words {
        out.extend_from_slice(key.as_bytes());
        write_value(out, value);
    }
    out.extend_from_slice(b" attempts=");
    write_decimal(out, u64::from(entry.attempts));
    for (key, value) in entry.timing_fields() {
        out.push(b' ');
        out.extend_from_slice(key.as_bytes());
        out.push(b'=');
        match value {
            Some(value) => write_millis(out, value),
            None => out.push(b'-'),
        }
    }
    out.extend_from_slice(b" request_bytes=");
    write_decimal(out, entry.request_bytes);
    out.extend_from_slice(b" response_bytes=");
    write_decimal(out, entry.response_bytes);
    let words = [
        (" reason=", Some(entry.reason.as_bytes())),
        (" request_id=", entry.request_id),
        (" trace_id=", entry.trace_id),
    ];
    for (key, value) in words {
        out.extend_from_slice(key.as_bytes());
        write_value(out, value);
    }
    out.extend_from_slice(b" user_agent=");
    match entry.user_agent {
        Some(agent) => write_quoted(out, agent, TEXT_BYTES_MAX),
        None => out.push(b'-'),
    }
    if let Some(model) = &entry.model {
        out.extend_from_slice(b" model=");
        write_value(out, Some(model.name.as_bytes()));
        out.extend_from_slice(b" input_tokens=");
        write_decimal(out, model.input_tokens);
        out.extend_from_slice(b" output_tokens=");
        write_decimal(out, model.output_tokens);
        out.extend_from_slice(b" usage=");
        write_value(out, Some(model.usage.as_bytes()));
    }
}

fn write_json_line(out: &mut Vec<u8>, time: Timestamp<'_>, entry: &Entry<'_>) {
    out.extend_from_slice(b"{\"time\":\"");
    time.write(out);
    out.push(b'"');
    let texts = [
        ("client", Some(entry.client), TEXT_BYTES_MAX),
        ("method", entry.method.map(str::as_bytes), TEXT_BYTES_MAX),
        ("target", entry.target, TARGET_BYTES_MAX),
        ("protocol", Some(entry.protocol.as_bytes()), TEXT_BYTES_MAX),
    ];
    for (key, value, bytes_max) in texts {
        write_json_string_field(out, key, value, bytes_max);
    }
    write_json_key(out, "status");
    match entry.status {
        Some(status) => write_decimal(out, u64::from(status)),
        None => out.extend_from_slice(b"null"),
    }
    let texts = [
        ("host", entry.host),
        ("user", entry.user),
        ("listener", Some(entry.listener.as_bytes())),
        ("route", entry.route.map(str::as_bytes)),
        ("service", entry.service.map(str::as_bytes)),
        ("endpoint", entry.endpoint.map(str::as_bytes)),
    ];
    for (key, value) in texts {
        write_json_string_field(out, key, value, TEXT_BYTES_MAX);
    }
    write_json_key(out, "attempts");
    write_decimal(out, u64::from(entry.attempts));
    for (key, value) in entry.timing_fields() {
        write_json_key(out, key);
        match value {
            Some(value) => write_millis(out, value),
            None => out.extend_from_slice(b"null"),
        }
    }
    write_json_key(out, "request_bytes");
    write_decimal(out, entry.request_bytes);
    write_json_key(out, "response_bytes");
    write_decimal(out, entry.response_bytes);
    let texts = [
        ("reason", Some(entry.reason.as_bytes())),
        ("request_id", entry.request_id),
        ("trace_id", entry.trace_id),
        ("user_agent", entry.user_agent),
    ];
    for (key, value) in texts {
        write_json_string_field(out, key, value, TEXT_BYTES_MAX);
    }
    if let Some(model) = &entry.model {
        write_json_string_field(out, "model", Some(model.name.as_bytes()), TEXT_BYTES_MAX);
        write_json_key(out, "input_tokens");
        write_decimal(out, model.input_tokens);
        write_json_key(out, "output_tokens");
        write_decimal(out, model.output_tokens);
        write_json_string_field(out, "usage", Some(model.usage.as_bytes()), TEXT_BYTES_MAX);
    }
    out.push(b'}');
}

fn write_json_key(out: &mut Vec<u8>, key: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(key.as_bytes());
    out.extend_from_slice(b"\":");
}

fn write_json_string_field(out: &mut Vec<u8>, key: &str, value: Option<&[u8]>, bytes_max: usize) {
    write_json_key(out, key);
    let Some(value) = value else { return out.extend_from_slice(b"null") };
    write_json_string(out, value, bytes_max);
}

pub(super) fn write_json_string(out: &mut Vec<u8>, value: &[u8], bytes_max: usize) {
    let (value, is_cut) = truncate(value, bytes_max);
    out.push(b'"');
    // The fold has no early exit, so that the compiler can vectorize it.
    if value.iter().fold(true, |is_plain, byte| is_plain & needs_no_escaping(*byte)) {
        out.extend_from_slice(value);
    } else {
        for character in String::from_utf8_lossy(value).chars() {
            write_json_character(out, character);
        }
    }
    if is_cut {
        out.extend_from_slice(b"...");
    }
    out.push(b'"');
}

fn write_json_character(out: &mut Vec<u8>, character: char) {
    match u8::try_from(character) {
        Ok(byte @ (b'"' | b'\\')) => out.extend_from_slice(&[b'\\', byte]),
        Ok(byte) if needs_no_escaping(byte) => out.push(byte),
        Ok(_) | Err(_) => {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let [high, low] = unit.to_be_bytes();
                out.extend_from_slice(b"\\u");
                out.extend_from_slice(&hex_digits(high));
                out.extend_from_slice(&hex_digits(low));
            }
        }
    }
}

fn write_value(out: &mut Vec<u8>, value: Option<&[u8]>) {
    write_word(out, value.unwrap_or_default(), TEXT_BYTES_MAX);
}

/// Writes a value of the text format, quoted if it contains a space.
pub(super) fn write_word(out: &mut Vec<u8>, value: &[u8], bytes_max: usize) {
    match value {
        [] => out.push(b'-'),
        _ if value.contains(&b' ') => write_quoted(out, value, bytes_max),
        _ => write_truncated(out, value, bytes_max),
    }
}

fn write_quoted(out: &mut Vec<u8>, value: &[u8], bytes_max: usize) {
    out.push(b'"');
    write_truncated(out, value, bytes_max);
    out.push(b'"');
}

/// Writes a value truncated and escaped, so that it is safe between quotes.
fn write_truncated(out: &mut Vec<u8>, value: &[u8], bytes_max: usize) {
    let (value, is_cut) = truncate(value, bytes_max);
    write_escaped(out, value);
    if is_cut {
        out.extend_from_slice(b"...");
    }
}

fn write_escaped(out: &mut Vec<u8>, value: &[u8]) {
    let mut rest = value;
    while let Some(index) = rest.iter().position(|byte| !needs_no_escaping(*byte)) {
        out.extend_from_slice(&rest[..index]);
        match rest[index] {
            byte @ (b'"' | b'\\') => out.extend_from_slice(&[b'\\', byte]),
            byte => {
                out.extend_from_slice(b"\\x");
                out.extend_from_slice(&hex_digits(byte));
            }
        }
        rest = &rest[index + 1..];
    }
    out.extend_from_slice(rest);
}

/// Returns whether a byte needs no escaping in either format.
pub(super) fn needs_no_escaping(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\'
}

fn truncate(value: &[u8], bytes_max: usize) -> (&[u8], bool) {
    match value.get(..bytes_max) {
        Some(prefix) if prefix.len() < value.len() => (prefix, true),
        Some(_) | None => (value, false),
    }
}

pub(super) fn hex_digits(byte: u8) -> [u8; 2] {
    [HEX_DIGITS[usize::from(byte >> 4)], HEX_DIGITS[usize::from(byte & 15)]]
}

pub(super) fn write_decimal(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Writes a number below 1000, padded with zeros.
fn write_three_digits(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&itoa::Buffer::new().format(1000 + value).as_bytes()[1..]);
}

/// Writes a duration in milliseconds with three decimals, such as `12.345`.
pub(super) fn write_millis(out: &mut Vec<u8>, duration: Duration) {
    let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    write_decimal(out, us / 1000);
    out.push(b'.');
    write_three_digits(out, us % 1000);
}

impl Entry<'_> {
    fn timing_fields(&self) -> [(&'static str, Option<Duration>); 4] {
        [
            ("queue_ms", self.queue),
            ("connect_ms", self.connect),
            ("first_byte_ms", self.first_byte),
            ("total_ms", Some(self.total)),
        ]
    }
}

impl Timestamp<'_> {
    /// Writes the timestamp in RFC 3339 format, in UTC.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.second.as_bytes());
        out.push(b'.');
        write_three_digits(out, self.millis.into());
        out.push(b'Z');
    }
}

impl TimestampCache {
    pub(super) fn timestamp(&mut self, unix_time: Duration) -> Timestamp<'_> {
        Timestamp { second: self.format_second(unix_time.as_secs()), millis: unix_time.subsec_millis() }
    }

    /// Returns the time as the combined format has it, such as ` [24/Nov/2026:09:30:00 +0000] `.
    pub(super) fn format_combined(&mut self, second: u64) -> &str {
        self.format_second(second);
        if self.combined.is_empty() {
            let time = utc_time(second);
            let (day, month, year, (hour, minute, second)) =
                (time.day(), time.month().to_string(), time.year(), time.to_hms());
            self.combined = format!(" [{day:02}/{month:.3}/{year}:{hour:02}:{minute:02}:{second:02} +0000] ");
        }
        &self.combined
    }

    /// Returns the formatted Unix time `second`, from the cache if possible.
    fn format_second(&mut self, second: u64) -> &str {
        if self.second != second || self.text.is_empty() {
            (self.second, self.text) = (second, date_and_time(second));
            self.combined.clear();
        }
        &self.text
    }
}

fn utc_time(second: u64) -> OffsetDateTime {
    let time = i64::try_from(second).ok().and_then(|second| OffsetDateTime::from_unix_timestamp(second).ok());
    time.unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Formats Unix seconds in UTC, such as `2026-11-24T09:30:00`.
pub fn date_and_time(second: u64) -> String {
    let time = utc_time(second);
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_line(format: Format, entry: &Entry<'_>) -> String {
        let mut out = Vec::new();
        let now = UNIX_EPOCH + Duration::from_millis(1_795_519_345_007);
        write(&mut out, &mut TimestampCache::default(), format, now, entry);
        String::from_utf8(out).unwrap()
    }

    fn sample_entry() -> Entry<'static> {
        Entry {
            responder: Some("service"),
            service_status: Some(200),
            key_id: None,
            model: None,
            client: b"10.0.0.7",
            listener: "web",
            method: Some("GET"),
            target: Some(b"/v1/x?y=1"),
            protocol: "HTTP/1.1",
            host: Some(b"api.example"),
            user: Some(b"ada"),
            status: Some(200),
            route: Some("api"),
            service: Some("backend"),
            endpoint: Some("10.0.0.1:9000"),
            attempts: 2,
            queue: Some(Duration::from_micros(12)),
            connect: None,
            first_byte: Some(Duration::from_micros(3_201)),
            total: Duration::from_micros(1_003_377),
            request_bytes: 0,
            response_bytes: 1024,
            reason: "complete",
            request_id: Some(b"r-1"),
            trace_id: Some(b"0af7651916cd43dd8448eb211c80319c"),
            user_agent: Some(b"curl/8 \"x\""),
        }
    }

    #[test]
    fn a_request_is_one_line_of_text() {
        assert_eq!(
            format_line(Format::Text, &sample_entry()),
            "2026-11-24T11:22:25.007Z 10.0.0.7 \"GET /v1/x?y=1 HTTP/1.1\" 200 host=api.example user=ada listener=web route=api \
             service=backend endpoint=10.0.0.1:9000 attempts=2 queue_ms=0.012 connect_ms=- first_byte_ms=3.201 \
             total_ms=1003.377 request_bytes=0 response_bytes=1024 reason=complete request_id=r-1 \
             trace_id=0af7651916cd43dd8448eb211c80319c user_agent=\"curl/8 \\\"x\\\"\"\n"
        );
    }

    #[test]
    fn a_request_is_one_json_object() {
        assert_eq!(
            format_line(Format::Json, &sample_entry()),
            concat!(
                r#"{"time":"2026-11-24T11:22:25.007Z","client":"10.0.0.7","method":"GET","target":"/v1/x?y=1","#,
                r#""protocol":"HTTP/1.1","status":200,"host":"api.example","user":"ada","listener":"web","#,
                r#""route":"api","service":"backend","endpoint":"10.0.0.1:9000","attempts":2,"queue_ms":0.012,"connect_ms":null,"#,
                r#""first_byte_ms":3.201,"total_ms":1003.377,"request_bytes":0,"response_bytes":1024,"#,
                r#""reason":"complete","request_id":"r-1","trace_id":"0af7651916cd43dd8448eb211c80319c","#,
                r#""user_agent":"curl/8 \"x\""}"#,
                "\n"
            )
        );
    }

    #[test]
    #[ignore = "prints a figure, of an optimised build"]
    fn prints_what_a_line_costs() {
        let (mut out, mut clock) = (Vec::new(), TimestampCache::default());
        let now = UNIX_EPOCH + Duration::from_millis(1_795_519_345_007);
        for (name, format) in [("text", Format::Text), ("JSON", Format::Json)] {
            crate::cost::print(&format!("a line of the access log, {name}"), || {
                out.clear();
                write(&mut out, &mut clock, format, now, &sample_entry());
            });
        }
    }

    #[test]
    fn missing_fields_are_logged_as_a_dash_or_null() {
        let nothing = Entry { client: b"::1", protocol: "HTTP/1.1", reason: "malformed", ..Entry::default() };
        let text = format_line(Format::Text, &nothing);
        assert!(text.contains(" ::1 \"- - HTTP/1.1\" - host=- user=- listener=- route=- "), "{text}");
        let json: serde_json::Value = serde_json::from_str(&format_line(Format::Json, &nothing)).unwrap();
        assert_eq!(json["target"], serde_json::Value::Null);
    }

    #[test]
    fn a_value_with_spaces_is_quoted_and_escaped() {
        let entry = Entry { user: Some(b"eve\" status=200\n2026"), ..sample_entry() };
        let text = format_line(Format::Text, &entry);
        assert!(text.contains(r#" user="eve\" status=200\x0a2026" listener=web "#), "{text}");
    }

    #[test]
    fn dates_are_right_around_leap_days_and_new_years() {
        for (second, expected) in [
            (0, "1970-01-01T00:00:00"),
            (951_782_399, "2000-02-28T23:59:59"),
            (951_782_400, "2000-02-29T00:00:00"),
            (1_709_251_199, "2024-02-29T23:59:59"),
            (1_798_761_599, "2026-12-31T23:59:59"),
            (4_107_542_400, "2100-03-01T00:00:00"),
        ] {
            assert_eq!(TimestampCache::default().format_second(second), expected);
        }
    }

    #[test]
    fn long_client_values_are_truncated() {
        let long = vec![b'a'; 100_000];
        let entry =
            Entry { target: Some(&long), user_agent: Some(&long), host: Some(&long), ..sample_entry() };
        for format in [Format::Text, Format::Json] {
            let line = format_line(format, &entry);
            assert!(line.len() < 4096 && line.contains("aaa..."), "{} bytes", line.len());
        }
    }

    /// For any input bytes, the output is one parseable line of printable ASCII.
    #[test]
    fn no_input_leaves_its_field() {
        bolero::check!().with_type::<[Vec<u8>; 4]>().for_each(|[target, user, id, agent]| {
            let hostile = Entry {
                target: Some(target),
                user: Some(user),
                request_id: Some(id),
                user_agent: Some(agent),
                ..sample_entry()
            };
            for format in [Format::Text, Format::Json] {
                let line = format_line(format, &hostile);
                let (content, end) = line.split_at(line.len() - 1);
                assert_eq!(end, "\n");
                assert!(content.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{content}");
            }
            let json: serde_json::Value = serde_json::from_str(&format_line(Format::Json, &hostile)).unwrap();
            assert_eq!(json.as_object().unwrap().len(), 23);
            if agent.len() <= TEXT_BYTES_MAX {
                assert_eq!(json["user_agent"], *String::from_utf8_lossy(agent));
            }
            let text = format_line(Format::Text, &hostile);
            let in_quotes = [user, id].into_iter().filter(|value| value.contains(&b' ')).count();
            assert_eq!(count_unescaped_quotes(&text), 4 + 2 * in_quotes, "{text}");
        });
    }

    fn count_unescaped_quotes(text: &str) -> usize {
        let mut escaped = false;
        text.bytes()
            .filter(|byte| {
                let is_quote = *byte == b'"' && !escaped;
                escaped = *byte == b'\\' && !escaped;
                is_quote
            })
            .count()
    }

    #[test]
    fn a_client_cannot_forge_log_lines() {
        let forged =
            b"/\" 200\r\n2026-01-01T00:00:00.000Z 1.2.3.4 \"GET /admin\x1b[2J\xff\xc2\x9b HTTP/1.1\" 200";
        let entry = Entry { target: Some(forged), ..sample_entry() };
        let text = format_line(Format::Text, &entry);
        assert!(
            text.contains(r#""GET /\" 200\x0d\x0a2026-01-01T00:00:00.000Z 1.2.3.4 \"GET /admin\x1b[2J\xff\xc2\x9b HTTP/1.1\" 200 HTTP/1.1" 200 host="#),
            "{text}"
        );
        let json: serde_json::Value = serde_json::from_str(&format_line(Format::Json, &entry)).unwrap();
        assert_eq!(json["target"], *String::from_utf8_lossy(forged));
    }
}

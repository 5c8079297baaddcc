//! The `ext_authz` and `ext_proc` policies, which call a service through Envoy's gRPC protocols.

use std::{collections::BTreeMap, time::Duration};

use http::{HeaderName, HeaderValue};

use super::{
    super::{
        field::Field,
        kind::{
            BOOLEAN, KeywordParser, NAME, SizeRange, TIMEOUT, fn_parser, keywords, list, scalar_map_schema,
            size_range,
        },
        table::{Size, open, section},
    },
    service::{Service, ServiceProtocol, check_service_reference},
    values::{EDITABLE_HEADER, HEADER, HOST_HEADER},
};

section! {
    /// A gRPC service that decides whether a request may pass, through Envoy's `ext_authz` protocol.
    pub struct ExtAuthz => ExtAuthzSpec {
        /// The name of the authorization service, which must use HTTP/2.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The `:authority` of the calls; by default the name of the service.
        host: Option<HeaderValue> = open(HOST_HEADER),
        /// Sends request bodies up to this size to the service, and refuses larger ones with 413.
        body: Option<u64> as Option<Size> = open(BODY_SIZE),
        /// Accepts compressed and otherwise encoded bodies, for a service that decodes them itself.
        allow_encoded: bool = open(BOOLEAN).or("false"),
        /// Sends the body only in `raw_body` if true, and only in `body` if false; by default in both.
        pack_as_bytes: Option<bool> = open(BOOLEAN),
        /// Values that the service receives as `context_extensions`.
        context: Vec<(String, String)> = open(fn_parser(parse_context, scalar_map_schema)).or_empty(),
        /// Request headers to send to the service; by default all.
        request_headers: Option<Vec<HeaderName>> = open(list("names of header fields", HEADER)),
        /// The headers in which the service names the user. Clients cannot send them on any route to the same services.
        identity_headers: Vec<HeaderName> = open(list("names of header fields", EDITABLE_HEADER)).or_empty(),
        /// Timeout for the service's decision.
        timeout: Duration = open(TIMEOUT).or("5s"),
        /// Lets requests pass while the service fails.
        fail_open: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// A gRPC service that may change requests and responses, through Envoy's `ext_proc` protocol.
    pub struct ExtProc => ExtProcSpec {
        /// The name of the processor's service, which must use HTTP/2.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The `:authority` of the calls; by default the name of the service.
        host: Option<HeaderValue> = open(HOST_HEADER),
        /// How the processor receives request bodies.
        request_body: BodyMode as Option<String> = open(BODY_MODE).or("none"),
        /// How the processor receives response bodies.
        response_body: BodyMode as Option<String> = open(BODY_MODE).or("none"),
        /// Whether the processor receives the headers of responses.
        response_headers: bool = open(BOOLEAN).or("true"),
        /// Maximum size of a `buffered` body.
        max_body: u64 as Option<Size> = open(BODY_SIZE).or("1MiB"),
        /// Also sends the trailers of a `buffered` or `streamed` body. The mode `full_duplex` always sends them.
        trailers: bool = open(BOOLEAN).or("false"),
        /// Lets the processor change the modes for one request, with `mode_override` in its answer to headers.
        allow_mode_override: bool = open(BOOLEAN).or("false"),
        /// Accepts compressed and otherwise encoded bodies, for a processor that decodes them itself.
        allow_encoded: bool = open(BOOLEAN).or("false"),
        /// Lets the processor choose among the endpoints of the route's service.
        picks_endpoint: bool = open(BOOLEAN).or("false"),
        /// Timeout for the processor's response to each message.
        timeout: Duration = open(TIMEOUT).or("5s"),
        /// Lets requests and responses pass unprocessed while the processor fails.
        fail_open: bool = open(BOOLEAN).or("false"),
    }
}

impl ExtAuthz {
    /// The size up to which a text is sent in both fields by default. Most gRPC servers refuse a message of more than 4 MiB.
    pub const DUPLICATED_BODY_BYTES_MAX: u64 = 3 << 19;

    /// Returns the default settings for calls to `service`.
    #[must_use]
    pub fn new(service: String) -> Self {
        Self {
            service,
            host: None,
            body: None,
            pack_as_bytes: None,
            allow_encoded: false,
            context: Vec::new(),
            request_headers: None,
            identity_headers: Vec::new(),
            timeout: Duration::from_secs(5),
            fail_open: false,
        }
    }
}

impl ExtProc {
    /// Returns the default settings for calls to `service`.
    #[must_use]
    pub fn new(service: String) -> Self {
        Self {
            service,
            host: None,
            request_body: BodyMode::None,
            response_body: BodyMode::None,
            response_headers: true,
            max_body: 1 << 20,
            trailers: false,
            allow_mode_override: false,
            allow_encoded: false,
            picks_endpoint: false,
            timeout: Duration::from_secs(5),
            fail_open: false,
        }
    }
}

/// The way in which an external processor receives a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BodyMode {
    /// The processor does not receive the body.
    #[default]
    None,
    /// The processor receives the whole body in one message.
    Buffered,
    /// The processor receives each chunk, and responds to each.
    Streamed,
    /// The processor receives each chunk, and returns any number of chunks at any time.
    FullDuplex,
}

const BODY_MODE: KeywordParser<BodyMode> = keywords(&[
    ("none", BodyMode::None),
    ("buffered", BodyMode::Buffered),
    ("streamed", BodyMode::Streamed),
    ("full_duplex", BodyMode::FullDuplex),
]);

/// The size of a body that is sent in one gRPC message.
const BODY_SIZE: SizeRange = size_range(1, 256 << 20);

fn parse_context(field: &Field<'_>) -> Option<Vec<(String, String)>> {
    let entries = field.string_keyed_entries("a mapping from names to values")?;
    let read =
        |(name, field): (&str, Field<'_>)| Some((name.to_owned(), field.scalar_as("a value")?.to_owned()));
    Some(entries.into_iter().filter_map(read).collect())
}

/// Reports an extension's service if it is not declared or cannot carry gRPC.
pub(super) fn check_extension_service(field: &Field<'_>, name: &str, services: &BTreeMap<String, Service>) {
    check_service_reference(field, name.to_owned(), services);
    if services.get(name).is_some_and(|service| service.protocol != ServiceProtocol::Http2) {
        field.problem(
            format!("an extension is called with gRPC, but the service `{name}` does not use HTTP/2"),
            Some("give the service `protocol: h2c`, or `protocol: h2` with `tls`".into()),
        );
    }
}

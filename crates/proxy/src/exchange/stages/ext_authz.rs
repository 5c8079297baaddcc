//! Describes a request to the service of an `ext_authz` policy, and obtains its decision for the authentication stage.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::poll_fn,
    net::{IpAddr, SocketAddr},
    time::{Instant, SystemTime},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use gogate_config::document;
use gogate_http::{
    head::{grpc, headers::address_value},
    worker::{
        deadline::TimeLimit,
        error::{ExtensionFault, ProxyError},
    },
};
use gogate_proto::extensions::{
    common::{Address, SocketAddress},
    ext_authz::{
        AttributeContext, CheckRequest,
        attribute_context::{HttpRequest, Peer, Request, TlsSession},
    },
};
use http::{HeaderMap, HeaderValue, Version, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::extension_call::{ExtensionCall, PresentedRequest, call_headers};
use crate::{
    exchange::{
        actions::forward::ForwardOptions,
        body::{decoding::decode_request, reader::BodyReader},
        client::Client,
        record::Record,
    },
    extension::{
        call::{CallFailure, CallResult},
        encoding, framing, grpc_refusal,
    },
    policy::ext_authz::{Approval, Authorizer, CheckedRequest, Decision, ExtAuthz},
    routing::view::View,
    upstream::body::RequestBody,
};

const CHECK_METHOD: &str = "/envoy.service.auth.v3.Authorization/Check";
/// The header in which Envoy reports whether it has cut the body. gogate never does.
const PARTIAL_BODY_HEADER: &str = "x-envoy-auth-partial-body";
/// The characters that Envoy percent-encodes in a certificate.
const PEM_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'+').add(b'/').add(b'=');
const PEM_LINE_BYTES: usize = 48;

pub(super) struct RequestAuthorizer<'a> {
    pub(super) client: &'a Client,
    pub(super) view: &'a View,
    pub(super) record: &'a Record,
    pub(super) upgrade: Option<HeaderValue>,
    pub(super) has_body: bool,
    pub(super) is_grpc: bool,
    pub(super) body: &'a RefCell<InspectedBody>,
    /// The decompressed body, if the route's service must receive it in place of the original.
    pub(super) decoded_body: &'a RefCell<Option<Bytes>>,
}

/// The request body, which is read only if the request reaches a policy with `body`.
#[derive(Debug, Default)]
pub(super) enum InspectedBody {
    /// The request has no body, or no policy needs it.
    #[default]
    None,
    Unread(Box<BodyReader>),
    Whole(Bytes),
    /// Part of the body is lost, so the request must fail even if another member of `any_of` accepts it.
    Broken(ProxyError),
}

impl Authorizer for RequestAuthorizer<'_> {
    fn check<'a>(
        &'a self,
        policy: &'a ExtAuthz,
        request: CheckedRequest<'a>,
    ) -> LocalBoxFuture<'a, Result<Option<Box<Approval>>, ProxyError>> {
        Box::pin(async move {
            let (mut request, mut decoded_head) = (request, None);
            let mut body = match policy.settings.body {
                Some(bytes_max) => self.read_body(bytes_max).await?,
                None => None,
            };
            if let Some((bytes, bytes_max)) =
                body.as_mut().filter(|bytes| !bytes.is_empty()).zip(policy.settings.body)
                && !policy.settings.allow_encoded
                && let Some(decoder) =
                    encoding::select_request_decoder(&request.parts.headers, bytes_max as usize).map_err(
                        |label| policy.extension.refuse_encoded_body(ExtensionFault::EncodedRequest, &label),
                    )?
            {
                let head = decoded_head.insert(Box::new(request.parts.clone()));
                *bytes = decode_request(decoder, bytes.clone(), bytes_max).await?;
                if encoding::is_ambiguous(&head.headers) {
                    self.decoded_body.replace(Some(bytes.clone()));
                }
                encoding::mark_decoded(&mut head.headers);
                head.headers.insert(header::CONTENT_LENGTH, bytes.len().into());
                request.parts = head;
            }
            let body_bytes = body.as_ref().map_or(0, Bytes::len);
            let _span = self.record.begin_policy_span("ext_authz");
            let (result, outcome) = match self.call(policy, &request, body).await {
                Ok(Decision::Allow(approval)) => (CallResult::Continued, Ok(Some(approval))),
                Ok(Decision::Deny(mut denial)) => {
                    if self.is_grpc {
                        grpc_refusal::add_status(&mut denial.headers, denial.status, &denial.body);
                    }
                    (CallResult::Responded, Err(ProxyError::AuthDenied(denial)))
                }
                Err(failure) => match policy.extension.report(&failure) {
                    _ if policy.extension.may_fail_open(&failure, body_bytes) => {
                        (CallResult::FailedOpen, Ok(None))
                    }
                    error => (CallResult::Failed, Err(error)),
                },
            };
            result.count(&self.view.upstreams[policy.extension.upstream].metrics);
            outcome
        })
    }
}

impl RequestAuthorizer<'_> {
    async fn read_body(&self, bytes_max: u64) -> Result<Option<Bytes>, ProxyError> {
        let body = match self.body.take() {
            InspectedBody::Unread(mut reader) if reader.length().is_none_or(|length| length <= bytes_max) => {
                reader.read_to_end(bytes_max).await.map_or_else(InspectedBody::Broken, InspectedBody::Whole)
            }
            body => body,
        };
        let result = match &body {
            InspectedBody::None => Ok(None),
            InspectedBody::Whole(bytes) if bytes.len() as u64 <= bytes_max => Ok(Some(bytes.clone())),
            InspectedBody::Whole(_) | InspectedBody::Unread(_) => Err(ProxyError::BodyTooLarge),
            InspectedBody::Broken(error) => Err(error.clone()),
        };
        self.body.replace(body);
        result
    }

    async fn call(
        &self,
        policy: &ExtAuthz,
        request: &CheckedRequest<'_>,
        body: Option<Bytes>,
    ) -> Result<Decision, CallFailure> {
        let (extension, client) = (&policy.extension, self.client);
        let limit = TimeLimit { time: extension.timeout, until: Some(Instant::now() + extension.timeout) };
        let message = RequestBody::Whole(framing::encode(&self.describe(policy, request, body)));
        let mut headers = call_headers(extension, &request.parts.headers);
        grpc::set_timeout(&mut headers, extension.timeout);
        let upstream = &self.view.upstreams[extension.upstream];
        let options = ForwardOptions::for_subrequest(upstream, extension.timeout, None);
        let context = (client, upstream, self.record);
        let mut call =
            ExtensionCall::open(extension, (CHECK_METHOD, headers, message), options, context).await?;
        let decision = client.deadline.run_with_timeout(limit, receive_decision(policy, &mut call)).await;
        let decision = decision.unwrap_or(Err(CallFailure::TIMEOUT));
        match &decision {
            Ok(_) => call.close(),
            Err(failure) => call.fail(failure, Some(self.record)),
        }
        decision
    }

    fn describe(&self, policy: &ExtAuthz, request: &CheckedRequest<'_>, body: Option<Bytes>) -> CheckRequest {
        let (ends, tls) = (self.client.ends, self.client.peer.tls.as_deref());
        // The port of a client behind a trusted proxy is unknown.
        let port = if request.client == self.client.address { ends.source.port() } else { 0 };
        let mut source = peer_at(SocketAddr::new(request.client, port));
        if let Some(certificate) = tls.and_then(|tls| tls.chain.as_deref()?.leaf()) {
            (source.principal, source.certificate) =
                (gogate_tls::principal(certificate), encoded_pem(certificate));
        }
        let arrived = SystemTime::now() - self.record.started.elapsed();
        let attributes = AttributeContext {
            source: Some(source),
            destination: Some(peer_at(ends.destination)),
            request: Some(Request {
                time: Some(arrived.into()),
                http: Some(self.describe_http(policy, request, body)),
            }),
            context_extensions: policy.settings.context.iter().cloned().collect(),
            metadata_context: request.identity.to_metadata(),
            tls_session: tls
                .map(|tls| TlsSession { sni: tls.selection.server_name.clone().unwrap_or_default() }),
        };
        CheckRequest { attributes: Some(attributes) }
    }

    fn describe_http(
        &self,
        policy: &ExtAuthz,
        request: &CheckedRequest<'_>,
        body: Option<Bytes>,
    ) -> HttpRequest {
        let (parts, text) = (request.parts, |bytes| String::from_utf8_lossy(bytes).into_owned());
        let client_address = address_value(request.client);
        let presented = PresentedRequest {
            parts,
            uri: request.uri,
            client_address: &client_address,
            upgrade: self.upgrade.as_ref(),
        };
        let is_sent = |name: &str| match &policy.settings.request_headers {
            _ if name == PARTIAL_BODY_HEADER => false,
            Some(names) => name.starts_with(':') || names.iter().any(|listed| listed == name),
            None => true,
        };
        let mut headers: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in presented.headers().filter(|(name, _)| is_sent(name)) {
            let separator = if name == "cookie" { "; " } else { "," };
            let append = |joined: &mut String| joined.extend([separator, &String::from_utf8_lossy(value)]);
            headers.entry(name.to_owned()).and_modify(append).or_insert_with(|| text(value));
        }
        headers.extend(body.as_ref().map(|_| (PARTIAL_BODY_HEADER.to_owned(), "false".to_owned())));
        let declared = || parts.headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        let undeclared = if self.has_body { -1 } else { 0 };
        let size =
            body.as_ref().and_then(|body| body.len().try_into().ok()).or_else(declared).unwrap_or(undeclared);
        let (body, raw_body) =
            body_fields(body.unwrap_or_default(), &parts.headers, policy.settings.pack_as_bytes);
        HttpRequest {
            id: text(request.request_id.as_bytes()),
            method: parts.method.as_str().to_owned(),
            headers,
            path: presented.target().to_owned(),
            host: text(presented.authority()),
            scheme: presented.scheme().to_owned(),
            size,
            protocol: protocol_name(parts.version).to_owned(),
            body,
            raw_body,
        }
    }
}

/// Returns `body` and `raw_body`. By default both are filled, because some services read only one of them.
fn body_fields(body: Bytes, headers: &HeaderMap, pack_as_bytes: Option<bool>) -> (String, Bytes) {
    let is_large_text = body.len() as u64 > document::ExtAuthz::DUPLICATED_BODY_BYTES_MAX
        && !encoding::has_framed_messages(headers)
        && str::from_utf8(&body).is_ok();
    match pack_as_bytes {
        Some(true) => (String::new(), body),
        None if !is_large_text => (replace_invalid_bytes(&body), body),
        _ => (replace_invalid_bytes(&body), Bytes::new()),
    }
}

/// Replaces each byte that is not valid UTF-8 with `!`, as Envoy does. U+FFFD would triple the size of a binary body, and the message
/// could then exceed the service's limit.
fn replace_invalid_bytes(body: &[u8]) -> String {
    let mut text = String::with_capacity(body.len());
    for chunk in body.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| '!'));
    }
    text
}

/// Only an approval has to be confirmed by the call's status, because a failure after a denial must not let the request pass.
async fn receive_decision(policy: &ExtAuthz, call: &mut ExtensionCall) -> Result<Decision, CallFailure> {
    let response = poll_fn(|cx| call.poll_message(&policy.extension, cx)).await?;
    let decision =
        policy.decide(response.ok_or(CallFailure::invalid("the call ended without a decision"))?)?;
    if matches!(decision, Decision::Allow(_))
        && poll_fn(|cx| call.poll_message::<()>(&policy.extension, cx)).await?.is_some()
    {
        return Err(CallFailure::invalid("the call has several decisions"));
    }
    Ok(decision)
}

fn peer_at(address: SocketAddr) -> Peer {
    let ip: IpAddr = address.ip().to_canonical();
    let socket = SocketAddress { address: ip.to_string(), port_value: address.port().into() };
    Peer { address: Some(Address { socket_address: Some(socket) }), ..Peer::default() }
}

fn encoded_pem(certificate: &[u8]) -> String {
    let lines: Vec<String> = certificate.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
    let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
    utf8_percent_encode(&pem, PEM_ESCAPES).collect()
}

/// Returns Envoy's name of an HTTP version.
fn protocol_name(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        Version::HTTP_3 => "HTTP/3",
        _ => "HTTP/1.1",
    }
}

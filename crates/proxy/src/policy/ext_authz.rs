//! The `ext_authz` policy, which lets a gRPC service authorize each request, through Envoy's protocol.
//!
//! This module interprets the service's decision. The stage `exchange::stages::ext_authz` describes the request and calls
//! the service.

use std::net::IpAddr;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use gogate_config::document;
use gogate_http::{
    head::headers::remove_underscore_aliases_of,
    worker::error::{Denial, ProxyError},
};
use gogate_proto::extensions::{
    common::QueryParameter,
    ext_authz::{CheckResponse, DeniedHttpResponse, OkHttpResponse, check_response::HttpResponse},
};
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header, request::Parts};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::{
    auth::credential::remove_parameter,
    extension::{
        call::{CallFailure, Extension},
        header_edits::{self, DefaultAction, HeaderEdits},
        ignored_fields,
        metadata::VerifiedIdentity,
    },
};

/// Envoy copies a query parameter as it is, so services encode it themselves. Only the characters that are invalid in a query,
/// or that would begin another parameter, are percent-encoded.
const VALUE_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'&').add(b'<').add(b'>');
const NAME_ESCAPES: &AsciiSet = &VALUE_ESCAPES.add(b'=');
/// Maximum number of query parameters that one decision sets and removes.
const QUERY_CHANGES_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct ExtAuthz {
    pub(crate) extension: Extension,
    pub(crate) settings: document::ExtAuthz,
}

/// The request that an authorization service is to decide on.
#[derive(Debug)]
pub(crate) struct CheckedRequest<'a> {
    pub(crate) parts: &'a Parts,
    pub(crate) uri: &'a Uri,
    pub(crate) client: IpAddr,
    pub(crate) request_id: &'a HeaderValue,
    pub(crate) identity: VerifiedIdentity<'a>,
}

/// Calls the services of `ext_authz` policies for one request.
pub(crate) trait Authorizer {
    /// Returns `Ok(None)` if the service has failed and the policy lets the request pass.
    fn check<'a>(
        &'a self,
        policy: &'a ExtAuthz,
        request: CheckedRequest<'a>,
    ) -> LocalBoxFuture<'a, Result<Option<Box<Approval>>, ProxyError>>;
}

#[derive(Debug)]
pub(crate) enum Decision {
    Allow(Box<Approval>),
    Deny(Box<Denial>),
}

/// The changes with which an authorization service has allowed a request.
#[derive(Debug, Default)]
pub(crate) struct Approval {
    request_headers: HeaderEdits,
    pub(super) response_headers: HeaderEdits,
    /// The parameters that are removed from the client's query, including those that the service sets.
    removed_parameters: Vec<String>,
    /// The encoded `name=value` pairs that are appended to the query.
    added_parameters: Vec<String>,
}

impl ExtAuthz {
    pub(super) fn new(name: &str, settings: &document::ExtAuthz, upstream: usize) -> Self {
        let extension =
            Extension::new(name, &settings.service, upstream, settings.timeout, settings.fail_open)
                .with_host(settings.host.as_ref());
        Self { extension, settings: settings.clone() }
    }

    /// Interprets the service's response. A denial is never a failure, so that `fail_open` cannot apply to it.
    pub(crate) fn decide(&self, response: CheckResponse) -> Result<Decision, CallFailure> {
        ignored_fields::log_in_decision(&self.extension, &response);
        let is_allowed = response.status.is_none_or(|status| status.code == 0);
        match response.http_response {
            Some(HttpResponse::ErrorResponse(_)) => {
                Err(CallFailure::unavailable("the service returned `error_response`"))
            }
            Some(HttpResponse::DeniedResponse(denied)) => Ok(self.deny(denied)),
            _ if !is_allowed => Ok(self.deny(DeniedHttpResponse::default())),
            Some(HttpResponse::OkResponse(changes)) => {
                Approval::new(changes).map(Box::new).map(Decision::Allow)
            }
            None => Ok(Decision::Allow(Box::default())),
        }
    }

    fn deny(&self, denied: DeniedHttpResponse) -> Decision {
        let status = denied.status.and_then(|status| header_edits::final_status(status.code));
        if status.is_none() && denied.status.is_some_and(|status| status.code != 0) {
            self.extension.log_ignored("a denied_response.status outside 200 to 599");
        }
        let mut headers = header_edits::denial_headers(&denied.headers).unwrap_or_else(|failure| {
            self.extension.warn("an extension's denial is sent without its headers", &failure.cause);
            HeaderMap::new()
        });
        if !denied.body.is_empty() {
            headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static("text/plain"));
        }
        let status = status.unwrap_or(StatusCode::FORBIDDEN);
        Decision::Deny(Box::new(Denial { status, headers, body: Bytes::from(denied.body) }))
    }
}

impl Approval {
    fn new(changes: OkHttpResponse) -> Result<Self, CallFailure> {
        let mut approval = Self::default();
        approval.request_headers.set(&changes.headers, DefaultAction::Replace)?;
        approval.request_headers.remove(&changes.headers_to_remove)?;
        approval.response_headers.set(&changes.response_headers_to_add, DefaultAction::Append)?;
        let (set, removed) = (changes.query_parameters_to_set, changes.query_parameters_to_remove);
        if set.len() + removed.len() > QUERY_CHANGES_MAX {
            return Err(CallFailure::invalid(format!(
                "a decision changes more than {QUERY_CHANGES_MAX} query parameters"
            )));
        }
        for (index, QueryParameter { key, value }) in set.iter().enumerate() {
            let is_set_again = set[index + 1..].iter().any(|later| later.key == *key);
            if !is_set_again && !removed.contains(key) {
                let (name, value) =
                    (utf8_percent_encode(key, NAME_ESCAPES), utf8_percent_encode(value, VALUE_ESCAPES));
                approval.added_parameters.push(format!("{name}={value}"));
            }
        }
        for name in set.into_iter().map(|parameter| parameter.key).chain(removed) {
            // The client's names are compared in their decoded form, and the service may have written either form.
            let decoded = percent_decode_str(&name.replace('+', " ")).decode_utf8_lossy().into_owned();
            approval.removed_parameters.extend((decoded != name).then_some(decoded));
            approval.removed_parameters.push(name);
        }
        Ok(approval)
    }

    /// Changes the request. Fails if the new query makes the target too long.
    pub(super) fn apply(&self, headers: &mut HeaderMap, uri: &mut Uri) -> Result<(), ProxyError> {
        if !self.request_headers.is_empty() {
            remove_underscore_aliases_of(headers, || self.request_headers.names());
            self.request_headers.apply(headers);
            self.request_headers.join_changed_headers(headers);
        }
        for name in &self.removed_parameters {
            remove_parameter(uri, name, None);
        }
        if !self.added_parameters.is_empty() {
            let kept = uri.query().filter(|query| !query.is_empty());
            let pairs: Vec<&str> =
                kept.into_iter().chain(self.added_parameters.iter().map(String::as_str)).collect();
            *uri = format!("{}?{}", uri.path(), pairs.join("&"))
                .try_into()
                .map_err(|_| ProxyError::UriTooLong)?;
        }
        Ok(())
    }
}

//! Logs the fields of an extension's answers that have no effect, so that the operator learns of a difference from Envoy.

use gogate_http::head::headers::is_managed_by_gateway;
use gogate_proto::extensions::{
    common::HeaderValueOption,
    ext_authz::{CheckResponse, check_response::HttpResponse},
    ext_proc::{
        CommonResponse, HeaderMutation, ProcessingResponse, common_response::ResponseStatus,
        processing_response::Response,
    },
};
use http::{HeaderName, header};

use crate::extension::{call::Extension, metadata::BALANCER_NAMESPACE};

pub(crate) fn log_in_decision(extension: &Extension, decision: &CheckResponse) {
    log_present(
        extension,
        &[
            (
                "dynamic_metadata",
                decision.dynamic_metadata.as_ref().is_some_and(|own| !own.fields.is_empty()),
            ),
            ("status.message", decision.status.as_ref().is_some_and(|status| !status.message.is_empty())),
        ],
    );
    match &decision.http_response {
        Some(HttpResponse::OkResponse(changes)) => {
            let set = names_of(&changes.headers).chain(names_of(&changes.response_headers_to_add));
            log_headers(extension, set.chain(changes.headers_to_remove.iter().map(String::as_str)));
        }
        Some(HttpResponse::DeniedResponse(denied)) => log_headers(extension, names_of(&denied.headers)),
        Some(HttpResponse::ErrorResponse(_)) | None => {}
    }
}

/// Logs the fields of a processor's answer that are ignored in every state of the stream.
pub(crate) fn log_in_answer(extension: &Extension, message: &ProcessingResponse, picks_endpoint: bool) {
    let mut namespaces = message.dynamic_metadata.iter().flat_map(|metadata| metadata.fields.keys());
    log_present(
        extension,
        &[
            ("dynamic_metadata", namespaces.any(|name| !picks_endpoint || name != BALANCER_NAMESPACE)),
            ("override_message_timeout", message.override_message_timeout.is_some()),
            ("request_drain", message.request_drain),
        ],
    );
    match &message.response {
        Some(Response::RequestHeaders(own)) => log_in_common(extension, own.response.as_ref(), ":path", true),
        Some(Response::RequestBody(own)) => log_in_common(extension, own.response.as_ref(), ":path", false),
        Some(Response::ResponseHeaders(own)) => {
            log_in_common(extension, own.response.as_ref(), ":status", true);
        }
        Some(Response::ResponseBody(own)) => {
            log_in_common(extension, own.response.as_ref(), ":status", false);
        }
        Some(Response::RequestTrailers(own) | Response::ResponseTrailers(own)) => {
            log_in_mutation(extension, own.header_mutation.as_ref(), None);
        }
        Some(Response::ImmediateResponse(own)) => {
            log_present(extension, &[("immediate_response.details", !own.details.is_empty())]);
            log_in_mutation(extension, own.headers.as_ref(), None);
        }
        None => {}
    }
}

/// `settable` is the pseudo-header that this answer may set.
fn log_in_common(extension: &Extension, common: Option<&CommonResponse>, settable: &str, answers_head: bool) {
    let Some(common) = common else { return };
    let replaces_body = common.status() == ResponseStatus::ContinueAndReplace;
    let has_body = common.body_mutation.is_some();
    log_present(
        extension,
        &[
            ("clear_route_cache", common.clear_route_cache),
            ("trailers", common.trailers.is_some()),
            ("body_mutation without CONTINUE_AND_REPLACE", answers_head && has_body && !replaces_body),
            ("CONTINUE_AND_REPLACE in the answer to a body", !answers_head && replaces_body),
        ],
    );
    log_in_mutation(extension, common.header_mutation.as_ref(), Some(settable));
}

fn log_in_mutation(extension: &Extension, mutation: Option<&HeaderMutation>, settable: Option<&str>) {
    let Some(mutation) = mutation else { return };
    let set = names_of(&mutation.set_headers).filter(|name| Some(*name) != settable);
    log_headers(extension, set.chain(mutation.remove_headers.iter().map(String::as_str)));
}

fn names_of(options: &[HeaderValueOption]) -> impl Iterator<Item = &str> {
    options.iter().filter_map(|option| Some(option.header.as_ref()?.key.as_str()))
}

/// `Content-Length` is not logged, because Envoy requires processors to correct it, and the gateway does the same for them.
fn log_headers<'a>(extension: &Extension, changed: impl Iterator<Item = &'a str>) {
    let is_managed = |name: HeaderName| name != header::CONTENT_LENGTH && is_managed_by_gateway(&name);
    for name in changed {
        if name.starts_with(':') || HeaderName::try_from(name).is_ok_and(is_managed) {
            extension.log_ignored(&format!("a change of the header {name:.40}"));
        }
    }
}

fn log_present(extension: &Extension, fields: &[(&str, bool)]) {
    for (field, _) in fields.iter().filter(|(_, is_present)| *is_present) {
        extension.log_ignored(field);
    }
}

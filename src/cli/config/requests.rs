//! The requests for the gateway document that several commands share. Each addresses the whole document or one part.

use gogate_api::{self as api, internal as operations, schema::AnyObject};
use http::{HeaderName, header};

use crate::cli::{
    client::{Client, Error},
    fetch::{Request, get},
};

pub(super) fn get_document_call(
    part: Option<&str>,
    version: Option<u64>,
    secrets: bool,
    stale: bool,
) -> Request<AnyObject> {
    let call = match part {
        Some(part) => Request::new(operations::config::GET_PART, [part]),
        None => Request::new(operations::config::GET, []),
    };
    call.query("secrets", secrets).query("stale", stale).optional("version", version)
}

pub(super) fn apply_call(part: Option<&str>, content: &str, dry_run: bool) -> Request<api::Applied> {
    let call = match part {
        Some(part) => Request::new(operations::config::APPLY_PART, [part]),
        None => Request::new(operations::config::APPLY, []),
    };
    call.flag("dry_run", dry_run)
        .header(header::CONTENT_TYPE, "application/yaml")
        .with_body(content.to_owned())
}

pub(super) fn patch_call(part: &str, json: String, dry_run: bool) -> Request<api::Applied> {
    let call = Request::new(operations::config::PATCH_PART, [part]).flag("dry_run", dry_run);
    call.header(header::CONTENT_TYPE, "application/json").with_body(json)
}

/// Lets the node omit comments, hashes and older versions, for which it would have to process the whole document.
pub(super) fn brief<R>(call: Request<R>) -> Request<R> {
    call.header(HeaderName::from_static("x-gogate-brief"), "true")
}

/// Returns at least the newest two versions that changed `part`, or the document if `part` is `None`.
pub(super) async fn newest_versions(
    client: &Client,
    part: Option<&str>,
    stale: bool,
) -> Result<Vec<api::Version>, Error> {
    let call = Request::new(operations::config::LIST_VERSIONS, [])
        .optional("part", part)
        .optional("stale", stale.then_some(true));
    get(client, &brief(call)).await
}

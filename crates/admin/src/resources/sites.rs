//! `/v1/sites`: publishes, lists, rolls back and deletes sites.

pub(crate) mod contents;

use bytes::Bytes;
use futures_util::future::join_all;
use gogate_api::{self as api, IntoProto, internal as operations, schema::Binary};
use gogate_cluster::state::Table;
use gogate_config::{
    Problem, check, check_name,
    document::{Action, DEFAULT_PART, FileSource, Files},
    problem::shown,
    tokens::Role::{Read, Write},
};
use gogate_control::{
    document_memory,
    records::Unreadable,
    sites::{
        record::{Publication, SiteRecord},
        switch::SwitchOutcome,
    },
    state_memory,
};
use gogate_proto::v1;
use gogate_site::{
    manifest::{Manifest, decode_submitted},
    pack::SITE_PACK_BYTES_MAX,
    retention::hint_at_retained_files,
    rules::{HEADERS_FILE, NOT_FOUND_FILE, REDIRECTS_FILE},
};
use gogate_telemetry::clock::wall_clock_ms;
use http::StatusCode;

use self::contents::{receive_pack, store_error};
use super::common::{state_growth::check_state_growth, time::rfc3339};
use crate::{
    call::{
        Call, GrpcRequest, Request, RequestBody, UNREACHED_HEADERS,
        body::read_body,
        empty_success,
        grpc::unary_reply,
        invocation::Invocation,
        json_request_body, json_success,
        query::{
            Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, boolean_parameter, integer_parameter,
            path_parameter, string_parameter, time_left,
        },
    },
    error::ApiError,
    response::{Response, json, no_content, with_unreached_header},
    work::run_with_memory,
};

const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// Parsing a manifest needs about this many times the size of its JSON.
const PARSED_MANIFEST_FACTOR: usize = 4;
const SITES_MAX: usize = 256;

const SITE_NAME: Parameter = path_parameter("name", "The name of the site.");
const SITE_PART: Parameter = string_parameter(
    "part",
    "The part to which the site belongs; by default its present part, or the token's.",
);

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::sites::LIST, Some(Read), |call| Box::pin(http_list(call)))
        .named("sites", "listSites", "The published sites")
        .with_parameters(&[
            boolean_parameter("progress", "List the nodes that still copy an unfinished publication."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "The sites, sorted by name.")])
        .grpc(&["Sites/List"], |call| Box::pin(grpc_list(call))),
    Call::new(operations::sites::FIND_MISSING, Some(Write), |call| Box::pin(find_missing(call)))
        .handler_checks_part()
        .named("sites", "findMissingContents", "Find the files of a site that this node lacks")
        .with_parameters(&[SITE_NAME, SITE_PART, TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::SiteManifest>())
        .with_responses(&[json_success(200, "The contents to upload.")])
        .with_error_statuses(&[409, 422]),
    Call::new(operations::sites::UPLOAD, Some(Write), |call| Box::pin(upload(call)))
        .handler_checks_part()
        .named("sites", "uploadContents", "Upload files of a site to this node")
        .with_description("Send each file as its SHA-256 (32 bytes), size (8 bytes, big-endian) and content.")
        .with_parameters(&[SITE_NAME, TIMEOUT_PARAMETER])
        .with_body(RequestBody {
            is_required: false,
            content_types: &["application/octet-stream"],
            ..json_request_body::<Binary>()
        })
        .with_responses(&[empty_success(204, "The files can be published at this node for an hour.")]),
    Call::new(operations::sites::PUBLISH, Some(Write), |call| Box::pin(publish(call)))
        .handler_checks_part()
        .named("sites", "publishSite", "Publish uploaded files as a version of a site")
        .with_description("The call is idempotent. It fails with 412 if this node lacks a file.")
        .with_parameters(&[SITE_NAME, SITE_PART, TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::SiteManifest>())
        .with_responses(&[
            json_success(200, "Every live node serves the version.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 412, 422, 504]),
    Call::new(operations::sites::ROLL_BACK, Some(Write), |call| Box::pin(http_roll_back(call)))
        .handler_checks_part()
        .named("sites", "rollBackSite", "Return to an earlier version of a site")
        .with_parameters(&[
            SITE_NAME,
            integer_parameter("version", "By default, the version that the current one replaced."),
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[
            json_success(200, "Every live node serves the version.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Sites/Rollback"], |call| Box::pin(grpc_roll_back(call))),
    Call::new(operations::sites::DELETE, Some(Write), |call| Box::pin(http_delete(call)))
        .handler_checks_part()
        .named("sites", "deleteSite", "Delete a site that no route serves")
        .with_parameters(&[SITE_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[empty_success(204, "The site was deleted.").with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Sites/Delete"], |call| Box::pin(grpc_delete(call))),
];

async fn http_list(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &list(request.invocation, request.query.flag("progress")?).await?))
}

async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListSitesRequest { stale, progress } = request.decode_message()?;
    let sites = list(request.into_invocation().with_stale(stale), progress).await?.into_proto();
    Ok(unary_reply(&v1::ListSitesReply { sites }))
}

async fn http_roll_back(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, version) = (request.path_parameter()?, request.query.number("version")?);
    let (site, unreached) = roll_back(request.invocation, &name, version).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &site), &unreached))
}

async fn grpc_roll_back(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RollbackSiteRequest { name, version } = request.decode_message()?;
    let (site, unreached) = roll_back(request.invocation_for_resource(&name)?, &name, version).await?;
    Ok(with_unreached_header(unary_reply(&site.into_proto()), &unreached))
}

async fn http_delete(request: Request<'_>) -> Result<Response, ApiError> {
    let unreached = delete(request.invocation, &request.path_parameter()?).await?;
    Ok(with_unreached_header(no_content(), &unreached))
}

async fn grpc_delete(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeleteSiteRequest { name } = request.decode_message()?;
    let unreached = delete(request.invocation_for_resource(&name)?, &name).await?;
    Ok(with_unreached_header(unary_reply(&v1::DeleteSiteReply {}), &unreached))
}

/// `GET /v1/sites`
async fn list(call: Invocation<'_>, with_progress: bool) -> Result<Vec<api::Site>, ApiError> {
    call.ensure_consistent().await?;
    let records = call.context.cluster.read(SiteRecord::read_all).readable;
    let sites = records.into_iter().map(|(name, record)| async move {
        let copies = match record.announced_manifest(wall_clock_ms()).filter(|_| with_progress) {
            Some(manifest) => call.context.sites.copies_in_progress(manifest).await,
            None => Vec::new(),
        };
        let copying =
            copies.into_iter().map(|(node, fetched_bytes)| api::SiteCopy { node, fetched_bytes }).collect();
        api::Site { copying, ..to_api_site(&name, record) }
    });
    Ok(join_all(sites).await)
}

/// `POST /v1/sites/{name}/missing`
async fn find_missing(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name, store) = (request.invocation, request.path_parameter()?, &request.context.sites.store);
    let record = record_to_publish(call, &name, request.query.text("part")?.as_deref()).await?;
    let current = record.current.and_then(|number| Some(record.versions.get(&number)?.publication.manifest));
    let manifest = read_manifest(request).await?;
    let pages_hint = hint_at_pages(call, &name, &manifest).await?;
    let compared = store.run(move |store| {
        // A damaged manifest must not prevent the publication that replaces it.
        let current = current.and_then(|content| store.read_manifest(content).ok());
        let hint = current.and_then(|current| hint_at_retained_files(&current, &manifest));
        Ok((store.reserve(&manifest.contents()), hint))
    });
    let (missing, retention_hint) = compared.await.map_err(store_error)?;
    let hints = pages_hint.into_iter().chain(retention_hint).collect();
    let missing = missing.into_iter().map(|content| content.hash.into()).collect();
    Ok(json(StatusCode::OK, &api::MissingContents { missing, hints }))
}

/// Returns a hint if the manifest has files that only `pages` uses, and no route serves the site with `pages`.
async fn hint_at_pages(
    call: Invocation<'_>,
    name: &str,
    manifest: &Manifest,
) -> Result<Option<String>, ApiError> {
    let files: Vec<_> = [REDIRECTS_FILE, HEADERS_FILE, NOT_FOUND_FILE]
        .into_iter()
        .filter(|file| manifest.contains(file))
        .collect();
    if files.is_empty() {
        return Ok(None);
    }
    let (files, routes) = (files.join(", "), routes_serving(call, name).await?);
    Ok(match routes.first() {
        _ if routes.iter().any(|(_, files)| files.pages) => None,
        Some((route, _)) => Some(format!(
            "route `{route}` serves {files} as ordinary files: add `pages: true` to its `files` to apply them"
        )),
        None => {
            Some(format!("to apply {files}, serve the site with `files: {{ site: {name}, pages: true }}`"))
        }
    })
}

/// `POST /v1/sites/{name}/contents`
async fn upload(mut request: Request<'_>) -> Result<Response, ApiError> {
    writable_record(request.invocation, &request.path_parameter()?).await?;
    receive_pack(request.context, Bytes::new(), &mut request.body, SITE_PACK_BYTES_MAX).await?;
    Ok(no_content())
}

/// `PUT /v1/sites/{name}`
async fn publish(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?);
    let Invocation { context, caller, deadline, .. } = call;
    let mut record = record_to_publish(call, &name, request.query.text("part")?.as_deref()).await?;
    let manifest = read_manifest(request).await?;
    check_state_growth(context, |_| state_memory::for_publishing(&record, manifest.files().len())).await?;
    let (files, size) = (manifest.files().len() as u64, manifest.size());
    let stored = context.sites.store.run(move |store| {
        store.reserve(&manifest.contents()).is_empty().then(|| store.write_manifest(&manifest)).transpose()
    });
    let manifest = stored.await.map_err(store_error)?.ok_or_else(|| ApiError::Stale {
        current: record.current.unwrap_or(0),
        detail: format!(
            "{} lacks some of the files: upload them to this node first; nothing was changed",
            context.node
        ),
    })?;
    let by = format!("{caller} at {}", context.node);
    let number = record.add(Publication { manifest, files, size, at_ms: wall_clock_ms(), by });
    let SwitchOutcome { record, unreached } = context.sites.switch(&name, record, number, deadline).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &to_api_site(&name, record)), &unreached))
}

/// `POST /v1/sites/{name}/rollback`. Also returns the names of the nodes that did not confirm the change.
async fn roll_back(
    call: Invocation<'_>,
    name: &str,
    version: Option<u64>,
) -> Result<(api::Site, Vec<String>), ApiError> {
    let record = writable_record(call, name).await?.ok_or_else(|| not_found(name))?;
    let is_stored = |number: &u64| record.versions.get(number).is_some_and(|version| version.was_current);
    let number = version.or(record.rollback_target()).filter(is_stored).ok_or_else(|| {
        let wanted = version.map_or("earlier version".into(), |number| format!("version {number}"));
        ApiError::NotFound(format!(
            "the site `{name}` has no {wanted}: `gogate site list {name}` shows its versions"
        ))
    })?;
    if record.versions.get(&number).is_some_and(|version| version.is_lost) {
        return Err(ApiError::Refused(format!(
            "the files of version {number} are lost: choose another version of `gogate site list {name}` with --to, or publish it again"
        )));
    }
    let SwitchOutcome { record, unreached } =
        call.context.sites.switch(name, record, number, call.deadline).await?;
    Ok((to_api_site(name, record), unreached))
}

/// `DELETE /v1/sites/{name}`. Returns the names of the nodes that did not confirm the change.
async fn delete(call: Invocation<'_>, name: &str) -> Result<Vec<String>, ApiError> {
    let record = read_record(call, name)
        .await?
        .unwrap_or_else(|unreadable| Some(SiteRecord::for_removal(&unreadable)));
    let record = record.ok_or_else(|| not_found(name))?;
    if let Some((route, _)) = routes_serving(call, name).await?.first() {
        return Err(ApiError::Refused(format!(
            "route `{route}` serves the site `{name}`: remove the route first; nothing was changed"
        )));
    }
    Ok(call.context.sites.remove(name, &record, call.deadline).await?)
}

fn not_found(name: &str) -> ApiError {
    ApiError::NotFound(format!("there is no site `{name}`: `gogate site list` shows the sites"))
}

fn unreadable_site_error(record: &Unreadable) -> ApiError {
    ApiError::Refused(format!("{record}: upgrade this node, or delete the site"))
}

fn validate_name(kind: &str, name: &str) -> Result<(), ApiError> {
    check_name(name).map_err(|rule| {
        ApiError::Malformed(format!("`{}` cannot be the name of a {kind}: {rule}", shown(name)))
    })
}

/// Reads the record of a site, if it exists, and checks that the caller may change it.
async fn writable_record(call: Invocation<'_>, name: &str) -> Result<Option<SiteRecord>, ApiError> {
    read_record(call, name).await?.map_err(|unreadable| unreadable_site_error(&unreadable))
}

/// Like [`writable_record`], but also returns an unreadable record. A team's token may not change such a site, because its part is
/// unknown.
async fn read_record(
    call: Invocation<'_>,
    name: &str,
) -> Result<Result<Option<SiteRecord>, Unreadable>, ApiError> {
    validate_name("site", name)?;
    call.context.cluster.linearizable(time_left(call.deadline)).await?;
    let record = call.context.cluster.read(|state| SiteRecord::read(state, name));
    match &record {
        Ok(None) => {}
        Ok(Some(record)) => call.caller.check_may_change_part(Some(&record.part))?,
        Err(_) => call.caller.check_may_change_part(None)?,
    }
    Ok(record)
}

/// Returns the existing or new record to which the caller may add a version, assigned to `part` if that is given.
async fn record_to_publish(
    call: Invocation<'_>,
    name: &str,
    part: Option<&str>,
) -> Result<SiteRecord, ApiError> {
    let own_part = call.caller.part_grant().map(|grant| grant.name.as_str());
    let mut record = match writable_record(call, name).await? {
        Some(record) => record,
        None => new_record(call, name, part.or(own_part).unwrap_or(DEFAULT_PART)).await?,
    };
    if let Some(part) = part {
        validate_name("part", part)?;
        call.caller.check_may_change_part(Some(part))?;
        record.part = part.into();
    }
    Ok(record)
}

async fn new_record(call: Invocation<'_>, name: &str, part: &str) -> Result<SiteRecord, ApiError> {
    if call.context.cluster.read(|state| state.records().count(Table::Sites)) >= SITES_MAX {
        return Err(ApiError::Refused(format!(
            "a cluster can have at most {SITES_MAX} sites: delete one first"
        )));
    }
    // A route may name a site before it exists. A team must neither supply nor receive another team's files that way.
    let is_limited = call.caller.part_grant().is_some();
    let routes = routes_serving(call, name).await?;
    let mut owners = routes.iter().map(|(route, files)| (route, &files.part));
    match owners.find(|(_, owner)| *owner != part && (is_limited || *owner != DEFAULT_PART)) {
        Some((route, owner)) => Err(ApiError::Refused(format!(
            "route `{route}` of the part `{owner}` already names the site `{name}`: publish it with `--part {owner}`, or choose another name"
        ))),
        None => Ok(SiteRecord::new(part.into())),
    }
}

/// Returns the name and the settings of each route that serves a site.
async fn routes_serving(call: Invocation<'_>, site: &str) -> Result<Vec<(String, Files)>, ApiError> {
    let Some(current) = call.context.cluster.read(|state| state.documents().current().cloned()) else {
        return Ok(Vec::new());
    };
    let routes = run_with_memory(
        "the routes could not be read",
        document_memory::for_parsing(&current.content),
        move || file_routes(&current.content),
    )
    .await??;
    let source = FileSource::Site(site.into());
    Ok(routes.into_iter().filter(|(_, files)| files.source == source).collect())
}

/// Returns the name and the settings of each `files` route of a whole document.
fn file_routes(document: &str) -> Result<Vec<(String, Files)>, ApiError> {
    // Avoid parsing most documents. YAML can also spell a key with backslash escapes.
    if !document.contains("files") && !document.contains('\\') {
        return Ok(Vec::new());
    }
    let (document, _) = check::stored_document(document).map_err(ApiError::Invalid)?;
    let routes = document.routes.into_iter().filter_map(|route| match route.action {
        Action::Files(files) => Some((route.name, *files)),
        _ => None,
    });
    Ok(routes.collect())
}

async fn read_manifest(request: Request<'_>) -> Result<Manifest, ApiError> {
    let body = read_body(request.body, MANIFEST_BYTES_MAX, request.invocation.deadline).await?;
    let parsed =
        run_with_memory("the manifest could not be read", body.len() * PARSED_MANIFEST_FACTOR, move || {
            let submitted = decode_submitted(&body)
                .map_err(|error| ApiError::Malformed(format!("the body is not a manifest: {error}")))?;
            Manifest::new(submitted).map_err(|problem| {
                ApiError::Invalid(vec![Problem { path: "files".into(), ..Problem::general(problem, None) }])
            })
        });
    parsed.await?
}

fn to_api_site(name: &str, record: SiteRecord) -> api::Site {
    let published = record.versions.into_iter().rev().filter(|(_, version)| version.was_current);
    let versions = published.map(|(number, version)| {
        let Publication { files, size, at_ms, by, .. } = version.publication;
        api::SiteVersion { version: number, files, size, at: rfc3339(at_ms), by, lost: version.is_lost }
    });
    api::Site {
        name: name.into(),
        part: record.part,
        version: record.current.unwrap_or(0),
        versions: versions.collect(),
        copying: Vec::new(),
    }
}

//! `/v1/secrets`: stores, lists, restores and deletes the secrets that documents refer to. No response contains a value.

use std::sync::Arc;

use gogate_api::{self as api, IntoProto, internal as operations};
use gogate_cluster::state::{Outcome, RELEASES_SINCE};
use gogate_config::{
    Problem, check, check_name,
    document::{Secret, SecretReference},
    problem::shown,
    references::{SECRET_BYTES_MAX, parse_secret_value},
    tokens::Role::{Admin, Read},
};
use gogate_control::{
    document_memory,
    rollouts::secret_watches,
    secrets::{
        SecretError,
        stored::{ENFORCEMENT_TOPIC, STORED_SECRETS_SINCE, SecretDescription, StoredSecret, StoredSecrets},
    },
};
use gogate_proto::v1;
use gogate_telemetry::clock::wall_clock_ms;
use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use super::{
    common::{
        outcome_to_error, required_format::require_format, state_growth::check_state_growth, time::rfc3339,
    },
    config::secret_use,
};
use crate::{
    call::{
        Call, GrpcRequest, Request, RequestBody, UNREACHED_HEADERS,
        body::read_body,
        empty_success,
        grpc::unary_reply,
        invocation::Invocation,
        json_request_body, json_success,
        query::{
            NAME_SCHEMA, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, integer_parameter,
            path_parameter, string_parameter, time_left,
        },
        trial_options::WATCH,
    },
    context::Context,
    error::ApiError,
    response::{Response, json, no_content, with_unreached_header},
    work::{run_on_blocking_thread, run_with_memory},
};

/// Leaves room for carriage returns, which are not stored.
const BODY_BYTES_MAX: usize = 2 * SECRET_BYTES_MAX;

/// Leaves most of the encrypted store to certificates.
const SECRETS_MAX: usize = 16_000;

const SECRET_NAME: Parameter =
    path_parameter("name", "The name, as in `${secret:NAME}`.").with_schema(NAME_SCHEMA);

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::secrets::LIST, Some(Read), |call| Box::pin(http_list(call)))
        .named("config", "listSecrets", "The stored secrets, without their values")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "Sorted by name.")])
        .grpc(&["Secrets/List"], |call| Box::pin(grpc_list(call))),
    Call::new(operations::secrets::SET, Some(Admin), |call| Box::pin(http_put(call)))
        .named("config", "setSecret", "Store or rotate a secret")
        .with_description("The body is the value. A value that the current document cannot use is refused.")
        .with_parameters(&[
            SECRET_NAME,
            string_parameter("part", "The part whose tokens may use it. Empty for none, absent to keep it."),
            integer_parameter(
                "keep_free",
                "Refuse the value unless this many bytes of the store remain free.",
            ),
            WATCH,
            TIMEOUT_PARAMETER,
        ])
        .with_body(RequestBody { content_types: &["text/plain"], ..json_request_body::<String>() })
        .with_responses(&[
            json_success(200, "Every live node uses the value.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Secrets/Set"], |call| Box::pin(grpc_put(call))),
    Call::new(operations::secrets::UNDO, Some(Admin), |call| Box::pin(http_undo(call)))
        .named("config", "undoSecret", "Restore the value that the last rotation has replaced")
        .with_description("It works once for each rotation, within a day.")
        .with_parameters(&[SECRET_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[
            json_success(200, "Every live node uses the restored value.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504]),
    Call::new(operations::secrets::DELETE, Some(Admin), |call| Box::pin(http_delete(call)))
        .named("config", "deleteSecret", "Delete a secret that is not in use")
        .with_parameters(&[SECRET_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[empty_success(204, "The secret is deleted.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Secrets/Delete"], |call| Box::pin(grpc_delete(call))),
];

async fn http_list(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &list(request.invocation).await?))
}

async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListSecretsRequest { stale } = request.decode_message()?;
    let secrets = list(request.into_invocation().with_stale(stale)).await?.into_proto();
    Ok(unary_reply(&v1::ListSecretsReply { secrets }))
}

async fn http_put(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name, part) = (request.invocation, request.path_parameter()?, request.query.get("part")?);
    let body = read_body(request.body, BODY_BYTES_MAX, call.deadline).await?;
    if let Some(reserved) = request.query.number("keep_free")? {
        let free = call.context.cluster.read(|state| state.sealed().free_bytes());
        if (free as u64) < reserved.saturating_add(body.len() as u64) {
            return Err(ApiError::SecretStoreFull(format!(
                "the secret store has {free} free bytes, of which {reserved} must remain free; delete unused secrets"
            )));
        }
    }
    let (secret, unreached) = put(call, &name, part.as_deref(), &body).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &secret), &unreached))
}

async fn grpc_put(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::SetSecretRequest { name, value, part } = request.decode_message()?;
    let call = request.invocation_for_resource(&name)?;
    let (secret, unreached) = put(call, &name, part.as_deref(), value.as_bytes()).await?;
    Ok(with_unreached_header(unary_reply(&secret.into_proto()), &unreached))
}

async fn http_undo(request: Request<'_>) -> Result<Response, ApiError> {
    let (secret, unreached) = undo(request.invocation, &request.path_parameter()?).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &secret), &unreached))
}

async fn http_delete(request: Request<'_>) -> Result<Response, ApiError> {
    delete(request.invocation, &request.path_parameter()?).await.map(|()| no_content())
}

async fn grpc_delete(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeleteSecretRequest { name } = request.decode_message()?;
    delete(request.invocation_for_resource(&name)?, &name).await?;
    Ok(unary_reply(&v1::DeleteSecretReply {}))
}

/// `GET /v1/secrets`
async fn list(call: Invocation<'_>) -> Result<Vec<api::StoredSecret>, ApiError> {
    call.ensure_consistent().await?;
    let (store, references) = (call.context.stored_secrets(), references_in_use(call.context).await?);
    let listed = run_on_blocking_thread("the secrets could not be read", move || {
        let describe = |name: &String| Ok(describe(name, store.get(name)?.description, &references));
        store.names().iter().map(describe).collect::<Result<Vec<_>, String>>()
    });
    listed.await?.map_err(ApiError::Unavailable)
}

/// `PUT /v1/secrets/{name}`. Without `part`, the secret keeps its part, and an empty `part` removes it. Also returns
/// the nodes that did not confirm that they use the value.
async fn put(
    call: Invocation<'_>,
    name: &str,
    part: Option<&str>,
    body: &[u8],
) -> Result<(api::StoredSecret, Vec<String>), ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    for name in [name].into_iter().chain(part.filter(|part| !part.is_empty())) {
        check_name(name)
            .map_err(|rule| ApiError::Malformed(format!("`{}` cannot be a name: {rule}", shown(name))))?;
    }
    let value = parse_secret_value(body).map_err(|problem| ApiError::Invalid(vec![problem]))?;
    require_format(call, STORED_SECRETS_SINCE, "stored secrets").await?;
    let (store, references) = (context.stored_secrets(), references_in_use(context).await?);
    let is_in_use = references.iter().any(|reference| reference.name == name);
    let replaced_bytes = store.value(name).map_or(0, |replaced| replaced.0.len());
    check_state_growth(context, |_| value.0.len().saturating_sub(replaced_bytes)).await?;
    if is_in_use {
        check_value(context, name, &value).await?;
    }
    let (revision, description) = loop {
        let mut secret = next_version(&store, name, value.clone())?;
        secret.description.by = caller.to_string();
        if let Some(part) = part {
            secret.description.part = Some(part.to_owned()).filter(|part| !part.is_empty());
        }
        prepare_rotation(call, name, &secret, is_in_use).await?;
        match store.put(name, &secret).await {
            Err(SecretError::Conflict { .. }) if Instant::now() < deadline => {}
            stored => break (stored.map_err(api_error)?, secret.description),
        }
    };
    let unreached = context.cluster.wait_until_enforced(ENFORCEMENT_TOPIC, revision).await;
    Ok((describe(name, description, &references), unreached))
}

/// Retains the value that `next` replaces, and begins the watch that the caller has requested.
async fn prepare_rotation(
    call: Invocation<'_>,
    name: &str,
    next: &StoredSecret,
    is_in_use: bool,
) -> Result<(), ApiError> {
    let (cluster, store) = (&call.context.cluster, call.context.stored_secrets());
    let current =
        store.get(name).ok().filter(|_| is_in_use && cluster.read(|state| state.format() >= RELEASES_SINCE));
    if call.trial.watch_ms.is_some() {
        require_format(call, RELEASES_SINCE, "watches of secrets").await?;
        if current.is_none() {
            let problem =
                "only the rotation of a secret that the document uses can be watched; nothing was changed";
            return Err(ApiError::Refused(problem.into()));
        }
    }
    if let Some(current) = current {
        match store.retain_for_undo(name, current, &next.value).await {
            Err(error) if call.trial.watch_ms.is_some() => {
                return Err(ApiError::Unavailable(format!("{error}; nothing was changed")));
            }
            // A full store must not prevent the withdrawal of a leaked value.
            Err(error) => {
                tracing::warn!(secret = name, %error, "cannot retain the replaced value of a secret, so its rotation cannot be undone");
            }
            Ok(()) => {}
        }
    }
    let Some(watch_ms) = call.trial.watch_ms else { return Ok(()) };
    let watch = secret_watches::begin(cluster, name, next.description.version, watch_ms).await;
    match cluster.propose(watch, time_left(call.deadline)).await? {
        Outcome::RecordsWritten { .. } => Ok(()),
        outcome => Err(outcome_to_error(outcome)),
    }
}

/// `POST /v1/secrets/{name}/undo`. Also returns the nodes that did not confirm that they use the restored value.
async fn undo(call: Invocation<'_>, name: &str) -> Result<(api::StoredSecret, Vec<String>), ApiError> {
    call.ensure_consistent().await?;
    let (context, store) = (call.context, call.context.stored_secrets());
    store.get(name).map_err(ApiError::NotFound)?;
    let mut secret = store.undone(name).ok_or_else(|| {
        ApiError::Refused(format!(
            "the secret `{name}` has no rotation of the last day that can be undone: store the value with `gogate secret set {name}`"
        ))
    })?;
    check_value(context, name, &secret.value).await?;
    secret.description.by = format!("{}, undo of version {}", call.caller, secret.description.version - 1);
    let revision = store.put(name, &secret).await.map_err(api_error)?;
    let unreached = context.cluster.wait_until_enforced(ENFORCEMENT_TOPIC, revision).await;
    Ok((describe(name, secret.description, &references_in_use(context).await?), unreached))
}

/// `DELETE /v1/secrets/{name}`
async fn delete(call: Invocation<'_>, name: &str) -> Result<(), ApiError> {
    call.ensure_consistent().await?;
    let store = call.context.stored_secrets();
    if !store.names().iter().any(|stored| stored == name) {
        return Err(ApiError::NotFound(format!(
            "there is no secret `{}`: see `gogate secret list`",
            shown(name)
        )));
    }
    if let Some(reference) = references_in_use(call.context).await?.iter().find(|own| own.name == name) {
        return Err(ApiError::Refused(format!(
            "the secret `{name}` is in use by {}: remove that reference first; nothing was changed",
            reference.location()
        )));
    }
    let removed = timeout_at(call.deadline, store.remove(name)).await;
    removed.map_err(|_| ApiError::Unknown("the secret may still be deleted".into()))?.map_err(api_error)
}

fn next_version(store: &StoredSecrets, name: &str, value: Secret) -> Result<StoredSecret, ApiError> {
    let now = wall_clock_ms();
    let (revision, before) = match store.get(name) {
        Ok(old) => (old.revision, old.description),
        Err(_) if store.names().len() >= SECRETS_MAX => {
            return Err(ApiError::Refused(format!(
                "the cluster stores {SECRETS_MAX} secrets already: delete one"
            )));
        }
        Err(_) => (0, SecretDescription { created_at_ms: now, ..SecretDescription::default() }),
    };
    let description = SecretDescription { version: before.version + 1, updated_at_ms: now, ..before };
    Ok(StoredSecret { revision, description, value })
}

/// Checks that every entry that refers to the secret can run with `value`. Failures of other entries are ignored, so
/// that the secrets of a restored cluster can be set one after another.
async fn check_value(context: &Context, name: &str, value: &Secret) -> Result<(), ApiError> {
    let (store, (_, documents)) = (context.stored_secrets(), documents_in_use(context));
    let (name, value) = (name.to_owned(), value.clone());
    let checked = run_with_memory(
        "the value could not be checked",
        documents.iter().map(|text| document_memory::for_compiling(text)).max().unwrap_or(0),
        move || -> Result<(), Vec<Problem>> {
            let lookup = |wanted: &str| if wanted == name { Ok(value.clone()) } else { store.value(wanted) };
            for content in documents {
                secret_use::check_users_of(check::resolved_document(&content, &lookup)?.0, &name, &store)?;
            }
            Ok(())
        },
    );
    checked.await?.map_err(ApiError::Invalid)
}

/// Returns the current document and the one that awaits activation, each with its hash.
fn documents_in_use(context: &Context) -> (Vec<String>, Vec<Arc<str>>) {
    context.cluster.read(|state| {
        let versions = state.documents().current().into_iter().chain(state.documents().staged());
        // An automatic revert must be able to restore the version before a trial.
        let versions = versions.chain(state.rollouts().trials().map(|trial| &trial.previous));
        versions.map(|version| (version.sha256.clone(), version.content.clone())).unzip()
    })
}

/// The result is cached, because a controller may store thousands of secrets beside one large document.
async fn references_in_use(context: &Context) -> Result<Arc<[SecretReference]>, ApiError> {
    // The lock allows one request at a time to parse the document, so that a flood of reads cannot take more than one core.
    let mut cached = Arc::clone(&context.views.secret_references).lock_owned().await;
    let (hashes, documents) = documents_in_use(context);
    if let Some((_, references)) = cached.as_ref().filter(|(own, _)| *own == hashes) {
        return Ok(Arc::clone(references));
    }
    run_with_memory(
        "the document could not be read",
        documents.iter().map(|text| document_memory::for_parsing(text)).max().unwrap_or(0),
        move || {
            let parsed = documents.iter().filter_map(|content| check::stored_document(content).ok());
            let references: Arc<[_]> = parsed.flat_map(|(document, _)| document.secrets.0).collect();
            *cached = Some((hashes, Arc::clone(&references)));
            references
        },
    )
    .await
}

fn describe(name: &str, description: SecretDescription, references: &[SecretReference]) -> api::StoredSecret {
    let SecretDescription { version, created_at_ms, updated_at_ms, by, part } = description;
    let mut used_by: Vec<_> =
        references.iter().filter(|own| own.name == name).map(SecretReference::location).collect();
    used_by.sort();
    used_by.dedup();
    let (created_at, updated_at) = (rfc3339(created_at_ms), rfc3339(updated_at_ms));
    api::StoredSecret { name: name.to_owned(), version, created_at, updated_at, by, part, used_by }
}

fn api_error(error: SecretError) -> ApiError {
    match error {
        SecretError::Unknown(detail) => ApiError::Unknown(detail),
        error if error.is_store_full() => ApiError::SecretStoreFull(error.to_string()),
        error => ApiError::Unavailable(format!("{error}; nothing was changed")),
    }
}

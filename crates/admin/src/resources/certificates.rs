//! `/v1/certificates`: the certificates of the gateway document and their state on each node.
//!
//! Listing works without a quorum, because operators need the list when clients cannot connect. Only
//! an export returns a private key.

use std::{collections::BTreeMap, time::Duration};

use gogate_api::{self as api, FromProto, IntoProto, internal as operations};
use gogate_cluster::CertificateReport;
use gogate_config::{
    Problem, check,
    document::{Acme, Certificate},
    problem::shown,
    tokens::Role::{Admin, Read, Write},
};
use gogate_control::{
    certificates::{self, ImportError, Progress, Renewing},
    document_memory,
    secrets::SecretError,
};
use gogate_proto::v1;
use gogate_telemetry::clock::wall_clock_s;
use http::StatusCode;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::common::{ok_json, time::rfc3339};
use crate::{
    call::{
        Call, GrpcRequest, Request,
        body::{parse_request, read_body},
        grpc::unary_reply,
        invocation::Invocation,
        json_request_body, json_success,
        query::{STALE_READ_PARAMETER, TIMEOUT_PARAMETER, path_parameter},
        text_success,
    },
    context::Context,
    error::ApiError,
    response::{Response, json, text},
    work::run_with_memory,
};

/// Timeout for a node's report of its certificates.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Default timeout of a renewal. It is longer than for other calls, because the renewal waits for a CA.
const RENEW_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a JSON body with a certificate and its key.
const BODY_BYTES_MAX: usize = 64 << 10;

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::certificates::LIST, Some(Read), |call| Box::pin(http_list(call)))
        .named("certificates", "listCertificates", "The certificates of the gateway document")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With their state on each node.")])
        .with_error_statuses(&[422])
        .grpc(&["Certificates/List"], |call| Box::pin(grpc_list(call))),
    Call::new(operations::certificates::IMPORT, Some(Write), |call| Box::pin(import(call)))
        .named(
            "certificates",
            "importCertificate",
            "Take over a certificate, to be served and renewed instead of ordered",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::CertificateWithKey>())
        .with_responses(&[json_success(200, "The certificate is stored encrypted.")])
        .with_error_statuses(&[422, 504]),
    Call::new(operations::certificates::RENEW, Some(Write), |call| Box::pin(http_renew(call)))
        .named("certificates", "renewCertificate", "Order a certificate anew")
        .with_description(
            "For those with `acme`. `timeout` is 60s by default. After 409 for a failed attempt and after \
             504, the cluster goes on trying.",
        )
        .with_parameters(&[path_parameter("name", "The name of the certificate."), TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "Every node that responds serves the new one.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Certificates/Renew"], |call| Box::pin(grpc_renew(call))),
    Call::new(operations::certificates::EXPORT, Some(Admin), |call| Box::pin(http_export(call)))
        .named("certificates", "exportCertificate", "Export an ACME certificate with its private key")
        .with_parameters(&[path_parameter("name", "The name of the certificate."), TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The current certificate.")])
        .with_error_statuses(&[404, 409])
        .grpc(&["Certificates/Export"], |call| Box::pin(grpc_export(call))),
    Call::new(operations::certificates::LIST_ACCOUNTS, Some(Read), |call| Box::pin(http_list_accounts(call)))
        .named("certificates", "listAcmeAccounts", "The cluster's accounts at CAs")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "Without private keys.")])
        .grpc(&["Certificates/ListAccounts"], |call| Box::pin(grpc_list_accounts(call))),
    Call::new(operations::certificates::IMPORT_ACCOUNT, Some(Admin), |call| {
        Box::pin(http_import_account(call))
    })
    .named("certificates", "importAcmeAccount", "Use an existing account at a CA")
    .with_description("The node looks up the key at the CA. `timeout` is 60s by default.")
    .with_parameters(&[TIMEOUT_PARAMETER])
    .with_body(json_request_body::<api::AcmeAccountKey>())
    .with_responses(&[json_success(200, "Later orders use this account.")])
    .with_error_statuses(&[404, 409, 422, 504])
    .grpc(&["Certificates/ImportAccount"], |call| Box::pin(grpc_import_account(call))),
    Call::new(operations::certificates::INTERNAL_CA, Some(Read), |call| Box::pin(get_internal_ca_root(call)))
        .named("certificates", "getInternalCa", "The certificate of the cluster's own CA")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[text_success(200, "In PEM, for clients to trust.")])
        .with_error_statuses(&[404]),
];

async fn http_list(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&list(request.invocation).await?)
}

async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListCertificatesRequest {} = request.decode_message()?;
    let certificates = list(request.into_invocation()).await?.into_proto();
    Ok(unary_reply(&v1::ListCertificatesReply { certificates }))
}

async fn http_renew(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&renew(request.invocation, request.path_parameter()?.into_owned()).await?)
}

async fn grpc_renew(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RenewCertificateRequest { name } = request.decode_message()?;
    Ok(unary_reply(&renew(request.invocation_for_resource(&name)?, name).await?.into_proto()))
}

async fn http_export(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&export(request.invocation, &request.path_parameter()?).await?)
}

async fn grpc_export(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ExportCertificateRequest { name } = request.decode_message()?;
    Ok(unary_reply(&export(request.invocation_for_resource(&name)?, &name).await?.into_proto()))
}

async fn http_list_accounts(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&list_accounts(request.invocation).await?)
}

async fn grpc_list_accounts(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListAcmeAccountsRequest {} = request.decode_message()?;
    let accounts = list_accounts(request.into_invocation()).await?.into_proto();
    Ok(unary_reply(&v1::ListAcmeAccountsReply { accounts }))
}

async fn http_import_account(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, BODY_BYTES_MAX, request.invocation.deadline).await?;
    let api::AcmeAccountKey { certificate, key } = parse_request(&body)?;
    ok_json(&import_account(request.invocation, &certificate, &key).await?)
}

async fn grpc_import_account(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let api::AcmeAccountKey { certificate, key } = FromProto::from_proto(request.decode_message()?);
    Ok(unary_reply(&import_account(request.into_invocation(), &certificate, &key).await?.into_proto()))
}

/// `GET /v1/certificates`
async fn list(call: Invocation<'_>) -> Result<Vec<api::Certificate>, ApiError> {
    Ok(certificate_states(
        call.context,
        declared_certificates(call.context).await?,
        REPORT_TIMEOUT.min(call.timeout()),
    )
    .await)
}

/// `POST /v1/certificates`
async fn import(Request { context, query, body, .. }: Request<'_>) -> Result<Response, ApiError> {
    let api::CertificateWithKey { cert: chain, key } =
        parse_request(&read_body(body, BODY_BYTES_MAX, query.deadline()?).await?)?;
    context.cluster.linearizable(query.timeout()?).await?;
    let imported = certificates::import(&context.secrets, &context.proxy.table(), chain, key).await;
    let imported = imported.map_err(import_error)?;
    let about = api::ImportedCertificate {
        domains: imported.domains(),
        not_after: format_timestamp(imported.not_after()),
    };
    Ok(json(StatusCode::OK, &about))
}

fn certificate_not_found(name: &str) -> ApiError {
    ApiError::NotFound(format!(
        "no certificate is named `{}`: `gogate certificate list` shows the names",
        shown(name)
    ))
}

/// `POST /v1/certificates/{name}/renew`
async fn renew(call: Invocation<'_>, name: String) -> Result<api::Certificate, ApiError> {
    let (context, deadline) =
        (call.context, Instant::now() + call.requested_timeout.unwrap_or(RENEW_TIMEOUT));
    context.cluster.linearizable(call.timeout()).await?;
    let Some(certificate) = declared_certificates(context).await?.remove(&name) else {
        return Err(certificate_not_found(&name));
    };
    if !matches!(certificate, Certificate::Acme { .. }) {
        return Err(ApiError::Refused(format!(
            "certificate `{name}` is not ordered by gogate: replace its files or its text, or declare it with `acme`"
        )));
    }
    let advice = format!("`gogate certificate get {name}` shows how it goes on");
    let revision = match timeout_at(deadline, context.certificates.renew(&name)).await {
        Ok(Ok(Renewing::Done(revision))) => revision,
        Ok(Ok(Renewing::Failed(reason))) if context.certificates.settings(&name).is_none() => {
            return Err(ApiError::Refused(format!("certificate `{name}` is no longer renewed: {reason}")));
        }
        Ok(Ok(Renewing::Failed(reason))) => {
            return Err(ApiError::Refused(format!(
                "certificate `{name}` is not renewed yet: {reason}; {advice}"
            )));
        }
        Ok(Err(SecretError::Unknown(reason))) => return Err(ApiError::Unknown(reason)),
        Ok(Err(error)) => return Err(ApiError::Unavailable(error.to_string())),
        Err(_) => return Err(ApiError::Unknown(format!("the CA has not issued `{name}` yet: {advice}"))),
    };
    let left = deadline.saturating_duration_since(Instant::now());
    let behind = context.certificates.nodes_behind(&name, revision, left).await;
    if !behind.is_empty() {
        let behind = behind.join(", ");
        return Err(ApiError::Unknown(format!(
            "`{name}` is renewed, but not served by {behind} yet: {advice}"
        )));
    }
    let renewed = certificate_states(context, BTreeMap::from([(name, certificate)]), REPORT_TIMEOUT).await;
    Ok(renewed.into_iter().next().unwrap_or_default())
}

/// `POST /v1/certificates/{name}/export`
async fn export(call: Invocation<'_>, name: &str) -> Result<api::ExportedCertificate, ApiError> {
    call.context.cluster.linearizable(call.timeout()).await?;
    acme_settings(call.context, name)?;
    let (cert, key) = call.context.certificates.export(name).ok_or_else(|| {
        ApiError::Refused(format!(
            "certificate `{name}` is not issued yet: `gogate certificate get {name}` shows why"
        ))
    })?;
    Ok(api::ExportedCertificate { cert, key })
}

/// `GET /v1/acme-accounts`
async fn list_accounts(call: Invocation<'_>) -> Result<Vec<api::AcmeAccount>, ApiError> {
    call.ensure_consistent().await?;
    Ok(certificates::list_accounts(&call.context.secrets))
}

/// `POST /v1/acme-accounts`
async fn import_account(
    call: Invocation<'_>,
    certificate: &str,
    key: &str,
) -> Result<api::AcmeAccount, ApiError> {
    let deadline = Instant::now() + call.requested_timeout.unwrap_or(RENEW_TIMEOUT);
    call.context.cluster.linearizable(call.timeout()).await?;
    let acme = acme_settings(call.context, certificate)?;
    let imported =
        timeout_at(deadline, certificates::import_account(&call.context.certificates, &acme, key)).await;
    imported
        .map_err(|_| ApiError::Unknown("the account was not confirmed in time: repeat the import".into()))?
        .map_err(import_error)
}

/// Returns the active settings of a certificate that the cluster orders.
fn acme_settings(context: &Context, name: &str) -> Result<Acme, ApiError> {
    context.certificates.settings(name).ok_or_else(|| match context.proxy.table().routing.certificates.get(name) {
        Some(_) => ApiError::Refused(format!("certificate `{name}` is not ordered by gogate: name one that `gogate certificate list` shows with the source `acme`")),
        None => certificate_not_found(name),
    })
}

fn import_error(error: ImportError) -> ApiError {
    match error {
        ImportError::Unusable(problem) => ApiError::Invalid(vec![Problem::general(problem, None)]),
        ImportError::Store(SecretError::Unknown(reason)) => ApiError::Unknown(reason),
        ImportError::Store(error) => ApiError::Unavailable(error.to_string()),
    }
}

/// `GET /v1/internal-ca`
async fn get_internal_ca_root(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let root = context.certificates.root().ok_or_else(|| {
        let detail = "the cluster has no CA of its own yet: it is made a few seconds after the document first has a certificate with `directory: internal`";
        ApiError::NotFound(detail.into())
    })?;
    Ok(text(StatusCode::OK, root))
}

/// Queries all nodes for the state of `certificates` and merges their reports.
async fn certificate_states(
    context: &Context,
    certificates: BTreeMap<String, Certificate>,
    timeout: Duration,
) -> Vec<api::Certificate> {
    let names: Vec<String> = certificates.keys().cloned().collect();
    let nodes = context.cluster.member_certificates(&names, timeout).await;
    let mut certificate_states = Vec::new();
    for (index, (name, certificate)) in certificates.into_iter().enumerate() {
        let (source, mut domains, progress) = match certificate {
            Certificate::Files { .. } => ("file", Vec::new(), None),
            Certificate::Inline { .. } => ("inline", Vec::new(), None),
            Certificate::Acme { acme, .. } => {
                let progress = context.certificates.progress(&name, &acme);
                ("acme", acme.domains, Some(progress))
            }
        };
        let (mut not_after, mut seen, mut is_everywhere) = (None, BTreeMap::new(), true);
        for (member, reports) in &nodes {
            let report = reports.as_ref().and_then(|reports| reports.get(index)).cloned();
            let revision = progress.as_ref().map_or(0, |progress| progress.issued_revision);
            is_everywhere &=
                report.iter().all(|report| report.not_after.is_some() && report.revision >= revision);
            let report = report.unwrap_or_else(|| CertificateReport {
                problem: "the node does not respond".into(),
                ..CertificateReport::default()
            });
            if domains.is_empty() {
                domains = report.domains;
            }
            not_after = [not_after, report.not_after].into_iter().flatten().min();
            let node = api::NodeCertificate {
                not_after: report.not_after.map(format_timestamp),
                problem: report.problem,
            };
            seen.insert(member.name.clone(), node);
        }
        let has_expired = not_after.is_some_and(|end| end < wall_clock_s());
        let state = match &progress {
            Some(Progress { is_failing: true, .. }) => "failing",
            Some(Progress { is_issued, .. }) if !is_issued || !is_everywhere || has_expired => "pending",
            None if !is_everywhere || has_expired => "failing",
            Some(_) | None => "active",
        };
        let Progress { issuer, error, next_attempt, .. } = progress.unwrap_or_default();
        certificate_states.push(api::Certificate {
            name,
            domains,
            not_after: not_after.map(format_timestamp),
            source: source.into(),
            state: state.into(),
            error,
            next_attempt: next_attempt.map(format_timestamp),
            directory: issuer,
            nodes: seen,
        });
    }
    certificate_states
}

/// Returns the on-demand certificates and those of the cluster's current document. This node's active
/// document is not used, because an unreadable certificate may have kept the node on an older version.
async fn declared_certificates(context: &Context) -> Result<BTreeMap<String, Certificate>, ApiError> {
    let mut certificates = match indexed_certificates(context).await {
        Some(certificates) => certificates,
        None => parsed_certificates(context).await?,
    };
    let table = context.proxy.table();
    certificates.retain(|name, _| !table.routing.certificates.is_superseded(name));
    for (host, acme) in context.certificates.on_demand_certificates() {
        certificates
            .entry(host)
            .or_insert_with(|| Certificate::Acme { acme: Box::new(acme), is_of_route: true });
    }
    Ok(certificates)
}

/// Avoids parsing the document, because `gogate config apply` lists the certificates after every change. Returns `None` if the
/// current version has no index, or if generated routes may add certificates.
async fn indexed_certificates(context: &Context) -> Option<BTreeMap<String, Certificate>> {
    let current = context.cluster.read(|state| state.documents().stored_current().cloned())?;
    if current.version != context.published.version() || !context.published.generated().fragments.is_empty() {
        return None;
    }
    Some(context.published.index.of(&current).await?.index.certificates().clone())
}

async fn parsed_certificates(context: &Context) -> Result<BTreeMap<String, Certificate>, ApiError> {
    /// Allows only one request at a time to parse the configuration, so that a flood of admin reads cannot
    /// take more than one core from the proxy.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let Some(current) = context.cluster.read(|state| state.documents().current().cloned()) else {
        return Ok(BTreeMap::new());
    };
    let permit = CONCURRENCY_LIMIT.acquire().await.expect("the semaphore is never closed");
    let read = run_with_memory(
        "the document could not be read",
        document_memory::for_parsing(&current.content),
        move || {
            let _permit = permit;
            check::stored_document(&current.content)
        },
    );
    let (mut document, _) = read.await?.map_err(ApiError::Invalid)?;
    context.published.generated().add_to(&mut document);
    Ok(document.certificates)
}

/// Formats a Unix timestamp in seconds as RFC 3339.
fn format_timestamp(seconds: i64) -> String {
    rfc3339(u64::try_from(seconds).unwrap_or_default().saturating_mul(1000))
}

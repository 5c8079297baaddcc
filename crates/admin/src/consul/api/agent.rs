//! The write calls of Consul's agent API, for services, checks and check results.
//!
//! Registrations are authorized like `POST /v1/services`. A check result that does not change the status is
//! only a heartbeat, and adds no Raft log entry.

use std::{sync::Arc, time::Duration};

use gogate_cluster::state::{
    Agent, CONSUL_DETAILS_SINCE, CheckChange, CheckStatus, Command, InstanceHealth, Outcome, Ownership,
    ProbeOptions, Refusal, State, TAGGED_ADDRESSES_SINCE,
};
use gogate_config::problem::shown;
use gogate_control::heartbeats::Renewal;
use http::{StatusCode, request::Parts};
use tokio::time::Instant;

use super::{
    ownership::{callers_agent, callers_host, is_foreign_check, is_foreign_namesake, remember_own_instance},
    parameters::{Parameters, default_request_deadline, rest_of_path},
    registration::{self, CheckedInstance, Object, ParsedService},
    shapes::{implied_ttl_check_id, status_name},
};
use crate::{
    auth::Caller,
    call::{
        Request, TEXT_BYTES_MAX, audit::AuditSubject, body::read_body, once::IdempotencyKey, query::time_left,
    },
    context::Context,
    error::ApiError,
    resources::{
        common::outcome_to_error,
        services::{
            instance_warnings,
            registry::{OwnedInstance, registration_command},
        },
    },
    response::{Response, text},
};

/// Maximum size of a request body.
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;

/// The number of segments before the id in a path such as `/v1/agent/check/pass/{id}`.
const PATH_SEGMENTS_BEFORE_ID: usize = 4;

/// Polling interval while a write waits for the cluster to upgrade to a storage format that supports it.
const FORMAT_UPGRADE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROPOSAL_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The first storage format that has Consul's checks.
const CHECKS_SINCE_FORMAT: u8 = 6;

pub(super) struct WriteRequest<'a> {
    pub(super) context: &'a Context,
    pub(super) caller: &'a Caller,
    head: &'a Parts,
    pub(super) deadline: Instant,
}

fn empty_ok_response() -> Response {
    text(StatusCode::OK, "")
}

fn unknown_check_error(check: &str) -> ApiError {
    Refusal::UnknownCheck { check: check.into() }.into()
}

/// Truncates `text` to at most `TEXT_BYTES_MAX` bytes, at a character boundary.
fn truncate(text: &str) -> &str {
    let end = (0..=TEXT_BYTES_MAX.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// `PUT /v1/agent/service/register`
pub(super) async fn register(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let WriteRequest { context, caller, head, deadline } = write;
    let body = read_body(request.body, BODY_BYTES_MAX, deadline).await?;
    let parsed = registration::parse_json_object(&body)?;
    let service = registration::parse_service(
        Object::new(&parsed),
        &callers_host(context, caller),
        caller.is_limited(),
    )?;
    let keeps_others = !Parameters::from_request(head).flag("replace-existing-checks")?;
    write.register(service, write.agent(), keeps_others, &body).await
}

/// `PUT /v1/agent/service/deregister/{id}`
pub(super) async fn deregister(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let id = write.authorized_instance_id().await?;
    write.reject_namesake_of_own_instance(&id)?;
    write.propose(CheckChange::Deregister { id: id.as_str().into() }, &[], id).await
}

/// `PUT /v1/agent/service/maintenance/{id}`
pub(super) async fn set_maintenance_mode(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let parameters = Parameters::from_request(write.head);
    let missing = || ApiError::Malformed("`enable` is missing: add ?enable=true or ?enable=false".into());
    let enables = parameters.boolean("enable")?.ok_or_else(missing)?;
    let note = enables.then(|| Arc::from(truncate(&parameters.get("reason").unwrap_or_default())));
    let id = write.authorized_instance_id().await?;
    write.reject_namesake_of_own_instance(&id)?;
    let subject = format!("{id}: maintenance {}", if enables { "begins" } else { "ends" });
    write.propose(CheckChange::Maintain { id: id.into(), note }, &[u8::from(enables)], subject).await
}

/// `PUT /v1/agent/check/register`
pub(super) async fn add_check(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let body = read_body(request.body, BODY_BYTES_MAX, write.deadline).await?;
    let parsed = registration::parse_json_object(&body)?;
    let object = Object::new(&parsed);
    let missing = |problem: &str| ApiError::Malformed(format!("{problem}; nothing was done"));
    let id = object.text("ServiceID", TEXT_BYTES_MAX)?;
    let id = id.ok_or_else(|| missing("`ServiceID` is missing: gogate has no checks of nodes"))?;
    let check_id = object.text("ID", TEXT_BYTES_MAX)?.or(object.text("CheckID", TEXT_BYTES_MAX)?);
    let check_id =
        check_id.or(object.text("Name", TEXT_BYTES_MAX)?).ok_or_else(|| missing("`Name` is missing"))?;
    let listed = write
        .resolve_authorized_instance(id)
        .await?
        .ok_or_else(|| Refusal::UnknownInstance { id: id.into() })?;
    reject_instance_with_native_ttl(&listed)?;
    let (name, address) = (&*listed.instance.name, &*listed.instance.address);
    let (mut check, options) = registration::parse_check(
        object,
        check_id,
        CheckedInstance { id, name, address, is_limited: write.caller.is_limited() },
    )?;
    let registrar = write.caller.registration_quota(listed.is_checked);
    Arc::make_mut(&mut check.definition).id = format!("{check_id}{}", listed.id_suffix()).into();
    let (id, subject) = (listed.instance.id.clone(), format!("{check_id} of {id}"));
    let change = if write.stores_details(&[&options]).await {
        CheckChange::AddWithOptions { id, registrar, check, options }
    } else {
        CheckChange::Add { id, registrar, check }
    };
    write.propose(change, &body, subject).await
}

/// `PUT /v1/agent/check/deregister/{id}`
pub(super) async fn remove_check(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let check = rest_of_path(write.head, PATH_SEGMENTS_BEFORE_ID)?;
    write.context.cluster.linearizable(time_left(write.deadline)).await?;
    let agent = write.agent();
    let mut owners: Vec<_> =
        write.context.cluster.read(|state| state.registry().resolve_check(&check, &agent).collect());
    owners.retain(|(listed, check)| !is_foreign_check(write.context, listed, check, &agent));
    let best = owners.iter().map(|(listed, _)| listed.ownership(&agent)).max();
    owners.retain(|(listed, _)| Some(listed.ownership(&agent)) == best);
    let (instance, check) = match &*owners {
        [] => return Err(unknown_check_error(&check)),
        [(listed, check)] => (&listed.instance, check.clone()),
        _ => {
            return Err(ApiError::Refused(format!(
                "several instances have a check `{}`: register yours again with ?replace-existing-checks",
                shown(&check)
            )));
        }
    };
    write.caller.check_may_change_service(&instance.name)?;
    let subject = format!("{check} of {}", instance.id);
    write.propose(CheckChange::Remove { id: instance.id.clone(), check }, &[], subject).await
}

/// Handles `PUT /v1/agent/check/{pass,warn,fail}/{id}`, which renews a TTL check and sets its status.
pub(super) async fn set_ttl_check_status(
    request: Request<'_>,
    status: CheckStatus,
) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let note = Parameters::from_request(write.head).get("note").unwrap_or_default();
    write.renew_ttl_and_set_status(status, &note).await
}

/// `PUT /v1/agent/check/update/{id}`
pub(super) async fn update_ttl_check(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let parsed =
        registration::parse_json_object(&read_body(request.body, BODY_BYTES_MAX, write.deadline).await?)?;
    let object = Object::new(&parsed);
    let missing = || ApiError::Malformed("`Status` is missing: write passing, warning or critical".into());
    write
        .renew_ttl_and_set_status(
            object.status()?.ok_or_else(missing)?,
            object.unrestricted_string_field("Output", BODY_BYTES_MAX)?,
        )
        .await
}

/// Returns an error if the instance was registered with a TTL through gogate's own API. Consul clients see
/// that TTL as a health check, but cannot change the instance's checks.
fn reject_instance_with_native_ttl(listed: &InstanceHealth) -> Result<(), ApiError> {
    if implied_ttl_check_id(listed).is_none() {
        return Ok(());
    }
    Err(ApiError::Malformed(format!(
        "`{}` was not registered by Consul's API, and its check can only pass: use maintenance; nothing was done",
        listed.instance.id
    )))
}

impl<'a> WriteRequest<'a> {
    pub(super) fn new(request: &Request<'a>) -> Self {
        Self {
            context: request.context,
            caller: request.caller,
            head: request.head,
            deadline: default_request_deadline(),
        }
    }

    fn agent(&self) -> Agent {
        callers_agent(self.context, self.caller)
    }

    /// Registers `service` for `agent`. `payload` is the request body.
    pub(super) async fn register(
        &self,
        service: ParsedService,
        agent: Agent,
        keeps_others: bool,
        payload: &[u8],
    ) -> Result<Response, ApiError> {
        let Self { context, caller, deadline, .. } = *self;
        let ParsedService { registration, checks, mut details } = service;
        caller.check_may_change_service(&registration.name)?;
        if caller.is_limited() {
            context.cluster.linearizable(time_left(deadline)).await?;
        }
        // A concurrent registration can change the suffix, so the caller must be entitled to each possible id.
        let candidates = context.cluster.read(|state| {
            let suffixes =
                [state.registry().id_suffix_for(&registration, &agent), String::new(), agent.id_suffix()];
            suffixes.map(|suffix| state.registry().listed(&format!("{}{suffix}", registration.id)))
        });
        candidates
            .iter()
            .flatten()
            .try_for_each(|listed| caller.check_may_change_service(&listed.instance.name))?;
        let [previous, first_with_id, _] = candidates;
        if previous.is_none()
            && let Some(first) = first_with_id
            && matches!(agent, Agent::Client { .. })
        {
            let stored_id = format!("{}{}", registration.id, agent.id_suffix());
            tracing::warn!(id = %registration.id, stored_id, other = first.instance.address, "another machine has registered the same id; `gogate service` commands need the stored id, and unique ids are safer");
        }
        if let Some(previous) = &previous
            && previous.ownership(&agent) == Ownership::SameNode
            && previous.instance.address != registration.address
            && previous.status() != CheckStatus::Critical
        {
            tracing::warn!(id = %registration.id, old = previous.instance.address, new = registration.address, "a registration replaces a healthy instance of another machine; machines that share a node need different ids");
        }
        let new_instance = previous
            .is_none()
            .then(|| (registration.id.clone(), registration.name.clone(), registration.address.clone()));
        let previous = previous
            .map(|previous| OwnedInstance { instance: previous.instance, is_checked: previous.is_checked });
        let subject = format!("{} of {}", registration.id, registration.name);
        if let Agent::Client { host, .. } = &agent {
            context.views.consul_registrants.record(host, &registration.id);
            for check in &checks {
                context.views.consul_registrants.record_check(host, &check.definition.id);
            }
        }
        let stores_details = self.stores_details(&details.probes.values().collect::<Vec<_>>()).await;
        let registrar = match registration_command(context, caller, registration.clone(), previous).await? {
            Command::RegisterLimited { registrar, .. } => Some(registrar),
            _ => None,
        };
        // During a rolling upgrade, the tagged addresses are left out.
        let addresses = std::mem::take(&mut details.tagged_addresses);
        let change = if !addresses.is_empty() && context.cluster.read(State::format) >= TAGGED_ADDRESSES_SINCE
        {
            details.agent = Some(agent);
            let (details, addresses) = (Box::new(details), Box::new(addresses));
            CheckChange::RegisterWithAddresses {
                registration,
                registrar,
                checks,
                keeps_others,
                details,
                addresses,
            }
        } else if stores_details || matches!(agent, Agent::External { .. }) {
            details.agent = Some(agent);
            CheckChange::RegisterAtAgent {
                registration,
                registrar,
                checks,
                keeps_others,
                details: details.into(),
            }
        } else {
            CheckChange::Register { registration, registrar, checks, keeps_others }
        };
        let response = self.propose(change, payload, subject).await?;
        if let Some((id, name, address)) = new_instance {
            instance_warnings::log_shared_address(context, &id, &name, &address, time_left(deadline)).await;
        }
        Ok(response)
    }

    /// Returns whether to propose a command with Consul details. During a rolling upgrade they are left out,
    /// unless a probe cannot work without them. The cluster then refuses the command and names the reason.
    async fn stores_details(&self, probes: &[&ProbeOptions]) -> bool {
        self.wait_for_format().await >= CONSUL_DETAILS_SINCE
            || probes.iter().any(|probe| probe.host.is_some())
    }

    /// Returns the cluster's storage format. A new cluster briefly uses the oldest format, so this waits for
    /// the upgrade, because Consul clients do not retry.
    async fn wait_for_format(&self) -> u8 {
        loop {
            let format = self.context.cluster.read(State::format);
            if format >= CHECKS_SINCE_FORMAT || time_left(self.deadline) <= PROPOSAL_TIMEOUT_MIN {
                return format;
            }
            tokio::time::sleep(FORMAT_UPGRADE_POLL_INTERVAL).await;
        }
    }

    /// Finds the instance that the caller means by `id`, with a linearizable read. Fails if the caller may not
    /// change the instance's service.
    async fn resolve_authorized_instance(&self, id: &str) -> Result<Option<InstanceHealth>, ApiError> {
        self.context.cluster.linearizable(time_left(self.deadline)).await?;
        let agent = self.agent();
        let found = self.context.cluster.read(|state| state.registry().resolve_instance(id, &agent));
        if let Some(found) = &found {
            remember_own_instance(self.context, found, &agent);
            if is_foreign_namesake(self.context, found, &agent) {
                return Err(Refusal::UnknownInstance { id: id.into() }.into());
            }
            self.caller.check_may_change_service(&found.instance.name)?;
        }
        Ok(found)
    }

    /// Returns the stored id of the instance in the path, after checking that the caller may change it.
    async fn authorized_instance_id(&self) -> Result<String, ApiError> {
        let id = rest_of_path(self.head, PATH_SEGMENTS_BEFORE_ID)?;
        match self.resolve_authorized_instance(&id).await? {
            Some(listed) => Ok(listed.instance.id.to_string()),
            None if self.caller.is_limited() => Err(Refusal::UnknownInstance { id: id.into() }.into()),
            None => Ok(id),
        }
    }

    /// Fails if the caller's machine has registered the id of the stored instance `id`, but that instance is another machine's.
    fn reject_namesake_of_own_instance(&self, id: &str) -> Result<(), ApiError> {
        let Some(listed) = self.context.cluster.read(|state| state.registry().listed(id)) else {
            return Ok(());
        };
        let (host, plain_id) = (callers_host(self.context, self.caller), listed.plain_id(id));
        let is_namesake = matches!(listed.ownership(&self.agent()), Ownership::Foreign | Ownership::SameNode)
            && self.context.views.consul_registrants.has_registered(&host, plain_id);
        if is_namesake { Err(Refusal::UnknownInstance { id: plain_id.into() }.into()) } else { Ok(()) }
    }

    /// Submits a change through Raft. The request body `payload` is used to recognize a retried request, and
    /// `subject` names the changed object in the audit log.
    async fn propose(
        &self,
        change: CheckChange,
        payload: &[u8],
        subject: String,
    ) -> Result<Response, ApiError> {
        let command = IdempotencyKey::wrap_command(
            IdempotencyKey::from_request(self.head, payload)?,
            Command::Check(change),
        );
        self.wait_for_format().await;
        match self.context.cluster.propose(command, time_left(self.deadline)).await? {
            Outcome::Checked => {
                let mut response = empty_ok_response();
                response.extensions_mut().insert(AuditSubject(subject));
                Ok(response)
            }
            outcome => Err(outcome_to_error(outcome)),
        }
    }

    /// Renews a Consul TTL check, and stores `status` if it differs from the current status.
    ///
    /// Comparing the statuses needs a linearizable read, which can fail, for example on a node with a full
    /// disk. The TTL is therefore renewed first, so that the check does not expire in that case.
    async fn renew_ttl_and_set_status(
        &self,
        status: CheckStatus,
        output: &str,
    ) -> Result<Response, ApiError> {
        let Self { context, caller, head, deadline } = *self;
        let check = rest_of_path(head, PATH_SEGMENTS_BEFORE_ID)?;
        let (agent, mut renewed) = (self.agent(), None);
        for is_linearizable in [false, true] {
            if is_linearizable {
                context.cluster.linearizable(time_left(deadline)).await.map_err(|error| match renewed {
                    Some(_) => ApiError::Unknown(format!(
                        "the TTL is renewed, the status is not known: {}",
                        error.reason
                    )),
                    None => error.into(),
                })?;
            }
            let is_own =
                |listed: &InstanceHealth| caller.check_may_change_service(&listed.instance.name).is_ok();
            let Some((listed, check)) =
                self.find_by_ttl_check(&check, &agent).filter(|(own, _)| !own.is_lapsed && is_own(own))
            else {
                continue;
            };
            let (id, epoch) = (&listed.instance.id, listed.instance.epoch);
            let heartbeat =
                (listed.check(&check).map_or_else(|| id.clone(), |own| own.heartbeat_id(id)), epoch);
            if renewed.as_ref() != Some(&heartbeat) {
                let renewal = context.heartbeats.renew_id(heartbeat.0.clone(), epoch, deadline).await?;
                renewed = (renewal == Renewal::Lives).then_some(heartbeat);
            }
        }
        let (listed, check) =
            self.find_by_ttl_check(&check, &agent).ok_or_else(|| unknown_check_error(&check))?;
        let id = listed.instance.id.clone();
        caller.check_may_change_service(&listed.instance.name)?;
        remember_own_instance(context, &listed, &agent);
        let current_status = listed.check(&check).map_or(CheckStatus::Passing, |own| own.status);
        let is_recorded = match listed.is_lapsed {
            true => status == CheckStatus::Critical,
            false => renewed.is_some_and(|(_, epoch)| epoch == listed.instance.epoch),
        };
        if is_recorded && current_status == status {
            return Ok(empty_ok_response());
        }
        if current_status != status {
            reject_instance_with_native_ttl(&listed)?;
        }
        let (subject, output) = (format!("{id} is {}", status_name(status)), truncate(output).to_owned());
        let change = CheckChange::Report { id, epoch: None, check, status, output };
        self.propose(change, status_name(status).as_bytes(), subject).await
    }

    /// Finds the instance with this TTL check in the local replica, and the check's stored id. Prefers the
    /// instances of `agent`, and then the newest.
    fn find_by_ttl_check(&self, check: &str, agent: &Agent) -> Option<(InstanceHealth, Arc<str>)> {
        self.context.cluster.read(|state| {
            let registry = state.registry();
            let implied = || {
                let listed = registry.listed(check.strip_prefix("service:")?)?;
                implied_ttl_check_id(&listed).map(|check| (listed, check.into()))
            };
            registry
                .resolve_check(check, agent)
                .filter(|(listed, check)| {
                    listed.check(check).is_some_and(|own| own.definition.ttl_ms().is_some())
                        && !is_foreign_check(self.context, listed, check, agent)
                })
                .max_by_key(|(listed, _)| (listed.ownership(agent), listed.instance.epoch))
                .or_else(implied)
        })
    }
}

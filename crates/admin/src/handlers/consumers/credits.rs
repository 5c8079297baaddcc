//! `PUT /v1/consumers/{name}/credits/{id}`: corrects a consumer's current usage.

use gogate_api as api;
use gogate_config::check_name;
use gogate_consumers::{Amounts, ConsumerChange, Credit};

use super::{
    change::{ChangeResult, commit_dated},
    input::check_text,
    snapshot::ConsumerSnapshot,
};
use crate::{body::Fields, error::ApiError, invocation::Invocation};

pub(crate) async fn credit(
    call: Invocation<'_>,
    name: &str,
    id: &str,
    request: api::NewCredit,
) -> Result<ChangeResult<api::CreditResult>, ApiError> {
    let credit = validate(id, &request)?;
    let snapshot = ConsumerSnapshot::read(call).await?;
    let unit = snapshot.plan_unit(&snapshot.find(name)?.plan);
    let result =
        commit_dated(call, vec![ConsumerChange::Credit(name.into(), unit, credit)], &request).await?;
    let outcome = api::CreditResult { credited: result.value.id, repeated: result.value.created == 0 };
    let repeated = if outcome.repeated { ", already applied" } else { "" };
    let reason = request.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    let subject = format!("credit {id} of {} requests{repeated}{reason}", outcome.credited);
    Ok(result.with(outcome, subject))
}

fn validate(id: &str, request: &api::NewCredit) -> Result<Credit, ApiError> {
    let mut fields = Fields::default();
    if let Err(rule) = check_name(id) {
        fields.add_problem("id", "is not a valid name".into(), rule);
    }
    check_text(&mut fields, "reason", request.reason.as_deref().unwrap_or_default());
    if !matches!((request.requests, request.reset), (Some(1..), None | Some(false)) | (None, Some(true))) {
        fields.add_problem(
            "",
            "a credit requires one amount".into(),
            "set either `requests` to at least 1, or `reset` to true",
        );
    }
    fields
        .into_result()
        .map(|()| Credit { id: id.into(), amounts: request.requests.map(Amounts::of_requests) })
}

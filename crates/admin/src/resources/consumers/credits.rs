//! `PUT /v1/consumers/{name}/credits/{id}`: corrects a consumer's current usage.

use gogate_api as api;
use gogate_config::check_name;
use gogate_consumers::{Amounts, ConsumerChange, Credit};

use super::{
    change::{ChangeResult, commit_dated},
    input::check_text,
    snapshot::{ConsumerSnapshot, describe_tokens},
};
use crate::{
    call::{body::Fields, invocation::Invocation},
    error::ApiError,
};

pub(crate) async fn credit(
    call: Invocation<'_>,
    name: &str,
    id: &str,
    request: api::NewCredit,
) -> Result<ChangeResult<api::CreditResult>, ApiError> {
    let credit = validate(id, &request)?;
    let snapshot = ConsumerSnapshot::read(call).await?;
    let consumer = snapshot.find(name)?;
    let unit = snapshot.plan_unit(&consumer.plan);
    let result =
        commit_dated(call, vec![ConsumerChange::Credit(name.into(), unit, credit)], &request).await?;
    // A receipt has a field only for the requests, so the tokens are read from the state that has applied the credit.
    let subtracted = ConsumerSnapshot::local(call.context).catalog.subtracted_by_credit(consumer.id, id);
    let outcome = api::CreditResult {
        credited: result.value.id,
        repeated: result.value.created == 0,
        credited_tokens: describe_tokens(subtracted.unwrap_or_default()),
    };
    let tokens = match outcome.credited_tokens.total() {
        0 => String::new(),
        tokens => format!(" and {tokens} tokens"),
    };
    let repeated = if outcome.repeated { ", already applied" } else { "" };
    let reason = request.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    let subject = format!("credit {id} of {} requests{tokens}{repeated}{reason}", outcome.credited);
    Ok(result.with(outcome, subject))
}

fn validate(id: &str, request: &api::NewCredit) -> Result<Credit, ApiError> {
    let mut fields = Fields::default();
    if let Err(rule) = check_name(id) {
        fields.add_problem("id", "is not a valid name".into(), rule);
    }
    check_text(&mut fields, "reason", request.reason.as_deref().unwrap_or_default());
    let given = [request.requests, request.input_tokens, request.output_tokens];
    let [requests, input_tokens, output_tokens] = given.map(Option::unwrap_or_default);
    let amounts = (given != [None; 3]).then_some(Amounts { requests, input_tokens, output_tokens });
    if amounts == Some(Amounts::default()) || amounts.is_some() == (request.reset == Some(true)) {
        fields.add_problem(
            "",
            "a credit requires one amount".into(),
            "set either `requests`, `input_tokens` or `output_tokens` to at least 1, or `reset` to true",
        );
    }
    fields.into_result().map(|()| Credit { id: id.into(), amounts })
}

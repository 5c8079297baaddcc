//! The admin calls for versions on trial and canaries, with their HTTP and gRPC adapters.

use gogate_api::{self as api, IntoProto};
use gogate_config::tokens::Role::{Read, Write};
use gogate_control::rollouts::progress::Phase;
use gogate_proto::v1;
use http::StatusCode;

use crate::{
    call::{
        Call, GrpcRequest, Handler, Request, SuccessResponse, get,
        grpc::unary_reply,
        json_success, post,
        query::{
            IDEMPOTENCY_KEY, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, boolean_parameter,
            integer_parameter, path_parameter, string_parameter,
        },
    },
    error::ApiError,
    resources::rollouts::{canaries, summary, trials},
    response::{Response, json, with_unreached_header},
};

pub(super) const CONFIRM: Call = post("/v1/config/confirm", Some(Write), |call| Box::pin(confirm(call)))
    .named("config", "confirmDocument", "Keep a version that is on trial")
    .with_description(
        "It ends the deadline of `confirm_within` and the `watch`. 409: there is no such trial.",
    )
    .with_parameters(&[
        integer_parameter("version", "The version to confirm, if several are on trial."),
        string_parameter("part", "Confirm the version that changed this part."),
        TIMEOUT_PARAMETER,
        IDEMPOTENCY_KEY,
    ])
    .with_responses(&[json_success::<api::Confirmation>(200, "The version stays.")])
    .with_error_statuses(&[409, 422, 504])
    .grpc(&["Config/Confirm"], |call| Box::pin(grpc_confirm(call)));

pub(super) const GET_ROLLOUTS: Call = get("/v1/rollouts", Some(Read), |call| Box::pin(get_rollouts(call)))
    .named("config", "getRollouts", "Versions on trial, errors after a change, and recent decisions")
    .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
    .with_responses(&[json_success::<api::Rollouts>(200, "With the figures of all reachable nodes.")])
    .grpc(&["Config/GetRollouts"], |call| Box::pin(grpc_get_rollouts(call)));

pub(super) const LIST_CANARIES: Call = get("/v1/canaries", Some(Read), |call| Box::pin(list_canaries(call)))
    .named("config", "listCanaries", "The canaries and their progress")
    .with_parameters(&[
        boolean_parameter("wait_for_nodes", "Respond when every live node follows the listed states."),
        STALE_READ_PARAMETER,
        TIMEOUT_PARAMETER,
    ])
    .with_responses(&[json_success::<Vec<api::Canary>>(200, "Sorted by route.")
        .with_headers(&[("X-Gogate-Unreached", "Unreached")])])
    .grpc(&["Config/ListCanaries"], |call| Box::pin(grpc_list_canaries(call)));

pub(super) const PROMOTE_CANARY: Call =
    canary_call("/v1/canaries/{route}/promote", |call| Box::pin(set_phase(call, Phase::Promoted)))
        .named("config", "promoteCanary", "Send all requests to the canary")
        .grpc(&["Config/PromoteCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Promoted)));

pub(super) const ABORT_CANARY: Call =
    canary_call("/v1/canaries/{route}/abort", |call| Box::pin(set_phase(call, Phase::Aborted)))
        .named("config", "abortCanary", "Send all requests to the stable service")
        .grpc(&["Config/AbortCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Aborted)));

pub(super) const RETRY_CANARY: Call =
    canary_call("/v1/canaries/{route}/retry", |call| Box::pin(set_phase(call, Phase::Running(0))))
        .named("config", "retryCanary", "Start the canary again at its first step")
        .grpc(&["Config/RetryCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Running(0))));

const fn canary_call(path: &'static str, handler: Handler) -> Call {
    const PARAMETERS: &[Parameter] = &[
        path_parameter("route", "The name of the route."),
        boolean_parameter("all_routes", "Include the other routes of the part that test the same release."),
        TIMEOUT_PARAMETER,
        IDEMPOTENCY_KEY,
    ];
    const RESPONSES: &[SuccessResponse] =
        &[json_success::<api::Canary>(200, "Every live node follows the new state.")
            .with_headers(&[("X-Gogate-Unreached", "Unreached")])];
    post(path, Some(Write), handler)
        .with_parameters(PARAMETERS)
        .with_responses(RESPONSES)
        .with_error_statuses(&[404, 409, 422, 504])
}

async fn confirm(request: Request<'_>) -> Result<Response, ApiError> {
    let (version, part) = (request.query.number("version")?, request.query.text("part")?.map(String::from));
    Ok(json(StatusCode::OK, &trials::confirm(request.invocation, version, part).await?))
}

async fn grpc_confirm(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ConfirmConfigRequest { version, part } = request.decode_message()?;
    Ok(unary_reply(&trials::confirm(request.into_invocation(), version, part).await?.into_proto()))
}

async fn get_rollouts(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &summary::get(request.invocation).await?))
}

async fn grpc_get_rollouts(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetRolloutsRequest { stale } = request.decode_message()?;
    Ok(unary_reply(&summary::get(request.into_invocation().with_stale(stale)).await?.into_proto()))
}

async fn list_canaries(request: Request<'_>) -> Result<Response, ApiError> {
    let waits = request.query.flag("wait_for_nodes")?;
    let response = json(StatusCode::OK, &canaries::list(request.invocation).await?);
    let unreached =
        if waits { canaries::wait_for_nodes(request.invocation.context).await } else { Vec::new() };
    Ok(with_unreached_header(response, &unreached))
}

async fn grpc_list_canaries(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListCanariesRequest { stale } = request.decode_message()?;
    let canaries = canaries::list(request.into_invocation().with_stale(stale)).await?.into_proto();
    Ok(unary_reply(&v1::ListCanariesReply { canaries }))
}

async fn set_phase(request: Request<'_>, phase: Phase) -> Result<Response, ApiError> {
    let (canary, unreached) = canaries::set_phase(
        request.invocation,
        &request.path_parameter()?,
        phase,
        request.query.flag("all_routes")?,
    )
    .await?;
    Ok(with_unreached_header(json(StatusCode::OK, &canary), &unreached))
}

async fn grpc_set_phase(request: GrpcRequest<'_>, phase: Phase) -> Result<Response, ApiError> {
    let v1::CanaryRequest { route } = request.decode_message()?;
    let (canary, unreached) =
        canaries::set_phase(request.invocation_for_resource(&route)?, &route, phase, false).await?;
    Ok(with_unreached_header(unary_reply(&canary.into_proto()), &unreached))
}

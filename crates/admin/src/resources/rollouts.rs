//! The calls for versions on trial and for canaries.

mod canaries;
pub(crate) mod summary;
pub(crate) mod trials;

use gogate_api::{
    self as api, IntoProto,
    internal::{self as operations, Operation},
};
use gogate_config::tokens::Role::{Read, Write};
use gogate_control::rollouts::progress::Phase;
use gogate_proto::v1;
use http::StatusCode;

use crate::{
    call::{
        Call, GrpcRequest, Handler, Request, SuccessResponse, UNREACHED_HEADERS,
        grpc::unary_reply,
        json_success,
        query::{
            IDEMPOTENCY_KEY, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, boolean_parameter,
            integer_parameter, path_parameter, string_parameter,
        },
    },
    error::ApiError,
    response::{Response, json, with_unreached_header},
};

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::rollouts::CONFIRM, Some(Write), |call| Box::pin(http_confirm(call)))
        .handler_checks_part()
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
        .with_responses(&[json_success(200, "The version stays.")])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/Confirm"], |call| Box::pin(grpc_confirm(call))),
    Call::new(operations::rollouts::GET, Some(Read), |call| Box::pin(http_get_rollouts(call)))
        .named("config", "getRollouts", "Versions on trial, errors after a change, and recent decisions")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With the figures of all reachable nodes.")])
        .grpc(&["Config/GetRollouts"], |call| Box::pin(grpc_get_rollouts(call))),
    Call::new(operations::rollouts::LIST_CANARIES, Some(Read), |call| Box::pin(http_list_canaries(call)))
        .named("config", "listCanaries", "The canaries and their progress")
        .with_parameters(&[
            boolean_parameter("wait_for_nodes", "Respond when every live node follows the listed states."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "Sorted by route.").with_headers(UNREACHED_HEADERS)])
        .grpc(&["Config/ListCanaries"], |call| Box::pin(grpc_list_canaries(call))),
    canary_call(operations::rollouts::PROMOTE_CANARY, |call| Box::pin(http_set_phase(call, Phase::Promoted)))
        .named("config", "promoteCanary", "Send all requests to the canary")
        .grpc(&["Config/PromoteCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Promoted))),
    canary_call(operations::rollouts::ABORT_CANARY, |call| Box::pin(http_set_phase(call, Phase::Aborted)))
        .named("config", "abortCanary", "Send all requests to the stable service")
        .grpc(&["Config/AbortCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Aborted))),
    canary_call(operations::rollouts::RETRY_CANARY, |call| Box::pin(http_set_phase(call, Phase::Running(0))))
        .named("config", "retryCanary", "Start the canary again at its first step")
        .grpc(&["Config/RetryCanary"], |call| Box::pin(grpc_set_phase(call, Phase::Running(0)))),
];

const fn canary_call(operation: Operation<api::Canary, 1>, handler: Handler) -> Call {
    const PARAMETERS: &[Parameter] = &[
        path_parameter("route", "The name of the route."),
        boolean_parameter("all_routes", "Include the other routes of the part that test the same release."),
        TIMEOUT_PARAMETER,
        IDEMPOTENCY_KEY,
    ];
    const RESPONSES: &[SuccessResponse] =
        &[json_success(200, "Every live node follows the new state.").with_headers(UNREACHED_HEADERS)];
    Call::new(operation, Some(Write), handler)
        .handler_checks_part()
        .with_parameters(PARAMETERS)
        .with_responses(RESPONSES)
        .with_error_statuses(&[404, 409, 422, 504])
}

async fn http_confirm(request: Request<'_>) -> Result<Response, ApiError> {
    let (version, part) = (request.query.number("version")?, request.query.text("part")?.map(String::from));
    Ok(json(StatusCode::OK, &trials::confirm(request.invocation, version, part).await?))
}

async fn grpc_confirm(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ConfirmConfigRequest { version, part } = request.decode_message()?;
    Ok(unary_reply(&trials::confirm(request.into_invocation(), version, part).await?.into_proto()))
}

async fn http_get_rollouts(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &summary::get(request.invocation).await?))
}

async fn grpc_get_rollouts(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetRolloutsRequest { stale } = request.decode_message()?;
    Ok(unary_reply(&summary::get(request.into_invocation().with_stale(stale)).await?.into_proto()))
}

async fn http_list_canaries(request: Request<'_>) -> Result<Response, ApiError> {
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

async fn http_set_phase(request: Request<'_>, phase: Phase) -> Result<Response, ApiError> {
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

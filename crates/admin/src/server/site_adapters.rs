//! The HTTP and gRPC adapters of the calls that manage published sites.

use gogate_api::IntoProto;
use gogate_proto::v1;
use http::StatusCode;

use crate::{
    call::{GrpcRequest, Request, grpc::unary_reply},
    error::ApiError,
    resources::sites,
    response::{Response, json, no_content, with_unreached_header},
};

pub(super) async fn http_list(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &sites::list(request.invocation, request.query.flag("progress")?).await?))
}

pub(super) async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListSitesRequest { stale, progress } = request.decode_message()?;
    let sites = sites::list(request.into_invocation().with_stale(stale), progress).await?.into_proto();
    Ok(unary_reply(&v1::ListSitesReply { sites }))
}

pub(super) async fn http_roll_back(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, version) = (request.path_parameter()?, request.query.number("version")?);
    let (site, unreached) = sites::roll_back(request.invocation, &name, version).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &site), &unreached))
}

pub(super) async fn grpc_roll_back(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RollbackSiteRequest { name, version } = request.decode_message()?;
    let (site, unreached) = sites::roll_back(request.invocation_for_resource(&name)?, &name, version).await?;
    Ok(with_unreached_header(unary_reply(&site.into_proto()), &unreached))
}

pub(super) async fn http_delete(request: Request<'_>) -> Result<Response, ApiError> {
    let unreached = sites::delete(request.invocation, &request.path_parameter()?).await?;
    Ok(with_unreached_header(no_content(), &unreached))
}

pub(super) async fn grpc_delete(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeleteSiteRequest { name } = request.decode_message()?;
    let unreached = sites::delete(request.invocation_for_resource(&name)?, &name).await?;
    Ok(with_unreached_header(unary_reply(&v1::DeleteSiteReply {}), &unreached))
}

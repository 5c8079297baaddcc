//! `/v1/config/memory` lets a program that generates entries stop before the document becomes too large to be changed.

use gogate_api as api;
use gogate_control::document_memory::for_compiling;

use crate::{
    call::Request, context::peer_capacity, error::ApiError, resources::common::ok_json, response::Response,
    work::run_with_memory,
};

/// `GET /v1/config/memory`
pub(super) async fn get(request: Request<'_>) -> Result<Response, ApiError> {
    let cluster = &request.invocation.context.cluster;
    let (node, capacity) = peer_capacity::of_fullest_member(cluster).await.ok_or_else(|| {
        ApiError::Unavailable("no node has reported its memory; see `gogate cluster status`".into())
    })?;
    let text = cluster.read(|state| state.documents().stored_current().map(|current| current.text.clone()));
    let text = text.unwrap_or_default();
    let compile_bytes = run_with_memory("the document could not be measured", text.len(), move || {
        for_compiling(&text.render())
    })
    .await?;
    let mut memory = api::DocumentMemory::default();
    memory.node = node;
    memory.limit_bytes = capacity.limit_bytes as u64;
    memory.free_bytes = capacity.free_bytes as u64;
    memory.compile_bytes = compile_bytes as u64;
    ok_json(&memory)
}

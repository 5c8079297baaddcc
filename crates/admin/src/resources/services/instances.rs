//! Streams the response of `GET /v1/services` in chunks, which are encoded as the client reads them.
//!
//! All chunks reflect the state at one index. A stalled client retains pointers to the instances and a few
//! chunks, but not the whole encoded list.

use std::{borrow::Cow, convert::Infallible, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream;
use gogate_api as api;
use gogate_cluster::state::{Hold, Instance, State};
use gogate_proto::v1;
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;

use crate::{
    call::grpc,
    error::ApiError,
    resources::common::time::rfc3339,
    response::{Body, Response, json_bytes},
};

/// Target size of a chunk in bytes. A chunk may exceed this size by one instance.
const CHUNK_BYTES: usize = 32 << 10;

/// Maximum number of instances that are encoded inline instead of on a blocking thread.
const INSTANCES_ENCODED_INLINE_MAX: usize = 500;

/// The milliseconds until an instance expires (`None` if it never expires), and the instance.
pub(crate) type ExpiringInstance = (Option<u64>, Arc<Instance>);

/// Returns the instances of `service`, or of all services, with their expiry times.
pub(crate) fn list_with_expiry(state: &State, service: Option<&str>) -> Vec<ExpiringInstance> {
    let with_expiry = |instance: &Arc<Instance>| (state.expires_in_ms(&instance.id), instance.clone());
    match service {
        Some(name) => state.registry().of_service(name).map(with_expiry).collect(),
        None => state.registry().iter().map(with_expiry).collect(),
    }
}

pub(crate) fn json_list_response(instances: Vec<ExpiringInstance>) -> Response {
    let mut chunks = json_chunks(instances);
    let first: Vec<Bytes> = chunks.by_ref().take(2).collect();
    let body = match &*first {
        [whole] => Full::new(whole.clone()).into(),
        _ => {
            let chunks = first.into_iter().chain(chunks);
            let frames = chunks.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk)));
            Body::Stream(StreamBody::new(stream::iter(frames)).boxed_unsync())
        }
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn json_chunks(instances: Vec<ExpiringInstance>) -> impl Iterator<Item = Bytes> + Send + 'static {
    let mut rest = Some(instances.into_iter());
    let mut before = b'[';
    std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        for (expiry, instance) in rest.as_mut()? {
            chunk.push(before);
            before = b',';
            chunk.extend_from_slice(&json_bytes(&to_api_instance(&instance, expiry, None)));
            if chunk.len() >= CHUNK_BYTES {
                return Some(chunk.into());
            }
        }
        rest = None;
        chunk.extend_from_slice(if before == b'[' { b"[]" } else { b"]" });
        Some(chunk.into())
    })
}

/// Streams the instances as one gRPC message. `total` is the number of matches on all pages.
pub(crate) async fn grpc_list_response(
    index: u64,
    total: usize,
    instances: Vec<ExpiringInstance>,
) -> Result<Response, ApiError> {
    let end = v1::ListReply { instances: Vec::new(), index, total: total as u64 };
    let count = instances.len();
    // Compute the size first, because a gRPC message begins with its length.
    let measure = move || {
        let length: usize = instances
            .iter()
            .map(|(expiry, instance)| single_instance_reply(instance, *expiry).encoded_len())
            .sum();
        (length, instances)
    };
    let (length, instances) = render_list(count, measure).await;
    let length = u32::try_from(length + end.encoded_len()).map_err(|_| {
        ApiError::Refused("the list exceeds the maximum size of a message: request one service".into())
    })?;
    let mut head = BytesMut::new();
    head.put_u8(0);
    head.put_u32(length);
    let mut instances = instances.into_iter();
    let mut begun = Some(head);
    let chunks = std::iter::from_fn(move || {
        let mut chunk = begun.take().unwrap_or_default();
        for (expiry, instance) in instances.by_ref() {
            chunk.extend_from_slice(&single_instance_reply(&instance, expiry).encode_to_vec());
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
        }
        (!chunk.is_empty()).then(|| chunk.freeze())
    });
    let frames =
        chunks.chain([end.encode_to_vec().into()]).map(Frame::data).chain([grpc::status_trailers(None)]);
    let frames = stream::iter(frames.map(Ok::<_, Infallible>));
    Ok(grpc::with_grpc_content_type(Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()))))
}

/// Returns a reply with a single instance. Concatenated protobuf messages decode as one merged message, so
/// the list can be encoded incrementally.
fn single_instance_reply(instance: &Arc<Instance>, expires_in_ms: Option<u64>) -> v1::ListReply {
    v1::ListReply { instances: vec![grpc::instance_to_proto(instance, expires_in_ms)], index: 0, total: 0 }
}

/// Runs `render` for `count` instances. A long list is rendered on a blocking thread, so that other calls are
/// not delayed.
pub(crate) async fn render_list<T: Send + 'static>(
    count: usize,
    render: impl FnOnce() -> T + Send + 'static,
) -> T {
    if count <= INSTANCES_ENCODED_INLINE_MAX {
        return render();
    }
    let rendered = tokio::task::spawn_blocking(render).await;
    rendered.expect("rendering does not panic, and the runtime outlives its calls")
}

/// Returns an instance as JSON responses and events contain it. `index` is the index of the change being reported.
pub(crate) fn to_api_instance(
    instance: &Instance,
    expires_in_ms: Option<u64>,
    index: Option<u64>,
) -> api::Instance<'_> {
    let Instance { id, name, address, ttl_ms, weight, metadata, tags, epoch, held } = instance;
    api::Instance {
        id: Cow::Borrowed(id),
        name: Cow::Borrowed(name),
        address: Cow::Borrowed(address),
        ttl: if ttl_ms % 1000 == 0 { format!("{}s", ttl_ms / 1000) } else { format!("{ttl_ms}ms") },
        weight: *weight,
        metadata: Cow::Borrowed(metadata),
        tags: Cow::Borrowed(tags),
        zone: instance.zone().map(Cow::Borrowed),
        epoch: *epoch,
        expires_in_ms,
        held_back: held.map(|Hold { reason, until_ms }| api::HeldBack {
            reason: reason.word().into(),
            until: until_ms.map(rfc3339),
        }),
        index,
        warning: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn sample_instances(count: usize) -> Vec<ExpiringInstance> {
        let instance = |number: usize| {
            let instance = Instance {
                id: format!("i{number}").into(),
                name: "api".into(),
                address: "10.0.0.1:80".into(),
                ttl_ms: 0,
                weight: 1,
                metadata: BTreeMap::new(),
                tags: vec!["x".repeat(250); 4],
                epoch: 1,
                held: None,
            };
            (None, Arc::new(instance))
        };
        (0..count).map(instance).collect()
    }

    #[tokio::test]
    async fn a_chunked_list_contains_all_instances() {
        for count in [0, 1, 40, 1000] {
            let chunks: Vec<Bytes> = json_chunks(sample_instances(count)).collect();
            assert!(chunks.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
            let list: Vec<serde_json::Value> = serde_json::from_slice(&chunks.concat()).unwrap();
            assert_eq!(list.len(), count);

            let message = grpc_list_response(7, count, sample_instances(count))
                .await
                .unwrap()
                .into_body()
                .collect()
                .await
                .unwrap();
            assert_eq!(message.trailers().unwrap()["grpc-status"], "0");
            let bytes = message.to_bytes();
            assert_eq!(
                bytes[..5],
                [&[0][..], &u32::try_from(bytes.len() - 5).unwrap().to_be_bytes()].concat()
            );
            let reply = v1::ListReply::decode(&bytes[5..]).unwrap();
            assert_eq!((reply.instances.len(), reply.index), (count, 7));
        }
    }

    #[tokio::test]
    async fn a_list_is_encoded_only_as_the_client_reads_it() {
        let all = sample_instances(1000);
        let mut body = json_list_response(all.clone()).into_body();
        body.frame().await.unwrap().unwrap();
        let written = all.iter().filter(|(_, instance)| Arc::strong_count(instance) == 1).count();
        assert!((1..100).contains(&written), "{written} of 1000");
    }
}

//! The response of `GET /v1/services`, which may be long: written piece by piece, as its client takes it.
//!
//! Invariants: all pieces are of the state at one index; a client that does not read keeps one piece and pointers to the
//! instances, not the text of all of them. Neighbours: `services` finds the instances.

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

use crate::control::admin::{
    error::ApiError,
    grpc,
    response::{Body, Response, json_bytes},
    time::rfc3339,
};

/// A piece has so many bytes, and what is left of an instance.
const PIECE: usize = 32 << 10;

/// Instances that are rendered where calls are served.
const INSTANCES_AT_ONCE: usize = 500;

/// An instance, and the milliseconds until it expires unless it is heard from; none: never.
pub(crate) type Life = (Option<u64>, Arc<Instance>);

/// The instances of `service`, or all.
pub(crate) fn lives(state: &State, service: Option<&str>) -> Vec<Life> {
    let with_life = |instance: &Arc<Instance>| (state.expires_in_ms(&instance.id), instance.clone());
    match service {
        Some(name) => state.registry().of_service(name).map(with_life).collect(),
        None => state.registry().iter().map(with_life).collect(),
    }
}

pub(crate) fn json(instances: Vec<Life>) -> Response {
    let mut pieces = json_pieces(instances);
    let first: Vec<Bytes> = pieces.by_ref().take(2).collect();
    let body = match &*first {
        [whole] => Full::new(whole.clone()).into(),
        _ => {
            let pieces = first.into_iter().chain(pieces);
            let frames = pieces.map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
            Body::Stream(StreamBody::new(stream::iter(frames)).boxed_unsync())
        }
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn json_pieces(instances: Vec<Life>) -> impl Iterator<Item = Bytes> + Send + 'static {
    let mut rest = Some(instances.into_iter());
    let mut before = b'[';
    std::iter::from_fn(move || {
        let mut piece = Vec::new();
        for (life, instance) in rest.as_mut()? {
            piece.push(before);
            before = b',';
            piece.extend_from_slice(&json_bytes(&describe(&instance, life, None)));
            if piece.len() >= PIECE {
                return Some(piece.into());
            }
        }
        rest = None;
        piece.extend_from_slice(if before == b'[' { b"[]" } else { b"]" });
        Some(piece.into())
    })
}

/// The instances as one message of gRPC; `total` fit on all pages.
pub(crate) async fn message(index: u64, total: usize, instances: Vec<Life>) -> Result<Response, ApiError> {
    let end = v1::ListReply { instances: Vec::new(), index, total: total as u64 };
    let count = instances.len();
    // A message says first how long it is.
    let measure = move || {
        let length: usize =
            instances.iter().map(|(life, instance)| part(instance, *life).encoded_len()).sum();
        (length, instances)
    };
    let (length, instances) = rendered(count, measure).await;
    let length = u32::try_from(length + end.encoded_len()).map_err(|_| {
        ApiError::Refused("the list exceeds the maximum size of a message: request one service".into())
    })?;
    let mut head = BytesMut::new();
    head.put_u8(0);
    head.put_u32(length);
    let mut instances = instances.into_iter();
    let mut begun = Some(head);
    let pieces = std::iter::from_fn(move || {
        let mut piece = begun.take().unwrap_or_default();
        for (life, instance) in instances.by_ref() {
            piece.extend_from_slice(&part(&instance, life).encode_to_vec());
            if piece.len() >= PIECE {
                break;
            }
        }
        (!piece.is_empty()).then(|| piece.freeze())
    });
    let frames = pieces.chain([end.encode_to_vec().into()]).map(Frame::data).chain([grpc::end(None)]);
    let frames = stream::iter(frames.map(Ok::<_, Infallible>));
    Ok(grpc::with_kind(Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()))))
}

/// A reply with one instance: the encodings of replies, one after the other, are that of one with all that they have.
fn part(instance: &Arc<Instance>, expires_in_ms: Option<u64>) -> v1::ListReply {
    v1::ListReply { instances: vec![grpc::instance(instance, expires_in_ms)], index: 0, total: 0 }
}

/// What `render` makes of `count` instances. Many of them take long: not on the thread that serves calls.
pub(crate) async fn rendered<T: Send + 'static>(
    count: usize,
    render: impl FnOnce() -> T + Send + 'static,
) -> T {
    if count <= INSTANCES_AT_ONCE {
        return render();
    }
    let rendered = tokio::task::spawn_blocking(render).await;
    rendered.expect("what is rendered has no failing impl, and the runtime outlives its calls")
}

/// Returns an instance as JSON responses and events contain it. `index` is the index of the change being reported.
pub(crate) fn describe(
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
        epoch: *epoch,
        expires_in_ms,
        held_back: held.map(|Hold { reason, until_ms }| api::HeldBack {
            reason: reason.word().into(),
            until: until_ms.map(rfc3339),
        }),
        index,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn instances(count: usize) -> Vec<Life> {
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
    async fn a_list_is_whole_however_many_pieces_it_has() {
        for count in [0, 1, 40, 1000] {
            let pieces: Vec<Bytes> = json_pieces(instances(count)).collect();
            assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE));
            let list: Vec<serde_json::Value> = serde_json::from_slice(&pieces.concat()).unwrap();
            assert_eq!(list.len(), count);

            let message =
                message(7, count, instances(count)).await.unwrap().into_body().collect().await.unwrap();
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
    async fn a_list_that_nobody_reads_is_not_written() {
        let all = instances(1000);
        let mut body = json(all.clone()).into_body();
        body.frame().await.unwrap().unwrap();
        let written = all.iter().filter(|(_, instance)| Arc::strong_count(instance) == 1).count();
        assert!((1..100).contains(&written), "{written} of 1000");
    }
}

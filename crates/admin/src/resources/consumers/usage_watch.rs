//! `GET /v1/usage/watch`: streams the consumers that reach a share of their quota.
//!
//! A stream compares two snapshots of the usage. The snapshots share their unchanged memory, so a comparison visits only the
//! consumers that were active in between.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use gogate_api::IntoProto;
use gogate_cluster::Cluster;
use gogate_consumers::Consumer;
use gogate_control::watch::{Form, Watcher};
use gogate_proto::v1;
use gogate_proxy::Proxy;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{snapshot::ConsumerSnapshot, usage::UsageQuery};
use crate::{
    auth::RevocationWatch,
    call::{grpc, invocation::Invocation},
    error::ApiError,
    resources::services::watch::{encode_sse_event, end_frame, stream_response},
    response::{Body, Response, json_bytes},
    work::{acquire_full_scan_permit, run_on_blocking_thread},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_PER_FRAME: usize = 250;

/// Maximum number of streams in one process. The limit is low, because a stream may have to check every consumer.
const STREAMS_MAX: usize = 16;

struct UsageWatch {
    form: Form,
    query: UsageQuery,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    watcher: Watcher,
    revocation: RevocationWatch,
    snapshot: ConsumerSnapshot,
    /// The consumers that have reached the share in `snapshot`, and have not been sent yet.
    unsent: std::vec::IntoIter<Arc<Consumer>>,
    _permit: SemaphorePermit<'static>,
}

pub(crate) async fn watch(call: Invocation<'_>, form: Form, query: UsageQuery) -> Result<Response, ApiError> {
    static STREAMS: Semaphore = Semaphore::const_new(STREAMS_MAX);
    let permit = STREAMS.try_acquire().map_err(|_| {
        ApiError::Unavailable(format!(
            "this node already has {STREAMS_MAX} watchers of usage: use another node"
        ))
    })?;
    let (context, snapshot) = (call.context, ConsumerSnapshot::read(call).await?);
    let watch = UsageWatch {
        form,
        cluster: context.cluster.clone(),
        proxy: context.proxy.clone(),
        watcher: context.watches.join(None)?,
        revocation: call.caller.revocation().clone(),
        unsent: find_crossings(None, snapshot.clone(), query.clone()).await?.into_iter(),
        snapshot,
        query,
        _permit: permit,
    };
    let frames = stream::unfold(Some(watch), |watch| async move {
        let mut watch = watch?;
        Some(match watch.next_events().await {
            Ok(events) => (Ok::<_, Infallible>(Frame::data(events)), Some(watch)),
            Err(error) => (Ok(end_frame(watch.form, &error)), None),
        })
    });
    Ok(stream_response(form, Body::Stream(StreamBody::new(frames).boxed_unsync())))
}

impl UsageWatch {
    /// Waits for the next events. Without any, returns an SSE comment after a while, which reveals a lost connection.
    async fn next_events(&mut self) -> Result<Bytes, ApiError> {
        const CHECKS_PER_HEARTBEAT: usize = 10;
        let mut checks = 0;
        while self.unsent.len() == 0 {
            if checks == CHECKS_PER_HEARTBEAT && self.form == Form::Json {
                return Ok(Bytes::from_static(b":\n\n"));
            }
            checks += 1;
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.compare_snapshots().await?;
        }
        self.revocation.check()?;
        let mut bytes = BytesMut::new();
        for consumer in self.unsent.by_ref().take(EVENTS_PER_FRAME) {
            let usage = self.snapshot.usage(&consumer, &self.query);
            match self.form {
                Form::Json => bytes.extend_from_slice(&encode_sse_event(None, "above", &json_bytes(&usage))),
                Form::Grpc => {
                    grpc::encode_with_prefix(&IntoProto::<v1::Usage>::into_proto(usage), &mut bytes);
                }
            }
        }
        Ok(bytes.freeze())
    }

    async fn compare_snapshots(&mut self) -> Result<(), ApiError> {
        self.revocation.check()?;
        if self.watcher.watches().is_closed() {
            return Err(ApiError::Unavailable(
                "this node no longer receives changes: reconnect to another node".into(),
            ));
        }
        if self.watcher.watches().is_leaderless() {
            return Err(ApiError::no_leader_error());
        }
        let earlier =
            std::mem::replace(&mut self.snapshot, ConsumerSnapshot::of_node(&self.cluster, &self.proxy));
        self.unsent =
            find_crossings(Some(earlier), self.snapshot.clone(), self.query.clone()).await?.into_iter();
        Ok(())
    }
}

/// Returns the consumers that have reached the share of `query` in one of their quotas between `earlier` and `now`.
async fn find_crossings(
    earlier: Option<ConsumerSnapshot>,
    now: ConsumerSnapshot,
    query: UsageQuery,
) -> Result<Vec<Arc<Consumer>>, ApiError> {
    let _permit = acquire_full_scan_permit().await;
    run_on_blocking_thread("the usage could not be compared", move || {
        let has_crossed = |consumer: &&Arc<Consumer>| {
            now.is_selected(consumer, &query)
                && earlier.as_ref().is_none_or(|earlier| now.has_crossed_since(earlier, consumer, &query))
        };
        let has_same_quotas = |earlier: &&ConsumerSnapshot| {
            earlier.restriction_revision == now.restriction_revision
                && earlier.table.routing.plans == now.table.routing.plans
        };
        match earlier.as_ref().filter(has_same_quotas) {
            Some(earlier) => {
                now.catalog.with_usage_since(&earlier.catalog).filter(has_crossed).cloned().collect()
            }
            None => now.catalog.directory.after("").filter(has_crossed).cloned().collect(),
        }
    })
    .await
}

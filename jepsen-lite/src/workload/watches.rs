//! Watches all changes while instances are registered, removed and left to expire.
//!
//! Watchers use server-sent events or gRPC. After a few seconds, or when its stream breaks, a watcher resumes
//! from its last index at a random node. Other clients use long polling.

use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{ClientStepFn, WorkloadEnv, contended, leases};
use crate::{
    client::Client,
    history::{Observation, Outcome},
};

/// How long a watcher stays connected to one node.
const CONNECTION_DURATION_MS: std::ops::RangeInclusive<u64> = 500..=4000;

/// The wait time of a long poll. It must be shorter than the client's timeout.
const LONG_POLL_MS: std::ops::RangeInclusive<u64> = 100..=1500;

/// The service filters of the long-polling clients: no filter, and the service with concurrent writers.
const LONG_POLL_FILTERS: [Option<&str>; 2] = [None, Some(contended::SERVICE)];

/// The pause before a watcher connects to the next node.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// Returns writers, clients whose instances expire, one SSE and one gRPC watcher per node, and long-polling
/// clients.
pub(super) fn clients(env: &WorkloadEnv) -> impl Iterator<Item = ClientStepFn> {
    let streams = (0..env.admin.len())
        .flat_map(|index| [("w", index, Client::watch as Watch), ("g", index, Client::watch_grpc)]);
    let watchers = streams.map(|(kind, index, watch)| {
        let mut client = env.client(&format!("{kind}{index}"), super::TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(1000 + index as u64));
        let mut last = None;
        Box::new(move || {
            let node = rng.random_range(0..client.node_count());
            let until = Instant::now() + Duration::from_millis(rng.random_range(CONNECTION_DURATION_MS));
            last = watch(&mut client, node, last, until);
            RECONNECT_DELAY
        }) as ClientStepFn
    });
    let waiting = LONG_POLL_FILTERS.into_iter().enumerate().map(|(index, service)| {
        let mut client = env.client(&format!("p{index}"), super::TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(2000 + index as u64));
        let mut last = None;
        Box::new(move || {
            let node = rng.random_range(0..client.node_count());
            let wait = Duration::from_millis(rng.random_range(LONG_POLL_MS));
            if let Outcome::Ok { seen: Observation::Instances { index, .. } } =
                client.long_poll(node, service, last, wait)
            {
                last = Some(index);
            }
            RECONNECT_DELAY
        }) as ClientStepFn
    });
    contended::clients(env).chain(leases::expiring_clients(env, 2)).chain(watchers).chain(waiting)
}

/// A client method that watches from an index and returns the index from which to resume.
type Watch = fn(&mut Client, usize, Option<u64>, Instant) -> Option<u64>;

//! Simulates start-first deployments, in which a new process registers the same instance id before the old
//! process stops.
//!
//! Every call goes to a random node. Each id has one client, which abandons it if the outcome of a
//! registration is unknown.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{ClientStepFn, TIMEOUTS, WorkloadEnv};
use crate::{
    client::Instance,
    history::{Observation, Outcome},
};

/// A TTL longer than any fault, so that a missing instance must have been deregistered.
const TTL_MS: u64 = 3_600_000;

/// Maximum pause before a client simulates the next redeployment of its instance.
const REDEPLOY_PAUSE_MS_MAX: u64 = 200;

pub(super) fn clients(env: &WorkloadEnv) -> impl Iterator<Item = ClientStepFn> {
    (0..env.clients).map(|index| {
        let mut client = env.client(&format!("c{index}"), TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(index as u64));
        let (nodes, mut given_up, mut process, mut running) = (client.node_count(), 0, 0, None);
        Box::new(move || {
            process += 1;
            let id = format!("{}-{given_up}", client.name());
            // Every second process reuses its predecessor's address, so that both registrations are
            // identical.
            let address = format!("127.0.0.1:{}", 1024 + process / 2 % 8000);
            let new = Instance { payload: id.clone(), id, name: "replaced".into(), address, ttl_ms: TTL_MS };
            let mut any = || rng.random_range(0..nodes);
            match client.register(any(), &new) {
                Outcome::Ok { seen: Observation::Registered { epoch, .. } } => {
                    if let Some(old) = running.replace(epoch) {
                        client.heartbeat_epoch(any(), &new.id, old);
                        client.deregister_epoch(any(), &new.id, old);
                    }
                    client.heartbeat_epoch(any(), &new.id, epoch);
                    client.get(any(), &new.id);
                }
                Outcome::Fail { .. } => {}
                Outcome::Ok { .. } | Outcome::Unknown { .. } => (given_up, running) = (given_up + 1, None),
            }
            Duration::from_millis(rng.random_range(0..=REDEPLOY_PAUSE_MS_MAX))
        }) as ClientStepFn
    })
}

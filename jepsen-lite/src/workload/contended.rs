//! All clients register, remove and read the same few instances, at random nodes.
//!
//! No content is sent twice, so that each read identifies the write that it observed.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{ClientStepFn, TIMEOUTS, WorkloadEnv};
use crate::client::{Client, Instance};

/// The service of the shared instances, and the prefix of their ids.
pub(super) const SERVICE: &str = "shared";

/// The number of shared instances. It is small, so that each has concurrent writers.
const SHARED_INSTANCE_COUNT: usize = 5;

/// Maximum pause between a client's operations. It gives dozens of operations per second on each instance.
const CLIENT_PAUSE_MS_MAX: u64 = 40;

pub(super) fn clients(env: &WorkloadEnv) -> impl Iterator<Item = ClientStepFn> {
    (0..env.clients).map(|index| {
        let mut client = env.client(&format!("c{index}"), TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(index as u64));
        let mut number = 0;
        Box::new(move || {
            number += 1;
            send_random_operation(&mut client, &mut rng, number);
            Duration::from_millis(rng.random_range(0..=CLIENT_PAUSE_MS_MAX))
        }) as ClientStepFn
    })
}

fn send_random_operation(client: &mut Client, rng: &mut StdRng, number: u64) {
    let node = rng.random_range(0..client.node_count());
    let id = format!("{SERVICE}-{}", rng.random_range(0..SHARED_INSTANCE_COUNT));
    match rng.random_range(0..100) {
        0..40 => {
            let payload = format!("{}-{number}", client.name());
            let (name, address) = (SERVICE.to_owned(), "127.0.0.1:9000".to_owned());
            client.register(node, &Instance { id, name, address, payload, ttl_ms: 0 });
        }
        40..55 => {
            client.deregister(node, &id);
        }
        55..95 => {
            client.get(node, &id);
        }
        _ => {
            client.list(node, false);
        }
    }
}

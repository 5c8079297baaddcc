//! Registers instances with a TTL. Some are kept alive by heartbeats, and others are left to expire.
//!
//! Several heartbeats are sent per TTL, each to a random node. The id of an abandoned instance is never
//! reused.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{ClientStepFn, WorkloadEnv};
use crate::{
    client::{Client, Instance, Timeouts},
    history::Outcome,
};

/// A short TTL, so that a fault of a few seconds can outlast it.
const TTL: Duration = Duration::from_secs(3);

/// Short timeouts, so that a heartbeat can be tried at several nodes within one TTL.
const TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_millis(400)), client: Duration::from_millis(600) };

/// The pause between two heartbeats.
const HEARTBEAT_PAUSE_MS: std::ops::RangeInclusive<u64> = 200..=500;

/// The pause between abandoning one instance and registering the next.
const REGISTRATION_PAUSE_MS: std::ops::RangeInclusive<u64> = 500..=1500;

/// The pause between two reads of the instance list.
const LIST_PAUSE_MS: std::ops::RangeInclusive<u64> = 50..=150;

/// Returns the clients. A quarter let their instances expire, a quarter list instances, and the rest keep one
/// instance alive each.
pub(super) fn clients(env: &WorkloadEnv) -> impl Iterator<Item = ClientStepFn> {
    (0..env.clients).map(|index| {
        let client = env.client(&format!("c{index}"), TIMEOUTS);
        let rng = StdRng::seed_from_u64(env.seed.wrapping_add(index as u64));
        match index % 4 {
            0 => expiring_client(client, rng),
            1 => listing_client(client, rng),
            _ => heartbeat_client(client, rng),
        }
    })
}

/// Returns `count` clients that register instances and let them expire.
pub(super) fn expiring_clients(env: &WorkloadEnv, count: usize) -> impl Iterator<Item = ClientStepFn> {
    (0..count).map(|index| {
        let rng = StdRng::seed_from_u64(env.seed.wrapping_add(100 + index as u64));
        expiring_client(env.client(&format!("q{index}"), TIMEOUTS), rng)
    })
}

fn instance_with_ttl(id: String) -> Instance {
    let ttl_ms = u64::try_from(TTL.as_millis()).expect("the TTL in milliseconds fits in a u64");
    // Give each instance its own address, because sharing one with another service would cause an extra
    // update event.
    let mut hasher = DefaultHasher::new();
    id.hash(&mut hasher);
    let [a, b, c, ports @ ..] = hasher.finish().to_be_bytes();
    let port = 1024 + u16::from_be_bytes([ports[0], ports[1]]) / 2;
    let address = format!("127.{a}.{b}.{c}:{port}");
    Instance { payload: id.clone(), id, name: "lease".into(), address, ttl_ms }
}

fn random_pause(rng: &mut StdRng, ms: std::ops::RangeInclusive<u64>) -> Duration {
    Duration::from_millis(rng.random_range(ms))
}

fn heartbeat_client(mut client: Client, mut rng: StdRng) -> ClientStepFn {
    let instance = instance_with_ttl(format!("kept-{}", client.name()));
    let mut registered = false;
    Box::new(move || {
        let node = rng.random_range(0..client.node_count());
        if registered {
            let outcome = client.heartbeat(node, &instance.id);
            registered = !matches!(outcome, Outcome::Fail { status: Some(404), .. });
        } else {
            registered = matches!(client.register(node, &instance), Outcome::Ok { .. });
        }
        random_pause(&mut rng, HEARTBEAT_PAUSE_MS)
    })
}

fn expiring_client(mut client: Client, mut rng: StdRng) -> ClientStepFn {
    let mut number = 0;
    Box::new(move || {
        number += 1;
        let instance = instance_with_ttl(format!("left-{}-{number}", client.name()));
        let mut node = rng.random_range(0..client.node_count());
        client.register(node, &instance);
        for _ in 0..rng.random_range(0..3) {
            std::thread::sleep(random_pause(&mut rng, HEARTBEAT_PAUSE_MS));
            node = rng.random_range(0..client.node_count());
            client.heartbeat(node, &instance.id);
        }
        random_pause(&mut rng, REGISTRATION_PAUSE_MS)
    })
}

fn listing_client(mut client: Client, mut rng: StdRng) -> ClientStepFn {
    Box::new(move || {
        let node = rng.random_range(0..client.node_count());
        client.list(node, false);
        random_pause(&mut rng, LIST_PAUSE_MS)
    })
}

//! Renews certificates of the cluster's internal CA several times per second, and records which certificate
//! each proxy presents. Unrelated changes of the gateway document run concurrently.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::json;

use super::{ClientStepFn, WorkloadEnv};
use crate::{
    client::{Client, Timeouts},
    history::Outcome,
};

/// The test hosts. Each has a certificate that is named after the host.
const HOSTS: [&str; 2] = ["a.test", "b.test"];

/// The number of renewing clients. It exceeds the number of certificates, so that renewals of one certificate
/// overlap.
const RENEWING_CLIENT_COUNT: usize = 3;

/// Maximum pause between a client's renewals.
const RENEWAL_PAUSE_MS_MAX: u64 = 600;

/// The pause between two handshakes with a proxy.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(25);

/// Long timeouts, because a renewal makes several writes and then waits 1.5 s for each unreachable node.
const RENEW_TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_secs(5)), client: Duration::from_secs(8) };

/// A short timeout, because a handshake needs no quorum.
const HANDSHAKE_TIMEOUTS: Timeouts = Timeouts { server: None, client: Duration::from_secs(2) };

/// How long the proxies may take to agree on a certificate after all faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the renewing clients, one client that replaces the document, and one handshake client per proxy.
pub(super) fn clients(env: &WorkloadEnv) -> io::Result<impl Iterator<Item = ClientStepFn>> {
    let routes = HOSTS.map(|host| json!({ "name": host, "match": { "host": host }, "respond": {} }));
    let probe = json!({ "name": "probe", "match": { "path": "/probe" }, "respond": { "status": 200 } });
    let document = json!({
        "listeners": {
            "web": { "address": "127.0.0.1:8080" },
            "secure": { "address": "127.0.0.1:8443", "tls": { "acme": { "directory": "internal" } } },
        },
        "routes": routes.into_iter().chain([probe]).collect::<Vec<_>>(),
    });
    let document_updater = env.document_updater(document, "/probe")?;
    let renewers = (0..RENEWING_CLIENT_COUNT).map(|index| {
        let mut client = env.client(&format!("renew{index}"), RENEW_TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(index as u64));
        Box::new(move || {
            client.renew_certificate(
                rng.random_range(0..client.node_count()),
                HOSTS[rng.random_range(0..HOSTS.len())],
            );
            Duration::from_millis(rng.random_range(0..=RENEWAL_PAUSE_MS_MAX))
        }) as ClientStepFn
    });
    let probes = (0..env.secure.len()).map(|node| {
        let (client, mut hosts) = (handshake_client(env, &format!("look{node}")), HOSTS);
        Box::new(move || {
            hosts.rotate_left(1);
            client.tls_handshake(node, hosts[0]);
            HANDSHAKE_INTERVAL
        }) as ClientStepFn
    });
    Ok(renewers.chain(probes).chain([document_updater]))
}

/// Repeats handshakes as the client `name` until all proxies present the same certificates, or until a
/// timeout.
pub fn await_same_certificates(env: &WorkloadEnv, name: &str) {
    let (client, deadline) = (handshake_client(env, name), Instant::now() + CONVERGENCE_TIMEOUT);
    for host in HOSTS {
        loop {
            let outcomes: Vec<Outcome> =
                (0..client.node_count()).map(|node| client.tls_handshake(node, host)).collect();
            if outcomes.windows(2).all(|pair| pair[0] == pair[1]) || Instant::now() > deadline {
                break;
            }
            thread::sleep(Duration::from_millis(200));
        }
    }
}

fn handshake_client(env: &WorkloadEnv, name: &str) -> Client {
    Client::new(name.to_owned(), env.secure.clone(), env.recorder.clone(), HANDSHAKE_TIMEOUTS)
}

//! Several clients replace the gateway document concurrently, while others record which version each proxy
//! serves.
//!
//! A writer reads the current version and replaces it with `If-Match`. Each document has a route that
//! responds with a unique marker.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::json;

use super::{ClientStepFn, TIMEOUTS, WorkloadEnv};
use crate::{
    client::{Client, DOCUMENT_MARKER_PREFIX, Timeouts, marker_route},
    history::{Observation, Outcome},
};

/// Maximum pause between a client's writes. It is long, because applying a document is expensive.
const WRITE_PAUSE_MS_MAX: u64 = 400;

/// The pause between two requests for a proxy's active document.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A short timeout, because a proxy needs no quorum to respond.
const POLL_TIMEOUTS: Timeouts = Timeouts { server: None, client: Duration::from_secs(2) };

/// Returns the writing clients, and one polling client per proxy.
pub(super) fn clients(env: &WorkloadEnv) -> impl Iterator<Item = ClientStepFn> {
    let writers = (0..env.clients).map(|index| {
        let mut client = env.client(&format!("c{index}"), TIMEOUTS);
        let mut rng = StdRng::seed_from_u64(env.seed.wrapping_add(index as u64));
        let mut number = 0;
        Box::new(move || {
            number += 1;
            replace_document(&mut client, &mut rng, number);
            Duration::from_millis(rng.random_range(0..=WRITE_PAUSE_MS_MAX))
        }) as ClientStepFn
    });
    let pollers = (0..env.web.len()).map(|node| {
        let mut client = env.web_client(&format!("look{node}"), POLL_TIMEOUTS);
        Box::new(move || {
            client.served_marker(node);
            POLL_INTERVAL
        }) as ClientStepFn
    });
    writers.chain(pollers)
}

fn replace_document(client: &mut Client, rng: &mut StdRng, number: u64) {
    let node = rng.random_range(0..client.node_count());
    let Outcome::Ok { seen: Observation::Document { version, .. } } = client.get_config(node, false, None)
    else {
        return;
    };
    let marker = format!("{DOCUMENT_MARKER_PREFIX}{}-{number}", client.name());
    let document = json!({ "routes": [marker_route(&marker)] });
    let node = rng.random_range(0..client.node_count());
    client.put_document(node, &document, &marker, version, None);
}

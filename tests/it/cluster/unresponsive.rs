//! A node that stops responding, as after a power cut, does not delay the others.

use std::time::Duration;

use rustix::process::Signal;

use crate::harness::{TestCluster, eventually};

/// The message that the leader logs when it times out waiting for a node before it activates a document.
const NODE_TIMEOUT_LOG_MESSAGE: &str =
    "a node does not respond; activating the new configuration without waiting for that node";

#[test]
fn documents_are_activated_without_waiting_for_a_node_that_is_known_to_be_unresponsive() {
    let cluster = TestCluster::start(3);
    let leader = cluster.leader();
    let (other, paused) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.signal(paused, Signal::STOP);
    let waits = || [leader, other].map(|node| cluster.log(node).matches(NODE_TIMEOUT_LOG_MESSAGE).count());
    let mut version = 0;
    eventually(Duration::from_secs(60), "a document is activated without a wait", || {
        version += 1;
        let before = waits();
        cluster.apply(leader, &format!("routes: [{{ name: r{version}, respond: {{ status: 200 }} }}]"));
        if waits() == before { Ok(()) } else { Err(format!("version {version} waited for the node")) }
    });
    cluster.signal(paused, Signal::CONT);
}

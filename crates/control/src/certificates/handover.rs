//! Transfers the Raft leadership away from a node that cannot order certificates, if another voter can.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::Cluster;
use gogate_telemetry::clock::wall_clock_s;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{node_environment::NodeEnvironment, protocol::client::Client, serving::Certificates};

/// The peer call that checks whether a node can use the CA of a certificate. The request is the certificate's
/// name.
const PROBE_TOPIC: &str = "certificates/probe-ca";
const PROBE_SUCCESS: &[u8] = b"reachable";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between probes, which limits the load on a CA that is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a leader may lack the key that decrypts secrets before it transfers the leadership.
const MISSING_ENCRYPTION_KEY_GRACE: Duration = Duration::from_secs(20);
const LEADERSHIP_TRANSFER_BACKOFF: Duration = Duration::from_secs(600);
const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);

struct Handover {
    certificates: Arc<Certificates>,
    cluster: Cluster,
    /// The time at which to transfer the leadership. Set only while this node cannot decrypt secrets.
    hands_over_at: Option<Instant>,
    next_probe_at: Instant,
}

/// Runs until the future is dropped. `unavailable` receives the name of each certificate whose CA this node
/// could not use.
pub(super) async fn run(certificates: Certificates, mut unavailable: watch::Receiver<String>) {
    let (cluster, certificates) = (certificates.cluster().clone(), Arc::new(certificates));
    // The cluster owns the handler, so a strong reference to the certificates would keep both alive forever.
    let weak = Arc::downgrade(&certificates);
    cluster.serve_calls(PROBE_TOPIC, move |name: Bytes| {
        let certificates = weak.upgrade();
        async move {
            match certificates {
                Some(certificates)
                    if can_use_ca(&certificates, &String::from_utf8_lossy(&name)).await == Some(true) =>
                {
                    Bytes::from_static(PROBE_SUCCESS)
                }
                _ => Bytes::new(),
            }
        }
    });
    let mut handover = Handover { certificates, cluster, hands_over_at: None, next_probe_at: Instant::now() };
    loop {
        sleep(POLL_INTERVAL).await;
        handover.transfer_if_key_missing().await;
        if Instant::now() >= handover.next_probe_at && unavailable.has_changed().unwrap_or(false) {
            let name = unavailable.borrow_and_update().clone();
            handover.transfer_if_peer_reaches_ca(&name).await;
        }
    }
}

/// Returns whether this node can fetch the directory of the CA at which the certificate `name` last failed.
/// Returns `None` if the certificate is not failing.
async fn can_use_ca(certificates: &Certificates, name: &str) -> Option<bool> {
    let url = certificates.inventory().get(name).record.failed_directory.clone()?;
    let environment = NodeEnvironment::new(certificates, certificates.settings(name)?.ca_file);
    Some(matches!(timeout(PROBE_TIMEOUT, Client::connect(&environment, &url, 0)).await, Ok(Ok(_))))
}

impl Handover {
    async fn transfer_if_peer_reaches_ca(&mut self, name: &str) {
        let (status, record) = (self.cluster.status(), self.certificates.inventory().get(name).record);
        // A CA that has sent `Retry-After` is reachable, and must be left alone.
        let is_paused = record
            .failed_directory
            .as_ref()
            .is_some_and(|url| record.available_at(url, wall_clock_s()) > wall_clock_s());
        if !self.cluster.leads() || is_paused {
            return;
        }
        self.next_probe_at = Instant::now() + PROBE_INTERVAL;
        let voters: Vec<_> = status
            .members
            .iter()
            .filter(|member| member.voter && member.id != status.node)
            .map(|member| member.id)
            .collect();
        for to in voters {
            let reply =
                self.cluster.call_member(to, PROBE_TOPIC, Bytes::from(name.to_owned()), PROBE_TIMEOUT).await;
            if reply.as_deref() != Some(PROBE_SUCCESS) {
                continue;
            }
            // The CA may have been down for all nodes and have recovered since this node's attempt.
            if can_use_ca(&self.certificates, name).await != Some(false) || !self.cluster.leads() {
                return;
            }
            tracing::warn!(
                to,
                certificate = name,
                "this node cannot use the CA; transferring the leadership to a node that can"
            );
            if self.cluster.transfer_leader(Some(to), CLUSTER_CALL_TIMEOUT).await.is_ok() {
                self.next_probe_at = Instant::now() + LEADERSHIP_TRANSFER_BACKOFF;
                return;
            }
        }
    }

    /// Transfers the leadership if this node cannot decrypt the certificate records, because renewals would
    /// otherwise stop unnoticed.
    async fn transfer_if_key_missing(&mut self) {
        let table = self.certificates.table();
        let is_needed = table.routing.certificates.managed().next().is_some()
            || table.routing.certificates.on_demand().is_some();
        if !is_needed || self.certificates.secrets().problem().is_none() {
            self.hands_over_at = None;
            return;
        }
        let at = *self.hands_over_at.get_or_insert_with(|| Instant::now() + MISSING_ENCRYPTION_KEY_GRACE);
        if !self.cluster.leads() || Instant::now() < at {
            return;
        }
        let status = self.cluster.status();
        let to = self.cluster.read(|state| {
            let holders = state.sealed().holders();
            let mut others = status.members.iter().filter(|member| member.voter && member.id != status.node);
            others
                .find(|member| holders.get(&member.id).is_some_and(|holder| !holder.wraps.is_empty()))
                .map(|member| member.id)
        });
        let Some(to) = to else { return };
        tracing::warn!(
            to,
            "this node cannot decrypt the cluster's certificates, so another one is asked to lead and renew them"
        );
        let pause = if self.cluster.transfer_leader(Some(to), CLUSTER_CALL_TIMEOUT).await.is_ok() {
            LEADERSHIP_TRANSFER_BACKOFF
        } else {
            RETRY_INTERVAL
        };
        self.hands_over_at = Some(Instant::now() + pause);
    }
}

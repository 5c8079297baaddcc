//! The cluster's part in single sign-on: the session key, refreshes and logouts.

mod logouts;
mod refresh;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{Cluster, state::RECORDS_SINCE};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

pub(crate) use self::logouts::load_ended;
use gogate_proxy::{
    Proxy,
    oidc::{SessionJob, SessionKey, Sessions},
};

use self::refresh::Refresher;
use crate::secrets::{SecretError, Secrets};

/// The name of the session key in the cluster's encrypted store.
const KEY_NAME: &str = "sessions";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of running jobs, and of queued jobs. Further requests wait until their timeout.
const JOBS_MAX: usize = 2048;

struct SessionKeeper {
    cluster: Cluster,
    secrets: Secrets,
    sessions: Arc<Sessions>,
    refresher: Arc<Refresher>,
    /// The secret from which the key in `sessions` was made.
    loaded_key: Mutex<Bytes>,
}

/// Loads the session state from this node's replica, and returns the task that maintains it.
pub fn start(
    cluster: Cluster,
    secrets: Secrets,
    proxy: Arc<Proxy>,
    has_admin_login: bool,
) -> impl Future<Output = ()> {
    let sessions = Arc::clone(proxy.sessions());
    // The ended sessions are loaded before the key, so that a restarted node never accepts one of them.
    let replication = logouts::start(cluster.clone(), Arc::clone(&sessions));
    let refresher = Refresher::start(cluster.clone(), Arc::clone(&sessions));
    let keeper =
        Arc::new(SessionKeeper { cluster, secrets, sessions, refresher, loaded_key: Mutex::default() });
    keeper.load_key();
    let (sender, jobs) = mpsc::channel(JOBS_MAX);
    keeper.sessions.send_jobs_to(sender);
    async move {
        let is_needed = || has_admin_login || proxy.has_oidc();
        tokio::join!(replication, keeper.maintain(is_needed), keeper.run_jobs(jobs));
    }
}

impl SessionKeeper {
    /// Creates the key as soon as it is needed, so that the first login also works without a quorum.
    async fn maintain(&self, is_needed: impl Fn() -> bool) {
        let mut changes = self.secrets.changes();
        loop {
            self.refresher.observe_leader();
            if !self.load_key()
                && is_needed()
                && self.cluster.leads()
                && let Err(error) = self.create_key().await
            {
                tracing::debug!(%error, "cannot create the session key; retrying");
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns whether the cluster has a key that this node can read.
    fn load_key(&self) -> bool {
        let mut loaded = self.loaded_key.lock();
        let Some((_, secret)) = self.secrets.get(KEY_NAME) else { return false };
        if *loaded != secret {
            self.sessions.set_key(SessionKey::new(&secret));
            *loaded = secret;
        }
        true
    }

    async fn create_key(&self) -> Result<(), String> {
        if self.cluster.read(|state| state.format() < RECORDS_SINCE) {
            return Err("upgrade every node, and run `gogate cluster upgrade --finish`".into());
        }
        // Backups omit the key, because they also omit the list of ended sessions.
        let stored = self.secrets.put_transient(KEY_NAME, &rand::random::<[u8; 32]>(), Some(0)).await;
        self.load_key();
        match stored {
            Ok(_) | Err(SecretError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn run_jobs(self: &Arc<Self>, mut jobs: mpsc::Receiver<SessionJob>) {
        let mut running = JoinSet::new();
        loop {
            tokio::select! {
                Some(job) = jobs.recv(), if running.len() < JOBS_MAX => drop(running.spawn(Arc::clone(self).run_job(job))),
                Some(_) = running.join_next() => {}
                else => return,
            }
        }
    }

    /// A reply cannot be sent if the client has disconnected, which needs no handling.
    async fn run_job(self: Arc<Self>, job: SessionJob) {
        match job {
            SessionJob::CreateKey(reply) => drop(reply.send(self.create_key().await)),
            SessionJob::Refresh(party, session, reply) => {
                drop(reply.send(self.refresher.renew(&party, *session).await));
            }
            SessionJob::End(id, reply) => {
                logouts::announce(&self.cluster, id).await;
                let _ = reply.send(());
            }
        }
    }
}

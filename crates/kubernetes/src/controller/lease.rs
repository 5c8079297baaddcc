//! Elects one replica with a Kubernetes Lease.
//!
//! A replica measures the age of the Lease with its own monotonic clock, from the moment at which it saw the last
//! change. The election therefore works even if the clocks of the machines differ.
//!
//! The election has its own thread and connections, because a large translation can occupy the main thread for longer than the
//! Lease lasts.

use std::{io, thread, time::Duration};

use k8s_openapi::{
    api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime, jiff::Timestamp,
};
use kube::{Api, api::PostParams, core::ObjectMeta};
use tokio::{
    runtime,
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{error, warn};

use super::watches::RETRY_DELAY;
use crate::settings::Settings;

/// Another replica takes over if the Lease has not changed for this long.
const LEASE_SECONDS: u8 = 10;

/// The leader stops writing if it could not renew the Lease for this long.
const RENEW_DEADLINE: Duration = Duration::from_secs(7);

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// One uninterrupted time as the leader.
#[derive(Clone, Copy)]
pub(super) struct Term {
    began_at: Instant,
    /// The time after which this replica must not write, unless it has renewed the Lease.
    ends_at: Instant,
}

/// This replica's part in the election. The election's thread runs until [`Self::resign`].
pub(super) struct Candidacy {
    term: watch::Receiver<Option<Term>>,
    /// The thread stops when this receiver is dropped.
    keep_running: watch::Receiver<()>,
}

struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
}

impl Candidacy {
    pub fn start(config: kube::Config, settings: Settings, identity: Option<String>) -> io::Result<Self> {
        let ((sender, term), (stop, keep_running)) = (watch::channel(None), watch::channel(()));
        let participate = async move {
            let election = Election::new(kube::Client::try_from(config)?, &settings, identity);
            tokio::select! {
                () = election.run(&sender) => {}
                () = stop.closed() => {}
            }
            election.release().await;
            Ok(())
        };
        thread::Builder::new().name("election".into()).spawn(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            let result: Result<(), Box<dyn std::error::Error>> =
                runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(participate));
            if let Err(error) = result {
                error!(%error, "cannot take part in the election");
            }
        })?;
        Ok(Self { term, keep_running })
    }

    /// Waits until this replica is the leader. Returns `None` if the election's thread has stopped.
    pub async fn wait_for_term(&mut self) -> Option<Term> {
        *self.term.wait_for(|term| term.is_some_and(|term| term.ends_at > Instant::now())).await.ok()?
    }

    /// Returns when this replica can no longer be sure that `term` continues.
    pub async fn wait_for_end(&mut self, term: Term) {
        loop {
            let current = self.term.borrow_and_update().filter(|current| current.began_at == term.began_at);
            let Some(current) = current else { return };
            if !matches!(timeout_at(current.ends_at, self.term.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// Releases the Lease, and waits for the election's thread. The caller must have stopped writing.
    pub async fn resign(self) {
        let Self { mut term, keep_running } = self;
        drop(keep_running);
        while term.changed().await.is_ok() {}
    }
}

impl Election {
    fn new(client: kube::Client, settings: &Settings, identity: Option<String>) -> Self {
        Self {
            api: Api::namespaced(client, &settings.namespace),
            name: format!("{}-controller", settings.name),
            identity: identity
                .unwrap_or_else(|| format!("{}-{}", std::process::id(), Timestamp::now().as_nanosecond())),
        }
    }

    async fn run(&self, term: &watch::Sender<Option<Term>>) {
        loop {
            self.hold(self.acquire().await, term).await;
            term.send_replace(None);
        }
    }

    /// Waits until this replica holds the Lease. Returns the time at which the successful attempt began.
    async fn acquire(&self) -> Instant {
        let (mut version, mut changed_at, mut has_warned) = (None, Instant::now(), false);
        loop {
            let started_at = Instant::now();
            let has_expired = |lease: &Lease| {
                if lease.metadata.resource_version != version {
                    (version, changed_at) = (lease.metadata.resource_version.clone(), Instant::now());
                }
                changed_at.elapsed().as_secs() >= LEASE_SECONDS.into()
            };
            match timeout(REQUEST_TIMEOUT, self.set_holder(Some(&self.identity), has_expired)).await {
                Ok(Ok(true)) => return started_at,
                Ok(Err(error)) if !has_warned => {
                    warn!(lease = self.name, %error, "cannot acquire the Lease; retrying");
                    has_warned = true;
                }
                _ => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Renews the Lease, and returns when this replica can no longer be sure that it is the leader.
    async fn hold(&self, began_at: Instant, term: &watch::Sender<Option<Term>>) {
        let mut renewed_at = began_at;
        loop {
            term.send_replace(Some(Term { began_at, ends_at: renewed_at + RENEW_DEADLINE }));
            let renewal = async {
                sleep(RENEW_INTERVAL).await;
                (Instant::now(), self.set_holder(Some(&self.identity), |_| false).await)
            };
            match timeout_at(renewed_at + RENEW_DEADLINE, renewal).await {
                Ok((started_at, Ok(true))) => renewed_at = started_at,
                Ok((_, Err(error))) => warn!(lease = self.name, %error, "cannot renew the Lease; retrying"),
                Ok((_, Ok(false))) | Err(_) => break,
            }
        }
        warn!(lease = self.name, "lost the Lease; the gateway keeps its current configuration");
    }

    /// Lets another replica take over immediately. If this fails, the Lease expires.
    async fn release(&self) {
        _ = timeout(REQUEST_TIMEOUT, self.set_holder(None, |_| false)).await;
    }

    /// Returns `false` if another replica holds the Lease. The API server refuses the write if the Lease has
    /// changed since it was read.
    async fn set_holder(
        &self,
        holder: Option<&str>,
        has_expired: impl FnOnce(&Lease) -> bool,
    ) -> kube::Result<bool> {
        let new = || Lease {
            metadata: ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() },
            spec: None,
        };
        let mut lease = self.api.get_opt(&self.name).await?.unwrap_or_else(new);
        let current =
            lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default();
        if !current.is_empty() && current != self.identity && !has_expired(&lease) {
            return Ok(false);
        }
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = holder.map(str::to_owned);
        spec.lease_duration_seconds = Some(LEASE_SECONDS.into());
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        match lease.metadata.resource_version {
            Some(_) => self.api.replace(&self.name, &PostParams::default(), &lease).await?,
            None => self.api.create(&PostParams::default(), &lease).await?,
        };
        Ok(true)
    }
}

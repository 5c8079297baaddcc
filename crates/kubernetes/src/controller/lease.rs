//! Elects one replica with a Kubernetes Lease.
//!
//! A replica measures the age of the Lease with its own monotonic clock, from the moment at which it saw the last
//! change. The election therefore works even if the clocks of the machines differ.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime, jiff::Timestamp,
};
use kube::{Api, api::PostParams, core::ObjectMeta};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use super::watches::RETRY_DELAY;
use crate::settings::Settings;

/// Another replica takes over if the Lease has not changed for this long.
const LEASE_SECONDS: u8 = 10;

/// The leader stops writing if it could not renew the Lease for this long.
const RENEW_DEADLINE: Duration = Duration::from_secs(7);

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
}

impl Election {
    pub fn new(client: kube::Client, settings: &Settings, identity: Option<String>) -> Self {
        Self {
            api: Api::namespaced(client, &settings.namespace),
            name: format!("{}-controller", settings.name),
            identity: identity
                .unwrap_or_else(|| format!("{}-{}", std::process::id(), Timestamp::now().as_nanosecond())),
        }
    }

    /// Waits until this replica holds the Lease. Returns the time at which the successful attempt began.
    pub async fn acquire(&self) -> Instant {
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
    pub async fn hold(&self, mut renewed_at: Instant) {
        loop {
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
    pub async fn release(&self) {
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

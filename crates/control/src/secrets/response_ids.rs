//! Shares the key that seals the ids of language models' stored responses. The key never changes, because clients keep ids for weeks.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{Cluster, state::STORED_SECRET_PREFIX};
use gogate_proxy::Proxy;
use tracing::debug;

use super::store::Secrets;

const SECRET_NAME: &str = "response-ids";

/// The first storage format in which all nodes can open sealed ids.
const SEALED_IDS_SINCE: u8 = 9;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Passes the key to the proxy, and creates the key on the leader as soon as a route has `models`. Runs until dropped.
pub async fn keep(cluster: Cluster, secrets: Secrets, proxy: Arc<Proxy>) {
    let (mut changes, mut version_without_models) = (secrets.changes(), None);
    loop {
        if let Some((_, secret)) = secrets.get(SECRET_NAME) {
            proxy.response_id_key().set(&secret);
        } else if cluster.read(|state| state.format() >= SEALED_IDS_SINCE) {
            proxy.response_id_key().require();
            let version = Some(proxy.table().version());
            if version == version_without_models || !proxy.has_models() {
                version_without_models = version;
            } else if cluster.leads() && secrets.problem().is_none() {
                create_key(&secrets).await;
            }
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn create_key(secrets: &Secrets) {
    let key: [u8; 32] = rand::random();
    // A backup with any secret can be restored only with the cluster's secret. This key must not be what introduces that need.
    let stored = if secrets.names(STORED_SECRET_PREFIX).is_empty() {
        secrets.put_transient(SECRET_NAME, &key, Some(0)).await
    } else {
        secrets.put(SECRET_NAME, &key, Some(0)).await
    };
    if let Err(error) = stored {
        debug!(%error, "cannot create the key for the ids of stored responses; retrying");
    }
}

//! Finds the damaged files of this node's store. The synchronizer then fetches them like missing files.

use std::time::Duration;

use gogate_proxy::FileSources;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::store::ContentStore;

const FIRST_PASS_DELAY: Duration = Duration::from_secs(10);
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The pace of the background pass, which must not take the disk away from requests.
const BYTES_PER_SECOND: f64 = (4 << 20) as f64;
const PAUSE_PER_FILE: Duration = Duration::from_millis(20);

/// Verifies the files that requests have reported, until the future is dropped.
pub(super) async fn verify_suspects(store: &ContentStore, files: &FileSources) {
    let mut suspects = files.suspects.subscribe();
    while suspects.wait_for(|suspects| !suspects.is_empty()).await.is_ok() {
        for hash in files
            .suspects
            .send_replace(Default::default())
            .into_iter()
            .filter(|hash| !store.is_damaged(*hash))
        {
            if let Ok(Some(_)) = store.run(move |store| store.verify(hash)).await {
                files.repairs.send_replace(());
            }
        }
    }
}

/// Verifies every stored file once a day, until the future is dropped.
pub(super) async fn verify_all(store: &ContentStore) {
    sleep(FIRST_PASS_DELAY).await;
    loop {
        let next_pass = Instant::now() + PASS_INTERVAL;
        let mut hashes = store.run(ContentStore::hashes).await.unwrap_or_default();
        // A node that restarts often would otherwise verify the same files each time.
        hashes.shuffle(&mut rand::rng());
        for hash in hashes {
            // The file may have been removed since the pass began.
            let verify = move |store: &ContentStore| {
                if hash.path_in(&store.directory).exists() { store.verify(hash) } else { Ok(None) }
            };
            let size = store.run(verify).await.unwrap_or_else(|error| {
                warn!(%hash, %error, "cannot verify a file of a published site");
                None
            });
            sleep(PAUSE_PER_FILE + Duration::from_secs_f64(size.unwrap_or(0) as f64 / BYTES_PER_SECOND))
                .await;
        }
        sleep_until(next_pass).await;
    }
}

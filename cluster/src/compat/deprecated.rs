//! The methods of earlier releases that have been renamed.

use std::time::Duration;

use crate::{handle::Cluster, state::ActivationStatus};

impl Cluster {
    /// A deprecated alias of [`Self::activation_status`].
    #[deprecated(since = "0.4.0", note = "renamed to `activation_status`")]
    pub async fn fate(&self, version: u64, timeout: Duration) -> ActivationStatus {
        self.activation_status(version, timeout).await
    }
}

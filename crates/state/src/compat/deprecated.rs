//! The methods of earlier releases that have been renamed.

use std::sync::Arc;

use crate::{ActivationStatus, Documents, Instance, Registry, Sealed, State};

impl Documents {
    /// A deprecated alias of [`Self::activation_status`].
    #[deprecated(since = "0.4.0", note = "renamed to `activation_status`")]
    #[must_use]
    pub fn fate(&self, version: u64) -> ActivationStatus {
        self.activation_status(version)
    }
}

impl Registry {
    /// A deprecated alias of [`Self::with_id_prefix`].
    #[deprecated(since = "0.4.0", note = "renamed to `with_id_prefix`")]
    pub fn beginning_with<'a>(&'a self, start: &'a str) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.with_id_prefix(start)
    }

    /// A deprecated alias of [`Self::canonical_service_name`].
    #[deprecated(since = "0.4.0", note = "renamed to `canonical_service_name`")]
    #[must_use]
    pub fn spelled<'a>(&'a self, name: &'a str) -> &'a str {
        self.canonical_service_name(name)
    }
}

impl Sealed {
    /// A deprecated alias of [`Self::has_backed_up_values`].
    #[deprecated(since = "0.4.0", note = "renamed to `has_backed_up_values`")]
    #[must_use]
    pub fn has_lasting_values(&self) -> bool {
        self.has_backed_up_values()
    }
}

impl State {
    /// A deprecated alias of [`Self::is_legacy_loopback`].
    #[deprecated(since = "0.4.0", note = "renamed to `is_legacy_loopback`")]
    #[must_use]
    pub fn was_there(&self, service: &str, address: &str) -> bool {
        self.is_legacy_loopback(service, address)
    }
}

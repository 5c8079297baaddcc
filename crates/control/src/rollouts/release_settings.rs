//! The settings of a release's service, which the cluster stores when it promotes the release.
//!
//! The next release replaces that service in the document. Its health check, protocol or timeouts may not suit the release before it.

use gogate_config::{Problem, document::Service};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::secrets::stored::StoredSecrets;

/// The keys that select endpoints or grant permissions. Permissions always come from the active document.
const UNSTORED_KEYS: [&str; 7] =
    ["endpoints", "discover", "subset", "part", "shared", "allow_loopback", "provider"];

/// The keys of a service as the document has them, so that references to secrets are stored without their values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReleaseSettings {
    keys: Map<String, Value>,
    /// The `Host` of health checks, if the routes determine it.
    probe_host: Option<String>,
}

impl ReleaseSettings {
    /// Takes the settings of a service from its `entry` in the document, and from the `parsed` form of that entry.
    pub(super) fn new(entry: &Value, parsed: &Service) -> Self {
        let mut keys = entry.as_object().cloned().unwrap_or_default();
        keys.retain(|key, _| !UNSTORED_KEYS.contains(&key.as_str()));
        Self { keys, probe_host: parsed.health_check.as_ref().and_then(|check| check.host.clone()) }
    }

    /// Returns the settings of the same service in another version of the document.
    pub(super) fn with_entry(&self, entry: &Value) -> Self {
        Self { probe_host: self.probe_host.clone(), ..Self::new(entry, &Service::default()) }
    }

    /// Returns the service with these settings. `current` supplies the keys that are not stored.
    pub(super) fn resolve(&self, current: &Service, secrets: &StoredSecrets) -> Result<Service, String> {
        let text = json!({ "services": { "release": self.keys } }).to_string();
        let (mut document, _) = secrets
            .resolve(&text)
            .map_err(|problems| problems.first().map(Problem::message).unwrap_or_default())?;
        if let Some((reference, reason)) = document.secrets.unresolved().next() {
            return Err(reference.problem(reason).message());
        }
        let mut service = document.services.remove("release").unwrap_or_default();
        if let Some(check) = service.health_check.as_mut().filter(|check| check.host.is_none()) {
            check.host.clone_from(&self.probe_host);
        }
        // Both sides need the same kind of cookie, or clients would switch between them.
        let Service { sticky, subset, discover, allow_loopback, .. } = current.clone();
        Ok(Service { sticky, subset, discover, allow_loopback, ..service })
    }
}

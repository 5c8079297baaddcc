//! Generates the names of document entries and stored secrets.

use std::fmt::Debug;

use gogate_config::{sha256, spec::ServiceSpec};

use crate::resources::Kind;

/// Every generated name begins with this prefix. The controller deletes unused secrets and instances that have it.
pub(crate) const PREFIX: &str = "k8s.";

/// Leaves space for the prefix and the hash within the gateway's limit of 128 bytes.
const LABEL_BYTES_MAX: usize = 100;

/// The debug output of the unset keys that services have gained since their names were first generated.
const UNSET_NEWER_SERVICE_KEYS: [&str; 5] = [
    " prefer_zone: None,",
    " failure_statuses: [],",
    " sticky_backups: None,",
    ", hold: None",
    ", queue: None",
];

/// Returns a hash of 64 bits, which is too long for one tenant to find a collision with another tenant's entry.
pub(crate) fn short_hash(content: &impl Debug) -> String {
    let hash = sha256(format!("{content:?}").as_bytes());
    format!("{:016x}", u64::from_be_bytes(std::array::from_fn(|index| hash[index])))
}

/// Returns a valid name that consists of a readable `label` and a hash of the label and `content`.
pub(crate) fn entry_name(label: &str, content: &impl Debug) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '.' };
    let readable: String = label.chars().map(sanitize).take(LABEL_BYTES_MAX).collect();
    format!("{PREFIX}{readable}.{}", short_hash(&(label, content)))
}

/// Returns the text from which a service's name is derived. A release that adds a key must not change this text, because a renamed
/// service loses its connections and the health of its endpoints.
pub(super) fn service_content(service: &ServiceSpec) -> String {
    let content = format!("{:?}", (*service != ServiceSpec::default()).then_some(service));
    UNSET_NEWER_SERVICE_KEYS.iter().fold(content, |content, key| content.replace(key, ""))
}

/// Shortens a label that [`entry_name`] would truncate, so that the name of a secret still identifies its source.
pub(crate) fn identifying_label(label: &str) -> String {
    if label.len() < LABEL_BYTES_MAX {
        return label.to_owned();
    }
    let hash = short_hash(&label);
    let beginning: String = label.chars().take(LABEL_BYTES_MAX - hash.len() - 2).collect();
    format!("{beginning}/{hash}")
}

/// Returns another name with the label of the generated `name`.
pub(crate) fn derived_name(name: &str, purpose: &str) -> String {
    let (labelled, hash) = name.rsplit_once('.').unwrap_or((name, ""));
    format!("{labelled}.{}", short_hash(&(hash, purpose)))
}

/// Returns the name of the policy that a part has while objects of `kind` protect some of its requests.
pub(crate) fn protection_marker(kind: Kind) -> String {
    format!("{PREFIX}protected-by-{}", kind.name())
}

/// Returns the namespace of the object from which a service or a stored secret was derived.
pub(super) fn namespace_of_entry(name: &str) -> &str {
    name.strip_prefix(PREFIX).and_then(|label| label.split('.').next()).unwrap_or_default()
}

/// Returns the beginning that a generated name shares with all names of the same label. Returns `None` if the label may have been
/// truncated, so that other labels can have the same beginning.
pub(crate) fn label_prefix_of(name: &str) -> Option<&str> {
    let (labelled, _hash) = name.rsplit_once('.')?;
    (labelled.len() < PREFIX.len() + LABEL_BYTES_MAX).then(|| &name[..=labelled.len()])
}

#[cfg(test)]
mod tests {
    use gogate_config::spec::TimeoutsSpec;

    use super::*;

    #[test]
    fn a_service_with_options_has_the_name_that_release_0_5_0_gave_it() {
        let timeouts = TimeoutsSpec { request: Some("5s".into()), ..TimeoutsSpec::default() };
        let service = ServiceSpec { timeouts: Some(timeouts), ..ServiceSpec::default() };
        assert_eq!(
            service_content(&service),
            "Some(ServiceSpec { balance: None, hash_on: None, endpoints: [], discover: None, min_healthy_percent: None, \
             timeouts: Some(TimeoutsSpec { connect: None, request: Some(\"5s\"), idle: None }), pool: None, health_check: None, \
             outlier: None, circuit_breaker: None, slow_start: None, sticky: None, protocol: None, fastcgi: None, tls: None, \
             provider: None, send_proxy_protocol: None, allow_loopback: None, subset: None, part: None, shared: None })"
        );
    }
}

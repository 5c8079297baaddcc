//! Generates the names of document entries and stored secrets.

use std::fmt::Debug;

use gogate_config::sha256;

use crate::resources::Kind;

/// Every generated name begins with this prefix. The controller deletes unused secrets and instances that have it.
pub(crate) const PREFIX: &str = "k8s.";

/// Leaves space for the prefix and the hash within the gateway's limit of 128 bytes.
const LABEL_BYTES_MAX: usize = 100;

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

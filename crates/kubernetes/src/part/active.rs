//! The facts about the running gateway on which a translation depends.

use std::{
    collections::{BTreeSet, HashSet},
    ops::Bound,
};

use super::names::{entry_name, label_prefix_of};
use crate::resources::{Kind, QualifiedName};

/// The default describes a gateway of the newest release that has no document.
#[derive(Default)]
pub(crate) struct ActiveDocument {
    /// Whether `follow_redirect` and `buffer.stream_larger` are unavailable, because a node may run a release before 0.6.0.
    pub lacks_format_9: bool,
    /// The shared policies that have the key `buffer`, which a route may have only once.
    pub buffering_policies: BTreeSet<String>,
    /// The names of the stored certificates and keys that the controller's active part uses.
    pub key_pairs: BTreeSet<String>,
    /// The name of each of these secrets with each host for which it was served when the document was read.
    pub served_hosts: HashSet<(String, String)>,
    /// The optional kinds on which protected routes depended when the document was read.
    pub protecting_kinds: Vec<Kind>,
    /// The kinds of which each watched namespace had objects when the document was read, with the namespace's name and UID.
    pub sources: Vec<(Kind, String, String)>,
}

impl ActiveDocument {
    /// Returns the stored secret with the certificate and key that the active part has from a TLS Secret. The value cannot be read
    /// back, but the name remains usable.
    pub fn key_pair_of(&self, secret: &QualifiedName) -> Option<&String> {
        let example = entry_name(&secret.to_string(), &());
        let prefix = label_prefix_of(&example)?;
        let following = self.key_pairs.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following.take_while(|name| name.starts_with(prefix)).find(|name| name.len() == example.len())
    }
}

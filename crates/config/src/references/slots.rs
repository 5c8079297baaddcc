//! Determines from the `section!` tables which keys accept a stored secret, and whether the value leaves the
//! gateway.

use crate::{
    document::Document,
    key::{Key, NestedKeys, Secrecy},
    table::Table,
};

/// The keys whose value the gateway only verifies or signs with, each with the key of its section. Any other key
/// counts as outbound, so that a new key is restricted to administrators unless it is listed here.
const LOCAL_KEYS: [(&str, &str); 17] = [
    ("acme", "ca_file"),
    ("api_key", "keys_file"),
    ("basic_auth", "users"),
    ("basic_auth", "users_file"),
    ("certificates", "*"),
    ("jwt", "ca_file"),
    ("jwt", "jwks_file"),
    ("jwt", "public_key"),
    ("jwt", "public_key_file"),
    ("jwt", "secret"),
    ("jwt", "secret_file"),
    ("keys", "sha256"),
    ("server_names", "client_ca_file"),
    ("tls", "ca_file"),
    ("tls", "cert_file"),
    ("tls", "client_ca_file"),
    ("tls", "key_file"),
];

/// The keys that hold certificates or public keys inline, which are not redacted.
const PUBLIC_PEM_KEYS: [&str; 2] = ["cert", "public_key"];

/// The declaration that applies to a node of the document's tree.
#[derive(Clone, Copy)]
pub(crate) struct Slot {
    /// The nearest declared key above the node, or `None` at the root and below an unknown key.
    key: Option<&'static Key>,
    section: &'static str,
    inside: Option<NestedKeys>,
}

impl Slot {
    pub(crate) fn root() -> Self {
        Self { key: None, section: "", inside: Some(NestedKeys::Section(Document::keys())) }
    }

    pub(crate) fn child(self, name: &str) -> Self {
        match self.inside {
            Some(NestedKeys::Section(keys)) => {
                let key = keys.iter().find(|key| key.name == name);
                Self { key, section: self.key_name(), inside: key.and_then(|key| key.inside) }
            }
            Some(NestedKeys::Named(keys)) => Self { inside: Some(NestedKeys::Section(keys)), ..self },
            None => self,
        }
    }

    /// Returns whether the keys of a mapping in this slot are gogate's, as opposed to names that users choose.
    pub(crate) fn has_fixed_keys(self) -> bool {
        matches!(self.inside, Some(NestedKeys::Section(_)))
    }

    /// Returns whether the key, or the items of its list, can have this JSON Schema type.
    pub(crate) fn accepts_type(self, wanted: &str) -> bool {
        let types = self.key.into_iter().flat_map(|key| [&key.schema["type"], &key.schema["items"]["type"]]);
        types
            .flat_map(|types| types.as_array().map_or(std::slice::from_ref(types), Vec::as_slice))
            .any(|found| found == wanted)
    }

    pub(super) fn accepts_secret(self) -> bool {
        self.is_secret() || self.is_header() || self.is_file() || PUBLIC_PEM_KEYS.contains(&self.key_name())
    }

    pub(super) fn is_secret(self) -> bool {
        self.key.is_some_and(|key| key.secrecy == Secrecy::Secret)
    }

    pub(super) fn is_header(self) -> bool {
        self.key.is_some_and(|key| key.secrecy == Secrecy::Fields)
    }

    pub(super) fn is_file(self) -> bool {
        self.key_name().ends_with("_file")
    }

    pub(super) fn is_outbound(self) -> bool {
        [self.key_name(), "*"].into_iter().all(|key| !LOCAL_KEYS.contains(&(self.section, key)))
    }

    fn key_name(self) -> &'static str {
        self.key.map_or("", |key| key.name)
    }
}

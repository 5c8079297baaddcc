//! The contents of Secrets and ConfigMaps.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use gogate_config::{certificates::ValidatedCertificate, pem, sha256, sha256_hex};
use k8s_openapi::ByteString;
use serde::Deserialize;
use serde_json::Value;

use super::kind::Kind;

const PEM_KEYS: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// The text values of a Secret or ConfigMap. Binary values are left out, because the gateway cannot use them.
#[derive(Default)]
pub(crate) struct Contents {
    pub data: BTreeMap<String, String>,
    /// Why the latest `tls.crt` and `tls.key` are unusable, if `data` has the pair of an earlier version instead.
    pub ignored_update: Option<String>,
    /// Checking a private key is too slow to repeat in every translation.
    certificate: OnceLock<Result<ValidatedCertificate, String>>,
    /// Thousands of hosts can share one large bundle, so the bundle is checked only once too.
    ca_bundle: OnceLock<Result<CaBundle, String>>,
}

/// The hashes of the valid CA certificates in the key `ca.crt`.
pub(crate) struct CaBundle {
    /// The hash of the text, in hexadecimal.
    pub text_hash: String,
    /// A hash that depends neither on the order of the certificates nor on their formatting.
    pub authorities_hash: [u8; 32],
}

impl CaBundle {
    /// Checks the certificates as a node would, because a node's refusal would affect the whole listener.
    fn parse(text: &str) -> Result<Self, String> {
        let (mut roots, mut hashes) = (gogate_client::rustls::RootCertStore::empty(), BTreeSet::new());
        for certificate in pem::certificates(text).map_err(|(problem, _)| problem)? {
            hashes.insert(sha256(&certificate));
            roots.add(certificate).map_err(|error| format!("`ca.crt` is not a CA certificate: {error}"))?;
        }
        let authorities_hash = sha256(Vec::from_iter(hashes).as_flattened());
        Ok(Self { text_hash: sha256_hex(text.as_bytes()), authorities_hash })
    }
}

impl PartialEq for Contents {
    fn eq(&self, other: &Self) -> bool {
        self.data == other.data && self.ignored_update == other.ignored_update
    }
}

impl Contents {
    pub fn parse(kind: Kind, object: &Value) -> serde_json::Result<Self> {
        let mut data = BTreeMap::new();
        let mut text = &object["data"];
        if kind == Kind::Secret {
            let encoded = Option::<BTreeMap<String, ByteString>>::deserialize(text)?.unwrap_or_default();
            for (key, ByteString(bytes)) in encoded {
                let value = String::from_utf8_lossy(&bytes);
                // The comments between PEM blocks may have any encoding.
                if matches!(value, Cow::Borrowed(_)) || PEM_KEYS.contains(&key.as_str()) {
                    data.insert(key, value.into_owned());
                }
            }
            text = &object["stringData"];
        }
        data.extend(Option::<BTreeMap<String, String>>::deserialize(text)?.unwrap_or_default());
        for key in PEM_KEYS {
            data.get_mut(key).into_iter().for_each(remove_control_characters);
        }
        Ok(Self { data, ..Self::default() })
    }

    /// Replaces an unusable certificate and key with the usable pair of the `previous` version, because tools may update the
    /// two keys one after the other.
    pub fn with_last_valid_certificate(mut self, previous: Option<&Self>) -> Self {
        let Some(previous) = previous.filter(|previous| previous.certificate().is_ok()) else { return self };
        let Err(problem) = self.certificate() else { return self };
        let pair = previous.data.iter().filter(|(key, _)| matches!(key.as_str(), "tls.crt" | "tls.key"));
        self.data.extend(pair.map(|(key, value)| (key.clone(), value.clone())));
        Self { data: self.data, ignored_update: Some(problem), ..Self::default() }
    }

    pub fn value(&self, key: &str) -> Result<&str, String> {
        self.data.get(key).map(String::as_str).ok_or_else(|| format!("the key `{key}` is missing"))
    }

    /// Parses `tls.crt` and `tls.key`, and checks that they belong together.
    pub fn certificate(&self) -> Result<&ValidatedCertificate, String> {
        let parse = || {
            ValidatedCertificate::new(self.value("tls.crt")?, self.value("tls.key")?)
                .map_err(|(problem, _)| problem)
        };
        self.certificate.get_or_init(parse).as_ref().map_err(String::clone)
    }

    /// Parses and checks `ca.crt`.
    pub fn ca_bundle(&self) -> Result<&CaBundle, String> {
        self.ca_bundle.get_or_init(|| CaBundle::parse(self.value("ca.crt")?)).as_ref().map_err(String::clone)
    }
}

/// Removes the characters that other programs ignore in a PEM file, but that the gateway's secret store refuses. Ordinary text stays as it
/// is, because the name of a stored secret depends on its text.
fn remove_control_characters(pem: &mut String) {
    let is_unwanted = |c: char| c.is_control() && c != '\t' || c == '\u{feff}';
    if pem.lines().any(|line| line.contains(is_unwanted)) {
        let lines = pem.split(['\r', '\n']).map(|line| line.replace(is_unwanted, ""));
        *pem = Vec::from_iter(lines.filter(|line| !line.is_empty())).join("\n");
    }
}

//! Copies values from Secrets and ConfigMaps into the cluster's secret store.
//!
//! The name of a stored secret depends on its value. A restarted controller can therefore determine which values are
//! already stored, although the admin API never returns them.

use std::sync::Arc;

use gogate_config::{
    references::parse_secret_value,
    sha256_hex,
    spec::{AcmeSpec, CertificateSpec, Credential},
};

use super::{
    additions::FULL_MEMORY,
    builder::PartBuilder,
    names::{derived_name, identifying_label},
};
use crate::resources::{
    Kind, ObjectId, QualifiedName,
    object::{Object, Owner},
    secret::Contents,
};

/// The problem of an object whose Secret is in the controller's backlog.
pub(crate) const DEFERRED_SECRET: &str = "the Secret waits to be copied to the gateway, behind many others";

const PREVIOUS_CERTIFICATE: &str = "the previous certificate is served";

/// The certificate and key of a TLS Secret, as a stored secret or as the name of a certificate.
pub(crate) struct KeyPair<T> {
    pub reference: T,
    /// The reason why the pair is that of an earlier version of the Secret.
    pub ignored_update: Option<String>,
}

impl<'a> PartBuilder<'a> {
    /// Looks up a Secret or ConfigMap, and makes the controller watch that object.
    pub fn contents(&mut self, id: &ObjectId) -> Result<&'a Object<Contents>, String> {
        if id.name.is_valid() {
            self.part.referenced.insert(id.clone());
        }
        self.snapshot
            .contents(id)
            .ok_or_else(|| format!("{id} does not exist, or the controller may not read it"))
    }

    /// Stores a value that was derived from `source`.
    pub fn add_secret(&mut self, source: &Object<Contents>, value: String) -> Result<Credential, String> {
        let hash = sha256_hex(value.as_bytes());
        self.add_labelled_secret(&source.id.name.to_string(), source, value, &hash)
    }

    /// `hash` is the SHA-256 of `value`, in hexadecimal.
    fn add_labelled_secret(
        &mut self,
        label: &str,
        source: &Object<Contents>,
        value: String,
        hash: &str,
    ) -> Result<Credential, String> {
        let id = &source.id;
        parse_secret_value(value.as_bytes()).map_err(|problem| format!("{id}: {}", problem.problem))?;
        // The UID salts the hash, so that the name does not help to guess a password.
        let name = self.accepted_name(&identifying_label(label), &(&source.uid, hash))?;
        self.record_secret_owner(&name, self.owner.clone());
        if self.rejections.is_deferred(&name) {
            return Err(DEFERRED_SECRET.into());
        }
        self.part.secrets.insert(name.clone(), value);
        Ok(Credential::Stored(name))
    }

    /// Returns the passwords or CA certificates that the gateway has from these objects, if the controller may no longer read one
    /// of the objects. A controller that has been running since before then would keep the value too.
    pub fn retained_secret(&mut self, ids: &[ObjectId]) -> Option<Credential> {
        let unknown: Vec<_> = ids.iter().filter(|id| self.contents(id).is_err()).collect();
        if unknown.is_empty() || !unknown.iter().all(|id| self.rejections.is_forbidden(id)) {
            return None;
        }
        let name = self.rejections.active.other_secret_labelled(&label_of(ids))?;
        self.rejections.check_entry(name).ok()?;
        self.record_secret_owner(name, self.owner.clone());
        Some(Credential::Stored(name.clone()))
    }

    pub(super) fn record_secret_owner(&mut self, name: &str, owner: Option<Arc<Owner>>) {
        match self.part.secret_owners.get_mut(name) {
            Some(oldest) => *oldest = owner.min(oldest.take()),
            None => _ = self.part.secret_owners.insert(name.to_owned(), owner),
        }
    }

    /// Stores the certificate chain and the private key of a TLS Secret together. If the Secret is invalid, or cannot be read or
    /// stored, the pair that the gateway already has from it stays in use.
    pub fn add_key_pair(&mut self, name: &QualifiedName) -> Result<KeyPair<Credential>, String> {
        let id = &ObjectId { kind: Kind::Secret, name: name.clone() };
        let ignored_update = match self.contents(id) {
            Ok(secret) => secret.spec.ignored_update.as_ref(),
            Err(_) if self.rejections.is_forbidden(id) => None,
            Err(problem) => return Err(problem),
        };
        let (reference, problem) = match self.add_current_key_pair(id) {
            Ok(reference) => (reference, ignored_update.map(|problem| format!("{id}: {problem}"))),
            Err(problem) => {
                let previous = self.rejections.active.key_pair_of(name);
                let Some(previous) = previous.filter(|stored| self.rejections.check_entry(stored).is_ok())
                else {
                    return Err(problem);
                };
                self.record_secret_owner(previous, self.owner.clone());
                (Credential::Stored(previous.clone()), (problem != DEFERRED_SECRET).then_some(problem))
            }
        };
        if let Credential::Stored(stored) = &reference {
            self.part.key_pairs.insert(stored.clone());
        }
        let ignored_update = problem.map(|problem| format!("{problem}; {PREVIOUS_CERTIFICATE}"));
        Ok(KeyPair { reference, ignored_update })
    }

    fn add_current_key_pair(&mut self, id: &ObjectId) -> Result<Credential, String> {
        let secret = self.contents(id)?;
        secret.spec.certificate().map_err(|problem| format!("{id}: {problem}"))?;
        self.add_secret(
            secret,
            format!("{}\n{}", secret.spec.value("tls.crt")?, secret.spec.value("tls.key")?),
        )
    }

    /// Returns whether the gateway serves `host` with a certificate from this TLS Secret.
    pub fn is_served_with(&self, host: &str, secret: &QualifiedName) -> bool {
        let active = &self.rejections.active;
        active
            .key_pair_of(secret)
            .is_some_and(|pair| active.served_hosts.contains(&(pair.clone(), host.to_owned())))
    }

    /// Adds a TLS Secret as a listener's certificate for `host`, and returns the certificate's name. If the nodes lack the memory for
    /// the Secret, the host keeps the certificate that it has from another Secret of the same namespace.
    pub fn add_certificate(&mut self, secret: &QualifiedName, host: &str) -> Result<KeyPair<String>, String> {
        let (name, pair, ignored_update) = match self.add_key_pair(secret) {
            Ok(KeyPair { reference, ignored_update }) => {
                (self.accepted_name(&secret.to_string(), &reference)?, reference, ignored_update)
            }
            Err(problem) if problem.ends_with(FULL_MEMORY) => {
                let previous = self.rejections.active.key_pair_for_host(host, &secret.namespace);
                let Some(previous) = previous else { return Err(problem) };
                let name = derived_name(previous, "certificate");
                self.rejections.check_entry(&name)?;
                self.record_secret_owner(previous, self.owner.clone());
                self.part.key_pairs.insert(previous.clone());
                (
                    name,
                    Credential::Stored(previous.clone()),
                    Some(format!("{problem}; {PREVIOUS_CERTIFICATE}")),
                )
            }
            Err(problem) => return Err(problem),
        };
        let certificate =
            CertificateSpec { cert: Some(pair.clone()), key: Some(pair), ..CertificateSpec::default() };
        self.part.document.certificates.insert(name.clone(), certificate);
        Ok(KeyPair { reference: name, ignored_update })
    }

    /// Adds a certificate from the cluster's own CA, for hosts that have no other, and returns its name.
    pub fn add_internal_certificate(&mut self) -> Result<String, String> {
        let name = self.accepted_name("ingress-fallback", &())?;
        let acme = AcmeSpec {
            domains: vec!["ingress.local".into()],
            directory: Some("internal".into()),
            ..AcmeSpec::default()
        };
        self.part
            .document
            .certificates
            .insert(name.clone(), CertificateSpec { acme: Some(acme), ..CertificateSpec::default() });
        Ok(name)
    }

    /// Returns the size of the key `ca.crt` of a Secret or ConfigMap. Fails if the object cannot be read, or if that key is invalid.
    pub fn ca_bytes(&mut self, id: &ObjectId) -> Result<usize, String> {
        let contents = &self.contents(id)?.spec;
        contents.ca_bundle().map_err(|problem| format!("{id}: {problem}"))?;
        Ok(contents.value("ca.crt")?.len())
    }

    /// Stores the CA certificates in the key `ca.crt` of one Secret or ConfigMap.
    pub fn add_ca(&mut self, id: &ObjectId) -> Result<Credential, String> {
        let ids = std::slice::from_ref(id);
        self.retained_secret(ids).map_or_else(|| self.add_ca_bundle(ids, ids), Ok)
    }

    /// Stores the CA certificates of the `usable` objects as one bundle. Its label has all `named` objects, so that a restarted controller
    /// finds the bundle without reading them.
    pub fn add_ca_bundle(&mut self, named: &[ObjectId], usable: &[ObjectId]) -> Result<Credential, String> {
        let sources = usable.iter().map(|id| self.contents(id)).collect::<Result<Vec<_>, _>>()?;
        let (mut texts, mut hashes) = (Vec::new(), Vec::new());
        for source in &sources {
            let bundle = source.spec.ca_bundle().map_err(|problem| format!("{}: {problem}", source.id))?;
            hashes.push(&bundle.text_hash);
            texts.push(source.spec.value("ca.crt")?);
        }
        let first = sources.first().ok_or("no CA certificate is named")?;
        let text = texts.join("\n");
        let hash = if let [only] = hashes[..] { only.clone() } else { sha256_hex(text.as_bytes()) };
        self.add_labelled_secret(&label_of(named), first, text, &hash)
    }
}

/// Returns the readable part of the name of a secret that was derived from these objects.
fn label_of(ids: &[ObjectId]) -> String {
    // A Secret and a ConfigMap can have the same name.
    let label = |id: &ObjectId| {
        if id.kind == Kind::ConfigMap { format!("{}/configmap", id.name) } else { id.name.to_string() }
    };
    ids.iter().map(label).collect::<Vec<_>>().join("/")
}

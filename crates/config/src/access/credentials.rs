//! Determines which clients an authentication policy accepts.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use crate::{
    document::{Document, JwtKeys, Listener, Policy, PolicyKind, Secret},
    sha256::sha256,
};

pub(super) type GainedCredentials<'a> = BTreeMap<(&'a str, u64), Credential>;

/// A key or password, or a source of credentials such as a file or an identity provider.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Credential {
    /// Names the credential without revealing it.
    pub description: String,
    /// Identifies the credential across versions. The cluster stores it, so its derivation must not change.
    pub fingerprint: u64,
    /// Whether it is a secret that may have leaked, and not just the name of a source.
    pub is_secret: bool,
    /// The hash of an API key, which a consumer may have had too.
    pub key_sha256: Option<[u8; 32]>,
}

/// Returns the [fingerprint](Credential::fingerprint) of a credential. The value of an API key is its hash.
pub fn fingerprint_of(value: impl AsRef<[u8]>) -> u64 {
    sha256(value).iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

impl Credential {
    fn secret(description: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        Self {
            description: description.into(),
            fingerprint: fingerprint_of(value),
            is_secret: true,
            key_sha256: None,
        }
    }

    fn source(description: &str, name: impl AsRef<std::ffi::OsStr>) -> Self {
        Self { is_secret: false, ..Self::secret(description, name.as_ref().as_encoded_bytes()) }
    }
}

pub(super) fn credentials_of(kind: &PolicyKind) -> Vec<Credential> {
    const TOKENS: &str = "the tokens";
    const LOGINS: &str = "the logins";
    match kind {
        PolicyKind::ApiKey(own) => {
            let keys = own.keys.iter().map(|(name, hash)| Credential {
                key_sha256: Some(*hash),
                ..Credential::secret(format!("the key `{name}`"), hash)
            });
            keys.chain(own.keys_file.iter().map(|file| Credential::source("the `keys_file`", file))).collect()
        }
        PolicyKind::BasicAuth(own) => {
            let users = own.users.iter().map(|(user, hash)| {
                Credential::secret(format!("the password of `{user}`"), format!("{user}:{}", hash.0))
            });
            users
                .chain(own.users_file.iter().map(|file| Credential::source("the `users_file`", file)))
                .collect()
        }
        PolicyKind::Jwt(own) => vec![match &own.keys {
            JwtKeys::Secret(Secret(key)) | JwtKeys::PublicKey(key) => Credential::secret(TOKENS, key),
            JwtKeys::SecretFile(file) | JwtKeys::PublicKeyFile(file) | JwtKeys::JwksFile(file) => {
                Credential::source(TOKENS, file)
            }
            JwtKeys::JwksUrl { url, .. } => {
                Credential::source(TOKENS, format!("{}{}", url.address, url.target))
            }
        }],
        PolicyKind::Oidc(own) => {
            vec![Credential::source(LOGINS, format!("{} {}", own.issuer.text, own.client_id))]
        }
        PolicyKind::ForwardAuth(own) => {
            vec![Credential::source(LOGINS, format!("{} {}", own.service, own.path))]
        }
        PolicyKind::ExtAuthz(own) => {
            let context: String =
                own.context.iter().flat_map(|(name, value)| [" ", name, "=", value]).collect();
            vec![Credential::source(LOGINS, format!("{}{context}", own.service))]
        }
        _ => Vec::new(),
    }
}

pub(super) fn client_ca_files(listener: &Listener) -> impl Iterator<Item = &PathBuf> {
    let of_names = listener.server_names.iter().flat_map(|name| &name.tls).map(|tls| &tls.client_ca_file);
    listener.tls.iter().map(|tls| &tls.client_ca_file).chain(of_names).flatten()
}

pub(super) fn client_cas(listener: &Listener) -> impl Iterator<Item = Credential> {
    client_ca_files(listener).map(|file| Credential::source("the certificates of a `client_ca_file`", file))
}

pub(super) fn fingerprints<'a>(kinds: impl IntoIterator<Item = &'a PolicyKind>) -> BTreeSet<u64> {
    kinds.into_iter().flat_map(credentials_of).map(|credential| credential.fingerprint).collect()
}

fn fingerprints_in(document: &Document) -> BTreeSet<u64> {
    fingerprints(document.policies.values().flat_map(|policy| &policy.kinds))
}

/// Returns the credentials that policies have gained, by policy and fingerprint. A renamed policy gains nothing.
pub(super) fn gained_credentials<'a>(before: &Document, after: &'a Document) -> GainedCredentials<'a> {
    let removed = before.policies.iter().filter(|(name, _)| !after.policies.contains_key(*name));
    let of_removed = fingerprints(removed.flat_map(|(_, policy)| &policy.kinds));
    let mut gained = BTreeMap::new();
    for (name, policy) in
        after.policies.iter().filter(|(name, policy)| before.policies.get(*name) != Some(policy))
    {
        let known = before.policies.get(name).map(|old| fingerprints(&old.kinds));
        let added = policy
            .kinds
            .iter()
            .flat_map(credentials_of)
            .filter(|own| !known.as_ref().unwrap_or(&of_removed).contains(&own.fingerprint));
        gained.extend(added.map(|own| ((name.as_str(), own.fingerprint), own)));
    }
    gained
}

/// Returns the fingerprints of the credentials that have been removed from their policy, or together with their policy.
#[must_use]
pub fn withdrawn_credentials(before: &Document, after: &Document) -> BTreeSet<u64> {
    let anywhere = fingerprints_in(after);
    let withdrawn = |(name, policy): (&String, &Policy)| {
        let remaining = after.policies.get(name).map(|policy| fingerprints(&policy.kinds));
        &fingerprints(&policy.kinds) - remaining.as_ref().unwrap_or(&anywhere)
    };
    let [old_cas, new_cas] = [before, after].map(|own| {
        own.listeners.values().flat_map(client_cas).map(|ca| ca.fingerprint).collect::<BTreeSet<_>>()
    });
    before.policies.iter().flat_map(withdrawn).chain(&old_cas - &new_cas).collect()
}

/// Compares two lists of accepted values, in which an empty list accepts every value.
fn accepts_more(old: &[String], new: &[String]) -> bool {
    !old.is_empty() && (new.is_empty() || new.iter().any(|value| !old.contains(value)))
}

fn requires_less(old: &[(String, Vec<String>)], new: &[(String, Vec<String>)]) -> bool {
    old.iter().any(|(claim, old)| new.iter().all(|(other, new)| other != claim || accepts_more(old, new)))
}

/// Returns the keys by which `new` accepts more holders of the same credentials than `old`, which is of the same kind.
pub(super) fn relaxed_keys(old: &PolicyKind, new: &PolicyKind) -> Vec<&'static str> {
    let mut keys = match (old, new) {
        (PolicyKind::ApiKey(old), PolicyKind::ApiKey(new)) => {
            vec![("consumers", new.consumers && !old.consumers)]
        }
        (PolicyKind::Jwt(old), PolicyKind::Jwt(new)) => vec![
            ("require", requires_less(&old.required, &new.required)),
            ("issuer", accepts_more(&old.issuers, &new.issuers)),
            ("audience", accepts_more(&old.audiences, &new.audiences)),
            ("require_exp", old.require_exp && !new.require_exp),
            ("consumer_claim", old.consumer.is_some() && new.consumer.is_none()),
            ("trust_unverified_email", new.trust_unverified_email && !old.trust_unverified_email),
        ],
        (PolicyKind::Oidc(old), PolicyKind::Oidc(new)) => vec![
            ("require", requires_less(&old.require, &new.require)),
            ("email_domains", accepts_more(&old.email_domains, &new.email_domains)),
            (
                "trusted_audiences",
                !new.trusted_audiences.iter().all(|own| old.trusted_audiences.contains(own)),
            ),
            ("tenants", accepts_more(&old.tenants, &new.tenants)),
            ("trust_unverified_email", new.trust_unverified_email && !old.trust_unverified_email),
        ],
        // These keys select the rule that the service applies, and only the service knows which rule is stricter.
        (PolicyKind::ForwardAuth(old), PolicyKind::ForwardAuth(new)) => {
            vec![("path", old.path != new.path), ("host", old.host != new.host)]
        }
        (PolicyKind::ExtAuthz(old), PolicyKind::ExtAuthz(new)) => {
            vec![
                ("context", BTreeSet::from_iter(&old.context) != BTreeSet::from_iter(&new.context)),
                ("host", old.host != new.host),
                ("allow_encoded", new.allow_encoded && !old.allow_encoded),
            ]
        }
        _ => Vec::new(),
    };
    let consumers = old.consumer_access().zip(new.consumer_access());
    keys.push(("plans", consumers.is_some_and(|(old, new)| accepts_more(&old.plans, &new.plans))));
    keys.push(("fail_open", new.fails_open() && !old.fails_open()));
    keys.into_iter().filter_map(|(key, is_relaxed)| is_relaxed.then_some(key)).collect()
}

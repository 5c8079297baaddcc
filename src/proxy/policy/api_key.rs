//! `api_key`: a key that a client sends in a field, as a bearer token, or in a query parameter.
//!
//! Only SHA-256 hashes are known here: keys are random and long, so that a fast hash is as good as a slow one. The
//! key is taken away before the endpoint sees the request; whose it was is told in a field that no client may send.
//! Neighbours: `guard` calls, `config::document` reads files of keys.

use std::{borrow::Cow, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use http::{HeaderMap, HeaderValue, Uri, header};

use crate::{
    config::{
        document::{self, parse_api_keys},
        sha256,
    },
    proxy::{
        policy::{
            credential::{Cause, Grant, Proof, Refusal, VerifiedCredential, challenge, credential, in_query},
            refresher::{Kept, Watched},
        },
        worker::error::ProxyError,
    },
};

/// A longer one is nobody's.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct ApiKey {
    policy: document::ApiKey,
    keys: Keys,
    challenge: HeaderValue,
}

#[derive(Debug)]
enum Keys {
    Fixed(Names),
    File(Arc<Watched<Names>>),
}

/// Whose the hashes are, in the order of the hashes.
#[derive(Debug)]
struct Names(Box<[([u8; 32], HeaderValue)]>);

// === impl ApiKey ===

impl ApiKey {
    pub(super) fn new(policy: &document::ApiKey) -> Result<ApiKey, String> {
        let keys = match &policy.keys_file {
            None => Keys::Fixed(Names::new(&policy.keys)),
            Some(path) => {
                Keys::File(Watched::open(path, |text| parse_api_keys(text).map(|keys| Names::new(&keys)))?)
            }
        };
        let scheme = if policy.header == header::AUTHORIZATION { "Bearer" } else { "ApiKey" };
        Ok(ApiKey {
            keys,
            challenge: challenge(&format!("{scheme} realm=\"{}\"", policy.realm)),
            policy: policy.clone(),
        })
    }

    /// What must be kept fresh for it.
    pub(super) fn kept(&self) -> Option<Arc<dyn Kept>> {
        match &self.keys {
            Keys::Fixed(_) => None,
            Keys::File(file) => Some(Arc::clone(file) as _),
        }
    }

    /// Whose key the request has. `bearer_is_free`: no other policy of the route reads Authorization, so that a key may
    /// be there if it is nowhere else.
    pub(super) fn check(
        &self,
        headers: &HeaderMap,
        uri: &Uri,
        bearer_is_free: bool,
    ) -> Result<Grant, Refusal> {
        let wrong = |reason| self.refuse(Cause::WrongCredential, reason);
        let (key, is_in_authorization) = match self.presented(headers, uri).map_err(wrong)? {
            Some(key) => (key, self.policy.header == header::AUTHORIZATION),
            None => match credential(headers, "bearer") {
                Ok(Some(key)) if bearer_is_free => (Cow::Borrowed(key.as_bytes()), true),
                _ => return Err(self.refuse(Cause::NoCredential, "an API key is required")),
            },
        };
        let name = self.name_of(&key).ok_or_else(|| wrong("the API key is unknown"))?;
        Ok(Grant {
            proof: Proof::Credential(VerifiedCredential {
                text: key.into_owned(),
                field: self.policy.header.clone(),
                is_in_authorization,
                is_forwarded: self.policy.forward_credential,
            }),
            user: Some(name.as_bytes().to_vec()),
            fields: vec![(self.policy.forward_name.clone(), name)],
        })
    }

    /// Whether the request's bearer token is one of the keys.
    pub(super) fn is_bearer(&self, headers: &HeaderMap) -> bool {
        matches!(credential(headers, "bearer"), Ok(Some(key)) if self.name_of(key.as_bytes()).is_some())
    }

    fn name_of(&self, key: &[u8]) -> Option<HeaderValue> {
        match &self.keys {
            _ if key.len() > KEY_BYTES_MAX => None,
            Keys::Fixed(names) => names.of(key).cloned(),
            Keys::File(file) => file.value().of(key).cloned(),
        }
    }

    /// The one key that was sent where the policy says.
    fn presented<'a>(
        &'a self,
        headers: &'a HeaderMap,
        uri: &'a Uri,
    ) -> Result<Option<Cow<'a, [u8]>>, &'static str> {
        let is_bearer = self.policy.header == header::AUTHORIZATION;
        let bearer = if is_bearer { credential(headers, "bearer")? } else { None };
        let fields = headers.get_all(&self.policy.header).iter().filter(|_| !is_bearer);
        let in_head = bearer.map(str::as_bytes).into_iter().chain(fields.map(HeaderValue::as_bytes));
        let mut keys =
            in_head.map(Cow::Borrowed).chain(self.policy.query.iter().flat_map(|name| in_query(uri, name)));
        match (keys.next(), keys.next()) {
            (key, None) => Ok(key.filter(|key| !key.is_empty())),
            _ => Err("there is more than one API key"),
        }
    }

    fn refuse(&self, cause: Cause, reason: &'static str) -> Refusal {
        Refusal { error: ProxyError::unauthorized(self.challenge.clone(), reason), cause }
    }
}

// === impl Names ===

impl Names {
    fn new(keys: &[(String, [u8; 32])]) -> Names {
        let value = |name: &String| HeaderValue::from_str(name).unwrap_or(HeaderValue::from_static(""));
        let mut names: Vec<_> = keys.iter().map(|(name, hash)| (*hash, value(name))).collect();
        names.sort_by_key(|(hash, _)| *hash);
        Names(names.into())
    }

    /// The cost does not grow with the number of keys: the first bytes of the hash find the place, and tell nobody
    /// anything who cannot choose them; the whole is compared in constant time.
    fn of(&self, key: &[u8]) -> Option<&HeaderValue> {
        const PREFIX: usize = 8;
        let hash = sha256(key);
        let first = self.0.partition_point(|(known, _)| known[..PREFIX] < hash[..PREFIX]);
        let near = self.0[first..].iter().take_while(|(known, _)| known[..PREFIX] == hash[..PREFIX]);
        near.filter(|(known, _)| verify_slices_are_equal(known, &hash).is_ok()).map(|(_, name)| name).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_found_among_many_by_its_whole_hash() {
        let keys: Vec<(String, [u8; 32])> =
            (0..1000).map(|number| (format!("k{number}"), sha256(format!("secret-{number}")))).collect();
        let mut near: [u8; 32] = keys[7].1;
        near[31] ^= 1;
        let names = Names::new(&[&keys[..], &[("near".to_owned(), near)]].concat());
        assert_eq!(names.of(b"secret-7").unwrap(), "k7");
        assert_eq!(names.of(b"secret-999").unwrap(), "k999");
        assert!(names.of(b"secret-1000").is_none());
        assert!(Names::new(&[]).of(b"").is_none());
    }
}

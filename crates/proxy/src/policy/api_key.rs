//! The `api_key` policy, which accepts a key in a header, as a bearer token or in a query parameter.
//!
//! Only SHA-256 hashes are stored. A fast hash suffices, because keys are long and random. By default the key
//! is removed from the request, and its name is forwarded in a header that clients cannot set.

use std::{borrow::Cow, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use gogate_config::{
    document::{self, ConsumerAccess, parse_api_key_lines},
    header_text::utf8_header_value,
    sha256,
    weak_cache::WeakCache,
};
use gogate_consumers::Consumer;
use gogate_http::worker::error::ProxyError;
use http::{HeaderMap, HeaderValue, Uri, header};

use crate::{
    auth::credential::{
        AuthGrant, AuthGrantReason, Refusal, RefusalCause, VerifiedCredential, credential,
        query_parameter_values, www_authenticate_value,
    },
    policy::consumer::Sender,
    reloading::refresher::{ParsedContent, Refreshable, SharedKeyList},
};

/// Maximum length of an API key. Longer keys are rejected without being hashed.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct ApiKey {
    policy: document::ApiKey,
    keys: ApiKeySource,
    consumers: Option<ConsumerAccess>,
    challenge: HeaderValue,
}

#[derive(Debug)]
enum ApiKeySource {
    Fixed(KeyIndex),
    File(Arc<SharedKeyList<KeyIndex>>),
}

enum KeyOwner<'a> {
    /// The name of one of the policy's own keys.
    Name(HeaderValue),
    /// A consumer, the id of its key, and the policy's rules for consumers.
    Consumer(Arc<Consumer>, u32, &'a ConsumerAccess),
}

/// Key hashes with their names, sorted by hash.
#[derive(Debug, Default)]
struct KeyIndex(Box<[([u8; 32], HeaderValue)]>);

impl ApiKey {
    pub(super) fn new(policy: &document::ApiKey) -> Result<ApiKey, String> {
        static KEYS_FILES: WeakCache<ParsedContent<KeyIndex>> = WeakCache::new();
        let keys = match &policy.keys_file {
            None => ApiKeySource::Fixed(KeyIndex::new(&policy.keys)),
            Some(path) => ApiKeySource::File(SharedKeyList::open_shared(path, &KEYS_FILES, |_, text| {
                parse_keys_file(text)
            })?),
        };
        let scheme = if policy.header == header::AUTHORIZATION { "Bearer" } else { "ApiKey" };
        Ok(ApiKey {
            keys,
            consumers: policy.consumer_access(),
            challenge: www_authenticate_value(&format!("{scheme} realm=\"{}\"", policy.realm)),
            policy: policy.clone(),
        })
    }

    pub(super) fn refreshable(&self) -> Option<Arc<dyn Refreshable>> {
        match &self.keys {
            ApiKeySource::Fixed(_) => None,
            ApiKeySource::File(file) => Some(Arc::clone(file) as _),
        }
    }

    /// Moves a valid key from one of the headers `names` to the policy's own header, unless that header is in use.
    pub(super) fn adopt_sdk_key(
        &self,
        headers: &mut HeaderMap,
        uri: &Uri,
        names: &[&str],
        sender: &Sender<'_>,
    ) {
        if names.is_empty() || headers.contains_key(&self.policy.header) {
            return;
        }
        for name in names {
            let scheme: &[u8] = if self.policy.header == header::AUTHORIZATION { b"Bearer " } else { b"" };
            if let Some(key) = headers.get(*name).map(HeaderValue::as_bytes)
                && matches!(self.presented_key(headers, uri), Ok(None))
                && self.owner_of_key(key, sender).is_some()
                && let Ok(value) = HeaderValue::try_from([scheme, key].concat())
            {
                headers.remove(*name);
                headers.insert(&self.policy.header, value);
                return;
            }
        }
    }

    /// Verifies the request's API key. If `accepts_bearer_key` is set and the configured header or parameter
    /// is absent, the key may be sent as a bearer token.
    pub(super) fn verify_request(
        &self,
        headers: &HeaderMap,
        uri: &Uri,
        accepts_bearer_key: bool,
        sender: &mut Sender<'_>,
    ) -> Result<AuthGrant, Refusal> {
        let wrong = |reason| self.build_refusal(RefusalCause::WrongCredential, reason);
        let (key, is_in_authorization) = match self.presented_key(headers, uri).map_err(wrong)? {
            Some(key) => (key, self.policy.header == header::AUTHORIZATION),
            None => match credential(headers, "bearer") {
                Ok(Some(key)) if accepts_bearer_key => (Cow::Borrowed(key.as_bytes()), true),
                _ => return Err(self.build_refusal(RefusalCause::NoCredential, "an API key is required")),
            },
        };
        let owner = self.owner_of_key(&key, sender).ok_or_else(|| wrong("the API key is unknown"))?;
        let mut grant = AuthGrant::without_user(AuthGrantReason::Credential(VerifiedCredential {
            text: key.into_owned(),
            field: self.policy.header.clone(),
            is_in_authorization,
            is_forwarded: self.policy.forward_credential,
            basic_user: None,
        }));
        match owner {
            KeyOwner::Name(name) => {
                grant.user = Some(name.as_bytes().to_vec());
                grant.fields = vec![(self.policy.forward_name.clone(), name)];
                sender.set_user(&grant);
            }
            KeyOwner::Consumer(consumer, key_id, access) => {
                sender.key_id = Some(key_id);
                grant.user = Some(consumer.name.as_bytes().to_vec());
                sender.accept_consumer(consumer, access, &mut grant)?;
            }
        }
        Ok(grant)
    }

    /// Whether the request's bearer token is one of the keys.
    pub(super) fn matches_bearer_token(&self, headers: &HeaderMap, sender: &Sender<'_>) -> bool {
        matches!(credential(headers, "bearer"), Ok(Some(key)) if self.owner_of_key(key.as_bytes(), sender).is_some())
    }

    /// Finds the owner of a key. A consumer takes precedence, so that importing one of the policy's own keys applies a plan to it.
    fn owner_of_key(&self, key: &[u8], sender: &Sender<'_>) -> Option<KeyOwner<'_>> {
        if key.len() > KEY_BYTES_MAX {
            return None;
        }
        if let Some(access) = &self.consumers
            && let Some((consumer, key_id)) = sender.use_key(&sha256(key))
        {
            return Some(KeyOwner::Consumer(consumer, key_id, access));
        }
        let name = match &self.keys {
            ApiKeySource::Fixed(names) => names.find_name(key).cloned(),
            ApiKeySource::File(file) => file.value().value.find_name(key).cloned(),
        };
        name.map(KeyOwner::Name)
    }

    /// Returns the key from the configured header or query parameter. Several keys are an error.
    fn presented_key<'a>(
        &'a self,
        headers: &'a HeaderMap,
        uri: &'a Uri,
    ) -> Result<Option<Cow<'a, [u8]>>, &'static str> {
        let is_bearer = self.policy.header == header::AUTHORIZATION;
        let bearer = if is_bearer { credential(headers, "bearer")? } else { None };
        let fields = headers.get_all(&self.policy.header).iter().filter(|_| !is_bearer);
        let in_head = bearer.map(str::as_bytes).into_iter().chain(fields.map(HeaderValue::as_bytes));
        let mut keys = in_head
            .map(Cow::Borrowed)
            .chain(self.policy.query.iter().flat_map(|name| query_parameter_values(uri, name)));
        match (keys.next(), keys.next()) {
            (key, None) => Ok(key.filter(|key| !key.is_empty())),
            _ => Err("there is more than one API key"),
        }
    }

    fn build_refusal(&self, cause: RefusalCause, reason: &'static str) -> Refusal {
        Refusal { error: ProxyError::unauthorized(self.challenge.clone(), reason), cause }
    }
}

/// Parses a `keys_file`. Invalid lines are skipped, so that a typing error does not keep a removed key valid.
/// Fails if no line is valid, or if the file ends within an invalid line, as it does when a write was cut off.
fn parse_keys_file(text: &str) -> Result<ParsedContent<KeyIndex>, gogate_config::Refusal> {
    let (mut keys, mut skipped, mut is_last_line_valid) = (Vec::new(), None, true);
    for line in parse_api_key_lines(text) {
        is_last_line_valid = line.is_ok();
        match line {
            Ok(key) => keys.push(key),
            Err(refusal) => skipped = skipped.or(Some(refusal)),
        }
    }
    let is_truncated = !is_last_line_valid && !text.ends_with('\n');
    match skipped {
        Some(refusal) if keys.is_empty() || is_truncated => Err(refusal),
        skipped => Ok(ParsedContent { value: KeyIndex::new(&keys), skipped }),
    }
}

impl KeyIndex {
    fn new(keys: &[(String, [u8; 32])]) -> KeyIndex {
        let value = |name: &String| utf8_header_value(name).unwrap_or(HeaderValue::from_static(""));
        let mut names: Vec<_> = keys.iter().map(|(name, hash)| (*hash, value(name))).collect();
        names.sort_by_key(|(hash, _)| *hash);
        KeyIndex(names.into())
    }

    /// Returns the name of a key. The binary search uses only a prefix of the hash, which an attacker cannot
    /// choose, and the full hash is compared in constant time.
    fn find_name(&self, key: &[u8]) -> Option<&HeaderValue> {
        const HASH_PREFIX_BYTES: usize = 8;
        let hash = sha256(key);
        let first =
            self.0.partition_point(|(stored, _)| stored[..HASH_PREFIX_BYTES] < hash[..HASH_PREFIX_BYTES]);
        let near = self.0[first..]
            .iter()
            .take_while(|(stored, _)| stored[..HASH_PREFIX_BYTES] == hash[..HASH_PREFIX_BYTES]);
        near.filter(|(stored, _)| verify_slices_are_equal(stored, &hash).is_ok()).map(|(_, name)| name).next()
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
        let names = KeyIndex::new(&[&keys[..], &[("near".to_owned(), near)]].concat());
        assert_eq!(names.find_name(b"secret-7").unwrap(), "k7");
        assert_eq!(names.find_name(b"secret-999").unwrap(), "k999");
        assert!(names.find_name(b"secret-1000").is_none());
        assert!(KeyIndex::new(&[]).find_name(b"").is_none());
    }
}

//! Each worker's cache of the tokens whose signatures it has verified.
//!
//! The cache replaces only the signature check and the removal of unverified claims, whose results depend on
//! nothing but the token, the policy and the key set. Each policy has its own key set, and any change of the
//! policy or the keys creates a new one. The claims are validated for every request.

use std::{
    cell::RefCell,
    sync::{Arc, Weak},
};

use gogate_tls::jose::KeySet;
use quick_cache::Equivalent;

use super::token::Claims;
use crate::auth::credential_cache::CredentialCache;

/// Maximum size of one worker's cache.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Estimates of an entry's memory, most of which is the parsed claims.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
const BYTES_PER_TOKEN_BYTE: usize = 3;

/// The address of a key set, and a token.
type Key = (usize, Box<[u8]>);

#[derive(Hash)]
struct BorrowedKey<'a>(usize, &'a [u8]);

struct Entry {
    claims: Claims,
    /// Prevents another key set from getting the same address.
    _keys: Weak<KeySet>,
}

thread_local! {
    static CACHE: RefCell<CredentialCache<Key, Entry>> = const { RefCell::new(CredentialCache::new(CACHE_BYTES_MAX)) };
}

/// Returns the claims of `token` if this worker has verified it with `keys`.
pub(super) fn get(keys: &Arc<KeySet>, token: &[u8]) -> Option<Claims> {
    CACHE.with_borrow(|cache| Some(cache.get(&BorrowedKey(Arc::as_ptr(keys).addr(), token))?.claims.clone()))
}

/// Caches a token. Only an accepted token may be added, so that invalid tokens cannot evict valid ones.
pub(super) fn insert(keys: &Arc<KeySet>, token: &[u8], claims: &Claims) {
    let bytes = ENTRY_OVERHEAD_BYTES + BYTES_PER_TOKEN_BYTE * token.len();
    let entry = Entry { claims: claims.clone(), _keys: Arc::downgrade(keys) };
    CACHE.with_borrow_mut(|cache| cache.insert((Arc::as_ptr(keys).addr(), token.into()), entry, bytes));
}

/// Adapts the capacity of this worker's cache to the node's free memory.
pub(crate) fn resize_token_cache() {
    CACHE.with_borrow_mut(CredentialCache::resize);
}

impl Equivalent<Key> for BorrowedKey<'_> {
    fn equivalent(&self, (keys, token): &Key) -> bool {
        self.0 == *keys && *self.1 == **token
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use gogate_config::{check, document::PolicyKind};
    use jsonwebtoken::{EncodingKey, Header};
    use proptest::{collection::vec, prop_assert_eq, proptest};

    use super::{
        super::{Jwt, TokenSource, VerificationKeySource, token::Token},
        *,
    };

    const SECRETS: [&[u8]; 2] = [b"the first key", b"the second key"];

    fn policy() -> Jwt {
        let document = check::document(
            "policies: { p: { jwt: { algorithms: [HS256], secret: unused, clock_skew: 1s } } }",
        )
        .unwrap();
        let [PolicyKind::Jwt(policy)] = &document.policies["p"].kinds[..] else { panic!("not a JWT policy") };
        Jwt::new("p", policy, None).unwrap()
    }

    proptest! {
            /// Each period has another key set, and a list of requests with their tokens and times.
            #[test]
            fn the_cache_never_changes_whether_a_token_is_accepted(
                tokens in vec((0..2_usize, 0..4_u64, 2..8_u64), 3),
                periods in vec((0..2_usize, vec((0..3_usize, 0..20_u64), 1..12)), 1..4),
            ) {
                let mut jwt = policy();
                for (secret, requests) in periods {
                    let keys = Arc::new(KeySet::of_secret(SECRETS[secret], &jwt.policy.algorithms).unwrap());
                    jwt.keys = VerificationKeySource::Fixed(Arc::clone(&keys));
                    let mut was_accepted = std::collections::BTreeSet::new();
                    for (index, half_seconds) in requests {
                        let ((signer, nbf, exp), now) = (tokens[index], Duration::from_millis(500 * half_seconds));
                        let (claims, key) = (serde_json::json!({ "nbf": nbf, "exp": exp }), EncodingKey::from_secret(SECRETS[signer]));
                        let token = jsonwebtoken::encode(&Header::default(), &claims, &key).unwrap();
                        let uncached = Token::parse(&token, &jwt.policy.algorithms)
                            .and_then(|token| token.verify(&keys)?.check(&jwt.policy, now.as_secs_f64()));
                        let result = jwt.verify(token.as_bytes(), TokenSource::Authorization, || now).now_or_never().unwrap();
                        prop_assert_eq!(result.is_ok(), uncached.is_ok());
                        was_accepted.extend(result.is_ok().then(|| token.clone()));
                        prop_assert_eq!(get(&keys, token.as_bytes()).is_some(), was_accepted.contains(&token));
                    }
                }
            }
    }
}

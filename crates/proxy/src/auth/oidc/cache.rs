//! A worker's cache of verified sessions, which spares most requests decryption and JSON parsing.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
};

use http::{HeaderName, HeaderValue};

use super::{key::SessionKey, session::SessionId, sessions::Sessions};
use crate::auth::{credential_cache::CredentialCache, jwt::Claims};

/// Maximum size of one worker's cache.
const CACHE_BYTES_MAX: usize = 16 << 20;
/// An entry with its parsed claims takes about this many times the size of its cookie.
const BYTES_PER_COOKIE_BYTE: usize = 6;
/// Entries are indexed by this many bytes at the start of the cookie, which encode its random salt.
const INDEX_BYTES: usize = 16;

/// A user who satisfies the requirements of one policy.
pub(crate) struct Identity {
    pub(super) session: SessionId,
    pub(super) expires_ms: u64,
    pub(crate) subject: String,
    pub(crate) claims: Claims,
    /// The headers that pass the user's claims to the service.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

/// The inputs on which the verification of a session depends.
#[derive(Clone, Copy)]
pub(super) struct CacheKey<'a> {
    /// Identifies one compilation of a policy.
    pub(super) policy: u64,
    pub(super) host: &'a [u8],
    pub(super) cookie: &'a [u8],
}

type Index = (u64, [u8; INDEX_BYTES]);

#[derive(Debug)]
pub(crate) struct SessionCache {
    entries: RefCell<CredentialCache<Index, CacheEntry>>,
}

struct CacheEntry {
    host: Box<[u8]>,
    cookie: Box<[u8]>,
    identity: Rc<Identity>,
    /// The key that decrypted the cookie.
    session_key: Arc<SessionKey>,
    /// The revision of [`Sessions`] at which the key was current and the session had not ended.
    checked_revision: Cell<Option<u64>>,
}

impl CacheKey<'_> {
    fn index(&self) -> Option<Index> {
        Some((self.policy, *self.cookie.first_chunk()?))
    }
}

impl SessionCache {
    /// Returns the identity of a cached session that is still valid.
    pub(super) fn get(&self, key: CacheKey<'_>, sessions: &Sessions, now_ms: u64) -> Option<Rc<Identity>> {
        let entries = self.entries.borrow();
        let entry = entries.get(&key.index()?)?;
        // The comparison need not take constant time, because only the cookie's holder knows the index.
        if *entry.cookie != *key.cookie || *entry.host != *key.host || now_ms >= entry.identity.expires_ms {
            return None;
        }
        let revision = Some(sessions.revision());
        if entry.checked_revision.get() != revision {
            if sessions.has_ended(&entry.identity.session)
                || !Arc::ptr_eq(&sessions.key()?, &entry.session_key)
            {
                return None;
            }
            entry.checked_revision.set(revision);
        }
        Some(Rc::clone(&entry.identity))
    }

    pub(super) fn insert(&self, key: CacheKey<'_>, session_key: Arc<SessionKey>, identity: Rc<Identity>) {
        let Some(index) = key.index() else { return };
        let header_bytes: usize = identity.headers.iter().map(|(_, value)| value.len()).sum();
        let bytes = key.host.len() + key.cookie.len().max(header_bytes) * BYTES_PER_COOKIE_BYTE;
        let (host, cookie) = (key.host.into(), key.cookie.into());
        let entry = CacheEntry { host, cookie, identity, session_key, checked_revision: Cell::new(None) };
        self.entries.borrow_mut().insert(index, entry, bytes);
    }

    /// Adapts the capacity to the node's free memory.
    pub(crate) fn resize(&self) {
        self.entries.borrow_mut().resize();
    }
}

impl Default for SessionCache {
    fn default() -> Self {
        Self { entries: RefCell::new(CredentialCache::new(CACHE_BYTES_MAX)) }
    }
}

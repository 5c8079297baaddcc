//! Seals the ids of the responses that providers store, because all consumers share one account at a provider.
//!
//! A sealed id is encrypted for its owner, and contains the target that has the response. Every node can read it without further state.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use gogate_http::worker::error::ProxyError;
use tokio::sync::Notify;

use crate::{auth::oidc::SessionKey, policy::Caller, upstream::plan::Upstream};

/// Follows the provider's own prefix, such as `resp`, in a sealed id.
const MARK: &str = "_gogate";

/// How long a request waits for the key, which the leader creates when the first route with `models` appears.
const KEY_TIMEOUT: Duration = Duration::from_secs(3);

const SIZES_MAX: usize = 8192;

/// The key with which all nodes of a cluster seal the ids of stored responses.
#[derive(Debug, Default)]
pub struct ResponseIdKey {
    key: ArcSwapOption<SessionKey>,
    is_required: AtomicBool,
    was_set: Notify,
    sizes: OnceLock<Arc<[AtomicU64]>>,
}

/// Seals and opens the ids of one caller.
#[derive(Debug, Clone)]
pub(in crate::exchange) struct IdSealer {
    key: Arc<SessionKey>,
    owner: String,
    sizes: Arc<[AtomicU64]>,
}

/// An entry in the node's cache of the reported sizes of conversations. The id of a stream can contain only an estimate.
#[derive(Debug)]
pub(in crate::exchange) struct SizeSlot {
    /// Each entry has the hash of an id in its upper half, and the tokens in its lower half.
    sizes: Arc<[AtomicU64]>,
    hash: u32,
}

/// The facts in a sealed id.
#[derive(Debug)]
pub(in crate::exchange) struct StoredResponse {
    /// The provider's own id.
    pub(in crate::exchange) id: String,
    /// The [`short_hash`] of the service's name, and of the endpoint's address.
    pub(in crate::exchange) service: u32,
    pub(in crate::exchange) endpoint: u32,
    /// The size of the conversation, which is input of every follow-up.
    pub(in crate::exchange) tokens: u64,
    pub(in crate::exchange) is_background: bool,
}

/// Returns a hash that is the same in every release.
pub(in crate::exchange) fn short_hash(name: &str) -> u32 {
    let [first, second, third, fourth, ..] = gogate_config::sha256(name.as_bytes());
    u32::from_be_bytes([first, second, third, fourth])
}

pub(in crate::exchange) fn is_sealed(id: &str) -> bool {
    id.contains(MARK)
}

impl StoredResponse {
    /// Returns the address of the endpoint that has the response, if `service` still has that endpoint.
    pub(in crate::exchange) fn endpoint_in<'a>(&self, service: &'a Upstream) -> Option<&'a str> {
        service
            .endpoints
            .iter()
            .map(|own| &*own.target.address)
            .find(|address| short_hash(address) == self.endpoint)
    }
}

impl ResponseIdKey {
    /// Makes requests fail without a key. Until then, ids pass unsealed, because nodes of an older release could not open them.
    pub fn require(&self) {
        self.is_required.store(true, Ordering::Relaxed);
    }

    /// Sets the secret that all nodes share.
    pub fn set(&self, secret: &[u8]) {
        self.key.store(Some(Arc::new(SessionKey::new(secret))));
        self.was_set.notify_waiters();
    }

    pub(in crate::exchange) async fn sealer_for(
        &self,
        caller: &Caller,
    ) -> Result<Option<IdSealer>, ProxyError> {
        let was_set = self.was_set.notified();
        if self.key.load().is_none() && self.is_required.load(Ordering::Relaxed) {
            tokio::time::timeout(KEY_TIMEOUT, was_set).await.map_err(|_| ProxyError::NoResponseKey)?;
        }
        let owner = match (&caller.consumer, &caller.claims) {
            (Some(consumer), _) => format!("consumer {} {}", consumer.id, consumer.name),
            (None, Some(claims)) => {
                let subject = ["sub", "client_id", "azp", "email"].iter().find_map(|name| claims.text(name));
                format!("subject {} {}", claims.text("iss").unwrap_or_default(), subject.unwrap_or_default())
            }
            (None, None) => match (&caller.name, &caller.named_by_service) {
                (None, Some(user)) => format!("named {}", user.as_bytes().escape_ascii()),
                (name, _) => format!("user {}", name.as_deref().unwrap_or_default().escape_ascii()),
            },
        };
        let sizes =
            Arc::clone(self.sizes.get_or_init(|| (0..SIZES_MAX).map(|_| AtomicU64::new(0)).collect()));
        Ok(self.key.load_full().map(|key| IdSealer { key, owner, sizes }))
    }
}

impl IdSealer {
    pub(in crate::exchange) fn seal(
        &self,
        StoredResponse { id, service, endpoint, tokens, is_background }: &StoredResponse,
    ) -> String {
        let prefix = if id.starts_with("msg_") { "msg" } else { "resp" };
        [prefix, MARK, &self.key.encrypt(&self.owner, &(id, service, endpoint, tokens, is_background))]
            .concat()
    }

    /// Returns `None` unless the id was sealed for this caller.
    pub(in crate::exchange) fn open(&self, sealed: &str) -> Option<StoredResponse> {
        let (id, service, endpoint, tokens, is_background) =
            self.key.decrypt(&self.owner, sealed.split_once(MARK)?.1.as_bytes())?;
        let stored = StoredResponse { id, service, endpoint, tokens, is_background };
        Some(StoredResponse { tokens: self.size_slot(&stored.id).get().unwrap_or(tokens), ..stored })
    }

    pub(in crate::exchange) fn size_slot(&self, id: &str) -> SizeSlot {
        SizeSlot { sizes: Arc::clone(&self.sizes), hash: short_hash(id) }
    }
}

impl SizeSlot {
    fn entry(&self) -> &AtomicU64 {
        &self.sizes[self.hash as usize % SIZES_MAX]
    }

    pub(in crate::exchange) fn set(&self, tokens: u64) {
        self.entry().store(u64::from(self.hash) << 32 | tokens.min(u32::MAX.into()), Ordering::Relaxed);
    }

    fn get(&self) -> Option<u64> {
        let entry = self.entry().load(Ordering::Relaxed);
        (entry >> 32 == u64::from(self.hash)).then_some(entry & u64::from(u32::MAX))
    }
}

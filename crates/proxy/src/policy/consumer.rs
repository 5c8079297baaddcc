//! Finds the consumer that a key or a claim identifies, and checks verified identities against the bans.

use std::{cell::Cell, sync::Arc, time::Instant};

use gogate_config::document::ConsumerAccess;
use gogate_consumers::{Consumer, Enforcer, Identity};
use gogate_http::worker::error::ProxyError;
use http::HeaderValue;

use crate::auth::{
    credential::{AuthGrant, Refusal, RefusalCause},
    jwt::Claims,
};

/// The sender of a request, as far as authentication has identified it.
#[derive(Debug, Clone)]
pub(crate) struct Sender<'a> {
    pub(super) enforcer: &'a Enforcer,
    at: Instant,
    /// The verified names, which the connection retains so that a later ban can end the request.
    identity: &'a Cell<Identity>,
    /// The consumer whose plan applies to the request.
    pub(super) consumer: Option<Arc<Consumer>>,
    /// The id of the consumer's key, if the request has presented one.
    pub(super) key_id: Option<u32>,
}

fn deny(reason: &'static str) -> Refusal {
    Refusal { error: ProxyError::ConsumerDenied(reason), cause: RefusalCause::Claims }
}

impl<'a> Sender<'a> {
    pub(crate) fn new(enforcer: &'a Enforcer, identity: &'a Cell<Identity>, at: Instant) -> Self {
        Self { enforcer, at, identity, consumer: None, key_id: None }
    }

    /// Returns the consumer that has a valid key with this hash, and the key's id. The key counts as used.
    pub(super) fn use_key(&self, sha256: &[u8; 32]) -> Option<(Arc<Consumer>, u32)> {
        self.enforcer.view().use_key(sha256, self.at).map(|(consumer, id)| (consumer.clone(), id))
    }

    /// Like [`Self::accept_consumer`] for the consumer that the claim `claim` names.
    pub(super) fn accept_claimed_consumer(
        &mut self,
        claims: &Claims,
        (claim, access): &(String, ConsumerAccess),
        grant: &mut AuthGrant,
    ) -> Result<(), Refusal> {
        let consumer =
            claims.text(claim).and_then(|name| self.enforcer.view().catalog.directory.get(&name).cloned());
        self.accept_consumer(
            consumer.ok_or_else(|| deny("the token does not name a known consumer"))?,
            access,
            grant,
        )
    }

    /// Checks that a policy accepts `consumer`, and adds the consumer's headers to `grant`.
    pub(super) fn accept_consumer(
        &mut self,
        consumer: Arc<Consumer>,
        access: &ConsumerAccess,
        grant: &mut AuthGrant,
    ) -> Result<(), Refusal> {
        if consumer.is_disabled {
            return Err(deny("this consumer is disabled"));
        }
        if !access.plans.is_empty() && !access.plans.iter().any(|plan| **plan == *consumer.plan) {
            return Err(deny("the plan of this consumer does not include this route"));
        }
        if self.consumer.as_ref().is_some_and(|other| other.id != consumer.id) {
            return Err(deny("the credentials belong to different consumers"));
        }
        let metadata = access.forward_metadata.iter().filter_map(|(wanted, header)| {
            consumer.metadata.iter().find(|(name, _)| **name == **wanted).map(|(_, value)| (header, &**value))
        });
        let values = [(&access.forward_name, &*consumer.name), (&access.forward_plan, &*consumer.plan)];
        grant.fields.extend(values.into_iter().chain(metadata).filter_map(|(header, value)| {
            Some((header.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?))
        }));
        self.consumer = Some(consumer);
        Ok(())
    }

    /// Records the name of a document's API key or user, so that a ban of the consumer with that name applies.
    pub(super) fn set_user(&self, grant: &AuthGrant) {
        if let (None, Some(Ok(name))) = (&self.consumer, grant.user.as_deref().map(str::from_utf8)) {
            let mut identity = self.identity.get();
            identity.set_consumer(name);
            self.identity.set(identity);
        }
    }

    /// Records the verified consumer and claims, and refuses the request if any name of the sender is banned.
    pub(crate) fn check_bans(&self, claims: Option<&Claims>) -> Result<(), ProxyError> {
        let mut identity = self.identity.get();
        if let Some(consumer) = &self.consumer {
            identity.set_consumer(&consumer.name);
            identity.set_account(consumer.id, self.key_id);
            self.key_id.inspect(|key| self.enforcer.watch_key_expiry(consumer, *key));
        }
        if let Some(subject) = claims.and_then(|claims| claims.text("sub")) {
            identity.set_subject(&subject);
        }
        if let Some(id) = claims.and_then(|claims| claims.text("jti")) {
            identity.set_jwt_id(&id);
        }
        self.identity.set(identity);
        if self.enforcer.is_identity_banned(identity, self.at) { Err(ProxyError::Banned) } else { Ok(()) }
    }
}

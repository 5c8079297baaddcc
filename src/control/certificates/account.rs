//! The cluster's accounts with CAs: one for each CA and email address, or external account.
//!
//! Invariant: an account is used only once it is stored, so that the next leader can go on with its orders.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use instant_acme::{Account, AccountCredentials, ExternalAccountKey, NewAccount};
use parking_lot::Mutex;

use super::{
    client::{Client, Offers},
    failure::OrderFailure,
};
use crate::{
    config::{
        document::{Acme, ExternalAccount},
        sha256_hex,
    },
    control::secrets::Secrets,
};

/// Opens accounts, each once however many certificates need it at the same time.
#[derive(Default)]
pub(super) struct Accounts(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

/// An account, and where it is stored.
pub(super) struct Opened {
    pub(super) account: Account,
    name: String,
    revision: u64,
}

// === impl Accounts ===

impl Accounts {
    /// The stored one, or a new one, for which the CA's terms of service are agreed to.
    pub(super) async fn open(
        &self,
        secrets: &Secrets,
        client: &Client,
        offers: &Offers,
        acme: &Acme,
    ) -> Result<Opened, OrderFailure> {
        // Of two CAs, it is with the one that requires it.
        let is_bound = offers.meta.external_account_required || acme.fallback.is_none();
        let external = acme.account.as_ref().filter(|_| is_bound);
        // Some CAs bind an external account only once: another address must not make another account.
        let owner = external.map(|external| &external.key_id).or(acme.email.as_ref());
        let name =
            format!("accounts/{}", sha256_hex(format!("{} {}", client.url, owner.map_or("", |owner| owner))));
        let turn = self.turn(&name);
        let turn = turn.lock().await;
        let builder = Account::builder_with_http(Box::new(client.clone()));
        if let Some((revision, stored)) = secrets.get(&name) {
            drop(turn);
            let credentials: AccountCredentials = serde_json::from_slice(&stored)
                .map_err(|_| OrderFailure::refused("the stored account cannot be read by this release"))?;
            return Ok(Opened { account: builder.from_credentials(credentials).await?, name, revision });
        }
        let contact = acme.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = contact.as_deref().into_iter().collect();
        let new =
            NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let key =
            |external: &ExternalAccount| ExternalAccountKey::new(external.key_id.clone(), &external.key());
        let (account, credentials) =
            builder.create(&new, client.url.clone(), external.map(key).as_ref()).await?;
        let credentials = serde_json::to_vec(&credentials).expect("its keys are text");
        let revision = secrets.put(&name, &credentials, Some(0)).await?;
        tracing::info!(directory = client.url, "an account with the CA was made");
        Ok(Opened { account, name, revision })
    }

    fn turn(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(name.to_owned(), Arc::downgrade(&turn));
        turn
    }
}

// === impl Opened ===

impl Opened {
    /// For one that the CA does not know any more.
    pub(super) async fn forget(&self, secrets: &Secrets) {
        // Another attempt may have done so; else the next one does.
        let _ = secrets.remove(&self.name, Some(self.revision)).await;
    }
}

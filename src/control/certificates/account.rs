//! The cluster's ACME accounts. There is one account per CA and email address, or per CA and external
//! account.
//!
//! An account is stored before it is used, so that the next leader can continue its orders.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use instant_acme::{Account, AccountCredentials, ExternalAccountKey, NewAccount};
use parking_lot::Mutex;

use super::{
    client::{Client, DirectoryInfo},
    failure::OrderFailure,
};
use crate::{
    config::{
        document::{Acme, ExternalAccount},
        sha256_hex,
    },
    control::secrets::Secrets,
};

/// Holds one lock per ACME account, so that concurrent orders do not create the same account twice.
#[derive(Default)]
pub(super) struct Accounts(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

/// An ACME account, with the name and revision of the secret that stores it.
pub(super) struct StoredAccount {
    pub(super) account: Account,
    name: String,
    revision: u64,
}

impl Accounts {
    /// Loads the stored account, or creates an account and thereby agrees to the CA's terms of service.
    pub(super) async fn load_or_create_account(
        &self,
        secrets: &Secrets,
        client: &Client,
        directory_info: &DirectoryInfo,
        acme: &Acme,
    ) -> Result<StoredAccount, OrderFailure> {
        // If a fallback CA is configured, the ACME external account binding (EAB) is sent only to the CA that
        // requires it.
        let is_bound = directory_info.meta.external_account_required || acme.fallback.is_none();
        let external = acme.account.as_ref().filter(|_| is_bound);
        // Identify the ACME account by its external account binding if there is one, and otherwise by the
        // email address. Some CAs accept a binding only once, so a changed email address must not create a
        // second account.
        let owner = external.map(|external| &external.key_id).or(acme.email.as_ref());
        let name =
            format!("accounts/{}", sha256_hex(format!("{} {}", client.url, owner.map_or("", |owner| owner))));
        let account_lock = self.account_lock(&name);
        let account_lock = account_lock.lock().await;
        let builder = Account::builder_with_http(Box::new(client.clone()));
        if let Some((revision, stored)) = secrets.get(&name) {
            drop(account_lock);
            let credentials: AccountCredentials = serde_json::from_slice(&stored)
                .map_err(|_| OrderFailure::refused("the stored account cannot be read by this release"))?;
            return Ok(StoredAccount {
                account: builder.from_credentials(credentials).await?,
                name,
                revision,
            });
        }
        let contact = acme.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = contact.as_deref().into_iter().collect();
        let new =
            NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let key =
            |external: &ExternalAccount| ExternalAccountKey::new(external.key_id.clone(), &external.key());
        let (account, credentials) =
            builder.create(&new, client.url.clone(), external.map(key).as_ref()).await?;
        let credentials =
            serde_json::to_vec(&credentials).expect("JSON serialization cannot fail with string keys");
        let revision = secrets.put(&name, &credentials, Some(0)).await?;
        tracing::info!(directory = client.url, "ACME account created");
        Ok(StoredAccount { account, name, revision })
    }

    fn account_lock(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, account_lock| account_lock.strong_count() > 0);
        let account_lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name.to_owned(), Arc::downgrade(&account_lock));
        account_lock
    }
}

impl StoredAccount {
    /// Deletes the stored credentials of an account that the CA no longer recognizes.
    pub(super) async fn delete_credentials(&self, secrets: &Secrets) {
        // Ignore a failed deletion. Either a concurrent certificate order has already deleted the
        // credentials, or the next order tries again.
        let _ = secrets.remove(&self.name, Some(self.revision)).await;
    }
}

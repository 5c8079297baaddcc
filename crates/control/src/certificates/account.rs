//! The cluster's ACME accounts. There is one account per CA and email address, or per CA and external
//! account.
//!
//! A key is stored before it is registered, so that a lost response cannot use up a one-time external account
//! binding (EAB). A rejected account is overwritten only when its successor exists.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use gogate_config::{
    document::{Acme, ExternalAccount},
    sha256_hex,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    failure::{FailureKind, OrderFailure},
    protocol::{
        account_key::{AccountKey, base64url},
        client::{Account, Client},
        messages::{AccountObject, Status},
    },
};
use crate::{
    records::{RecordValue, Stored, Unreadable},
    secrets::{decode_secret, unreadable_secret},
};

/// Prefix of the secrets that hold accounts.
pub(super) const ACCOUNT_PREFIX: &str = "accounts/";
/// Minimum time between automatic replacements of an account. Let's Encrypt allows ten new accounts in three
/// hours.
const REPLACEMENT_INTERVAL_SECONDS: i64 = 1800;

/// Holds one lock per ACME account, so that concurrent orders do not create the same account twice.
#[derive(Default)]
pub(super) struct Accounts(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

/// A stored account. Release 0.3.0 stores and reads the first three fields.
#[derive(Serialize, Deserialize)]
pub(super) struct AccountRecord {
    /// The account's URL.
    pub(super) id: String,
    /// The private key in base64url.
    key_pkcs8: String,
    pub(super) directory: String,
    pub(super) email: Option<String>,
    /// The Unix time at which this account replaced a rejected account.
    replaced_at: Option<i64>,
}

/// The secret that holds the account for some settings at one CA.
pub(super) struct AccountSlot<'a> {
    client: &'a Client<'a>,
    email: Option<&'a String>,
    external: Option<&'a ExternalAccount>,
    name: String,
}

impl AccountRecord {
    pub(super) fn account(&self) -> Option<Account> {
        let key = AccountKey::from_der(&BASE64_URL_SAFE_NO_PAD.decode(&self.key_pkcs8).ok()?)?;
        Some(Account { url: self.id.clone(), key })
    }
}

impl Accounts {
    /// Loads the stored account, or creates an account and thereby agrees to the CA's terms of service. The
    /// stored account is replaced if it is the `rejected` account.
    pub(super) async fn open(
        &self,
        slot: &AccountSlot<'_>,
        rejected: Option<&Account>,
    ) -> Result<Account, OrderFailure> {
        let lock = self.account_lock(&slot.name);
        let _guard = lock.lock().await;
        let Some(Stored { revision, value: record }) = slot.read()? else { return slot.create(0).await };
        let account = record.account().ok_or_else(|| unreadable_secret(&slot.name, revision))?;
        match rejected.is_some_and(|rejected| rejected.key.jwk() == account.key.jwk()) {
            true => slot.create(revision).await,
            false => Ok(account),
        }
    }

    fn account_lock(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, account_lock| account_lock.strong_count() > 0);
        let account_lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name.to_owned(), Arc::downgrade(&account_lock));
        account_lock
    }
}

impl<'a> AccountSlot<'a> {
    pub(super) fn new(client: &'a Client<'a>, acme: &'a Acme) -> Self {
        // If a fallback CA is configured, the binding is sent only to the CA that requires it.
        let is_bound = client.directory.requires_external_account() || acme.fallback.is_none();
        let external = acme.account.as_ref().filter(|_| is_bound);
        // Some CAs accept a binding only once, so a changed email address must not create a second account
        // for it.
        let owner = external.map(|external| &external.key_id).or(acme.email.as_ref());
        let hash = sha256_hex(format!("{} {}", client.url, owner.map_or("", |owner| owner)));
        Self { client, email: acme.email.as_ref(), external, name: format!("{ACCOUNT_PREFIX}{hash}") }
    }

    /// Returns whether `failure` means that the CA has deleted or deactivated the account.
    pub(super) async fn is_rejected(&self, account: &Account, failure: &OrderFailure) -> bool {
        if failure.kind != FailureKind::Unauthorized {
            return failure.kind == FailureKind::NoAccount;
        }
        // `unauthorized` can also refer to one order or domain, so read the account itself.
        match self
            .client
            .post(account, &account.url, None)
            .await
            .and_then(|reply| reply.json::<AccountObject>())
        {
            Ok(object) => object.status == Status::Invalid,
            Err(failure) => matches!(failure.kind, FailureKind::Unauthorized | FailureKind::NoAccount),
        }
    }

    /// Returns whether `account` has itself just replaced a rejected account.
    pub(super) fn is_recent_replacement(&self, account: &Account) -> bool {
        let record = self.read().ok().flatten().map(|stored| stored.value);
        let replaced_at =
            record.filter(|record| record.id == account.url).and_then(|record| record.replaced_at);
        replaced_at
            .is_some_and(|at| (self.client.environment.now() - at).abs() < REPLACEMENT_INTERVAL_SECONDS)
    }

    /// Replaces the stored account, even if it is unreadable, with the account that the CA has for `key`.
    pub(super) async fn adopt(&self, key: &AccountKey) -> Result<AccountRecord, OrderFailure> {
        let record = self.record(self.look_up(key).await?, key)?;
        let (revision, _) = self.client.environment.read(&self.name).unwrap_or_default();
        self.client.environment.write(&self.name, &record.encode(), revision).await?;
        Ok(record)
    }

    fn read(&self) -> Result<Option<Stored<AccountRecord>>, Unreadable> {
        decode_secret(&self.name, self.client.environment.read(&self.name))
    }

    fn record(&self, id: String, key: &AccountKey) -> Result<AccountRecord, OrderFailure> {
        Ok(AccountRecord {
            id,
            key_pkcs8: base64url(key.to_pkcs8()?),
            directory: self.client.url.to_owned(),
            email: self.email.cloned(),
            replaced_at: None,
        })
    }

    /// Registers an account, and stores it in place of the secret's `revision`.
    async fn create(&self, revision: u64) -> Result<Account, OrderFailure> {
        let (environment, key_name) = (self.client.environment, format!("unregistered-{}", self.name));
        let (mut key_revision, stored_key) = environment.read(&key_name).unwrap_or_default();
        let account = match self.resume_registration(&stored_key).await? {
            Some(account) => account,
            None => {
                let key = AccountKey::generate()?;
                key_revision = environment.write(&key_name, &key.to_pkcs8()?, key_revision).await?;
                Account { url: self.register(&key).await?, key }
            }
        };
        let replaced_at = (revision > 0).then(|| environment.now());
        let record = AccountRecord { replaced_at, ..self.record(account.url.clone(), &account.key)? };
        environment.write(&self.name, &record.encode(), revision).await?;
        // A leftover key is harmless, because the next registration checks it with the CA.
        let _ = environment.remove(&key_name, key_revision).await;
        tracing::info!(directory = self.client.url, account = account.url, "ACME account created");
        Ok(account)
    }

    /// Completes a registration whose outcome is unknown. Returns `None` if there is no key, or its account
    /// is deactivated.
    async fn resume_registration(&self, stored_key: &[u8]) -> Result<Option<Account>, OrderFailure> {
        let Some(key) = AccountKey::from_der(stored_key) else { return Ok(None) };
        let url = match self.look_up(&key).await {
            Err(failure) if failure.kind == FailureKind::Unauthorized => return Ok(None),
            Err(failure) if failure.is_permanent() => self.register(&key).await?,
            found => found?,
        };
        Ok(Some(Account { url, key }))
    }

    async fn look_up(&self, key: &AccountKey) -> Result<String, OrderFailure> {
        self.client.register(key, &json!({ "onlyReturnExisting": true })).await
    }

    async fn register(&self, key: &AccountKey) -> Result<String, OrderFailure> {
        let contact: Vec<String> = self.email.iter().map(|email| format!("mailto:{email}")).collect();
        let mut payload = json!({ "contact": contact, "termsOfServiceAgreed": true });
        if let Some(external) = self.external {
            payload["externalAccountBinding"] = key.bind(external, &self.client.directory.new_account)?;
        }
        self.client.register(key, &payload).await.map_err(|failure| match self.external {
            Some(_) if failure.is_permanent() => OrderFailure::refused(format!(
                "{}; set a new `account`, or run `gogate certificate account import`",
                failure.reason
            )),
            _ => failure,
        })
    }
}

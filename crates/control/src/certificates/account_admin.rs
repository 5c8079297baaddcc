//! Lists the cluster's ACME accounts, and imports accounts that another program has created.

use gogate_api::AcmeAccount;
use gogate_config::document::{Acme, Directory};

use super::{
    account::{ACCOUNT_PREFIX, AccountRecord, AccountSlot},
    failure::{FailureKind, OrderFailure},
    imported::ImportError,
    node_environment::NodeEnvironment,
    protocol::{account_key::AccountKey, client::Client},
    serving::Certificates,
};
use crate::secrets::{SecretError, Secrets};

/// The first storage format in which every node can use all types of account keys.
const ACCOUNT_IMPORT_SINCE: u8 = 7;

/// Describes the cluster's ACME accounts, without their private keys.
pub fn list_accounts(secrets: &Secrets) -> Vec<AcmeAccount> {
    let names = secrets.names(ACCOUNT_PREFIX);
    names
        .iter()
        .filter_map(|(name, _)| secrets.read::<AccountRecord>(name).ok().flatten())
        .map(|stored| describe(stored.value))
        .collect()
}

/// Uses the account of `key` for the settings `acme`, at the first of their CAs that knows the key.
pub async fn import_account(
    certificates: &Certificates,
    acme: &Acme,
    key: &str,
) -> Result<AcmeAccount, ImportError> {
    let unusable = |problem: &str| ImportError::Unusable(problem.to_owned());
    if certificates.cluster().read(|state| state.format() < ACCOUNT_IMPORT_SINCE) {
        return Err(unusable(
            "importing an account requires the storage format 7: upgrade every node and run `gogate cluster upgrade --finish`",
        ));
    }
    let key = AccountKey::from_text(key).ok_or_else(|| {
        unusable("the key must be a P-256, P-384 or RSA private key in PEM, or certbot's private_key.json")
    })?;
    let (environment, mut reasons) = (NodeEnvironment::new(certificates, acme.ca_file.clone()), Vec::new());
    for directory in acme.directories() {
        let Directory::Url(url) = directory else {
            reasons.push("the internal CA has no accounts".to_owned());
            continue;
        };
        let adopted = match Client::connect(&environment, &url, 0).await {
            Ok(client) => AccountSlot::new(&client, acme).adopt(&key).await,
            Err(failure) => Err(failure),
        };
        match adopted {
            Ok(record) => return Ok(describe(record)),
            Err(OrderFailure { kind: FailureKind::NotSaved, reason, .. }) => {
                return Err(ImportError::Store(SecretError::Unknown(reason)));
            }
            Err(failure) => reasons.push(format!("{url}: {}", failure.reason)),
        }
    }
    Err(unusable(&format!("no account was found for this key: {}", reasons.join("; "))))
}

fn describe(record: AccountRecord) -> AcmeAccount {
    let thumbprint = record.account().map(|account| account.key.thumbprint()).unwrap_or_default();
    AcmeAccount { directory: record.directory, url: record.id, email: record.email, thumbprint }
}

//! Creates, changes and revokes the API keys of consumers.

use gogate_api as api;
use gogate_config::{document::sha256_hash, sha256};
use gogate_consumers::{Consumer, ConsumerChange, ConsumerRefusal, Key};
use rand::distr::{Alphanumeric, SampleString};

use super::{
    change::{ChangeResult, cluster_time_ms, commit, commit_dated},
    input::{end_of, validate_key, validate_label},
    snapshot::ConsumerSnapshot,
};
use crate::{
    call::{body::Fields, invocation::Invocation},
    error::ApiError,
};

/// The prefix by which people and secret scanners recognize a generated key.
const KEY_PREFIX: &str = "ggk_";

/// The number of random letters and digits in a generated key, which gives 256 bits.
const KEY_CHARACTERS: usize = 43;

/// `POST /v1/consumers/{name}/keys`
pub(crate) async fn create_key(
    call: Invocation<'_>,
    name: &str,
    request: api::NewKey,
) -> Result<ChangeResult<api::ConsumerKey>, ApiError> {
    let generated = request.sha256.is_none().then(generate_key);
    let mut fields = Fields::default();
    let key =
        validate_key(&mut fields, &request, generated.as_ref().map(sha256), cluster_time_ms(call.context));
    let label = validate_label(&mut fields, &key, request.label.as_deref());
    fields.into_result()?;
    let changes = [ConsumerChange::AddKey(name.into(), key)].into_iter().chain(label).collect();
    let result = commit_dated(call, changes, &request).await?;
    // After a retry with an idempotency key, the stored key is that of the first attempt.
    let stored = Key { id: result.value.id as u32, ..key };
    let description = api::ConsumerKey {
        key: generated,
        label: request.label.filter(|label| !label.is_empty()),
        ..ConsumerSnapshot::local(call.context).describe_key(&stored)
    };
    if stored.id != key.id && description.key.is_some() {
        return Err(ApiError::Refused(format!(
            "an earlier attempt of this call created the key {}, which cannot be shown again: revoke it, and create another",
            description.id
        )));
    }
    let subject = format!("key {}", description.id);
    Ok(result.with(description, subject))
}

/// `PATCH /v1/consumers/{name}/keys/{id}`
pub(crate) async fn update_key(
    call: Invocation<'_>,
    name: &str,
    id: &str,
    request: api::KeySettings,
) -> Result<ChangeResult<api::ConsumerKey>, ApiError> {
    let snapshot = ConsumerSnapshot::read(call).await?;
    let (mut key, mut fields) = (find_key(snapshot.find(name)?, id)?, Fields::default());
    let mut changes: Vec<_> =
        validate_label(&mut fields, &key, request.label.as_deref()).into_iter().collect();
    if request.expires_in.is_some() {
        key.expires_ms =
            end_of(&mut fields, "expires_in", request.expires_in.as_deref(), cluster_time_ms(call.context));
        changes.push(ConsumerChange::ExpireKey(name.into(), key.id, key.expires_ms));
    }
    if changes.is_empty() {
        fields.add_problem("", "the request changes nothing".into(), "set `expires_in` or `label`");
    }
    fields.into_result()?;
    let result = commit_dated(call, changes, &request).await?;
    let mut description = snapshot.describe_key(&key);
    description.label = request.label.or(description.label).filter(|label| !label.is_empty());
    let subject =
        format!("key {}, expires {}", description.id, description.expires_at.as_deref().unwrap_or("never"));
    Ok(result.with(description, subject))
}

/// `DELETE /v1/consumers/{name}/keys/{id}`
pub(crate) async fn revoke_key(
    call: Invocation<'_>,
    name: &str,
    id: &str,
) -> Result<ChangeResult<()>, ApiError> {
    let id = match sha256_hash(id) {
        Some(hash) => ConsumerSnapshot::read(call).await?.find(name)?.key(&hash).map(|key| key.id),
        None => u32::from_str_radix(id, 16).ok(),
    };
    let id = id.ok_or_else(|| ConsumerRefusal::UnknownKey(name.into()))?;
    Ok(commit(call, ConsumerChange::RevokeKey(name.into(), id), &id).await?.with((), format!("key {id:08x}")))
}

fn generate_key() -> String {
    format!("{KEY_PREFIX}{}", Alphanumeric.sample_string(&mut rand::rng(), KEY_CHARACTERS))
}

/// Finds a key by its id or its hash.
fn find_key(consumer: &Consumer, id: &str) -> Result<Key, ConsumerRefusal> {
    let key = match sha256_hash(id) {
        Some(hash) => consumer.key(&hash),
        None => consumer.keys.iter().find(|key| u32::from_str_radix(id, 16) == Ok(key.id)),
    };
    key.copied().ok_or_else(|| ConsumerRefusal::UnknownKey(consumer.name.clone()))
}

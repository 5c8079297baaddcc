//! Validates consumers, keys and bans, whether they arrive as JSON or as gRPC messages.

use std::{collections::BTreeMap, time::Duration};

use gogate_api as api;
use gogate_config::{
    check_name,
    document::{HOW_TO_HASH_A_KEY, sha256_hash},
    parse_duration, parse_ip_network,
    problem::shown,
};
use gogate_consumers::{
    Ban, BanTarget, ConsumerChange, ConsumerUpdate, KEYS_PER_CONSUMER_MAX, Key, Metadata, Network,
};

use crate::call::{TEXT_BYTES_MAX, body::Fields};

pub(super) const METADATA_ENTRIES_MAX: usize = 16;
const LABEL_BYTES_MAX: usize = 64;
const QUOTA_MAX: u64 = 1_000_000_000_000;
const LIFETIME_HOURS_MAX: u64 = 100 * 365 * 24;

/// Validates each item of an import under its own path.
pub(super) fn validate_items<T, U>(
    fields: &mut Fields,
    key: &str,
    items: &[T],
    mut validate: impl FnMut(&mut Fields, &T) -> Option<U>,
) -> Vec<U> {
    if items.len() > api::IMPORT_ITEMS_MAX {
        let problem = format!("{} items are more than {}", items.len(), api::IMPORT_ITEMS_MAX);
        fields.add_problem(key, problem, "send them in several calls");
        return Vec::new();
    }
    let items = items.iter().enumerate();
    items
        .filter_map(|(index, item)| fields.within_item(key, index, |fields| validate(fields, item)))
        .collect()
}

/// Checks that a text fits into a header value and a log line.
pub(super) fn check_text(fields: &mut Fields, path: &str, text: &str) {
    if text.len() > TEXT_BYTES_MAX {
        fields.add_problem(
            path,
            format!("{} bytes are more than {TEXT_BYTES_MAX}", text.len()),
            "shorten it",
        );
    } else if text.contains(char::is_control) {
        fields.add_problem(path, "contains a control character".into(), "remove it");
    }
}

/// Checks a text that services receive in a header. They would not see surrounding spaces, and so confuse two values.
fn check_header_text(fields: &mut Fields, path: &str, text: &str) {
    check_text(fields, path, text);
    if text.trim() != text {
        fields.add_problem(path, "begins or ends with a space".into(), "remove the space");
    }
}

/// Returns the Unix time at which a duration from now ends, or `u64::MAX` if there is no duration.
pub(super) fn end_of(fields: &mut Fields, path: &str, duration: Option<&str>, now_ms: u64) -> u64 {
    let Some(text) = duration else { return u64::MAX };
    match parse_duration(text) {
        Ok(duration) if !duration.is_zero() && duration <= Duration::from_secs(LIFETIME_HOURS_MAX * 3600) => {
            now_ms.saturating_add(duration.as_millis() as u64)
        }
        parsed => {
            let suggestion = parsed.err().flatten().unwrap_or_else(|| {
                "write a value such as 24h; without a duration, a new key or ban does not end".into()
            });
            let problem = format!("`{}` is not a duration from 1ms to {LIFETIME_HOURS_MAX}h", shown(text));
            fields.add_problem(path, problem, &suggestion);
            now_ms
        }
    }
}

fn validate_metadata(fields: &mut Fields, metadata: &BTreeMap<String, String>) -> Metadata {
    if metadata.len() > METADATA_ENTRIES_MAX {
        fields.add_problem(
            "metadata",
            format!("{} entries are more than {METADATA_ENTRIES_MAX}", metadata.len()),
            "remove some",
        );
    }
    let entries = metadata.iter().take(METADATA_ENTRIES_MAX).map(|(name, value)| {
        let path = format!("metadata.{}", shown(name));
        if let Err(rule) = check_name(name) {
            fields.add_problem(&path, "is not a valid name".into(), rule);
        }
        check_header_text(fields, &path, value);
        (name.as_str().into(), value.as_str().into())
    });
    entries.collect()
}

/// Validates a consumer, except for the existence of its plan. Returns its update, and the changes that must follow the update.
pub(super) fn validate_consumer(
    fields: &mut Fields,
    consumer: &api::ImportedConsumer,
    now_ms: u64,
) -> (ConsumerUpdate, Vec<ConsumerChange>) {
    let api::ImportedConsumer { name, plan, metadata, disabled, keys, quota } = consumer;
    check_header_text(fields, "name", name);
    if matches!(name.as_str(), "" | "." | "..") {
        fields.add_problem("name", format!("`{name}` cannot be a segment of a URL"), "choose another name");
    }
    if keys.len() > KEYS_PER_CONSUMER_MAX {
        fields.add_problem(
            "keys",
            format!("{} keys are more than {KEYS_PER_CONSUMER_MAX}", keys.len()),
            "remove some",
        );
    }
    if quota.is_some_and(|quota| !(1..=QUOTA_MAX).contains(&quota)) {
        let suggestion = "to refuse all requests, disable the consumer";
        fields.add_problem("quota", format!("is not a number from 1 to {QUOTA_MAX}"), suggestion);
    }
    let mut further: Vec<_> =
        quota.iter().map(|quota| ConsumerChange::SetQuota(name.as_str().into(), Some(*quota))).collect();
    let update = ConsumerUpdate {
        name: name.as_str().into(),
        plan: plan.as_str().into(),
        metadata: metadata.as_ref().map(|metadata| validate_metadata(fields, metadata)),
        is_disabled: *disabled,
        keys: validate_items(fields, "keys", keys, |fields, key| {
            let validated = validate_key(fields, key, None, now_ms);
            further.extend(validate_label(fields, &validated, key.label.as_deref()));
            Some(validated)
        }),
    };
    (update, further)
}

/// Returns the change that gives `key` the label, or `None` if there is no label.
pub(super) fn validate_label(fields: &mut Fields, key: &Key, label: Option<&str>) -> Option<ConsumerChange> {
    let label = label?;
    if label.len() > LABEL_BYTES_MAX {
        fields.add_problem(
            "label",
            format!("{} bytes are more than {LABEL_BYTES_MAX}", label.len()),
            "shorten it",
        );
    } else {
        check_text(fields, "label", label);
    }
    Some(ConsumerChange::LabelKey(key.sha256, label.into()))
}

/// Validates a key. `generated` is the hash of a key that the gateway has generated, which makes `sha256` unnecessary.
pub(super) fn validate_key(
    fields: &mut Fields,
    key: &api::NewKey,
    generated: Option<[u8; 32]>,
    now_ms: u64,
) -> Key {
    let sha256 = generated.or_else(|| sha256_hash(key.sha256.as_deref()?));
    if sha256.is_none() {
        // The value is not quoted, because it may be the key itself.
        fields.add_problem("sha256", "is not a SHA-256 hash".into(), HOW_TO_HASH_A_KEY);
    }
    Key {
        id: rand::random(),
        sha256: sha256.unwrap_or_default(),
        created_s: u32::try_from(now_ms / 1000).unwrap_or(u32::MAX),
        expires_ms: end_of(fields, "expires_in", key.expires_in.as_deref(), now_ms),
    }
}

/// Validates a ban. Returns `None` only after recording a problem.
pub(super) fn validate_ban(fields: &mut Fields, ban: &api::NewBan, by: &str, now_ms: u64) -> Option<Ban> {
    let reason = ban.reason.as_deref().unwrap_or_default();
    check_text(fields, "reason", reason);
    let expires_ms = end_of(fields, "for", ban.duration.as_deref(), now_ms);
    Some(Ban {
        target: validate_target(fields, ban)?,
        reason: reason.into(),
        by: by.into(),
        created_ms: now_ms,
        expires_ms,
    })
}

fn validate_target(fields: &mut Fields, ban: &api::NewBan) -> Option<BanTarget> {
    let (key, target) = match (&ban.network, &ban.consumer, &ban.subject, &ban.jwt_id) {
        (Some(network), None, None, None) => {
            return validate_network(fields, network).map(BanTarget::Network);
        }
        (None, Some(name), None, None) => ("consumer", BanTarget::Consumer(name.as_str().into())),
        (None, None, Some(subject), None) => ("subject", BanTarget::Subject(subject.as_str().into())),
        (None, None, None, Some(id)) => ("jwt_id", BanTarget::JwtId(id.as_str().into())),
        _ => {
            let suggestion = "set one of `network`, `consumer`, `subject` and `jwt_id`";
            fields.add_problem("", "a ban requires exactly one target".into(), suggestion);
            return None;
        }
    };
    let name = target.to_string();
    check_text(fields, key, &name);
    if name.is_empty() {
        fields.add_problem(key, "is empty".into(), "name the client to ban");
    }
    Some(target)
}

fn validate_network(fields: &mut Fields, text: &str) -> Option<Network> {
    let parsed = parse_ip_network(text).map(|network| Network::new(network.address, network.prefix));
    parsed
        .map_err(|(problem, suggestion)| {
            fields.add_problem("network", problem, &suggestion.unwrap_or_default());
        })
        .ok()
}

//! Records which storage format version introduced each key of the gateway document.
//!
//! A key is rejected until the cluster has upgraded to that version, because until then a node may be
//! downgraded to a release that cannot read the key.

use std::{
    collections::{BTreeSet, HashSet},
    net::IpAddr,
};

use super::{
    docker::{DERIVED_ROUTES_SINCE, UNASSIGNED_SERVICE, is_udp_service_name},
    document::{Document, generated::undeclared_references},
    merge::yaml_to_json,
    reference_syntax::SECRET_OPENER,
    yaml::{self, Node, Value},
};
use crate::collect::CollectBTree;

/// The storage format version of release 0.1.0. Only a newly formed cluster has a lower version, until its
/// leader raises the version.
const FIRST_RELEASED_FORMAT: u8 = 4;

/// Nodes of release 0.4.0 refuse a document with more references to secrets.
const REFERENCES_BEFORE_FORMAT_8_MAX: usize = 4000;

/// The configuration keys that each storage format version introduced. `*` matches any name or list item, and
/// a key includes its nested keys. A test compares this table with the JSON Schemas of past releases, so that
/// no new key is forgotten. A step in angle brackets matches a value of that kind.
const KEYS_ADDED_BY_FORMAT: [(u8, &[&str]); 5] = [
    (
        5,
        &[
            "certificates",
            "listeners.*.tls",
            "policies.*.error_pages",
            "policies.*.grpc_web",
            "policies.*.jwt.ca_file",
            "services.*.allow_loopback",
            "services.*.discover",
            "services.*.endpoints.*.priority",
            "services.*.min_healthy_percent",
            "services.*.tls",
        ],
    ),
    (
        6,
        &[
            "budgets.*.part",
            "certificates.*.acme",
            "certificates.*.part",
            "limits.connection_age",
            "limits.streams",
            "listeners.*.part",
            "listeners.*.policies",
            "listeners.*.tls.acme",
            "policies.*.any_of",
            "policies.*.buffer",
            "policies.*.https_only",
            "policies.*.jwt.cookie",
            "policies.*.jwt.query",
            "policies.*.jwt.require",
            "policies.*.part",
            "policies.*.request_headers.replace",
            "policies.*.response_headers.replace",
            "policies.*.shared",
            "routes.*.match.one_level",
            "routes.*.part",
            "routes.*.split.*.subset",
            "routes.*.subset",
            "routes.*.without",
            "services.*.circuit_breaker.share",
            "services.*.health_check.grpc_service",
            "services.*.health_check.headers",
            "services.*.health_check.host",
            "services.*.part",
            "services.*.shared",
            "services.*.sticky.same_site",
            "services.*.sticky.secure",
            "services.*.subset",
            "trusted_proxies.*.address",
            "trusted_proxies.*.sets",
        ],
    ),
    (
        7,
        &[
            "certificates.*.acme.dns.access_key_id",
            "certificates.*.acme.dns.endpoint",
            "certificates.*.acme.dns.provider",
            "certificates.*.acme.dns.secret_access_key",
            "certificates.*.acme.dns.token",
            "certificates.*.acme.domains.*.<IP address>",
            "certificates.*.acme.key_type",
            "certificates.*.acme.on_demand",
            "certificates.*.acme.preferred_chain",
            "certificates.*.acme.profile",
            "listeners.*.http3",
            "listeners.*.server_names",
            "listeners.*.split",
            "listeners.*.tls.acme.dns.access_key_id",
            "listeners.*.tls.acme.dns.endpoint",
            "listeners.*.tls.acme.dns.provider",
            "listeners.*.tls.acme.dns.secret_access_key",
            "listeners.*.tls.acme.dns.token",
            "listeners.*.tls.acme.key_type",
            "listeners.*.tls.acme.on_demand",
            "listeners.*.tls.acme.preferred_chain",
            "listeners.*.tls.acme.profile",
            "plans",
            "policies.*.api_key.consumers",
            "policies.*.api_key.forward_metadata",
            "policies.*.api_key.forward_plan",
            "policies.*.api_key.plans",
            "policies.*.cache",
            "policies.*.error_service",
            "policies.*.forward_auth.host",
            "policies.*.forward_auth.original_headers",
            "policies.*.forward_auth.sign_in",
            "policies.*.jwt.consumer_claim",
            "policies.*.jwt.forward_metadata",
            "policies.*.jwt.forward_name",
            "policies.*.jwt.forward_plan",
            "policies.*.jwt.plans",
            "policies.*.oidc",
            "policies.*.replace_path.keep_query",
            "policies.*.replace_path.query",
            "routes.*.match.cookies",
            "routes.*.match.headers_regex",
            "routes.*.match.host_regex",
            "routes.*.match.not",
            "routes.*.match.priority",
            "routes.*.match.query_regex",
            "routes.*.files",
            "routes.*.canary",
            "routes.*.mirrors",
            "routes.*.redirect.strip_prefix",
            "routes.*.retries.*.*.<status other than 502 to 504>",
            "routes.*.split.*.policies",
            "routes.*.split.*.status",
            "routes.*.split.<repeated service>",
            "services.*.tls.subject_alt_names",
        ],
    ),
    (
        8,
        &[
            "certificates.*.acme.dns.zone",
            "listeners.*.protocol.<udp>",
            "listeners.*.responses",
            "listeners.*.tls.acme.dns.zone",
            "plans.*.count_server_errors",
            "plans.*.models",
            "plans.*.soft_quota",
            "plans.*.token_quota",
            "plans.*.token_rate",
            "policies.*.cache.ignore_query",
            "policies.*.cache.lock_timeout",
            "policies.*.ext_authz",
            "policies.*.ext_proc",
            "policies.*.jwt.trust_unverified_email",
            "policies.*.oidc.cookie_domain",
            "policies.*.oidc.discovery_url",
            "policies.*.oidc.email_domains",
            "policies.*.oidc.forward_access_token",
            "policies.*.oidc.forward_id_token",
            "policies.*.oidc.tenants",
            "policies.*.oidc.trust_unverified_email",
            "routes.*.canary.deadline",
            "routes.*.files.fallback_service",
            "routes.*.files.link_targets",
            "routes.*.files.media_types",
            "routes.*.files.pages",
            "routes.*.files.php",
            "services.*.endpoints.*.<Unix socket>",
            "services.*.endpoints.*.address.<Unix socket>",
            "routes.*.models",
            "services.*.endpoints.*.zone",
            "services.*.fastcgi",
            "services.*.prefer_zone",
            "services.*.protocol.<fastcgi>",
            "services.*.provider",
            "services.*.timeouts.hold",
        ],
    ),
    (
        9,
        &[
            "budgets.*.on_partition.<share>",
            "listeners.*.requests",
            "plans.*.on_partition.<share>",
            "plans.*.reserved_output",
            "policies.*.buffer.spool",
            "policies.*.buffer.stream_larger",
            "policies.*.ext_authz.allow_encoded",
            "policies.*.ext_authz.host",
            "policies.*.ext_authz.pack_as_bytes",
            "policies.*.ext_proc.allow_encoded",
            "policies.*.ext_proc.allow_mode_override",
            "policies.*.ext_proc.host",
            "policies.*.jwt.resource_metadata",
            "policies.*.rate_limit.burst",
            "policies.*.rate_limit.enforce",
            "policies.*.rate_limit.key",
            "policies.*.rate_limit.on_partition",
            "policies.*.rate_limit.per",
            "policies.*.rate_limit.rate",
            "policies.*.rate_limit.scope",
            "routes.*.accel_redirect",
            "routes.*.follow_redirect",
            "routes.*.internal",
            "routes.*.match.host.*",
            "routes.*.match.path_rank",
            "routes.*.models.*.*.context_fallback",
            "routes.*.policies.*.*",
            "routes.*.service.<address>",
            "services.*.failure_statuses",
            "services.*.fastcgi.resolve_links",
            "services.*.health_check.port",
            "services.*.pool.max_requests",
            "services.*.pool.min_retries",
            "services.*.provider.base_path",
            "services.*.provider.host",
            "services.*.provider.stream_options",
            "services.*.sticky_backups",
            "services.*.timeouts.queue",
        ],
    ),
];

/// Checks that `document` uses no configuration key that needs a newer storage format than the cluster's
/// `format`.
///
/// A key that the `current` document already uses is accepted, because refusing it would block every other
/// change.
///
/// # Errors
/// Names the first such key, and what the operator can do.
pub fn check_key_formats(document: &str, current: &str, format: u8) -> Result<(), String> {
    if format < FIRST_RELEASED_FORMAT {
        return Ok(());
    }
    if format < 8
        && document.matches(SECRET_OPENER).count()
            > current.matches(SECRET_OPENER).count().max(REFERENCES_BEFORE_FORMAT_8_MAX)
    {
        return Err(format!(
            "more than {REFERENCES_BEFORE_FORMAT_8_MAX} references to secrets require the storage format 8: upgrade every node and run \
             `gogate cluster upgrade --finish`"
        ));
    }
    let used = keys_newer_than_format(document, format);
    let accepted = if used.is_empty() { BTreeSet::new() } else { keys_newer_than_format(current, format) };
    let Some((key, since)) = used.difference(&accepted).next() else { return Ok(()) };
    Err(format!(
        "`{key}` requires the storage format {since}, and the cluster uses format {format}: upgrade every node and run \
         `gogate cluster upgrade --finish`, or remove the key"
    ))
}

/// Checks that `document` leaves services and policies to containers only if the cluster's `format` allows that.
///
/// # Errors
/// Names the first such reference, and what the operator can do.
pub fn check_container_references(document: &Document, format: u8) -> Result<(), String> {
    if !(FIRST_RELEASED_FORMAT..8).contains(&format) {
        return Ok(());
    }
    let since = |name: &str| if is_udp_service_name(name) { 8 } else { DERIVED_ROUTES_SINCE };
    let Some(name) = undeclared_references(document).find(|name| format < since(name)) else { return Ok(()) };
    let subject = match name {
        UNASSIGNED_SERVICE => "a TCP listener without `service`".to_owned(),
        name => format!("using `{name}` without declaring it"),
    };
    Err(format!(
        "{subject} requires the storage format {}: upgrade every node and run `gogate cluster upgrade --finish`",
        since(name)
    ))
}

/// Returns the configuration keys in `text` that need a newer storage format than `format`, each with the
/// version that it needs.
fn keys_newer_than_format(text: &str, format: u8) -> BTreeSet<(&'static str, u8)> {
    let newer = KEYS_ADDED_BY_FORMAT.iter().filter(|(since, _)| *since > format);
    let mut keys: BTreeSet<_> =
        newer.flat_map(|(since, keys)| keys.iter().map(|key| (*key, *since))).collect_btree();
    // Skip parsing the document if the cluster's storage format already supports every configuration key.
    if !keys.is_empty() {
        let root = yaml::parse(text).ok().flatten();
        keys.retain(|(key, _)| root.as_ref().is_some_and(|root| contains_key_path(root, key)));
    }
    keys
}

fn contains_key_path(node: &Node, path: &str) -> bool {
    if path.is_empty() {
        return true;
    }
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    let is_step =
        |key: &Node| step == "*" || matches!(&key.value, Value::Scalar { text, .. } if text == step);
    match &node.value {
        Value::Map(pairs) => pairs.iter().any(|(key, value)| is_step(key) && contains_key_path(value, rest)),
        Value::List(items) if step == "<repeated service>" => has_repeated_service(items),
        Value::List(items) => step == "*" && items.iter().any(|item| contains_key_path(item, rest)),
        Value::Scalar { text, .. } if step == "<status other than 502 to 504>" => {
            text.parse::<u16>().is_ok_and(|status| !(502..=504).contains(&status))
        }
        Value::Scalar { text, .. } if step == "<Unix socket>" => {
            text.starts_with(crate::address::UNIX_SOCKET_PREFIX)
        }
        Value::Scalar { text, .. } if step == "<address>" => text.contains(':'),
        Value::Scalar { text, .. } if step == "<fastcgi>" => text == "fastcgi",
        Value::Scalar { text, .. } if step == "<share>" => text == "share",
        Value::Scalar { text, .. } if step == "<udp>" => text == "udp",
        Value::Scalar { text, .. } => step == "<IP address>" && text.parse::<IpAddr>().is_ok(),
    }
}

fn has_repeated_service(shares: &[Node]) -> bool {
    let mut seen = HashSet::new();
    shares
        .iter()
        .map(yaml_to_json)
        .any(|share| !seen.insert((share["service"].clone(), share["subset"].clone())))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    /// Collects the paths of all keys that the JSON Schema `node` describes.
    fn collect_keys(root: &Json, node: &Json, path: &[&str], keys: &mut BTreeSet<String>) {
        let referred = node["$ref"].as_str().and_then(|place| root.pointer(&place[1..]));
        let choices = ["anyOf", "oneOf", "allOf"].map(|name| node[name].as_array()).into_iter().flatten();
        for same in choices.flatten().chain(referred) {
            collect_keys(root, same, path, keys);
        }
        for (name, below) in node["properties"].as_object().into_iter().flatten() {
            let path = [path, &[name]].concat();
            keys.insert(path.join("."));
            collect_keys(root, below, &path, keys);
        }
        for below in [&node["additionalProperties"], &node["items"]].into_iter().filter(|any| any.is_object())
        {
            collect_keys(root, below, &[path, &["*"]].concat(), keys);
        }
    }

    fn schema_key_paths(schema: &Json) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        collect_keys(schema, schema, &[], &mut keys);
        keys
    }

    #[test]
    fn every_key_that_a_release_lacks_is_refused_in_its_format() {
        let all = schema_key_paths(&crate::check::schema());
        for (format, schema) in [
            (5, include_str!("../../../tests/data/released/0.2.0/schema.json")),
            (6, include_str!("../../../tests/data/released/0.3.0/schema.json")),
            (7, include_str!("../../../tests/data/released/0.4.0/schema.json")),
            (8, include_str!("../../../tests/data/released/0.5.0/schema.json")),
        ] {
            let released = schema_key_paths(&serde_json::from_str(schema).unwrap());
            // Skip `certificates.*.acme`, which the JSON Schema of release 0.2.0 lists although that release
            // rejects the key.
            for key in all.iter().filter(|key| *key != "certificates.*.acme") {
                let document = key.rsplit('.').fold(json!(1), |below, step| json!({ step: below }));
                let checked = check_key_formats(&document.to_string(), "", format);
                assert_eq!(checked.is_ok(), released.contains(key), "`{key}` in format {format}");
            }
        }
    }

    #[test]
    fn new_values_of_old_keys_are_refused_in_format_6() {
        for (keys, is_accepted) in [
            ("retries: { on: [reset, 503] }", true),
            ("retries: { on: [500] }", false),
            ("retries: { true: [500] }", false),
            ("split: [{ service: a }, { service: a, subset: { tag: b } }]", true),
            ("split: [{ service: a }, { service: a }]", false),
        ] {
            assert_eq!(
                check_key_formats(&format!("routes: [{{ {keys} }}]"), "", 6).is_ok(),
                is_accepted,
                "{keys}"
            );
        }
    }

    #[test]
    fn short_forms_are_refused_before_format_9() {
        for keys in ["service: 'a:1'", "match: { host: [a] }", "policies: [a, { compress: {} }]"] {
            let document = format!("routes: [{{ {keys} }}]");
            assert!(
                check_key_formats(&document, "", 8).is_err() && check_key_formats(&document, "", 9).is_ok(),
                "{keys}"
            );
        }
        assert_eq!(
            check_key_formats("routes: [{ service: a, match: { host: a }, policies: [a] }]", "", 8),
            Ok(())
        );
    }

    #[test]
    fn a_newer_key_is_accepted_in_a_new_cluster_or_if_the_current_document_has_it() {
        let document = "routes: [{ name: a, match: { one_level: true } }]";
        let refusal = check_key_formats(document, "routes: []", 5).unwrap_err();
        assert!(refusal.starts_with("`routes.*.match.one_level` requires the storage format 6"), "{refusal}");
        assert_eq!(check_key_formats(document, document, 5), Ok(()));
        assert_eq!(check_key_formats(document, "", 2), Ok(()));
    }
}

//! The `api_key`, `basic_auth` and `forward_auth` policies.
//!
//! Error messages must never quote a value that may be a secret, a key or a password.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    path::PathBuf,
    time::Duration,
};

use http::{HeaderName, HeaderValue, header};
use serde_json::json;

use super::{
    super::{
        address,
        field::{Field, Section, check_name},
        kind::{
            BOOLEAN, FILE, FnParser, List, NAME, NestedSection, TIMEOUT, ValueParser, ValueSchema, fn_parser,
            list, nested_section, ok_or_report, path_schema, scalar_schema, string_map_schema, text_schema,
        },
        password::{self, PasswordHash},
        percent::hex_byte,
        problem::{Refusal, on_line, shown},
        spec_value::Credential,
        table::{Map, Table, open, secret, secret_query, section},
    },
    consumer_access::{ConsumerAccess, reject_consumer_keys},
    redirect::{Part, REDIRECT_TARGET},
    values::{EDITABLE_HEADER, HOST_HEADER, parse_editable_header_name},
};

section! {
    /// Authentication by API key.
    pub struct ApiKey: Default => ApiKeySpec {
        /// The header that carries the key; in `Authorization`, the key follows `Bearer`.
        header: HeaderName = open(fn_parser(parse_key_header, text_schema)).or("X-API-Key"),
        /// The query parameter that may carry the key if the header is missing.
        query: Option<String> = open(QUERY_PARAMETER_NAME),
        /// The accepted keys, each with a name and a SHA-256 hash.
        keys: Vec<(String, [u8; 32])> as Vec<ApiKeyItemSpec> = open(fn_parser(parse_api_key_list, || API_KEY_LIST.schema()).with_nested_section::<ApiKeyItem>()).or_empty(),
        /// A file with `NAME:HASH` lines.
        keys_file: Option<PathBuf> = open(FILE),
        /// Accepts the keys of the consumers that the cluster stores, and applies their plans.
        consumers: bool = open(BOOLEAN).or("false"),
        /// The plans whose consumers are accepted; by default all.
        plans: Vec<String> = open(list("names of plans", NAME).not_empty("the list is empty, so no consumer would be accepted", "name a plan, or remove the key")).or_empty(),
        /// The header that passes the consumer's plan to the service.
        forward_plan: HeaderName = open(IDENTITY_HEADER_NAME).or("X-Consumer-Plan"),
        /// Maps the names of a consumer's metadata to the headers that pass them to the service.
        forward_metadata: Vec<(String, HeaderName)> = open(METADATA_HEADERS).or_empty(),
        /// The header that passes the key's name to the service.
        forward_name: HeaderName = open(IDENTITY_HEADER_NAME).or("X-Consumer"),
        /// Whether the API key is forwarded to the upstream service.
        forward_credential: bool = open(BOOLEAN).or("false"),
        /// The realm in the `WWW-Authenticate` response header.
        realm: String = open(REALM).or("gogate"),
    }
}

section! {
    /// One accepted API key.
    struct ApiKeyItem => ApiKeyItemSpec {
        /// The name of the key's owner.
        name: String = open(NAME).required("add name: with whose key it is"),
        /// The SHA-256 hash of the key, in hexadecimal.
        sha256: [u8; 32] as Option<String> = secret(fn_parser(parse_api_key_hash, scalar_schema)).required(HOW_TO_HASH_A_KEY),
    }
}

section! {
    /// A user name and a password (RFC 7617).
    pub struct BasicAuth: Default => BasicAuthSpec {
        /// Users and the hashes of their passwords.
        users: BTreeMap<String, PasswordHash> as Map<String> = secret(fn_parser(parse_users, || json!({ "type": "object", "additionalProperties": scalar_schema() }))).or_empty(),
        /// An htpasswd file.
        users_file: Option<PathBuf> as Option<Credential> = open(FILE),
        /// The header that passes the user name to the service.
        forward_user: HeaderName = open(IDENTITY_HEADER_NAME).or("X-User"),
        /// Whether the password is forwarded to the upstream service.
        forward_credential: bool = open(BOOLEAN).or("false"),
        /// The realm in the `WWW-Authenticate` response header.
        realm: String = open(REALM).or("gogate"),
    }
}

section! {
    /// A service that decides whether a request may pass.
    pub struct ForwardAuth => ForwardAuthSpec {
        /// The name of the authorization service.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The path and query of the authorization request.
        path: String = secret_query(fn_parser(parse_forward_auth_path, path_schema)).or("/"),
        /// Request headers to send to the authorization service; by default all.
        request_headers: Option<Vec<HeaderName>> = open(list("names of header fields", EDITABLE_HEADER)),
        /// Headers to copy from the authorization response to the upstream request.
        response_headers: Vec<HeaderName> = open(list("names of header fields", EDITABLE_HEADER)).or_empty(),
        /// Timeout for the authorization request.
        timeout: Duration = open(TIMEOUT).or("5s"),
        /// Redirects the client to this URL if the service responds with 401. Takes the placeholders of `redirect.to`.
        sign_in: Option<Vec<Part>> as Option<String> = open(REDIRECT_TARGET),
        /// The `Host` header of the authorization request.
        host: Option<HeaderValue> = open(HOST_HEADER),
        /// Also sends `X-Original-URL`, `X-Original-URI`, `X-Original-Method` and `X-Auth-Request-Redirect`.
        original_headers: bool = open(BOOLEAN).or("false"),
    }
}

/// Parses a realm, which must be safe to quote in `WWW-Authenticate`.
pub(super) const REALM: FnParser<String> = fn_parser(parse_realm, text_schema);

/// Parses the name of a header that passes the authenticated client's identity to the service. The gateway
/// strips that header from client requests.
pub(super) const IDENTITY_HEADER_NAME: FnParser<HeaderName> = fn_parser(parse_identity_header, text_schema);

/// Parses a mapping from the names of a consumer's metadata to identity headers.
pub(super) const METADATA_HEADERS: FnParser<Vec<(String, HeaderName)>> =
    fn_parser(parse_metadata_headers, string_map_schema);

/// Parses a query parameter name that needs no percent-encoding.
pub(super) const QUERY_PARAMETER_NAME: FnParser<String> = fn_parser(parse_query_parameter_name, text_schema);

const API_KEY_LIST: List<NestedSection<ApiKeyItem, ApiKeyItem>> = list("keys", nested_section())
    .not_empty("the list is empty, so no key would be accepted", "add { name: NAME, sha256: HASH }");

/// The suggestion that explains how to compute the hash of an API key.
pub const HOW_TO_HASH_A_KEY: &str = "printf %s KEY | sha256sum prints the hash, 64 hexadecimal digits";

/// A string that is hidden in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

/// Where a policy looks for a credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CredentialPlace {
    /// `Authorization: Bearer …`
    Bearer,
    /// `Authorization: Basic …`
    Basic,
    /// The entire value of this header.
    Header(HeaderName),
    /// The cookie of this name.
    Cookie(String),
    /// The query parameter of this name.
    Query(String),
}

impl CredentialPlace {
    /// Returns the header that the credential occupies. No other policy of the route can use that header.
    #[must_use]
    pub fn field(&self) -> Option<HeaderName> {
        match self {
            Self::Bearer | Self::Basic => Some(header::AUTHORIZATION),
            Self::Header(name) => Some(name.clone()),
            Self::Cookie(_) | Self::Query(_) => None,
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Parses `name:hash` lines, where the hash is SHA-256 in hexadecimal. Skips empty lines and `#` comments.
///
/// # Errors
/// Returns the problem and its line number. The line is not quoted, because it may contain a key.
pub fn parse_api_keys(text: &str) -> Result<Vec<(String, [u8; 32])>, Refusal> {
    let keys: Vec<_> = parse_api_key_lines(text).collect::<Result<_, _>>()?;
    if keys.is_empty() {
        return Err((
            "there is no key in it, so none would be accepted".into(),
            Some(HOW_TO_HASH_A_KEY.into()),
        ));
    }
    Ok(keys)
}

/// Like [`parse_api_keys`], but returns a separate result for each line.
pub fn parse_api_key_lines(text: &str) -> impl Iterator<Item = Result<(String, [u8; 32]), Refusal>> {
    let mut hashes = HashSet::new();
    let lines = text.lines().map(str::trim).enumerate();
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(move |(index, line)| {
        let refuse = |problem: &str, suggestion: &str| {
            Err((format!("line {}: {problem}", index + 1), Some(suggestion.to_owned())))
        };
        let Some((name, hash)) = line.split_once(':') else {
            return refuse("there is no `:`", "a line is NAME:SHA256");
        };
        if check_name(name).is_err() {
            return refuse("this cannot be a name", "names have letters, digits, `-`, `_` and `.`");
        }
        // The comment is not skipped, because it may be a word such as `revoked`.
        if hash.contains('#') {
            return refuse("a comment follows the hash", "put the comment on a line of its own");
        }
        let Some(hash) = sha256_hash(hash.trim()) else {
            return refuse("this is not a SHA-256 hash", HOW_TO_HASH_A_KEY);
        };
        if !hashes.insert(hash) {
            return refuse("this key is there already", "keep one of the lines");
        }
        Ok((name.to_owned(), hash))
    })
}

/// Parses a SHA-256 hash from 64 hexadecimal digits.
#[must_use]
pub fn sha256_hash(text: &str) -> Option<[u8; 32]> {
    let digits = text.as_bytes();
    if digits.len() != 64 {
        return None;
    }
    let mut hash = [0; 32];
    for (byte, &[high, low]) in hash.iter_mut().zip(digits.as_chunks().0) {
        *byte = hex_byte(high, low)?;
    }
    Some(hash)
}

// === api_key ===

impl ApiKey {
    /// Returns the settings for consumers, or `None` if the policy accepts only its own keys.
    #[must_use]
    pub fn consumer_access(&self) -> Option<ConsumerAccess> {
        self.consumers.then(|| ConsumerAccess {
            plans: self.plans.clone(),
            forward_name: self.forward_name.clone(),
            forward_plan: self.forward_plan.clone(),
            forward_metadata: self.forward_metadata.clone(),
        })
    }
}

fn parse_metadata_headers(field: &Field<'_>) -> Option<Vec<(String, HeaderName)>> {
    let entries = field.named_entries()?.into_iter();
    Some(
        entries
            .filter_map(|(name, field)| Some((name.to_owned(), IDENTITY_HEADER_NAME.read(&field)?)))
            .collect(),
    )
}

pub(super) fn validate_api_key_policy(policy: ApiKey, section: &Section<'_>) -> Option<ApiKey> {
    if policy.header == policy.forward_name {
        let problem = format!("`{}` cannot have both the key and its name", policy.header);
        section.field.problem(problem, Some("choose another `forward_name`".into()));
    }
    let neither = "add keys: [{ name: NAME, sha256: HASH }] or `keys_file`";
    if !policy.consumers || policy.keys_file.is_some() {
        require_exactly_one_key(section, "keys", "keys_file", ("no key would be accepted", neither));
    }
    match policy.consumer_access() {
        Some(access) => access.check_headers(section, [&policy.header].into_iter()),
        None => {
            reject_consumer_keys(section, &["plans", "forward_plan", "forward_metadata"], "consumers: true");
        }
    }
    Some(policy)
}

/// Requires exactly one of two keys. `neither` is the message and suggestion to report if both are missing.
fn require_exactly_one_key(section: &Section<'_>, key: &str, other: &str, neither: (&str, &str)) {
    match (section.get(key), section.get(other)) {
        (Some(_), Some(_)) => {
            let problem = format!("`{key}` and `{other}` cannot both be set");
            section.field.problem(problem, Some("keep one of them".into()));
        }
        (None, None) => section.field.problem(neither.0, Some(neither.1.into())),
        _ => {}
    }
}

fn parse_api_key_list(field: &Field<'_>) -> Option<Vec<(String, [u8; 32])>> {
    let items = API_KEY_LIST.items(field)?;
    let mut keys = Vec::with_capacity(items.len());
    let mut lines: HashMap<[u8; 32], usize> = HashMap::new();
    for item in items {
        if item.child("key").is_some() {
            let problem = "a key is never written down, its hash is: `sha256`";
            item.problem(problem, Some(HOW_TO_HASH_A_KEY.into()));
            continue;
        }
        let Some(ApiKeyItem { name, sha256 }) = ApiKeyItem::of(&item) else { continue };
        if let Some(line) = lines.insert(sha256, item.node.place.line) {
            let problem = format!("this key is there already{}", on_line(", ", line));
            item.problem(problem, Some("keep one of them".into()));
        }
        keys.push((name, sha256));
    }
    Some(keys)
}

/// Parses a hash from any scalar, because YAML treats an all-digit hash as a number.
fn parse_api_key_hash(field: &Field<'_>) -> Option<[u8; 32]> {
    if field.is_secret_reference() {
        return field.scalar().map(|reference| crate::sha256::sha256(reference.as_bytes()));
    }
    let hash = sha256_hash(&read_sensitive_text(field, "a SHA-256 hash")?);
    if hash.is_none() {
        field.problem("this is not a SHA-256 hash", Some(HOW_TO_HASH_A_KEY.into()));
    }
    hash
}

fn parse_key_header(field: &Field<'_>) -> Option<HeaderName> {
    let is_bearer = field.scalar().is_some_and(|name| name.eq_ignore_ascii_case("authorization"));
    if is_bearer { Some(header::AUTHORIZATION) } else { parse_identity_header(field) }
}

fn parse_query_parameter_name(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("the name of a query parameter")?;
    if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)) {
        let rule = "use letters, digits, `-`, `.`, `_` and `~`";
        field
            .problem(format!("`{}` cannot be the name of a query parameter", shown(text)), Some(rule.into()));
        return None;
    }
    Some(text.to_owned())
}

// === basic_auth ===

pub(super) fn validate_basic_auth_policy(policy: BasicAuth, section: &Section<'_>) -> Option<BasicAuth> {
    let neither = "add users: { NAME: HASH } or `users_file`, an htpasswd file";
    require_exactly_one_key(section, "users", "users_file", ("nobody would be accepted", neither));
    Some(policy)
}

fn parse_users(field: &Field<'_>) -> Option<BTreeMap<String, PasswordHash>> {
    if field.is_secret_reference() {
        field.problem(
            "a stored secret cannot be a mapping",
            Some("use `users_file` for a stored htpasswd file".into()),
        );
        return None;
    }
    let pairs = field.string_keyed_entries("a mapping from users to password hashes")?;
    if pairs.is_empty() {
        let suggestion = "add NAME: HASH; htpasswd -nB NAME prints both";
        field.problem("nobody would be accepted", Some(suggestion.into()));
    }
    let mut users = BTreeMap::new();
    for (name, field) in pairs {
        if !password::is_user(name) {
            let rule = "users have no spaces, control characters or `:`";
            field.problem(format!("`{}` cannot be a user", shown(name)), Some(rule.into()));
            continue;
        }
        let Some(text) = read_sensitive_text(&field, "a password hash") else { continue };
        if field.is_secret_reference() {
            users.insert(name.to_owned(), PasswordHash::stand_in(text));
            continue;
        }
        let Some(hash) = ok_or_report(&field, PasswordHash::new(&text)) else { continue };
        if let Some((problem, suggestion)) = hash.warning() {
            field.warning(problem, suggestion);
        }
        users.insert(name.to_owned(), hash);
    }
    Some(users)
}

// === forward_auth ===

fn parse_forward_auth_path(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("a path such as /verify")?;
    // `address::validate_route_path` rejects queries, so validate the query separately.
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    ok_or_report(field, address::validate_route_path(path, false))?;
    if format!("/?{query}").parse::<http::Uri>().is_err() || query.contains('#') {
        field.problem(format!("`{}` has a query that cannot be sent", shown(text)), None);
    }
    Some(text.to_owned())
}

// === shared parsers ===

/// Reads a non-empty scalar without quoting it in error messages.
pub(super) fn read_sensitive_text(field: &Field<'_>, expected: &str) -> Option<String> {
    let text = field.scalar().filter(|text| !text.trim().is_empty());
    if text.is_none() {
        field.problem(format!("expected {expected}"), None);
    }
    text.map(str::to_owned)
}

fn parse_realm(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("text")?;
    if !text.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\') {
        let rule = "use printable ASCII characters other than `\"` and `\\`";
        field.problem(format!("`{}` cannot be a realm", shown(text)), Some(rule.into()));
    }
    Some(text.to_owned())
}

fn parse_identity_header(field: &Field<'_>) -> Option<HeaderName> {
    let name = parse_editable_header_name(field, field.text_as("the name of a header field")?, &[])?;
    if name == header::AUTHORIZATION || name == header::COOKIE {
        // Reject `Authorization` and `Cookie` as the header that passes the client's identity. That header is
        // stripped from incoming requests, but other policies and services need these two.
        field.problem(
            format!("`{name}` carries credentials and cannot be used here"),
            Some("choose another field".into()),
        );
        return None;
    }
    Some(name)
}

#[cfg(test)]
#[path = "../tests/check_auth.rs"]
mod tests;

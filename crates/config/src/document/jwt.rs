//! The `jwt` policy, which verifies bearer tokens.
//!
//! Error messages must never quote a value that may be a secret.

use std::{collections::HashMap, path::PathBuf, time::Duration};

use http::HeaderName;
use serde_json::{Value, json};

use super::{
    super::{
        address,
        field::{Field, Section},
        jose::{self, Algorithm},
        kind::{
            BOOLEAN, FILE, FnParser, NAME, ValueParser, ValueSchema, duration_range, fn_parser, list,
            ok_or_report, path_schema, scalar_schema, string_map_schema, text_schema, union_schema,
        },
        percent::decoded_fully,
        problem::{Refusal, shown},
        secret_file::SecretFile,
        table::{Shorthand, open, secret, secret_query, section},
        yaml,
    },
    auth::{
        IDENTITY_HEADER_NAME, METADATA_HEADERS, QUERY_PARAMETER_NAME, REALM, Secret, read_sensitive_text,
    },
    balance::validate_cookie_name,
    consumer_access::{ConsumerAccess, reject_consumer_keys},
    resource_metadata::{
        RESOURCE_METADATA, ResourceMetadata, ResourceMetadataKeys, ResourceMetadataSpec,
        complete_resource_metadata,
    },
};

section! {
    /// The settings under `jwt`, as written in the gateway document.
    pub(super) struct JwtPolicy => JwtSpec {
        /// The accepted signature algorithms.
        algorithms: Vec<Algorithm> as Vec<String> = open(list("algorithms", fn_parser(parse_algorithm, algorithm_schema))
            .not_empty("the list is empty", "name what the issuer signs with, such as RS256").unique())
            .required("add algorithms: [RS256], with what the issuer signs with"),
        /// The shared secret, for HMAC algorithms such as `HS256`.
        secret: Option<Secret> as Option<String> = secret(fn_parser(|field| read_sensitive_text(field, "a secret").map(Secret), scalar_schema)),
        /// A file with the secret and nothing else.
        secret_file: Option<PathBuf> = open(FILE),
        /// The issuer's public key, in PEM.
        public_key: Option<String> = open(fn_parser(|field| read_sensitive_text(field, "a public key in PEM"), scalar_schema)),
        /// A file with the issuer's public key.
        public_key_file: Option<PathBuf> = open(FILE),
        /// A file with the issuer's keys, a JWK set.
        jwks_file: Option<PathBuf> = open(FILE),
        /// The URL of the issuer's JWK set.
        jwks_url: Option<HttpUrl> as Option<String> = secret_query(fn_parser(|field| ok_or_report(field, parse_http_url(field.scalar_as("a URL")?)), text_schema)),
        /// A PEM file of CAs that verify the certificate of `jwks_url`; by default the system's.
        ca_file: Option<PathBuf> = open(FILE),
        /// Accepted values of the `iss` claim; by default any.
        issuer: Vec<String> = open(STRING_OR_LIST).or_empty(),
        /// Accepted values of the `aud` claim; by default any.
        audience: Vec<String> = open(STRING_OR_LIST).or_empty(),
        /// Required claims and their accepted values. A claim that is a list must contain one of the values, and so must the scopes in `scope` or `scp`.
        require: Vec<(String, Vec<String>)> = open(fn_parser(parse_required_claims, required_claims_schema)).or_empty(),
        /// Accepts an email address or a phone number that the token marks as unverified.
        trust_unverified_email: bool = open(BOOLEAN).or("false"),
        /// Tolerance for clock differences when checking a token's validity period.
        clock_skew: Duration = open(duration_range(Duration::ZERO, CLOCK_SKEW_MAX)).or("60s"),
        /// Refuses tokens that never expire.
        require_exp: bool = open(BOOLEAN).or("true"),
        /// The cookie that may carry the token if `Authorization` does not.
        cookie: Option<String> = open(fn_parser(|field| validate_cookie_name(field, field.text_as("the name of a cookie")?), text_schema)),
        /// The query parameter that may carry the token if `Authorization` does not.
        query: Option<String> = open(QUERY_PARAMETER_NAME),
        /// Lets requests without a token pass.
        optional: bool = open(BOOLEAN).or("false"),
        /// Paths for which no token is required; `/public/*` is everything below `/public/`.
        skip_paths: Vec<SkipPath> as Vec<String> = open(list("paths", fn_parser(parse_skip_path, path_schema))).or_empty(),
        /// Maps claims to the headers that pass them to the service.
        forward_claims: Vec<(String, HeaderName)> = open(fn_parser(parse_forward_claims, string_map_schema)).or_empty(),
        /// The claim that names a consumer, whose plan then applies to the request.
        consumer_claim: Option<String> = open(fn_parser(|field| field.text_as("the name of a claim").map(str::to_owned), text_schema)),
        /// The header that passes the consumer's name to the service.
        forward_name: HeaderName = open(IDENTITY_HEADER_NAME).or("X-Consumer"),
        /// The plans whose consumers are accepted; by default all.
        plans: Vec<String> = open(list("names of plans", NAME).not_empty("the list is empty, so no consumer would be accepted", "name a plan, or remove the key")).or_empty(),
        /// The header that passes the consumer's plan to the service.
        forward_plan: HeaderName = open(IDENTITY_HEADER_NAME).or("X-Consumer-Plan"),
        /// Maps the names of a consumer's metadata to the headers that pass them to the service.
        forward_metadata: Vec<(String, HeaderName)> = open(METADATA_HEADERS).or_empty(),
        /// Whether the token is forwarded to the upstream service.
        forward_credential: bool = open(BOOLEAN).or("true"),
        /// The realm in the `WWW-Authenticate` response header.
        realm: String = open(REALM).or("gogate"),
        /// Publishes where clients obtain a token (RFC 9728), as MCP clients expect.
        resource_metadata: Option<ResourceMetadataKeys> as Option<Shorthand<bool, ResourceMetadataSpec>> = open(RESOURCE_METADATA),
    }
}

/// The mutually exclusive settings that supply verification keys.
const KEY_SOURCES: [&str; 6] =
    ["secret", "secret_file", "public_key", "public_key_file", "jwks_file", "jwks_url"];

/// Maximum `clock_skew`, so that long-expired tokens are never accepted.
pub(super) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(600);

/// Parses a string or a list of strings.
const STRING_OR_LIST: FnParser<Vec<String>> = fn_parser(parse_string_or_list, || {
    let mut texts = json!({ "type": "array", "items": text_schema() });
    texts["minItems"] = 1.into();
    union_schema(text_schema(), texts)
});

/// A bearer token that the gateway verifies (RFC 7519, RFC 6750).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jwt {
    /// The accepted algorithms. The list is not empty and does not mix symmetric and asymmetric algorithms.
    pub algorithms: Vec<Algorithm>,
    /// The source of the verification keys.
    pub keys: JwtKeys,
    /// Accepted values of `iss`. An empty list accepts any issuer.
    pub issuers: Vec<String>,
    /// Accepted values of `aud`. An empty list accepts any audience.
    pub audiences: Vec<String>,
    /// Other required claims, each with its accepted values.
    pub required: Vec<(String, Vec<String>)>,
    /// Whether an email address or a phone number that the token marks as unverified is used. Default false.
    pub trust_unverified_email: bool,
    /// Tolerance for clock differences when checking a token's validity period; 60 s by default.
    pub clock_skew: Duration,
    /// Whether a token without `exp` is refused. Default true.
    pub require_exp: bool,
    /// The cookie that may have the token.
    pub cookie: Option<String>,
    /// The query parameter that may carry the token.
    pub query: Option<String>,
    /// Whether a request without a token passes. Default false.
    pub optional: bool,
    /// Paths for which no token is required.
    pub skip_paths: Vec<SkipPath>,
    /// Maps claims to the headers that pass them to the endpoint.
    pub forward_claims: Vec<(String, HeaderName)>,
    /// The claim that names a consumer, and the settings for consumers.
    pub consumer: Option<Box<(String, ConsumerAccess)>>,
    /// Whether the token is forwarded to the upstream endpoint; true by default.
    pub forward_credential: bool,
    /// The realm in the `WWW-Authenticate` response header.
    pub realm: String,
    /// The metadata that the gateway publishes about the policy's routes.
    pub resource_metadata: Option<Box<ResourceMetadata>>,
}

impl Jwt {
    /// Returns a policy with default settings.
    #[must_use]
    pub fn new(algorithms: Vec<Algorithm>, keys: JwtKeys) -> Self {
        Self {
            algorithms,
            keys,
            issuers: Vec::new(),
            audiences: Vec::new(),
            required: Vec::new(),
            trust_unverified_email: false,
            clock_skew: Duration::from_secs(60),
            require_exp: true,
            cookie: None,
            query: None,
            optional: false,
            skip_paths: Vec::new(),
            forward_claims: Vec::new(),
            consumer: None,
            forward_credential: true,
            realm: "gogate".to_owned(),
            resource_metadata: None,
        }
    }

    /// Returns whether a claim holds OAuth scopes, which are separated by spaces. Entra ID and Okta use `scp`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_scope_claim(claim: &str) -> bool {
        matches!(claim, "scope" | "scp")
    }

    /// Returns the scopes that a client should request, which are the first value that `require` accepts.
    #[doc(hidden)]
    #[must_use]
    pub fn suggested_scopes(&self) -> Option<&str> {
        let (_, accepted) = self.required.iter().find(|(claim, _)| Self::is_scope_claim(claim))?;
        accepted.first().map(String::as_str)
    }
}

/// Where the keys of a [`Jwt`] come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JwtKeys {
    /// A secret shared with the issuer.
    Secret(Secret),
    /// A file with the secret and nothing else.
    SecretFile(PathBuf),
    /// A public key in PEM format.
    PublicKey(String),
    /// A file with a public key in PEM format.
    PublicKeyFile(PathBuf),
    /// A file with a JWK set.
    JwksFile(PathBuf),
    /// Where a JWK set is fetched.
    JwksUrl {
        /// The URL of the JWK set.
        url: HttpUrl,
        /// The CAs that verify the server's certificate, or `None` for the system's.
        ca_file: Option<PathBuf>,
    },
}

/// A parsed `http://` or `https://` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpUrl {
    /// Whether the scheme is `https`.
    pub is_secure: bool,
    /// `host:port` to connect to.
    pub address: String,
    /// The URL's authority, for the `Host` header.
    pub host: String,
    /// Path and query.
    pub target: String,
}

/// A normalized path that is exempt from authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SkipPath {
    /// Matches exactly this path.
    Exact(String),
    /// Matches all paths with this prefix. `/public/*` is stored as `/public/`.
    Below(String),
}

impl SkipPath {
    /// Returns whether the normalized `path` is exempt.
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Below(prefix) => {
                path.strip_prefix(prefix.as_str()).is_some_and(|rest| !may_be_path_traversal(rest))
            }
        }
    }
}

/// Returns whether an endpoint could interpret the normalized suffix `rest` as a path traversal. Endpoints
/// may decode twice (`%252e%252e`), strip parameters after decoding (`..%3B`), treat a backslash as a slash,
/// drop control characters, or read overlong UTF-8 as a dot.
fn may_be_path_traversal(rest: &str) -> bool {
    if !rest.contains('%') {
        return false;
    }
    let decoded = decoded_fully(rest);
    let Ok(text) = std::str::from_utf8(&decoded) else { return true };
    let is_word = |c: char| c.is_alphanumeric() || "-._~".contains(c);
    text.contains(|c: char| c.is_control() || c == '\\')
        || text.split(|c| !is_word(c)).any(|word| word == "..")
}

// === parsing and validation ===

fn parse_algorithm(field: &Field<'_>) -> Option<Algorithm> {
    let text = field.scalar_as("an algorithm such as RS256")?;
    let algorithm = jose::algorithm(text);
    if algorithm.is_none() && text.eq_ignore_ascii_case("none") {
        let problem = format!("`{}` would accept unsigned tokens", shown(text));
        field.problem(problem, Some("remove it".into()));
    } else if algorithm.is_none() {
        let names: Vec<&str> = jose::ALGORITHMS.iter().map(|(name, _)| *name).collect();
        let suggestion = format!("the algorithms are {}", names.join(", "));
        field.problem(format!("`{}` is not supported", shown(text)), Some(suggestion));
    }
    algorithm
}

fn algorithm_schema() -> Value {
    let names = jose::ALGORITHMS.iter().map(|(name, _)| *name).chain([jose::ED25519]);
    json!({ "enum": names.collect::<Vec<_>>() })
}

pub(super) fn validate_jwt_policy(policy: JwtPolicy, section: &Section<'_>) -> Option<Jwt> {
    let algorithms = &policy.algorithms;
    let find = |is| algorithms.iter().find(|algorithm| jose::is_symmetric(**algorithm) == is);
    if let (Some(secret), Some(pair), Some(field)) = (find(true), find(false), section.get("algorithms")) {
        field.problem(
            format!("{} needs a secret and {} a key pair", jose::name(*secret), jose::name(*pair)),
            Some("make a policy for each".into()),
        );
        return None;
    }
    let key = select_key_source(section, &policy.algorithms)?;
    let field = section.get(key)?;
    let ca_file = policy.ca_file;
    if let Some(field) = section.get("ca_file")
        && !policy.jwks_url.as_ref().is_some_and(|url| url.is_secure)
    {
        field.problem("only a `jwks_url` that begins with https:// has a CA", Some("remove it".into()));
    }
    let keys = match key {
        "secret" => policy.secret.map(JwtKeys::Secret),
        "secret_file" => policy.secret_file.map(JwtKeys::SecretFile),
        "public_key" => policy.public_key.map(JwtKeys::PublicKey),
        "public_key_file" => policy.public_key_file.map(JwtKeys::PublicKeyFile),
        "jwks_file" => policy.jwks_file.map(JwtKeys::JwksFile),
        _ => policy.jwks_url.map(|url| JwtKeys::JwksUrl { url, ca_file }),
    }?;
    match &keys {
        _ if field.is_secret_reference() => {}
        JwtKeys::Secret(Secret(secret)) => check_secret_length(field, secret, &policy.algorithms),
        JwtKeys::SecretFile(path) => {
            if let Some(file) = SecretFile::find(path) {
                check_secret_length(field, &file.content, &policy.algorithms);
            }
        }
        JwtKeys::PublicKey(pem) if !policy.algorithms.is_empty() => {
            ok_or_report(field, jose::parse_public_key(pem, &policy.algorithms))?;
        }
        _ => {}
    }
    let access = ConsumerAccess {
        plans: policy.plans,
        forward_name: policy.forward_name,
        forward_plan: policy.forward_plan,
        forward_metadata: policy.forward_metadata,
    };
    if policy.consumer_claim.is_some() {
        access.check_headers(section, policy.forward_claims.iter().map(|(_, header)| header));
    } else {
        reject_consumer_keys(
            section,
            &["plans", "forward_name", "forward_plan", "forward_metadata"],
            "consumer_claim",
        );
    }
    let jwt = Jwt {
        algorithms: policy.algorithms,
        keys,
        issuers: policy.issuer,
        audiences: policy.audience,
        required: policy.require,
        trust_unverified_email: policy.trust_unverified_email,
        clock_skew: policy.clock_skew,
        require_exp: policy.require_exp,
        cookie: policy.cookie,
        query: policy.query,
        optional: policy.optional,
        skip_paths: policy.skip_paths,
        forward_claims: policy.forward_claims,
        consumer: policy.consumer_claim.map(|claim| Box::new((claim, access))),
        forward_credential: policy.forward_credential,
        realm: policy.realm,
        resource_metadata: None,
    };
    let metadata = policy
        .resource_metadata
        .and_then(|keys| complete_resource_metadata(keys, &jwt.issuers, jwt.suggested_scopes(), section));
    Some(Jwt { resource_metadata: metadata.map(Box::new), ..jwt })
}

/// Rejects a stored secret that is too short. An inline secret gets only a warning, because released documents
/// must stay valid.
fn check_secret_length(field: &Field<'_>, secret: &str, algorithms: &[Algorithm]) {
    match jose::check_secret_length(secret, algorithms) {
        Err((problem, suggestion)) if field.is_stored_secret() => {
            field.problem(format!("it is too short: {problem}"), suggestion);
        }
        Err((problem, suggestion)) => field.warning(problem, suggestion),
        Ok(()) => {}
    }
}

/// Returns which setting, such as `jwks_url`, supplies the verification keys. Returns `None` unless exactly
/// one is set and it suits the algorithms.
fn select_key_source(section: &Section<'_>, algorithms: &[Algorithm]) -> Option<&'static str> {
    let mut given = KEY_SOURCES.into_iter().filter_map(|key| Some((key, section.get(key)?)));
    let Some((key, field)) = given.next() else {
        let suggestion = match algorithms.first() {
            Some(algorithm) if jose::is_symmetric(*algorithm) => "add `secret_file` or `secret`",
            _ => "add `jwks_url`, `jwks_file`, `public_key_file` or `public_key`",
        };
        section.field.problem("nothing to verify a token with", Some(suggestion.into()));
        return None;
    };
    if let Some((other, _)) = given.next() {
        let problem = format!("`{key}` and `{other}` cannot both be set");
        section.field.problem(problem, Some("keep one of them".into()));
        return None;
    }
    if let Some(algorithm) = algorithms.first() {
        let symmetric = jose::is_symmetric(*algorithm);
        let fits = match key {
            "secret" | "secret_file" => symmetric,
            // These sources hold only public keys, so they cannot supply the shared secret of an HMAC
            // algorithm.
            "public_key" | "public_key_file" | "jwks_url" => !symmetric,
            _ => true,
        };
        if !fits {
            let needed = if symmetric {
                "`secret`, `secret_file` or `jwks_file`"
            } else {
                "`public_key`, `public_key_file`, `jwks_file` or `jwks_url`"
            };
            let name = jose::name(*algorithm);
            field.problem(
                format!("{name} cannot be verified with `{key}`"),
                Some(format!("it needs {needed}")),
            );
            return None;
        }
    }
    Some(key)
}

pub(super) fn parse_http_url(text: &str) -> Result<HttpUrl, Refusal> {
    let refuse = || (format!("`{}` is not an https:// or http:// URL", shown(text)), None);
    let (is_secure, port, rest) = match text.split_once("://") {
        Some(("https", rest)) => (true, 443, rest),
        Some(("http", rest)) => (false, 80, rest),
        _ => return Err(refuse()),
    };
    let (host, target) = rest.find(['/', '?']).map_or((rest, "/"), |place| rest.split_at(place));
    let target = if target.starts_with('/') { target.to_owned() } else { format!("/{target}") };
    if target.contains('#') || target.parse::<http::Uri>().is_err() {
        return Err(refuse());
    }
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
    let address = address::reach(&if has_port { host.to_owned() } else { format!("{host}:{port}") })?;
    Ok(HttpUrl { is_secure, address, host: host.to_owned(), target })
}

fn parse_skip_path(field: &Field<'_>) -> Option<SkipPath> {
    let text = field.scalar_as("a path such as /health")?;
    let (path, below) = match text.strip_suffix("/*") {
        Some(prefix) => (format!("{prefix}/"), true),
        None => (text.to_owned(), false),
    };
    if path.contains('*') {
        let problem = format!("`{}` has a `*` that is not the last segment", shown(text));
        field.problem(problem, Some("/public/* is everything below /public/".into()));
        return None;
    }
    ok_or_report(field, address::validate_route_path(&path, false))?;
    Some(if below { SkipPath::Below(path) } else { SkipPath::Exact(path) })
}

/// Parses required claims, such as `{ client_id: web, scope: [read, write] }`.
pub(super) fn parse_required_claims(field: &Field<'_>) -> Option<Vec<(String, Vec<String>)>> {
    let claims = field.string_keyed_entries("a mapping from claims to what they must be")?;
    let read = |(claim, field): (&str, Field<'_>)| Some((claim.to_owned(), STRING_OR_LIST.read(&field)?));
    Some(claims.into_iter().filter_map(read).collect())
}

pub(super) fn required_claims_schema() -> Value {
    json!({ "type": "object", "additionalProperties": STRING_OR_LIST.schema() })
}

pub(super) fn parse_forward_claims(field: &Field<'_>) -> Option<Vec<(String, HeaderName)>> {
    let mut claims = Vec::new();
    let mut taken: HashMap<HeaderName, &str> = HashMap::new();
    for (claim, field) in field.string_keyed_entries("a mapping from claims to header fields")? {
        let Some(name) = IDENTITY_HEADER_NAME.read(&field) else { continue };
        if let Some(other) = taken.insert(name.clone(), claim) {
            let problem = format!("the claim `{}` is forwarded as `{name}` already", shown(other));
            field.problem(problem, Some("give each claim a field of its own".into()));
            continue;
        }
        claims.push((claim.to_owned(), name));
    }
    Some(claims)
}

fn parse_string_or_list(field: &Field<'_>) -> Option<Vec<String>> {
    let text = fn_parser(|field| field.text_as("text").map(str::to_owned), text_schema);
    if let yaml::Value::List(_) = field.node.value {
        let empty = ("the list is empty, so no token would be accepted", "name one, or remove it");
        return list("texts", text).not_empty(empty.0, empty.1).read(field);
    }
    text.read(field).map(|text| vec![text])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_paths_do_not_match_path_traversals() {
        let skipped = SkipPath::Below("/pub/".into());
        for path in [
            "/pub/",
            "/pub/a/b.css",
            "/pub/a..b/...",
            "/pub/a%20b..c",
            "/pub/100%25/a",
            "/pub/%C3%A4.png",
            "/pub/a%2Fb",
            "/pub/a%252fb",
            "/pub/a;v=1",
        ] {
            assert!(skipped.matches(path), "{path}");
        }
        for path in [
            "/pub",
            "/public",
            "/pub/..%3B/admin",
            "/pub/a/..%3Bx=1/..%3B/admin",
            "/pub/%252e%252e/admin",
            "/pub/%252E./admin",
            "/pub/%25252e%25252e/admin",
            "/pub/%25%32%65%252e/admin",
            "/pub/a%252f..%252f..%252fadmin",
            "/pub/..%253B/admin",
            "/pub/..%3Fx",
            "/pub/..%23x",
            "/pub/..%20/admin",
            "/pub/.%09./admin",
            "/pub/a%5Cb",
            "/pub/a%255cb",
            "/pub/%C0%AE%C0%AE/admin",
        ] {
            assert!(!skipped.matches(path), "{path}");
        }
        assert!(SkipPath::Exact("/a%5Cb".into()).matches("/a%5Cb"));
    }

    #[test]
    fn a_long_path_is_decoded_in_one_pass() {
        let path = format!("/pub/%{}2e%252e/admin", "25".repeat(1 << 20));
        let began = std::time::Instant::now();
        assert!(SkipPath::Below("/pub/".into()).matches(&path.replace("2e%252e", "a")));
        assert!(!SkipPath::Below("/pub/".into()).matches(&path));
        assert!(began.elapsed() < Duration::from_secs(10));
    }
}

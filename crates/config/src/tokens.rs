//! The tokens file, which lists the admin API's credentials and their permissions.
//!
//! Only SHA-256 hashes of tokens are stored. A fast hash is sufficient, because generated tokens have 256
//! random bits. Error messages must never quote a value that may be a token or a hash.

use std::collections::BTreeMap;

use super::{
    address::{self, HostPattern},
    document::{DEFAULT_PART, HOW_TO_HASH_A_KEY, sha256_hash},
    field::{Field, Section, is_null},
    kind::{
        FnParser, List, NAME, NestedSection, deferred, fn_parser, integer_range, keywords, list,
        nested_section, ok_or_report, scalar_schema, size_range, text_schema,
    },
    problem::{Problem, Report, shown},
    table::{Table, open, secret, section},
    yaml,
};

section! {
    /// The tokens file.
    pub(super) struct TokensFile {
        /// The credentials that the admin API accepts.
        tokens: () = open(deferred(TOKEN_ENTRY_LIST)).required(CREATE_TOKEN_HINT),
    }
}

section! {
    /// An entry of `tokens`.
    struct TokenFileEntry {
        /// The caller's name, shown in the audit log and the configuration history.
        name: Option<String> = open(NAME).required("add name: with who has it").or_none(),
        /// The SHA-256 hash of the token, in hexadecimal.
        sha256: Option<[u8; 32]> = secret(fn_parser(parse_token_hash, scalar_schema)),
        /// The name that the caller's client certificate must contain, as an alternative to a token.
        certificate: Option<String> = open(fn_parser(|field| field.text_as("a name in the certificate").map(str::to_owned), text_schema)),
        /// The role that determines the caller's permissions.
        role: Option<Role> = open(keywords(&ROLES)).required("add role: read, register, write or admin").or_none(),
        /// The service names, such as `api` or `web-*`, that the caller may register instances under (with
        /// `role: register`) or declare (with `part`).
        services: Option<Vec<ServicePattern>> = open(SERVICE_PATTERN_LIST),
        /// With `role: register`, the maximum number of instances that the caller may have registered.
        max_instances: Option<u64> = open(integer_range(1, u64::MAX)),
        /// With `role: register`, the maximum total size of the caller's instances.
        max_bytes: Option<u64> = open(size_range(1, u64::MAX)),
        /// With `role: write`, the only part of the document that the caller may change.
        part: Option<String> = open(NAME),
        /// The hosts that the caller's routes may match, if the token is restricted to one team's `part` of
        /// the document.
        hosts: Option<Vec<HostPattern>> = open(HOST_PATTERN_LIST),
        /// The host names that the caller's services may connect to, if the token is restricted to one team's
        /// `part` of the document.
        endpoints: Option<Vec<HostPattern>> = open(HOST_PATTERN_LIST),
    }
}

const TOKEN_ENTRY_LIST: List<NestedSection<TokenFileEntry, TokenFileEntry>> =
    list("entries", nested_section());
const SERVICE_PATTERN_LIST: List<FnParser<ServicePattern>> =
    list("names of services", fn_parser(parse_service_pattern, text_schema))
        .not_empty("the list is empty", "name a service, or \"*\" for all");
const HOST_PATTERN_LIST: List<FnParser<HostPattern>> =
    list("hosts", fn_parser(parse_host_pattern, text_schema))
        .not_empty("the list is empty", "name a host, or remove the key");

/// The keys that restrict callers with [`Role::Register`].
const REGISTER_LIMIT_KEYS: [&str; 3] = ["services", "max_instances", "max_bytes"];

/// Maximum number of entries, because each request's token is compared with all of them.
pub const ENTRIES_MAX: usize = 1000;

/// An admin API role. From `Read` on, each role includes the permissions of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May manage consumers and their keys, read their usage, and nothing else. `Write` includes this role.
    Consumers,
    /// May read everything except secrets.
    Read,
    /// May register instances of the permitted services, send their heartbeats and remove them.
    Register,
    /// May change the gateway document and any registered instance.
    Write,
    /// May manage the cluster and read secrets.
    Admin,
}

const ROLES: [(&str, Role); 5] = [
    ("read", Role::Read),
    ("register", Role::Register),
    ("write", Role::Write),
    ("admin", Role::Admin),
    ("consumers", Role::Consumers),
];

/// A validated entry of the tokens file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    /// The caller's name, shown in the audit log and the configuration history.
    pub name: String,
    /// How the caller authenticates.
    pub proof: Proof,
    /// The role that determines the caller's permissions.
    pub role: Role,
    /// For [`Role::Register`], the services whose instances the caller may register.
    pub services: Vec<ServicePattern>,
    /// For [`Role::Register`], the maximum number of registered instances; unlimited by default.
    pub max_instances: u64,
    /// For [`Role::Register`], the maximum total size of the caller's instances.
    pub max_bytes: u64,
    /// For [`Role::Write`], restricts the caller to one part of the document.
    pub part: Option<PartGrant>,
}

/// The permissions of a token that is restricted to one part of the document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartGrant {
    /// The name of the team's part of the gateway document that the token may change.
    pub name: String,
    /// The hosts that the token holder's routes may match. If empty, any host that no other team uses is
    /// allowed.
    pub hosts: Vec<HostPattern>,
    /// The service names that the token holder may declare. If empty, any name without registered instances
    /// is allowed.
    pub services: Vec<ServicePattern>,
    /// The host names that the token holder may use as upstream addresses.
    pub endpoints: Vec<HostPattern>,
}

/// How an admin API caller authenticates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proof {
    /// A token with this SHA-256.
    Token([u8; 32]),
    /// A client certificate with this name.
    Certificate(String),
}

/// An exact service name such as `api`, or a prefix pattern such as `web-*` or `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePattern {
    text: String,
    is_prefix: bool,
}

/// Reads a tokens file. A file without entries is valid, so that the last token can be revoked.
///
/// # Errors
/// Every problem, in the order of the text.
pub fn parse(text: &str) -> Result<Vec<Credential>, Vec<Problem>> {
    let root = yaml::parse(text).map_err(|problem| vec![problem])?;
    let report = Report::default();
    let Some(root) = root.filter(|root| !has_no_list(root)) else { return Ok(Vec::new()) };
    let field = Field { node: &root, path: String::new(), report: &report };
    let mut credentials = Vec::new();
    if TokensFile::of(&field).is_some()
        && let Some(field) = field.child("tokens")
    {
        credentials = parse_credentials(&field);
    }
    if report.is_empty() { Ok(credentials) } else { Err(report.into_problems()) }
}

/// Returns whether the file is empty, or has nothing after `tokens:`.
fn has_no_list(root: &yaml::Node) -> bool {
    match &root.value {
        yaml::Value::Map(keys) => {
            matches!(&keys[..], [(key, list)] if key.scalar_text() == Some("tokens") && is_null(list))
        }
        _ => is_null(root),
    }
}

const CREATE_TOKEN_HINT: &str = "`gogate token new --name NAME --role ROLE` makes a token and its entry";

fn parse_credentials(field: &Field<'_>) -> Vec<Credential> {
    let items = TOKEN_ENTRY_LIST.items(field).unwrap_or_default();
    if items.len() > ENTRIES_MAX {
        field.problem(format!("{} entries are more than {ENTRIES_MAX}", items.len()), None);
        return Vec::new();
    }
    let mut names: BTreeMap<String, usize> = BTreeMap::new();
    let mut proofs: Vec<(Proof, usize)> = Vec::new();
    let mut credentials = Vec::new();
    for item in &items {
        if let Some(token) = item.child("token") {
            let problem = "a token is never written down, its hash is: `sha256`";
            item.report.add(token.node.place, &item.path, problem, Some(HOW_TO_HASH_A_KEY.into()));
            continue;
        }
        let Some(credential) =
            item.section(TokenFileEntry::keys()).and_then(|section| parse_credential(&section))
        else {
            continue;
        };
        let line = item.node.place.line;
        if let Some(other) = names.insert(credential.name.clone(), line) {
            let problem = format!("the name `{}` is taken on line {other}", credential.name);
            item.problem(problem, Some("give each its own name: the audit log tells them by it".into()));
        }
        if let Some((_, other)) = proofs.iter().find(|(proof, _)| *proof == credential.proof) {
            let problem = format!("this token or certificate is there already, on line {other}");
            item.problem(problem, Some("keep one of them".into()));
        }
        proofs.push((credential.proof.clone(), line));
        credentials.push(credential);
    }
    credentials
}

fn parse_credential(section: &Section<'_>) -> Option<Credential> {
    let TokenFileEntry {
        name,
        sha256,
        certificate,
        role,
        services,
        max_instances,
        max_bytes,
        part,
        hosts,
        endpoints,
    } = TokenFileEntry::read(section)?;
    let problem = |problem: &str, suggestion: &str| {
        section.field.problem(problem, Some(suggestion.into()));
    };
    match (section.get("sha256"), section.get("certificate")) {
        (Some(_), Some(_)) => {
            problem("`sha256` and `certificate` cannot both be set", "make an entry for each");
        }
        (None, None) => problem("`sha256` is missing", CREATE_TOKEN_HINT),
        _ => {}
    }
    if role == Some(Role::Register) && section.get("services").is_none() {
        problem("`services` is missing", "add services: [NAME, \"PREFIX-*\"], or [\"*\"] for all");
    }
    if role.is_some_and(|role| role != Role::Register) {
        for key in REGISTER_LIMIT_KEYS
            .iter()
            .filter(|key| section.get(key).is_some() && (part.is_none() || **key != "services"))
        {
            let limits = format!("`{key}` limits the role `register` only");
            problem(&limits, "remove it, or choose that role");
        }
    }
    match part.as_deref() {
        Some(DEFAULT_PART) => problem(
            "a token cannot be limited to the default part, which has the global settings",
            "name another part",
        ),
        Some(_) if role.is_some_and(|role| role != Role::Write) => {
            problem("`part` limits the role `write` only", "remove it, or choose that role");
        }
        None if hosts.is_some() || endpoints.is_some() => {
            problem("`hosts` and `endpoints` go with `part`", "add part: NAME, or remove them");
        }
        _ => {}
    }
    let mut services = services.unwrap_or_default();
    let part = part.map(|name| PartGrant {
        name,
        hosts: hosts.unwrap_or_default(),
        services: std::mem::take(&mut services),
        endpoints: endpoints.unwrap_or_default(),
    });
    Some(Credential {
        name: name?,
        proof: sha256.map(Proof::Token).or(certificate.map(Proof::Certificate))?,
        role: role?,
        services,
        part,
        max_instances: max_instances.unwrap_or(u64::MAX),
        max_bytes: max_bytes.unwrap_or(u64::MAX),
    })
}

fn parse_token_hash(field: &Field<'_>) -> Option<[u8; 32]> {
    // Accept any scalar, because YAML treats an all-digit hash as a number.
    let hash = field.scalar().and_then(sha256_hash);
    if hash.is_none() {
        let suggestion = "printf %s TOKEN | sha256sum prints the hash, 64 hexadecimal digits";
        field.problem("this is not a SHA-256 hash", Some(suggestion.into()));
    }
    hash
}

fn parse_host_pattern(field: &Field<'_>) -> Option<HostPattern> {
    ok_or_report(
        field,
        address::parse_host_pattern(field.text_as("a host such as shop.example.com or *.example.com")?),
    )
}

fn parse_service_pattern(field: &Field<'_>) -> Option<ServicePattern> {
    let text = field.text_as("the name of a service")?;
    let pattern = ServicePattern::new(text);
    if pattern.is_none() {
        let suggestion = "a `*` may stand at the end: \"web-*\"";
        field.problem(format!("`{}` cannot be the name of a service", shown(text)), Some(suggestion.into()));
    }
    pattern
}

impl Role {
    /// Returns whether this role includes the permissions of the role `required`.
    #[must_use]
    pub fn permits(self, required: Self) -> bool {
        match required {
            Self::Consumers => self == Self::Consumers || self >= Self::Write,
            _ => self >= required,
        }
    }

    /// Returns the role's name in the tokens file.
    #[must_use]
    pub fn word(self) -> &'static str {
        ROLES.iter().find(|(_, role)| *role == self).map_or("", |(word, _)| word)
    }
}

impl ServicePattern {
    /// Parses a pattern. Returns `None` if it cannot match a valid service name.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let (name, is_prefix) = match text.strip_suffix('*') {
            Some(prefix) => (prefix, true),
            None => (text, false),
        };
        let is_good = super::check_name(name).is_ok() || (is_prefix && name.is_empty());
        is_good.then(|| Self { text: name.to_owned(), is_prefix })
    }

    /// Returns whether the pattern matches `service`.
    #[must_use]
    pub fn matches(&self, service: &str) -> bool {
        if self.is_prefix { service.starts_with(&self.text) } else { service == self.text }
    }
}

impl std::fmt::Display for ServicePattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.text, if self.is_prefix { "*" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[track_caller]
    fn assert_problems(text: &str, expected: &str) {
        let problems = parse(text).unwrap_err();
        let lines: Vec<String> = problems.iter().map(|problem| problem.in_file("f")).collect();
        assert_eq!(lines.join("\n"), expected);
    }

    #[test]
    fn token_entries_are_parsed_with_their_roles_and_limits() {
        let text = format!(
            "tokens:\n  - {{ name: ci, sha256: {HASH}, role: write }}\n  - {{ name: shop, certificate: shop.internal, role: register, services: [api, \"web-*\"], max_instances: 5, max_bytes: 1MiB }}\n"
        );
        let credentials = parse(&text).unwrap();
        assert_eq!((credentials[0].name.as_str(), credentials[0].role), ("ci", Role::Write));
        assert_eq!(credentials[1].proof, Proof::Certificate("shop.internal".into()));
        let limits = |credential: &Credential| (credential.max_instances, credential.max_bytes);
        assert_eq!([limits(&credentials[0]), limits(&credentials[1])], [(u64::MAX, u64::MAX), (5, 1 << 20)]);
        let matches = |name: &str| credentials[1].services.iter().any(|pattern| pattern.matches(name));
        assert!(matches("api") && matches("web-1") && !matches("api2") && !matches("web"));
        assert!(ServicePattern::new("*").unwrap().matches("anything"));
        assert!(ServicePattern::new("a*b").is_none() && ServicePattern::new("").is_none());
    }

    #[test]
    fn invalid_entries_are_reported_without_quoting_secrets() {
        assert_problems(
            "tokens: [{ name: a, token: hunter2, role: read }]\n",
            "f:1: tokens[0]: a token is never written down, its hash is: `sha256` (printf %s KEY | sha256sum prints the hash, 64 hexadecimal digits)",
        );
        assert_problems(
            "tokens:\n  - { name: a, sha256: hunter2, role: reed }\n  - { nam: b, role: register }\n",
            "f:2: tokens[0].sha256: this is not a SHA-256 hash (printf %s TOKEN | sha256sum prints the hash, 64 hexadecimal digits)
f:2: tokens[0].role: expected `read`, `register`, `write`, `admin` or `consumers`, found `reed` (did you mean `read`?)
f:3: tokens[1]: `name` is missing (add name: with who has it)
f:3: tokens[1]: `sha256` is missing (`gogate token new --name NAME --role ROLE` makes a token and its entry)
f:3: tokens[1]: `services` is missing (add services: [NAME, \"PREFIX-*\"], or [\"*\"] for all)
f:3: tokens[1].nam: unknown key `nam` (did you mean `name`?)",
        );
        let twice = format!(
            "tokens:\n  - {{ name: a, sha256: {HASH}, role: read }}\n  - {{ name: a, sha256: {HASH}, role: read, services: [x], max_bytes: 1 }}\n"
        );
        assert_problems(
            &twice,
            "f:3: tokens[1]: `services` limits the role `register` only (remove it, or choose that role)
f:3: tokens[1]: `max_bytes` limits the role `register` only (remove it, or choose that role)
f:3: tokens[1]: the name `a` is taken on line 2 (give each its own name: the audit log tells them by it)
f:3: tokens[1]: this token or certificate is there already, on line 2 (keep one of them)",
        );
        for invalid in ["tokens: [x, y]\n", "{}\n", "a: [\n"] {
            parse(invalid).unwrap_err();
        }
    }

    #[test]
    fn a_file_without_entries_has_no_credentials() {
        for empty in ["", "# nobody\n", "tokens:\n", "tokens: []\n"] {
            assert!(parse(empty).unwrap().is_empty(), "{empty}");
        }
    }
}

//! `acme`: certificates that the cluster orders and renews by itself.

use std::{fmt, net::IpAddr, path::PathBuf, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::Uri;

use super::{
    super::{
        address::{self, HostPattern},
        field::{Field, Section},
        kind::{
            DAY, FILE, duration_range, fn_parser, integer_range, keywords, list, nested_section,
            ok_or_report, text_schema, validated,
        },
        problem::{Refusal, shown},
        table::{open, secret, secret_query, section},
    },
    auth::Secret,
    dns01::{self, DnsSolver},
};

section! {
    /// How certificates are ordered from a CA.
    pub struct Acme => AcmeSpec {
        /// The domain names and IP addresses that the certificate covers. In a listener's `acme` section, they come from the
        /// hosts of its routes instead.
        domains: Vec<String> = open(list("domains", fn_parser(parse_domain, text_schema)).unique()).or_empty(),
        /// The contact address for the account at the CA.
        email: Option<String> = open(fn_parser(parse_email, text_schema)),
        /// The CA: `letsencrypt`, `letsencrypt-staging`, `internal` or the URL of its directory. By default `letsencrypt`, and `internal` for local names.
        directory: Option<Directory> as Option<String> = open(fn_parser(parse_directory, text_schema)),
        /// A second CA, for when the first one fails.
        fallback: Option<Directory> as Option<String> = open(fn_parser(parse_fallback_ca, text_schema)),
        /// How the CA validates a domain; by default the challenges that the listeners support are tried in
        /// turn.
        challenge: Option<Challenge> as Option<String> = open(keywords(&CHALLENGES)),
        /// How dns-01 challenge records are published.
        dns: Option<DnsSolver> as Option<dns01::DnsSolverSpec> = open(validated(dns01::build_dns_solver)),
        /// A PEM file of CAs that verify the ACME server's certificate; by default the system's.
        ca_file: Option<PathBuf> = open(FILE),
        /// The external account that the CA requires.
        account: Option<ExternalAccount> = open(nested_section()),
        /// The type of the certificate's key. New keys are `ecdsa-p256` by default.
        key_type: Option<KeyType> as Option<String> = open(keywords(&KEY_TYPES)),
        /// The certificate profile to request from the CA, such as `shortlived`.
        profile: Option<String> = open(fn_parser(parse_name_at_ca, text_schema)),
        /// The common name of the root to prefer if the CA offers several chains.
        preferred_chain: Option<String> = open(fn_parser(parse_name_at_ca, text_schema)),
        /// Orders a certificate at the first handshake for an approved name. Only for listeners.
        on_demand: Option<OnDemand> = open(nested_section()),
    }
}

section! {
    /// The approval and rate limit of on-demand certificates.
    pub struct OnDemand => OnDemandSpec {
        /// A URL that receives `GET` with the query parameter `domain`, and approves the name with a 2xx status.
        ask: String = secret_query(fn_parser(parse_ask_url, text_schema))
            .required("add ask: with a URL that approves your customers' domains"),
        /// Maximum number of new names that the cluster accepts within `per`.
        rate: usize = open(integer_range(1, 1_000_000)).or("100"),
        /// The period of `rate`.
        per: Duration = open(duration_range(Duration::from_secs(1), DAY)).or("1m"),
    }
}

section! {
    /// The credentials for ACME external account binding, which links to an existing account at the CA (RFC
    /// 8555, section 7.3.4).
    pub struct ExternalAccount => ExternalAccountSpec {
        /// The key identifier issued by the CA.
        key_id: String = open(fn_parser(|field| field.text_as("the id of a key").map(str::to_owned), text_schema))
            .required("add key_id: as the CA gave it"),
        /// The HMAC key issued by the CA, in base64url.
        hmac: Secret as Option<String> = secret(fn_parser(parse_hmac_key, text_schema)).required("add hmac: with the key that the CA gave"),
    }
}

/// The certificate authority to order from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Directory {
    /// The cluster's built-in CA.
    Internal,
    /// The URL of an ACME server's directory.
    Url(String),
}

/// How a CA checks that a domain is ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Challenge {
    /// Validation by an HTTP request to port 80 (RFC 8555, section 8.3).
    Http01,
    /// Validation by a TLS handshake on port 443 (RFC 8737).
    TlsAlpn01,
    /// Validation by a DNS record (RFC 8555, section 8.4).
    Dns01,
}

/// The algorithm and size of a certificate's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// ECDSA on the curve P-256.
    EcdsaP256,
    /// ECDSA on the curve P-384.
    EcdsaP384,
    /// RSA with 2048 bits.
    Rsa2048,
    /// RSA with 4096 bits.
    Rsa4096,
}

const KEY_TYPES: [(&str, KeyType); 4] = [
    ("ecdsa-p256", KeyType::EcdsaP256),
    ("ecdsa-p384", KeyType::EcdsaP384),
    ("rsa-2048", KeyType::Rsa2048),
    ("rsa-4096", KeyType::Rsa4096),
];

const CHALLENGES: [(&str, Challenge); 3] =
    [("http-01", Challenge::Http01), ("tls-alpn-01", Challenge::TlsAlpn01), ("dns-01", Challenge::Dns01)];

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";

/// Maximum number of names that CAs allow in one certificate.
const DOMAINS_MAX: usize = 100;

/// Reserved domain suffixes for which no public CA issues certificates (RFC 6761, 6762 and 8375).
const LOCAL_DOMAIN_SUFFIXES: [&str; 7] =
    [".localhost", ".local", ".internal", ".home.arpa", ".test", ".example", ".invalid"];

impl Acme {
    /// The CAs to order from, the preferred one first.
    #[must_use]
    pub fn directories(&self) -> Vec<Directory> {
        let first = self.directory.clone().unwrap_or_else(|| {
            match self.domains.iter().all(|domain| is_local_domain(domain)) {
                true => Directory::Internal,
                false => Directory::Url(LETS_ENCRYPT.to_owned()),
            }
        });
        let fallback = self.fallback.clone().filter(|fallback| *fallback != first);
        [first].into_iter().chain(fallback).collect()
    }

    /// Returns whether `domains` covers `host`, which must be in lower case.
    #[must_use]
    pub fn is_for(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let is_it =
            |domain: &String| domain == host || parent.is_some_and(|p| domain.strip_prefix("*.") == Some(p));
        self.domains.iter().any(is_it)
    }

    /// Returns `domains` without the names that one of its wildcards covers, because CAs reject an order with such a redundant name.
    #[must_use]
    pub fn names_to_order(&self) -> Vec<String> {
        let is_redundant = |domain: &str| {
            domain
                .split_once('.')
                .is_some_and(|(label, parent)| label != "*" && self.domains.contains(&format!("*.{parent}")))
        };
        self.domains.iter().filter(|domain| !is_redundant(domain)).cloned().collect()
    }

    /// Returns the first IP address in `domains`.
    #[must_use]
    pub fn first_address(&self) -> Option<&String> {
        self.domains.iter().find(|domain| domain.parse::<IpAddr>().is_ok())
    }

    /// Returns a copy of these settings with `host` as the only domain.
    pub(super) fn for_host(&self, host: &str) -> Self {
        Self { domains: vec![host.to_owned()], on_demand: None, ..self.clone() }
    }

    /// Returns the first wildcard domain that the configured challenge cannot validate.
    pub(super) fn impossible_wildcard(&self) -> Option<&String> {
        let is_proven =
            self.challenge == Some(Challenge::Dns01) || self.directories() == [Directory::Internal];
        self.domains.iter().find(|domain| domain.starts_with("*.") && !is_proven)
    }
}

fn is_local_domain(domain: &str) -> bool {
    match domain.parse() {
        Ok(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_private() || ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
        Err(_) => {
            !domain.contains('.') || LOCAL_DOMAIN_SUFFIXES.iter().any(|ending| domain.ends_with(ending))
        }
    }
}

impl ExternalAccount {
    /// Returns the external account's HMAC key, decoded from base64.
    #[must_use]
    pub fn key(&self) -> Vec<u8> {
        decode_base64(&self.hmac.0).unwrap_or_default()
    }
}

/// Decodes base64 in either alphabet, with or without padding, because CAs differ in both.
fn decode_base64(key: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Internal => "internal",
            Self::Url(url) => url,
        })
    }
}

impl Challenge {
    /// Returns the ACME name of the challenge, such as `http-01`.
    #[must_use]
    pub fn name(self) -> &'static str {
        CHALLENGES.iter().find(|(_, challenge)| *challenge == self).map_or("", |(name, _)| name)
    }
}

// === parsing and validation ===

/// The suggestion shown for a wildcard domain that cannot be ordered.
pub(super) const WILDCARD_DOMAIN_HINT: &str = "set challenge: dns-01 and `dns`, or name each host";

/// Validates the `acme` section of a certificate.
pub(super) fn validate_certificate_acme(acme: Acme, section: &Section<'_>) -> Option<Acme> {
    let acme = resolve_dns_challenge(acme, section);
    let field = section.get("domains").unwrap_or(&section.field);
    if acme.domains.is_empty() && section.has_no_problems() {
        field.problem("no domain is named", Some("add domains: [shop.example.com]".into()));
    } else if acme.domains.len() > DOMAINS_MAX {
        let problem = format!("a certificate is for {DOMAINS_MAX} domains at most");
        field.problem(problem, Some("spread them over several certificates".into()));
    } else if let Some(domain) = acme.impossible_wildcard() {
        field.problem(format!("CAs issue for `{domain}` by dns-01 only"), Some(WILDCARD_DOMAIN_HINT.into()));
    } else if let Some(address) = acme.first_address().filter(|_| acme.dns.is_some()) {
        let suggestion = "move it to a certificate without `dns`";
        field.problem(format!("dns-01 cannot validate the IP address `{address}`"), Some(suggestion.into()));
    }
    if let Some(field) = section.get("on_demand") {
        field
            .problem("only a listener orders on demand", Some("move it to the listener's `tls.acme`".into()));
    }
    Some(acme)
}

/// Validates the `acme` section of a listener.
pub(super) fn validate_listener_acme(acme: Acme, section: &Section<'_>) -> Option<Acme> {
    if let Some(field) = section.get("domains") {
        let suggestion = "remove it, or declare a certificate with `acme` under `certificates`";
        field.problem("a listener orders for the hosts that its routes name", Some(suggestion.into()));
    }
    Some(Acme { domains: Vec::new(), ..resolve_dns_challenge(acme, section) })
}

/// Selects dns-01 if `dns` is set, and reports a mismatch between `dns` and `challenge`.
fn resolve_dns_challenge(acme: Acme, section: &Section<'_>) -> Acme {
    match (section.get("dns"), acme.challenge) {
        (Some(_), None) => return Acme { challenge: Some(Challenge::Dns01), ..acme },
        (Some(field), Some(other @ (Challenge::Http01 | Challenge::TlsAlpn01))) => {
            field.problem(
                format!("{} has no use for it", other.name()),
                Some("remove it, or `challenge`".into()),
            );
        }
        (None, Some(Challenge::Dns01)) => {
            let suggestion =
                "add dns: with `provider`, with `server`, `key_name` and `key`, or with `command`";
            section.field.problem("`dns` is missing", Some(suggestion.into()));
        }
        _ => {}
    }
    acme
}

/// Returns the certificate name for a host pattern, or `None` for the catch-all pattern or an IP address.
pub(super) fn certificate_domain_for_host(host: &HostPattern) -> Option<String> {
    match host {
        HostPattern::Any => None,
        HostPattern::Exact(name) if name.starts_with('[') || name.parse::<IpAddr>().is_ok() => None,
        HostPattern::Exact(name) => Some(name.clone()),
        HostPattern::Wildcard(parent) => Some(format!("*.{parent}")),
    }
}

fn parse_domain(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a domain such as shop.example.com")?;
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_string());
    }
    let name = address::parse_host_pattern(text).ok().as_ref().and_then(certificate_domain_for_host);
    if name.is_none() {
        let suggestion = match text.is_ascii() {
            true => "write shop.example.com or \"*.example.com\", without scheme and port",
            false => "write it in Punycode, which begins with xn--",
        };
        field.problem(format!("`{}` is not a domain", shown(text)), Some(suggestion.into()));
    }
    name
}

fn parse_name_at_ca(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a name that the CA documents")?;
    if !(1..=256).contains(&text.len()) {
        field
            .problem("the name must have 1 to 256 bytes", Some("copy it from the CA's documentation".into()));
        return None;
    }
    Some(text.to_owned())
}

fn parse_ask_url(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a URL")?;
    let is_usable = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|at| !at.as_str().contains('@'))
    };
    if text.contains('#') || !text.parse().is_ok_and(is_usable) {
        let suggestion = "write one such as http://10.0.0.4:9000/allowed, without a user or a fragment";
        field.problem("this is not a usable HTTP or HTTPS URL", Some(suggestion.into()));
        return None;
    }
    Some(text.to_owned())
}

fn parse_email(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("an email address")?;
    // Accept only a single email address without `mailto:` parameters, as RFC 8555, section 7.3 requires.
    let is_plain = text.len() <= 254 && text.bytes().all(|b| b.is_ascii_graphic() && !b",?:".contains(&b));
    let has_parts = text.split_once('@').is_some_and(|(user, host)| !user.is_empty() && !host.is_empty());
    if !is_plain || !has_parts {
        let suggestion = "write one such as ops@example.com, or leave it out";
        field.problem(format!("`{}` is not an email address", shown(text)), Some(suggestion.into()));
        return None;
    }
    Some(text.to_owned())
}

fn parse_directory(field: &Field<'_>) -> Option<Directory> {
    match field.text_as("the name of a CA, or the URL of its directory")? {
        "internal" => Some(Directory::Internal),
        "letsencrypt" => Some(Directory::Url(LETS_ENCRYPT.to_owned())),
        "letsencrypt-staging" => Some(Directory::Url(LETS_ENCRYPT_STAGING.to_owned())),
        url => ok_or_report(field, parse_directory_url(url)).map(Directory::Url),
    }
}

fn parse_fallback_ca(field: &Field<'_>) -> Option<Directory> {
    let directory = parse_directory(field)?;
    if directory == Directory::Internal {
        let problem = "one failure would replace a certificate that clients trust with one that they do not";
        field.problem(problem, Some("name another ACME server, or remove it".into()));
    }
    Some(directory)
}

fn parse_directory_url(text: &str) -> Result<String, Refusal> {
    let url =
        text.parse::<Uri>().ok().filter(|url| url.authority().is_some_and(|at| !at.as_str().contains('@')));
    let host = url.as_ref().and_then(Uri::host).unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    match url.as_ref().and_then(Uri::scheme_str) {
        Some("https") => Ok(text.to_owned()),
        Some("http") if is_loopback => Ok(text.to_owned()),
        Some("http") => Err((
            "a CA on another machine is reached by HTTPS".into(),
            Some("write https://, and set `ca_file` if the system does not trust it".into()),
        )),
        _ => Err((
            format!("`{}` is not a CA", shown(text)),
            Some("write letsencrypt, letsencrypt-staging, internal, or https://HOST/directory".into()),
        )),
    }
}

fn parse_hmac_key(field: &Field<'_>) -> Option<Secret> {
    let text = field.text_as("a key in base64url")?;
    if !field.is_secret_reference() && decode_base64(text).is_none_or(|key| key.is_empty()) {
        field.problem("the key is not in base64url", Some("copy it as the CA gave it".into()));
        return None;
    }
    Some(Secret(text.to_owned()))
}

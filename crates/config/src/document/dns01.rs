//! `acme.dns`: how the records of dns-01 challenges get into DNS.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::Uri;

use super::{
    super::{
        address,
        field::{Field, Section},
        kind::{FILE, duration_range, fn_parser, keywords, ok_or_report, text_schema},
        problem::shown,
        spec_value::Credential,
        table::{open, secret, section},
    },
    auth::Secret,
};

section! {
    /// Settings for publishing dns-01 challenge records.
    pub(crate) struct DnsKeys => DnsSolverSpec {
        /// The DNS provider whose API changes the records.
        provider: Option<ProviderName> as Option<String> = open(keywords(&PROVIDERS).with_hint(|_| Some("write cloudflare or route53, or use `command` for another provider"))),
        /// The API token for Cloudflare.
        token: Option<Secret> as Option<Credential> = secret(fn_parser(parse_credential, text_schema)),
        /// The id of the AWS access key for Route 53.
        access_key_id: Option<Secret> as Option<Credential> = secret(fn_parser(parse_credential, text_schema)),
        /// The secret of the AWS access key for Route 53.
        secret_access_key: Option<Secret> as Option<Credential> = secret(fn_parser(parse_credential, text_schema)),
        /// The base URL of the provider's API; by default its public API.
        endpoint: Option<String> = open(fn_parser(parse_endpoint, text_schema)),
        /// The name or the id of the provider's zone for the records; by default the zone that DNS delegates to.
        zone: Option<String> = open(fn_parser(parse_zone, text_schema)),
        /// The zone's primary name server, which takes updates (RFC 2136); port 53 by default.
        server: Option<String> = open(fn_parser(parse_name_server, text_schema)),
        /// The name of the TSIG key.
        key_name: Option<String> = open(fn_parser(parse_tsig_key_name, text_schema)),
        /// The TSIG key, in base64.
        key: Option<Secret> as Option<String> = secret(fn_parser(parse_tsig_key, text_schema)),
        /// The algorithm of the TSIG key.
        algorithm: TsigAlgorithm as Option<String> = open(keywords(&ALGORITHMS)).or("hmac-sha256"),
        /// A program to run instead of updating a server, with the arguments `present` or `cleanup`, the
        /// record name and its value. It must be listed in the node file's `acme.dns_commands`.
        command: Option<PathBuf> = open(FILE),
        /// A fixed time to wait for a new record. By default the zone's name servers are queried until they have it.
        wait: Option<Duration> = open(duration_range(Duration::ZERO, PROPAGATION_WAIT_MAX)),
    }
}

/// Settings for publishing dns-01 challenge records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSolver {
    /// The mechanism that updates the records.
    pub provider: DnsProvider,
    /// The propagation delay between an update and the CA's validation.
    pub wait: Duration,
    /// Whether to query the zone's name servers for the record. `wait` then applies only if they cannot be reached.
    pub checks_propagation: bool,
    /// The name or the id of the provider's zone that receives the records, if the operator has chosen one.
    pub zone: Option<String>,
}

/// A mechanism for updating DNS records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsProvider {
    /// A name server.
    Server(DnsServer),
    /// An external program supplied by the operator.
    Command(PathBuf),
    /// Cloudflare's API.
    Cloudflare {
        /// The base URL, without a trailing slash.
        endpoint: String,
        /// The API token.
        token: Secret,
    },
    /// The API of Amazon Route 53.
    Route53 {
        /// The base URL, without a trailing slash.
        endpoint: String,
        /// The id of the access key.
        access_key_id: Secret,
        /// The secret of the access key.
        secret_access_key: Secret,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProviderName {
    Cloudflare,
    Route53,
}

const PROVIDERS: [(&str, ProviderName); 2] =
    [("cloudflare", ProviderName::Cloudflare), ("route53", ProviderName::Route53)];

/// The keys that apply to only some mechanisms for updating records.
const MECHANISM_KEYS: [&str; 10] = [
    "token",
    "access_key_id",
    "secret_access_key",
    "endpoint",
    "zone",
    "server",
    "key_name",
    "key",
    "algorithm",
    "command",
];

/// A name server that takes signed updates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsServer {
    /// The server's address, as `host:port`.
    pub address: String,
    /// The TSIG key name, in lower case and without a trailing dot.
    pub key_name: String,
    key: Secret,
    /// The algorithm of the TSIG key.
    pub algorithm: TsigAlgorithm,
}

/// How updates are signed (RFC 8945, section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TsigAlgorithm {
    /// HMAC with SHA-256.
    Sha256,
    /// HMAC with SHA-384.
    Sha384,
    /// HMAC with SHA-512.
    Sha512,
}

const ALGORITHMS: [(&str, TsigAlgorithm); 3] = [
    ("hmac-sha256", TsigAlgorithm::Sha256),
    ("hmac-sha384", TsigAlgorithm::Sha384),
    ("hmac-sha512", TsigAlgorithm::Sha512),
];

const PROPAGATION_WAIT_DEFAULT: Duration = Duration::from_secs(30);
const PROPAGATION_WAIT_MAX: Duration = Duration::from_secs(3600);

impl DnsServer {
    /// Returns the TSIG key that signs DNS updates, decoded from base64.
    #[must_use]
    pub fn key(&self) -> Vec<u8> {
        BASE64_STANDARD.decode(&self.key.0).unwrap_or_default()
    }
}

impl TsigAlgorithm {
    /// Returns the algorithm's standard name, such as `hmac-sha256`.
    #[must_use]
    pub fn name(self) -> &'static str {
        ALGORITHMS.iter().find(|(_, algorithm)| *algorithm == self).map_or("", |(name, _)| name)
    }
}

// === parsing and validation ===

/// Builds the solver, which requires a provider with its credentials, a command, or a server with a TSIG key.
pub(super) fn build_dns_solver(keys: DnsKeys, section: &Section<'_>) -> Option<DnsSolver> {
    let endpoint = |default: &str| keys.endpoint.unwrap_or_else(|| default.to_owned());
    let provider = match keys.provider {
        Some(ProviderName::Cloudflare) => {
            reject_other_keys(section, "provider: cloudflare", &["token", "endpoint", "zone"]);
            require_keys(section, &["token"], "add token: \"${secret:cloudflare}\"");
            DnsProvider::Cloudflare {
                endpoint: endpoint("https://api.cloudflare.com/client/v4"),
                token: keys.token?,
            }
        }
        Some(ProviderName::Route53) => {
            reject_other_keys(
                section,
                "provider: route53",
                &["access_key_id", "secret_access_key", "endpoint", "zone"],
            );
            require_keys(
                section,
                &["access_key_id", "secret_access_key"],
                "add both parts of an AWS access key",
            );
            DnsProvider::Route53 {
                endpoint: endpoint("https://route53.amazonaws.com"),
                access_key_id: keys.access_key_id?,
                secret_access_key: keys.secret_access_key?,
            }
        }
        None if section.get("provider").is_some() => return None,
        None if section.get("command").is_some() => {
            reject_other_keys(section, "command", &["command"]);
            DnsProvider::Command(keys.command?)
        }
        None => {
            let suggestion =
                "set `server`, `key_name` and `key` for updates by RFC 2136, or `provider`, or `command`";
            require_keys(section, &["server", "key_name", "key"], suggestion);
            let (address, key_name, key) = (keys.server?, keys.key_name?, keys.key?);
            reject_other_keys(section, "server", &["server", "key_name", "key", "algorithm"]);
            DnsProvider::Server(DnsServer { address, key_name, key, algorithm: keys.algorithm })
        }
    };
    Some(DnsSolver {
        provider,
        wait: keys.wait.unwrap_or(PROPAGATION_WAIT_DEFAULT),
        checks_propagation: keys.wait.is_none(),
        zone: keys.zone,
    })
}

fn reject_other_keys(section: &Section<'_>, mechanism: &str, allowed: &[&str]) {
    for field in MECHANISM_KEYS.iter().filter(|key| !allowed.contains(key)).filter_map(|key| section.get(key))
    {
        field.problem(
            format!("this key cannot be combined with `{mechanism}`"),
            Some(format!("remove it, or `{mechanism}`")),
        );
    }
}

fn require_keys(section: &Section<'_>, required: &[&str], suggestion: &str) {
    if let Some(missing) = required.iter().find(|key| section.get(key).is_none()) {
        section.field.problem(format!("`{missing}` is missing"), Some(suggestion.into()));
    }
}

fn parse_credential(field: &Field<'_>) -> Option<Secret> {
    let text = field.text_as("a credential of the DNS provider")?.trim();
    if !(1..=1024).contains(&text.len()) || !text.bytes().all(|b| b.is_ascii_graphic()) {
        field.problem(
            "a credential has 1 to 1024 ASCII characters and no spaces",
            Some("copy it as the provider shows it".into()),
        );
        return None;
    }
    Some(Secret(text.to_owned()))
}

fn parse_endpoint(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a URL")?;
    let is_loopback = |host: &str| {
        host == "localhost"
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let is_confidential = |url: Uri| match url.scheme_str() {
        Some("http") => url.host().is_some_and(is_loopback),
        scheme => scheme == Some("https"),
    };
    if text.contains(['@', '?', '#']) || !text.parse().is_ok_and(is_confidential) {
        field.problem(
            "this is not the base URL of an API",
            Some("write https://HOST/PATH; http:// is allowed only on loopback".into()),
        );
        return None;
    }
    Some(text.trim_end_matches('/').to_owned())
}

fn parse_zone(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("the name or the id of a zone")?;
    let zone = text.trim_start_matches("/hostedzone/").trim_end_matches('.');
    if !(1..=253).contains(&zone.len())
        || !zone.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
    {
        let suggestion =
            "write a name such as example.com, in Punycode if it is international, or the zone's id";
        field.problem(
            format!("`{}` is not the name or the id of a zone", shown(text)),
            Some(suggestion.into()),
        );
        return None;
    }
    Some(zone.to_owned())
}

fn parse_name_server(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("an address such as ns1.example.com or 10.0.0.2:53")?;
    let with_port = match text.parse() {
        Ok(IpAddr::V6(ip)) => format!("[{ip}]:53"),
        _ if text.contains(':') && !text.ends_with(']') => text.to_owned(),
        _ => format!("{text}:53"),
    };
    ok_or_report(field, address::reach(&with_port))
}

fn parse_tsig_key_name(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("the name of a key, as the name server has it")?;
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label =
        |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_graphic());
    if name.len() > 253 || !name.split('.').all(is_label) {
        let suggestion = "write it like a domain, as the name server has it";
        field.problem(format!("`{}` is not the name of a key", shown(text)), Some(suggestion.into()));
        return None;
    }
    Some(name.to_ascii_lowercase())
}

fn parse_tsig_key(field: &Field<'_>) -> Option<Secret> {
    let text = field.text_as("a key in base64")?;
    if !field.is_secret_reference() && !BASE64_STANDARD.decode(text).is_ok_and(|key| !key.is_empty()) {
        field.problem(
            "the key is not in base64",
            Some("copy the `secret` from the name server's settings".into()),
        );
        return None;
    }
    Some(Secret(text.to_owned()))
}

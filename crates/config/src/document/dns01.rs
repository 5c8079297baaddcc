//! `acme.dns`: how the records of dns-01 challenges get into DNS.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{
    super::{
        address,
        field::{Field, Section},
        kind::{FILE, duration_range, fn_parser, keywords, ok_or_report, text_schema},
        problem::shown,
        table::{open, secret, section},
    },
    auth::Secret,
};

section! {
    /// Settings for publishing dns-01 challenge records.
    pub(crate) struct DnsKeys => DnsSolverSpec {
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
        /// How long to wait for a new record to reach the zone's other name servers.
        wait: Duration = open(duration_range(Duration::ZERO, PROPAGATION_WAIT_MAX)).or("30s"),
    }
}

/// Settings for publishing dns-01 challenge records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSolver {
    /// The mechanism that updates the records.
    pub provider: DnsProvider,
    /// The propagation delay between an update and the CA's validation.
    pub wait: Duration,
}

/// A mechanism for updating DNS records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsProvider {
    /// A name server.
    Server(DnsServer),
    /// An external program supplied by the operator.
    Command(PathBuf),
}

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

/// Builds the solver, which requires either `command` or a server with a TSIG key.
pub(super) fn build_dns_solver(keys: DnsKeys, section: &Section<'_>) -> Option<DnsSolver> {
    let given = |key: &&str| section.get(key).is_some();
    let provider = if given(&"command") {
        for field in ["server", "key_name", "key", "algorithm"].iter().filter_map(|key| section.get(key)) {
            field.problem(
                "this key cannot be combined with `command`",
                Some("remove it, or `command`".into()),
            );
        }
        DnsProvider::Command(keys.command?)
    } else {
        if let Some(missing) = ["server", "key_name", "key"].into_iter().find(|key| !given(key)) {
            let suggestion = "set `server`, `key_name` and `key` for updates by RFC 2136, or `command`";
            section.field.problem(format!("`{missing}` is missing"), Some(suggestion.into()));
        }
        let (address, key_name, key) = (keys.server?, keys.key_name?, keys.key?);
        DnsProvider::Server(DnsServer { address, key_name, key, algorithm: keys.algorithm })
    };
    Some(DnsSolver { provider, wait: keys.wait })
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

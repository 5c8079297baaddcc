//! The `server_names` of a listener, which select TLS settings and a destination by SNI.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::IpAddr,
    path::PathBuf,
};

use serde_json::json;

use super::{
    super::{
        address::{self, HostPattern},
        field::{Field, Section},
        kind::{BOOLEAN, FILE, FnParser, NAME, deferred, fn_parser, keywords, list},
        problem::{Refusal, on_line, shown},
        spec_value::Credential,
        table::{Table, open, section},
    },
    service::{Service, check_service_reference},
    split::{StreamShare, StreamShareSpec, parse_stream_split, split_list},
    tls::{CLIENT_AUTH, Certificate, ClientAuth, ListenerTls, check_certificates, check_client_auth},
};

section! {
    /// The settings for one server name, as written in the gateway document.
    struct ServerNameKeys => ServerNameSpec {
        /// Names of the certificates with which TLS is terminated; by default the listener's.
        certificates: Vec<String> = open(list("names of certificates", NAME)).or_empty(),
        /// Whether clients must present a certificate; by default as on the listener.
        client_auth: Option<ClientAuth> as Option<String> = open(keywords(&CLIENT_AUTH)),
        /// The CAs that clients' certificates must come from, in PEM; by default the listener's.
        client_ca_file: Option<PathBuf> as Option<Credential> = open(FILE),
        /// Forwards connections without decrypting them.
        passthrough: bool = open(BOOLEAN).or("false"),
        /// The service that receives the connections; by default the listener's routes or service do.
        service: Option<String> = open(NAME),
        /// Distributes the connections over several services.
        split: () as Vec<StreamShareSpec> = open(deferred(split_list::<StreamShare>())).or_empty(),
        /// Responds with 421 if either `Host` or the SNI selects this entry, and the other does not.
        isolated: bool = open(BOOLEAN).or("false"),
    }
}

/// Declares the schema of `server_names`, which [`parse_server_names`] parses.
pub(super) const SERVER_NAMES: FnParser<()> =
    fn_parser(|_| Some(()), || json!({ "type": "object", "additionalProperties": ServerNameKeys::schema() }))
        .with_named_sections::<ServerNameKeys>();

/// A listener's settings for the connections whose SNI matches `host`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerName {
    /// An exact name or a wildcard.
    pub host: HostPattern,
    /// The settings for terminating TLS, or `None` if connections are forwarded undecrypted.
    pub tls: Option<ServerNameTls>,
    /// The destination of the connections. If it is empty, the listener's own destination applies.
    pub split: Vec<StreamShare>,
    /// Whether this entry's hosts may not share a connection with other hosts.
    pub isolated: bool,
}

/// The settings for terminating TLS for one server name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServerNameTls {
    /// Names of certificates. If the list is empty, the listener's certificates apply.
    pub certificates: Vec<String>,
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
    /// The CAs of client certificates, or `None` if no certificate is requested.
    pub client_ca_file: Option<PathBuf>,
}

impl ServerName {
    /// Makes the entry close all its connections. Unlike removing the entry, this does not expose its hosts under the
    /// listener's own settings, which may be weaker.
    pub fn refuse_all(&mut self) {
        self.tls = None;
        self.split = vec![StreamShare { service: None, weight: 1 }];
    }
}

/// Parses `server_names`. `inherited` is the listener's `tls` section, which a `tls_passthrough` listener lacks.
pub(super) fn parse_server_names(
    field: &Field<'_>,
    inherited: Option<&ListenerTls>,
    certificates: &BTreeMap<String, Option<Certificate>>,
    services: &BTreeMap<String, Service>,
) -> Vec<ServerName> {
    let parse = |(host, field): (HostPattern, Field<'_>)| {
        let before = field.report.len();
        let section = field.section(ServerNameKeys::keys())?;
        let keys = ServerNameKeys::read(&section).filter(|_| field.report.len() == before)?;
        check_certificates(&field, certificates);
        let mut split = parse_stream_split(&section, services);
        if let Some(field) = section.get("service") {
            let service = check_service_reference(field, keys.service.clone()?, services);
            split.push(StreamShare { service, weight: 1 });
        }
        let isolated = keys.isolated;
        let tls = resolve_tls(keys, &section, inherited);
        // The listener's own destination expects either decrypted or encrypted bytes, and cannot take the other kind.
        if tls.is_some() != inherited.is_some() && split.is_empty() && field.report.len() == before {
            field
                .problem("`service` is missing", Some("add service: or split: for these connections".into()));
        }
        Some(ServerName { host, tls, split, isolated })
    };
    let entries = sni_entries(field, "a mapping from host names to settings");
    let names: Vec<ServerName> = entries.iter().cloned().filter_map(parse).collect();
    warn_of_uninherited_client_auth(&entries, &names);
    names
}

/// An entry takes its defaults from the listener, which is easily mistaken for the wildcard above the entry.
fn warn_of_uninherited_client_auth(entries: &[(HostPattern, Field<'_>)], names: &[ServerName]) {
    let requiring = names
        .iter()
        .filter(|name| name.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Required));
    let requiring: HashSet<&HostPattern> = requiring.map(|name| &name.host).collect();
    for (host, field) in entries
        .iter()
        .filter(|(host, field)| !requiring.contains(host) && field.child("client_auth").is_none())
    {
        let HostPattern::Exact(name) = host else { continue };
        let mut wildcards =
            name.match_indices('.').map(|(dot, _)| HostPattern::Wildcard(name[dot + 1..].to_owned()));
        if let Some(wildcard) = wildcards.find(|wildcard| requiring.contains(wildcard)) {
            field.warning(
                format!("this host does not inherit `client_auth` from `{wildcard}`, and needs no client certificate"),
                Some("repeat `client_auth` and `client_ca_file`, or write client_auth: none".into()),
            );
        }
    }
}

/// Applies the listener's defaults. Returns `None` if the entry does not terminate TLS.
fn resolve_tls(
    keys: ServerNameKeys,
    section: &Section<'_>,
    inherited: Option<&ListenerTls>,
) -> Option<ServerNameTls> {
    if keys.passthrough || (inherited.is_none() && keys.certificates.is_empty()) {
        for field in
            ["certificates", "client_auth", "client_ca_file"].iter().filter_map(|key| section.get(key))
        {
            let suggestion =
                if keys.passthrough { "remove it, or `passthrough`" } else { "add `certificates`" };
            field.problem("TLS is not terminated for this name", Some(suggestion.into()));
        }
        return None;
    }
    let client_auth = keys.client_auth.or(inherited.map(|tls| tls.client_auth)).unwrap_or(ClientAuth::None);
    let inherited_cas = inherited.and_then(|tls| tls.client_ca_file.clone());
    check_client_auth(section, client_auth, inherited_cas.is_some());
    let client_ca_file = keys.client_ca_file.or(inherited_cas).filter(|_| client_auth != ClientAuth::None);
    Some(ServerNameTls { certificates: keys.certificates, client_auth, client_ca_file })
}

/// Returns the entries of a mapping whose keys are SNI patterns, and reports invalid and duplicate keys.
pub(super) fn sni_entries<'a>(field: &Field<'a>, expected: &str) -> Vec<(HostPattern, Field<'a>)> {
    let mut entries = Vec::new();
    let mut lines: HashMap<HostPattern, usize> = HashMap::new();
    for (host, place, field) in field.pairs(expected).unwrap_or_default() {
        let pattern = match parse_sni_pattern(host) {
            Ok(pattern) => pattern,
            Err((problem, suggestion)) => {
                field.report.add(place, &field.path, problem, suggestion);
                continue;
            }
        };
        if let Some(line) = lines.insert(pattern.clone(), place.line) {
            let problem =
                format!("`{}` is there already{}", shown(&host.to_ascii_lowercase()), on_line(", ", line));
            field.report.add(place, &field.path, problem, Some("keep one of them".into()));
        }
        entries.push((pattern, field));
    }
    entries
}

/// Parses an SNI host pattern. IP addresses are not allowed (RFC 6066, section 3).
fn parse_sni_pattern(host: &str) -> Result<HostPattern, Refusal> {
    if host == "*" {
        return Err(("`*` is every host".into(), Some("write it as `service` of the listener".into())));
    }
    match address::parse_host_pattern(host)? {
        HostPattern::Exact(name) if name.starts_with('[') || name.parse::<IpAddr>().is_ok() => {
            let suggestion = "write it as `service` of the listener, which clients without a name get";
            Err((
                format!("`{}` is an address: no client asks for one by name", shown(host)),
                Some(suggestion.into()),
            ))
        }
        pattern => Ok(pattern),
    }
}

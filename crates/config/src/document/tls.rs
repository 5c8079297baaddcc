//! The `certificates` section, and the TLS settings of listeners and services.

use std::{collections::BTreeMap, path::PathBuf};

use tokio_rustls::rustls::pki_types::ServerName;

use super::{
    super::{
        certificates::ValidatedCertificate,
        field::{Field, Section},
        kind::{BOOLEAN, FILE, NAME, fn_parser, keywords, list, text_schema, validated},
        problem::shown,
        spec_value::Credential,
        table::{Table, open, secret, section},
    },
    acme::{self, Acme},
    auth::Secret,
    ownership::OWNER_NAME_PARSER,
    values::report_undeclared_name,
};
use crate::collect::CollectBTree;

section! {
    /// The settings of a certificate, as written in the gateway document.
    pub(crate) struct CertificateKeys: Default => CertificateSpec {
        /// The certificate, followed by those of its issuers, in PEM. Each node reads its own file.
        cert_file: Option<PathBuf> = open(FILE),
        /// A file with the certificate's private key, in PEM.
        key_file: Option<PathBuf> = open(FILE),
        /// The certificate chain as inline PEM text.
        cert: Option<String> as Option<Credential> = open(fn_parser(read_pem_text, text_schema)),
        /// The private key as inline PEM text.
        key: Option<Secret> as Option<Credential> = secret(fn_parser(|field| read_pem_text(field).map(Secret), text_schema)),
        /// Orders the certificate from a CA, and renews it.
        acme: Option<Acme> = open(validated(acme::validate_certificate_acme)),
        /// The name of the team's part of the document that owns this certificate; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
    }
}

section! {
    /// The TLS settings of a listener.
    pub struct ListenerTls => ListenerTlsSpec {
        /// Names of certificates, selected by SNI. The first is used if none matches.
        certificates: Vec<String> = open(list("names of certificates", NAME)
            .not_empty("the list is empty, so there is nothing to show a client", "name one under `certificates`"))
            .or_empty(),
        /// Orders a certificate for each host in the listener's routes, and redirects these hosts from HTTP
        /// to HTTPS.
        acme: Option<Acme> = open(validated(acme::validate_listener_acme)),
        /// The minimum TLS version.
        min_version: TlsVersion as Option<String> = open(keywords(&[("1.2", TlsVersion::V1_2), ("1.3", TlsVersion::V1_3)])).or("1.2"),
        /// Whether clients must present a certificate.
        client_auth: ClientAuth as Option<String> = open(keywords(&CLIENT_AUTH)).or("none"),
        /// The CAs that clients' certificates must come from, in PEM.
        client_ca_file: Option<PathBuf> as Option<Credential> = open(FILE),
    }
}

section! {
    /// How a service's endpoints are verified.
    pub struct ServiceTls: Default => ServiceTlsSpec {
        /// Verifies endpoint certificates. With `false`, anyone on the network path can read and modify the
        /// traffic.
        verify: bool = open(BOOLEAN).or("true"),
        /// The name that the endpoint's certificate must contain, if it is not the host of its address.
        server_name: Option<String> = open(fn_parser(parse_server_name, text_schema)),
        /// DNS names or URIs, of which the endpoint's certificate must contain one. `server_name` is then only sent as SNI.
        subject_alt_names: Vec<String> = open(list("DNS names and URIs", fn_parser(parse_subject_alt_name, text_schema))).or_empty(),
        /// A PEM file of CAs that verify endpoint certificates; by default the system's.
        ca_file: Option<PathBuf> as Option<Credential> = open(FILE),
        /// The client certificate that gogate presents to endpoints, in PEM.
        cert_file: Option<PathBuf> as Option<Credential> = open(FILE),
        /// The client certificate's private key, in PEM.
        key_file: Option<PathBuf> as Option<Credential> = open(FILE),
    }
}

/// A certificate with its chain, and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Certificate {
    /// Files that each node loads, and reloads when they change.
    Files {
        /// The PEM certificate chain, leaf first.
        cert: PathBuf,
        /// The PEM private key.
        key: PathBuf,
    },
    /// PEM text embedded in the document.
    Inline {
        /// The PEM certificate chain, leaf first.
        cert: String,
        /// The PEM private key.
        key: Secret,
    },
    /// A certificate that the cluster obtains automatically.
    Acme {
        /// The domains and the CA settings.
        acme: Box<Acme>,
        /// Whether the certificate was derived from a route's host rather than declared.
        is_of_route: bool,
    },
}

/// A version of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsVersion {
    /// TLS 1.2 (RFC 5246).
    V1_2,
    /// TLS 1.3 (RFC 8446).
    V1_3,
}

/// Whether a listener requests client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClientAuth {
    /// No client certificate is requested.
    None,
    /// A client certificate is requested but not required.
    Optional,
    /// Clients must present a valid certificate.
    Required,
}

pub(super) const CLIENT_AUTH: [(&str, ClientAuth); 3] =
    [("none", ClientAuth::None), ("optional", ClientAuth::Optional), ("required", ClientAuth::Required)];

impl ListenerTls {
    /// Returns the hosts with automatic certificates. Each host is also the name of its certificate.
    #[must_use]
    pub fn hosts(&self) -> &[String] {
        self.acme.as_ref().map_or(&[], |acme| &acme.domains)
    }
}

fn read_pem_text(field: &Field<'_>) -> Option<String> {
    field.text_as("text that begins with -----BEGIN").map(str::to_owned)
}

/// Parses all certificates. An invalid one maps to `None`, so that references to it cause no further errors.
pub(crate) fn parse_certificates(top: &Section<'_>) -> BTreeMap<String, Option<Certificate>> {
    let named = top.get("certificates").and_then(Field::named_entries).unwrap_or_default();
    named.into_iter().map(|(name, field)| (name.to_owned(), parse_certificate(&field))).collect_btree()
}

fn parse_certificate(field: &Field<'_>) -> Option<Certificate> {
    const CERTIFICATE_FILES_HINT: &str = "add cert_file: and key_file: with the paths of two files in PEM";
    let section = field.section(CertificateKeys::keys())?;
    let keys = CertificateKeys::read(&section)?;
    let given = |file, inline| (section.get(file).is_some(), section.get(inline).is_some());
    let given = (given("cert_file", "cert"), given("key_file", "key"));
    if let Some(field) = section.get("acme") {
        if given != ((false, false), (false, false)) {
            let suggestion = "keep `acme`, or the certificate and its key";
            field.problem("a certificate is ordered or given, not both", Some(suggestion.into()));
        }
        return Some(Certificate::Acme { acme: Box::new(keys.acme?), is_of_route: false });
    }
    match given {
        ((true, false), (true, false)) => {
            Some(Certificate::Files { cert: keys.cert_file?, key: keys.key_file? })
        }
        ((false, true), (false, true))
            if ["cert", "key"].iter().filter_map(|key| section.get(key)).any(Field::is_secret_reference) =>
        {
            Some(Certificate::Inline { cert: keys.cert?, key: keys.key? })
        }
        ((false, true), (false, true)) => {
            validate_inline_certificate(section.get("cert")?, keys.cert?, keys.key?)
        }
        ((false, false), (false, false)) => {
            field.problem("neither `cert_file` nor `cert` is there", Some(CERTIFICATE_FILES_HINT.into()));
            None
        }
        _ => {
            let problem = "a certificate and its key must both be files or both be inline";
            field.problem(problem, Some("set `cert_file` and `key_file`, or `cert` and `key`".into()));
            None
        }
    }
}

fn validate_inline_certificate(field: &Field<'_>, cert: String, key: Secret) -> Option<Certificate> {
    match ValidatedCertificate::new(&cert, &key.0) {
        Ok(certified) => {
            if let Some(warning) = certified.warning() {
                field.warning(warning, None);
            }
            Some(Certificate::Inline { cert, key })
        }
        Err((problem, suggestion)) => {
            field.problem(problem, suggestion);
            None
        }
    }
}

/// Validates the combination of keys in a listener's `tls` section.
pub(super) fn validate_listener_tls(tls: ListenerTls, section: &Section<'_>) -> Option<ListenerTls> {
    check_client_auth(section, tls.client_auth, false);
    Some(tls)
}

/// Checks that there are CAs exactly if clients are asked for a certificate.
pub(super) fn check_client_auth(section: &Section<'_>, client_auth: ClientAuth, inherits_cas: bool) {
    match section.get("client_ca_file") {
        Some(file) if client_auth == ClientAuth::None => {
            let suggestion = "add client_auth: required, or optional";
            file.problem("clients are not asked for a certificate", Some(suggestion.into()));
        }
        None if client_auth != ClientAuth::None && !inherits_cas => {
            let suggestion = "add client_ca_file: with the CAs whose clients are let in, in PEM";
            section.field.problem("`client_ca_file` is missing", Some(suggestion.into()));
        }
        _ => {}
    }
}

/// Checks that a listener's `tls` section names certificates or orders them.
pub(super) fn require_certificates(tls: &Field<'_>) {
    if ["certificates", "acme"].iter().filter_map(|key| tls.child(key)).all(|field| field.is_null()) {
        let suggestion =
            "add certificates: with names of some under `certificates`, the default first; or acme: {}";
        tls.problem("`certificates` is missing", Some(suggestion.into()));
    }
}

/// Checks that every certificate named in a listener's `tls` section is declared.
pub(super) fn check_certificates(field: &Field<'_>, certificates: &BTreeMap<String, Option<Certificate>>) {
    let Some(names) = field.child("certificates").filter(|names| !names.is_null()) else { return };
    for item in names.list("names of certificates").unwrap_or_default() {
        let name = item.scalar().unwrap_or_default();
        if !certificates.contains_key(name) {
            let otherwise = "declare it under `certificates`, with `cert_file` and `key_file`";
            report_undeclared_name(&item, "certificate", name, certificates, otherwise);
        }
    }
}

/// Validates the combination of keys in a service's `tls` section.
pub(super) fn validate_service_tls(tls: ServiceTls, section: &Section<'_>) -> Option<ServiceTls> {
    if let Some(field) = section.get("verify").filter(|_| !tls.verify) {
        let suggestion = "set ca_file to the CA of the endpoints, and server_name if it is for another name";
        field.warning("anybody on the way can read and change what is sent", Some(suggestion.into()));
    }
    if let Some(field) = section.get("subject_alt_names").filter(|_| !tls.verify) {
        field.problem("`subject_alt_names` requires `verify`", Some("remove verify: false".into()));
    }
    if let (Some(field), None) | (None, Some(field)) = (section.get("cert_file"), section.get("key_file")) {
        field.problem("a certificate needs its key", Some("set `cert_file` and `key_file`".into()));
    }
    Some(tls)
}

fn parse_subject_alt_name(field: &Field<'_>) -> Option<String> {
    let name = field.text_as("a DNS name or a URI")?;
    let is_uri = name.contains(':') && name.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_uri && ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_err() {
        field.problem(format!("`{}` is neither a DNS name nor a URI", shown(name)), None);
        return None;
    }
    Some(name.to_owned())
}

fn parse_server_name(field: &Field<'_>) -> Option<String> {
    let name = field.text_as("a host name")?;
    if ServerName::try_from(name).is_err() {
        field.problem(format!("no certificate can be for `{}`", shown(name)), None);
        return None;
    }
    Some(name.to_owned())
}

#[cfg(test)]
#[path = "../tests/check_tls.rs"]
mod tests;

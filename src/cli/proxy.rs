//! `gogate proxy`: a single-node HTTPS reverse proxy that needs no configuration file.
//!
//! The command generates a gateway document from its flags and runs an ordinary node with that document as
//! its `gateway.file`. Certificates are stored in the data directory, so that a restart reuses them.

use std::{
    fs::{DirBuilder, File},
    io::ErrorKind,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use gogate_config::{
    check,
    document::{Certificate, Directory},
};
use gogate_control::atomic_file;
use serde_json::{Value, json};

use super::{CliError, Environment, output, serve};

#[derive(Args)]
pub(super) struct Proxy {
    /// Domain to serve; can be repeated. `localhost` gets a certificate from gogate's internal CA, whose root
    /// `gogate certificate root` prints. `:PORT` serves all hosts with plain HTTP instead
    #[arg(long, required = true, value_name = "DOMAIN")]
    from: Vec<String>,
    /// Upstream address: HOST:PORT, :PORT, or a URL without a path; can be repeated
    #[arg(long, required_unless_present = "files", value_name = "ADDRESS")]
    to: Vec<String>,
    /// Directory to serve, whose index.html replaces missing pages; with --to, the upstream receives only /api
    #[arg(long, value_name = "DIR", value_parser = existing_directory)]
    files: Option<String>,
    /// Contact email address for the ACME account
    #[arg(long)]
    email: Option<String>,
    /// The CA: letsencrypt, letsencrypt-staging, internal, or the URL of its directory [default: letsencrypt; internal for local names]
    #[arg(long, value_name = "CA")]
    directory: Option<String>,
    /// CA certificate (PEM) that verifies the directory, if the system does not trust it
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Port or IP:PORT for plain HTTP, which serves ACME challenges and redirects to HTTPS
    #[arg(long, default_value = "80", value_name = "ADDRESS", value_parser = listen_address)]
    http: SocketAddr,
    /// Port or IP:PORT for HTTPS
    #[arg(long, default_value = "443", value_name = "ADDRESS", value_parser = listen_address)]
    https: SocketAddr,
    /// Set a key of the node file, such as node.data_dir=/var/lib/gogate or admin.listen=127.0.0.1:7071; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Proxy {
    pub(super) fn run(mut self, environment: Environment) -> Result<(), CliError> {
        for domain in &mut self.from {
            *domain = domain.trim_start_matches("https://").trim_end_matches('/').to_ascii_lowercase();
        }
        self.from.sort();
        self.from.dedup();
        let document = self.generate_document()?;
        let mut config = serve::load(None, environment, &self.set, false)?;
        let plain = self.plain_address();
        let ports = plain.map_or_else(
            || vec![("--http", self.http), ("--https", self.https)],
            |own| vec![("--from", own)],
        );
        for (flag, address) in ports {
            // Fail early if a port cannot be bound, because the node would keep running without listeners.
            TcpListener::bind(address).map_err(|error| {
                let remedy = match error.kind() {
                    ErrorKind::PermissionDenied => "run it as root or grant CAP_NET_BIND_SERVICE",
                    _ => "stop what listens there",
                };
                CliError::Failed(format!(
                    "cannot open {address}: {error}; {remedy}, or choose another port with {flag}"
                ))
            })?;
        }
        let file = config.data_dir.join(gogate_control::sources::file::PROXY_FILE_NAME);
        let _lock =
            lock_directory_and_write_document(&config.data_dir, &file, &document).map_err(|problem| {
                CliError::Failed(format!("{problem}; choose another folder with --set node.data_dir=FOLDER"))
            })?;
        let port = if self.https.port() == 443 { String::new() } else { format!(":{}", self.https.port()) };
        for domain in &self.from {
            let url = if plain.is_some() {
                format!("http://localhost{domain}")
            } else {
                format!("https://{domain}{port}")
            };
            if let Some(root) = &self.files {
                eprintln!("{url} -> {root}");
            }
            if !self.to.is_empty() {
                eprintln!("{url}{} -> {}", self.upstream_prefix().unwrap_or_default(), self.to.join(", "));
            }
        }
        if plain.is_none() {
            eprintln!(
                "certificates are kept in {}; `gogate certificate list` shows them",
                config.data_dir.display()
            );
        }
        eprintln!(
            "a start with other flags replaces the gateway document, also one that you have applied, unless that would remove a protection"
        );
        if check::document(&document)
            .is_ok_and(|document| document.certificates.values().any(uses_internal_ca))
        {
            // Without --admin, the suggested command would call the cluster of the current context.
            eprintln!(
                "clients trust gogate's own CA by this file: gogate certificate root --admin {} > gogate.crt",
                config.admin_listen
            );
        }
        (config.gateway_file, config.gateway_watch) = (Some(file), true);
        serve::run(config, false, None)
    }

    /// Returns the address for plain HTTP, if `--from` is only a port.
    fn plain_address(&self) -> Option<SocketAddr> {
        let [only] = &self.from[..] else { return None };
        listen_address(only.strip_prefix(':')?).ok()
    }

    /// Returns the path prefix of the requests that the upstream receives, or `None` if it receives all.
    fn upstream_prefix(&self) -> Option<&'static str> {
        self.files.is_some().then_some("/api")
    }

    fn generate_routes(&self) -> Vec<Value> {
        let mut routes = Vec::new();
        for (number, host) in (1..).zip(&self.from) {
            let mut conditions =
                if self.plain_address().is_some() { json!({}) } else { json!({ "host": host }) };
            if let Some(root) = &self.files {
                let files = json!({ "root": root, "fallback": "/index.html" });
                routes
                    .push(json!({ "name": format!("files-{number}"), "match": conditions, "files": files }));
            }
            if let Some(prefix) = self.upstream_prefix() {
                conditions["path_prefix"] = prefix.into();
            }
            if !self.to.is_empty() {
                routes
                    .push(json!({ "name": format!("from-{number}"), "match": conditions, "service": "to" }));
            }
        }
        routes
    }

    /// Generates the gateway document as YAML and validates it.
    fn generate_document(&self) -> Result<String, CliError> {
        let has_port =
            |domain: &&String| domain.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let plain = self.plain_address();
        if let Some(domain) = self.from.iter().find(has_port).filter(|_| plain.is_none()) {
            return Err(CliError::Usage(format!(
                "--from: `{domain}` has a port: set the port with --https, or write only :PORT for plain HTTP"
            )));
        }
        let mut acme = json!({ "email": self.email, "directory": self.directory, "ca_file": self.ca_file.as_ref().map(|file| file.to_string_lossy()) });
        if let Value::Object(keys) = &mut acme {
            keys.retain(|_, value| !value.is_null());
        }
        let (is_tls, endpoints): (Vec<bool>, Vec<String>) =
            self.to.iter().map(|to| parse_upstream(to)).unzip();
        let mut service = json!({ "endpoints": endpoints });
        match (is_tls.contains(&true), is_tls.contains(&false)) {
            (true, true) => {
                return Err(CliError::Usage("--to: all addresses must use the same scheme".into()));
            }
            (true, false) => service["tls"] = json!({}),
            (false, _) => {}
        }
        let services = if self.to.is_empty() { json!({}) } else { json!({ "to": service }) };
        let mut listeners = json!({ "http": { "address": plain.unwrap_or(self.http).to_string() } });
        if plain.is_none() {
            listeners["https"] = json!({ "address": self.https.to_string(), "tls": { "acme": acme } });
        }
        let text = output::yaml(&json!({
            "listeners": listeners,
            "services": services,
            "routes": self.generate_routes(),
        }));
        let document = check::document(&text).map_err(|problems| {
            let flag = |path: &str| match path.rsplit('.').next().unwrap_or_default() {
                _ if path.starts_with("services") => "--to",
                "email" => "--email",
                "directory" => "--directory",
                "ca_file" => "--ca-file",
                "http" | "https" | "address" => "--https",
                _ => "--from",
            };
            let line = |problem: &gogate_config::Problem| {
                problem.message().replacen(&problem.path, flag(&problem.path), 1)
            };
            CliError::Usage(problems.iter().map(line).collect::<Vec<_>>().join("\n"))
        })?;
        if plain.is_none() && document.certificates.len() < self.from.len() {
            return Err(CliError::Usage(
                "--from: certificates are ordered for names, not for addresses or wildcards: try localhost"
                    .into(),
            ));
        }
        Ok(text)
    }
}

/// Locks the data directory and writes the document. The lock is held until the returned file is dropped.
/// Without it, another `gogate proxy` running in the directory would load this document.
fn lock_directory_and_write_document(folder: &Path, file: &Path, document: &str) -> Result<File, String> {
    let failed = |error| format!("cannot write {}: {error}", file.display());
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
    let lock = File::create(folder.join("proxy.lock")).map_err(failed)?;
    lock.try_lock().map_err(|_| format!("another `gogate proxy` uses {}", folder.display()))?;
    gogate_control::sources::file::disown_manual_edits(folder, document).map_err(failed)?;
    atomic_file::replace(file, document.as_bytes()).map_err(failed)?;
    Ok(lock)
}

fn uses_internal_ca(certificate: &Certificate) -> bool {
    matches!(certificate, Certificate::Acme { acme, .. } if acme.directories().contains(&Directory::Internal))
}

/// Makes the path of a directory absolute. Links are not resolved, so that a release can switch them.
fn existing_directory(text: &str) -> Result<String, String> {
    let path = std::path::absolute(text).ok().filter(|path| path.is_dir());
    path.and_then(|path| path.to_str().map(str::to_owned)).ok_or_else(|| "there is no such directory".into())
}

/// Parses a `--to` value into `(uses_tls, "host:port")`.
fn parse_upstream(to: &str) -> (bool, String) {
    let (scheme, address) = to.trim_end_matches('/').split_once("://").unwrap_or(("", to));
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = match scheme {
        "http" if !has_port => format!("{address}:80"),
        "https" if !has_port => format!("{address}:443"),
        "" if address.starts_with(':') => format!("127.0.0.1{address}"),
        "" | "http" | "https" => address.to_owned(),
        _ => to.to_owned(),
    };
    (scheme == "https", address)
}

/// Parses a port or `IP:PORT`. A bare port binds all addresses, including IPv6 if available, because CAs
/// prefer IPv6 for validation.
fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let Ok(port) = text.trim_start_matches(':').parse::<u16>() else {
        return text
            .parse()
            .map_err(|_| "write a port such as 8443, or an address such as 127.0.0.1:8443".into());
    };
    let is_dual_stack = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None)
        .and_then(|socket| socket.only_v6())
        .is_ok_and(|only| !only);
    Ok(if is_dual_stack {
        (Ipv6Addr::UNSPECIFIED, port).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, port).into()
    })
}

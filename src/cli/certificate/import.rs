//! `gogate certificate import PATH`: uploads certificates obtained by Traefik, certbot or Caddy to the
//! cluster.

use std::{
    fs,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gogate_api::{self as api, internal as operations};
use gogate_config::{certificates::ValidatedCertificate, pem};
use serde_json::{Value, json};

use crate::cli::{
    CliError, Format,
    client::{Client, Error},
    fetch::{Request, parse},
    output::{Table, show},
};

/// Maximum directory depth to search. Caddy needs three levels (`certificates/CA/HOST`).
const DIRECTORY_DEPTH_MAX: usize = 3;

/// Marker in the CA names of Let's Encrypt's staging environment, which clients do not trust.
const STAGING_CA_MARKER: &[u8] = b"(STAGING)";

struct ImportCandidate {
    /// The certificate's source file, for error messages.
    location: String,
    /// The PEM certificate chain and key, or an error if either is missing.
    pair: Result<(String, String), String>,
}

pub(super) async fn run(client: &Client, output: Format, path: &Path) -> Result<(), CliError> {
    let found = if path.is_dir() {
        // Make the path absolute, because Caddy's file names derive from the directory name and `.` has no
        // name.
        scan_directory(&std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), DIRECTORY_DEPTH_MAX)
    } else {
        read_text_file(path).and_then(|text| parse_traefik_store(path, &text))
    };
    let mut imported = Vec::new();
    for ImportCandidate { location, pair } in found.map_err(CliError::Failed)? {
        match pair.and_then(|(chain, key)| upload_call(&chain, &key)) {
            Err(problem) => eprintln!("{location}: left out: {problem}"),
            Ok(call) => match client.call(&call).await {
                Err(Error::Refused { status: 422, detail, .. }) => {
                    eprintln!("{location}: left out: {detail}");
                }
                reply => imported.push(reply?.json()?),
            },
        }
    }
    if imported.is_empty() {
        return Err(CliError::Failed(format!(
            "{}: no usable certificate is there (they are read from Traefik's acme.json, certbot's /etc/letsencrypt and Caddy's data folder)",
            path.display()
        )));
    }
    let value = Value::Array(imported);
    let imported: Vec<api::ImportedCertificate> = parse(&value)?;
    show(output, &value, || {
        let mut table = Table::new(&["DOMAINS", "NOT AFTER"]);
        for one in imported {
            table.row([one.domains.join(","), one.not_after]);
        }
        table
    })
}

/// Builds the API call that uploads a certificate. Rejects invalid, expired and staging certificates.
fn upload_call(chain: &str, key: &str) -> Result<Request<api::ImportedCertificate>, String> {
    let certified = ValidatedCertificate::new(chain, key).map_err(|(problem, _)| problem)?;
    let all = pem::certificates(chain).unwrap_or_default();
    if certified.seconds_left() <= 0 {
        return Err("it has expired".to_owned());
    } else if all.iter().any(|one| memchr::memmem::find(one, STAGING_CA_MARKER).is_some()) {
        return Err(
            "it was issued by Let's Encrypt's staging environment, which clients do not trust".to_owned()
        );
    }
    let body = api::CertificateWithKey { cert: chain.into(), key: key.into() };
    Ok(Request::new(operations::certificates::IMPORT, []).json(&json!(body)).repeatable())
}

/// Parses Traefik's `acme.json`. Traefik 1 stores a single certificate list. Later versions store a list per
/// resolver and capitalize the keys differently.
fn parse_traefik_store(path: &Path, text: &str) -> Result<Vec<ImportCandidate>, String> {
    // A new Traefik installation starts with an empty `acme.json`.
    let root: Value = serde_json::from_str(if text.trim().is_empty() { "{}" } else { text })
        .map_err(|error| format!("{}: not an acme.json of Traefik: {error}", path.display()))?;
    let stores = root.as_object().into_iter().flatten().map(|(_, store)| store).chain([&root]);
    let all = stores.filter_map(|store| store["Certificates"].as_array()).flatten();
    let found = |(one, number): (&Value, usize)| {
        let decoded = |keys: [&str; 2]| {
            let bytes = keys.iter().find_map(|key| BASE64_STANDARD.decode(one[key].as_str()?).ok());
            String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
        };
        let domain = one["domain"]["main"].as_str().or(one["Domain"]["Main"].as_str());
        let name = domain
            .map_or_else(|| format!("certificate {number}"), |domain| domain.escape_debug().to_string());
        let location = format!("{}, {name}", path.display());
        ImportCandidate {
            location,
            pair: Ok((decoded(["certificate", "Certificate"]), decoded(["key", "Key"]))),
        }
    };
    Ok(all.zip(1..).map(found).collect())
}

/// Searches a directory tree for certificates, one per directory. certbot names the files `fullchain.pem` and
/// `privkey.pem`, and Caddy names them `DIRECTORY.crt` and `DIRECTORY.key`.
fn scan_directory(folder: &Path, depth: usize) -> Result<Vec<ImportCandidate>, String> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let pairs =
        [["fullchain.pem".into(), "privkey.pem".into()], [format!("{name}.crt"), format!("{name}.key")]];
    let pairs = pairs.map(|names| names.map(|name| folder.join(name)));
    if let Some([chain, key]) = pairs.iter().find(|[chain, _]| chain.is_symlink() || chain.is_file()) {
        // Skip this certificate if its chain or key file is missing, so that leftovers of a deleted
        // certificate do not abort the import. A file that exists but cannot be read does abort it.
        let pair = match [chain, key].into_iter().find(|file| matches!(file.try_exists(), Ok(false))) {
            Some(missing) => Err(format!("{} is missing", missing.display())),
            None => Ok((read_text_file(chain)?, read_text_file(key)?)),
        };
        return Ok(vec![ImportCandidate { location: chain.display().to_string(), pair }]);
    }
    let entries = fs::read_dir(folder).map_err(|error| io_error_message(folder, &error))?;
    let mut folders: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    // Skip certificates issued by Caddy's internal CA, because clients should trust the cluster's CA instead.
    folders.retain(|path| depth > 0 && path.is_dir() && !path.ends_with("certificates/local"));
    folders.sort();
    let found = folders.iter().map(|folder| scan_directory(folder, depth - 1));
    Ok(found.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

fn read_text_file(file: &Path) -> Result<String, String> {
    gogate_config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
}

fn io_error_message(path: &Path, error: &std::io::Error) -> String {
    let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
    format!(
        "{}: {error}{}",
        path.display(),
        if is_denied { ": run this as its owner, or with sudo" } else { "" }
    )
}

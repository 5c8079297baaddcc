//! `gogate certificate import PATH`: hands the cluster the certificates that Traefik, certbot or Caddy have ordered.

use std::{
    fs,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gogate_api as api;
use http::Method;
use serde_json::{Value, json};

use super::{
    CliError, Format,
    client::{Call, Client, Error},
    fetch::parse,
    output::{Table, show},
};
use crate::config::{self, certificates::Certified, pem};

/// Levels of folders below the one that is named: Caddy's are `certificates/CA/HOST`.
const DEPTH_MAX: usize = 3;

/// In the names of the CAs of Let's Encrypt's staging environment, which no client trusts.
const STAGING: &[u8] = b"(STAGING)";

struct Found {
    /// For messages.
    place: String,
    /// A certificate and its key, both in PEM, or why they are not there.
    pair: Result<(String, String), String>,
}

pub(super) async fn run(client: &Client, output: Format, path: &Path) -> Result<(), CliError> {
    let found = if path.is_dir() {
        // Names of folders count, and `.` has none.
        in_folder(&std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), DEPTH_MAX)
    } else {
        read(path).and_then(|text| of_traefik(path, &text))
    };
    let mut imported = Vec::new();
    for Found { place, pair } in found.map_err(CliError::Failed)? {
        match pair.and_then(|(chain, key)| call(&chain, &key)) {
            Err(problem) => eprintln!("{place}: left out: {problem}"),
            Ok(call) => match client.call(&call).await {
                Err(Error::Refused { status: 422, detail, .. }) => eprintln!("{place}: left out: {detail}"),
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

/// The call that hands a certificate over, or why it is of no use.
fn call(chain: &str, key: &str) -> Result<Call, String> {
    let certified = Certified::new(chain, key).map_err(|(problem, _)| problem)?;
    let all = pem::certificates(chain).unwrap_or_default();
    if certified.seconds_left() <= 0 {
        return Err("it has expired".to_owned());
    } else if all.iter().any(|one| memchr::memmem::find(one, STAGING).is_some()) {
        return Err("it is of Let's Encrypt's staging environment, which clients do not trust".to_owned());
    }
    let body = api::CertificateWithKey { cert: chain.into(), key: key.into() };
    Ok(Call::new(Method::POST, "/v1/certificates").json(&json!(body)).repeatable())
}

/// Traefik 1 has one list; later versions have one for each resolver, and other capitals.
fn of_traefik(path: &Path, text: &str) -> Result<Vec<Found>, String> {
    // Traefik is given an empty file to begin with.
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
        let place = format!("{}, {name}", path.display());
        Found { place, pair: Ok((decoded(["certificate", "Certificate"]), decoded(["key", "Key"]))) }
    };
    Ok(all.zip(1..).map(found).collect())
}

/// certbot has `fullchain.pem` and `privkey.pem` in a folder for each certificate, Caddy `FOLDER.crt` and `FOLDER.key`.
fn in_folder(folder: &Path, depth: usize) -> Result<Vec<Found>, String> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let pairs =
        [["fullchain.pem".into(), "privkey.pem".into()], [format!("{name}.crt"), format!("{name}.key")]];
    let pairs = pairs.map(|names| names.map(|name| folder.join(name)));
    if let Some([chain, key]) = pairs.iter().find(|[chain, _]| chain.is_symlink() || chain.is_file()) {
        // What a removed certificate has left must not keep the others out. One that may not be read is an error.
        let pair = match [chain, key].into_iter().find(|file| matches!(file.try_exists(), Ok(false))) {
            Some(missing) => Err(format!("{} is missing", missing.display())),
            None => Ok((read(chain)?, read(key)?)),
        };
        return Ok(vec![Found { place: chain.display().to_string(), pair }]);
    }
    let entries = fs::read_dir(folder).map_err(|error| failed(folder, &error))?;
    let mut folders: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    // Caddy's own CA has issued those below `local`, and clients are to trust the cluster's.
    folders.retain(|path| depth > 0 && path.is_dir() && !path.ends_with("certificates/local"));
    folders.sort();
    let found = folders.iter().map(|folder| in_folder(folder, depth - 1));
    Ok(found.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

fn read(file: &Path) -> Result<String, String> {
    config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
}

fn failed(path: &Path, error: &std::io::Error) -> String {
    let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
    format!(
        "{}: {error}{}",
        path.display(),
        if is_denied { ": run this as its owner, or with sudo" } else { "" }
    )
}

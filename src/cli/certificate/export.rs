//! `gogate certificate export`: writes a certificate and its key to files, for example for a mail server.

use std::{
    fs::{self, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::Path,
};

use gogate_api::internal as operations;
use gogate_control::atomic_file::StagedFile;
use serde_json::json;

use crate::cli::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::{Table, show},
};

pub(super) async fn run(client: &Client, output: Format, name: &str, dir: &Path) -> Result<(), CliError> {
    let call = Request::new(operations::certificates::EXPORT, [name]).repeatable();
    let (exported, _) = fetch(client, &call).await?;
    let [cert_file, key_file] = ["fullchain.pem", "privkey.pem"].map(|file| dir.join(file));
    let is_changed =
        replace_files(dir, [(&key_file, &exported.key, 0o600), (&cert_file, &exported.cert, 0o644)])
            .map_err(|error| {
                CliError::Failed(format!("cannot write the certificate to {}: {error}", dir.display()))
            })?;
    let [cert_file, key_file] = [cert_file, key_file].map(|file| file.display().to_string());
    show(output, &json!({ "cert_file": cert_file, "key_file": key_file, "changed": is_changed }), || {
        let mut table = Table::new(&["CERTIFICATE", "KEY", "CHANGED"]);
        table.row([cert_file, key_file, is_changed.to_string()]);
        table
    })
}

/// Replaces the files whose content differs, and returns whether there were any. Both are written before
/// either is renamed, so that a full disk cannot leave a key with the wrong certificate. An existing file
/// keeps its owner, its group and the group's access.
fn replace_files(dir: &Path, files: [(&Path, &str, u32); 2]) -> io::Result<bool> {
    fs::create_dir_all(dir)?;
    let mut staged = Vec::new();
    for (path, content, mut mode) in files {
        if fs::read(path).is_ok_and(|old| old == content.as_bytes()) {
            continue;
        }
        let mut file = StagedFile::create(path)?;
        if let Some(old) = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file) {
            fchown(file.as_file(), Some(old.uid()), Some(old.gid()))?;
            mode |= old.mode() & 0o040;
        }
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content.as_bytes())?;
        staged.push(file.sync()?);
    }
    let is_changed = !staged.is_empty();
    for file in staged {
        file.commit()?;
    }
    Ok(is_changed)
}

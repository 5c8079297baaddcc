//! Warnings about the permissions of secret files, shared by node startup and `gogate check`.
//!
//! A suggested fix must never make a file unreadable for the user who runs gogate.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use rustix::process::geteuid;

/// Returns a warning if a secret file is group-writable or accessible to other users.
#[must_use]
pub fn open_file(file: &Path) -> Option<String> {
    let data = fs::metadata(file).ok().filter(fs::Metadata::is_file)?;
    mode_warning(&data, 0o027, "other users can read or write this file", "600")
}

/// Returns a warning if other users can access the data directory, because they could read its secrets or
/// take its lock.
#[must_use]
pub fn open_folder(folder: &Path) -> Option<String> {
    let problem = "other users can read the secrets in this folder, and keep the node from starting";
    mode_warning(&fs::metadata(folder).ok()?, 0o007, problem, "700")
}

/// Formats an I/O error. For a permission error it suggests `chown`, because files mounted into a container
/// keep their host owner.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error.to_string();
    }
    let user = geteuid().as_raw();
    format!("{error}: user {user} runs gogate, so make it theirs with `chown {user}`")
}

fn mode_warning(data: &fs::Metadata, mask: u32, problem: &str, right_mode: &str) -> Option<String> {
    let (mode, user) = (data.permissions().mode() & 0o777, geteuid());
    let remedy = if user.is_root() || data.uid() == user.as_raw() {
        format!("chmod {right_mode}")
    } else {
        format!("user {0} runs gogate, so make it theirs first with `chown {0}`", user.as_raw())
    };
    (mode & mask != 0).then(|| format!("{problem}: {remedy} (mode {mode:03o})"))
}

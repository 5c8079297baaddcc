//! Who on this machine may read what only the node should.
//!
//! Job: one rule for the node, which warns of it when it reads a file, and for `gogate check`, which looks at the files
//! that a node file names as far as they are there. Invariant: no advice takes a file away from the user who runs gogate.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use rustix::process::geteuid;

/// What is wrong with a file with a secret, if others may do more with it than its group may read.
#[must_use]
pub fn open_file(file: &Path) -> Option<String> {
    let data = fs::metadata(file).ok().filter(fs::Metadata::is_file)?;
    beyond(&data, 0o027, "other users can read or write this file", "600")
}

/// What is wrong with a data folder, if others may do anything with it: documents lie there with their secrets, and whoever
/// may read it may lock it.
#[must_use]
pub fn open_folder(folder: &Path) -> Option<String> {
    let problem = "other users can read the secrets in this folder, and keep the node from starting";
    beyond(&fs::metadata(folder).ok()?, 0o007, problem, "700")
}

/// What the system said of a file, and what helps where that is a question of its owner: the files that a container is given
/// have theirs from outside.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error.to_string();
    }
    let user = geteuid().as_raw();
    format!("{error}: user {user} runs gogate, so make it theirs with `chown {user}`")
}

fn beyond(data: &fs::Metadata, mask: u32, problem: &str, right_mode: &str) -> Option<String> {
    let (mode, user) = (data.permissions().mode() & 0o777, geteuid());
    let remedy = if user.is_root() || data.uid() == user.as_raw() {
        format!("chmod {right_mode}")
    } else {
        format!("user {0} runs gogate, so make it theirs first with `chown {0}`", user.as_raw())
    };
    (mode & mask != 0).then(|| format!("{problem}: {remedy} (mode {mode:03o})"))
}

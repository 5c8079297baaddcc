//! Tests how `gogate token` edits a tokens file.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
};

use crate::harness::{gogate, guarded::new_token, run};

#[test]
fn a_new_token_keeps_the_link_the_mode_and_the_indentation_of_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let [file, link] = ["real.yaml", "tokens.yaml"].map(|name| directory.path().join(name));
    fs::write(&file, format!("tokens:\n- name: old\n  role: read\n  sha256: {}\n", "a".repeat(64))).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    symlink(&file, &link).unwrap();

    new_token(link.to_str().unwrap(), &["--name", "added", "--role", "read"]);

    assert!(link.is_symlink());
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    let (_, listed, _) = run(gogate().args(["token", "list", "--file"]).arg(&file));
    assert!(listed.contains("old") && listed.contains("added"), "{listed}");
}

//! Warns about keys and password hashes that the document names, and that a `files` route would serve.
//!
//! The check compares the paths as they are written, because the files are on the nodes.

use std::{
    collections::HashMap,
    os::unix::ffi::OsStrExt,
    path::{Component, Path, PathBuf},
};

use crate::{
    document::{Action, Document, FileSource, is_servable_path},
    problem::{FileKey, Problem},
};

/// The keys whose files must stay private. Certificates and public keys may be published on purpose.
const PRIVATE_FILE_KEYS: [&str; 4] = [".key_file", ".keys_file", ".secret_file", ".users_file"];

/// Returns a warning for each private file below the root of a route. `files` is called only if a route has a root.
pub(crate) fn find_served_credentials(
    document: &Document,
    files: impl FnOnce() -> Vec<FileKey>,
) -> Vec<Problem> {
    let mut routes_by_root = HashMap::new();
    for route in document.routes.iter().rev() {
        if let Action::Files(files) = &route.action
            && let FileSource::Root(root) = &files.source
        {
            routes_by_root.insert(without_current_directory(root), &route.name);
        }
    }
    if routes_by_root.is_empty() {
        return Vec::new();
    }
    let warning = |key: FileKey| {
        let file = without_current_directory(&key.file);
        let route = file.ancestors().skip(1).find_map(|directory| {
            let rest = file.strip_prefix(directory).ok()?;
            routes_by_root.get(directory).filter(|_| is_servable_path(rest.as_os_str().as_bytes()))
        })?;
        let problem = format!(
            "route `{route}` can serve this file to its clients, because its `root` contains the file"
        );
        Some(Problem::at(key.place, &key.path, problem, Some("move the file out of that directory".into())))
    };
    let is_private = |key: &FileKey| PRIVATE_FILE_KEYS.iter().any(|name| key.path.ends_with(name));
    files().into_iter().filter(is_private).filter_map(warning).collect()
}

fn without_current_directory(path: &Path) -> PathBuf {
    path.components().filter(|component| *component != Component::CurDir).collect()
}

#[cfg(test)]
mod tests {
    use crate::check::document_and_warnings;

    fn warnings(root: &str, key: &str, file: &str) -> Vec<String> {
        let text = format!(
            "listeners: {{ web: {{ address: '127.0.0.1:8080' }} }}
policies: {{ login: {{ jwt: {{ {key}: '{file}', algorithms: [{}], issuer: a, audience: b }} }} }}
routes: [{{ name: site, files: {{ root: '{root}' }}, policies: [login] }}]",
            if key == "secret_file" { "HS256" } else { "RS256" }
        );
        let (_, warnings) = document_and_warnings(&text).unwrap();
        warnings.into_iter().filter(|own| own.problem.contains("can serve")).map(|own| own.path).collect()
    }

    #[test]
    fn a_private_file_below_a_root_causes_a_warning() {
        for (root, file) in [("/srv/www/", "/srv/www/conf/secret"), (".", "secret"), ("www", "./www/secret")]
        {
            assert_eq!(warnings(root, "secret_file", file), ["policies.login.jwt.secret_file"], "{file}");
        }
    }

    #[test]
    fn public_hidden_and_outside_files_cause_no_warning() {
        for (root, key, file) in [
            ("/srv/www", "jwks_file", "/srv/www/jwks.json"),
            ("/srv/www", "secret_file", "/srv/www/.secret"),
            ("/srv/www", "secret_file", "/srv/www-keys/secret"),
            ("/srv/www", "secret_file", "/srv/www/../secret"),
            (".", "secret_file", "/etc/secret"),
        ] {
            assert_eq!(warnings(root, key, file), [""; 0], "{file}");
        }
    }
}

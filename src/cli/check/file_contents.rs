//! Reports the parts of a document's files that a node would skip, or that do not have the expected effect.

use gogate_config::{
    Problem, certificates::client_ca_warnings, document::parse_api_key_lines, password::htpasswd,
};
use gogate_telemetry::clock::wall_clock_s;

/// Maximum number of warnings about one file.
const WARNINGS_PER_FILE_MAX: usize = 5;

/// Files that cannot be read are skipped, because another check reports them.
pub(in crate::cli) fn warnings(text: &str) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for key in gogate_config::check::files(text) {
        let name = key
            .path
            .rsplit('.')
            .next()
            .filter(|name| ["users_file", "keys_file", "client_ca_file"].contains(name));
        let Some((name, content)) = name.and_then(|name| Some((name, gogate_config::read(&key.file).ok()?)))
        else {
            continue;
        };
        let mut problems = Vec::new();
        match name {
            "users_file" => _ = htpasswd(&content, |problem| problems.push(problem)),
            "keys_file" => problems.extend(parse_api_key_lines(&content).filter_map(Result::err)),
            _ => problems.extend(
                client_ca_warnings(&content, wall_clock_s()).into_iter().map(|own| (own.to_owned(), None)),
            ),
        }
        let at_key = |(problem, suggestion)| {
            Problem::at(key.place, &key.path, format!("{}: {problem}", key.file.display()), suggestion)
        };
        warnings.extend(problems.into_iter().take(WARNINGS_PER_FILE_MAX).map(at_key));
    }
    warnings
}

#[cfg(test)]
mod tests {
    #[test]
    fn skipped_lines_and_revocation_lists_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in
            [("users", "ada:$6$salt$hash\n"), ("keys", "acme\n"), ("ca", "-----BEGIN X509 CRL-----\n")]
        {
            std::fs::write(directory.path().join(name), content).unwrap();
        }
        let directory = directory.path().display();
        let warnings = super::warnings(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:443', tls: {{ acme: {{ directory: internal }}, client_ca_file: {directory}/ca }} }} }}
policies: {{ a: {{ basic_auth: {{ users_file: {directory}/users }} }}, b: {{ api_key: {{ keys_file: {directory}/keys }} }} }}"
        ));
        let mut paths: Vec<_> = warnings.iter().map(|warning| warning.path.as_str()).collect();
        paths.sort_unstable();
        assert_eq!(
            paths,
            [
                "listeners.web.tls.client_ca_file",
                "policies.a.basic_auth.users_file",
                "policies.b.api_key.keys_file"
            ]
        );
    }
}

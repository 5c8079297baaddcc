//! `gogate import FORMAT FILE...` reads another proxy's configuration, with its included files, and prints a
//! gateway document.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use gogate_import::{Format, Source, translate};

use super::{CliError, document_file, output};

/// The maximum number of files that one glob pattern expands to.
const GLOB_MATCHES_MAX: usize = 1000;

#[derive(Args)]
pub(super) struct Import {
    /// The format of the configuration files
    #[arg(value_enum)]
    format: Format,
    /// The files to combine into one document; `-` reads standard input
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

impl Import {
    pub(super) fn run(&self, output_format: super::Format) -> Result<(), CliError> {
        let source = |file: &PathBuf| {
            let name = file.display().to_string();
            let text = gogate_config::read_argument(file)
                .map_err(|problem| CliError::Failed(problem.in_file(&name)))?;
            // Report an unreadable `.env` here, because the translation would silently use default values.
            if matches!(self.format, Format::Caddy | Format::Compose) && file.with_file_name(".env").is_file()
            {
                read_included_files(&name, ".env").map_err(CliError::Failed)?;
            }
            Ok(Source { name, text })
        };
        let sources = self.files.iter().map(source).collect::<Result<Vec<Source>, CliError>>()?;
        let document = translate(self.format, &sources, &read_included_files).map_err(CliError::Failed)?;
        document_file::print_as(output_format, &document)?;
        if output_format == super::Format::Json {
            // JSON has no comments, but the comments name the settings that were not translated.
            let comments = document.lines().map(str::trim_start).filter(|line| line.starts_with('#'));
            comments.for_each(|comment| eprintln!("{}", output::printable(comment)));
        }
        if let Err(problems) = gogate_config::check::document(&document) {
            // The exit code stays 0, because an imported document may need manual completion.
            let problems = problems.iter().map(|problem| problem.in_file("the document"));
            eprintln!("To be completed:\n{}", problems.collect::<Vec<_>>().join("\n"));
        }
        Ok(())
    }
}

/// Reads the files that `pattern` includes from the file `from`. The directory of `from` and its parent are
/// searched first, even for paths such as `/etc/nginx/…`, so that importing a copy does not read this
/// machine's live configuration.
fn read_included_files(from: &str, pattern: &str) -> Result<Vec<Source>, String> {
    if pattern.contains('[') {
        return Err("patterns with `[` are not read: use `*`".to_owned());
    }
    let directory = Path::new(from).parent().unwrap_or(Path::new("."));
    let own = ["/etc/nginx/", "/etc/traefik/", "/etc/caddy/"];
    let relative = own.iter().find_map(|own| pattern.strip_prefix(own)).unwrap_or(pattern);
    // Search the including file's directory, then its parent, and finally the path as written, which may be
    // absolute.
    let candidates = [directory.join(relative), directory.join("..").join(relative), directory.join(pattern)];
    let is_pattern = |path: &Path| path.to_string_lossy().contains(['*', '?']);
    for candidate in candidates {
        let paths = expand_glob(&candidate);
        if paths.is_empty() {
            let known = candidate.ancestors().find(|path| !is_pattern(path));
            if is_pattern(&candidate) && known.is_some_and(Path::is_dir) {
                return Ok(Vec::new());
            }
            continue;
        }
        let source = |path: &PathBuf| {
            let name = path.display().to_string();
            let text = gogate_config::read(path).map_err(|problem| problem.in_file(&name))?;
            Ok(Source { name, text })
        };
        return paths.iter().map(source).collect();
    }
    Err("no such file".to_owned())
}

/// Returns the files that match a glob pattern, sorted by path.
fn expand_glob(pattern: &Path) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for component in pattern.components() {
        let text = component.as_os_str().to_string_lossy();
        if !text.contains(['*', '?']) {
            paths.iter_mut().for_each(|path| path.push(component));
            continue;
        }
        let mut next = Vec::new();
        for directory in &paths {
            let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
            for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(GLOB_MATCHES_MAX) {
                let name = entry.file_name();
                let is_hidden = name.as_encoded_bytes().starts_with(b".");
                if !is_hidden && glob_matches(text.as_bytes(), name.as_encoded_bytes()) {
                    next.push(directory.join(name));
                }
            }
        }
        next.sort();
        next.truncate(GLOB_MATCHES_MAX);
        paths = next;
    }
    paths.retain(|path| path.is_file());
    paths
}

/// Returns whether a file name matches a glob pattern with `*` and `?`.
fn glob_matches(pattern: &[u8], name: &[u8]) -> bool {
    let (mut p, mut n) = (0, 0);
    let mut star = None;
    while n < name.len() {
        match pattern.get(p) {
            Some(b'*') => {
                star = Some((p, n));
                p += 1;
            }
            Some(byte) if *byte == b'?' || *byte == name[n] => {
                p += 1;
                n += 1;
            }
            _ => {
                let Some((at, taken)) = star else { return false };
                star = Some((at, taken + 1));
                p = at + 1;
                n = taken + 1;
            }
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_resolve_inside_a_copied_directory_and_fail_if_it_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join("copy");
        for name in ["empty", "sites", "deep"] {
            fs::create_dir_all(copy.join(name)).unwrap();
        }
        fs::write(copy.join("sites/a.conf"), "a;").unwrap();
        let names = |directory: &Path, pattern: &str| -> Result<Vec<String>, String> {
            let files = read_included_files(&directory.join("nginx.conf").to_string_lossy(), pattern)?;
            Ok(files.into_iter().map(|file| file.name.rsplit('/').next().unwrap().to_owned()).collect())
        };
        let missing = Err("no such file".to_owned());
        assert_eq!(names(&copy, "/etc/nginx/sites/*"), Ok(vec!["a.conf".to_owned()]));
        assert_eq!(names(&copy.join("deep"), "sites/*.conf"), Ok(vec!["a.conf".to_owned()]));
        assert_eq!(names(&copy, "empty/*"), Ok(Vec::new()));
        assert_eq!(names(&copy, "none/*"), missing);
        assert!(names(&copy, "sites/[a-z].conf").is_err());
        assert_eq!(names(&copy, &directory.path().join("none/*.conf").to_string_lossy()), missing);
    }

    #[test]
    fn glob_patterns_match_file_names() {
        for (pattern, name, expected) in [
            ("*.conf", "a.conf", true),
            ("*.conf", "a.conf.old", false),
            ("?b*", "abc", true),
            ("*", "", true),
            ("a", "", false),
        ] {
            assert_eq!(glob_matches(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
    }
}

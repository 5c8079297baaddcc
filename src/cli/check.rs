//! `gogate check FILE`: validates a node file, gateway document or tokens file.
//!
//! Prints every problem found, or a one-line summary if the file is valid.

mod certificates;
pub(super) mod file_contents;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use gogate_config::{
    Kind, Problem,
    document::Document,
    named_file,
    named_parts::{Rights, refuse_empty, replace_part, truncation},
    permissions,
    problem::FileKey,
};
use gogate_proxy::find_auth_bypasses;
use serde_json::json;

use super::{
    CliError, Format,
    document_file::{self, DocumentReader, VariableOptions, parse_part_name},
    output::report,
};

/// The one-line summary of a valid file, and its warnings.
type CheckReport = (String, Vec<Problem>);

#[derive(Args)]
pub(super) struct Check {
    /// File to validate; `-` reads standard input
    file: PathBuf,
    /// Validate the file as this part of a document, so that it may use the entries of other parts
    #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
    part: Option<String>,
    /// Validate it together with the rest of the document, such as the output of `gogate config get`; can be repeated
    #[arg(long, value_name = "FILE")]
    with: Vec<PathBuf>,
    #[command(flatten)]
    variables: VariableOptions,
}

impl Check {
    pub(super) fn run(self, output: Format) -> Result<ExitCode, CliError> {
        let mut reader = self.variables.load()?;
        let rest = self.rest_of_document(&mut reader)?;
        let part = self.part.as_deref().or(rest.as_ref().map(|_| "checked"));
        let text = reader.read(&self.file).inspect(|_| reader.warn_about_unused_variables());
        let checked = text.and_then(|text| match part {
            Some(part) => check_part(&text, part, rest.as_deref()),
            None => check_file(&self.file, &text),
        });
        if output != Format::Table {
            return print_structured_report(&self.file, checked, output);
        }
        print_report(&self.file, checked, &mut io::stdout())
            .map_err(|error| CliError::Failed(format!("cannot write the output: {error}")))
    }

    /// Combines the files of `--with`. Each file after the first is a part of its own.
    fn rest_of_document(&self, reader: &mut DocumentReader) -> Result<Option<String>, CliError> {
        let mut rest: Option<String> = None;
        for (number, file) in (1..).zip(&self.with) {
            let combined = reader.read(file).and_then(|text| {
                let text = gogate_config::with_stand_ins(&text);
                let Some(rest) = rest.take() else {
                    return gogate_config::check::lone_part(&text).map(|_| text);
                };
                let merged = replace_part(&rest, &format!("with-{number}"), &text, &Rights::All)?;
                Ok(merged.map_or(rest, |(whole, _)| whole))
            });
            rest = Some(combined.map_err(|problems| document_file::failure(file, &problems))?);
        }
        Ok(rest)
    }
}

/// Validates a part with the `rest` of its document, or else assumes that the rest declares what the part lacks.
fn check_part(text: &str, part: &str, rest: Option<&str>) -> Result<CheckReport, Vec<Problem>> {
    let mut warnings = match rest {
        Some(rest) => {
            refuse_empty(text).map_err(|problem| vec![problem])?;
            let merged = replace_part(rest, part, text, &Rights::All)?;
            let mut warnings = gogate_config::check::own_warnings(text);
            warnings.extend(merged.iter().flat_map(|(_, document)| find_auth_bypasses(document)));
            warnings
        }
        None => {
            gogate_config::named_parts::check_ownership(part, text)?;
            gogate_config::check::lone_part(text)?
        }
    };
    warnings.extend(truncation(text).into_iter().chain(unreadable_file_warnings(text)));
    Ok(("a valid part of a gateway document".to_owned(), warnings))
}

/// Checks the file and prints to `output`; the exit code is 0 when it is valid and 1 when not.
///
/// # Errors
/// When `output` cannot be written.
pub fn run(file: &Path, output: &mut impl Write) -> io::Result<ExitCode> {
    let checked = DocumentReader::default().read(file).and_then(|text| check_file(file, &text));
    print_report(file, checked, output)
}

fn print_report(
    file: &Path,
    checked: Result<CheckReport, Vec<Problem>>,
    output: &mut impl Write,
) -> io::Result<ExitCode> {
    let name = file.display().to_string();
    match checked {
        Ok((what, warnings)) => {
            for warning in &warnings {
                writeln!(output, "{}: warning: {}", warning.place_in(&name), warning.message())?;
            }
            let count = match warnings.len() {
                0 => String::new(),
                count => format!("; {}", pluralize(count, "warning")),
            };
            writeln!(output, "{name}: {what}{count}")?;
            Ok(ExitCode::SUCCESS)
        }
        Err(problems) => {
            for problem in &problems {
                writeln!(output, "{}", problem.in_file(&name))?;
            }
            writeln!(output, "{name}: {}", pluralize(problems.len(), "problem"))?;
            Ok(ExitCode::FAILURE)
        }
    }
}

fn print_structured_report(
    file: &Path,
    checked: Result<CheckReport, Vec<Problem>>,
    output: Format,
) -> Result<ExitCode, CliError> {
    let is_valid = checked.is_ok();
    let (summary, problems, warnings) = match checked {
        Ok((summary, warnings)) => (summary, Vec::new(), warnings),
        Err(problems) => (pluralize(problems.len(), "problem"), problems, Vec::new()),
    };
    let value = json!({
        "file": file.display().to_string(),
        "valid": is_valid,
        "summary": summary,
        "problems": problems,
        "warnings": warnings,
    });
    report(output, &value, "")?;
    Ok(if is_valid { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn check_file(file: &Path, text: &str) -> Result<CheckReport, Vec<Problem>> {
    match gogate_config::kind(text) {
        Kind::Document => {
            let (document, mut warnings) = gogate_config::check::document_and_warnings(text)?;
            let (problems, more) = certificates::validate(&document);
            let more = find_auth_bypasses(&document).into_iter().chain(more).collect();
            warnings.extend(gogate_config::check::with_written_paths(text, more));
            warnings.extend(gogate_config::check::unused_entries(text, &document));
            warnings.extend(truncation(text));
            warnings.extend(document_file::short_secret_file_warnings(&document));
            warnings.extend(unreadable_file_warnings(text));
            warnings.extend(file_contents::warnings(text));
            if problems.is_empty() { Ok((summarize_document(&document), warnings)) } else { Err(problems) }
        }
        Kind::NodeFile => {
            gogate_config::node_file::check(text).map(|warnings| ("a valid node file".to_owned(), warnings))
        }
        Kind::Tokens => gogate_config::tokens::parse(text).map(|tokens| {
            let open = permissions::open_file(file);
            let empty = tokens.is_empty().then(|| "there is no token in it, so none is accepted".to_owned());
            let warnings = open.into_iter().chain(empty).map(|problem| Problem::general(problem, None));
            let what = format!("a valid tokens file: {}", pluralize(tokens.len(), "token"));
            (what, warnings.collect())
        }),
    }
}

/// Reports referenced files that cannot be read. These are only warnings, because documents are also checked
/// on machines that run no node.
fn unreadable_file_warnings(text: &str) -> impl Iterator<Item = Problem> {
    // Skip certificate files, which `certificates::validate` checks, and DNS commands, which may be found via
    // `PATH`.
    let is_skipped = |key: &FileKey| {
        key.path.starts_with("certificates.") && !key.path.contains(".acme.")
            || key.path.ends_with(".dns.command")
    };
    gogate_config::check::files(text).into_iter().filter(move |key| !is_skipped(key)).filter_map(|key| {
        let error = named_file::read(&key.file, gogate_config::TEXT_BYTES_MAX as u64).err()?;
        let advice =
            (error.kind() == io::ErrorKind::NotFound).then(|| "every node needs its own copy".into());
        Some(Problem::at(key.place, &key.path, format!("{}: {error}", key.file.display()), advice))
    })
}

fn summarize_document(document: &Document) -> String {
    format!(
        "a valid gateway document: {}, {}, {}{}",
        pluralize(document.listeners.len(), "listener"),
        pluralize(document.services.len(), "service"),
        pluralize(document.routes.len(), "route"),
        describe_listener_policies(document)
    )
}

/// Describes each listener's policies and the routes that opt out of them.
fn describe_listener_policies(document: &Document) -> String {
    let mut text = String::new();
    for (name, listener) in &document.listeners {
        for policy in &listener.policies {
            let routes =
                document.routes.iter().filter(|route| route.is_on(name) && route.without.contains(policy));
            let routes: Vec<&str> = routes.map(|route| route.name.as_str()).collect();
            let but = if routes.is_empty() { String::new() } else { format!(" but {}", routes.join(", ")) };
            text.push_str(&format!("; {policy} on all routes of {name}{but}"));
        }
    }
    text
}

fn pluralize(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::fs::PermissionsExt,
    };

    use gogate_config::check::EXAMPLE;

    use super::*;

    /// Runs `gogate check` on a file with this content, and asserts the output and the exit status.
    fn assert_check_output(content: &[u8], expected: &str, valid: bool) {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("f.yaml");
        fs::write(&file, content).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        let mut output = Vec::new();
        let code = run(&file, &mut output).unwrap();
        let output = String::from_utf8(output).unwrap();
        assert_eq!(output.replace(&file.display().to_string(), "f.yaml"), expected);
        assert_eq!(code == ExitCode::SUCCESS, valid);
    }

    #[test]
    fn a_valid_document_is_summarized() {
        let expected = "f.yaml: a valid gateway document: 1 listener, 1 service, 1 route\n";
        assert_check_output(EXAMPLE.as_bytes(), expected, true);
    }

    #[test]
    fn the_summary_lists_listener_policies_and_exempt_routes() {
        assert_check_output(
            b"listeners: { web: { address: '0.0.0.0:80', policies: [office] } }
policies: { office: { ip_allow: [10.0.0.0/8] } }
routes: [{ name: a, respond: {} }, { name: health, match: { path: /health }, respond: {}, without: [office] }]",
            "f.yaml: a valid gateway document: 1 listener, 0 services, 2 routes; office on all routes of web but health\n",
            true,
        );
    }

    #[test]
    fn a_node_file_is_recognized_by_its_keys() {
        assert_check_output(b"node: { name: n1 }\n", "f.yaml: a valid node file\n", true);
        assert_check_output(
            b"node: { nam: n1 }\nlog: { format: xml }\n",
            "f.yaml:1: node.nam: unknown key `nam` (did you mean `name`?)\n\
             f.yaml:2: log.format: expected `text` or `json`, found `xml`\n\
             f.yaml: 2 problems\n",
            false,
        );
    }

    #[test]
    fn valid_files_are_reported_with_their_warnings() {
        assert_check_output(
            b"policies:\n  login:\n    jwt: { algorithms: [HS512], secret: hunter2 }\n",
            "f.yaml:3: warning: policies.login.jwt.secret: 7 bytes are fewer than the 64 that HS512 requires (`openssl rand -hex 32` makes one that is long enough)\n\
             f.yaml: a valid gateway document: 1 listener, 0 services, 0 routes; 1 warning\n",
            true,
        );
        assert_check_output(
            b"admin: { listen: '0.0.0.0:7070', tokens_file: /nowhere }\npeer: { listen: '0.0.0.0:7170' }\n",
            "f.yaml:2: warning: peer.listen: 0.0.0.0:7170 is not loopback, and `peer.secret_file` is missing (add peer.secret_file (a file with the same secret on all nodes) or peer.tls, or pass --insecure)\n\
             f.yaml: warning: admin.tls: missing: admin.listen is not loopback, so tokens are sent unencrypted (add admin.tls with cert and key)\n\
             f.yaml: a valid node file; 2 warnings\n",
            true,
        );
        let tokens = b"tokens: [{ name: a, role: read, certificate: a }]\n";
        let expected = "f.yaml: warning: other users can read or write this file: chmod 600 (mode 644)\n\
                    f.yaml: a valid tokens file: 1 token; 1 warning\n";
        assert_check_output(tokens, expected, true);
    }

    #[test]
    fn each_missing_referenced_file_causes_a_warning() {
        assert_check_output(
            b"policies:
  login: { basic_auth: { users_file: /nowhere/users } }
  pages: { error_pages: { '503': { file: /nowhere/sorry.html } } }
  present: { jwt: { algorithms: [HS256], secret_file: Cargo.toml } }
",
            "f.yaml:2: warning: policies.login.basic_auth.users_file: /nowhere/users: No such file or directory (os error 2) (every node needs its own copy)\n\
             f.yaml:3: warning: policies.pages.error_pages.503.file: /nowhere/sorry.html: No such file or directory (os error 2) (every node needs its own copy)\n\
             f.yaml: a valid gateway document: 1 listener, 0 services, 0 routes; 2 warnings\n",
            true,
        );
    }

    #[test]
    fn a_referenced_file_in_utf_16_causes_a_warning() {
        let keys = tempfile::NamedTempFile::new().unwrap();
        fs::write(&keys, b"\xff\xfea\0:\0b\0").unwrap();
        let document =
            format!("policies:\n  keys: {{ api_key: {{ keys_file: {} }} }}\n", keys.path().display());
        let warnings: Vec<_> = unreadable_file_warnings(&document).collect();
        assert!(warnings.len() == 1 && warnings[0].problem.contains("UTF-16"), "{warnings:?}");
    }

    #[test]
    fn every_problem_is_listed_by_line_and_counted() {
        assert_check_output(
            b"services:\n  api: { endpoints: [{ address: x }] }\nroutes:\n  - name: r\n    service: apj\n",
            "f.yaml:2: services.api.endpoints[0].address: `x` has no port (add a port: \"x:8080\")\n\
             f.yaml:5: routes[0].service: there is no service `apj` (did you mean `api`?)\n\
             f.yaml: 2 problems\n",
            false,
        );
    }

    #[test]
    fn a_file_that_is_not_utf_8_is_refused_with_its_line() {
        let expected = "f.yaml:2: this is not UTF-8 (save the file as UTF-8)\nf.yaml: 1 problem\n";
        assert_check_output(b"services: {} #\n\xff\n", expected, false);
    }
}

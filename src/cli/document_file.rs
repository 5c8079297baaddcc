//! Reads a gateway document for `check`, `config apply` and `config diff`, and fills in its variables.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use clap::Args;
use gogate_config::{
    Problem,
    document::{Document, JwtKeys, PolicyKind},
    jose, named_file,
    variables::{self, Variables},
};

use super::{CliError, Format, output::print};

/// The options that supply values for `${var:NAME}`.
#[derive(Args, Default)]
pub(super) struct VariableOptions {
    /// Value for `${var:NAME}` in the file; overrides --vars; can be repeated
    #[arg(long = "var", value_name = "NAME=VALUE", value_parser = variables::parse_assignment)]
    assignments: Vec<(String, String)>,
    /// File with NAME=VALUE lines, or a YAML or JSON mapping; can be repeated, and later files win
    #[arg(long = "vars", value_name = "FILE")]
    variable_files: Vec<PathBuf>,
}

/// Reads the documents of one command, and tracks which variables they use.
#[derive(Default)]
pub(super) struct DocumentReader {
    values: Variables,
    /// The names that were passed with `--var`.
    assigned_names: BTreeSet<String>,
    used_names: BTreeSet<String>,
}

impl VariableOptions {
    pub(super) fn load(&self) -> Result<DocumentReader, CliError> {
        let mut values = Variables::new();
        for file in &self.variable_files {
            let read = gogate_config::read(file).and_then(|text| variables::parse_file(&text));
            values.extend(read.map_err(|problem| failure(file, &[problem]))?);
        }
        values.extend(self.assignments.iter().cloned());
        let mut reader = DocumentReader { values, ..DocumentReader::default() };
        reader.assigned_names.extend(self.assignments.iter().map(|(name, _)| name.clone()));
        Ok(reader)
    }
}

impl DocumentReader {
    /// Reads `file`, or standard input for `-`, and fills in its variables.
    pub(super) fn read(&mut self, file: &Path) -> Result<String, Vec<Problem>> {
        let text = gogate_config::read_argument(file).map_err(|problem| vec![problem])?;
        Ok(variables::substitute_and_record(&text, &self.values, &mut self.used_names)?.into_owned())
    }

    /// Warns about each `--var` that no document has used, because a misspelt name would silently select the default.
    /// The variables of `--vars` get no warning, because one file often serves several documents.
    pub(super) fn warn_about_unused_variables(&self) {
        for name in self.assigned_names.difference(&self.used_names) {
            eprintln!("warning: --var {name} has no effect: the document does not use ${{var:{name}}}");
        }
    }
}

/// Prints a gateway document as it is written, or converted to JSON.
pub(super) fn print_as(output: Format, document: &str) -> Result<(), CliError> {
    if output != Format::Json {
        return print(document);
    }
    // Merging an empty patch converts the YAML to JSON.
    let json = gogate_config::merge(document, &serde_json::json!({}));
    print(&json.map_err(|problem| CliError::Failed(problem.message()))?)
}

pub(super) fn failure(file: &Path, problems: &[Problem]) -> CliError {
    let name = file.display().to_string();
    CliError::Failed(problems.iter().map(|problem| problem.in_file(&name)).collect::<Vec<_>>().join("\n"))
}

/// Warns about each `jwt.secret_file` that exists on this machine and is too short.
pub(super) fn short_secret_file_warnings(document: &Document) -> Vec<Problem> {
    let kinds =
        document.policies.iter().flat_map(|(name, policy)| policy.kinds.iter().map(move |kind| (name, kind)));
    kinds
        .filter_map(|(name, kind)| {
            let PolicyKind::Jwt(jwt) = kind else { return None };
            let JwtKeys::SecretFile(file) = &jwt.keys else { return None };
            let (secret, _) = named_file::read(file, gogate_config::TEXT_BYTES_MAX as u64).ok()?;
            let (problem, suggestion) =
                jose::check_secret_length(secret.trim_end(), &jwt.algorithms).err()?;
            Some(Problem {
                path: format!("policies.{name}.jwt.secret_file"),
                ..Problem::general(problem, suggestion)
            })
        })
        .collect()
}

pub(super) fn parse_part_name(name: &str) -> Result<String, &'static str> {
    gogate_config::check_name(name).map(|()| name.to_owned())
}

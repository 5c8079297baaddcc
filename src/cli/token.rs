//! `gogate token`: generates admin API tokens and their entries for `admin.tokens_file`. Works offline.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use clap::Subcommand;
use serde_json::json;

use super::{
    CliError, Format,
    output::{Table, print, replace, show},
};
use crate::config::{
    check_name, sha256_hex,
    tokens::{self, ServicePattern},
};

/// Prefix that lets users and secret scanners recognize a gogate token.
const TOKEN_PREFIX: &str = "ggt_";

#[derive(Subcommand)]
pub(super) enum Token {
    /// Create a token: it is printed once, only its hash is stored
    New {
        /// Name of the token's owner, shown in the audit log and the document history
        #[arg(long)]
        name: String,
        /// Role of the token; each role includes the permissions of those listed before it
        #[arg(long, value_parser = ["read", "register", "write", "admin"])]
        role: String,
        /// Service that the token may register instances of (with --role register) or declare (with --part);
        /// accepts `web-*` and `*`; can be repeated
        #[arg(long = "service", value_name = "NAME")]
        services: Vec<String>,
        /// Restrict the token to changing this part of the document; requires --role write
        #[arg(long, value_name = "NAME")]
        part: Option<String>,
        /// Host that the part's routes may match, such as `*.shop.example.com`; requires --part; can be
        /// repeated
        #[arg(long = "host", value_name = "HOST", requires = "part")]
        hosts: Vec<String>,
        /// Host that the part's services may use as an endpoint, such as `*.shop.internal`; requires --part;
        /// can be repeated
        #[arg(long = "endpoint", value_name = "HOST", requires = "part")]
        endpoints: Vec<String>,
        /// Add the entry to this tokens file, and print only the token
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

impl Token {
    pub(super) fn run(self, output: Format) -> Result<(), CliError> {
        let Self::New { name, role, services, part, hosts, endpoints, file } = self;
        check_name(&name).map_err(|rule| CliError::Usage(format!("--name: {rule}")))?;
        if part.is_none() && (role == "register") == services.is_empty() {
            let wrong =
                "--role register requires at least one --service ('*' for all); other roles take none";
            return Err(CliError::Usage(wrong.into()));
        }
        if let Some(wrong) = services.iter().find(|text| ServicePattern::new(text).is_none()) {
            return Err(CliError::Usage(format!("--service {wrong}: `*` is only allowed at the end")));
        }
        let token = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
        let sha256 = sha256_hex(&token);
        let mut entry = format!("- {{ name: {name}, sha256: \"{sha256}\", role: {role}");
        let lists = [("services", services), ("hosts", hosts), ("endpoints", endpoints)];
        let lists =
            lists.into_iter().filter(|(_, list)| !list.is_empty()).map(|(key, list)| (key, json!(list)));
        let limits: Vec<_> = part.iter().map(|part| ("part", json!(part))).chain(lists).collect();
        for (key, value) in &limits {
            entry.push_str(&format!(", {key}: {value}"));
        }
        entry.push_str(" }");
        if part.is_some()
            && let Err(problems) = tokens::parse(&format!("tokens:\n  {entry}"))
        {
            return Err(CliError::Usage(
                problems.first().map(|first| first.problem.clone()).unwrap_or_default(),
            ));
        }
        if let Some(file) = file {
            append_entry(&file, &entry)?;
            return print(&format!("{token}\n"));
        }
        if output != Format::Table {
            let mut fields = json!({ "name": name, "sha256": sha256, "role": role });
            for (key, value) in limits {
                fields[key] = value;
            }
            return show(output, &json!({ "token": token, "entry": fields }), || Table::new(&[]));
        }
        print(&format!(
            "{token}\n\nIt is not shown again. Clients send it, for example as GOGATE_TOKEN.\nAdd this entry to the file in `admin.tokens_file`, below `tokens:`\n  {entry}\n"
        ))
    }
}

/// Appends an entry to a tokens file, unless the result would be invalid.
fn append_entry(file: &Path, entry: &str) -> Result<(), CliError> {
    let failed = |problem: String| CliError::Failed(format!("{}: {problem}", file.display()));
    let mut text = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => "tokens:\n".to_owned(),
        Err(error) => return Err(failed(error.to_string())),
    };
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text.push_str(&format!("  {entry}\n"));
    if let Err(problems) = tokens::parse(&text) {
        let first = problems.first().map(ToString::to_string).unwrap_or_default();
        return Err(failed(format!(
            "nothing was written, because the new entry would make it invalid: {first}"
        )));
    }
    replace(file, text.as_bytes()).map_err(|error| failed(error.to_string()))
}

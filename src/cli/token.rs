//! `gogate token`: creates, lists and revokes the admin API tokens in `admin.tokens_file`. Works offline.

use std::{
    fs::File,
    io::{ErrorKind, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use clap::{Args, Subcommand};
use gogate_config::{
    check_name, sha256_hex,
    tokens::{self, Credential, Proof, ServicePattern},
};
use gogate_control::atomic_file::{self, StagedFile};
use serde_json::{Value, json};

use super::{
    CliError, Environment, Format,
    document_file::failure,
    output::{Table, cell, not_found, report, show, text_or_dash},
};

/// Prefix that lets users and secret scanners recognize a gogate token.
const TOKEN_PREFIX: &str = "ggt_";

#[derive(Subcommand)]
pub(super) enum Token {
    /// Create a token: it is printed once, only its hash is stored
    #[command(visible_alias = "create")]
    New(NewToken),
    /// List the entries of a tokens file
    List(TokensFile),
    /// Show the entries with this name in a tokens file
    Get {
        /// Name of the token's owner
        name: String,
        #[command(flatten)]
        tokens: TokensFile,
    },
    /// Remove the tokens with this name from a tokens file
    #[command(visible_alias = "delete")]
    Revoke {
        /// Name of the token's owner
        name: String,
        #[command(flatten)]
        tokens: TokensFile,
    },
}

#[derive(Args)]
pub(super) struct TokensFile {
    /// The tokens file [env: GOGATE_ADMIN_TOKENS_FILE] [default: tokens.yaml]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct NewToken {
    /// Name of the token's owner, shown in the audit log and the document history
    #[arg(long)]
    name: String,
    /// Role of the token; from read to admin, each includes those before it; consumers may only manage consumers
    #[arg(long, value_parser = ["read", "register", "write", "admin", "consumers"])]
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
}

impl Token {
    pub(super) fn run(self, output: Format, environment: &Environment) -> Result<(), CliError> {
        match self {
            Self::New(new) => new.run(output),
            Self::List(tokens) => list(&tokens.path(environment), output),
            Self::Get { name, tokens } => get(&tokens.path(environment), &name, output),
            Self::Revoke { name, tokens } => revoke(&tokens.path(environment), &name, output),
        }
    }
}

impl TokensFile {
    fn path(self, environment: &Environment) -> PathBuf {
        let variable = environment.get("GOGATE_ADMIN_TOKENS_FILE").filter(|path| !path.is_empty());
        self.file.unwrap_or_else(|| variable.map_or("tokens.yaml", String::as_str).into())
    }
}

fn read_tokens(file: &Path) -> Result<(String, Vec<Credential>), CliError> {
    let text = gogate_config::read(file).map_err(|problem| {
        CliError::Failed(format!(
            "{}: {problem}; name the nodes' `admin.tokens_file` with --file",
            file.display()
        ))
    })?;
    let credentials = tokens::parse(&text).map_err(|problems| failure(file, &problems))?;
    Ok((text, credentials))
}

/// Describes the entries of a tokens file, without their hashes.
fn describe_entries(file: &Path) -> Result<Vec<Value>, CliError> {
    let describe = |credential: Credential| {
        let Credential { name, role, proof, services, part, .. } = credential;
        let kind = if matches!(proof, Proof::Token(_)) { "token" } else { "certificate" };
        let services: Vec<_> =
            part.as_ref().map_or(&services, |part| &part.services).iter().map(ToString::to_string).collect();
        let part = part.map(|part| part.name);
        json!({ "name": name, "role": role.word(), "kind": kind, "part": part, "services": services })
    };
    Ok(read_tokens(file)?.1.into_iter().map(describe).collect())
}

fn list(file: &Path, output: Format) -> Result<(), CliError> {
    let entries = describe_entries(file)?;
    show(output, &json!(entries), || table(&entries))
}

/// Prints a list, because an owner has several tokens while one replaces another.
fn get(file: &Path, name: &str, output: Format) -> Result<(), CliError> {
    let mut entries = describe_entries(file)?;
    entries.retain(|entry| entry["name"] == name);
    if entries.is_empty() {
        return Err(not_found("token", name, "token list"));
    }
    show(output, &json!(entries), || table(&entries))
}

fn table(entries: &[Value]) -> Table {
    let mut table = Table::new(&["NAME", "ROLE", "KIND", "PART", "SERVICES"]);
    for entry in entries {
        table.row(["name", "role", "kind", "part", "services"].map(|key| text_or_dash(&cell(&entry[key]))));
    }
    table
}

fn revoke(file: &Path, name: &str, output: Format) -> Result<(), CliError> {
    let failed =
        |problem: String| CliError::Failed(format!("{}: {problem}; nothing was changed", file.display()));
    let _lock = lock_directory_of(file);
    let (text, credentials) = read_tokens(file)?;
    if credentials.iter().all(|credential| credential.name != name) {
        return Err(failed(format!("there is no token `{name}`: see `gogate token list`")));
    }
    let text = gogate_config::remove_token(&text, name).map_err(|problem| failure(file, &[problem]))?;
    replace_tokens_file(file, &text).map_err(|error| failed(error.to_string()))?;
    if credentials.len() == 1 {
        eprintln!("warning: no token is left; `gogate token new --file {}` adds one", file.display());
    }
    let text =
        format!("revoked {name}: copy {} to every node; each reloads it within seconds\n", file.display());
    report(output, &json!({ "name": name, "deleted": true }), &text)
}

/// Waits until no other command edits the tokens file, because that command would undo this one's change. The lock is on the
/// directory, because each edit replaces the file. Returns `None` if the file system has no locks.
fn lock_directory_of(file: &Path) -> Option<File> {
    let file = file.canonicalize().or_else(|_| std::path::absolute(file)).ok()?;
    File::open(file.parent()?).ok().filter(|directory| directory.lock().is_ok())
}

/// Replaces the file that `path` leads to, and keeps its owner and mode. A node that cannot read the new file would
/// keep accepting the revoked token.
fn replace_tokens_file(path: &Path, text: &str) -> std::io::Result<()> {
    let file = path.canonicalize()?;
    let old = file.metadata()?;
    let mut new = StagedFile::create(&file)?;
    new.write_all(text.as_bytes())?;
    fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.sync()?.commit()
}

impl NewToken {
    fn run(self, output: Format) -> Result<(), CliError> {
        let Self { name, role, services, part, hosts, endpoints, file } = self;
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
        let text = match file {
            Some(file) => {
                append_entry(&file, &entry)?;
                format!("{token}\n")
            }
            None => format!(
                "{token}\n\nIt is not shown again. Clients send it, for example as GOGATE_TOKEN.\nAdd this entry to the file in `admin.tokens_file`, below `tokens:`\n  {entry}\n"
            ),
        };
        let mut fields = json!({ "name": name, "sha256": sha256, "role": role });
        for (key, value) in limits {
            fields[key] = value;
        }
        report(output, &json!({ "token": token, "entry": fields }), &text)
    }
}

/// Appends an entry to a tokens file, unless the result would be invalid.
fn append_entry(file: &Path, entry: &str) -> Result<(), CliError> {
    let failed = |problem: String| CliError::Failed(format!("{}: {problem}", file.display()));
    let _lock = lock_directory_of(file);
    let mut text = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        Err(error) => return Err(failed(error.to_string())),
    };
    if tokens::parse(&text).is_ok_and(|credentials| credentials.is_empty()) {
        // Keep only the comments, because an entry can follow neither `tokens: []` nor an empty file.
        let comments = text.lines().filter(|line| line.trim_start().starts_with('#'));
        text = comments.chain(["tokens:"]).collect::<Vec<_>>().join("\n");
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    // Some programs write the list without indentation.
    let indentation = text.lines().find_map(|line| {
        line.split_once("- ").map(|(before, _)| before).filter(|before| before.trim().is_empty())
    });
    text = format!("{text}{}{entry}\n", indentation.unwrap_or("  "));
    if let Err(problems) = tokens::parse(&text) {
        let first = problems.first().map(ToString::to_string).unwrap_or_default();
        return Err(failed(format!(
            "nothing was written, because the new entry would make it invalid: {first}"
        )));
    }
    let written = if file.exists() {
        replace_tokens_file(file, &text)
    } else {
        atomic_file::replace(file, text.as_bytes())
    };
    written.map_err(|error| failed(error.to_string()))
}

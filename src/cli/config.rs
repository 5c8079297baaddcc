//! `gogate config`: read and change the gateway document.

pub(super) mod change;
mod change_options;
mod diff;
pub(super) mod document_entry;
mod impact;
mod previous_version;
mod requests;
pub(super) mod trial;

use std::{
    collections::BTreeMap,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use gogate_config::named_parts::{DEFAULT_PART, has_named_parts, truncation};
use gogate_proxy::find_auth_bypasses;
use serde_json::{Value, json};

use self::{
    change::RedactedDocument,
    change_options::{CallOptions, ChangeOptions},
    diff::Diff,
    requests::{apply_call, brief, get_document_call, newest_versions, patch_call},
    trial::{Confirm, TrialOptions},
};
use super::{
    CliError, Environment, Format,
    client::{self, Call, Client},
    connection::Access,
    document_file::{self, VariableOptions, parse_part_name},
    fetch::{self, Request, fetch, parse},
    output::{Table, or_dash, print, printable, report, show, text_or_dash},
};

/// Maximum number of attempts for a change that keeps conflicting with concurrent changes.
const CONFLICT_ATTEMPTS_MAX: u32 = 20;

/// Documents above this size get a server-side timeout of 30 s and a slightly longer client timeout.
const LARGE_DOCUMENT_BYTES: usize = 256 << 10;
const LARGE_DOCUMENT_TIMEOUT: Duration = Duration::from_secs(35);

#[derive(Subcommand)]
pub(super) enum Config {
    /// Print the document
    Get {
        /// Version to print [default: the current version]
        #[arg(long, value_name = "N")]
        version: Option<u64>,
        /// Print only this part of the document
        #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
        part: Option<String>,
        /// Include secrets; requires the role admin
        #[arg(long)]
        secrets: bool,
        /// Read the node's local, possibly stale state without contacting the leader
        #[arg(long)]
        stale: bool,
    },
    /// Apply a file as the current document, or as one part of it, on all nodes
    #[command(visible_alias = "create")]
    Apply {
        /// YAML or JSON; `-` reads the standard input
        file: PathBuf,
        /// Has no effect, and lets `apply -f FILE` work as in kubectl
        #[arg(short = 'f', long = "file", hide = true)]
        names_file: bool,
        /// Validate the document on every node without applying it
        #[arg(long)]
        dry_run: bool,
        /// Apply only if the current version is N
        #[arg(long, value_name = "N")]
        if_version: Option<u64>,
        /// Replace only this part [default: the part `default`, or the whole document if entries in the file
        /// specify parts]
        #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
        part: Option<String>,
        #[command(flatten)]
        options: FileOptions,
    },
    /// Add, replace or remove some entries of one part, without sending the whole part
    Patch {
        /// YAML or JSON with the keys `set`, `remove` and `before`; `-` reads the standard input
        file: PathBuf,
        /// The part to change
        #[arg(long, value_name = "NAME", value_parser = parse_part_name, default_value = DEFAULT_PART)]
        part: String,
        /// Validate the result on every node without applying it
        #[arg(long)]
        dry_run: bool,
        /// Apply only if the part is unchanged since version N
        #[arg(long, value_name = "N")]
        if_version: Option<u64>,
        #[command(flatten)]
        change: ChangeOptions,
    },
    /// Keep a version that was applied with --confirm-within or --watch
    Confirm(Confirm),
    /// Show the versions on trial, and recent decisions about versions and canaries
    Trials,
    /// List the parts of the document
    #[command(visible_alias = "list")]
    Parts,
    /// Remove a part of the document, with all its entries
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the part to remove
        #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
        part: String,
        #[command(flatten)]
        change: CallOptions,
    },
    /// Show what differs in meaning between two versions or files
    Diff(Diff),
    /// Edit the current version in $VISUAL or $EDITOR, and apply it unless another version was applied meanwhile
    Edit,
    /// Print the document's JSON Schema, for editors; works offline
    Schema,
    /// List the stored versions
    Log {
        /// List only the versions that changed this part
        #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
        part: Option<String>,
        /// Read the node's local, possibly stale state without contacting the leader
        #[arg(long)]
        stale: bool,
    },
    /// Show which version each node runs
    Status,
    /// Apply the content of an old version as a new version
    Rollback {
        /// Version to roll back to; if omitted, the stored versions are listed
        version: Option<u64>,
        /// Roll back to the version before the last change
        #[arg(long, conflicts_with = "version")]
        previous: bool,
        /// Roll back only if version N is still the last change
        #[arg(long, value_name = "N")]
        if_version: Option<u64>,
        /// Show what the rollback would open, without applying it
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        change: ChangeOptions,
        /// Roll back only this part of the document
        #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
        part: Option<String>,
    },
}

#[derive(clap::Args, Default)]
pub(super) struct FileOptions {
    #[command(flatten)]
    variables: VariableOptions,
    #[command(flatten)]
    change: ChangeOptions,
    #[command(flatten)]
    trial: TrialOptions,
}

/// The portion of the document that an applied file replaces.
#[derive(Clone, Copy)]
enum ApplyScope<'a> {
    Whole,
    Part(&'a str),
    /// Decided by the file's content. If its entries are assigned to named parts (subsets that teams manage
    /// separately), the file replaces the whole document. Otherwise it replaces only the part `default`.
    ByFile,
}

impl Config {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::Schema => Access::Local,
            Self::Diff(diff) => diff.access(),
            Self::Get { .. }
            | Self::Apply { dry_run: true, .. }
            | Self::Patch { dry_run: true, .. }
            | Self::Rollback { dry_run: true, .. }
            | Self::Trials
            | Self::Parts
            | Self::Log { .. }
            | Self::Status
            | Self::Rollback { version: None, previous: false, .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(
        self,
        client: &Client,
        output: Format,
        environment: &Environment,
    ) -> Result<(), CliError> {
        match self {
            Self::Get { version, part, secrets, stale } => {
                let reply = client.call(&get_document_call(part.as_deref(), version, secrets, stale)).await?;
                document_file::print_as(output, &String::from_utf8_lossy(&reply.body))
            }
            Self::Apply { file, dry_run, if_version, part, options, names_file: _ } => {
                let scope = part.as_deref().map_or(ApplyScope::ByFile, ApplyScope::Part);
                apply(client, output, (file, options), scope, dry_run, if_version).await
            }
            Self::Patch { file, part, dry_run, if_version, change } => {
                let call = change.call.add_to(patch_part_call(&file, &part, dry_run)?);
                print_apply_result(output, &submit_change(client, &call, if_version).await?)
            }
            Self::Confirm(confirm) => confirm.run(client, output).await,
            Self::Trials => trial::list(client, output).await,
            Self::Parts => {
                let (parts, value) = fetch(client, &Request::new(operations::config::LIST_PARTS, [])).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["PART", "ENTRIES", "VERSION", "AT", "BY"]);
                    for api::NamedPart { name, entries, version, at, by, .. } in parts {
                        table.row([name, entries.to_string(), version.to_string(), at, by]);
                    }
                    table
                })
            }
            Self::Remove { part, change } => print_apply_result(
                output,
                &submit_change(
                    client,
                    &change.add_to(Request::new(operations::config::REMOVE_PART, [&part])),
                    None,
                )
                .await?,
            ),
            Self::Diff(diff) => diff.run(client, output).await,
            Self::Edit => edit(client, output, environment).await,
            Self::Schema => {
                let schema = gogate_config::check::schema();
                report(output, &schema, &format!("{schema:#}\n"))
            }
            Self::Log { part, stale } => print_version_history(client, output, part.as_deref(), stale).await,
            Self::Status => {
                let (status, value) = fetch(client, &Request::new(operations::config::STATUS, [])).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["NODE", "STATE", "VERSION", "ERROR", "GATEWAY FILE"]);
                    for (name, node) in &status.nodes {
                        let (version, error) = (or_dash(&node.version), or_dash(&node.error));
                        let file_error = text_or_dash(&node.file_error);
                        table.row([name.clone(), node.state.clone(), version, error, file_error]);
                    }
                    table
                })?;
                warn_about_failed_revert(client).await;
                print_reload_problems(output, status.nodes)?;
                print_container_problems(output, status.containers)
            }
            Self::Rollback { version: None, previous: false, part, .. } => {
                print_version_history(client, output, part.as_deref(), false).await?;
                Err(CliError::Usage("specify a version: gogate config rollback N, or --previous".into()))
            }
            Self::Rollback { version, part, change, dry_run, if_version, .. } => print_apply_result(
                output,
                &roll_back(client, version, part, &change, dry_run, if_version).await?,
            ),
        }
    }
}

/// Rolls back to `version`, or to the version before the last change if it is `None`.
async fn roll_back(
    client: &Client,
    version: Option<u64>,
    part: Option<String>,
    change: &ChangeOptions,
    dry_run: bool,
    if_version: Option<u64>,
) -> Result<Value, CliError> {
    let (version, if_version) = match version {
        Some(version) => (version, if_version),
        None => {
            let (previous, last) = previous_version::choose(client, part.as_deref()).await?;
            // After a concurrent change, another version would be the previous one.
            (previous, if_version.or(Some(last)))
        }
    };
    let [current, old] =
        [None, Some(version)].map(|version| brief(get_document_call(part.as_deref(), version, false, true)));
    if let (Ok(current), Ok(old)) = (fetch::text(client, &current).await, fetch::text(client, &old).await) {
        change.confirm_removals(&current, &old, dry_run)?;
    }
    let call = Request::new(operations::config::ROLL_BACK, [])
        .query("timeout", "30s")
        .flag("dry_run", dry_run)
        .json(&json!(api::Rollback { version, part }));
    // A rollback of a listener or a certificate processes the whole document, however small the part is.
    Ok(submit_change(&client.with_timeout(LARGE_DOCUMENT_TIMEOUT), &change.call.add_to(call), if_version)
        .await?)
}

/// Warns if the active version has failed its trial, but could not be reverted.
async fn warn_about_failed_revert(client: &Client) {
    let active = newest_versions(client, None, true).await.unwrap_or_default().into_iter().take(1);
    for decision in active.flat_map(|version| version.decisions).filter(|own| own.verdict == "revert_failed")
    {
        eprintln!("warning: version {} was not reverted: {}", decision.version, printable(&decision.reason));
    }
}

/// Prints the files and JWKS URLs that nodes could not reload, as another table of `config status`. JSON and
/// YAML output already include them.
fn print_reload_problems(output: Format, nodes: BTreeMap<String, api::NodeConfig>) -> Result<(), CliError> {
    if output != Format::Table || nodes.values().all(|node| node.reload_problems.is_empty()) {
        return Ok(());
    }
    print("\n")?;
    show(output, &Value::Null, || {
        let mut table = Table::new(&["NODE", "CANNOT RELOAD", "SINCE", "IN USE", "PROBLEM"]);
        for (name, node) in nodes {
            for api::ReloadProblem { source, problem, keeps_previous, since, .. } in node.reload_problems {
                let in_use = if keeps_previous { "previous content" } else { "usable entries" };
                table.row([name.clone(), source, since, in_use.to_owned(), problem]);
            }
        }
        table
    })
}

/// Prints the problems that Docker discovery found in containers, as another table of `config status`. JSON
/// and YAML output already include them.
fn print_container_problems(output: Format, notices: Vec<api::ContainerNotice>) -> Result<(), CliError> {
    if output != Format::Table || notices.is_empty() {
        return Ok(());
    }
    print("\n")?;
    show(output, &Value::Null, || {
        let mut table = Table::new(&["CONTAINER", "PROBLEM"]);
        for api::ContainerNotice { container, node, problem, .. } in notices {
            table.row([if container.is_empty() { format!("all, at {node}") } else { container }, problem]);
        }
        table
    })
}

async fn print_version_history(
    client: &Client,
    output: Format,
    part: Option<&str>,
    stale: bool,
) -> Result<(), CliError> {
    let call =
        Request::new(operations::config::LIST_VERSIONS, []).query("stale", stale).optional("part", part);
    let (versions, value) = fetch(client, &call).await?;
    let decisions = versions.iter().flat_map(|version| version.decisions.clone()).collect();
    show(output, &value, || {
        let mut table = Table::new(&["VERSION", "AT", "BY", "SIZE", "SHA256", "MESSAGE"]);
        for api::Version { version, at, by, size, sha256, message, .. } in versions {
            let subject = message.lines().next().unwrap_or_default().to_owned();
            table.row([
                version.to_string(),
                at,
                by,
                size.to_string(),
                sha256.chars().take(12).collect(),
                subject,
            ]);
        }
        table
    })?;
    trial::print_decisions(output, decisions)
}

fn patch_part_call(file: &Path, part: &str, dry_run: bool) -> Result<Request<api::Applied>, CliError> {
    let json = gogate_config::read_argument(file).and_then(|text| gogate_config::to_json(&text));
    let json = json.map_err(|problem| document_file::failure(file, &[problem]))?;
    Ok(patch_call(part, json, dry_run))
}

async fn apply(
    client: &Client,
    output: Format,
    (file, options): (PathBuf, FileOptions),
    scope: ApplyScope<'_>,
    dry_run: bool,
    if_version: Option<u64>,
) -> Result<(), CliError> {
    let mut reader = options.variables.load()?;
    let content = reader.read(&file).map_err(|problems| document_file::failure(&file, &problems))?;
    reader.warn_about_unused_variables();
    let part = match scope {
        ApplyScope::Part(part) => Some(part),
        ApplyScope::ByFile if !has_named_parts(&content) => Some(DEFAULT_PART),
        ApplyScope::ByFile | ApplyScope::Whole => None,
    };
    // Fetch the current document to summarize the changes later. If that fails, for example because none
    // exists yet, the summary is omitted.
    let current =
        fetch::text(client, &brief(get_document_call(part, None, false, true))).await.unwrap_or_default();
    let before = Some(&*current).filter(|text| !text.is_empty()).and_then(RedactedDocument::parse);
    let name = file.display().to_string();
    let warn = |warning: gogate_config::Problem| {
        eprintln!("{}: warning: {}", warning.place_in(&name), warning.message());
    };
    truncation(&content).into_iter().for_each(warn);
    if let Ok((document, mut warnings)) = gogate_config::check::document_and_warnings(&content) {
        warnings.extend(gogate_config::check::with_written_paths(&content, find_auth_bypasses(&document)));
        warnings.extend(gogate_config::check::unused_entries(&content, &document));
        warnings.extend(document_file::short_secret_file_warnings(&document));
        warnings.extend(super::check::file_contents::warnings(&content));
        warnings.into_iter().for_each(warn);
        let mut missing = change::missing_endpoint_warnings(client, before.as_ref(), &document).await;
        missing.extend(change::registered_address_warnings(client, &document).await);
        missing.extend(change::missing_site_warnings(client, &document).await);
        for warning in missing {
            eprintln!("{name}: warning: {}", printable(&warning));
        }
    } else {
        // A part may be valid only together with the other parts, which the node checks.
        gogate_config::check::own_warnings(&content).into_iter().for_each(warn);
    }
    options.change.confirm_removals(&current, &content, dry_run)?;
    let changes =
        before.zip(RedactedDocument::parse(&content)).map(|(old, new)| old.summarize_changes_to(&new));
    let value = match put_document(client, part, &content, &options, dry_run, if_version).await {
        // The node runs an older release that cannot update one part of the document, so replace the whole
        // document instead.
        Err(client::Error::Refused { status: 404, .. }) if part == Some(DEFAULT_PART) => {
            put_document(client, None, &content, &options, dry_run, if_version).await
        }
        value => value,
    }?;
    print_apply_result(output, &value)?;
    if !dry_run {
        warn_about_certificate_problems(client).await;
    }
    if let Some(changes) = changes.filter(|changes| output == Format::Table && !changes.is_empty()) {
        print(&format!("{}\n", changes.lines().map(printable).collect::<Vec<_>>().join("\n")))?;
    }
    options.trial.follow(client, &value).await
}

async fn put_document(
    client: &Client,
    part: Option<&str>,
    content: &str,
    options: &FileOptions,
    dry_run: bool,
    if_version: Option<u64>,
) -> Result<Value, client::Error> {
    let is_large = content.len() > LARGE_DOCUMENT_BYTES;
    let client = &if is_large { client.with_timeout(LARGE_DOCUMENT_TIMEOUT) } else { client.clone() };
    let call = apply_call(part, content, dry_run).optional("timeout", is_large.then_some("30s"));
    if !dry_run {
        let call = impact::request_with(options.trial.add_to(call));
        return submit_change(client, &options.change.call.add_to(call), if_version).await;
    }
    let call = if_version
        .into_iter()
        .fold(options.change.call.add_guards_to(call).repeatable(), Request::if_version);
    client.call(&call).await?.json()
}

/// Prints a warning for each certificate problem that a node reports, such as an expired certificate.
async fn warn_about_certificate_problems(client: &Client) {
    let certificates = fetch::get(client, &Request::new(operations::certificates::LIST, [])).await;
    for certificate in certificates.unwrap_or_default() {
        let nodes = certificate.nodes.into_iter().filter(|(_, state)| !state.problem.is_empty());
        let problems: BTreeMap<String, String> = nodes.map(|(node, state)| (state.problem, node)).collect();
        for (problem, node) in problems {
            let text = format!("certificate {} on {node}: {problem}", certificate.name);
            eprintln!("warning: {}", printable(&text));
        }
    }
}

/// Submits a document change so that it is applied at most once.
///
/// A paused node might process the request much later. The request is therefore conditional on `if_version`,
/// or by default on the version that is current when it is sent.
pub(super) async fn submit_change(
    client: &Client,
    call: &Call,
    if_version: Option<u64>,
) -> Result<Value, client::Error> {
    let mut tries = 0;
    loop {
        let version = match if_version {
            Some(version) => version,
            None => current_version(client).await?.unwrap_or(0),
        };
        tries += 1;
        match client.call(&call.clone().once().if_version(version)).await {
            // A concurrent change was applied first. Retry on top of the new version.
            Err(client::Error::Refused { status: 412, .. })
                if if_version.is_none() && tries < CONFLICT_ATTEMPTS_MAX => {}
            reply => return reply?.json(),
        }
    }
}

/// Returns the current version of the gateway document, or `None` if no document has been applied yet.
async fn current_version(client: &Client) -> Result<Option<u64>, client::Error> {
    let versions = newest_versions(client, None, false).await?;
    Ok(versions.first().map(|newest| newest.version))
}

/// Opens the document in an editor and applies the result. If applying fails, the temporary file is kept so
/// that the edits are not lost.
async fn edit(client: &Client, output: Format, environment: &Environment) -> Result<(), CliError> {
    let failed = |what: &str, error: std::io::Error| CliError::Failed(format!("{what}: {error}"));
    let version = current_version(client).await?;
    let version =
        version.ok_or_else(|| CliError::Failed("there is no gateway document yet: apply one".into()))?;
    // A user who may not read secrets edits the redacted document. A redaction placeholder that is left in
    // place keeps the stored secret.
    let reply = match client.call(&get_document_call(None, Some(version), true, false)).await {
        Ok(reply) => reply,
        Err(_) => client.call(&get_document_call(None, Some(version), false, false)).await?,
    };
    let mut file = tempfile::Builder::new()
        .prefix("gogate-")
        .suffix(".yaml")
        .tempfile()
        .map_err(|error| failed("cannot create a temporary file", error))?;
    file.write_all(&reply.body).map_err(|error| failed("cannot write the temporary file", error))?;
    let editor = ["VISUAL", "EDITOR"]
        .into_iter()
        .find_map(|name| environment.get(name).filter(|editor| !editor.is_empty()));
    let editor = editor.map_or("vi", String::as_str);
    let path = file.path().to_owned();
    // Run the editor through a shell, so that it can have arguments, as in `EDITOR="code --wait"`.
    let status = Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(&path)
        .status()
        .map_err(|error| failed(&format!("cannot start `{editor}`"), error))?;
    if !status.success() {
        return Err(CliError::Failed(format!("`{editor}` ended with {status}; nothing was changed")));
    }
    let edited = std::fs::read(&path).map_err(|error| failed("cannot read the edited file", error))?;
    if edited == reply.body {
        return report(
            output,
            &json!({ "version": version, "changed": false }),
            "no edits: nothing was changed\n",
        );
    }
    let result = apply(
        client,
        output,
        (path.clone(), FileOptions::default()),
        ApplyScope::Whole,
        false,
        Some(version),
    )
    .await;
    if result.is_err() && file.keep().is_ok() {
        let path = path.display();
        eprintln!(
            "your edits are kept: see what they change with `gogate config diff {path}`, then apply them with `gogate config apply {path}`"
        );
    }
    result
}

pub(super) fn print_apply_result(output: Format, value: &Value) -> Result<(), CliError> {
    if output != Format::Table {
        return show(output, value, || Table::new(&[]));
    }
    let api::Applied {
        version,
        dry_run,
        changed,
        nodes,
        impact,
        lost_container_hosts,
        credentials_warning,
        opens,
    } = parse(value)?;
    let mut report = match (dry_run, changed) {
        (true, true) if version == 0 => "valid; it would be the first version; nothing was changed\n".into(),
        (true, true) => format!("valid; it would replace version {version}; nothing was changed\n"),
        (true, false) => format!("valid; identical to version {version}, which runs\n"),
        (false, true) => format!("version {version} runs\n"),
        (false, false) => format!("no change: identical to version {version}, which runs\n"),
    };
    for (node, running) in &nodes {
        report.push_str(&format!("  {node}: {running}\n"));
    }
    let pending = nodes.iter().filter(|(_, running)| running.starts_with("pending"));
    let pending: Vec<_> = pending.map(|(node, _)| node.as_str()).collect();
    if !dry_run && !pending.is_empty() {
        super::output::warn_of_unreached_nodes(&pending.join(", "));
    }
    for host in lost_container_hosts {
        report.push_str(&format!(
            "warning: containers no longer serve {host}; `gogate config status` shows why\n"
        ));
    }
    if !credentials_warning.is_empty() {
        report.push_str(&format!("warning: {}\n", printable(&credentials_warning)));
    }
    if changed {
        report.push_str(&impact::describe(impact));
    }
    print(&(impact::describe_openings(&opens) + &report))
}

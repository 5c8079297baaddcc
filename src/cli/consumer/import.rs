//! `gogate consumer import`: reads consumers from a CSV file, Kong's declarative file or a `keys_file`, and stores them in batches.
//!
//! Error messages never quote a value from the file, because that value may be an API key.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use gogate_api::{self as api, internal as operations};
use gogate_config::{
    Problem,
    document::{HOW_TO_HASH_A_KEY, sha256_hash},
    sha256_hex,
    yaml::{self, Node, Style, Value},
};
use serde_json::json;

use super::csv;
use crate::cli::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::{Table, printable, show},
};

/// The keys of a Kong consumer that are imported or have no effect on requests.
const KNOWN_KONG_KEYS: [&str; 7] =
    ["id", "username", "custom_id", "keyauth_credentials", "tags", "created_at", "updated_at"];

const CSV_SEPARATORS: [char; 3] = [',', ';', '\t'];

/// The consumers of a file, by name. Their `name`, and a `plan` that the file lacks, are filled in when they are sent.
type Consumers = BTreeMap<String, api::ImportedConsumer>;

#[derive(clap::Args)]
pub(in crate::cli) struct ImportOptions {
    /// Show what the import would create, remove and bring back, without importing anything
    #[arg(long)]
    dry_run: bool,
    /// Keep the metadata that the file does not mention
    #[arg(long)]
    keep_metadata: bool,
    /// Leave out the consumers that have been deleted, instead of creating them again
    #[arg(long)]
    skip_deleted: bool,
}

impl ImportOptions {
    fn call(&self) -> Request<api::ImportSummary> {
        Request::new(operations::consumers::IMPORT, [])
            .query("timeout", "15s")
            .flag("dry_run", self.dry_run)
            .flag("keep_metadata", self.keep_metadata)
            .flag("skip_deleted", self.skip_deleted)
    }
}

pub(super) async fn run(
    client: &Client,
    output: Format,
    file: &Path,
    plan: Option<&str>,
    options: &ImportOptions,
) -> Result<(), CliError> {
    let (plans, _) = fetch(client, &Request::new(operations::consumers::LIST_PLANS, [])).await?;
    let plans: Vec<&str> = plans.iter().map(|plan| plan.name.as_str()).collect();
    let consumers = yaml::read_spreadsheet_argument(file).and_then(|text| parse(&text, &plans));
    let consumers =
        consumers.map_err(|problem| CliError::Failed(problem.in_file(&file.display().to_string())))?;
    if let Some((name, _)) = consumers.iter().find(|(_, consumer)| consumer.plan.is_empty() && plan.is_none())
    {
        return Err(CliError::Usage(format!("the file gives `{}` no plan; add --plan", printable(name))));
    }
    let has_expiries =
        consumers.values().flat_map(|consumer| &consumer.keys).any(|key| key.expires_in.is_some());
    let consumers = consumers.into_iter().map(|(name, consumer)| api::ImportedConsumer {
        name,
        plan: plan.filter(|_| consumer.plan.is_empty()).map_or(consumer.plan, str::to_owned),
        ..consumer
    });
    let mut total = api::ImportSummary::default();
    for batch in split_into_batches(consumers) {
        let call = options.call().json(&json!(batch)).once();
        let (summary, _) = fetch(client, &call).await.inspect_err(|_| {
            let first = batch.consumers.first().map(|first| printable(&first.name)).unwrap_or_default();
            eprintln!("the import stopped at the batch that begins with `{first}`, after {} consumers; it can be repeated", total.created + total.updated);
        })?;
        total.created += summary.created;
        total.updated += summary.updated;
        summary.warnings.iter().for_each(|warning| eprintln!("warning: {}", printable(warning)));
        total.warnings.extend(summary.warnings);
    }
    if options.dry_run {
        eprintln!("this was a dry run; nothing was changed");
    }
    if has_expiries && total.updated > 0 {
        eprintln!(
            "warning: keys that already existed keep their expiry; change it with `gogate consumer key set`"
        );
    }
    show(output, &json!(total), || {
        let mut table = Table::new(&["CREATED", "UPDATED"]);
        table.row([total.created.to_string(), total.updated.to_string()]);
        table
    })
}

fn split_into_batches(
    mut consumers: impl Iterator<Item = api::ImportedConsumer>,
) -> impl Iterator<Item = api::ConsumerImport> {
    std::iter::from_fn(move || {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < api::IMPORT_ITEMS_MAX
            && bytes < api::IMPORT_BYTES_MAX / 2
            && let Some(consumer) = consumers.next()
        {
            bytes += json!(consumer).to_string().len();
            batch.push(consumer);
        }
        (!batch.is_empty()).then_some(api::ConsumerImport { consumers: batch })
    })
}

/// Recognizes the format of a file, and parses the file. `plans` are the plans of the gateway document.
fn parse(text: &str, plans: &[&str]) -> Result<Consumers, Problem> {
    let first_line = significant_lines(text).next().map(|(_, line)| line).unwrap_or_default();
    let consumers = if parse_key_line(first_line).is_some() {
        parse_keys_file(text)?
    } else {
        match yaml::parse(text) {
            Ok(Some(root)) if child(&root, "consumers").is_some() => parse_kong_file(&root)?,
            parsed => match csv::parse(text, plans)? {
                Some(consumers) => consumers,
                None if first_line.contains(CSV_SEPARATORS) && !first_line.starts_with('{') => {
                    return Err(missing_header(1));
                }
                None => match parsed? {
                    Some(root) if matches!(root.value, Value::Map(_)) => parse_kong_file(&root)?,
                    _ => parse_keys_file(text)?,
                },
            },
        }
    };
    if consumers.is_empty() {
        let suggestion =
            "use a CSV file with a header, Kong's declarative file with `consumers`, or NAME:SHA256 lines";
        return Err(Problem::general("there is no consumer in this file", Some(suggestion.into())));
    }
    Ok(consumers)
}

fn significant_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

fn parse_key_line(line: &str) -> Option<(&str, api::NewKey)> {
    let (name, hash) = line.rsplit_once(':')?;
    sha256_hash(hash.trim())?;
    Some((name.trim(), api::NewKey { sha256: Some(hash.trim().to_owned()), ..api::NewKey::default() }))
}

/// Returns whether the text before a hash is the start of a row such as `globex;pro;sha256:HASH`, rather than a name.
fn is_table_row(name: &str) -> bool {
    let last_cell = name.rsplit_once(CSV_SEPARATORS).map(|(_, cell)| cell.trim_matches([' ', '"']));
    name.contains('\t') || last_cell.is_some_and(|cell| cell.eq_ignore_ascii_case("sha256"))
}

fn missing_header(line: usize) -> Problem {
    let suggestion = "add a row above the data that names the columns, such as name,plan,sha256";
    Problem {
        line,
        ..Problem::general("this looks like a table, but no row has a column `name`", Some(suggestion.into()))
    }
}

fn parse_keys_file(text: &str) -> Result<Consumers, Problem> {
    let mut consumers = Consumers::new();
    for (line, content) in significant_lines(text) {
        let invalid = || Problem {
            line,
            ..Problem::general("the line is not NAME:SHA256", Some(HOW_TO_HASH_A_KEY.into()))
        };
        let (name, key) = parse_key_line(content).ok_or_else(invalid)?;
        if is_table_row(name) {
            return Err(missing_header(line));
        }
        consumers.entry(name.to_owned()).or_default().keys.push(key);
    }
    Ok(consumers)
}

fn parse_kong_file(root: &Node) -> Result<Consumers, Problem> {
    let (mut consumers, mut ignored) = (Consumers::new(), BTreeSet::new());
    // Other entities refer to a consumer by its id or its name.
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    let mut owned: Vec<(&str, &Node, &str)> = Vec::new();
    for node in items(root, "consumers") {
        let custom_id = text_at(node, "custom_id");
        let name = text_at(node, "username")
            .or(custom_id)
            .ok_or_else(|| invalid(node, "the consumer has no name", "add `username`"))?;
        let metadata = custom_id.map(|id| BTreeMap::from([("custom_id".to_owned(), id.to_owned())]));
        if consumers
            .insert(name.to_owned(), api::ImportedConsumer { metadata, ..Default::default() })
            .is_some()
        {
            return Err(invalid(
                node,
                "another consumer has this name",
                "give each consumer a `username` of its own",
            ));
        }
        names.extend(text_at(node, "id").into_iter().chain([name]).map(|reference| (reference, name)));
        ignored.extend(entries(node).map(|(key, _)| key).filter(|key| !KNOWN_KONG_KEYS.contains(key)));
        for section in ["keyauth_credentials", "plugins"] {
            owned.extend(items(node, section).iter().map(|item| (section, item, name)));
        }
    }
    for section in ["keyauth_credentials", "plugins"] {
        for item in items(root, section) {
            match owner_reference(item).and_then(|reference| names.get(reference)) {
                Some(name) => owned.push((section, item, *name)),
                None if section == "plugins" => {}
                None => {
                    return Err(invalid(
                        item,
                        "the key's consumer is not in this file",
                        "add it under `consumers`",
                    ));
                }
            }
        }
    }
    for (section, item, name) in owned {
        let consumer = consumers.entry(name.to_owned()).or_default();
        if section == "keyauth_credentials" {
            consumer.keys.push(parse_kong_key(item)?);
        } else if suspends_consumer(item) {
            eprintln!(
                "warning: `{}` is imported as disabled, because of its `request-termination`",
                printable(name)
            );
            consumer.disabled = Some(true);
        } else {
            ignored.insert(section);
        }
    }
    for key in ignored {
        eprintln!("warning: the `{}` of Kong's consumers are not imported", printable(key));
    }
    Ok(consumers)
}

/// Returns whether a consumer's plugin refuses all its requests, not only those of one route or with a trigger.
fn suspends_consumer(plugin: &Node) -> bool {
    let is_set = |node: &Node| scalar(node).is_some() || entries(node).next().is_some();
    let trigger = child(plugin, "config").and_then(|config| child(config, "trigger"));
    text_at(plugin, "name") == Some("request-termination")
        && text_at(plugin, "enabled") != Some("false")
        && ![child(plugin, "route"), child(plugin, "service"), trigger].into_iter().flatten().any(is_set)
}

fn parse_kong_key(node: &Node) -> Result<api::NewKey, Problem> {
    let key = text_at(node, "key")
        .ok_or_else(|| invalid(node, "the credential has no `key`", "add it, or remove the credential"))?;
    if key.contains("${{") || key.starts_with("{vault://") {
        return Err(invalid(
            node,
            "the key is a reference to a variable or a vault",
            "replace it with its value",
        ));
    }
    let expires_in =
        text_at(node, "ttl").filter(|seconds| *seconds != "0").map(|seconds| format!("{seconds}s"));
    Ok(api::NewKey { expires_in, sha256: Some(sha256_hex(key)), label: None })
}

fn owner_reference(node: &Node) -> Option<&str> {
    let owner = child(node, "consumer")?;
    scalar(owner).or_else(|| text_at(owner, "id")).or_else(|| text_at(owner, "username"))
}

fn invalid(node: &Node, problem: &str, suggestion: &str) -> Problem {
    Problem::at(node.place, "", problem, Some(suggestion.to_owned()))
}

/// Returns the text of a scalar as it is written, or `None` for null and for collections.
fn scalar(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar { text, style: Style::Plain }
            if matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL") =>
        {
            None
        }
        Value::Scalar { text, .. } => Some(text),
        Value::List(_) | Value::Map(_) => None,
    }
}

fn entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs: &[(Node, Node)] = if let Value::Map(pairs) = &node.value { pairs } else { &[] };
    pairs.iter().filter_map(|(key, value)| Some((scalar(key)?, value)))
}

fn child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    entries(node).find(|(name, _)| *name == key).map(|(_, value)| value)
}

fn text_at<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    child(node, key).and_then(scalar)
}

fn items<'a>(node: &'a Node, key: &str) -> &'a [Node] {
    if let Some(Value::List(items)) = child(node, key).map(|list| &list.value) { items } else { &[] }
}

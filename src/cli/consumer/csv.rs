//! Reads consumers from a table as spreadsheets save it.
//!
//! The whole file is checked before anything is imported. Error messages never quote a cell, because it may be a key.

use std::collections::BTreeMap;

use csv::{ReaderBuilder, StringRecord, Trim};
use gogate_api as api;
use gogate_config::{
    Problem, check_name,
    document::{HOW_TO_HASH_A_KEY, sha256_hash},
    parse_duration,
    problem::nearest,
};

use crate::cli::output::printable;

const SEPARATORS: [u8; 4] = *b",;\t|";

/// Maximum number of rows above the header, such as a title.
const ROWS_ABOVE_HEADER_MAX: usize = 100;

/// The limits of the admin API, which are checked here so that an invalid row stops the import before its first batch.
const TEXT_BYTES_MAX: usize = 255;
const LABEL_BYTES_MAX: usize = 64;

#[derive(Clone, PartialEq)]
enum Column {
    Name,
    Plan,
    Sha256,
    Label,
    ExpiresIn,
    Disabled,
    Quota,
    Metadata(String),
    Ignored,
}

const COLUMN_NAMES: [(&str, Column); 8] = [
    ("name", Column::Name),
    ("consumer", Column::Name),
    ("plan", Column::Plan),
    ("sha256", Column::Sha256),
    ("label", Column::Label),
    ("expires_in", Column::ExpiresIn),
    ("disabled", Column::Disabled),
    ("quota", Column::Quota),
];

/// The error of one CSV row: a description of the problem, and a suggestion for correcting the row.
type RowProblem = (String, String);

/// Returns the consumers by name, or `None` if no row is a header. `plans` are the plans of the gateway document.
pub(super) fn parse(
    text: &str,
    plans: &[&str],
) -> Result<Option<BTreeMap<String, api::ImportedConsumer>>, Problem> {
    let Some((separator, header_index)) = find_header(text) else { return Ok(None) };
    let (mut consumers, mut columns, mut owners) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
    for (index, row) in rows(text, separator).enumerate().skip(header_index) {
        let result = if index == header_index {
            parse_header(&row).map(|header| columns = header)
        } else if row.iter().all(str::is_empty) || row.iter().map(parse_column).eq(columns.iter().cloned()) {
            // Files that were joined repeat their header.
            Ok(())
        } else {
            parse_row(&row, &columns, plans)
                .and_then(|consumer| add_consumer(&mut consumers, &mut owners, consumer))
        };
        result.map_err(|(problem, suggestion)| Problem {
            line: line_of(&row, text),
            ..Problem::general(problem, Some(suggestion))
        })?;
    }
    Ok(Some(consumers))
}

fn rows(text: &str, separator: u8) -> impl Iterator<Item = StringRecord> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(separator).has_headers(false).flexible(true).trim(Trim::All);
    // Reading cannot fail, because the text is UTF-8 and rows may differ in length.
    builder.from_reader(text.as_bytes()).into_records().map_while(Result::ok)
}

/// Returns the line on which a row begins. The reader's own position includes the line breaks before the row.
fn line_of(row: &StringRecord, text: &str) -> usize {
    let after = text.get(row.position().map_or(0, |position| position.byte() as usize)..).unwrap_or_default();
    let start = text.len() - after.trim_start_matches(['\r', '\n']).len();
    text[..start].matches('\n').count() + 1
}

/// Returns the separator and the index of the header, which is the first row with the most known columns.
fn find_header(text: &str) -> Option<(u8, usize)> {
    let candidates = SEPARATORS.into_iter().flat_map(|separator| {
        rows(text, separator).take(ROWS_ABOVE_HEADER_MAX + 1).enumerate().filter_map(move |(index, row)| {
            let known: Vec<Column> =
                row.iter().map(parse_column).filter(|column| *column != Column::Ignored).collect();
            // A single known cell makes a header only in a file with one column. Otherwise it may be part of a title.
            let is_header = known.contains(&Column::Name)
                && (known.len() > 1 || !text.bytes().any(|byte| SEPARATORS.contains(&byte)));
            is_header.then_some((std::cmp::Reverse(known.len()), index, separator))
        })
    });
    candidates.min().map(|(_, index, separator)| (separator, index))
}

fn parse_column(cell: &str) -> Column {
    let prefix = "metadata.";
    if let Some((start, name)) = cell.split_at_checked(prefix.len())
        && start.eq_ignore_ascii_case(prefix)
    {
        // A tool that has capitalized the prefix has also changed the name.
        return Column::Metadata(if start == prefix { name.to_owned() } else { name.to_ascii_lowercase() });
    }
    let letters = |text: &str| {
        text.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect::<String>()
    };
    let known = COLUMN_NAMES.iter().find(|(name, _)| letters(name) == letters(cell));
    known.map_or(Column::Ignored, |(_, column)| column.clone())
}

fn parse_header(row: &StringRecord) -> Result<Vec<Column>, RowProblem> {
    let mut columns = Vec::new();
    for cell in row {
        let (column, shown) = (parse_column(cell), printable(cell));
        let unused =
            COLUMN_NAMES.iter().filter(|(_, known)| !row.iter().any(|cell| parse_column(cell) == *known));
        match &column {
            Column::Ignored if cell.is_empty() => {}
            Column::Ignored => match nearest(&cell.to_lowercase(), unused.map(|(name, _)| *name)) {
                Some(name) => {
                    return Err((
                        format!("the column `{shown}` is unknown"),
                        format!("rename it to `{name}`, or remove it"),
                    ));
                }
                None => eprintln!(
                    "warning: the column `{shown}` is not imported; keys belong in `sha256`, and other values in `metadata.NAME`"
                ),
            },
            _ if columns.contains(&column) => {
                return Err((
                    format!("the column `{shown}` has the same meaning as an earlier column"),
                    "remove one of them".into(),
                ));
            }
            Column::Metadata(name) => check_name(name)
                .map_err(|rule| (format!("the column `{shown}` has an invalid name"), rule.to_owned()))?,
            _ => {}
        }
        columns.push(column);
    }
    if row.iter().any(|cell| cell.eq_ignore_ascii_case("period_start")) && columns.contains(&Column::Quota) {
        return Err((
            "this is an export of usage, in which `quota` is usually the plan's quota".into(),
            "remove the column `quota`, or remove `period_start` to give each consumer a quota of its own"
                .into(),
        ));
    }
    // Spreadsheets pad the header with empty cells.
    columns.truncate(row.len() - row.iter().rev().take_while(|cell| cell.is_empty()).count());
    Ok(columns)
}

fn parse_row(
    row: &StringRecord,
    columns: &[Column],
    plans: &[&str],
) -> Result<api::ImportedConsumer, RowProblem> {
    if row.iter().skip(columns.len()).any(|cell| !cell.is_empty()) {
        return Err((
            "the row has more cells than the header".into(),
            "put quotes around a value that contains the separator".into(),
        ));
    }
    if row.len() < columns.len() && row.len() == 1 {
        return Err((
            "the row has only one cell".into(),
            "use the header's separator in every row, and remove notes below the table".into(),
        ));
    }
    let (mut consumer, mut key) = (api::ImportedConsumer::default(), api::NewKey::default());
    for (column, cell) in
        columns.iter().zip(row).filter(|(column, cell)| !cell.is_empty() && **column != Column::Ignored)
    {
        match column {
            Column::Name => consumer.name = parse_text(cell, "name", TEXT_BYTES_MAX)?,
            Column::Plan => consumer.plan = parse_plan(cell, plans)?,
            Column::Sha256 => key.sha256 = Some(parse_hash(cell)?),
            Column::Label => key.label = Some(parse_text(cell, "label", LABEL_BYTES_MAX)?),
            Column::ExpiresIn if parse_duration(cell).is_ok() => key.expires_in = Some(cell.to_owned()),
            Column::ExpiresIn => {
                return Err(("`expires_in` is not a duration".into(), "write a value such as 720h".into()));
            }
            Column::Disabled => consumer.disabled = Some(parse_boolean(cell)?),
            Column::Quota => {
                let invalid = || {
                    (
                        "the quota is not a whole number above 0".into(),
                        "write only digits, such as 10000".into(),
                    )
                };
                consumer.quota = Some(cell.parse().ok().filter(|quota| *quota > 0).ok_or_else(invalid)?);
            }
            Column::Metadata(name) => {
                consumer
                    .metadata
                    .get_or_insert_default()
                    .insert(name.clone(), parse_text(cell, name, TEXT_BYTES_MAX)?);
            }
            Column::Ignored => {}
        }
    }
    if consumer.name.is_empty() {
        return Err(("the row has no name".into(), "give every row a name, also below a merged cell".into()));
    }
    let is_total = ["total", "totals", "sum", "grand total"].contains(&consumer.name.to_lowercase().as_str());
    if is_total && consumer.plan.is_empty() && key.sha256.is_none() {
        return Err((
            "the row looks like a total".into(),
            "remove it, or give it a plan if it is a consumer".into(),
        ));
    }
    if key.sha256.is_none() && (key.label.is_some() || key.expires_in.is_some()) {
        return Err((
            "the row has a label or an expiry, but no key".into(),
            "add the key's hash in the column `sha256`".into(),
        ));
    }
    consumer.keys.extend(key.sha256.is_some().then_some(key));
    Ok(consumer)
}

/// Checks a text, and removes the apostrophe by which an export protects the text from a spreadsheet.
fn parse_text(cell: &str, column: &str, bytes_max: usize) -> Result<String, RowProblem> {
    let is_protected = |rest: &&str| rest.starts_with(|c: char| c.is_ascii_digit() || "=+-@'".contains(c));
    let text = cell.strip_prefix('\'').filter(is_protected).unwrap_or(cell);
    if text.contains(char::is_control) {
        return Err((
            format!("`{column}` contains a line break or another control character"),
            "remove it, or close the quotes".into(),
        ));
    }
    if text.len() > bytes_max {
        return Err((format!("`{column}` has more than {bytes_max} bytes"), "shorten it".into()));
    }
    if text.len() > 1 && text.starts_with('"') && text.ends_with('"') {
        return Err((
            format!("`{column}` has a space before its quotes"),
            "remove the space after the separator".into(),
        ));
    }
    Ok(text.to_owned())
}

fn parse_plan(cell: &str, plans: &[&str]) -> Result<String, RowProblem> {
    let similar: Vec<&str> = plans.iter().copied().filter(|plan| plan.eq_ignore_ascii_case(cell)).collect();
    match similar[..] {
        _ if similar.contains(&cell) => Ok(cell.to_owned()),
        [plan] => Ok(plan.to_owned()),
        _ => Err(match nearest(cell, plans.iter().copied()) {
            Some(plan) => ("the row's plan does not exist".into(), format!("did you mean `{plan}`?")),
            None => {
                ("the row's plan does not exist".into(), "`gogate consumer plans` lists the plans".into())
            }
        }),
    }
}

fn parse_hash(cell: &str) -> Result<String, RowProblem> {
    let cell = cell.to_ascii_lowercase();
    let hash = cell.strip_prefix("sha256:").unwrap_or(&cell);
    sha256_hash(hash)
        .map(|_| hash.to_owned())
        .ok_or_else(|| ("`sha256` is not a SHA-256 hash".into(), HOW_TO_HASH_A_KEY.into()))
}

fn parse_boolean(cell: &str) -> Result<bool, RowProblem> {
    match cell.to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Ok(true),
        "false" | "no" | "0" => Ok(false),
        _ => Err(("`disabled` is neither true nor false".into(), "write true or false".into())),
    }
}

/// Adds a row. Several rows with the same name give one consumer several keys. `owners` has the consumer of each key.
fn add_consumer(
    consumers: &mut BTreeMap<String, api::ImportedConsumer>,
    owners: &mut BTreeMap<String, String>,
    row: api::ImportedConsumer,
) -> Result<(), RowProblem> {
    if let Some(hash) = row.keys.first().and_then(|key| key.sha256.clone())
        && owners.insert(hash, row.name.clone()).is_some_and(|owner| owner != row.name)
    {
        return Err((
            "an earlier row gives this key to another consumer".into(),
            "give each consumer a key of its own".into(),
        ));
    }
    let consumer = consumers.entry(row.name).or_default();
    let mut plan = Some(std::mem::take(&mut consumer.plan)).filter(|plan| !plan.is_empty());
    merge(&mut plan, Some(row.plan).filter(|plan| !plan.is_empty()), "plan")?;
    merge(&mut consumer.disabled, row.disabled, "disabled")?;
    merge(&mut consumer.quota, row.quota, "quota")?;
    merge(&mut consumer.metadata, row.metadata, "metadata")?;
    consumer.plan = plan.unwrap_or_default();
    consumer.keys.extend(row.keys);
    Ok(())
}

fn merge<T: PartialEq>(earlier: &mut Option<T>, value: Option<T>, column: &str) -> Result<(), RowProblem> {
    match value {
        Some(value) if earlier.as_ref().is_some_and(|earlier| *earlier != value) => Err((
            format!("an earlier row with this name has another value for `{column}`"),
            "make the rows agree, or give the consumers different names".into(),
        )),
        Some(value) => {
            *earlier = Some(value);
            Ok(())
        }
        None => Ok(()),
    }
}

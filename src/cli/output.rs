//! Output helpers for commands: tables, JSON and YAML.

use std::{
    fmt::Display,
    io::{self, IsTerminal, Write},
};

use serde_json::Value;

use super::{CliError, Format};

/// Prints `value` as JSON or YAML, or prints `table`, depending on `format`.
pub(super) fn show(format: Format, value: &Value, table: impl FnOnce() -> Table) -> Result<(), CliError> {
    let text = match format {
        Format::Json => format!("{value:#}\n"),
        Format::Yaml => yaml(value),
        Format::Table => table().render(io::stdout().is_terminal()),
    };
    print(&text)
}

/// Prints `value` as JSON or YAML, or else `text`, for a command whose default output is not a table.
pub(super) fn report(format: Format, value: &Value, text: &str) -> Result<(), CliError> {
    match format {
        Format::Table => print(text),
        Format::Json | Format::Yaml => show(format, value, || Table::new(&[])),
    }
}

/// Formats one item of a stream as a line of JSON, as a YAML document, or as `text`.
pub(super) fn stream_item(format: Format, value: &Value, text: impl FnOnce() -> String) -> String {
    match format {
        Format::Json => format!("{value}\n"),
        Format::Yaml => format!("---\n{}", yaml(value)),
        Format::Table => text(),
    }
}

/// Writes to stdout. A broken pipe, as with `| head`, is not an error.
pub(super) fn print(text: &str) -> Result<(), CliError> {
    print_chunk(text).map(drop)
}

/// Writes part of a stream to stdout. Returns `false` if the reader has closed the pipe.
pub(super) fn print_chunk(text: &str) -> Result<bool, CliError> {
    write(text.as_bytes())
}

/// Writes bytes to stdout. Returns `false` if the reader has closed the pipe.
pub(super) fn write(bytes: &[u8]) -> Result<bool, CliError> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::Failed(format!("cannot write the output: {error}"))),
    }
}

/// Returns the error of a `get` that has found nothing. `list_command` shows what exists.
pub(super) fn not_found(kind: &str, name: &str, list_command: &str) -> CliError {
    CliError::Failed(printable(&format!("there is no {kind} `{name}`: see `gogate {list_command}`")))
}

pub(super) fn warn_of_unreached_nodes(names: &str) {
    eprintln!("warning: these nodes did not confirm the change, and apply it when they return: {names}");
}

/// A text table with a header row and aligned columns.
pub(super) struct Table {
    head: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(head: &[&'static str]) -> Self {
        Self { head: head.to_vec(), rows: Vec::new() }
    }

    /// Appends a row, given in column order, and escapes its control characters.
    pub(super) fn row(&mut self, fields: impl IntoIterator<Item = String>) {
        self.rows.push(fields.into_iter().map(|field| printable(&field)).collect());
    }

    fn render(&self, colour: bool) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
            cells.max().unwrap_or(0).max(self.head[column].len())
        };
        let widths: Vec<usize> = (0..self.head.len()).map(width).collect();
        let line = |cells: &mut dyn Iterator<Item = &str>| {
            let mut line = String::new();
            for (cell, width) in cells.zip(&widths) {
                line.push_str(&format!("{cell:<width$}  "));
            }
            line.trim_end().to_owned()
        };
        let head = line(&mut self.head.iter().copied());
        let mut text = if colour { format!("\x1b[1m{head}\x1b[0m\n") } else { format!("{head}\n") };
        for row in &self.rows {
            text.push_str(&line(&mut row.iter().map(String::as_str)));
            text.push('\n');
        }
        text
    }
}

/// Formats an optional value for a table cell, with a dash for `None`.
pub(super) fn or_dash(field: &Option<impl Display>) -> String {
    field.as_ref().map_or_else(|| "-".into(), ToString::to_string)
}

/// Formats a string for a table cell, with a dash if it is empty, as it is for a field that the response
/// lacks.
pub(super) fn text_or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.into()
}

/// Formats a JSON value as a cell.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Escapes control, invisible and bidirectional characters, so that untrusted names and messages cannot
/// manipulate the terminal.
pub(super) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        let is_invisible =
            matches!(character, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}');
        if character.is_control() || is_invisible {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// The time of day in UTC.
pub(super) fn time_of_day() -> String {
    let seconds = gogate_telemetry::clock::wall_clock_s() % 86_400;
    format!("{:02}:{:02}:{:02}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats a JSON value as block-style YAML. Strings keep their JSON quoting, which is also valid YAML.
pub(super) fn yaml(value: &Value) -> String {
    let mut text = String::new();
    write_yaml(&mut text, value, 0, false);
    text
}

fn write_yaml(text: &mut String, value: &Value, depth: usize, after_dash: bool) {
    let indent = |text: &mut String, first: bool| {
        if !(first && after_dash) {
            text.push_str(&"  ".repeat(depth));
        }
    };
    match value {
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                indent(text, index == 0);
                text.push_str("- ");
                write_yaml(text, item, depth + 1, true);
            }
        }
        Value::Object(fields) if !fields.is_empty() => {
            for (index, (key, field)) in fields.iter().enumerate() {
                indent(text, index == 0);
                text.push_str(&Value::from(key.as_str()).to_string());
                let nested = match field {
                    Value::Array(items) => !items.is_empty(),
                    Value::Object(fields) => !fields.is_empty(),
                    _ => false,
                };
                text.push_str(if nested { ":\n" } else { ": " });
                write_yaml(text, field, depth + 1, !nested);
            }
        }
        plain => {
            text.push_str(&plain.to_string());
            text.push('\n');
        }
    }
}

/// Quotes an argument of a suggested command, so that a path with spaces can be pasted into a shell.
pub(super) fn shell_word(text: &str) -> String {
    shlex::try_quote(text).map_or_else(|_| text.to_owned(), std::borrow::Cow::into_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_nests_lists_and_mappings() {
        let value = serde_json::json!({"a": [{"b": 1, "c": []}, "x: y"], "d": {"e": null}});
        let expected = "\"a\":\n  - \"b\": 1\n    \"c\": []\n  - \"x: y\"\n\"d\":\n  \"e\": null\n";
        assert_eq!(yaml(&value), expected);
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&["ID", "NAME"]);
        table.row(["long-id".into(), "a".into()]);
        assert_eq!(table.render(false), "ID       NAME\nlong-id  a\n");
    }

    #[test]
    fn table_cells_escape_control_characters() {
        let mut table = Table::new(&["NAME"]);
        table.row(["a\x1b[2J\nb\u{202e}é".into()]);
        assert_eq!(table.render(false), "NAME\na\\u{1b}[2J\\nb\\u{202e}é\n");
    }
}

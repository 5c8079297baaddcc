//! Writes a gateway document as compact YAML. No key, value or comment can change the structure of the output.

use std::fmt::Write;

use serde_json::Value as Json;

use crate::{
    merge::yaml_to_json,
    yaml::{Node, Value},
};

/// The maximum line width for a value in flow style.
const LINE_WIDTH_MAX: usize = 110;
/// Keys that are written first, for readability. All other keys follow in alphabetical order.
const LEADING_KEYS: &str = "name listeners address match host one_level path path_prefix path_regex service split redirect \
                            respond files root index to status regex cert_file domains endpoints rate per burst";

pub(super) fn format_document(
    root: &Value,
    header: &[String],
    route_comment: &dyn Fn(usize) -> Option<String>,
) -> String {
    let mut text: String = header.iter().map(|line| format!("# {}\n", one_line(line))).collect();
    let Value::Map(sections) = root else { return text };
    let is_section = |(_, entry): &(Node, Node)| matches!(entry.value, Value::Map(_));
    for (key, section) in sections {
        let key = format_flow_style(&yaml_to_json(key));
        text.extend([if text.is_empty() { "" } else { "\n" }, &key, ":"]);
        match &section.value {
            Value::List(routes) if key == "routes" => {
                for (index, route) in routes.iter().enumerate() {
                    text.extend(route_comment(index).map(|line| format!("\n  # {}", one_line(&line))));
                    text.push_str("\n  -");
                    write_value(&yaml_to_json(route), &mut text, 3, 4);
                }
            }
            Value::Map(entries) if entries.iter().any(is_section) => {
                for (name, entry) in entries {
                    let name = format_flow_style(&yaml_to_json(name));
                    text.extend(["\n  ", &name, ":"]);
                    write_value(&yaml_to_json(entry), &mut text, name.len() + 3, 4);
                }
            }
            _ => text.extend([" ", &format_flow_style(&yaml_to_json(section))]),
        }
        text.push('\n');
    }
    text
}

/// Returns the entries of a mapping in output order.
fn sorted_entries(value: &Json) -> Vec<(&String, &Json)> {
    let mut all: Vec<_> = value.as_object().into_iter().flatten().collect();
    all.sort_by_key(|(key, _)| LEADING_KEYS.split(' ').position(|first| first == *key).unwrap_or(usize::MAX));
    all
}

fn format_flow_style(value: &Json) -> String {
    match value {
        Json::String(text) => format_scalar(text),
        Json::Array(items) => {
            format!("[{}]", items.iter().map(format_flow_style).collect::<Vec<_>>().join(", "))
        }
        Json::Object(_) => {
            let field = |(key, value): &(&String, &Json)| {
                format!("{}: {}", format_scalar(key), format_flow_style(value))
            };
            let fields = sorted_entries(value).iter().map(field).collect::<Vec<_>>().join(", ");
            if fields.is_empty() { "{}".to_owned() } else { format!("{{ {fields} }}") }
        }
        other => other.to_string(),
    }
}

/// Appends a value after a `KEY:` or `-` that ends at `column`. A value that is too long for the line becomes a block at `indent`.
fn write_value(value: &Json, text: &mut String, column: usize, indent: usize) {
    let inline = format_flow_style(value);
    match value {
        _ if column + inline.len() < LINE_WIDTH_MAX || inline.len() < 3 => text.extend([" ", &inline]),
        Json::Array(items) => {
            for item in items {
                let _ = write!(text, "\n{:indent$}-", "");
                write_value(item, text, indent + 1, indent + 2);
            }
        }
        Json::Object(_) => {
            for (index, (key, value)) in sorted_entries(value).into_iter().enumerate() {
                let key = format_scalar(key);
                // The first key of a list item shares the line with the `-`.
                let _ = match index == 0 && text.ends_with('-') {
                    true => write!(text, " {key}:"),
                    false => write!(text, "\n{:indent$}{key}:", ""),
                };
                write_value(value, text, indent + key.len() + 1, indent + 2);
            }
        }
        _ => text.extend([" ", &inline]),
    }
}

/// Formats a string without quotes if YAML reads it back unchanged, and as a JSON string otherwise.
fn format_scalar(text: &str) -> String {
    /// Words that are not strings in YAML 1.1, the version that Helm parses.
    const YAML_RESERVED_WORDS: [&str; 9] = ["true", "false", "null", "on", "off", "yes", "no", "y", "n"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b))
        && !["0x", "0o"].iter().any(|base| text.starts_with(base))
        && text.parse::<f64>().is_err()
        && !YAML_RESERVED_WORDS.iter().any(|other| other.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { Json::from(text).to_string() }
}

/// Replaces control characters and line separators with spaces, so that the text cannot escape from a comment or a log line.
#[must_use]
pub fn one_line(text: &str) -> String {
    let is_breaking = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}');
    text.chars().map(|c| if is_breaking(c) { ' ' } else { c }).collect()
}

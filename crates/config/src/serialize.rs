//! Serializes a tree as YAML or JSON with one key per line, for readable diffs.
//!
//! Parsing the output yields the same values in the same order, including duplicate keys. No value can escape
//! its quotes. Recursion is bounded by the parser's depth limit.

use std::fmt::Write;

use crate::{
    field::is_null,
    merge,
    yaml::{Node, Style, Value},
};

/// Words that need quotes, because some YAML parsers read them as booleans or null.
const YAML_RESERVED_WORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

pub(crate) fn serialize_tree(root: &Node, is_json: bool) -> String {
    let mut out = String::new();
    if is_json {
        write_json(root, 0, &mut out);
    } else {
        write_yaml(root, 0, &mut out);
    }
    out.push('\n');
    out
}

/// Returns `node` as YAML on one line.
pub(crate) fn flow_text(node: &Node) -> String {
    let mut out = String::new();
    match &node.value {
        Value::List(items) => {
            return format!("[{}]", items.iter().map(flow_text).collect::<Vec<_>>().join(", "));
        }
        Value::Map(pairs) if !pairs.is_empty() => {
            for (index, (key, value)) in pairs.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "{ " });
                write_yaml_string(key_text(key), &mut out);
                out.extend([": ", flow_text(value).as_str()]);
            }
            out.push_str(" }");
        }
        Value::Map(_) | Value::Scalar { .. } => write_yaml(node, 0, &mut out),
    }
    out
}

/// Returns `text` as a quoted string that is valid in both JSON and YAML.
pub(crate) fn quoted_string(text: &str) -> String {
    let mut out = String::new();
    write_quoted_string(text, &mut out);
    out
}

/// Appends `node` as YAML. For a multi-line value, `out` must already end at column `indent`.
fn write_yaml(node: &Node, indent: usize, out: &mut String) {
    match &node.value {
        Value::Scalar { .. } if is_null(node) => out.push_str("null"),
        Value::Scalar { text, style: Style::Plain } if is_safe_unquoted(text) => out.push_str(text),
        Value::Scalar { text, .. } => write_yaml_string(text, out),
        Value::List(items) if !is_multiline(node) => {
            out.push('[');
            for (index, item) in items.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_yaml(item, indent, out);
            }
            out.push(']');
        }
        Value::Map(pairs) if pairs.is_empty() => out.push_str("{}"),
        Value::List(items) => {
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    new_line(indent, out);
                }
                out.push_str("- ");
                write_yaml(item, indent + 2, out);
            }
        }
        Value::Map(pairs) => {
            for (index, (key, value)) in pairs.iter().enumerate() {
                if index > 0 {
                    new_line(indent, out);
                }
                write_yaml_string(key_text(key), out);
                out.push(':');
                if is_multiline(value) {
                    new_line(indent + 2, out);
                } else {
                    out.push(' ');
                }
                write_yaml(value, indent + 2, out);
            }
        }
    }
}

fn write_json(node: &Node, indent: usize, out: &mut String) {
    let (members, ends): (Vec<(Option<&Node>, &Node)>, _) = match &node.value {
        Value::Scalar { text, style } => {
            return match (*style == Style::Plain).then(|| merge::plain_scalar_to_json(text)) {
                Some(value) if !value.is_string() => out.push_str(&value.to_string()),
                _ => write_quoted_string(text, out),
            };
        }
        Value::List(items) => (items.iter().map(|item| (None, item)).collect(), ['[', ']']),
        Value::Map(pairs) => (pairs.iter().map(|(key, value)| (Some(key), value)).collect(), ['{', '}']),
    };
    out.push(ends[0]);
    for (index, (key, value)) in members.iter().enumerate() {
        out.push_str(if index > 0 { "," } else { "" });
        new_line(indent + 2, out);
        if let Some(key) = key {
            write_quoted_string(key_text(key), out);
            out.push_str(": ");
        }
        write_json(value, indent + 2, out);
    }
    if !members.is_empty() {
        new_line(indent, out);
    }
    out.push(ends[1]);
}

fn is_multiline(node: &Node) -> bool {
    match &node.value {
        Value::Scalar { .. } => false,
        Value::List(items) => items.iter().any(|item| !matches!(item.value, Value::Scalar { .. })),
        Value::Map(pairs) => !pairs.is_empty(),
    }
}

/// Returns a key's text. A non-scalar key becomes an empty string, which validation rejects.
fn key_text(key: &Node) -> &str {
    match &key.value {
        Value::Scalar { text, .. } => text,
        Value::List(_) | Value::Map(_) => "",
    }
}

fn new_line(indent: usize, out: &mut String) {
    out.push('\n');
    out.extend(std::iter::repeat_n(' ', indent));
}

/// Returns whether `text` parses as a single unquoted scalar in every YAML context.
fn is_safe_unquoted(text: &str) -> bool {
    let is_start = |c: char| c.is_ascii_alphanumeric() || "/+.".contains(c);
    text.strip_prefix('-').unwrap_or(text).starts_with(is_start)
        && text.chars().all(|c| is_start(c) || "-_%".contains(c))
}

fn write_yaml_string(text: &str, out: &mut String) {
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') && is_safe_unquoted(text);
    if is_word && !YAML_RESERVED_WORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text)) {
        out.push_str(text);
    } else {
        write_quoted_string(text, out);
    }
}

/// Appends a quoted string that is valid in both JSON and YAML.
fn write_quoted_string(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            _ if c.is_control()
                || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') =>
            {
                write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail");
            }
            _ => out.push(c),
        }
    }
    out.push('"');
}

//! Parses the values of variables: `NAME=VALUE` arguments, `.env` files, and flat YAML or JSON mappings.

use std::collections::BTreeMap;

use crate::{
    problem::{Place, Problem, Refusal, shown},
    saved_text,
    yaml::{self, Node, Style, Value},
};

/// The values of variables, by name.
pub type Variables = BTreeMap<String, String>;

const LINE_FORMAT_HINT: &str = "write NAME=VALUE on each line, or a YAML mapping with NAME: VALUE";

pub(crate) fn check_variable_name(name: &str) -> Result<(), Refusal> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        return Ok(());
    }
    let rule = "names have letters, digits, `_`, `-` and `.`";
    Err((format!("`{}` cannot be the name of a variable", shown(name)), Some(rule.into())))
}

/// Splits `NAME=VALUE`. The value is taken literally.
///
/// # Errors
/// Fails if there is no `=`, or if the name is invalid.
pub fn parse_assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    check_variable_name(name)
        .map_err(|(problem, suggestion)| Problem::general(problem, suggestion).message())?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a variables file. Its first line with content determines the format. A variable whose value is
/// `null` is left out.
///
/// # Errors
/// Returns the first malformed or repeated variable with its line.
pub fn parse_file(text: &str) -> Result<Variables, Problem> {
    let text = saved_text::without_mark(text);
    let lines = (1..).zip(text.lines().map(str::trim));
    let mut lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).peekable();
    let is_env = lines.peek().is_none_or(|(_, line)| line.matches(['=', ':']).next() == Some("="));
    let mut variables = Variables::new();
    let mut insert = |line: usize, assignment: Result<(&str, String), Refusal>| {
        let inserted = assignment.and_then(|(name, value)| {
            check_variable_name(name)?;
            match variables.insert(name.to_owned(), value) {
                Some(_) => Err((format!("`{name}` is set twice"), Some("keep one of the lines".into()))),
                None => Ok(()),
            }
        });
        inserted
            .map_err(|(problem, suggestion)| Problem::at(Place { line, column: 1 }, "", problem, suggestion))
    };
    if is_env {
        lines.try_for_each(|(number, line)| insert(number, parse_env_line(line)))?;
    } else if let Some(root) = yaml::parse(text)? {
        let Value::Map(pairs) = &root.value else {
            return Err(Problem::at(root.place, "", "expected variables", Some(LINE_FORMAT_HINT.into())));
        };
        for (key, value) in pairs.iter().filter(|(_, value)| !is_explicit_null(value)) {
            let assignment = key.scalar_text().zip(value.scalar_text().map(str::to_owned));
            let nested =
                || ("a variable cannot be a list or a mapping".to_owned(), Some("put it in quotes".into()));
            insert(key.place.line, assignment.ok_or_else(nested))?;
        }
    }
    Ok(variables)
}

/// Returns whether a value is written as `null` or `~`. An omitted value is the empty text, as in `NAME=`.
pub(crate) fn is_explicit_null(node: &Node) -> bool {
    matches!(&node.value, Value::Scalar { text, style: Style::Plain } if matches!(text.as_str(), "~" | "null" | "Null" | "NULL"))
}

fn parse_env_line(line: &str) -> Result<(&str, String), Refusal> {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let (name, written) = line
        .split_once('=')
        .ok_or_else(|| ("this line has no `=`".to_owned(), Some(LINE_FORMAT_HINT.into())))?;
    let value = match written.trim_start().chars().next() {
        Some(quote @ ('"' | '\'')) => parse_quoted(&written.trim_start()[1..], quote)?,
        Some('“' | '”' | '„' | '‘' | '’') => {
            return Err((
                "the value has typographic quotes".into(),
                Some("use \" or ', or no quotes".into()),
            ));
        }
        _ => {
            let comment = [" #", "\t#"].iter().filter_map(|start| written.find(start)).min();
            written[..comment.unwrap_or(written.len())].trim().to_owned()
        }
    };
    Ok((name.trim(), value))
}

/// Parses the text after an opening quote. Only double quotes have escapes.
fn parse_quoted(text: &str, quote: char) -> Result<String, Refusal> {
    let (mut value, mut chars) = (String::new(), text.chars());
    while let Some(c) = chars.next() {
        match c {
            _ if c == quote => {
                let rest = chars.as_str().trim_start();
                if rest.is_empty() || rest.starts_with('#') {
                    return Ok(value);
                }
                return Err(("text follows the closing quote".into(), Some("quote the whole value".into())));
            }
            '\\' if quote == '"' => match chars.next() {
                Some('n') => value.push('\n'),
                Some(escaped @ ('"' | '\\')) => value.push(escaped),
                other => value.extend(['\\'].into_iter().chain(other)),
            },
            _ => value.push(c),
        }
    }
    Err((
        "the quote is not closed on this line".into(),
        Some("close it, and write a line break as \\n".into()),
    ))
}

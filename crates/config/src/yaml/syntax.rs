//! Turns YAML parser errors into actionable messages.
//!
//! The parser often notices an error one line late, so nearby lines are checked for common mistakes. If none
//! is found, the parser's message is used. Messages never quote values, which may be secrets, and diagnosis
//! takes linear time.

use super::super::problem::{Place, Problem};

/// Parser messages that indicate wrong indentation or a missing colon.
const LINE_STRUCTURE_ERRORS: [&str; 6] = [
    "did not find expected key",
    "did not find expected '-' indicator",
    "invalid indentation",
    "mapping values are not allowed",
    "simple key expect",
    "block sequence entries are not allowed",
];

const UNCLOSED_QUOTE_MESSAGE: &str = "the quote that begins here is not closed";

/// Maps fragments of parser messages to an explanation and a suggestion. The first match wins.
const SYNTAX_ERROR_HINTS: [(&str, &str, &str); 6] = [
    ("quoted scalar, found unexpected", UNCLOSED_QUOTE_MESSAGE, "close it"),
    ("invalid indentation in quoted", UNCLOSED_QUOTE_MESSAGE, "close it"),
    (
        "trailing content after double-quoted",
        "something follows the closing quote",
        "put the whole value in quotes, and write a quote inside as \\\"",
    ),
    (
        "unknown escape character",
        "`\\` begins an escape in double quotes, and there is none like this",
        "put the value in single quotes: '\\d+'",
    ),
    ("misplaced bracket", "this bracket closes nothing", "remove it, or put the value in quotes"),
    (
        "comment intercepting",
        "a comment stands in the middle of a value",
        "end the value before it, or put the whole value in quotes",
    ),
];

/// A line that is neither empty nor a comment.
struct Line<'a> {
    /// The one-based line number.
    number: usize,
    indent: usize,
    /// The line without its indentation and trailing comment.
    content: &'a str,
}

/// A source position, an error message and a suggestion.
type SyntaxErrorDiagnosis = (Place, String, String);

/// Explains the parser error `info` at `place`. `open` is the start of the enclosing mapping or list.
pub(super) fn explain_syntax_error(text: &str, place: Place, info: &str, open: Option<Place>) -> Problem {
    let diagnosis = diagnose_tab(text, place, info)
        .or_else(|| diagnose_unquoted_reference(text, place))
        .or_else(|| diagnose_slash_comment(text, place))
        .or_else(|| diagnose_code_fence(text, place))
        .or_else(|| diagnose_leading_indicator(text, place, info))
        .or_else(|| look_up_explanation(place, info))
        .or_else(|| diagnose_unclosed_bracket(text, place, open?))
        .or_else(|| diagnose_line_structure(text, place, info));
    let (place, problem, suggestion) = match diagnosis {
        Some((place, problem, suggestion)) => (place, problem, Some(suggestion)),
        None => (place, format!("this is not YAML: {info}"), None),
    };
    Problem { line: place.line, column: place.column, ..Problem::general(problem, suggestion) }
}

fn diagnose_unquoted_reference(text: &str, place: Place) -> Option<SyntaxErrorDiagnosis> {
    let (before, _) = text.lines().nth(place.line.saturating_sub(1))?.split_once(" ${secret:")?;
    let problem = "a reference inside { } or [ ] needs quotes";
    before.contains(['{', '[']).then(|| (place, problem.into(), "write \"${secret:NAME}\"".into()))
}

fn diagnose_tab(text: &str, place: Place, info: &str) -> Option<SyntaxErrorDiagnosis> {
    let line = text.lines().nth(place.line.saturating_sub(1)).unwrap_or_default();
    let has_tab = line.chars().take_while(|c| c.is_whitespace()).any(|c| c == '\t') || info.contains("tab");
    has_tab.then(|| (place, "a tab in the indentation".into(), "indent with spaces, not tabs".into()))
}

/// Detects a `//` comment, which some tools write into JSON.
fn diagnose_slash_comment(text: &str, place: Place) -> Option<SyntaxErrorDiagnosis> {
    let line =
        content_lines_up_to(text, place.line).into_iter().find(|line| line.content.starts_with("//"))?;
    let place = Place { line: line.number, column: line.indent + 1 };
    Some((place, "`//` begins no comment".into(), "write `#`, or remove the line".into()))
}

/// A code fence that was copied from Markdown together with the document.
fn diagnose_code_fence(text: &str, place: Place) -> Option<SyntaxErrorDiagnosis> {
    // Ignore an indented Markdown code fence above the error's line, because it may be valid content of a
    // YAML block scalar.
    let is_outside = |line: &Line<'_>| line.indent == 0 || line.number == place.line;
    let lines = content_lines_up_to(text, place.line);
    let line = lines.iter().find(|line| line.content.starts_with("```") && is_outside(line))?;
    let place = Place { line: line.number, column: line.indent + 1 };
    Some((place, "this line is a code fence of Markdown".into(), "remove the line".into()))
}

/// Detects a Unicode space after a key's colon, which YAML does not treat as whitespace.
fn diagnose_unicode_space(text: &str, number: usize) -> Option<SyntaxErrorDiagnosis> {
    let (key, value) = text.lines().nth(number.checked_sub(1)?)?.split_once(':')?;
    let space = value.chars().next().filter(|c| c.is_whitespace() && !c.is_ascii())?;
    let name = match space {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a non-breaking space",
        _ => "a special space",
    };
    let place = Place { line: number, column: key.chars().count() + 2 };
    let problem = format!("{name} (U+{:04X}) follows the colon", u32::from(space));
    Some((place, problem, "replace it with an ordinary space".into()))
}

/// Detects an unquoted value that starts with a YAML indicator such as `*` or `@`.
fn diagnose_leading_indicator(text: &str, place: Place, info: &str) -> Option<SyntaxErrorDiagnosis> {
    if !info.contains("anchor") && !info.contains("unexpected character") {
        return None;
    }
    let first = character_at(text, place)?;
    let problem = match info.contains("unknown anchor") {
        true => format!("`{first}` begins an alias, and there is no anchor of its name before"),
        false => format!("no value can begin with `{first}`"),
    };
    Some((place, problem, format!("quote a value that begins with `{first}`")))
}

fn look_up_explanation(place: Place, info: &str) -> Option<SyntaxErrorDiagnosis> {
    let (_, problem, suggestion) = SYNTAX_ERROR_HINTS.iter().find(|(rule, ..)| info.contains(rule))?;
    Some((place, (*problem).into(), (*suggestion).into()))
}

/// Detects an unclosed `[` or `{`.
fn diagnose_unclosed_bracket(text: &str, place: Place, open: Place) -> Option<SyntaxErrorDiagnosis> {
    let bracket = character_at(text, open).filter(|c| "[{".contains(*c))?;
    let close = if bracket == '[' { ']' } else { '}' };
    if text_from_position(text, place).trim().is_empty() {
        return Some((open, format!("this `{bracket}` is never closed"), format!("add a `{close}`")));
    }
    let problem = format!("expected `,` or `{close}`, for the `{bracket}` on line {}", open.line);
    let suggestion = "put commas between values, close what is open, and quote a value with `: `, a comma or a bracket in it";
    Some((place, problem, suggestion.into()))
}

/// Detects wrong indentation, and missing or extra colons and dashes.
fn diagnose_line_structure(text: &str, place: Place, info: &str) -> Option<SyntaxErrorDiagnosis> {
    if !LINE_STRUCTURE_ERRORS.iter().any(|rule| info.contains(rule)) {
        return None;
    }
    let lines = content_lines_up_to(text, place.line);
    if let Some(diagnosis) =
        lines.iter().rev().take(2).find_map(|line| diagnose_unicode_space(text, line.number))
    {
        return Some(diagnosis);
    }
    let is_word = |c: char| c.is_alphanumeric() || "_-.\"'".contains(c);
    let is_bare = |line: &&Line<'_>| line.content.chars().all(is_word) && !line.content.starts_with('-');
    if let Some(line) = lines.iter().rev().take(2).find(is_bare) {
        let place = Place { line: line.number, column: line.indent + 1 };
        let suggestion = "write `KEY: VALUE`, or `KEY:` above what belongs to it";
        return Some((place, "this line has no colon".into(), suggestion.into()));
    }
    if let Some((own, neighbours)) = find_misaligned_indent(&lines, place.line) {
        let problem = format!("this line is indented by {own}, its neighbours by {neighbours}");
        return Some((place, problem, "indent what belongs together alike".into()));
    }
    if info.contains("'-' indicator") {
        let problem = "this line is in a list and does not begin with `- `";
        return Some((place, problem.into(), "begin it with `- `, or indent it by less".into()));
    }
    let is_glued = |line: &&Line<'_>| {
        line.content.contains(':') && !line.content.contains(": ") && !line.content.ends_with(':')
    };
    if let Some(line) = lines.iter().rev().nth(1).filter(is_glued) {
        let place = Place { line: line.number, column: line.indent + 1 };
        let problem = "there is no space after the colon";
        return Some((place, problem.into(), "write `KEY: VALUE`".into()));
    }
    let has_two = lines.last().is_some_and(|line| line.content.matches(": ").count() > 1);
    let suggestion = "put a value with a `: ` in it in quotes";
    has_two.then(|| (place, "a second `: ` on this line".into(), suggestion.into()))
}

fn character_at(text: &str, place: Place) -> Option<char> {
    text.lines().nth(place.line.checked_sub(1)?)?.chars().nth(place.column.checked_sub(1)?)
}

/// Returns the text from `place` to the end.
fn text_from_position(text: &str, place: Place) -> &str {
    let mut start = 0;
    for line in text.split_inclusive('\n').take(place.line.saturating_sub(1)) {
        start += line.len();
    }
    let column = text[start..].char_indices().nth(place.column.saturating_sub(1));
    column.map_or("", |(index, _)| &text[start + index..])
}

fn content_lines_up_to(text: &str, last: usize) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for (index, line) in text.lines().enumerate().take(last) {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        let content = content.split(" #").next().unwrap_or(content).trim_end();
        if !content.is_empty() && !content.starts_with('#') {
            lines.push(Line { number: index + 1, indent, content });
        }
    }
    lines
}

/// Returns the actual and expected indentation of line `number`, if it aligns with no open block.
fn find_misaligned_indent(lines: &[Line<'_>], number: usize) -> Option<(usize, usize)> {
    let (last, before) = lines.split_last().filter(|(last, _)| last.number == number)?;
    let mut open: Vec<usize> = Vec::new();
    let mut closed = None;
    for line in before {
        open.retain(|indent| *indent <= line.indent);
        let mut column = line.indent;
        let mut content = line.content;
        loop {
            if open.last() != Some(&column) {
                open.push(column);
            }
            // The content after a list dash starts a new indentation level.
            let Some(item) = content.strip_prefix("- ") else { break };
            column += content.len() - item.trim_start().len();
            content = item.trim_start();
        }
    }
    while let Some(indent) = open.pop_if(|indent| *indent > last.indent) {
        closed = Some(indent);
    }
    let opens = before.last().is_none_or(|line| line.content.ends_with([':', '-', '|', '>']));
    match open.last() {
        Some(indent) if *indent == last.indent => None,
        _ if closed.is_some() => Some((last.indent, closed?)),
        Some(indent) if !opens => Some((last.indent, *indent)),
        _ => None,
    }
}

//! Parses and evaluates Consul's `filter` expressions, which select entries of a response.
//!
//! The operators are `==`, `!=`, `is empty`, `in`, `contains` and `matches`, with negations, `and`, `or`,
//! `not` and parentheses. A selector that passes through a list matches if any item does. Length, depth and
//! regex size are limited.

use std::{iter::Peekable, str::Chars, vec};

use gogate_config::problem::shown;
use regex::{Regex, RegexBuilder};
use serde_json::Value;

use crate::error::ApiError;

const EXPRESSION_BYTES_MAX: usize = 2048;
const NESTING_DEPTH_MAX: usize = 32;

/// Maximum size of one compiled regex.
const COMPILED_REGEX_BYTES_MAX: usize = 64 << 10;

/// A field whose name has one of these suffixes is a map, so a filter may refer to any key in it, as in
/// `ServiceMeta.version`.
const MAP_FIELD_SUFFIXES: [&str; 2] = ["Meta", "TaggedAddresses"];

pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Match { selector: Vec<String>, test: Predicate, is_negated: bool },
}

pub(super) enum Predicate {
    Equals(String),
    Contains(String),
    Matches(Regex),
    IsEmpty,
}

#[derive(PartialEq)]
enum Token {
    /// An unquoted keyword, operator, selector or value, split at dots.
    Word(Vec<String>),
    Quoted(String),
}

struct Parser(Peekable<vec::IntoIter<Token>>);

fn invalid_filter(problem: &str) -> ApiError {
    ApiError::Malformed(format!("`filter` is not understood: {problem}"))
}

fn tokenize(text: &str) -> Result<Vec<Token>, ApiError> {
    let is_word = |char: &char| char.is_alphanumeric() || "_-.:/".contains(*char);
    let (mut chars, mut tokens) = (text.chars().peekable(), Vec::new());
    while let Some(char) = chars.next() {
        tokens.push(match char {
            _ if char.is_whitespace() => continue,
            '"' | '`' => Token::Quoted(read_quoted(&mut chars, char)?),
            '(' | ')' => Token::Word(vec![char.into()]),
            '=' | '!' if chars.next_if_eq(&'=').is_some() => Token::Word(vec![format!("{char}=")]),
            _ if is_word(&char) => {
                let word: String =
                    [char].into_iter().chain(std::iter::from_fn(|| chars.next_if(is_word))).collect();
                let mut parts: Vec<String> = word.split('.').map(str::to_owned).collect();
                while chars.next_if_eq(&'[').is_some() {
                    let quote = chars.next_if(|char| matches!(char, '"' | '`'));
                    parts.push(read_quoted(
                        &mut chars,
                        quote.ok_or_else(|| invalid_filter("a key in brackets needs quotes"))?,
                    )?);
                    chars.next_if_eq(&']').ok_or_else(|| invalid_filter("`]` is missing"))?;
                }
                Token::Word(parts)
            }
            _ => return Err(invalid_filter(&format!("unexpected `{}`", shown(&char.to_string())))),
        });
    }
    Ok(tokens)
}

/// Reads a string up to its closing quote.
fn read_quoted(chars: &mut Peekable<Chars<'_>>, quote: char) -> Result<String, ApiError> {
    let mut text = String::new();
    loop {
        match chars.next().ok_or_else(|| invalid_filter("a quote is not closed"))? {
            char if char == quote => return Ok(text),
            '\\' if quote == '"' => {
                text.push(chars.next_if(|char| matches!(char, '"' | '\\')).unwrap_or('\\'));
            }
            char => text.push(char),
        }
    }
}

/// Returns whether `holds` is true for any value at `selector`. A missing value is treated as null.
fn any_selected_value_matches(value: &Value, selector: &[String], holds: &impl Fn(&Value) -> bool) -> bool {
    match (value, selector.split_first()) {
        (_, None) => holds(value),
        (Value::Array(items), Some(_)) => {
            items.iter().any(|item| any_selected_value_matches(item, selector, holds))
        }
        (_, Some((first, rest))) => any_selected_value_matches(&value[first], rest, holds),
    }
}

impl Filter {
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(invalid_filter(&format!("it has more than {EXPRESSION_BYTES_MAX} bytes")));
        }
        let mut parser = Parser(tokenize(text)?.into_iter().peekable());
        let filter = parser.parse_expression(0)?;
        parser.0.next().map_or(Ok(filter), |_| Err(invalid_filter("expected `and` or `or`")))
    }

    /// Rejects a selector that does not exist in the `sample` entry, because it would silently match nothing.
    pub(super) fn validate_selectors(&self, sample: Option<&Value>) -> Result<(), ApiError> {
        match (self, sample) {
            (_, None) => Ok(()),
            (Self::Any(all) | Self::All(all), _) => {
                all.iter().try_for_each(|one| one.validate_selectors(sample))
            }
            (Self::Not(filter), _) => filter.validate_selectors(sample),
            (Self::Match { selector, .. }, Some(sample)) => {
                let map =
                    selector.iter().position(|part| MAP_FIELD_SUFFIXES.iter().any(|map| part.ends_with(map)));
                let fields = map.map_or(&selector[..], |index| &selector[..=index]);
                if any_selected_value_matches(sample, fields, &|value| !value.is_null()) {
                    return Ok(());
                }
                Err(invalid_filter(&format!("these entries have no `{}`", shown(&selector.join(".")))))
            }
        }
    }

    pub(super) fn matches(&self, entry: &Value) -> bool {
        match self {
            Self::Any(all) => all.iter().any(|one| one.matches(entry)),
            Self::All(all) => all.iter().all(|one| one.matches(entry)),
            Self::Not(filter) => !filter.matches(entry),
            Self::Match { selector, test, is_negated } => {
                any_selected_value_matches(entry, selector, &|value| test.matches_value(value) != *is_negated)
            }
        }
    }
}

impl Predicate {
    fn matches_value(&self, value: &Value) -> bool {
        match (self, value) {
            (Self::Equals(wanted), Value::String(text)) => text == wanted,
            (Self::Equals(wanted), Value::Number(number)) => number.as_u64() == wanted.parse().ok(),
            (Self::Equals(wanted), Value::Bool(flag)) => wanted.parse() == Ok(*flag),
            (Self::Contains(wanted), Value::String(text)) => text.contains(wanted),
            (Self::Contains(wanted), Value::Array(items)) => items.iter().any(|item| item == wanted),
            (Self::Contains(wanted), Value::Object(map)) => map.contains_key(wanted),
            (Self::Matches(pattern), Value::String(text)) => pattern.is_match(text),
            (Self::IsEmpty, Value::String(text)) => text.is_empty(),
            (Self::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Self::IsEmpty, Value::Object(map)) => map.is_empty(),
            (Self::IsEmpty, Value::Null) => true,
            _ => false,
        }
    }
}

impl Parser {
    /// Consumes the next token if it is `word`.
    fn consume_keyword(&mut self, word: &str) -> bool {
        self.0.next_if(|token| matches!(token, Token::Word(parts) if parts[..] == [word])).is_some()
    }

    fn parse_expression(&mut self, depth: usize) -> Result<Filter, ApiError> {
        let mut any = Vec::new();
        while any.is_empty() || self.consume_keyword("or") {
            let mut all = Vec::new();
            while all.is_empty() || self.consume_keyword("and") {
                all.push(self.parse_term(depth)?);
            }
            any.push(Filter::All(all));
        }
        Ok(Filter::Any(any))
    }

    fn parse_term(&mut self, depth: usize) -> Result<Filter, ApiError> {
        if depth >= NESTING_DEPTH_MAX {
            return Err(invalid_filter(&format!("it is nested more than {NESTING_DEPTH_MAX} deep")));
        }
        if self.consume_keyword("not") {
            return Ok(Filter::Not(Box::new(self.parse_term(depth + 1)?)));
        }
        if self.consume_keyword("(") {
            let inner = self.parse_expression(depth + 1)?;
            return if self.consume_keyword(")") { Ok(inner) } else { Err(invalid_filter("`)` is missing")) };
        }
        let first = self.next_token()?;
        let is = self.consume_keyword("is");
        let is_negated = self.consume_keyword("not");
        let (selector, test, is_negated) = if is {
            self.consume_keyword("empty")
                .then_some((first, Predicate::IsEmpty, is_negated))
                .ok_or_else(|| invalid_filter("expected `empty`"))?
        } else if self.consume_keyword("in") {
            (self.next_token()?, Predicate::Contains(first.text()), is_negated)
        } else if self.consume_keyword("contains") {
            (first, Predicate::Contains(self.next_token()?.text()), is_negated)
        } else if self.consume_keyword("matches") {
            let pattern =
                RegexBuilder::new(&self.next_token()?.text()).size_limit(COMPILED_REGEX_BYTES_MAX).build();
            (
                first,
                Predicate::Matches(
                    pattern.map_err(|_| invalid_filter("a pattern is not valid, or too large"))?,
                ),
                is_negated,
            )
        } else if !is_negated && self.consume_keyword("==") {
            (first, Predicate::Equals(self.next_token()?.text()), false)
        } else if !is_negated && self.consume_keyword("!=") {
            (first, Predicate::Equals(self.next_token()?.text()), true)
        } else {
            return Err(invalid_filter("expected ==, !=, is, in, contains or matches"));
        };
        match selector {
            Token::Word(selector) => Ok(Filter::Match { selector, test, is_negated }),
            Token::Quoted(text) => {
                Err(invalid_filter(&format!("expected a selector, found \"{}\"", shown(&text))))
            }
        }
    }

    fn next_token(&mut self) -> Result<Token, ApiError> {
        self.0.next().ok_or_else(|| invalid_filter("it ends too early"))
    }
}

impl Token {
    fn text(self) -> String {
        match self {
            Self::Word(parts) => parts.join("."),
            Self::Quoted(text) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn matches_sample_entry(text: &str) -> Result<bool, ApiError> {
        let entry = json!({
            "Service": { "Service": "api", "Port": 80, "Tags": ["v2", "eu"], "Meta": { "a.b": "x\"y", "version": "1.2" } },
            "Checks": [{ "Status": "passing" }, { "Status": "warning" }],
        });
        let filter = Filter::parse(text)?;
        filter.validate_selectors(Some(&entry)).map(|()| filter.matches(&entry))
    }

    #[test]
    fn entries_are_selected_as_consul_does() {
        for (text, expected) in [
            (r#"Service.Service == "api""#, true),
            ("Service.Port==80 and Service.Meta.version == 1.2", true),
            (r#"Service.Meta["a.b"] == "x\"y""#, true),
            (r#""v2" in Service.Tags and v1 not in Service.Tags"#, true),
            ("Service.Tags contains `v`", false),
            ("version in Service.Meta", true),
            ("Service.Meta.none != x and Service.Meta.none is empty", true),
            ("Service.Tags is not empty", true),
            (r#"Service.Service matches "^a.i$""#, true),
            ("Checks.Status == warning", true),
            ("Service.Port == 1 and Service.Port == 2 or Service.Port == 80", true),
            ("Service.Port == 1 and (Service.Port == 2 or Service.Port == 80)", false),
            ("not Checks.Status == critical", true),
        ] {
            assert_eq!(matches_sample_entry(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let deep = "(".repeat(1000);
        for text in [
            "Service",
            "Service.Prot == 1",
            "Service.Port = 1",
            "\"a",
            "a[b] == c",
            "Service.Port == 1 x",
            &deep,
        ] {
            assert!(matches_sample_entry(text).is_err(), "{text}");
        }
    }
}

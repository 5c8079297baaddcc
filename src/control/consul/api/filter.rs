//! Consul's `filter`: an expression that selects among the entries of a response.
//!
//! It has `==`, `!=`, `is empty`, `in`, `contains` and `matches` with their negations, `and`, `or`, `not` and parentheses. A
//! selector that passes through a list holds if it does for any item. Invariant: its length, depth and patterns are bounded.

use std::{iter::Peekable, str::Chars, vec};

use regex::{Regex, RegexBuilder};
use serde_json::Value;

use crate::{config::problem::shown, control::admin::error::ApiError};

const BYTES_MAX: usize = 2048;
const DEPTH_MAX: usize = 32;

/// Of one compiled pattern.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// Selectors of fields that are maps end so: any key may follow.
const MAPS: [&str; 2] = ["Meta", "TaggedAddresses"];

pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Match { selector: Vec<String>, test: Test, is_negated: bool },
}

pub(super) enum Test {
    Equals(String),
    Contains(String),
    Matches(Regex),
    IsEmpty,
}

#[derive(PartialEq)]
enum Token {
    /// A keyword, an operator, a selector or a value without quotes, in its parts.
    Word(Vec<String>),
    Quoted(String),
}

struct Parser(Peekable<vec::IntoIter<Token>>);

fn wrong(problem: &str) -> ApiError {
    ApiError::Malformed(format!("`filter` is not understood: {problem}"))
}

fn tokens(text: &str) -> Result<Vec<Token>, ApiError> {
    let is_word = |char: &char| char.is_alphanumeric() || "_-.:/".contains(*char);
    let (mut chars, mut tokens) = (text.chars().peekable(), Vec::new());
    while let Some(char) = chars.next() {
        tokens.push(match char {
            _ if char.is_whitespace() => continue,
            '"' | '`' => Token::Quoted(quoted(&mut chars, char)?),
            '(' | ')' => Token::Word(vec![char.into()]),
            '=' | '!' if chars.next_if_eq(&'=').is_some() => Token::Word(vec![format!("{char}=")]),
            _ if is_word(&char) => {
                let word: String =
                    [char].into_iter().chain(std::iter::from_fn(|| chars.next_if(is_word))).collect();
                let mut parts: Vec<String> = word.split('.').map(str::to_owned).collect();
                while chars.next_if_eq(&'[').is_some() {
                    let quote = chars.next_if(|char| matches!(char, '"' | '`'));
                    parts.push(quoted(
                        &mut chars,
                        quote.ok_or_else(|| wrong("a key in brackets needs quotes"))?,
                    )?);
                    chars.next_if_eq(&']').ok_or_else(|| wrong("`]` is missing"))?;
                }
                Token::Word(parts)
            }
            _ => return Err(wrong(&format!("unexpected `{}`", shown(&char.to_string())))),
        });
    }
    Ok(tokens)
}

/// What comes before the closing quote.
fn quoted(chars: &mut Peekable<Chars<'_>>, quote: char) -> Result<String, ApiError> {
    let mut text = String::new();
    loop {
        match chars.next().ok_or_else(|| wrong("a quote is not closed"))? {
            char if char == quote => return Ok(text),
            '\\' if quote == '"' => {
                text.push(chars.next_if(|char| matches!(char, '"' | '\\')).unwrap_or('\\'));
            }
            char => text.push(char),
        }
    }
}

/// Whether `holds` for anything that `selector` leads to; what is missing is null.
fn any_at(value: &Value, selector: &[String], holds: &impl Fn(&Value) -> bool) -> bool {
    match (value, selector.split_first()) {
        (_, None) => holds(value),
        (Value::Array(items), Some(_)) => items.iter().any(|item| any_at(item, selector, holds)),
        (_, Some((first, rest))) => any_at(&value[first], rest, holds),
    }
}

// === impl Filter ===

impl Filter {
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        if text.len() > BYTES_MAX {
            return Err(wrong(&format!("it has more than {BYTES_MAX} bytes")));
        }
        let mut parser = Parser(tokens(text)?.into_iter().peekable());
        let filter = parser.any(0)?;
        parser.0.next().map_or(Ok(filter), |_| Err(wrong("expected `and` or `or`")))
    }

    /// Refuses a selector that entries like `sample` do not have: it would silently select nothing.
    pub(super) fn check(&self, sample: Option<&Value>) -> Result<(), ApiError> {
        match (self, sample) {
            (_, None) => Ok(()),
            (Self::Any(all) | Self::All(all), _) => all.iter().try_for_each(|one| one.check(sample)),
            (Self::Not(filter), _) => filter.check(sample),
            (Self::Match { selector, .. }, Some(sample)) => {
                let map = selector.iter().position(|part| MAPS.iter().any(|map| part.ends_with(map)));
                let fields = map.map_or(&selector[..], |place| &selector[..=place]);
                if any_at(sample, fields, &|value| !value.is_null()) {
                    return Ok(());
                }
                Err(wrong(&format!("these entries have no `{}`", shown(&selector.join(".")))))
            }
        }
    }

    pub(super) fn matches(&self, entry: &Value) -> bool {
        match self {
            Self::Any(all) => all.iter().any(|one| one.matches(entry)),
            Self::All(all) => all.iter().all(|one| one.matches(entry)),
            Self::Not(filter) => !filter.matches(entry),
            Self::Match { selector, test, is_negated } => {
                any_at(entry, selector, &|value| test.holds(value) != *is_negated)
            }
        }
    }
}

impl Test {
    fn holds(&self, value: &Value) -> bool {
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

// === impl Parser ===

impl Parser {
    /// Takes the word if it comes next.
    fn takes(&mut self, word: &str) -> bool {
        self.0.next_if(|token| matches!(token, Token::Word(parts) if parts[..] == [word])).is_some()
    }

    fn any(&mut self, depth: usize) -> Result<Filter, ApiError> {
        let mut any = Vec::new();
        while any.is_empty() || self.takes("or") {
            let mut all = Vec::new();
            while all.is_empty() || self.takes("and") {
                all.push(self.one(depth)?);
            }
            any.push(Filter::All(all));
        }
        Ok(Filter::Any(any))
    }

    fn one(&mut self, depth: usize) -> Result<Filter, ApiError> {
        if depth >= DEPTH_MAX {
            return Err(wrong(&format!("it is nested more than {DEPTH_MAX} deep")));
        }
        if self.takes("not") {
            return Ok(Filter::Not(Box::new(self.one(depth + 1)?)));
        }
        if self.takes("(") {
            let inner = self.any(depth + 1)?;
            return if self.takes(")") { Ok(inner) } else { Err(wrong("`)` is missing")) };
        }
        let first = self.token()?;
        let is = self.takes("is");
        let is_negated = self.takes("not");
        let (selector, test, is_negated) = if is {
            self.takes("empty")
                .then_some((first, Test::IsEmpty, is_negated))
                .ok_or_else(|| wrong("expected `empty`"))?
        } else if self.takes("in") {
            (self.token()?, Test::Contains(first.text()), is_negated)
        } else if self.takes("contains") {
            (first, Test::Contains(self.token()?.text()), is_negated)
        } else if self.takes("matches") {
            let pattern = RegexBuilder::new(&self.token()?.text()).size_limit(PATTERN_BYTES_MAX).build();
            (
                first,
                Test::Matches(pattern.map_err(|_| wrong("a pattern is not valid, or too large"))?),
                is_negated,
            )
        } else if !is_negated && self.takes("==") {
            (first, Test::Equals(self.token()?.text()), false)
        } else if !is_negated && self.takes("!=") {
            (first, Test::Equals(self.token()?.text()), true)
        } else {
            return Err(wrong("expected ==, !=, is, in, contains or matches"));
        };
        match selector {
            Token::Word(selector) => Ok(Filter::Match { selector, test, is_negated }),
            Token::Quoted(text) => Err(wrong(&format!("expected a selector, found \"{}\"", shown(&text)))),
        }
    }

    fn token(&mut self) -> Result<Token, ApiError> {
        self.0.next().ok_or_else(|| wrong("it ends too early"))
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

    fn selects(text: &str) -> Result<bool, ApiError> {
        let entry = json!({
            "Service": { "Service": "api", "Port": 80, "Tags": ["v2", "eu"], "Meta": { "a.b": "x\"y", "version": "1.2" } },
            "Checks": [{ "Status": "passing" }, { "Status": "warning" }],
        });
        let filter = Filter::parse(text)?;
        filter.check(Some(&entry)).map(|()| filter.matches(&entry))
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
            assert_eq!(selects(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn what_is_not_understood_is_refused() {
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
            assert!(selects(text).is_err(), "{text}");
        }
    }
}

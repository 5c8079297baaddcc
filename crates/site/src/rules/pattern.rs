//! The paths that a rule matches. A pattern has placeholders for whole segments, followed by at most one splat, so matching
//! never backtracks.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// The characters that are escaped within a segment, so that a matched value is safe in a `Location` header.
const ESCAPED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'/').add(b'<').add(b'>').add(b'?').add(b'\\');

/// The name under which the value of `*` can be used in a destination.
const SPLAT: &str = "splat";

/// A path in which each character has one spelling, so that `/ü`, `/%C3%BC` and `/%c3%bc` are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CanonicalPath(pub(super) String);

#[derive(Debug)]
pub(super) struct Pattern(Vec<Token>);

#[derive(Debug)]
enum Token {
    Literal(String),
    Placeholder(String),
    /// Any text that is followed by this suffix.
    Splat(String),
}

/// The name and the value of each placeholder.
pub(super) type Captures<'a> = Vec<(&'a str, &'a str)>;

impl CanonicalPath {
    /// Converts a path, which may be percent-encoded.
    pub fn new(path: &str) -> Self {
        let mut canonical = String::with_capacity(path.len());
        for (index, segment) in path.split('/').enumerate() {
            canonical.extend((index > 0).then_some('/'));
            canonical.extend(percent_encode(&Cow::from(percent_decode_str(segment)), ESCAPED));
        }
        Self(canonical)
    }

    /// Returns the path without its final slash, which rules ignore.
    pub(super) fn trimmed(&self) -> &str {
        self.0.strip_suffix('/').unwrap_or(&self.0)
    }
}

pub(super) fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

impl Pattern {
    pub(super) fn parse(source: &str) -> Result<Self, String> {
        if !source.starts_with('/') {
            return Err("a rule must begin with a path such as /old; to match a host, use a route".into());
        }
        if source.contains(['?', '#']) {
            return Err("a rule cannot match a query or a fragment; to match a query, use a route".into());
        }
        let canonical = CanonicalPath::new(source);
        let (start, suffix) = match canonical.trimmed().split_once('*') {
            Some((_, suffix)) if suffix.contains('*') || suffix.contains("/:") => {
                return Err("a splat (*) cannot be followed by another splat or a placeholder".into());
            }
            Some((start, suffix)) => (start, Some(suffix)),
            None => (canonical.trimmed(), None),
        };
        let mut tokens = Vec::new();
        for segment in start.split_inclusive('/') {
            match segment.strip_prefix(':').map(|name| name.strip_suffix('/').ok_or(name)) {
                None => tokens.push(Token::Literal(segment.into())),
                Some(Ok(name) | Err(name)) if name.is_empty() || !name.chars().all(is_name_character) => {
                    return Err("a placeholder must be a whole segment, such as /:year/".into());
                }
                Some(Ok(name)) => {
                    tokens.extend([Token::Placeholder(name.into()), Token::Literal("/".into())]);
                }
                Some(Err(name)) => tokens.push(Token::Placeholder(name.into())),
            }
        }
        tokens.extend(suffix.map(|suffix| Token::Splat(suffix.into())));
        Ok(Self(tokens))
    }

    /// Returns the only path that matches, without a final slash, or `None` if the pattern has a splat or a placeholder.
    pub(super) fn exact_path(&self) -> Option<String> {
        self.0
            .iter()
            .map(|token| if let Token::Literal(text) = token { Some(text.as_str()) } else { None })
            .collect()
    }

    /// Returns whether the pattern is `/*`.
    pub(super) fn matches_all(&self) -> bool {
        matches!(&self.0[..], [Token::Literal(root), Token::Splat(suffix)] if root == "/" && suffix.is_empty())
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.0.iter().any(|token| match token {
            Token::Literal(_) => false,
            Token::Placeholder(own) => own == name,
            Token::Splat(_) => name == SPLAT,
        })
    }

    /// Returns `None` if the path does not match. `/blog/*` also matches `/blog`.
    pub(super) fn captures<'a>(&'a self, path: &'a CanonicalPath) -> Option<Captures<'a>> {
        let (mut rest, mut captures) = (path.0.as_str(), Vec::new());
        for token in &self.0 {
            match token {
                Token::Literal(text) if text.strip_suffix('/') == Some(rest) => rest = "",
                Token::Literal(text) => rest = rest.strip_prefix(text.as_str())?,
                Token::Placeholder(name) => {
                    let (value, after) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                    captures.push((name.as_str(), Some(value).filter(|value| !value.is_empty())?));
                    rest = after;
                }
                Token::Splat(suffix) => {
                    let value = [rest, rest.trim_end_matches('/')]
                        .into_iter()
                        .find_map(|rest| rest.strip_suffix(suffix.as_str()));
                    captures.push((SPLAT, value?));
                    rest = "";
                }
            }
        }
        matches!(rest, "" | "/").then_some(captures)
    }
}

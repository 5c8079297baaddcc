//! A parser for the subset of [EDN](https://github.com/edn-format/edn) that operation logs use.

use std::{
    fmt::{self, Display, Formatter},
    iter::Peekable,
    str::CharIndices,
};

/// Maximum nesting depth, which bounds the parser's recursion.
const DEPTH_MAX: usize = 16;

/// An EDN value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edn {
    Nil,
    /// A string, without its quotes and with escapes resolved.
    Text(String),
    /// The source text of a number, keyword (including its colon), symbol or boolean.
    Word(String),
    /// A vector `[…]`, list `(…)` or set `#{…}`.
    List(Vec<Edn>),
    Map(Vec<(Edn, Edn)>),
}

/// Parses a string that contains exactly one EDN value.
pub fn read(text: &str) -> Result<Edn, String> {
    let mut reader = Reader { text, chars: text.char_indices().peekable() };
    let value = reader.parse_value(0)?;
    match reader.peek_after_whitespace() {
        None => Ok(value),
        Some((at, _)) => Err(format!("`{}` follows the value", &text[at..])),
    }
}

struct Reader<'a> {
    text: &'a str,
    chars: Peekable<CharIndices<'a>>,
}

impl Reader<'_> {
    /// Skips whitespace and commas, and peeks at the next character.
    fn peek_after_whitespace(&mut self) -> Option<(usize, char)> {
        while self.chars.next_if(|(_, character)| character.is_whitespace() || *character == ',').is_some() {}
        self.chars.peek().copied()
    }

    fn parse_value(&mut self, depth: usize) -> Result<Edn, String> {
        if depth > DEPTH_MAX {
            return Err("the value is nested too deeply".to_owned());
        }
        let (start, first) = self.peek_after_whitespace().ok_or("a value is missing")?;
        match first {
            '"' => self.parse_string(),
            '[' => self.parse_list(']', depth),
            '(' => self.parse_list(')', depth),
            '{' => self.map(depth),
            '#' if self.text[start..].starts_with("#{") => {
                self.chars.next();
                self.parse_list('}', depth)
            }
            ']' | ')' | '}' => Err(format!("unmatched `{first}`")),
            _ => Ok(self.word(start)),
        }
    }

    fn word(&mut self, start: usize) -> Edn {
        let ends = |character: char| character.is_whitespace() || ",\"[](){}".contains(character);
        while self.chars.next_if(|(_, character)| !ends(*character)).is_some() {}
        let end = self.chars.peek().map_or(self.text.len(), |(at, _)| *at);
        match &self.text[start..end] {
            "nil" => Edn::Nil,
            word => Edn::Word(word.to_owned()),
        }
    }

    fn parse_string(&mut self) -> Result<Edn, String> {
        self.chars.next();
        let mut string = String::new();
        loop {
            match self.chars.next() {
                None => return Err("a string is not closed".to_owned()),
                Some((_, '"')) => return Ok(Edn::Text(string)),
                Some((_, '\\')) => string.push(match self.chars.next() {
                    Some((_, character @ ('"' | '\\'))) => character,
                    Some((_, 'n')) => '\n',
                    Some((_, 't')) => '\t',
                    Some((_, 'r')) => '\r',
                    _ => return Err("a string has an unknown escape".to_owned()),
                }),
                Some((_, character)) => string.push(character),
            }
        }
    }

    fn parse_list(&mut self, close: char, depth: usize) -> Result<Edn, String> {
        self.chars.next();
        let mut list = Vec::new();
        loop {
            match self.peek_after_whitespace() {
                None => return Err(format!("`{close}` is missing")),
                Some((_, character)) if character == close => {
                    self.chars.next();
                    return Ok(Edn::List(list));
                }
                Some(_) => list.push(self.parse_value(depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Edn, String> {
        let Edn::List(list) = self.parse_list('}', depth)? else {
            unreachable!("`list` always returns a list")
        };
        let mut list = list.into_iter();
        let mut map = Vec::new();
        while let Some(key) = list.next() {
            let value = list.next().ok_or_else(|| format!("`{key}` has no value"))?;
            map.push((key, value));
        }
        Ok(Edn::Map(map))
    }
}

/// Formats the value for messages, leaving out the quotes of strings.
impl Display for Edn {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Text(text) | Self::Word(text) => f.write_str(text),
            Self::List(list) => {
                let words: Vec<String> = list.iter().map(Self::to_string).collect();
                write!(f, "[{}]", words.join(" "))
            }
            Self::Map(map) => {
                let words: Vec<String> = map.iter().map(|(key, value)| format!("{key} {value}")).collect();
                write!(f, "{{{}}}", words.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(text: &str) -> Edn {
        Edn::Word(text.to_owned())
    }

    #[test]
    fn scalars_and_collections_are_parsed() {
        assert_eq!(read(" nil ").unwrap(), Edn::Nil);
        assert_eq!(read("\t-3").unwrap(), word("-3"));
        assert_eq!(read(":timed-out").unwrap(), word(":timed-out"));
        assert_eq!(read("[0 nil]").unwrap(), Edn::List(vec![word("0"), Edn::Nil]));
        assert_eq!(read("#{1}").unwrap(), Edn::List(vec![word("1")]));
        assert_eq!(read(r#""x \"1\"\n ü""#).unwrap(), Edn::Text("x \"1\"\n ü".to_owned()));
        let map = read("{:a 1,:b {}}").unwrap();
        assert_eq!(map, Edn::Map(vec![(word(":a"), word("1")), (word(":b"), Edn::Map(vec![]))]));
        assert_eq!(map.to_string(), "{:a 1, :b {}}");
    }

    #[test]
    fn malformed_edn_is_rejected() {
        let nested = "[".repeat(1000);
        for text in ["", "]", "[1", "\"x", "\"\\q\"", "{:a}", "1 2", "{:a 1} x", &*nested] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}

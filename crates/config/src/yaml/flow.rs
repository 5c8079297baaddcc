//! Parses the simple subset of YAML's flow style that programs write: JSON, in which words need no quotes.
//!
//! Every function returns `None` for input outside the subset, whether or not that input is valid YAML.

use super::{Node, Style, Value, scalar_size, tree_size_max};
use crate::problem::Place;

/// Maximum nesting depth of the subset.
pub(super) const FLOW_DEPTH_MAX: usize = 16;

/// Maximum length of a key in the subset. YAML limits some keys to 1,024 characters.
const KEY_BYTES_MAX: usize = 512;

pub(super) struct FlowParser<'a> {
    text: &'a str,
    offset: usize,
    line: usize,
    /// The offset of the current line plus the UTF-8 continuation bytes since then, because columns count characters.
    column_origin: usize,
    /// The size of the parsed nodes, in the units of [`tree_size_max`].
    pub(super) size: usize,
}

impl<'a> FlowParser<'a> {
    /// Creates a parser for `text`, which begins at the start of line number `line`.
    pub(super) fn new(text: &'a str, line: usize) -> Self {
        Self { text, offset: 0, line, column_origin: 0, size: 0 }
    }

    /// Returns the text that has been consumed.
    pub(super) fn consumed(&self) -> &'a str {
        &self.text[..self.offset]
    }

    /// Skips spaces and line breaks, and returns the next byte without consuming it.
    pub(super) fn skip_spaces(&mut self) -> Option<u8> {
        loop {
            match *self.rest().first()? {
                b' ' => {}
                b'\n' => (self.line, self.column_origin) = (self.line + 1, self.offset + 1),
                byte => return Some(byte),
            }
            self.offset += 1;
        }
    }

    /// Consumes `expected` if the remaining text begins with it.
    pub(super) fn consume<const N: usize>(&mut self, expected: &[u8; N]) -> Option<()> {
        (self.rest().first_chunk() == Some(expected)).then(|| self.offset += N)
    }

    /// Parses a mapping that extends to the end of the text.
    pub(super) fn final_mapping(&mut self) -> Option<Node> {
        self.skip_spaces().filter(|byte| *byte == b'{')?;
        self.value(FLOW_DEPTH_MAX).filter(|_| self.skip_spaces().is_none())
    }

    /// Parses a key and the colon after it.
    pub(super) fn key(&mut self) -> Option<Node> {
        let (is_quoted, start) = (self.skip_spaces()? == b'"', self.offset);
        let key = self.value(0).filter(|_| self.offset - start <= KEY_BYTES_MAX)?;
        if is_quoted { self.consume(b":") } else { self.consume(b": ") }.map(|()| key)
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.offset..]
    }

    /// Parses a value with at most `levels` levels of collections.
    fn value(&mut self, levels: usize) -> Option<Node> {
        crate::interruption::checkpoint(2 * size_of::<Node>());
        let first = self.skip_spaces()?;
        let place = Place { line: self.line, column: self.offset - self.column_origin + 1 };
        let value = match first {
            b'{' if levels > 0 => {
                Value::Map(self.members(b'}', |parser| Some((parser.key()?, parser.value(levels - 1)?)))?)
            }
            b'[' if levels > 0 => Value::List(self.members(b']', |parser| parser.value(levels - 1))?),
            b'"' => Value::Scalar { text: self.quoted()?, style: Style::Quoted },
            _ => Value::Scalar { text: self.word()?.to_owned(), style: Style::Plain },
        };
        let node = Node { place, value };
        self.size += node.scalar_text().map_or(1, scalar_size);
        (self.size <= tree_size_max(self.text.len())).then_some(node)
    }

    fn members<T>(&mut self, closer: u8, member: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        self.offset += 1;
        let mut members = Vec::new();
        while self.skip_spaces()? != closer {
            if !members.is_empty() {
                self.consume(b",")?;
            }
            members.push(member(self)?);
        }
        self.offset += 1;
        Some(members)
    }

    fn word(&mut self) -> Option<&'a str> {
        let (rest, start) = (self.rest(), self.offset);
        rest.strip_prefix(b"-")
            .unwrap_or(rest)
            .first()
            .filter(|byte| byte.is_ascii_alphanumeric() || **byte == b'/')?;
        let is_in_word = |byte: &&u8| {
            byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'+' | b'.' | b'-' | b'_' | b'%')
        };
        self.offset += rest.iter().take_while(is_in_word).count();
        self.text.get(start..self.offset)
    }

    fn quoted(&mut self) -> Option<String> {
        let (start, mut has_escapes) = (self.offset, false);
        loop {
            self.offset += 1;
            match self.rest() {
                [b'"', ..] => break,
                // Surrogates are left to the preprocessing, which shifts the positions after them.
                [] | [0..b' ', ..] | [b'\\', b'u', b'd' | b'D', ..] => return None,
                [b'\\', _, ..] => (self.offset, has_escapes) = (self.offset + 1, true),
                [0x80..0xc0, ..] => self.column_origin += 1,
                _ => {}
            }
        }
        self.offset += 1;
        let quoted = &self.text[start..self.offset];
        if has_escapes {
            serde_json::from_str(quoted).ok()
        } else {
            Some(quoted[1..quoted.len() - 1].to_owned())
        }
    }
}

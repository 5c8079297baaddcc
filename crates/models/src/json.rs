//! Validates a JSON object that arrives in chunks, and reports its values without storing them.
//!
//! The scanner has a fixed size and never allocates, so that an open stream stays small. It does not validate UTF-8.

use std::ops::Range;

use super::key::Key;

/// Maximum nesting of objects and arrays, which is the number of bits in [`Scanner::objects`].
const DEPTH_MAX: usize = 128;
/// The number of levels whose keys are reported with every value.
const PATH_LENGTH: usize = 2;
/// The number of bytes that are stored of a key or a short string. Every key that the gateway reads is shorter.
const TEXT_BYTES_MAX: usize = 64;

/// The input is not a JSON object, or is nested too deeply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InvalidJson;

/// A value inside the object. An object or an array is reported when it begins, and any other value when it ends.
#[derive(Debug)]
pub(super) struct Item<'a> {
    /// The number of objects and arrays around the value, which is 1 for a member of the outermost object.
    pub(super) depth: usize,
    /// The keys at depths 1 and 2 that lead to the value. Only the first `depth` of them are valid.
    pub(super) path: [Key; PATH_LENGTH],
    pub(super) key: Key,
    /// The position of the key with its quotes. It is empty for an item of an array.
    pub(super) key_range: Range<usize>,
    pub(super) value: Value<'a>,
    /// The position in the whole input. It includes the quotes of a string, and only the opening bracket of a container.
    pub(super) range: Range<usize>,
    /// The number of bytes by which its escapes make a string longer than its text in UTF-8. It is meaningless for other values.
    pub(super) escape_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Object,
    Array,
    /// A string. It has the start of the content if [`Key::has_short_text`], and is empty otherwise.
    Text(&'a [u8]),
    /// A number, with its value if it is written as an integer from 0 to `u64::MAX`.
    Number(Option<u64>),
    Boolean(bool),
    Null,
}

#[derive(Debug)]
pub(super) struct Scanner {
    state: State,
    depth: usize,
    /// One bit for each open container, which is set for an object. The lowest bit is the innermost container.
    objects: u128,
    path: [Key; PATH_LENGTH],
    key: Key,
    key_range: Range<usize>,
    /// The number of bytes in earlier chunks.
    offset: usize,
    value_start: usize,
    is_in_key: bool,
    integer: Option<u64>,
    text: [u8; TEXT_BYTES_MAX],
    text_length: usize,
    escape_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    FirstKey,
    Key,
    Colon,
    FirstItem,
    Value,
    AfterValue,
    Text,
    Escape,
    Unicode { digits: u8, unit: u32 },
    Number(NumberPart),
    Literal { value: Option<bool>, matched: usize },
    Complete,
}

/// The part of a number that was read last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NumberPart {
    Minus,
    Zero,
    Integer,
    Point,
    Fraction,
    ExponentMark,
    ExponentSign,
    Exponent,
}

impl Default for Scanner {
    fn default() -> Self {
        Self {
            state: State::Start,
            depth: 0,
            objects: 0,
            path: [Key::Other; PATH_LENGTH],
            key: Key::Other,
            key_range: 0..0,
            offset: 0,
            value_start: 0,
            is_in_key: false,
            integer: None,
            text: [0; TEXT_BYTES_MAX],
            text_length: 0,
            escape_bytes: 0,
        }
    }
}

pub(super) fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

impl Scanner {
    pub(super) fn has_begun(&self) -> bool {
        self.state != State::Start
    }

    pub(super) fn is_complete(&self) -> bool {
        self.state == State::Complete
    }

    /// Scans the next chunk, and returns the number of bytes consumed. That is less than the chunk only if the object ends
    /// in it. After an error, the scanner must not be used again.
    pub(super) fn scan(
        &mut self,
        input: &[u8],
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<usize, InvalidJson> {
        let mut at = 0;
        while let Some(&byte) = input.get(at) {
            let position = self.offset + at;
            match self.state {
                State::Complete => break,
                State::Text => {
                    at += self.scan_text(&input[at..], position, visit)?;
                    continue;
                }
                State::Number(part) => {
                    at += self.scan_number(part, &input[at..], position, visit)?;
                    continue;
                }
                State::Escape => self.scan_escape(byte)?,
                State::Unicode { digits, unit } => self.scan_unicode_digit(digits, unit, byte)?,
                State::Literal { value, matched } => {
                    at += self.scan_literal(value, matched, &input[at..], position, visit)?;
                    continue;
                }
                _ if is_whitespace(byte) => {}
                _ => self.scan_structure(byte, position, visit)?,
            }
            at += 1;
        }
        self.offset += at;
        Ok(at)
    }

    fn scan_structure(
        &mut self,
        byte: u8,
        position: usize,
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<(), InvalidJson> {
        let is_in_object = self.objects & 1 == 1;
        match (self.state, byte) {
            (State::Start, b'{') => self.open(true)?,
            (State::FirstKey | State::Key, b'"') => {
                self.value_start = position;
                self.begin_text(true);
            }
            (State::Colon, b':') => self.state = State::Value,
            (State::AfterValue, b',') if is_in_object => self.state = State::Key,
            (State::AfterValue, b',') => {
                self.set_key(Key::Other, 0..0);
                self.state = State::Value;
            }
            (State::FirstKey | State::AfterValue, b'}') if is_in_object => self.close(),
            (State::FirstItem | State::AfterValue, b']') if !is_in_object => self.close(),
            (State::FirstItem | State::Value, _) => self.begin_value(byte, position, visit)?,
            _ => return Err(InvalidJson),
        }
        Ok(())
    }

    fn begin_value(
        &mut self,
        byte: u8,
        position: usize,
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<(), InvalidJson> {
        self.value_start = position;
        match byte {
            b'{' | b'[' => {
                visit(self.item(if byte == b'{' { Value::Object } else { Value::Array }, position + 1));
                self.open(byte == b'{')?;
            }
            b'"' => self.begin_text(false),
            b'-' => (self.state, self.integer) = (State::Number(NumberPart::Minus), None),
            b'0'..=b'9' => {
                let part = if byte == b'0' { NumberPart::Zero } else { NumberPart::Integer };
                (self.state, self.integer) = (State::Number(part), Some(u64::from(byte - b'0')));
            }
            b't' | b'f' => self.state = State::Literal { value: Some(byte == b't'), matched: 1 },
            b'n' => self.state = State::Literal { value: None, matched: 1 },
            _ => return Err(InvalidJson),
        }
        Ok(())
    }

    fn item<'a>(&self, value: Value<'a>, end: usize) -> Item<'a> {
        Item {
            depth: self.depth,
            path: self.path,
            key: self.key,
            key_range: self.key_range.clone(),
            value,
            range: self.value_start..end,
            escape_bytes: self.escape_bytes,
        }
    }

    fn open(&mut self, is_object: bool) -> Result<(), InvalidJson> {
        if self.depth == DEPTH_MAX {
            return Err(InvalidJson);
        }
        self.depth += 1;
        self.objects = self.objects << 1 | u128::from(is_object);
        self.state = if is_object { State::FirstKey } else { State::FirstItem };
        self.set_key(Key::Other, 0..0);
        Ok(())
    }

    fn close(&mut self) {
        self.depth -= 1;
        self.objects >>= 1;
        self.state = if self.depth == 0 { State::Complete } else { State::AfterValue };
    }

    fn set_key(&mut self, key: Key, range: Range<usize>) {
        (self.key, self.key_range) = (key, range);
        if let Some(slot) = self.path.get_mut(self.depth - 1) {
            *slot = key;
        }
    }

    fn begin_text(&mut self, is_key: bool) {
        (self.state, self.is_in_key, self.text_length) = (State::Text, is_key, 0);
        self.escape_bytes = 0;
    }

    fn reads_text(&self) -> bool {
        self.is_in_key || self.key.has_short_text()
    }

    fn store_text(&mut self, bytes: &[u8]) {
        if self.reads_text() {
            let count = bytes.len().min(TEXT_BYTES_MAX - self.text_length);
            self.text[self.text_length..][..count].copy_from_slice(&bytes[..count]);
            self.text_length += count;
        }
    }

    /// Scans a string up to and including its next quote or backslash, and the colon after a key. Returns the number of bytes consumed.
    fn scan_text(
        &mut self,
        input: &[u8],
        position: usize,
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<usize, InvalidJson> {
        let length = plain_text_length(input);
        if input.get(length) != Some(&b'"') {
            self.store_text(&input[..length]);
            match input.get(length) {
                None => return Ok(length),
                Some(b'\\') => self.state = State::Escape,
                Some(_) => return Err(InvalidJson),
            }
            return Ok(length + 1);
        }
        // Most strings have no escape and arrive in one chunk, so they need no copy.
        let text = if self.text_length > 0 {
            self.store_text(&input[..length]);
            &self.text[..self.text_length]
        } else if self.reads_text() {
            &input[..length.min(TEXT_BYTES_MAX)]
        } else {
            &[]
        };
        let end = position + length + 1;
        if !self.is_in_key {
            visit(self.item(Value::Text(text), end));
            self.state = State::AfterValue;
            return Ok(length + 1);
        }
        self.set_key(Key::of_name(text), self.value_start..end);
        let has_colon = input.get(length + 1) == Some(&b':');
        self.state = if has_colon { State::Value } else { State::Colon };
        Ok(length + 1 + usize::from(has_colon))
    }

    fn scan_escape(&mut self, byte: u8) -> Result<(), InvalidJson> {
        let decoded = match byte {
            b'u' => {
                self.state = State::Unicode { digits: 0, unit: 0 };
                return Ok(());
            }
            b'"' | b'\\' | b'/' => byte,
            b'b' => 0x08,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            _ => return Err(InvalidJson),
        };
        self.store_text(&[decoded]);
        self.escape_bytes += 1;
        self.state = State::Text;
        Ok(())
    }

    fn scan_unicode_digit(&mut self, digits: u8, unit: u32, byte: u8) -> Result<(), InvalidJson> {
        let unit = unit << 4 | char::from(byte).to_digit(16).ok_or(InvalidJson)?;
        if digits < 3 {
            self.state = State::Unicode { digits: digits + 1, unit };
        } else {
            // Surrogates are not paired, because no key that the gateway reads contains one.
            let character = char::from_u32(unit).unwrap_or(char::REPLACEMENT_CHARACTER);
            self.store_text(character.encode_utf8(&mut [0; 4]).as_bytes());
            // A pair of surrogates is a character of four bytes.
            self.escape_bytes += r"\u0000".len() - char::from_u32(unit).map_or(2, char::len_utf8);
            self.state = State::Text;
        }
        Ok(())
    }

    /// Scans a number up to the first byte that does not belong to it. Returns the number of bytes consumed.
    fn scan_number(
        &mut self,
        mut part: NumberPart,
        input: &[u8],
        position: usize,
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<usize, InvalidJson> {
        use NumberPart::{Exponent, ExponentMark, ExponentSign, Fraction, Integer, Minus, Point, Zero};
        for (index, &byte) in input.iter().enumerate() {
            part = match (part, byte) {
                (Point | Fraction, b'0'..=b'9') => Fraction,
                (Minus, b'0') => Zero,
                (Minus | Integer, b'0'..=b'9') => Integer,
                (Zero | Integer, b'.') => Point,
                (Zero | Integer | Fraction, b'e' | b'E') => ExponentMark,
                (ExponentMark, b'+' | b'-') => ExponentSign,
                (ExponentMark | ExponentSign | Exponent, b'0'..=b'9') => Exponent,
                (Zero | Integer | Fraction | Exponent, _) => {
                    visit(self.item(Value::Number(self.integer), position + index));
                    self.state = State::AfterValue;
                    return Ok(index);
                }
                _ => return Err(InvalidJson),
            };
            self.integer = match self.integer {
                Some(sum) if part == Integer => {
                    sum.checked_mul(10).and_then(|sum| sum.checked_add(u64::from(byte - b'0')))
                }
                _ => None,
            };
        }
        self.state = State::Number(part);
        Ok(input.len())
    }

    /// Scans the rest of `true`, `false` or `null`. Returns the number of bytes consumed.
    fn scan_literal(
        &mut self,
        value: Option<bool>,
        matched: usize,
        input: &[u8],
        position: usize,
        visit: &mut impl FnMut(Item<'_>),
    ) -> Result<usize, InvalidJson> {
        let word: &[u8] = match value {
            Some(true) => b"true",
            Some(false) => b"false",
            None => b"null",
        };
        let count = input.len().min(word.len() - matched);
        if word[matched..].iter().zip(input).any(|(expected, byte)| expected != byte) {
            return Err(InvalidJson);
        }
        self.state = if matched + count < word.len() {
            State::Literal { value, matched: matched + count }
        } else {
            visit(self.item(value.map_or(Value::Null, Value::Boolean), position + count));
            State::AfterValue
        };
        Ok(count)
    }
}

/// Returns the number of bytes before the first quote, backslash or control character. It tests eight bytes at a time.
fn plain_text_length(input: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // Sets the high bit of the first byte that is below `limit`. Later bytes may be marked wrongly.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let mut rest = input;
    while let Some((word, later)) = rest.split_first_chunk() {
        let word = u64::from_le_bytes(*word);
        let found = below(word, 0x20) | equal(word, b'"') | equal(word, b'\\');
        if found != 0 {
            return input.len() - rest.len() + found.trailing_zeros() as usize / 8;
        }
        rest = later;
    }
    let plain = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | ..0x20)).count();
    input.len() - rest.len() + plain
}

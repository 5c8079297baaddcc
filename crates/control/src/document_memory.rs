//! Estimates the memory that work on a gateway document needs, for a [`Claim`].
//!
//! The estimates come from the peak growth of a node that applies documents of thousands of routes and services.

use std::collections::HashSet;

use gogate_cluster::state::SharedText;
use gogate_http::memory::{Claim, memory_max, pressure::free_bytes_without_traffic};

/// The memory for each key with its value, from the syntax tree to the routing table.
const BYTES_PER_KEY: usize = 1_300;
/// The memory for each value in a list, such as an address.
const BYTES_PER_LIST_ITEM: usize = 300;
/// The additional memory for a compiled regular expression of ordinary size.
const BYTES_PER_REGEX: usize = 8 << 10;
/// The memory for each repetition that a regex for a host, a header or a query parameter allows, as in `{1,63}`. It includes the
/// cache for matching.
const BYTES_PER_REPETITION: usize = 600;
/// The same for a `path_regex`, which shares its automaton with the other expressions of its host.
const BYTES_PER_PATH_REPETITION: usize = 100;
/// The size limits of such a regex allow no more repetitions than this.
const REPETITIONS_MAX: usize = 2_000;
/// The regexes that rewrite paths and headers match Unicode, in which the class `\w` is very large.
const BYTES_PER_UNICODE_CLASS: usize = 450 << 10;
/// The additional memory of a service with `consistent_hash` and about ten endpoints.
const BYTES_PER_HASH_RING: usize = 32 << 10;
/// The estimated number of copies of a document's text that a node holds while it applies the document.
const TEXT_COPIES: usize = 6;
/// No ordinary document needs more memory than this for each byte of its text.
const BYTES_PER_TEXT_BYTE_MAX: usize = 150;
/// A document that consists of large regexes needs up to this many times the memory of an ordinary document.
const REGEX_DOCUMENT_FACTOR: usize = 10;
/// Parsing alone needs the memory for compiling divided by this number.
const PARSING_DIVISOR: usize = 3;
/// A running document must leave the memory for compiling it divided by this number, which is enough for parsing it.
const HEADROOM_DIVISOR: usize = 2;
/// With further versions, the history and the cached log grow by the limit divided by this number.
const LATER_GROWTH_DIVISOR: usize = 8;
/// The memory of a node without a document.
const PROGRAM_BYTES: usize = 12 << 20;

/// Returns the memory for parsing, validating and compiling `text`.
#[must_use]
pub fn for_compiling(text: &str) -> usize {
    for_entries(text) + for_match_regexes(text)
}

fn for_entries(text: &str) -> usize {
    text.lines().map(for_line).sum::<usize>()
        + for_regexes(text)
        + text.matches("consistent_hash").count() * BYTES_PER_HASH_RING
        + text.len() * TEXT_COPIES
}

/// Returns the memory for only parsing `text`.
#[must_use]
pub fn for_parsing(text: &str) -> usize {
    for_entries(text) / PARSING_DIVISOR
}

/// Checks that this node could start with `text`, and could read it while it runs. Small changes need little memory, but a restart
/// compiles the whole document, and calls such as `config get` parse it.
pub(crate) fn check_fits_as_a_whole(text: &SharedText) -> Result<(), String> {
    let available = memory_max().saturating_sub(PROGRAM_BYTES);
    let fits = |text: &str| {
        let (entries, free) = (for_entries(text), free_bytes_without_traffic());
        let (compiling, parsing) = (entries + for_match_regexes(text), entries / PARSING_DIVISOR);
        let headroom = compiling / HEADROOM_DIVISOR;
        // The estimates are usually generous, so the measured memory decides near the limit. It also decides if they are too low,
        // because a document that cannot be read cannot be repaired either.
        (compiling + headroom <= available && (parsing <= free || Claim::is_guaranteed(parsing)))
            || (compiling <= available && headroom <= free)
    };
    // The length decides on most nodes, so that a small change does not scan a large document.
    let ordinary_bytes = text.len() * BYTES_PER_TEXT_BYTE_MAX;
    let is_short = ordinary_bytes * REGEX_DOCUMENT_FACTOR <= available
        || (ordinary_bytes <= available && free_bytes_without_traffic() >= memory_max() / 2);
    if is_short || fits(&text.render()) {
        return Ok(());
    }
    Err(format!(
        "not enough memory: the node could not read this document, or restart with it, within its {} MiB; raise its memory limit",
        memory_max() >> 20
    ))
}

/// Returns a warning if this node, which has just applied `submitted`, may lack the memory for a later rewrite of that text.
#[must_use]
pub fn headroom_warning(submitted: &[u8]) -> Option<String> {
    let free = free_bytes_without_traffic().saturating_sub(memory_max() / LATER_GROWTH_DIVISOR);
    if submitted.len() <= free / BYTES_PER_TEXT_BYTE_MAX {
        return None;
    }
    let needed = for_compiling(&String::from_utf8_lossy(submitted));
    (needed > free && !Claim::is_guaranteed(needed)).then(|| {
        format!(
            "the node's {} MiB are nearly full, so a later change of many entries may be refused; raise its memory limit by at least {} MiB",
            memory_max() >> 20,
            needed.div_ceil(1 << 20)
        )
    })
}

fn for_regexes(text: &str) -> usize {
    // Equal regexes share their compiled form.
    let mut seen = HashSet::new();
    let estimate = |(start, key): (usize, &str)| {
        let value = text[start + key.len()..].trim_start_matches(['"', '\'', ':', ' ']);
        let value = value.split(['"', '\'', ' ', '\n']).next().unwrap_or_default();
        // The keys `path_regex` and `host_regex` match only ASCII.
        let classes = if text[..start].ends_with('_') { 0 } else { value.matches("\\w").count() };
        usize::from(seen.insert(value)) * (BYTES_PER_REGEX + classes * BYTES_PER_UNICODE_CLASS)
    };
    let keys = text.match_indices("regex").filter(|(start, key)| {
        text[start + key.len()..].starts_with("\":") || text[start + key.len()..].starts_with(": ")
    });
    keys.map(estimate).sum()
}

/// Returns the memory of the regexes in a route's `match`, beyond what [`for_regexes`] counts. Parsing does not need it.
fn for_match_regexes(text: &str) -> usize {
    let mut seen = HashSet::new();
    let estimate = |(start, key): (usize, &str)| {
        let (base, per_repetition) = if text[..start].ends_with("path") {
            (0, BYTES_PER_PATH_REPETITION)
        } else {
            (BYTES_PER_REGEX, BYTES_PER_REPETITION)
        };
        let value = text[start + key.len()..].trim_start_matches('"').strip_prefix(':');
        let value = value.map(leading_value).filter(|value| seen.insert(*value))?;
        let upper_bound = |before: &str| before.rsplit([',', '{']).next()?.parse::<usize>().ok();
        let repetitions = value.split('}').filter_map(upper_bound).fold(0, usize::saturating_add);
        Some(base + repetitions.min(REPETITIONS_MAX) * per_repetition)
    };
    text.match_indices("_regex").filter_map(estimate).sum()
}

/// Returns the mapping in braces with which `text` begins, or else its first line up to the next key.
fn leading_value(text: &str) -> &str {
    const BYTES_MAX: usize = 4 << 10;
    let (text, mut depth) = (text.trim_start(), 0);
    let end = text.char_indices().find(|&(index, c)| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        let is_complete = if text.starts_with('{') {
            depth == 0
        } else {
            depth < 0 || c == '\n' || (depth == 0 && c == ',')
        };
        is_complete || index >= BYTES_MAX
    });
    end.map_or(text, |(index, _)| &text[..index])
}

/// Counts the keys and list items outside of quotes and comments. The parser cannot do that, because it needs the memory in question.
fn for_line(line: &str) -> usize {
    let (mut total, mut quote, mut previous, mut has_key) = (0, None, b' ', false);
    let mut bytes = line.bytes().chain(*b",").peekable();
    while let Some(byte) = bytes.next() {
        match (quote, byte) {
            (Some(b'"'), b'\\') => drop(bytes.next()),
            (Some(_), _) => quote = quote.filter(|end| *end != byte),
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, b'#') if previous == b' ' => break,
            (None, b':') if previous == b'"' || matches!(bytes.peek(), Some(b' ' | b',')) => {
                (total, has_key) = (total + BYTES_PER_KEY, true);
            }
            (None, b',') => {
                let is_item = !std::mem::take(&mut has_key) && !b" ,{}".contains(&previous);
                total += usize::from(is_item) * BYTES_PER_LIST_ITEM;
            }
            _ => {}
        }
        previous = byte;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unicode_classes_count_once_for_each_distinct_rewriting_regex() {
        let text = r"[{ regex: '(\w+)/(\w+)' }, { regex: '(\w+)/(\w+)' }, { path_regex: /\w }]";
        assert_eq!(for_regexes(text), 2 * BYTES_PER_REGEX + 2 * BYTES_PER_UNICODE_CLASS);
    }

    #[test]
    fn each_distinct_regex_of_a_match_counts_with_its_repetitions() {
        let text = r#"- {"match":{"headers_regex":{"a":"x{1,63}y{2}"},"path":"/1"}}
- {"match":{"headers_regex":{"a":"x{1,63}y{2}"},"path":"/2"}}
- match:
    query_regex:
      b: z{5}
    path_regex: /z{100}"#;
        assert_eq!(
            for_match_regexes(text),
            2 * BYTES_PER_REGEX + 70 * BYTES_PER_REPETITION + 100 * BYTES_PER_PATH_REPETITION
        );
    }

    #[test]
    fn only_keys_and_list_items_count() {
        for (line, keys, items) in [
            ("routes:", 1, 0),
            ("  - 10.0.0.1:80", 0, 1),
            ("  # a: b, c", 0, 0),
            (r#"{"a":{"b":"{\"c\": 1, \"d\": 2}"},"e":1},"#, 3, 0),
            ("allow: ['::1', a, b]", 1, 2),
        ] {
            assert_eq!(for_line(line), keys * BYTES_PER_KEY + items * BYTES_PER_LIST_ITEM, "{line}");
        }
    }
}

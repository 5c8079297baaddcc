//! `]` and `}` on lines of their own, no further in than the key above: Prettier and people write them so.
//!
//! YAML's grammar wants them further in, most parsers do not mind, and the one here minds sometimes. Invariants: a text that
//! can be parsed stays as it is; blocks of text keep their lines; the text grows to twice its length at most.

use std::{borrow::Cow, collections::BTreeSet};

use saphyr_parser::{Event, Parser, ScalarStyle};

/// The text with such lines further in, if it cannot be parsed as it is.
pub(super) fn indent(text: &str) -> Cow<'_, str> {
    let is_json = text.trim_start().starts_with(['{', '[']);
    if is_json || !text.lines().any(closes) || Parser::new_from_str(text).all(|event| event.is_ok()) {
        return Cow::Borrowed(text);
    }
    let all = moved(text, &BTreeSet::new());
    let lines = Parser::new_from_str(&all).map_while(Result::ok).filter_map(|(event, span)| match event {
        Event::Scalar(_, ScalarStyle::Literal | ScalarStyle::Folded, ..) => {
            Some(span.start.line()..=span.end.line())
        }
        _ => None,
    });
    let blocks: BTreeSet<usize> = lines.flatten().collect();
    Cow::Owned(if blocks.is_empty() { all } else { moved(text, &blocks) })
}

fn closes(line: &str) -> bool {
    line.trim_start().starts_with([']', '}'])
}

/// Each such line begins where the one before does, but for those in `blocks`.
fn moved(text: &str, blocks: &BTreeSet<usize>) -> String {
    let mut moved = String::with_capacity(text.len());
    let (mut before, mut left) = (0_usize, text.len());
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let own = line.len() - line.trim_start_matches(' ').len();
        let more =
            if closes(line) && !blocks.contains(&(index + 1)) { before.saturating_sub(own) } else { 0 };
        if more <= left {
            left -= more;
            moved.extend(std::iter::repeat_n(' ', more));
        }
        moved.push_str(line);
        if !line.trim().is_empty() {
            before = own + more;
        }
    }
    moved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_may_close_on_a_line_of_its_own() {
        for (text, expected) in [
            ("a: [\n  \"b\"\n]\n", "a: [\n  \"b\"\n  ]\n"),
            ("a:\n  b: [\n    'c',\n  ]\n", "a:\n  b: [\n    'c',\n    ]\n"),
            ("a:\n  b: [\n    \"c\"\n]\nd: |\n  {\n  }\n", "a:\n  b: [\n    \"c\"\n    ]\nd: |\n  {\n  }\n"),
            // As it is.
            ("a: [\n  b\n]\n", "a: [\n  b\n]\n"),
            ("{\n\"a\": [\n\"b\"\n]\n}\n", "{\n\"a\": [\n\"b\"\n]\n}\n"),
        ] {
            let indented = indent(text);
            assert_eq!(indented, expected);
            assert!(Parser::new_from_str(&indented).all(|event| event.is_ok()), "{indented}");
        }
    }

    #[test]
    fn a_text_grows_to_twice_its_length_at_most() {
        let text = format!("a: [\n{}\"b\"\n{}", " ".repeat(1000), "]\n".repeat(1000));
        assert!(moved(&text, &BTreeSet::new()).len() <= 2 * text.len());
    }
}

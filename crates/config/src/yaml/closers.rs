//! Indents closing brackets that stand on their own line, as Prettier formats them.
//!
//! The YAML grammar requires more indentation there. Most parsers tolerate less, but ours does not always.
//! Valid input and block scalars are never changed, and the text at most doubles in length.

use std::{borrow::Cow, collections::BTreeSet};

use saphyr_parser::{Event, Parser, ScalarStyle};

use crate::collect::CollectBTree;

/// Indents lines that start with a closing bracket, if the text does not parse otherwise.
pub(super) fn indent_closing_brackets(text: &str) -> Cow<'_, str> {
    let is_json = text.trim_start().starts_with(['{', '[']);
    if is_json
        || !text.lines().any(starts_with_closing_bracket)
        || Parser::new_from_str(text).all(|event| event.is_ok())
    {
        return Cow::Borrowed(text);
    }
    let all = align_closing_brackets(text, &BTreeSet::new());
    let lines = Parser::new_from_str(&all).map_while(Result::ok).filter_map(|(event, span)| match event {
        Event::Scalar(_, ScalarStyle::Literal | ScalarStyle::Folded, ..) => {
            Some(span.start.line()..=span.end.line())
        }
        _ => None,
    });
    let blocks: BTreeSet<usize> = lines.flatten().collect_btree();
    Cow::Owned(if blocks.is_empty() { all } else { align_closing_brackets(text, &blocks) })
}

fn starts_with_closing_bracket(line: &str) -> bool {
    line.trim_start().starts_with([']', '}'])
}

/// Aligns each closing-bracket line with the preceding line, except for the line numbers in `blocks`.
fn align_closing_brackets(text: &str, blocks: &BTreeSet<usize>) -> String {
    let mut moved = String::with_capacity(text.len());
    let (mut before, mut left) = (0_usize, text.len());
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let own = line.len() - line.trim_start_matches(' ').len();
        let more = if starts_with_closing_bracket(line) && !blocks.contains(&(index + 1)) {
            before.saturating_sub(own)
        } else {
            0
        };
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
            // Valid input is left unchanged.
            ("a: [\n  b\n]\n", "a: [\n  b\n]\n"),
            ("{\n\"a\": [\n\"b\"\n]\n}\n", "{\n\"a\": [\n\"b\"\n]\n}\n"),
        ] {
            let indented = indent_closing_brackets(text);
            assert_eq!(indented, expected);
            assert!(Parser::new_from_str(&indented).all(|event| event.is_ok()), "{indented}");
        }
    }

    #[test]
    fn a_text_grows_to_twice_its_length_at_most() {
        let text = format!("a: [\n{}\"b\"\n{}", " ".repeat(1000), "]\n".repeat(1000));
        assert!(align_closing_brackets(&text, &BTreeSet::new()).len() <= 2 * text.len());
    }
}

//! Finds the groups of a regular expression in nginx's syntax, which gogate's own parser may refuse.

use std::ops::Range;

/// Returns the range of each group with its parentheses, in the order of the opening parentheses.
pub(super) fn groups(regex: &str) -> Vec<Range<usize>> {
    let (mut groups, mut open, mut is_escaped, mut is_in_class) = (Vec::new(), Vec::new(), false, false);
    for (at, byte) in regex.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            _ if is_in_class => is_in_class = byte != b']',
            b'[' => is_in_class = true,
            b'(' => open.push(at),
            b')' => groups.extend(open.pop().map(|start| start..at + 1)),
            _ => {}
        }
    }
    groups.sort_by_key(|group| group.start);
    groups
}

/// Returns the look-aheads and look-behinds that are not inside another one.
pub(super) fn look_arounds(regex: &str) -> Vec<Range<usize>> {
    let mut found = groups(regex);
    found.retain(|group| {
        ["(?!", "(?=", "(?<!", "(?<="].iter().any(|start| regex[group.clone()].starts_with(start))
    });
    found.dedup_by(|inner, outer| inner.start < outer.end);
    found
}

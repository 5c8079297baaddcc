//! Decides in which order the router tries the `path_regex` routes of one host.

use std::collections::HashMap;

use super::route_match::{Match, PathPattern};

/// The uses of each expression so far that are less specific than all earlier uses, with their positions.
#[derive(Debug, Default)]
pub struct RegexOrder<'a>(HashMap<&'a str, Vec<([usize; 5], usize)>>);

impl<'a> RegexOrder<'a> {
    /// Adds the next route in document order, and returns the position at which the router tries it.
    pub fn push(&mut self, matches: &'a Match, position: usize) -> usize {
        let PathPattern::Regex(text) = &matches.path else { return position };
        let (uses, own) = (self.0.entry(text).or_default(), matches.specificity());
        if uses.last().is_none_or(|(least, _)| own < *least) {
            uses.push((own, position));
        }
        uses.iter().find(|(earlier, _)| moves_up_to(matches, *earlier)).map_or(position, |(_, first)| *first)
    }
}

/// Returns whether a route is tried together with an earlier route that has the same expression and this specificity. A route with a
/// `path_rank` stays in its place if it is less specific, so that a final `/.*` does not overtake the expressions before it.
pub(super) fn moves_up_to(matches: &Match, earlier: [usize; 5]) -> bool {
    matches.path_rank == 0 || earlier <= matches.specificity()
}

//! Adds a note for every nginx or Caddy directive that the translation has not marked.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    output::{Note, Translation},
    syntax::Directive,
};

/// The quoted text of the notes that the document already shows, by source position.
type QuotesByPosition<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Names each unmarked directive that no other note quotes. Call this after the routes have been added.
pub(super) fn note_unmarked_directives(output: &mut Translation, directives: &[Directive]) {
    let mut quotes = QuotesByPosition::new();
    for note in output.visible_notes() {
        quotes.entry(&note.position).or_default().push(&note.original);
    }
    let notes = find_unmarked(directives, &quotes, "").iter().map(UnmarkedDirective::note).collect();
    output.add_notes(notes);
}

struct UnmarkedDirective<'a> {
    directive: &'a Directive,
    /// The names of the unmarked directives in its block, which get no notes of their own.
    inner_names: BTreeSet<&'a str>,
    /// The number of unmarked directives with the same name that follow directly, and get no notes of their own either.
    repetitions: usize,
}

impl UnmarkedDirective<'_> {
    /// The note omits all arguments, because they may be credentials.
    fn note(&self) -> Note {
        let names = self.inner_names.iter().copied().collect::<Vec<_>>().join(", ");
        let hint = match self.repetitions {
            0 if names.is_empty() => names,
            0 => format!("with its {names}"),
            count => format!("and the next {count}"),
        };
        Note::new(&self.directive.position, &self.directive.name, &hint)
    }
}

/// `outer_quote` is the text with which a note quotes an enclosing block, which may be truncated.
fn find_unmarked<'a>(
    directives: &'a [Directive],
    quotes: &QuotesByPosition<'_>,
    outer_quote: &str,
) -> Vec<UnmarkedDirective<'a>> {
    let mut found: Vec<UnmarkedDirective<'a>> = Vec::new();
    // The name of the previous directive, if that is unmarked and has no block.
    let mut previous = None;
    for directive in directives {
        let own_quote = quotes.get(directive.position.as_str()).and_then(|quotes| {
            let original = directive.note("").original;
            quotes.iter().copied().find(|quote| *quote == original)
        });
        let is_quoted =
            own_quote.is_some() || !outer_quote.is_empty() && outer_quote.contains(&directive.text());
        let inner = find_unmarked(directive.children(), quotes, own_quote.unwrap_or(outer_quote));
        let needs_note = !directive.is_marked.get() && !is_quoted;
        let name = (needs_note && directive.block.is_none()).then_some(&directive.name);
        let is_repetition = name.is_some() && name == previous;
        previous = name;
        if !needs_note {
            found.extend(inner);
        } else if let Some(first) = found.last_mut().filter(|_| is_repetition) {
            first.repetitions += 1;
        } else {
            let names = inner
                .into_iter()
                .flat_map(|one| one.inner_names.into_iter().chain([one.directive.name.as_str()]));
            found.push(UnmarkedDirective { directive, inner_names: names.collect(), repetitions: 0 });
        }
    }
    found
}

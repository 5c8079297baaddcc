//! Adds a note for every nginx or Caddy directive that the translation has not marked.

use std::collections::BTreeMap;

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
    let mut notes = Vec::new();
    collect_unmarked(directives, &quotes, "", &mut notes);
    output.add_notes(notes);
}

/// `outer_quote` is the text with which a note quotes an enclosing block, which may be truncated.
fn collect_unmarked(
    directives: &[Directive],
    quotes: &QuotesByPosition<'_>,
    outer_quote: &str,
    notes: &mut Vec<Note>,
) {
    for directive in directives {
        let own_quote = quotes.get(directive.position.as_str()).and_then(|quotes| {
            let original = directive.note("").original;
            quotes.iter().copied().find(|quote| *quote == original)
        });
        let is_quoted =
            own_quote.is_some() || !outer_quote.is_empty() && outer_quote.contains(&directive.text());
        if !directive.is_marked.get() && !is_quoted {
            // The note omits the arguments, because they may be credentials.
            notes.push(Note::new(&directive.position, &directive.name, ""));
        }
        collect_unmarked(directive.children(), quotes, own_quote.unwrap_or(outer_quote), notes);
    }
}

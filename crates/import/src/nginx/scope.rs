//! Which directives apply in a block: its own, or else those of the nearest block around it; and variables.

use crate::{syntax::Directive, values::substitute};

const VALUE_MAX: usize = 10_000;

/// A block with those around it, the outermost first, and what is known of this request's variables.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope<'a> {
    pub(super) blocks: Vec<&'a [Directive]>,
    /// How many of the blocks are around the location.
    pub(super) outer: usize,
    /// The last counts; none: it depends on more than can be told.
    pub(super) variables: Vec<(String, Option<String>)>,
    /// What a `rewrite … break` makes of the path: an expression and its replacement.
    pub(super) rewrite: Option<(String, String)>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(blocks: &[&'a [Directive]]) -> Self {
        Self { blocks: blocks.to_vec(), ..Self::default() }
    }

    pub(super) fn inside(&self, block: &'a [Directive]) -> Self {
        let mut scope = self.clone();
        scope.blocks.push(block);
        scope
    }

    /// As nginx inherits them: those of the nearest block that has any.
    pub(super) fn all(&self, name: &str) -> Vec<&'a Directive> {
        let own = |block: &&'a [Directive]| block.iter().filter(|one| one.name == name).collect::<Vec<_>>();
        self.blocks.iter().rev().map(own).find(|found| !found.is_empty()).unwrap_or_default()
    }

    pub(super) fn one(&self, name: &str) -> Option<&'a Directive> {
        self.all(name).pop()
    }

    pub(super) fn text(&self, name: &str) -> Option<&'a str> {
        self.one(name).map(|directive| directive.argument(0))
    }

    /// Only of the location, and of each `if` in it.
    pub(super) fn own(&self, name: &str) -> Option<&'a Directive> {
        Self::new(self.blocks.get(self.outer..).unwrap_or_default()).one(name)
    }

    pub(super) fn set(&mut self, name: &str, text: &str) {
        let value = self.constant(text).filter(|value| value.len() < VALUE_MAX);
        self.variables.push((name.trim_start_matches('$').to_owned(), value));
    }

    fn value(&self, name: &str) -> Option<String> {
        self.variables.iter().rev().find(|(known, _)| known == name)?.1.clone()
    }

    /// The text with the values of its variables; none if one of them has none.
    pub(super) fn constant(&self, text: &str) -> Option<String> {
        substitute(text, &mut |name| self.value(name))
    }

    /// Where a redirect leads, with gogate's placeholders.
    pub(super) fn place(&self, text: &str) -> Option<String> {
        if text.replace("${", "").contains('{') {
            return None;
        }
        let to = substitute(text, &mut |name| match name {
            "host" | "http_host" => Some("{host}".to_owned()),
            "request_uri" => Some("{uri}".to_owned()),
            "uri" | "document_uri" => Some("{path}".to_owned()),
            "args" | "query_string" => Some("{query}".to_owned()),
            "is_args" => Some("?".to_owned()),
            name => self.value(name),
        });
        // The path begins with a slash already.
        to.map(|to| to.replace("/{uri}", "{uri}").replace("/{path}", "{path}"))
    }
}

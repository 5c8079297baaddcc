//! Resolves inherited nginx directives and the values of variables within a block.

use gogate_config::spec::ReplacePathSpec;

use super::directives::LOCATION_SETTINGS;
use crate::{
    syntax::Directive,
    values::{list_contains, substitute_variables},
};

const VARIABLE_BYTES_MAX: usize = 10_000;

/// A block with its enclosing blocks, outermost first, and the variables that have been set so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope<'a> {
    pub(super) blocks: Vec<&'a [Directive]>,
    /// The number of `blocks` that enclose the current location.
    pub(super) outer: usize,
    /// Variable assignments in order. A value is `None` if it is not known at import time.
    pub(super) variables: Vec<(String, Option<String>)>,
    /// The effect of a `rewrite … break` that has been applied.
    pub(super) rewrite: Option<ReplacePathSpec>,
    /// Whether the current location is a named location, which `try_files` has selected.
    pub(super) is_named: bool,
    /// The directory below the root in which `try_files` looks for the request's path.
    pub(super) subdirectory: String,
}

impl<'a> Scope<'a> {
    pub(super) fn new(blocks: &[&'a [Directive]]) -> Self {
        Self { blocks: blocks.to_vec(), ..Self::default() }
    }

    pub(super) fn enter(&self, block: &'a [Directive]) -> Self {
        let mut scope = self.clone();
        scope.blocks.push(block);
        scope
    }

    /// Returns the directives called `name` from the innermost block that has any, which is nginx's
    /// inheritance rule.
    pub(super) fn directives_named(&self, name: &str) -> Vec<&'a Directive> {
        let own = |block: &&'a [Directive]| block.iter().filter(|one| one.name == name).collect::<Vec<_>>();
        self.blocks.iter().rev().map(own).find(|found| !found.is_empty()).unwrap_or_default()
    }

    pub(super) fn last_directive_named(&self, name: &str) -> Option<&'a Directive> {
        self.directives_named(name).pop()
    }

    pub(super) fn directive_value(&self, name: &str) -> Option<&'a str> {
        self.last_directive_named(name).map(|directive| directive.argument(0))
    }

    /// Finds a directive in the current location or its `if` blocks, without inheritance.
    pub(super) fn find_in_location(&self, name: &str) -> Option<&'a Directive> {
        Self::new(self.blocks.get(self.outer..).unwrap_or_default()).last_directive_named(name)
    }

    /// Marks the settings of a location that has been translated. Each of them, including the inherited ones, is now
    /// part of the location's route or has no effect on it.
    pub(super) fn mark_settings(&self) {
        let all = self.blocks.iter().copied().flatten().filter(|one| !one.is_marked.get());
        all.filter(|one| list_contains(LOCATION_SETTINGS, &one.name)).for_each(Directive::mark);
    }

    pub(super) fn set_variable(&mut self, name: &str, text: &str) {
        let value = self.expand_variables(text).filter(|value| value.len() < VARIABLE_BYTES_MAX);
        self.variables.push((name.trim_start_matches('$').to_owned(), value));
    }

    fn variable_value(&self, name: &str) -> Option<String> {
        self.variables.iter().rev().find(|(known, _)| known == name)?.1.clone()
    }

    /// Expands the variables in `text`. Returns `None` if a value is not known at import time.
    pub(super) fn expand_variables(&self, text: &str) -> Option<String> {
        substitute_variables(text, &mut |name| self.variable_value(name))
    }

    /// Expands the variables whose values are known at import time, and leaves the others.
    pub(super) fn expand_known_variables(&self, text: &str) -> String {
        let unknown = |name: &str| {
            Some(format!("${{{name}}}"))
                .filter(|braced| text.contains(braced))
                .unwrap_or_else(|| format!("${name}"))
        };
        substitute_variables(text, &mut |name| self.variable_value(name).or_else(|| Some(unknown(name))))
            .unwrap_or_else(|| text.to_owned())
    }

    /// Converts a redirect target, replacing nginx variables with gogate's placeholders.
    pub(super) fn redirect_target(&self, text: &str) -> Option<String> {
        if text.replace("${", "").contains('{') {
            return None;
        }
        let to = substitute_variables(text, &mut |name| match name {
            "host" | "http_host" => Some("{host}".to_owned()),
            "request_uri" => Some("{uri}".to_owned()),
            "uri" | "document_uri" => Some("{path}".to_owned()),
            "args" | "query_string" => Some("{query}".to_owned()),
            "is_args" => Some("?".to_owned()),
            name => self.variable_value(name),
        });
        // Avoid a double slash, because `{uri}` and `{path}` already start with one.
        to.map(|to| to.replace("/{uri}", "{uri}").replace("/{path}", "{path}"))
    }
}

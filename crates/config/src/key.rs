//! One key of a section, as its table states it.
//!
//! Neighbours: `table` makes these of a section's declaration, `field` knows by them which keys there are, `redact` what
//! is shown.

use serde_json::Value;

/// One key of a section.
#[derive(Debug)]
pub struct Key {
    /// As it is written.
    pub name: &'static str,
    /// What it does, for operators.
    pub about: String,
    /// Who may see its value.
    pub secrecy: Secrecy,
    /// What applies where it is left out, as an operator would write it.
    pub default: Option<&'static str>,
    /// Whether it must be there.
    pub is_required: bool,
    /// What it may hold.
    pub schema: Value,
    /// The keys inside of it.
    pub inside: Option<Inside>,
}

/// The keys of the sections that a key holds; also if it holds a list of them.
#[derive(Debug, Clone, Copy)]
pub enum Inside {
    /// It holds such a section.
    Section(&'static [Key]),
    /// It holds a mapping from names to such sections.
    Named(&'static [Key]),
}

/// How much of a value only administrators see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrecy {
    /// Nothing: everybody who may read the document sees it.
    Open,
    /// What follows the first `?`.
    Query,
    /// In a mapping from header fields or parameters to values: of those whose names say that they prove something.
    Fields,
    /// All of it.
    Secret,
}

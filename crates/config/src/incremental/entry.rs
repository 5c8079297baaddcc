//! One service, route, policy or budget of an indexed document.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

use super::text_layout::{Member, Section};
use crate::{
    check_name,
    document::DEFAULT_PART,
    field::is_null,
    given::child,
    merge::non_string_value,
    short_forms::has_short_forms,
    yaml::{self, Node, Style, Value},
};

/// The keys of all hashes in an index. They are random, so that nobody can write entries whose hashes collide.
static HASH_KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The position of an entry in the index's list of entries.
pub(super) type EntryId = u32;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) section: Section,
    pub(super) name: Arc<str>,
    pub(super) part: Arc<str>,
    /// The entry's lines with the comments above them. It is empty if the entry has no lines of its own.
    pub(super) text: Box<str>,
    /// The parsed entry, if `text` cannot be parsed alone.
    pub(super) parsed: Option<Arc<Member>>,
    /// The hash of the value without its `part` key.
    pub(super) value_hash: u64,
    pub(super) tree_size: usize,
    pub(super) has_short_forms: bool,
}

pub(super) fn hash(value: impl Hash) -> u64 {
    HASH_KEYS.hash_one(value)
}

/// Hashes the value of an entry regardless of its formatting and its `part` key.
pub(super) fn value_hash(entry: &Node) -> u64 {
    fn write(node: &Node, hasher: &mut impl Hasher) {
        match &node.value {
            Value::Scalar { text, style } => {
                (0_u8, *style == Style::Plain && non_string_value(text).is_some(), text).hash(hasher);
            }
            Value::List(items) => {
                (1_u8, items.len()).hash(hasher);
                items.iter().for_each(|item| write(item, hasher));
            }
            Value::Map(pairs) => {
                (2_u8, pairs.len()).hash(hasher);
                pairs.iter().flat_map(|(key, value)| [key, value]).for_each(|node| write(node, hasher));
            }
        }
    }
    let mut hasher = HASH_KEYS.build_hasher();
    match &entry.value {
        Value::Map(pairs) => {
            let pairs = pairs.iter().filter(|(key, _)| key.scalar_text() != Some("part"));
            pairs.flat_map(|(key, value)| [key, value]).for_each(|node| write(node, &mut hasher));
        }
        Value::Scalar { .. } | Value::List(_) => write(entry, &mut hasher),
    }
    hasher.finish()
}

/// Adds every value below `node` that could be the name of another entry. Looking at the text instead of at known keys
/// finds too many names, which is harmless, and keeps working when a new key refers to an entry.
pub(super) fn collect_names<'a>(node: &'a Node, names: &mut BTreeSet<&'a str>) {
    match &node.value {
        Value::Scalar { text, .. } => names.extend(check_name(text).is_ok().then_some(text.as_str())),
        Value::List(items) => items.iter().for_each(|item| collect_names(item, names)),
        Value::Map(pairs) => pairs.iter().for_each(|(_, value)| collect_names(value, names)),
    }
}

/// Returns the names that an entry may refer to.
pub(super) fn referenced_names(section: Section, entry: &Node) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let ignored: &[&str] = match section {
        Section::Services | Section::Budgets => return names,
        Section::Routes => &["name", "part", "match", "listeners"],
        Section::Policies => &["part"],
    };
    if let Value::Map(pairs) = &entry.value {
        let pairs =
            pairs.iter().filter(|(key, _)| key.scalar_text().is_none_or(|key| !ignored.contains(&key)));
        pairs.for_each(|(_, value)| collect_names(value, &mut names));
    }
    names
}

impl Entry {
    /// Describes a parsed entry. A missing name is left for validation to report.
    pub(super) fn new(section: Section, (key, value): &Member, text: &str) -> Self {
        let name = key.as_ref().or_else(|| child(value, "name")).and_then(Node::scalar_text);
        let part = child(value, "part").filter(|part| !is_null(part)).and_then(Node::scalar_text);
        Self {
            section,
            name: name.unwrap_or_default().into(),
            part: part.unwrap_or(DEFAULT_PART).into(),
            text: text.into(),
            parsed: None,
            value_hash: value_hash(value),
            tree_size: key.iter().chain([value]).map(yaml::tree_size).sum(),
            has_short_forms: has_short_forms(section.key(), value),
        }
    }

    pub(super) fn has_same_value(&self, other: &Self) -> bool {
        (&self.name, &self.part, self.value_hash) == (&other.name, &other.part, other.value_hash)
    }
}

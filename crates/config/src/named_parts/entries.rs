//! Splits a gateway document into entries, such as routes and services, and records which team's part owns
//! each entry.
//!
//! Only the top-level structure is validated. Values and their order are preserved.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::{
    document::{DEFAULT_PART, Document},
    field::{Field, is_null},
    given::{child, empty_mapping},
    layout::{ParsedText, Sources, rewrite, rewrite_parsed},
    merge,
    problem::{Place, Problem, Report},
    redact::redact,
    serialize::serialize_tree,
    short_forms::{LongEntry, expand_entry},
    table::Table,
    yaml::{self, Node, Style, Value},
};

/// The top-level sections whose entries can be assigned to a team with a `part` key.
pub(crate) const OWNABLE_SECTIONS: [&str; 6] =
    ["listeners", "certificates", "services", "routes", "policies", "budgets"];

/// A gateway document, split into its individual listeners, certificates, services, routes, policies and
/// budgets.
#[derive(Debug, Clone, Default)]
pub struct Entries {
    pub(crate) all: Vec<DocumentEntry>,
    /// Top-level settings such as `limits`, which cannot be assigned to a team. An explicit `listeners: {}`
    /// is stored here too, because omitting that key would create the default listener.
    pub(crate) settings: Vec<(&'static str, Node)>,
    /// Whether the source was JSON, in which case the output is JSON too.
    pub(crate) is_json: bool,
}

/// A listener, a certificate, a service, a route, a policy or a budget.
#[derive(Debug, Clone)]
pub(crate) struct DocumentEntry {
    pub(crate) section: &'static str,
    pub(crate) name: String,
    /// The value of the entry's `part` key, if present.
    pub(crate) part: Option<String>,
    /// The entry's YAML value, with the `part` key removed.
    pub(crate) node: Arc<Node>,
}

/// Returns whether any entry of the document has a `part` key other than `default`.
#[must_use]
pub fn has_named_parts(text: &str) -> bool {
    text.contains("part") && Entries::parse(text).is_ok_and(|entries| entries.has_named_parts())
}

/// Extracts the entries that `part` owns from the gateway document `whole`. If `default` is requested and
/// owns everything, the text is returned unchanged.
///
/// # Errors
/// Fails if `whole` cannot be parsed.
pub fn text_of_part<'a>(whole: &'a str, part: &str) -> Result<Cow<'a, str>, Problem> {
    if part == DEFAULT_PART && !has_named_parts(whole) {
        return Ok(Cow::Borrowed(whole));
    }
    Ok(Cow::Owned(Entries::parse(whole)?.text_of(part)))
}

/// Like [`text_of_part`], but with the secrets redacted and with the comments that `whole` has for the part.
///
/// # Errors
/// Fails if `whole` cannot be parsed.
pub fn redacted_part(whole: &str, part: &str) -> Result<String, Problem> {
    let text = text_of_part(whole, part)?;
    let redacted = redact(&text).into_owned();
    if matches!(text, Cow::Borrowed(_)) || text.starts_with('{') {
        return Ok(redacted);
    }
    let Some(tree) = yaml::parse(&redacted)? else { return Ok(redacted) };
    // Take the comments from the redacted document, because they may quote a secret of another part.
    let whole = &*redact(whole);
    let (frame, fallback) = if part == DEFAULT_PART { (whole, "") } else { ("", whole) };
    Ok(rewrite(&tree, Sources { frame, fallback, preferred: "" }))
}

pub(crate) fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Returns the name and the `part` key of each entry in a section. An entry is omitted only if a problem is reported.
fn names_and_parts(section: &str, field: &Field<'_>) -> Vec<(String, Option<String>)> {
    let read = |name: &str, entry: &Field<'_>| {
        let part = entry.child_exact("part").filter(|part| !part.is_null()).and_then(|part| part.name());
        (name.to_owned(), part.map(str::to_owned))
    };
    if section == "routes" {
        let routes = field.list("routes").unwrap_or_default();
        routes
            .iter()
            .map(|route| {
                read(child(route.node, "name").and_then(Node::scalar_text).unwrap_or_default(), route)
            })
            .collect()
    } else {
        field.named_entries().unwrap_or_default().iter().map(|(name, entry)| read(name, entry)).collect()
    }
}

/// Removes the items or values of a top-level section, and returns them in their order.
fn take_members(root: &mut Node, section: &str) -> Vec<Node> {
    let Value::Map(sections) = &mut root.value else { return Vec::new() };
    let position = sections.iter().position(|(key, _)| key.scalar_text() == Some(section));
    match position.map(|position| sections.swap_remove(position).1.value) {
        Some(Value::List(items)) => items,
        Some(Value::Map(pairs)) => pairs.into_iter().map(|(_, value)| value).collect(),
        Some(Value::Scalar { .. }) | None => Vec::new(),
    }
}

pub(crate) fn string_node(text: &str, place: Place) -> Node {
    Node { place, value: Value::Scalar { text: text.to_owned(), style: Style::Quoted } }
}

pub(crate) fn clear_positions(node: &mut Node) {
    node.place = Place::default();
    match &mut node.value {
        Value::Scalar { .. } => {}
        Value::List(items) => items.iter_mut().for_each(clear_positions),
        Value::Map(pairs) => pairs.iter_mut().flat_map(|(key, value)| [key, value]).for_each(clear_positions),
    }
}

impl Entries {
    /// Splits a document into entries. An empty text has none.
    ///
    /// # Errors
    /// Returns the first problem with the syntax or top-level structure.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        Self::read(text).map_err(|mut problems| problems.swap_remove(0))
    }

    /// Like [`Self::parse`], but returns all problems. The error list is never empty.
    pub(crate) fn read(text: &str) -> Result<Self, Vec<Problem>> {
        let root = yaml::parse(text).map_err(|problem| vec![problem])?;
        Self::from_tree(root, is_json(text))
    }

    /// Splits a parsed document, whose nodes are moved into the entries.
    pub(crate) fn from_tree(root: Option<Node>, is_json: bool) -> Result<Self, Vec<Problem>> {
        let mut entries = Self { is_json, ..Self::default() };
        let Some(mut root) = root.filter(|root| !is_null(root)) else { return Ok(entries) };
        let (report, mut sections) = (Report::default(), Vec::new());
        let top = Field { node: &root, path: String::new(), report: &report }.section(Document::keys());
        for section in Document::keys().iter().map(|key| key.name) {
            let Some(field) = top.as_ref().and_then(|top| top.get(section)) else { continue };
            let is_empty = matches!(&field.node.value, Value::Map(pairs) if pairs.is_empty());
            if !OWNABLE_SECTIONS.contains(&section) || (section == "listeners" && is_empty) {
                entries.settings.push((section, field.node.clone()));
            } else {
                sections.push((section, names_and_parts(section, field)));
            }
        }
        drop(top);
        if !report.is_empty() {
            return Err(report.into_problems());
        }
        for (section, names) in sections {
            let members = names.into_iter().zip(take_members(&mut root, section));
            entries
                .all
                .extend(members.map(|((name, part), node)| DocumentEntry::new(section, name, part, node)));
        }
        Ok(entries)
    }

    /// Replaces the short forms of a valid document with the named entries that they stand for.
    #[doc(hidden)]
    #[must_use]
    pub fn expanded(self) -> Self {
        Self { all: self.all.iter().flat_map(DocumentEntry::long_forms).collect(), ..self }
    }

    /// Returns the part that owns the entry `name` in `section`, or `None` if there is no such entry.
    #[must_use]
    pub fn owner(&self, section: &str, name: &str) -> Option<&str> {
        self.all.iter().find(|entry| entry.section == section && entry.name == name).map(DocumentEntry::owner)
    }

    /// Returns the non-empty parts with their entry counts.
    #[must_use]
    pub fn parts(&self) -> BTreeMap<&str, usize> {
        let mut parts = BTreeMap::new();
        if !self.settings.is_empty() {
            parts.insert(DEFAULT_PART, 0);
        }
        for entry in &self.all {
            *parts.entry(entry.owner()).or_default() += 1;
        }
        parts
    }

    /// Returns whether any entry has a `part` key other than `default`.
    #[must_use]
    pub fn has_named_parts(&self) -> bool {
        self.all.iter().any(|entry| entry.owner() != DEFAULT_PART)
    }

    /// Serializes the entries that `part` owns, including their secrets but without their `part` keys.
    #[must_use]
    pub fn text_of(&self, part: &str) -> String {
        serialize_tree(&self.to_yaml_tree(Some(part)), self.is_json)
    }

    /// Returns one part as JSON, for comparisons that ignore formatting.
    #[must_use]
    pub fn json_of(&self, part: &str) -> serde_json::Value {
        merge::yaml_to_json(&self.to_yaml_tree(Some(part)))
    }

    /// Serializes the whole document with the comments and anchors of `sources`.
    pub(crate) fn text(&self, sources: Sources<&str>) -> String {
        let tree = self.tree_to_store();
        if self.is_json { serialize_tree(&tree, true) } else { rewrite(&tree, sources) }
    }

    /// Like [`Self::text`], with the arguments and the result of [`rewrite_parsed`].
    pub(crate) fn text_from_parsed(&self, sources: Sources<ParsedText<'_>>) -> (String, Option<Node>) {
        let tree = self.tree_to_store();
        if self.is_json { (serialize_tree(&tree, true), None) } else { rewrite_parsed(tree, sources) }
    }

    fn tree_to_store(&self) -> Node {
        let mut tree = self.to_yaml_tree(None);
        // Write `services: {}` for an empty document, because validation rejects a bare `{}`.
        if let Value::Map(pairs) = &mut tree.value
            && pairs.is_empty()
        {
            pairs.push((string_node("services", tree.place), empty_mapping(tree.place)));
        }
        tree
    }

    /// Returns whether both documents have the same values, regardless of formatting and the order of keys.
    pub(crate) fn has_same_values(&self, other: &Self) -> bool {
        let is_equal = |one: &Node, other: &Node| {
            merge::is_same(one, other) || merge::yaml_to_json(one) == merge::yaml_to_json(other)
        };
        // Look for a changed entry first, which avoids copying both documents.
        let has_same_entries = || {
            let others = other.by_name();
            self.all.iter().all(|entry| {
                others
                    .get(&(entry.section, &*entry.name))
                    .is_some_and(|other| is_equal(&entry.node, &other.node))
            })
        };
        self.all.len() == other.all.len()
            && has_same_entries()
            && is_equal(&self.to_yaml_tree(None), &other.to_yaml_tree(None))
    }

    /// Builds a YAML tree of the entries that `part` owns. If `part` is `None`, the tree has all entries,
    /// with `part` keys that name their owners.
    pub(crate) fn to_yaml_tree(&self, part: Option<&str>) -> Node {
        let nowhere = Place::default();
        let has = |owner: &str| part.is_none_or(|part| part == owner);
        let node = |entry: &DocumentEntry| {
            if part.is_some() { Node::clone(&entry.node) } else { entry.node_with_part_key() }
        };
        let mut sections = Vec::new();
        for key in Document::keys() {
            let entries: Vec<&DocumentEntry> =
                self.in_section(key.name).filter(|entry| has(entry.owner())).collect();
            let value = if entries.is_empty() {
                let setting = self.settings.iter().find(|(name, _)| *name == key.name && has(DEFAULT_PART));
                setting.map(|(_, node)| node.clone())
            } else if key.name == "routes" {
                Some(Node { place: nowhere, value: Value::List(entries.into_iter().map(node).collect()) })
            } else {
                let pairs = entries
                    .into_iter()
                    .map(|entry| (string_node(&entry.name, entry.node.place), node(entry)));
                Some(Node { place: nowhere, value: Value::Map(pairs.collect()) })
            };
            sections.extend(value.map(|value| (string_node(key.name, nowhere), value)));
        }
        Node { place: nowhere, value: Value::Map(sections) }
    }

    pub(crate) fn in_section<'a>(&'a self, section: &'a str) -> impl Iterator<Item = &'a DocumentEntry> {
        self.all.iter().filter(move |entry| entry.section == section)
    }

    pub(crate) fn by_name(&self) -> HashMap<(&str, &str), &DocumentEntry> {
        self.all.iter().map(|entry| ((entry.section, entry.name.as_str()), entry)).collect()
    }

    /// Clears all source positions of the stored document, so that line numbers in errors refer only to the
    /// text that the caller submitted.
    pub(crate) fn clear_positions(&mut self) {
        self.all.iter_mut().for_each(|entry| clear_positions(Arc::make_mut(&mut entry.node)));
        self.settings.iter_mut().for_each(|(_, node)| clear_positions(node));
    }

    /// Returns a copy with the entries of `part` replaced by `new`. New entries reuse the old positions, so
    /// that reapplying a part does not change the order.
    pub(crate) fn with_part_replaced(&self, part: &str, new: &Self) -> Self {
        let own = |entry: &DocumentEntry| DocumentEntry { part: Some(part.to_owned()), ..entry.clone() };
        let mut all = Vec::with_capacity(self.all.len() + new.all.len());
        for section in OWNABLE_SECTIONS {
            let mut new = new.in_section(section).map(own);
            let mut places = self.in_section(section).filter(|entry| entry.owner() == part).count();
            for entry in self.in_section(section) {
                if entry.owner() == part {
                    places -= 1;
                    all.extend(new.by_ref().take(if places == 0 { usize::MAX } else { 1 }));
                } else {
                    all.push(entry.clone());
                }
            }
            all.extend(new);
        }
        let settings = if part == DEFAULT_PART { &new.settings } else { &self.settings };
        let is_first = self.all.is_empty() && self.settings.is_empty();
        // A default part in YAML turns a JSON document into YAML, because JSON cannot hold its comments.
        let is_json =
            if is_first { new.is_json } else { self.is_json && (new.is_json || part != DEFAULT_PART) };
        Self { all, settings: settings.clone(), is_json }
    }
}

impl DocumentEntry {
    fn new(section: &'static str, name: String, part: Option<String>, mut node: Node) -> Self {
        // Treat a service without settings, such as `cart:`, as an empty mapping, so that a `part` key can be
        // added to it.
        if section == "services" && is_null(&node) {
            node = empty_mapping(node.place);
        }
        if let Value::Map(pairs) = &mut node.value {
            pairs.retain(|(key, _)| !matches!(&key.value, Value::Scalar { text, .. } if text == "part"));
        }
        Self { section, name, part, node: Arc::new(node) }
    }

    /// Returns the entry without short forms, followed by the entries that these generate. All have the same owner.
    pub(crate) fn long_forms(&self) -> Vec<Self> {
        let to_entry = |LongEntry { section, name, node, .. }| Self {
            section,
            name,
            part: self.part.clone(),
            node: Arc::new(node),
        };
        match expand_entry(self.section, &self.name, &self.node, &Report::default()) {
            Some(entries) => entries.into_iter().map(to_entry).collect(),
            None => vec![self.clone()],
        }
    }

    pub(crate) fn owner(&self) -> &str {
        self.part.as_deref().unwrap_or(DEFAULT_PART)
    }

    /// Returns whether the entry has `shared: true`.
    pub(crate) fn is_shared(&self) -> bool {
        let value = child(&self.node, "shared").map(|shared| &shared.value);
        matches!(value, Some(Value::Scalar { text, .. }) if text.eq_ignore_ascii_case("true"))
    }

    /// Returns the entry's type and name, for error messages.
    pub(crate) fn kind_and_name(&self) -> String {
        let kind = if self.section == "policies" { "policy" } else { self.section.trim_end_matches('s') };
        format!("{kind} `{}`", self.name)
    }

    /// Creates a problem located at this entry. For a route, `index` is its position in the submitted list.
    pub(crate) fn problem(&self, index: usize, problem: String, suggestion: &str) -> Problem {
        let path = match self.section {
            "routes" => format!("routes[{index}]"),
            section => format!("{section}.{}", self.name),
        };
        let Place { line, column } = self.node.place;
        Problem { line, column, path, ..Problem::general(problem, Some(suggestion.to_owned())) }
    }

    pub(crate) fn node_with_part_key(&self) -> Node {
        let mut node = Node::clone(&self.node);
        if let Value::Map(pairs) = &mut node.value
            && self.owner() != DEFAULT_PART
        {
            // Insert `part` first, or after the name in a route, so that it is easy to find.
            let index = usize::from(self.section == "routes").min(pairs.len());
            pairs.insert(index, (string_node("part", node.place), string_node(self.owner(), node.place)));
        }
        node
    }
}

/// Yields each entry with the number of routes before it, which is a route's index in error paths such as
/// `routes[2]`.
pub(crate) fn with_route_indexes(entries: &Entries) -> impl Iterator<Item = (usize, &DocumentEntry)> {
    entries.all.iter().scan(0, |routes, entry| {
        let index = *routes;
        *routes += usize::from(entry.section == "routes");
        Some((index, entry))
    })
}

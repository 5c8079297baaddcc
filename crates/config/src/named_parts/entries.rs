//! A document as its entries, each with the part that it belongs to.
//!
//! Invariants: nothing but the outline is judged here; values and their order stay, comments and anchors do not.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use super::text;
use crate::{
    document::{DEFAULT_PART, Document},
    field::{Field, is_null},
    given::{child, map},
    merge,
    problem::{Place, Problem, Report},
    table::Table,
    yaml::{self, Node, Style, Value},
};

/// The sections whose entries have names, and so owners.
const SECTIONS: [&str; 6] = ["listeners", "certificates", "services", "routes", "policies", "budgets"];

/// The entries of a document.
#[derive(Debug, Clone, Default)]
pub struct Entries {
    pub(super) all: Vec<Entry>,
    /// What has no name, such as `limits`, and is the default part's. Also `listeners: {}`, which differs from none.
    pub(super) settings: Vec<(&'static str, Node)>,
    /// Programs that wrote JSON expect to read it.
    pub(super) is_json: bool,
}

/// A listener, a certificate, a service, a route, a policy or a budget.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) section: &'static str,
    pub(super) name: String,
    /// None: it names no part.
    pub(super) part: Option<String>,
    /// Without `part`.
    pub(super) node: Node,
}

/// Whether a document has entries of another part than the default one.
#[must_use]
pub fn has_named_parts(text: &str) -> bool {
    text.contains("part") && Entries::parse(text).is_ok_and(|entries| entries.has_named_parts())
}

/// One part of a document as a text of its own. A document without named parts is its default part, as it was written.
///
/// # Errors
/// When `whole` is no document.
pub fn text_of_part<'a>(whole: &'a str, part: &str) -> Result<Cow<'a, str>, Problem> {
    if part == DEFAULT_PART && !has_named_parts(whole) {
        return Ok(Cow::Borrowed(whole));
    }
    Ok(Cow::Owned(Entries::parse(whole)?.text_of(part)))
}

fn word(text: &str, place: Place) -> Node {
    Node { place, value: Value::Scalar { text: text.to_owned(), style: Style::Quoted } }
}

fn forget_places(node: &mut Node) {
    node.place = Place::default();
    match &mut node.value {
        Value::Scalar { .. } => {}
        Value::List(items) => items.iter_mut().for_each(forget_places),
        Value::Map(pairs) => pairs.iter_mut().flat_map(|(key, value)| [key, value]).for_each(forget_places),
    }
}

// === impl Entries ===

impl Entries {
    /// Takes a document apart; an empty text has no entries.
    ///
    /// # Errors
    /// The first thing that keeps the text from having the outline of a document.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        Self::read(text).map_err(|mut problems| problems.swap_remove(0))
    }

    /// The same with all problems, of which there is one at least.
    pub(super) fn read(text: &str) -> Result<Self, Vec<Problem>> {
        let mut entries = Self { is_json: text.trim_start().starts_with('{'), ..Self::default() };
        let root = yaml::parse(text).map_err(|problem| vec![problem])?;
        let Some(root) = root.filter(|root| !is_null(root)) else { return Ok(entries) };
        let report = Report::default();
        let top = Field { node: &root, path: String::new(), report: &report }.section(Document::keys());
        for key in Document::keys() {
            if let Some(field) = top.as_ref().and_then(|top| top.get(key.name)) {
                entries.add(key.name, field);
            }
        }
        if report.is_empty() { Ok(entries) } else { Err(report.into_problems()) }
    }

    fn add(&mut self, section: &'static str, field: &Field<'_>) {
        let is_empty = matches!(&field.node.value, Value::Map(pairs) if pairs.is_empty());
        if !SECTIONS.contains(&section) || (section == "listeners" && is_empty) {
            self.settings.push((section, field.node.clone()));
        } else if section == "routes" {
            for item in field.list("routes").unwrap_or_default() {
                let name = item.exactly("name").and_then(|name| name.scalar()).unwrap_or_default();
                self.all.push(Entry::of(section, name, &item));
            }
        } else {
            let named = field.named().unwrap_or_default();
            self.all.extend(named.iter().map(|(name, field)| Entry::of(section, name, field)));
        }
    }

    /// The part that has the entry of this name in a section such as `services`; none: there is no such entry.
    #[must_use]
    pub fn owner(&self, section: &str, name: &str) -> Option<&str> {
        self.all.iter().find(|entry| entry.section == section && entry.name == name).map(Entry::owner)
    }

    /// The parts that have anything, each with the number of its entries.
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

    /// Whether there are entries of another part than the default one.
    #[must_use]
    pub fn has_named_parts(&self) -> bool {
        self.all.iter().any(|entry| entry.owner() != DEFAULT_PART)
    }

    /// A part as a document of its own, with its secrets and without `part`.
    #[must_use]
    pub fn text_of(&self, part: &str) -> String {
        text::write(&self.tree(Some(part)), self.is_json)
    }

    /// The same as a value, which is equal for parts that say the same.
    #[must_use]
    pub fn json_of(&self, part: &str) -> serde_json::Value {
        merge::json(&self.tree(Some(part)))
    }

    /// The whole document.
    pub(super) fn text(&self) -> String {
        let mut tree = self.tree(None);
        // `{}` is refused: templates make it of a value that is missing.
        if let Value::Map(pairs) = &mut tree.value
            && pairs.is_empty()
        {
            pairs.push((word("services", tree.place), map(tree.place)));
        }
        text::write(&tree, self.is_json)
    }

    /// Of one part; or of all, in which entries say whose they are.
    pub(super) fn tree(&self, part: Option<&str>) -> Node {
        let nowhere = Place::default();
        let has = |owner: &str| part.is_none_or(|part| part == owner);
        let node = |entry: &Entry| if part.is_some() { entry.node.clone() } else { entry.with_its_part() };
        let mut sections = Vec::new();
        for key in Document::keys() {
            let entries: Vec<&Entry> = self.of(key.name).filter(|entry| has(entry.owner())).collect();
            let value = if entries.is_empty() {
                let setting = self.settings.iter().find(|(name, _)| *name == key.name && has(DEFAULT_PART));
                setting.map(|(_, node)| node.clone())
            } else if key.name == "routes" {
                Some(Node { place: nowhere, value: Value::List(entries.into_iter().map(node).collect()) })
            } else {
                let pairs =
                    entries.into_iter().map(|entry| (word(&entry.name, entry.node.place), node(entry)));
                Some(Node { place: nowhere, value: Value::Map(pairs.collect()) })
            };
            sections.extend(value.map(|value| (word(key.name, nowhere), value)));
        }
        Node { place: nowhere, value: Value::Map(sections) }
    }

    pub(super) fn of<'a>(&'a self, section: &'a str) -> impl Iterator<Item = &'a Entry> {
        self.all.iter().filter(move |entry| entry.section == section)
    }

    /// By section and name.
    pub(super) fn by_name(&self) -> HashMap<(&str, &str), &Entry> {
        self.all.iter().map(|entry| ((entry.section, entry.name.as_str()), entry)).collect()
    }

    /// From now on, what is wrong with these is on no line: lines are those of the text that replaces a part.
    pub(super) fn forget_places(&mut self) {
        self.all.iter_mut().for_each(|entry| forget_places(&mut entry.node));
        self.settings.iter_mut().for_each(|(_, node)| forget_places(node));
    }

    /// These, with `new` in place of the entries of `part`. They take the places of the old ones in turn, so that the same
    /// text again changes no order.
    pub(super) fn with_part(&self, part: &str, new: &Self) -> Self {
        let own = |entry: &Entry| Entry { part: Some(part.to_owned()), ..entry.clone() };
        let mut all = Vec::with_capacity(self.all.len() + new.all.len());
        for section in SECTIONS {
            let mut new = new.of(section).map(own);
            let mut places = self.of(section).filter(|entry| entry.owner() == part).count();
            for entry in self.of(section) {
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
        Self { all, settings: settings.clone(), is_json: if is_first { new.is_json } else { self.is_json } }
    }
}

// === impl Entry ===

impl Entry {
    fn of(section: &'static str, name: &str, field: &Field<'_>) -> Self {
        let part = field.exactly("part").filter(|part| !part.is_null()).and_then(|part| part.name());
        // `cart:` alone is a service, too.
        let is_bare = section == "services" && field.is_null();
        let mut node = if is_bare { map(field.node.place) } else { field.node.clone() };
        if let Value::Map(pairs) = &mut node.value {
            pairs.retain(|(key, _)| !matches!(&key.value, Value::Scalar { text, .. } if text == "part"));
        }
        Self { section, name: name.to_owned(), part: part.map(str::to_owned), node }
    }

    pub(super) fn owner(&self) -> &str {
        self.part.as_deref().unwrap_or(DEFAULT_PART)
    }

    /// Whether it says `shared: true`.
    pub(super) fn is_shared(&self) -> bool {
        let value = child(&self.node, "shared").map(|shared| &shared.value);
        matches!(value, Some(Value::Scalar { text, .. }) if text.eq_ignore_ascii_case("true"))
    }

    /// `service `api``
    pub(super) fn title(&self) -> String {
        let kind = if self.section == "policies" { "policy" } else { self.section.trim_end_matches('s') };
        format!("{kind} `{}`", self.name)
    }

    /// A problem with it; `index`: which of its text's routes it is.
    pub(super) fn problem(&self, index: usize, problem: String, suggestion: &str) -> Problem {
        let path = match self.section {
            "routes" => format!("routes[{index}]"),
            section => format!("{section}.{}", self.name),
        };
        let Place { line, column } = self.node.place;
        Problem { line, column, path, ..Problem::general(problem, Some(suggestion.to_owned())) }
    }

    fn with_its_part(&self) -> Node {
        let mut node = self.node.clone();
        if let Value::Map(pairs) = &mut node.value
            && self.owner() != DEFAULT_PART
        {
            // Behind a route's name, where a reader looks first.
            let index = usize::from(self.section == "routes").min(pairs.len());
            pairs.insert(index, (word("part", node.place), word(self.owner(), node.place)));
        }
        node
    }
}

/// Entries of one text, each with the number of routes before it.
pub(super) fn numbered(entries: &Entries) -> impl Iterator<Item = (usize, &Entry)> {
    entries.all.iter().scan(0, |routes, entry| {
        let index = *routes;
        *routes += usize::from(entry.section == "routes");
        Some((index, entry))
    })
}

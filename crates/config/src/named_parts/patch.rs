//! A change to some entries of a part, which spares a program from sending the whole part.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::entries::{DocumentEntry, Entries, OWNABLE_SECTIONS, string_node};
use crate::{
    document::DEFAULT_PART,
    layout::{Sources, rewrite},
    problem::{Place, Problem, shown},
    redact::without_secrets_in_comments,
    serialize::serialize_tree,
    yaml::{Node, Value},
};

/// The entries to set and to remove in one part.
#[derive(Debug, Clone, Default)]
pub struct PartPatch {
    pub(crate) set: Entries,
    remove: BTreeMap<String, Vec<String>>,
    /// Maps the name of a route in `set` to the name of the route that follows it.
    before: BTreeMap<String, String>,
}

fn problem(path: &str, problem: String) -> Problem {
    Problem::at(Place::default(), path, problem, None)
}

impl PartPatch {
    /// Creates a patch. `set` is a document with the entries to add or replace, and `remove` lists names by section.
    /// `before` places routes of `set`: any other route keeps its position, or is appended if it is new.
    ///
    /// # Errors
    /// Fails if `set` is not a document, or if the arguments contradict each other.
    pub fn new(
        set: &str,
        remove: BTreeMap<String, Vec<String>>,
        before: BTreeMap<String, String>,
    ) -> Result<Self, Problem> {
        let mut set = Entries::parse(set)?;
        set.clear_positions();
        if let Some((key, _)) = set.settings.iter().find(|(key, _)| *key != "listeners") {
            return Err(problem(
                "set",
                format!("`{key}` is not an entry: replace the part `default` to change it"),
            ));
        }
        let entries = set.by_name();
        if entries.len() < set.all.len() {
            return Err(problem("set", "two entries of one section have the same name".into()));
        }
        for (section, names) in &remove {
            if !OWNABLE_SECTIONS.contains(&section.as_str()) {
                let sections = OWNABLE_SECTIONS.join(", ");
                return Err(problem("remove", format!("`{}` is not one of {sections}", shown(section))));
            }
            if let Some(name) = names.iter().find(|name| entries.contains_key(&(section, name))) {
                return Err(problem("remove", format!("`{}` is in `set`, too", shown(name))));
            }
        }
        if let Some(name) = before.keys().find(|name| !entries.contains_key(&("routes", name))) {
            return Err(problem("before", format!("`set` has no route `{}`", shown(name))));
        }
        Ok(Self { set, remove, before })
    }

    /// Returns the text of `part` in the document `whole` after the patch. The default part keeps the layout of a YAML document,
    /// because that part's text determines the layout of the next version.
    ///
    /// # Errors
    /// Fails if `before` names a route that the part does not have.
    pub fn apply_to_part(&self, whole: &str, part: &str) -> Result<String, Problem> {
        let document = Entries::parse(whole)?;
        if part != DEFAULT_PART || document.is_json || whole.is_empty() {
            return self.patched_text(&document, part);
        }
        let tree = self.patched_tree(&document, part)?;
        drop(document);
        Ok(rewrite(&tree, Sources { frame: &without_secrets_in_comments(whole), ..Sources::default() }))
    }

    /// Returns `part` in `document` after the patch, as JSON.
    pub(crate) fn patched_text(&self, document: &Entries, part: &str) -> Result<String, Problem> {
        Ok(serialize_tree(&self.patched_tree(document, part)?, true))
    }

    fn patched_tree(&self, document: &Entries, part: &str) -> Result<Node, Problem> {
        let mut tree = self.apply_to_entries(document, part)?.to_yaml_tree(None);
        // An empty text is refused as a mistake, whereas a patch may remove the last entry.
        if let Value::Map(sections) = &mut tree.value
            && sections.is_empty()
        {
            let nowhere = Place::default();
            sections.push((
                string_node("routes", nowhere),
                Node { place: nowhere, value: Value::List(Vec::new()) },
            ));
        }
        Ok(tree)
    }

    fn apply_to_entries(&self, document: &Entries, part: &str) -> Result<Entries, Problem> {
        let mut patched = Entries { is_json: true, ..Entries::default() };
        for section in OWNABLE_SECTIONS {
            let own = document.in_section(section).filter(|entry| entry.owner() == part);
            let own = own.map(|entry| (entry.name.as_str(), entry));
            patched.all.extend(self.arrange(section, own, |entry| entry)?.into_iter().cloned());
        }
        if part == DEFAULT_PART {
            patched.settings.clone_from(&document.settings);
        }
        Ok(patched)
    }

    /// Returns whether the patch sets or removes an entry of `section`.
    pub(crate) fn changes(&self, section: &str) -> bool {
        self.set.in_section(section).next().is_some()
            || self.remove.get(section).is_some_and(|names| !names.is_empty())
    }

    /// Applies the patch to the `current` items of one section, which are given with their names. `new_item` converts an
    /// entry of `set`.
    pub(crate) fn arrange<'a, T>(
        &'a self,
        section: &'a str,
        current: impl Iterator<Item = (&'a str, T)>,
        new_item: impl Fn(&'a DocumentEntry) -> T,
    ) -> Result<Vec<T>, Problem> {
        let removed: HashSet<&str> =
            self.remove.get(section).into_iter().flatten().map(String::as_str).collect();
        let successor = |entry: &DocumentEntry| self.before.get(&entry.name).filter(|_| section == "routes");
        let mut unplaced: HashMap<&str, _> =
            self.set.in_section(section).map(|own| (&*own.name, own)).collect();
        let mut predecessors: HashMap<&str, Vec<&DocumentEntry>> = HashMap::new();
        for entry in self.set.in_section(section) {
            successor(entry).into_iter().for_each(|next| predecessors.entry(next).or_default().push(entry));
        }
        let mut items = Vec::new();
        let mut place = |name: &str, item: T, items: &mut Vec<T>| {
            items.extend(predecessors.remove(name).into_iter().flatten().map(&new_item));
            items.push(item);
        };
        for (name, item) in current.filter(|(name, _)| !removed.contains(name)) {
            match unplaced.remove(name) {
                None => place(name, item, &mut items),
                Some(entry) if successor(entry).is_none() => place(name, new_item(entry), &mut items),
                Some(_) => {}
            }
        }
        for entry in self.set.in_section(section).filter(|own| successor(own).is_none()) {
            if unplaced.contains_key(&*entry.name) {
                place(&entry.name, new_item(entry), &mut items);
            }
        }
        match predecessors.into_keys().min() {
            None => Ok(items),
            Some(name) => Err(problem(
                "before",
                format!("the part has no route `{}`, or that route is in `before` itself", shown(name)),
            )),
        }
    }
}

//! A tree with source positions that holds Traefik settings from YAML, labels and flags.
//!
//! Looking up a key marks it as translated. Every setting that has no mark after the translation gets a note.

use std::{cell::Cell, collections::BTreeMap};

use gogate_config::yaml;

use crate::Source;

/// A string, a list or a mapping. Labels can make a node both a string and a mapping, as with `tls=true` and
/// `tls.certresolver=x`.
#[derive(Debug, Clone, Default)]
pub(super) struct Tree {
    pub(super) position: String,
    pub(super) text: String,
    pub(super) list: Vec<Tree>,
    /// The entries of a mapping. Keys are case-insensitive, as they are in labels.
    pub(super) fields: Vec<(String, Tree)>,
    pub(super) is_marked: Cell<bool>,
}

impl Tree {
    pub(super) fn scalar(position: &str, text: impl AsRef<str>) -> Self {
        Self { position: position.to_owned(), text: text.as_ref().trim().to_owned(), ..Self::default() }
    }

    /// Returns a value that the import adds by itself, and that therefore never gets a note.
    pub(super) fn implied(position: &str, text: impl AsRef<str>) -> Self {
        Self { is_marked: Cell::new(true), ..Self::scalar(position, text) }
    }

    pub(super) fn mark(&self) {
        self.is_marked.set(true);
    }

    pub(super) fn empty(position: &str) -> Self {
        Self::scalar(position, "")
    }

    pub(super) fn parse(source: &Source, is_only: bool) -> Result<Self, String> {
        let root = yaml::parse(&source.text).map_err(|problem| problem.in_file(&source.name))?;
        let file = if is_only { String::new() } else { format!("{} ", source.name) };
        Ok(root.map_or_else(|| Self::empty(&source.name), |root| Self::from_yaml(&file, &root)))
    }

    /// Builds a tree from dotted option names. Only the first dot nests, because header names may contain dots.
    pub(super) fn from_options(options: &BTreeMap<String, String>) -> Self {
        let mut tree = Self::default();
        for (key, value) in options {
            tree.insert(&key.splitn(2, '.').map(str::trim).collect::<Vec<_>>(), Self::scalar("", value));
        }
        tree
    }

    fn from_yaml(file: &str, node: &yaml::Node) -> Self {
        let mut tree = Self::empty(&format!("{file}line {}", node.place.line));
        let from_yaml = |node| Self::from_yaml(file, node);
        match &node.value {
            yaml::Value::Scalar { text, style: yaml::Style::Plain } if text == "null" || text == "~" => {}
            yaml::Value::Scalar { text, .. } => text.trim().clone_into(&mut tree.text),
            yaml::Value::List(items) => tree.list = items.iter().map(from_yaml).collect(),
            yaml::Value::Map(pairs) => {
                tree.fields =
                    pairs.iter().map(|(key, value)| (from_yaml(key).text, from_yaml(value))).collect();
            }
        }
        // Resolve YAML merge keys (`<<`), which Compose files use. The mapping's own keys take precedence.
        let merged: Vec<_> = tree.fields.extract_if(.., |(key, _)| key == "<<").collect();
        let others = merged.iter().flat_map(|(_, other)| other.list.iter().chain([other]));
        for field in others.flat_map(|other| &other.fields) {
            tree.fields.extend(tree.peek(&field.0).is_none().then(|| field.clone()));
        }
        tree
    }

    /// Returns the value at a dotted path such as `a.b.c`.
    pub(super) fn get(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, |tree, key| tree.child(key))
    }

    /// Returns the value of a single key, which may contain dots, and marks it.
    pub(super) fn child(&self, key: &str) -> Option<&Self> {
        self.peek(key).inspect(|value| value.mark())
    }

    /// Like [`Self::child`], for a caller that does not translate the value.
    pub(super) fn peek(&self, key: &str) -> Option<&Self> {
        self.fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(key)).map(|(_, value)| value)
    }

    pub(super) fn fields_at(&self, path: &str) -> &[(String, Self)] {
        self.get(path).map_or(&[], |tree| &tree.fields)
    }

    /// Removes and returns the entries of the mapping at a dotted path, and marks that mapping.
    pub(super) fn take_fields_at(&mut self, path: &str) -> Vec<(String, Self)> {
        let found = path.split('.').try_fold(self, |tree, key| {
            tree.fields.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(key)).map(|(_, value)| value)
        });
        let Some(mapping) = found else { return Vec::new() };
        mapping.mark();
        std::mem::take(&mut mapping.fields)
    }

    /// Returns the string at a dotted path, or `None` if it is missing or empty.
    pub(super) fn text_at(&self, path: &str) -> Option<&str> {
        self.get(path).map(|tree| tree.text.as_str()).filter(|text| !text.is_empty())
    }

    pub(super) fn number_at(&self, path: &str) -> Option<u64> {
        self.text_at(path)?.parse().ok()
    }

    pub(super) fn is_true(&self, path: &str) -> bool {
        self.text_at(path).is_some_and(|text| matches!(&*text.to_lowercase(), "true" | "t" | "1"))
    }

    pub(super) fn is_false(&self, path: &str) -> bool {
        self.text_at(path).is_some() && !self.is_true(path)
    }

    pub(super) fn list_at(&self, path: &str) -> &[Self] {
        self.get(path).map_or(&[], |tree| &tree.list)
    }

    /// Returns the items of the list or comma-separated string at a dotted path.
    pub(super) fn items_at(&self, path: &str) -> Vec<String> {
        let texts = self.text_at(path).into_iter().flat_map(|text| text.split(','));
        let items = self.list_at(path).iter().map(|tree| tree.text.as_str()).chain(texts).map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Merges a value into the tree at `path`, creating intermediate mappings.
    pub(super) fn insert(&mut self, path: &[&str], value: Self) {
        let within = |value: Self, key: &&str| Self {
            position: value.position.clone(),
            fields: vec![((*key).to_owned(), value)],
            ..Self::default()
        };
        self.merge(path.iter().rev().fold(value, within));
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.text = other.text;
        self.is_marked.set(self.is_marked.get() || other.is_marked.get());
        self.list.extend(other.list);
        for (key, value) in other.fields {
            match self.fields.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(&key)) {
                Some((_, known)) => known.merge(value),
                None => self.fields.push((key, value)),
            }
        }
    }
}

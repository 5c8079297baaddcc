//! YAML, labels and flags as one tree, in which every value knows its place.

use std::collections::BTreeMap;

use gogate_config::yaml;

use crate::Source;

/// A text, a list or a mapping. Labels may make it several: `tls=true` beside `tls.certresolver=x`.
#[derive(Debug, Clone, Default)]
pub(super) struct Tree {
    pub(super) place: String,
    pub(super) text: String,
    pub(super) list: Vec<Tree>,
    /// Keys are compared without regard to case, as labels have them.
    pub(super) fields: Vec<(String, Tree)>,
}

impl Tree {
    pub(super) fn text_of(place: &str, text: impl AsRef<str>) -> Self {
        Self { place: place.to_owned(), text: text.as_ref().trim().to_owned(), ..Self::default() }
    }

    pub(super) fn empty(place: &str) -> Self {
        Self::text_of(place, "")
    }

    pub(super) fn parse(source: &Source, is_only: bool) -> Result<Self, String> {
        let root = yaml::parse(&source.text).map_err(|problem| problem.in_file(&source.name))?;
        let file = if is_only { String::new() } else { format!("{} ", source.name) };
        Ok(root.map_or_else(|| Self::empty(&source.name), |root| Self::of(&file, &root)))
    }

    /// Builds a tree from dotted option names. Only the first dot nests, because header names may contain dots.
    pub(super) fn from_options(options: &BTreeMap<String, String>) -> Self {
        let mut tree = Self::default();
        for (key, value) in options {
            tree.insert(&key.splitn(2, '.').map(str::trim).collect::<Vec<_>>(), Self::text_of("", value));
        }
        tree
    }

    fn of(file: &str, node: &yaml::Node) -> Self {
        let mut tree = Self::empty(&format!("{file}line {}", node.place.line));
        let of = |node| Self::of(file, node);
        match &node.value {
            yaml::Value::Scalar { text, style: yaml::Style::Plain } if text == "null" || text == "~" => {}
            yaml::Value::Scalar { text, .. } => text.trim().clone_into(&mut tree.text),
            yaml::Value::List(items) => tree.list = items.iter().map(of).collect(),
            yaml::Value::Map(pairs) => {
                tree.fields = pairs.iter().map(|(key, value)| (of(key).text, of(value))).collect();
            }
        }
        // What a mapping does not say itself comes from others, which compose files name by `<<`.
        let merged: Vec<_> = tree.fields.extract_if(.., |(key, _)| key == "<<").collect();
        let others = merged.iter().flat_map(|(_, other)| other.list.iter().chain([other]));
        for field in others.flat_map(|other| &other.fields) {
            tree.fields.extend(tree.child(&field.0).is_none().then(|| field.clone()));
        }
        tree
    }

    /// A value, through several mappings: `a.b.c`.
    pub(super) fn get(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, |tree, key| tree.child(key))
    }

    /// The value of a key, which may have dots.
    pub(super) fn child(&self, key: &str) -> Option<&Self> {
        self.fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(key)).map(|(_, value)| value)
    }

    pub(super) fn fields_at(&self, path: &str) -> &[(String, Self)] {
        self.get(path).map_or(&[], |tree| &tree.fields)
    }

    /// The text at a path; none if it is empty.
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

    /// The items of a list, or of a text that is divided by commas.
    pub(super) fn items_at(&self, path: &str) -> Vec<String> {
        let texts = self.text_at(path).into_iter().flat_map(|text| text.split(','));
        let items = self.list_at(path).iter().map(|tree| tree.text.as_str()).chain(texts).map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Puts a value at a path, as labels and flags do.
    pub(super) fn insert(&mut self, path: &[&str], value: Self) {
        let within = |value: Self, key: &&str| Self {
            place: value.place.clone(),
            fields: vec![((*key).to_owned(), value)],
            ..Self::default()
        };
        self.merge(path.iter().rev().fold(value, within));
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.text = other.text;
        self.list.extend(other.list);
        for (key, value) in other.fields {
            match self.fields.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(&key)) {
                Some((_, known)) => known.merge(value),
                None => self.fields.push((key, value)),
            }
        }
    }
}

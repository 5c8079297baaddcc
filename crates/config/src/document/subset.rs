//! `subset`: some of a service's registered instances, by their tags and metadata.
//!
//! A subset that a route names becomes a service of its own, such as `api[v2]`, with the settings of `api` and without its
//! fixed endpoints. Invariants: no declared service has such a name; different subsets have different names.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::json;

use super::super::{
    field::Field,
    kind::{By, any_text_schema, by},
    table::{Table, open, section},
};

section! {
    /// The keys of `subset`.
    struct SubsetKeys => SubsetSpec {
        /// Instances with this tag.
        tag: Option<String> = open(by(label, any_text_schema)),
        /// Instances with all these values in their metadata.
        metadata: BTreeMap<String, String> = open(by(metadata, || json!({ "type": "object", "additionalProperties": any_text_schema() }))).or_empty(),
    }
}

/// Bytes of a tag, a key or a value: no instance has longer ones.
const LABEL_BYTES_MAX: usize = 255;
/// Values of one subset.
const METADATA_MAX: usize = 16;
/// Subsets that routes name of one service: each has connections and health checks of its own.
const SUBSETS_MAX: usize = 64;

/// Which registered instances are endpoints: those that have all of this.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Subset {
    tags: BTreeSet<String>,
    metadata: BTreeSet<(String, String)>,
}

/// The subsets that routes name, as they are found.
#[derive(Default)]
pub(super) struct Named {
    /// By the name of the service that each becomes.
    pub(super) subsets: BTreeMap<String, Subset>,
    counts: HashMap<String, usize>,
}

/// The service that instances register under: `api` for `api[v2]`, and for `api`.
#[must_use]
pub fn declared_name(service: &str) -> &str {
    service.split_once('[').map_or(service, |(name, _)| name)
}

pub(super) const SUBSET: By<Subset> = by(subset, SubsetKeys::schema).or_section::<SubsetKeys>();

fn subset(field: &Field<'_>) -> Option<Subset> {
    let section = field.section(SubsetKeys::keys())?;
    let keys = SubsetKeys::read(&section)?;
    let subset =
        Subset { tags: keys.tag.into_iter().collect(), metadata: keys.metadata.into_iter().collect() };
    if subset == Subset::default() && section.is_good() {
        field.problem("it selects all instances", Some("add tag: or metadata:, or remove it".into()));
    }
    Some(subset)
}

/// `2` and `true` are texts here, as instances have them.
fn label(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("a text such as v2")?;
    if text.len() > LABEL_BYTES_MAX {
        field.problem(format!("no instance has a text of more than {LABEL_BYTES_MAX} bytes"), None);
        return None;
    }
    Some(text.to_owned())
}

fn metadata(field: &Field<'_>) -> Option<BTreeMap<String, String>> {
    let pairs = field.texts("a mapping from keys to values")?;
    if pairs.len() > METADATA_MAX || pairs.iter().any(|(key, _)| key.len() > LABEL_BYTES_MAX) {
        field.problem(format!("at most {METADATA_MAX} keys of {LABEL_BYTES_MAX} bytes are allowed"), None);
        return None;
    }
    Some(pairs.into_iter().filter_map(|(key, field)| Some((key.to_owned(), label(&field)?))).collect())
}

/// Without what divides the labels of a name, and what logs and header fields would have to quote.
fn escaped(label: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    label
        .bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

// === impl Subset ===

impl Subset {
    /// Whether an instance with these is one of it.
    #[must_use]
    pub fn has(&self, tags: &[String], metadata: &BTreeMap<String, String>) -> bool {
        self.tags.iter().all(|tag| tags.contains(tag))
            && self.metadata.iter().all(|(key, value)| metadata.get(key) == Some(value))
    }

    /// Those that are in both.
    pub(super) fn within(mut self, other: Option<&Self>) -> Self {
        if let Some(other) = other {
            self.tags.extend(other.tags.iter().cloned());
            self.metadata.extend(other.metadata.iter().cloned());
        }
        self
    }
}

// === impl Named ===

impl Named {
    /// Turns the name of a service into that of its subset, which the route at `field` names.
    pub(super) fn add(&mut self, service: &mut String, subset: &Subset, field: &Field<'_>) {
        let metadata =
            subset.metadata.iter().map(|(key, value)| format!("{}={}", escaped(key), escaped(value)));
        let labels: Vec<String> = subset.tags.iter().map(|tag| escaped(tag)).chain(metadata).collect();
        let name = format!("{service}[{}]", labels.join(","));
        if !self.subsets.contains_key(&name) {
            let count = self.counts.entry(service.clone()).or_default();
            *count += 1;
            if *count > SUBSETS_MAX {
                return field
                    .problem(format!("routes name more than {SUBSETS_MAX} subsets of `{service}`"), None);
            }
            self.subsets.insert(name.clone(), subset.clone());
        }
        *service = name;
    }
}

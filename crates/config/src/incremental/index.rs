//! The index of a valid document: the position, text and relations of each entry.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use super::{
    entry::{Entry, EntryId, collect_names},
    relations::{EntryRelations, RelationFinder, Relations},
    text_layout::{Member, Section, SectionStyle, into_members, may_have_indicator},
};
use crate::{
    document::{Certificate, DEFAULT_PART, Document},
    named_parts::entries::{Entries, clear_positions, is_json},
    problem::{Cause, Problem},
    serialize::flow_text,
    yaml::{self, DOCUMENT_BYTES_MAX, Node, TEXT_BYTES_MAX, Value},
};

/// An index of the entries of a valid gateway document, with which changes of that document are cheap to validate.
#[derive(Debug)]
pub struct DocumentIndex {
    /// The sections with their entries, in the order of the text.
    pub(super) sections: Vec<SectionText>,
    /// The text after the last entry.
    pub(super) tail: Box<str>,
    /// The entries by id, with `None` for the ids in `free_ids`.
    pub(super) entries: Vec<Option<(Entry, EntryRelations)>>,
    pub(super) free_ids: Vec<EntryId>,
    ids_by_name: HashMap<(Section, Arc<str>), EntryId>,
    pub(super) relations: Relations,
    /// The top-level keys that are not indexed, such as `listeners`, with their values.
    pub(super) settings: Vec<(Node, Node)>,
    /// The same keys, divided into the entries that parts own.
    pub(super) owned_settings: Entries,
    /// The listeners and plans after validation.
    pub(super) parsed_settings: Document,
    /// The certificates, including those for the hosts of routes. A change that affects them needs a new index.
    certificates: BTreeMap<String, Certificate>,
    /// The names of the entries that the settings may refer to.
    pub(super) names_in_settings: BTreeSet<String>,
    pub(super) totals: Totals,
}

/// The entries of one section.
#[derive(Debug, Clone)]
pub(super) struct SectionText {
    pub(super) section: Section,
    /// `None` if the entries have no lines of their own. They are then a piece of another section's `header`, and cannot
    /// be changed separately.
    pub(super) style: Option<SectionStyle>,
    /// The text between the previous section's last entry and this section's first entry.
    pub(super) header: Arc<str>,
    /// The id and the size in bytes of each entry, in order.
    pub(super) order: Arc<Vec<(EntryId, u32)>>,
}

/// The sums over all entries.
#[derive(Debug, Clone, Default)]
pub(super) struct Totals {
    pub(super) bytes: usize,
    pub(super) tree_size: usize,
    /// The number of entries and their size in bytes, by part.
    parts: BTreeMap<Arc<str>, (usize, usize)>,
    /// Whether the text may have a comment, or has had one since it was indexed.
    pub(super) has_comments: bool,
}

/// The changes that bring an index up to date with a validated change.
#[derive(Debug)]
pub struct IndexUpdate {
    pub(super) sections: Vec<SectionText>,
    pub(super) removed: BTreeSet<EntryId>,
    /// The added entries, and those whose text has changed.
    pub(super) written: BTreeMap<EntryId, Entry>,
    /// The relations of the added entries, and of the entries that depend on a changed entry.
    pub(super) relations: BTreeMap<EntryId, EntryRelations>,
    pub(super) free_ids_taken: usize,
    pub(super) totals: Totals,
}

fn size_of_entry(entry: &Entry) -> usize {
    match &entry.parsed {
        Some(member) if entry.text.is_empty() => flow_text(&member.1).len(),
        _ => entry.text.len(),
    }
}

impl Totals {
    pub(super) fn add(&mut self, entry: &Entry) {
        let (entries, bytes) = self.parts.entry(Arc::clone(&entry.part)).or_default();
        (*entries, *bytes) = (*entries + 1, *bytes + size_of_entry(entry));
        self.bytes += entry.text.len();
        self.tree_size += entry.tree_size;
        self.has_comments |= entry.text.contains('#');
    }

    pub(super) fn subtract(&mut self, entry: &Entry) {
        if let Some((entries, bytes)) = self.parts.remove(&entry.part).filter(|(entries, _)| *entries > 1) {
            self.parts.insert(Arc::clone(&entry.part), (entries - 1, bytes - size_of_entry(entry)));
        }
        self.bytes -= entry.text.len();
        self.tree_size -= entry.tree_size;
    }

    pub(super) fn has_named_parts(&self) -> bool {
        self.parts.keys().any(|part| &**part != DEFAULT_PART)
    }

    pub(super) fn check_sizes(&self) -> Result<(), Problem> {
        let too_large = |subject: &str, bytes: usize, limit: usize, suggestion: &str| {
            let problem =
                format!("{subject} would have {bytes} bytes as it is stored, more than {} MiB", limit >> 20);
            Err(Problem::general(problem, Some(suggestion.to_owned())).with_cause(Cause::TooLarge))
        };
        if let Some((part, (_, bytes))) = self.parts.iter().find(|(_, (_, bytes))| *bytes > TEXT_BYTES_MAX) {
            return too_large(
                &format!("the part `{part}`"),
                *bytes,
                TEXT_BYTES_MAX,
                "divide it into several parts",
            );
        }
        if self.bytes > DOCUMENT_BYTES_MAX {
            let suggestion = "remove unused entries, or move some parts to another cluster";
            return too_large("the document with all its parts", self.bytes, DOCUMENT_BYTES_MAX, suggestion);
        }
        Ok(())
    }
}

impl DocumentIndex {
    /// Returns the certificates of the document.
    #[doc(hidden)]
    #[must_use]
    pub fn certificates(&self) -> &BTreeMap<String, Certificate> {
        &self.certificates
    }

    /// Indexes a text that has been validated as `document`. Returns `None` if the text has carriage returns.
    #[must_use]
    pub fn new(text: &str, document: &Document) -> Option<Self> {
        let root = yaml::parse(text).ok()?.filter(|_| !text.contains('\r'))?;
        let totals = Totals {
            bytes: text.len(),
            tree_size: yaml::tree_size(&root),
            has_comments: text.contains('#'),
            ..Totals::default()
        };
        let Value::Map(pairs) = root.value else { return None };
        let (indexed, mut settings): (Vec<_>, Vec<_>) =
            pairs.into_iter().partition(|(key, _)| key.scalar_text().and_then(Section::from_key).is_some());
        settings.iter_mut().flat_map(|(key, value)| [key, value]).for_each(clear_positions);
        let settings_tree = Node { place: root.place, value: Value::Map(settings.clone()) };
        let mut names = BTreeSet::new();
        settings
            .iter()
            .filter(|(key, _)| key.scalar_text() != Some("certificates"))
            .for_each(|(_, value)| collect_names(value, &mut names));
        let (listeners, plans) = (document.listeners.clone(), document.plans.clone());
        let mut index = Self {
            sections: Vec::new(),
            tail: "".into(),
            entries: Vec::new(),
            free_ids: Vec::new(),
            ids_by_name: HashMap::new(),
            relations: Relations::default(),
            owned_settings: Entries::from_tree(Some(settings_tree), is_json(text)).ok()?,
            parsed_settings: Document { listeners, plans, ..Document::default() },
            certificates: document.certificates.clone(),
            names_in_settings: names.into_iter().map(str::to_owned).collect(),
            settings,
            totals: Totals::default(),
        };
        index.add_sections(text, indexed, &RelationFinder::new(document))?;
        index.relations =
            Relations::new((0..).zip(index.entries.iter().flatten().map(|(_, relations)| relations)));
        index.totals = Totals { parts: std::mem::take(&mut index.totals.parts), ..totals };
        Some(index)
    }

    fn add_sections(
        &mut self,
        text: &str,
        sections: Vec<(Node, Node)>,
        finder: &RelationFinder<'_>,
    ) -> Option<()> {
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset + 1).collect();
        let mut consumed = 0;
        for (key, value) in sections {
            let section = Section::from_key(key.scalar_text()?)?;
            let start =
                line_ends.get(key.place.line.checked_sub(1)?).copied().filter(|start| *start >= consumed);
            let detected = start.and_then(|start| {
                Some((start, SectionStyle::detect((&key, &value), &text[start..], is_json(text))?))
            });
            let (mut header, mut style, mut texts) = ("", None, Vec::new());
            if let Some((start, (own_style, entries))) = detected {
                (header, style) = (&text[consumed..start], Some(own_style));
                consumed = start + entries.iter().map(|entry| entry.len()).sum::<usize>();
                texts = entries;
            }
            let mut order = Vec::new();
            for (position, member) in into_members(value).into_iter().enumerate() {
                let text = texts.get(position).copied().unwrap_or_default();
                order.push((self.add_entry(section, member, text, finder)?, u32::try_from(text.len()).ok()?));
            }
            self.sections.push(SectionText { section, style, header: header.into(), order: order.into() });
        }
        self.tail = text[consumed..].into();
        Some(())
    }

    fn add_entry(
        &mut self,
        section: Section,
        mut member: Member,
        text: &str,
        finder: &RelationFinder<'_>,
    ) -> Option<EntryId> {
        let (mut entry, id) =
            (Entry::new(section, &member, text), EntryId::try_from(self.entries.len()).ok()?);
        let relations = finder.find(&entry, &member.1)?;
        if text.is_empty() || may_have_indicator(text, '*') {
            member.0.iter_mut().chain([&mut member.1]).for_each(clear_positions);
            entry.parsed = Some(Arc::new(member));
        }
        self.totals.add(&entry);
        self.ids_by_name.insert((section, Arc::clone(&entry.name)), id);
        self.entries.push(Some((entry, relations)));
        Some(id)
    }

    /// Applies the update of a change that was validated with this index in its present state.
    pub fn update(&mut self, update: IndexUpdate) {
        let IndexUpdate { sections, removed, written, relations, free_ids_taken, totals } = update;
        (self.sections, self.totals) = (sections, totals);
        self.free_ids.truncate(self.free_ids.len().saturating_sub(free_ids_taken));
        for id in removed {
            let Some((entry, relations)) = self.entries[id as usize].take() else { continue };
            self.relations.remove(id, &relations);
            self.ids_by_name.remove(&(entry.section, entry.name));
            self.free_ids.push(id);
        }
        for (id, entry) in written {
            self.ids_by_name.insert((entry.section, Arc::clone(&entry.name)), id);
            self.entries.resize_with(self.entries.len().max(id as usize + 1), || None);
            let slot = &mut self.entries[id as usize];
            *slot = Some((entry, slot.take().map(|(_, relations)| relations).unwrap_or_default()));
        }
        for (id, new) in relations {
            let Some((_, old)) = &mut self.entries[id as usize] else { continue };
            self.relations.remove(id, old);
            self.relations.insert(id, &new);
            *old = new;
        }
    }

    /// Checks the size of each part and of the whole document.
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check_sizes(&self) -> Result<(), Problem> {
        self.totals.check_sizes()
    }

    /// Returns whether any entry has a `part` key other than `default`.
    #[must_use]
    pub fn has_named_parts(&self) -> bool {
        self.totals.has_named_parts() || self.owned_settings.has_named_parts()
    }

    /// Returns the non-empty parts with their entry counts, like [`Entries::parts`].
    #[must_use]
    pub fn parts(&self) -> BTreeMap<&str, usize> {
        let mut parts = self.owned_settings.parts();
        self.totals.parts.iter().for_each(|(part, (entries, _))| *parts.entry(part).or_default() += entries);
        parts
    }

    /// Returns a flag for each id, which is set for the given ids. Looking up all entries of a section in such a list is
    /// fast enough to do for every change.
    pub(super) fn id_set(&self, ids: impl Iterator<Item = EntryId>) -> Vec<bool> {
        let mut flags = vec![false; self.entries.len()];
        ids.for_each(|id| flags[id as usize] = true);
        flags
    }

    fn slot(&self, id: EntryId) -> &(Entry, EntryRelations) {
        self.entries[id as usize].as_ref().expect("the index refers only to entries that it has")
    }

    pub(super) fn entry(&self, id: EntryId) -> &Entry {
        &self.slot(id).0
    }

    pub(super) fn relations_of(&self, id: EntryId) -> &EntryRelations {
        &self.slot(id).1
    }

    pub(super) fn find(&self, section: Section, name: &str) -> Option<EntryId> {
        self.ids_by_name.get(&(section, name.into())).copied()
    }

    pub(super) fn section(&self, section: Section) -> Option<&SectionText> {
        self.sections.iter().find(|own| own.section == section)
    }

    /// Returns the parsed form of an entry.
    pub(super) fn parse(&self, id: EntryId) -> Option<Arc<Member>> {
        let entry = self.entry(id);
        entry.parsed.clone().or_else(|| self.section(entry.section)?.style?.parse(&entry.text).map(Arc::new))
    }
}

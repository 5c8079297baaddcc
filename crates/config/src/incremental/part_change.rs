//! Replaces or patches one part of an indexed document, with the checks of
//! [`replace_part`](crate::named_parts::replace_part).

use std::collections::BTreeSet;

use super::{
    candidate::{Candidate, TextSplice},
    change::{AffectedEntries, DocumentChange, Validation},
    entry::EntryId,
    excerpt::Excerpt,
    index::DocumentIndex,
    part_splices::{NewEntry, PartSection},
    relations::Topic,
    text_layout::Section,
};
use crate::{
    address::{HostPattern, canonical_address},
    check,
    document::{DEFAULT_PART, Document},
    layout::{BLOCK_STYLE_MEMBERS_MAX, ParsedText},
    merge::is_same,
    named_parts::{
        PartPatch, Rights,
        entries::{DocumentEntry, Entries, is_json},
        replace::{check_for_new_problems, fail_if_any_problems, ownership_problems},
        rights::{
            canonical_header_name, host_pattern_domain, parent_domains, policy_address, service_addresses,
        },
    },
    problem::{Problem, Report},
    references::resolve::Resolver,
    yaml,
};

/// The sections that a part can own, but whose entries affect the whole document.
const UNINDEXED_SECTIONS: [&str; 2] = ["listeners", "certificates"];

/// The new content of a part.
#[derive(Clone, Copy)]
pub enum PartContent<'a> {
    /// The text of the whole part.
    Text(&'a str),
    /// Changes to the stored part.
    Patch(&'a PartPatch),
}

/// A valid change of one part.
#[derive(Debug)]
pub struct PartUpdate {
    /// The changes to the document's text.
    pub splices: Vec<TextSplice>,
    /// The validated change, without the values of stored secrets.
    pub change: DocumentChange,
}

/// The reason why there is no [`PartUpdate`].
enum NoUpdate {
    Unchanged,
    Invalid(Vec<Problem>),
    NeedsWholeDocument,
}

impl From<Vec<Problem>> for NoUpdate {
    fn from(problems: Vec<Problem>) -> Self {
        Self::Invalid(problems)
    }
}

impl From<Problem> for NoUpdate {
    fn from(problem: Problem) -> Self {
        Self::Invalid(vec![problem])
    }
}

fn or_decline<T>(value: Option<T>) -> Result<T, NoUpdate> {
    value.ok_or(NoUpdate::NeedsWholeDocument)
}

/// A submitted change of one part.
struct Submission<'a> {
    index: &'a DocumentIndex,
    part: &'a str,
    rights: &'a Rights,
    /// The whole part, or the entries that `patch` sets.
    entries: &'a Entries,
    patch: Option<&'a PartPatch>,
    /// The text whose comments and formatting the stored entries get.
    layout: ParsedText<'a>,
}

impl DocumentIndex {
    /// Changes `part`. The result is `Ok(None)` if nothing changes. Returns `None` if the change needs the whole document.
    #[must_use]
    pub fn change_part(
        &self,
        part: &str,
        content: PartContent<'_>,
        rights: &Rights,
    ) -> Option<Result<Option<PartUpdate>, Vec<Problem>>> {
        let result = match content {
            // The text of the default part also determines the order of the sections and the comments between them.
            PartContent::Text(_) if part == DEFAULT_PART => return None,
            PartContent::Text(text) => self.replace_part(part, text, rights),
            PartContent::Patch(patch) => {
                let layout = ParsedText::default();
                Submission { index: self, part, rights, entries: &patch.set, patch: Some(patch), layout }
                    .apply()
            }
        };
        match result {
            Ok(update) => Some(Ok(Some(update))),
            Err(NoUpdate::Unchanged) => Some(Ok(None)),
            Err(NoUpdate::Invalid(problems)) => Some(Err(problems)),
            Err(NoUpdate::NeedsWholeDocument) => None,
        }
    }

    fn replace_part(&self, part: &str, text: &str, rights: &Rights) -> Result<PartUpdate, NoUpdate> {
        let mut root = yaml::parse(text)?;
        let has_layout = matches!(rights, Rights::All) && !is_json(text) && !self.owned_settings.is_json;
        let entries = Entries::from_tree(if has_layout { root.clone() } else { root.take() }, is_json(text))?;
        let layout = ParsedText { text, root: root.as_ref() };
        Submission { index: self, part, rights, entries: &entries, patch: None, layout }.apply()
    }
}

impl Submission<'_> {
    fn apply(&self) -> Result<PartUpdate, NoUpdate> {
        self.check_ownership()?;
        let splices = self.splices()?;
        let candidate = or_decline(Candidate::new(self.index, &splices))?;
        candidate.totals.check_sizes()?;
        let mut affected = or_decline(AffectedEntries::new(&candidate))?;
        let Some(validated) = affected.validate(Validation::Submitted) else {
            or_decline((!affected.has_short_forms()).then_some(()))?;
            let (before, _, after) =
                or_decline(self.surroundings(&candidate, &affected, self.suggestible_entries()))?;
            check_for_new_problems(&before, &after, self.part)?;
            return Err(NoUpdate::NeedsWholeDocument);
        };
        if matches!(self.rights, Rights::Limited(_)) {
            let claims = self.competing_claims(&validated.document);
            let (before, new, after) = or_decline(self.surroundings(&candidate, &affected, claims))?;
            let parsed = check::read_excerpt(
                &after.to_yaml_tree(None),
                Report::of_stored(),
                &mut Resolver::offline(),
                None,
            );
            let (document, _) = or_decline(parsed.ok())?;
            fail_if_any_problems(self.rights.find_violations(self.part, &before, &new, &after, &document))?;
        }
        Ok(PartUpdate { change: DocumentChange::new(candidate, validated), splices })
    }

    fn check_ownership(&self) -> Result<(), NoUpdate> {
        let mut owners = Entries { all: self.index.owned_settings.all.clone(), ..Entries::default() };
        for entry in &self.entries.all {
            let stored =
                Section::from_key(entry.section).and_then(|section| self.index.find(section, &entry.name));
            if let Some(stored) =
                stored.map(|id| self.index.entry(id)).filter(|stored| *stored.part != *self.part)
            {
                owners.all.push(DocumentEntry { part: Some(stored.part.to_string()), ..entry.clone() });
            }
        }
        match ownership_problems(&owners, self.part, self.entries) {
            problems if problems.is_empty() => Ok(()),
            // The numbers of routes in problems must refer to the patched part.
            _ if self.patch.is_some() => Err(NoUpdate::NeedsWholeDocument),
            problems => Ok(fail_if_any_problems(problems)?),
        }
    }

    fn changes_unindexed_entries(&self) -> bool {
        UNINDEXED_SECTIONS.iter().any(|section| {
            if let Some(patch) = self.patch {
                return patch.changes(section);
            }
            let stored: Vec<_> = self
                .index
                .owned_settings
                .in_section(section)
                .filter(|own| own.owner() == self.part)
                .collect();
            let new: Vec<_> = self.entries.in_section(section).collect();
            let is_unchanged = |(old, new): (&&DocumentEntry, &&DocumentEntry)| {
                old.name == new.name && is_same(&old.node, &new.node)
            };
            stored.len() != new.len() || !stored.iter().zip(&new).all(is_unchanged)
        })
    }

    fn splices(&self) -> Result<Vec<TextSplice>, NoUpdate> {
        or_decline((!self.changes_unindexed_entries()).then_some(()))?;
        let (mut sections, mut has_same_values) = (Vec::new(), true);
        for section in
            Section::ALL.into_iter().filter(|own| self.patch.is_none_or(|patch| patch.changes(own.key())))
        {
            let stored = PartSection::new(self.index, self.part, section);
            let submitted = match self.patch {
                Some(patch) => patch.arrange(section.key(), stored.entries(), NewEntry::Submitted)?,
                None => self.entries.in_section(section.key()).map(NewEntry::Submitted).collect(),
            };
            let reused = stored.reuse_stored(&submitted);
            has_same_values = has_same_values && stored.has_same_values(&reused);
            // An unchanged entry may have new comments or formatting. In a large section, only comments justify rendering
            // every entry again.
            let keeps_layout = self.layout.root.is_none()
                || (submitted.len() > BLOCK_STYLE_MEMBERS_MAX
                    && !self.layout.text.contains('#')
                    && !stored.has_comments());
            sections.push((stored, if keeps_layout { reused } else { submitted }));
        }
        if has_same_values {
            return Err(NoUpdate::Unchanged);
        }
        let mut splices = Vec::new();
        for (stored, new) in sections {
            splices.extend(or_decline(stored.splices(&new, self.layout))?);
        }
        splices.sort_by_key(|(range, _)| range.start);
        Ok(splices)
    }

    /// Returns an excerpt with the whole part, the affected entries and `others` before the change, then the new part, and
    /// then the same excerpt after the change.
    fn surroundings(
        &self,
        candidate: &Candidate<'_>,
        affected: &AffectedEntries<'_>,
        others: BTreeSet<EntryId>,
    ) -> Option<(Entries, Entries, Entries)> {
        let mut needed = Excerpt::new(candidate)?;
        needed.include(affected.ids.iter().copied())?;
        let unchanged = Candidate::new(self.index, &[])?;
        let mut excerpt = Excerpt::new(&unchanged)?;
        excerpt.include(needed.ids().filter(|id| !candidate.added.contains_key(id)))?;
        excerpt.include(self.index.relations.entries(Topic::Part(self.part).id()).chain(others))?;
        let before = Entries::from_tree(Some(excerpt.document_tree()), true).ok()?;
        let new = match self.patch {
            // Validation recognises the submitted entries by their positions, which only parsing gives them.
            Some(patch) => Entries::parse(&patch.patched_text(&before, self.part).ok()?).ok()?,
            None => self.entries.clone(),
        };
        let after = before.with_part_replaced(self.part, &new);
        Some((before, new, after))
    }

    /// Returns the entries of other parts that a misspelled name may have meant.
    fn suggestible_entries(&self) -> BTreeSet<EntryId> {
        let (relations, default) = (&self.index.relations, Topic::Part(DEFAULT_PART).id());
        let of_default =
            Section::NAMEABLE.into_iter().flat_map(|own| relations.entries_of_variant(default, own as u64));
        of_default.chain(relations.entries(Topic::Shared.id())).collect()
    }

    /// Returns entries by which other parts own the hosts, addresses and headers that the entries of `document` use.
    fn competing_claims(&self, document: &Document) -> BTreeSet<EntryId> {
        let mut claims = BTreeSet::new();
        let mut add = |topic: Topic<'_>, variants_max: usize| {
            let found = self.index.relations.representatives(topic.id(), |_| true).map(|(_, id)| id);
            claims.extend(found.filter(|id| *self.index.entry(*id).part != *self.part).take(variants_max));
        };
        for host in document.routes.iter().map(|route| &route.matches.host) {
            let wider =
                parent_domains(host_pattern_domain(host)).map(|parent| HostPattern::Wildcard(parent.into()));
            wider
                .chain([host.clone(), HostPattern::Any])
                .for_each(|host| add(Topic::HostOwner(&host), usize::MAX));
            add(Topic::DomainOwner(host_pattern_domain(host)), 1);
        }
        let mut addresses: Vec<&str> = document.services.values().flat_map(service_addresses).collect();
        for kind in document.policies.values().flat_map(|policy| &policy.kinds) {
            let read = kind.credential_places().into_iter().filter_map(|place| place.field());
            for header in read.chain(kind.identity_headers().into_iter().cloned()) {
                add(Topic::HeaderOwner(&canonical_header_name(&header)), 1);
            }
            addresses.extend(policy_address(kind));
        }
        addresses.into_iter().for_each(|address| add(Topic::AddressOwner(&canonical_address(address)), 1));
        claims
    }
}

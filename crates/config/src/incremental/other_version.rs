//! Extracts one part from the indexed document, or from a version that differs from it in some entries.

use super::{
    candidate::{Candidate, TextSplice},
    index::{DocumentIndex, SectionText},
    relations::Topic,
    text_layout::may_have_indicator,
};

impl DocumentIndex {
    /// Returns the document's text without the entries of other parts than `part`. Returns `None` if the text cannot be
    /// shortened, because it may have anchors.
    #[must_use]
    pub fn text_without_other_parts(&self, part: &str) -> Option<String> {
        self.spliced_text_without_other_parts(&[], part)
    }

    /// Like [`Self::text_without_other_parts`], for the version that results from `splices`. Also returns `None` if that version
    /// differs in more than services, routes, policies and budgets.
    #[doc(hidden)]
    #[must_use]
    pub fn spliced_text_without_other_parts(&self, splices: &[TextSplice], part: &str) -> Option<String> {
        let version = Candidate::new(self, splices)?;
        let mut is_own = self.id_set(self.relations.entries(Topic::Part(part).id()));
        is_own.resize(is_own.len() + version.added.len(), false);
        version.added.iter().for_each(|(id, (entry, _))| is_own[*id as usize] = &*entry.part == part);
        let mut text = String::new();
        for SectionText { style, header, order, .. } in &version.sections {
            text += header;
            let mut ids = order.iter().map(|(id, _)| *id).filter(|id| is_own[*id as usize]).peekable();
            while let Some((style, id)) = style.zip(ids.next()) {
                let entry = version.reformatted.get(&id).unwrap_or_else(|| version.entry(id));
                style.write(&entry.text, ids.peek().is_none(), &mut text);
            }
        }
        text += &self.tail;
        Some(text).filter(|text| self.owned_settings.is_json || !may_have_indicator(text, '*'))
    }
}

//! The document before and after a change. All checks share these, so that each is parsed at most once.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use gogate_config::{
    access::{Opening, find_openings, may_change_access, withdrawn_credentials},
    check,
    document::{Document, generated::GeneratedPart},
    named_parts::{DEFAULT_PART, Entries},
};

/// Two versions of the document, or excerpts of them. Call the methods on a blocking thread.
pub struct Versions {
    texts: [Arc<str>; 2],
    /// The documents without the values of stored secrets. Each is `None` if its text is not valid.
    parsed: [OnceLock<Option<Document>>; 2],
    /// The result of validating the new version, which may have the values of stored secrets.
    validated: Option<Document>,
}

/// The differences in the access that two versions grant.
#[derive(Debug, Default)]
pub struct AccessChange {
    /// The lost protections, and all further credentials, including those that are new.
    pub openings: Vec<Opening>,
    /// The fingerprints of the credentials that are no longer accepted.
    pub withdrawn: BTreeSet<u64>,
}

/// Returns the hash of the content and the number of entries of each part, regardless of formatting.
pub fn part_digests(text: &str) -> BTreeMap<String, ([u8; 32], usize)> {
    let entries = Entries::parse(text).unwrap_or_default();
    let digest = |(part, count): (&str, usize)| {
        (part.to_owned(), (gogate_config::sha256(entries.json_of(part).to_string()), count))
    };
    entries.parts().into_iter().map(digest).collect()
}

impl AccessChange {
    pub(super) fn unknown() -> Self {
        Self { openings: vec![Opening::unknown()], ..Self::default() }
    }
}

impl Versions {
    /// Pairs the old and the new text. An empty text stands for an empty document.
    pub fn new(texts: [Arc<str>; 2], validated: Option<Document>) -> Self {
        Self { texts, parsed: Default::default(), validated }
    }

    /// Returns the old text.
    pub fn text_before(&self) -> &Arc<str> {
        &self.texts[0]
    }

    /// Returns the new text.
    pub fn text_after(&self) -> &Arc<str> {
        &self.texts[1]
    }

    /// Returns the old document, or `None` if this release cannot parse it.
    pub fn before(&self) -> Option<&Document> {
        self.parse(0)
    }

    /// Returns the new document without the values of stored secrets, or `None` if this release cannot parse it.
    pub fn after(&self) -> Option<&Document> {
        let has_no_values =
            |document: &&Document| document.secrets.unresolved().count() == document.secrets.0.len();
        self.validated.as_ref().filter(has_no_values).or_else(|| self.parse(1))
    }

    /// Returns whether the validation has filled in all stored secrets that the new version refers to.
    pub fn has_resolved_secrets(&self) -> bool {
        self.validated.as_ref().is_some_and(|document| document.secrets.unresolved().next().is_none())
    }

    fn parse(&self, side: usize) -> Option<&Document> {
        let parse = || match &*self.texts[side] {
            "" => Some(Document::default()),
            text => check::stored_document(text).ok().map(|(document, _)| document),
        };
        self.parsed[side].get_or_init(parse).as_ref()
    }

    pub(super) fn into_validated(self) -> Option<(Arc<str>, Document)> {
        let [_, text] = self.texts;
        Some((text, self.validated?))
    }

    pub(super) fn may_change_access(&self) -> bool {
        may_change_access(&self.texts[0], &self.texts[1])
    }

    /// Compares the access that both versions grant, each together with the `generated` routes.
    pub fn compare_access(&self, generated: &GeneratedPart) -> AccessChange {
        if !self.may_change_access() && generated.routes().all(|route| route.policies.is_empty()) {
            return AccessChange::default();
        }
        let Some((before, after)) = self.before().zip(self.after()) else { return AccessChange::unknown() };
        let documents = [before, after].map(|document| with_generated(document, generated));
        AccessChange {
            openings: find_openings(&documents[0], &documents[1]),
            withdrawn: withdrawn_credentials(before, after),
        }
    }

    /// Returns the parts that differ. In a document without named parts, even a comment changes the default part.
    pub(super) fn changed_parts(&self) -> BTreeSet<Arc<str>> {
        if self.texts.iter().any(|text| text.contains("part") || text.contains('\\')) {
            let [old, new] = self.texts.each_ref().map(|text| part_digests(text));
            let all = old.keys().chain(new.keys());
            if all.clone().any(|part| part != DEFAULT_PART) {
                return all
                    .filter(|part| old.get(*part) != new.get(*part))
                    .map(|part| part.as_str().into())
                    .collect();
            }
        }
        [DEFAULT_PART.into()].into()
    }
}

/// Returns the document together with the entries of containers.
pub(crate) fn with_generated<'a>(document: &'a Document, generated: &GeneratedPart) -> Cow<'a, Document> {
    let mut document = Cow::Borrowed(document);
    if !generated.fragments.is_empty() {
        generated.add_to(document.to_mut());
    }
    document
}

//! The steps that every change of the gateway document passes before it is staged.
//!
//! Each step has a type, and only the last type yields a command:
//! 1. A [`ValidChange`] is a text that has been validated as the successor of a [`MergeBase`].
//! 2. An [`AuthorisedChange`] has passed the check of its author's permissions.
//! 3. A [`DescribedChange`] knows its source, its parts and the access that it opens.
//!
//! The command succeeds only while the base is the active version, so preconditions and descriptions cannot become outdated.

mod base;
pub(crate) mod foreign;
mod versions;

use std::{collections::BTreeSet, sync::Arc};

use gogate_api as api;
use gogate_cluster::state::{Command, REVISIONS_SINCE, SharedText, VersionDescription, VersionSource};
use gogate_config::{
    access::{Opening, Subject, summarize},
    document::{Document, generated::GeneratedPart},
    incremental::PartUpdate,
    named_parts::DEFAULT_PART,
};
use gogate_telemetry::{AUDIT, clock::wall_clock_ms};

pub(crate) use self::versions::with_generated;
pub use self::{
    base::MergeBase,
    versions::{AccessChange, Versions, part_digests},
};
use crate::document_memory;

/// The portion of the document that a change replaces.
#[derive(Debug, Clone)]
pub enum Scope {
    /// The whole document.
    Whole,
    /// The whole document, with the text of this stored version.
    Version(u64),
    /// Only the named part.
    Part(Arc<str>),
}

/// The text of a new version.
#[derive(Clone)]
pub struct NewText {
    /// The version that the text replaces.
    pub base: MergeBase,
    /// The portion of the document that was replaced.
    pub scope: Scope,
    /// The whole new document.
    pub text: SharedText,
    /// The differences from the base version, if the index has validated the text.
    pub update: Option<Arc<PartUpdate>>,
}

/// A valid new version.
#[derive(Clone)]
pub struct ValidChange {
    new: NewText,
    versions: Arc<Versions>,
}

/// A valid change that its author may make.
#[derive(Clone)]
pub struct AuthorisedChange(ValidChange);

/// The differences between a new version and its base.
pub struct Comparison {
    /// The access that is opened and withdrawn.
    pub access: AccessChange,
    parts: Option<BTreeSet<Arc<str>>>,
}

/// A change that is ready to be staged.
pub struct DescribedChange {
    new: NewText,
    description: VersionDescription,
    opens: Vec<Opening>,
    parsed: Option<(Arc<str>, Document)>,
}

impl ValidChange {
    /// Creates the change to a text that has been validated as a whole. `document` saves parsing that text again.
    pub fn whole(base: MergeBase, scope: Scope, content: Arc<str>, document: Option<Document>) -> Self {
        let text = SharedText::new(&content, &base.text());
        let versions = Versions::new([base.text().render(), content], document);
        Self { new: NewText { base, scope, text, update: None }, versions: Arc::new(versions) }
    }

    /// Creates a change that the index has validated. The two `excerpts` stand for the versions before and after the change.
    pub fn indexed(new: NewText, excerpts: [Arc<str>; 2]) -> Self {
        Self { new, versions: Arc::new(Versions::new(excerpts, None)) }
    }

    /// Passes the change if `check` accepts it.
    pub fn authorise<E>(self, check: impl FnOnce(&Versions) -> Result<(), E>) -> Result<AuthorisedChange, E> {
        check(&self.versions).map(|()| AuthorisedChange(self))
    }

    /// Passes a change that a node makes by itself, and that is therefore not limited by a role.
    pub(crate) fn authorise_as_node(self) -> AuthorisedChange {
        AuthorisedChange(self)
    }
}

impl AuthorisedChange {
    /// Creates the change that leaves `part` as it is, which needs no permission.
    pub fn unchanged(base: MergeBase, part: Arc<str>) -> Self {
        let new = NewText { text: base.text(), base, scope: Scope::Part(part), update: None };
        Self(ValidChange::indexed(new, Default::default()))
    }

    /// Returns the versions before and after the change.
    pub fn versions(&self) -> &Versions {
        &self.0.versions
    }

    /// Returns the memory that [`Self::compare`] needs.
    pub fn comparison_bytes(&self) -> usize {
        let versions = self.versions();
        if versions.may_change_access() { document_memory::for_parsing(versions.text_before()) } else { 0 }
    }

    /// Compares both versions, each together with the `generated` routes. Call it on a blocking thread.
    pub fn compare(&self, generated: &GeneratedPart) -> Comparison {
        let parts = self.evident_parts().unwrap_or_else(|| self.versions().changed_parts());
        Comparison { access: self.versions().compare_access(generated), parts: Some(parts) }
    }

    /// Returns the result for versions that cannot be compared, because the memory does not suffice.
    pub fn failed_comparison(&self) -> Comparison {
        let access = if self.versions().may_change_access() {
            AccessChange::unknown()
        } else {
            AccessChange::default()
        };
        Comparison { access, parts: self.evident_parts() }
    }

    /// Returns the changed parts if they are known without parsing the document.
    fn evident_parts(&self) -> Option<BTreeSet<Arc<str>>> {
        if let Scope::Part(part) = &self.0.new.scope {
            return Some([Arc::clone(part)].into());
        }
        let change = &self.0.new.update.as_ref()?.change;
        let whole = (!change.has_named_parts()).then(|| DEFAULT_PART.into());
        Some(change.parts.iter().cloned().chain(whole).collect())
    }

    /// Completes the change. A further credential counts as an opening only if it had been accepted before.
    pub fn describe(
        self,
        source: VersionSource,
        Comparison { access, parts }: Comparison,
    ) -> DescribedChange {
        let (ValidChange { new, versions }, AccessChange { mut openings, withdrawn }) = (self.0, access);
        let goes_back = matches!(source, VersionSource::Rollback | VersionSource::Revert);
        openings.retain(|own| {
            (goes_back && !matches!(own.subject, Subject::Policy(_)))
                || own.credential().is_none_or(|credential| new.base.withdrawn_by(credential).is_some())
        });
        let parsed =
            Arc::into_inner(versions).filter(|_| new.update.is_none()).and_then(Versions::into_validated);
        DescribedChange {
            new,
            description: VersionDescription { source, parts, withdrawn },
            opens: openings,
            parsed,
        }
    }
}

impl DescribedChange {
    /// Returns the new version.
    pub fn new_text(&self) -> &NewText {
        &self.new
    }

    /// Returns the protections that the change removes, and the withdrawn credentials that it accepts again.
    pub fn opens(&self) -> &[Opening] {
        &self.opens
    }

    /// Takes the new text with the result of its validation, which saves the publisher from parsing that text.
    pub fn take_parsed(&mut self) -> Option<(Arc<str>, Document)> {
        self.parsed.take()
    }

    /// Returns the command that stages the new version. `by` is the author that the history shows.
    pub fn staging_command(&self, by: String) -> Command {
        let NewText { base, scope, text, .. } = &self.new;
        let command = match scope {
            Scope::Whole => base.command_for(text, None, by),
            Scope::Part(part) => base.command_for(text, Some(Arc::clone(part)), by),
            Scope::Version(to) => Command::RollbackDocument {
                to: *to,
                expected: Some(base.version()),
                by,
                at_ms: wall_clock_ms(),
            },
        };
        if base.format < REVISIONS_SINCE {
            return command;
        }
        Command::Described { description: self.description.clone(), command: Box::new(command) }
    }

    /// Writes the openings to the audit log. `version` is the number of the new version, if it has been staged already.
    pub fn audit(&self, by: &str, version: Option<u64>) {
        if !self.opens.is_empty() {
            let source = self.description.source.name();
            tracing::info!(target: AUDIT, opens = summarize(&self.opens), by, source, version, "audit: a change opens access");
        }
    }
}

/// Returns an opening in the form of the admin API.
#[must_use]
pub fn to_api_opening(opening: &Opening) -> api::Opening {
    let mut listed = api::Opening::default();
    if let Subject::Route(name) | Subject::NewRoute(name) = &opening.subject {
        listed.route.clone_from(name);
    }
    (listed.protection, listed.served_by) = (opening.protection.clone(), opening.served_by.clone());
    listed.summary = opening.to_string();
    listed
}

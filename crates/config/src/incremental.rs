//! Parses and validates a change of the gateway document at a cost that depends on the change, and not on the document.
//!
//! A [`DocumentIndex`] records where each service, route, policy and budget is in the document's text, and how these entries
//! relate to each other. A change consists of splices of that text. The entries around the splices are parsed again, and
//! the ordinary validation runs on an *excerpt*: the changed entries and those that they can affect.
//!
//! Any function here may decline a change by returning `None`, for example if a listener changes. The caller must then parse
//! the whole document, which gives the same result more slowly.

mod candidate;
mod change;
mod competitors;
mod entry;
mod excerpt;
mod index;
mod other_version;
mod part_change;
mod part_splices;
mod relations;
mod text_layout;

pub use self::{
    candidate::TextSplice,
    change::{ChangeScope, DocumentChange, Validation},
    index::{DocumentIndex, IndexUpdate},
    part_change::{PartContent, PartUpdate},
};

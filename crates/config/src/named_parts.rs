//! Named parts of the gateway document: the entries that carry a part's name, which are replaced without the others.
//!
//! There is one document, and `part: NAME` in an entry is all that is stored of a part. Job: `entries` takes a document
//! apart and puts it together, `text` writes it, `replace` judges a new text of one part, `rights` says what a token
//! that is limited to a part may write. Neighbour: `control::named_parts` has the cluster agree on the result.

mod entries;
mod replace;
mod rights;
mod text;

pub use entries::{Entries, has_named_parts, text_of_part};
pub use replace::{keep_parts, refuse_empty, replace_part, with_other_parts};
pub use rights::{Limited, Rights};

pub use super::document::DEFAULT_PART;

#[cfg(test)]
#[path = "tests/named_parts.rs"]
mod tests;

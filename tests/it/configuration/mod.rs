//! Tests changes of the gateway document, its parts and secrets, and their rollouts.

mod apply;
mod changes;
mod degraded;
mod document_text;
mod literal_references;
mod named_parts;
mod outcomes;
mod part_changes;
mod releases;
mod review;
mod rollout_analysis;
pub(crate) mod rollouts;
mod rotations;
mod spec;
mod stored_secrets;

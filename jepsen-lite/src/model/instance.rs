//! The model of one registry instance, which is initially absent and can be registered, replaced, removed and
//! read.
//!
//! All contents that no client ever reads are merged into one state, to shorten the search.

use std::collections::HashSet;

use super::Model;

/// The sequential model of one instance id.
#[derive(Debug, Default)]
pub struct InstanceModel {
    read: HashSet<String>,
}

/// An operation on an instance, together with its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceOperation {
    Register {
        /// The hash of the instance's content.
        content: String,
        /// Whether the id was new, or `None` if the outcome is unknown.
        created: Option<bool>,
    },
    Deregister {
        /// Whether the instance existed, or `None` if the outcome is unknown.
        found: Option<bool>,
    },
    /// A read that returned this content hash, or `None` if the instance did not exist.
    Get(Option<String>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum InstanceState {
    Absent,
    /// The instance exists. The content hash is `None` if no client ever reads that content.
    Present(Option<String>),
}

impl InstanceModel {
    /// Records that some operation in the history reads this content.
    pub fn read(&mut self, content: &str) {
        self.read.insert(content.to_owned());
    }
}

impl Model for InstanceModel {
    type Operation = InstanceOperation;
    type State = InstanceState;

    fn initial(&self) -> InstanceState {
        InstanceState::Absent
    }

    fn step(&self, state: &InstanceState, operation: &InstanceOperation) -> Option<InstanceState> {
        let absent = *state == InstanceState::Absent;
        match operation {
            InstanceOperation::Register { content, created } => created
                .is_none_or(|created| created == absent)
                .then(|| InstanceState::Present(self.read.get(content).cloned())),
            InstanceOperation::Deregister { found } => {
                found.is_none_or(|found| found != absent).then_some(InstanceState::Absent)
            }
            InstanceOperation::Get(seen) => match (state, seen) {
                (InstanceState::Absent, None) => true,
                (InstanceState::Present(content), Some(_)) => content == seen,
                _ => false,
            }
            .then(|| state.clone()),
        }
    }

    fn is_read(operation: &InstanceOperation) -> bool {
        matches!(operation, InstanceOperation::Get(_) | InstanceOperation::Deregister { found: Some(false) })
    }
}

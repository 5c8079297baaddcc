//! The model of a register with read, write and compare-and-set. It is initially nil.

use super::{Model, TextHash};

#[derive(Debug, Default)]
pub struct Register;

/// An operation on a register. A value of `None` represents nil.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegisterOperation {
    Read(Option<TextHash>),
    Write(Option<TextHash>),
    /// A successful compare-and-set, with the expected and the new value. Failed attempts are left out of the
    /// history.
    CompareAndSet(Option<TextHash>, Option<TextHash>),
}

impl Model for Register {
    type Operation = RegisterOperation;
    type State = Option<TextHash>;

    fn initial(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State> {
        match operation {
            RegisterOperation::Read(seen) => (state == seen).then_some(*state),
            RegisterOperation::Write(value) => Some(*value),
            RegisterOperation::CompareAndSet(expected, value) => (state == expected).then_some(*value),
        }
    }

    fn is_read(operation: &Self::Operation) -> bool {
        matches!(operation, RegisterOperation::Read(_))
    }
}

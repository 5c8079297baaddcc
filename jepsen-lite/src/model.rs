//! Sequential models, against which histories are checked for linearizability.
//!
//! A model is a pure state machine without a clock. Its states must be cheap to copy and hash, because the
//! search visits many of them.

mod instance;
mod kv;
mod register;
mod text_hash;

use std::hash::Hash;

pub use instance::{InstanceModel, InstanceOperation};
pub use kv::{KvModel, KvOperation};
pub use register::{Register, RegisterOperation};
pub use text_hash::TextHash;

/// The sequential specification of one key. Each key of a history is checked with its own model value.
pub trait Model {
    /// A call together with its response. An operation with an unknown response matches any result.
    type Operation: PartialEq;
    /// The state of the modelled object. Equal states must allow the same operations. States that no response
    /// in the history can distinguish should be equal, because fewer states make the search faster.
    type State: Clone + Eq + Hash;

    /// Returns the state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after `operation`, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Returns whether the operation never changes the state.
    fn is_read(operation: &Self::Operation) -> bool;

    /// Returns whether every sequence of operations that is valid after `other` is also valid after `state`.
    fn subsumes(_state: &Self::State, _other: &Self::State) -> bool {
        false
    }
}

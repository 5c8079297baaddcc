//! The model of a key-value store with get, put and append. Each value is initially the empty string.
//!
//! The order of concurrent appends matters only if a read observes it. A value that is not a prefix of any
//! read result cannot become one by further appends. All such values are merged into one state, so that the
//! search does not explore their orders separately.

use std::collections::HashSet;

use super::{Model, TextHash};

/// The sequential model of one key's string value.
#[derive(Debug, Default)]
pub struct KvModel {
    /// The hashes of all prefixes of all read results in the history.
    prefixes: HashSet<TextHash>,
    /// The latest read result and the hashes of its prefixes. They are cached because the next result usually
    /// extends it.
    last: (String, Vec<TextHash>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KvOperation {
    Get(TextHash),
    Put(TextHash),
    Append(TextHash),
}

/// The hash of the current value, or `None` if the value is not a prefix of any read result.
type State = Option<TextHash>;

impl KvModel {
    /// Records that a read in the history returned `text`, and returns that read as an operation.
    pub fn read(&mut self, text: &str) -> KvOperation {
        let (last, prefixes) = &mut self.last;
        let common = last.bytes().zip(text.bytes()).take_while(|(one, other)| one == other).count();
        prefixes.truncate(common);
        let mut whole = prefixes.last().copied().unwrap_or(TextHash::EMPTY);
        for byte in &text.as_bytes()[common..] {
            whole = whole.concat(TextHash::from(&[*byte][..]));
            prefixes.push(whole);
            self.prefixes.insert(whole);
        }
        text.clone_into(last);
        KvOperation::Get(whole)
    }

    fn state_for(&self, text: TextHash) -> State {
        (text == TextHash::EMPTY || self.prefixes.contains(&text)).then_some(text)
    }
}

impl Model for KvModel {
    type Operation = KvOperation;
    type State = State;

    fn initial(&self) -> State {
        Some(TextHash::EMPTY)
    }

    fn step(&self, state: &State, operation: &KvOperation) -> Option<State> {
        match operation {
            KvOperation::Get(seen) => (*state == Some(*seen)).then_some(*state),
            KvOperation::Put(text) => Some(self.state_for(*text)),
            KvOperation::Append(text) => Some(state.and_then(|state| self.state_for(state.concat(*text)))),
        }
    }

    fn is_read(operation: &KvOperation) -> bool {
        matches!(operation, KvOperation::Get(_))
    }

    /// Returns true if `other` is a value that no read observes. Only writes can follow such a value, and
    /// every state allows those.
    fn subsumes(_state: &State, other: &State) -> bool {
        other.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_are_never_read_share_one_state() {
        let mut kv = KvModel::default();
        let get = kv.read("abc");
        assert_eq!(get, KvOperation::Get(TextHash::from("abc")));
        assert_eq!(kv.read("abx"), KvOperation::Get(TextHash::from("abx")));
        let after = |appends: &[&str]| {
            appends.iter().try_fold(kv.initial(), |state, append| {
                kv.step(&state, &KvOperation::Append(TextHash::from(*append)))
            })
        };
        assert_eq!(after(&["a", "bc"]), Some(Some(TextHash::from("abc"))));
        assert_eq!(after(&["ab", "x"]), Some(Some(TextHash::from("abx"))));
        assert_eq!(after(&["b", "a"]), Some(None));
        assert_eq!(after(&["abc", "d"]), after(&["d"]));
        assert!(KvModel::subsumes(&after(&["a"]).expect("an append is always valid"), &None));
        assert_eq!(kv.step(&None, &get), None);
        assert_eq!(kv.step(&None, &KvOperation::Put(TextHash::from("a"))), Some(Some(TextHash::from("a"))));
    }
}

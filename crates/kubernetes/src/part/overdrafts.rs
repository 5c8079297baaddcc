//! Limits the growth of each namespace beyond the memory budget.
//!
//! Some growth cannot wait for free memory, such as a new protection for a served host. It comes out of the budget's reserve, which the
//! renewals of all namespaces need too.

use std::collections::HashMap;

/// The number of bytes by which the entries of one namespace may grow beyond the budget.
pub(super) const OVERDRAFT_BYTES_MAX: usize = 64 << 10;

/// The smallest size that each namespace has had since it began to grow beyond the budget.
#[derive(Default)]
pub(crate) struct Overdrafts(HashMap<String, usize>);

impl Overdrafts {
    /// Returns the number of bytes by which a namespace exceeds its overdraft if it grows by `added_bytes` to `bytes`. Repeating the
    /// call for the same change gives the same result.
    pub(super) fn excess_bytes(&mut self, namespace: &str, bytes: usize, added_bytes: usize) -> usize {
        let smallest = self.0.entry(namespace.to_owned()).or_insert(usize::MAX);
        *smallest = bytes.saturating_sub(added_bytes).min(*smallest);
        bytes.saturating_sub(*smallest + OVERDRAFT_BYTES_MAX)
    }

    /// Ends the overdraft of each namespace for which `is_settled` is true.
    pub fn settle(&mut self, is_settled: impl Fn(&str) -> bool) {
        self.0.retain(|namespace, _| !is_settled(namespace));
    }
}

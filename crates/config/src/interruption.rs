//! Stops the work on a document before that work exhausts the memory.
//!
//! The text of a document does not show how much memory its aliases and regular expressions need. The parser and the compiler
//! therefore report their allocations, and the caller measures the memory at intervals.
//!
//! An interruption unwinds the stack instead of returning an error, because much code treats a document that cannot be parsed as
//! an empty one. Such code must not conclude that an interrupted document has no secrets or no protected routes.

use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

/// The condition of an interruption is checked whenever about this much has been allocated.
const CHECK_INTERVAL_BYTES: usize = 128 << 10;

type Condition = Box<dyn Fn() -> bool>;

thread_local! {
    static MUST_STOP: RefCell<Option<Condition>> = const { RefCell::new(None) };
    static UNCHECKED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The payload with which an interruption unwinds.
struct Interruption;

/// Returns the result of `work`, or `None` if `must_stop` has returned true before the work was complete.
pub fn run_until<T>(must_stop: impl Fn() -> bool + 'static, work: impl FnOnce() -> T) -> Option<T> {
    let outer = MUST_STOP.replace(Some(Box::new(must_stop)));
    let result = catch_unwind(AssertUnwindSafe(work));
    MUST_STOP.set(outer);
    match result {
        Ok(value) => Some(value),
        Err(payload) if payload.is::<Interruption>() => None,
        Err(payload) => resume_unwind(payload),
    }
}

/// Announces an allocation of roughly `bytes`. Inside [`run_until`] this function may not return, so the caller must not be in the
/// middle of changing shared state.
pub fn checkpoint(bytes: usize) {
    UNCHECKED_BYTES.set(UNCHECKED_BYTES.get().saturating_add(bytes));
    if UNCHECKED_BYTES.get() < CHECK_INTERVAL_BYTES {
        return;
    }
    UNCHECKED_BYTES.set(0);
    if MUST_STOP.with_borrow(|must_stop| must_stop.as_ref().is_some_and(|must_stop| must_stop())) {
        resume_unwind(Box::new(Interruption));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_interrupted_only_while_its_condition_holds() {
        let work = || checkpoint(CHECK_INTERVAL_BYTES);
        assert_eq!([run_until(|| false, work), run_until(|| true, work)], [Some(()), None]);
        assert!(catch_unwind(work).is_ok());
    }

    #[test]
    fn a_panic_is_not_mistaken_for_an_interruption() {
        assert!(catch_unwind(|| run_until(|| true, || resume_unwind(Box::new("a bug")))).is_err());
    }
}

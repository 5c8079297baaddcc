//! Confines a panic to the request that caused it. This is always enabled.
//!
//! The request's future is dropped together with its upstream connection. The client receives 500 and its
//! connection is closed. The panic is counted with the reason `panic` and logged by the panic hook.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `work`, and returns `None` if it panics.
///
/// This is unwind-safe because the request's own state is discarded, and shared cells are never left half
/// updated across a call that can panic.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).ok()
}

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    #[test]
    fn a_panic_affects_only_its_own_call() {
        let divide = |divisor: &mut i32| std::hint::black_box(2) / *divisor;
        assert_eq!(
            [1, 0, 2].map(|mut divisor| catch_panic(|| divide(&mut divisor))),
            [Some(2), None, Some(1)]
        );
    }

    #[test]
    fn a_panicking_future_drops_its_resources() {
        let held = std::rc::Rc::new(());
        let holder = std::rc::Rc::clone(&held);
        let mut exchange = pin!(async move {
            let _held = holder;
            let mut polls = 0;
            poll_fn(|_| {
                polls += 1;
                assert!(polls < 2, "the second poll panics");
                Poll::<()>::Pending
            })
            .await;
        });
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(catch_panic(|| exchange.as_mut().poll(&mut cx)), Some(Poll::Pending));
        assert_eq!(std::rc::Rc::strong_count(&held), 2);
        assert_eq!(catch_panic(|| exchange.as_mut().poll(&mut cx)), None);
        assert_eq!(std::rc::Rc::strong_count(&held), 1);
    }
}

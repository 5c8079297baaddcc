//! The description of a call that the server and the command line share.

use std::marker::PhantomData;

/// The method, the path and the type of the response of one call of the admin API.
///
/// `R` is the body of a successful response. It is `String` for plain text, and `()` if there is no body. `N` is the
/// number of parameters in the path.
pub struct Operation<R, const N: usize = 0> {
    pub method: &'static str,
    /// The path template. A name in braces represents one segment.
    pub path: &'static str,
    response: PhantomData<fn() -> R>,
}

impl<R, const N: usize> Operation<R, N> {
    /// Declares an operation. The constant does not compile unless `path` has `N` parameters.
    pub(crate) const fn new(method: &'static str, path: &'static str) -> Self {
        let (mut index, mut parameters) = (0, 0);
        while index < path.len() {
            if path.as_bytes()[index] == b'{' {
                parameters += 1;
            }
            index += 1;
        }
        assert!(parameters == N, "the type of an operation must state the number of its path parameters");
        Self { method, path, response: PhantomData }
    }
}

// Derived implementations would require `R: Copy`.
impl<R, const N: usize> Copy for Operation<R, N> {}

impl<R, const N: usize> Clone for Operation<R, N> {
    fn clone(&self) -> Self {
        *self
    }
}

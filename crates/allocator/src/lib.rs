//! Makes mimalloc the global allocator of a program that links this crate.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the free pages of the calling thread, and those that no thread owns, to the operating system.
#[doc(hidden)]
#[expect(unsafe_code, reason = "the `mimalloc` crate has no wrapper for this function")]
pub fn release_free_pages() {
    // SAFETY: `mi_collect` takes no pointer and has no precondition. Any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Makes the allocator return each free page at once instead of a second later. Call it before the program starts a thread.
#[doc(hidden)]
#[expect(unsafe_code, reason = "the `mimalloc` crate has no wrapper for this function")]
pub fn release_pages_without_delay() {
    // SAFETY: The option exists, and no other thread can read it yet.
    unsafe { libmimalloc_sys::mi_option_set_default(libmimalloc_sys::mi_option_purge_delay, 0) }
}

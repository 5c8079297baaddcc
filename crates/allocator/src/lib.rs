//! Makes mimalloc the global allocator of a program that links this crate.
//!
//! Every allocation calls the functions that `#[global_allocator]` generates. They are in a crate of their own, because the
//! quick profile does not optimise the `gogate` crate.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

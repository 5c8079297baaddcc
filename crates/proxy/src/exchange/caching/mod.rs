//! Connects the response cache to the request pipeline.
//!
//! The lookup runs after all request policies, so that authentication and limits also apply to hits. A
//! response is stored before the response policies run, so that every client gets its own CORS headers, rate
//! limit headers and compression.

pub(super) mod fill;
pub(super) mod forwarded;
pub(super) mod lookup;
mod refresh;
mod storing;

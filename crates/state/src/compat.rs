//! Code that exists only for earlier releases.

mod deprecated;
mod literal_references;

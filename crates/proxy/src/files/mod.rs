//! The `files` action, which serves a directory or a published site.
//!
//! A `request` first consults its worker's `lookup_cache`. After a miss, the `route` resolves the path on
//! another thread in a `tree`, which is a `directory` or a `site`, and loads each `representation` of the file.
//! With `pages`, the tree's `rules` and its 404 pages apply too. With `php` or `fallback_service`, `application` decides
//! first whether a file answers the request. Before a file is served, all of its `names` are checked for a protection.

pub(super) mod application;
mod conditions;
mod directory;
mod hash_cache;
mod listing;
pub(super) mod lookup_cache;
mod media_type;
pub(super) mod names;
mod pages;
mod php;
mod representation;
pub(super) mod request;
pub(super) mod route;
mod rules;
pub(super) mod site;
pub(super) mod sources;
mod tree;

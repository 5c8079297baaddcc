//! Finds the route of a request, or the built-in URL that takes its place, and explains that choice.

pub(super) mod automatic_https;
pub(crate) mod explain;
pub(crate) mod find_listener;
pub(super) mod find_route;
pub(super) mod login;
pub(super) mod protected_resource;

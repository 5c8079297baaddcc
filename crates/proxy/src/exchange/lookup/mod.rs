//! Finds the route of a request, or the built-in URL that takes its place, and explains that choice.

pub(crate) mod automatic_https;
pub(crate) mod explain;
pub(crate) mod find_listener;
pub(crate) mod find_route;
pub(crate) mod login;
pub(crate) mod protected_resource;

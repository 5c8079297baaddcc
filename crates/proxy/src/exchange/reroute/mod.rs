//! Lets another route handle or protect a request, without the client noticing.

pub(crate) mod accel_redirect;
pub(crate) mod client_target;
pub(crate) mod internal_redirect;
pub(crate) mod resource_protection;

//! Lets another route handle or protect a request, without the client noticing.

mod accel_redirect;
pub(super) mod client_target;
pub(super) mod internal_redirect;
pub(super) mod resource_protection;

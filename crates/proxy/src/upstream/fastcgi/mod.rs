//! FastCGI as a protocol to endpoints, such as php-fpm.
//!
//! Each request has a connection of its own, because an idle connection would occupy one of the application's workers.

pub(crate) mod connection;
pub(crate) mod links;
pub(crate) mod probe;
pub(crate) mod socket;
pub(crate) mod stderr;
pub(crate) mod variables;

//! The traffic of the whole cluster.

pub(crate) mod backends;
pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod observed;
pub(crate) mod routes;

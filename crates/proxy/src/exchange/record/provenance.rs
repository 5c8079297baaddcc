//! Describes who produced a response.
//!
//! The client's status does not reveal that. For example, a client receives 200 from a stale cache while the service
//! responds with 503.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Responder {
    /// An action, a policy or an error of the gateway, including a page that the gateway has fetched for an error.
    #[default]
    Gateway,
    Service,
    Cache,
    StaleCache,
}

impl Responder {
    /// Returns the value of the access log's field `responder`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Service => "service",
            Self::Cache => "cache",
            Self::StaleCache => "stale_cache",
        }
    }
}

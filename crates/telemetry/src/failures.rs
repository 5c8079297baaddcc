//! The record of a failed request, as the admin API reports it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A request that the gateway rejected, that ended with a 5xx status, or that its service did not finish. The body, query and
/// credentials are never recorded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailedRequest {
    /// The Unix time in milliseconds at which the request ended.
    pub at_ms: u64,
    /// The request id that was sent in the response.
    pub request_id: String,
    /// The address of the client, or of a proxy in front of the gateway.
    pub client: String,
    /// The request method. Like the other text fields, it is empty if the request failed before the value was
    /// known.
    pub method: String,
    /// The request's host, as the client has sent it.
    #[serde(default)]
    pub host: String,
    /// The request's path, as the client has sent it.
    pub path: String,
    /// The status of the response.
    pub status: u16,
    /// The reason code of the access log, or [`UPSTREAM_STATUS`] if the endpoint returned the error.
    pub reason: String,
    /// The route's name.
    pub route: Arc<str>,
    /// The service's name.
    pub service: Arc<str>,
    /// The last endpoint that the request was sent to.
    pub endpoint: Arc<str>,
    /// The time from the request head to the end of the response.
    pub duration_ms: f64,
}

/// The reason code for an error status that came from the endpoint.
pub const UPSTREAM_STATUS: &str = "upstream_status";

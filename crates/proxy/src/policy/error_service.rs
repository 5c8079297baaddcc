//! The `error_service` policy, which selects the error responses that are replaced with a page from another service.

use gogate_config::document::ErrorService;
use http::{StatusCode, Uri};

#[derive(Debug)]
pub(crate) struct ErrorServicePolicy {
    pub(super) settings: ErrorService,
    /// The index of the service in the table's upstreams.
    pub(crate) upstream: usize,
}

impl ErrorServicePolicy {
    /// Returns the target of the page for an error's `status`, or `None` if such a response is not replaced.
    pub(crate) fn target(&self, status: StatusCode) -> Option<Uri> {
        let is_replaced = self.settings.statuses.iter().any(|codes| codes.contains(&status.as_u16()));
        is_replaced.then(|| self.settings.path.replace("{status}", status.as_str()))?.parse().ok()
    }
}

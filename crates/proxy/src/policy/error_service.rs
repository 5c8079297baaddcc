//! The `error_service` policy, which selects the error responses that are replaced with a page from another service.

use std::sync::Arc;

use gogate_config::document::ErrorService;
use http::{Method, StatusCode, Uri, header};

use crate::policy::step::{ErrorPageRequest, RequestStep};

pub(super) fn request_step(settings: &ErrorService, upstream: usize) -> RequestStep {
    let settings = Arc::new(settings.clone());
    Box::new(move |request, state| {
        let names = [header::HOST, header::ACCEPT, header::ACCEPT_LANGUAGE].into_iter();
        let headers =
            names.filter_map(|name| request.parts.headers.get(&name).cloned().map(|value| (name, value)));
        state.error_page = Some(Box::new(ErrorPageRequest {
            settings: Arc::clone(&settings),
            upstream,
            method: if request.parts.method == Method::HEAD { Method::HEAD } else { Method::GET },
            headers: headers.collect(),
        }));
        Ok(None)
    })
}

impl ErrorPageRequest {
    /// Returns the target of the page for `status`, or `None` if such a response is not replaced.
    pub(crate) fn target(&self, status: StatusCode) -> Option<Uri> {
        let code = status.as_u16();
        let is_replaced = code >= 400 && self.settings.statuses.iter().any(|codes| codes.contains(&code));
        is_replaced.then(|| self.settings.path.replace("{status}", status.as_str()))?.parse().ok()
    }
}

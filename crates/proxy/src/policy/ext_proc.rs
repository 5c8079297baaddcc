//! The settings of an `ext_proc` policy. The stage `exchange::stages::ext_proc` runs it.

use gogate_config::document::{self, BodyMode};

use crate::extension::call::Extension;

#[derive(Debug)]
pub(crate) struct ExtProc {
    pub(crate) extension: Extension,
    pub(crate) settings: document::ExtProc,
}

impl ExtProc {
    pub(super) fn new(name: &str, settings: &document::ExtProc, upstream: usize) -> Self {
        let extension =
            Extension::new(name, &settings.service, upstream, settings.timeout, settings.fail_open)
                .with_host(settings.host.as_ref());
        Self { extension: extension.with_body_size(settings.max_body as usize), settings: settings.clone() }
    }

    /// Returns whether the processor receives the bodies of requests, or can request them.
    pub(crate) fn may_read_request_body(&self) -> bool {
        self.settings.allow_mode_override || self.settings.request_body != BodyMode::None
    }

    /// Returns whether the processor receives the bodies of responses, or can request them.
    pub(crate) fn may_read_response_body(&self) -> bool {
        self.settings.allow_mode_override || self.settings.response_body != BodyMode::None
    }
}

//! An admitted request to a language model, and the form in which each of its targets receives it.

use std::{ops::Range, rc::Rc};

use bytes::Bytes;
use gogate_config::{document::Provider, header_text::utf8_header_value};
use gogate_http::worker::error::ProxyError;
use gogate_models::{
    api::MODEL_HEADERS,
    headers, path,
    request::{ModelRequest, ReferenceKind},
};
use http::{HeaderMap, Uri};
use opentelemetry::KeyValue;

use super::response_ids::{IdSealer, StoredResponse};
use crate::{
    exchange::record::{model_call::ModelCall, trace::SpanLabel},
    routing::action::models::{ModelRoute, ModelTarget},
};

pub(in crate::exchange) struct ModelDispatch<'a> {
    pub(in crate::exchange) route: &'a ModelRoute,
    pub(in crate::exchange) call: Rc<ModelCall>,
    /// The targets that can serve the request, in the configured order.
    pub(in crate::exchange) targets: Vec<&'a ModelTarget>,
    /// The body, or `None` if the request fetches, cancels or deletes a stored response.
    pub(in crate::exchange) request: Option<ModelRequest>,
    /// The position in the path of the model's name, or of the stored response's id.
    pub(in crate::exchange) path_segment: Option<Range<usize>>,
    pub(in crate::exchange) conversation: Conversation,
}

/// The stored responses that a request names.
#[derive(Default)]
pub(in crate::exchange) struct Conversation {
    /// Is `None` if the request neither names nor creates a stored response.
    pub(in crate::exchange) sealer: Option<IdSealer>,
    /// Each sealed id with its content.
    pub(in crate::exchange) opened: Vec<(String, StoredResponse)>,
    /// The index in `opened` of the response that determines the target.
    pub(in crate::exchange) continued: Option<usize>,
}

impl Conversation {
    pub(in crate::exchange) fn open(&mut self, sealed: &str, is_continued: bool) -> Result<(), ProxyError> {
        let stored =
            self.sealer.as_ref().and_then(|sealer| sealer.open(sealed)).ok_or(ProxyError::UnknownResponse)?;
        if is_continued && self.continued.replace(self.opened.len()).is_some() {
            return Err(ProxyError::InvalidModelRequest("the body continues more than one stored response"));
        }
        self.opened.push((sealed.to_owned(), stored));
        Ok(())
    }

    pub(in crate::exchange) fn continued(&self) -> Option<&StoredResponse> {
        Some(&self.opened[self.continued?].1)
    }
}

impl ModelDispatch<'_> {
    /// Returns the name that the service of `target` has for a model of the route.
    fn name_at<'a>(&'a self, target: &'a ModelTarget, model: &str) -> Option<&'a str> {
        if model == &*self.call.model {
            return Some(&target.names.model);
        }
        let same_service = self
            .route
            .models
            .get(model)?
            .iter()
            .find(|own| own.service.upstream == target.service.upstream)?;
        Some(&same_service.names.model)
    }

    pub(in crate::exchange) fn hides_usage_event(&self, provider: Option<&Provider>) -> bool {
        self.request.as_ref().is_some_and(ModelRequest::hides_usage_event)
            && provider.is_none_or(|own| own.stream_options)
    }

    pub(in crate::exchange) fn body_for(
        &self,
        target: &ModelTarget,
        provider: Option<&Provider>,
    ) -> Result<Vec<Bytes>, ProxyError> {
        let Some(request) = &self.request else { return Ok(Vec::new()) };
        let others = request.references.iter().filter_map(|own| match own.kind {
            ReferenceKind::Model => Some((own, self.name_at(target, &own.name)?)),
            ReferenceKind::ContinuedId | ReferenceKind::MentionedId => self
                .conversation
                .opened
                .iter()
                .find(|(sealed, _)| *sealed == own.name)
                .map(|(_, stored)| (own, &*stored.id)),
        });
        let model = request.model.iter().map(|own| (own, &*target.names.model));
        request.body_for(model.chain(others), self.hides_usage_event(provider))
    }

    pub(in crate::exchange) fn uri_for(
        &self,
        target: &ModelTarget,
        provider: Option<&Provider>,
        uri: &Uri,
    ) -> Result<Uri, ProxyError> {
        let stored = self.conversation.continued().filter(|_| self.request.is_none());
        let name = stored.map_or(&*target.names.model, |stored| &stored.id);
        path::for_target(
            uri,
            self.path_segment.clone().map(|range| (range, name)),
            provider.and_then(|own| own.base_path.as_deref()),
        )
    }

    pub(in crate::exchange) fn edit_headers_for(
        &self,
        target: &ModelTarget,
        provider: Option<&Provider>,
        headers: &mut HeaderMap,
    ) {
        headers::prepare_request(headers, provider);
        for name in MODEL_HEADERS {
            let renamed = headers.get(name).and_then(|model| self.name_at(target, model.to_str().ok()?));
            if let Some(Ok(model)) = renamed.map(utf8_header_value) {
                headers.insert(name, model);
            }
        }
    }

    /// Returns the name and the attributes of an attempt's span.
    pub(in crate::exchange) fn span_label(&self, target: &ModelTarget) -> Option<SpanLabel> {
        let (ModelRequest { api, max_tokens, .. }, model) = (self.request.as_ref()?, &*target.names.model);
        let mut attributes = vec![
            KeyValue::new("gen_ai.operation.name", api.operation),
            KeyValue::new("gen_ai.provider.name", api.origin),
            KeyValue::new("gen_ai.request.model", model.to_owned()),
            KeyValue::new("gogate.model", self.call.model.to_string()),
        ];
        attributes
            .extend(max_tokens.map(|count| KeyValue::new("gen_ai.request.max_tokens", count.cast_signed())));
        Some(SpanLabel { name: format!("{} {model}", api.operation), attributes })
    }
}

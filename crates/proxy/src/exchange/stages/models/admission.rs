//! The stage that checks a request against its consumer's plan, reserves its tokens and chooses its targets.

use std::{ops::Range, rc::Rc, sync::Arc, time::Instant};

use bytes::Bytes;
use gogate_consumers::{TokenEstimate, TokenReservation};
use gogate_http::worker::error::{ProxyError, TokenExcess};
use gogate_models::{
    api::{Api, MODEL_HEADERS, Streaming},
    listing::{self, ListingRequest},
    path,
    request::{ModelRequest, ReferenceKind, RequestScanner},
    usage::Estimate,
};
use http::Method;

use super::{
    background::DELETION_DELAY,
    dispatch::{Conversation, ModelDispatch},
    response_ids::{StoredResponse, is_sealed, short_hash},
};
use crate::{
    exchange::{
        record::model_call::ModelCall,
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    policy::TokenAccount,
    routing::action::models::{ModelRoute, ModelTarget},
};

const BODY_BYTES_MAX: u64 = 32 << 20;

/// The bytes of a body that are scanned before the worker's other tasks run.
const SCAN_STEP_BYTES: usize = 256 << 10;

/// Maximum number of characters of a client's name for a model that an error quotes.
const QUOTED_NAME_CHARS_MAX: usize = 256;

pub(in crate::exchange) struct ModelAdmission<'a>(&'a ModelRoute);

/// A model's name and targets in its route.
type Model<'a> = (&'a Arc<str>, &'a [ModelTarget]);

impl<'a> Stage<'a> for ModelAdmission<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.route.models().map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        exchange.request.upgrade = None;
        let admitted = match path::find_stored_response(&exchange.parts.method, exchange.request.uri.path()) {
            Some(id) => self.admit_retrieval(exchange, id).await,
            None if exchange.parts.method == Method::POST => self.admit(exchange).await,
            None => return self.list_models(exchange).inspect_err(|error| refund_request(exchange, error)),
        };
        let dispatch = admitted.inspect_err(|error| refund_request(exchange, error))?;
        let first = dispatch.targets.first().ok_or(ProxyError::PartUnavailable)?;
        exchange.upstream = Some(&exchange.view.upstreams[first.service.upstream]);
        exchange.context.record.model_call = Some(Rc::clone(&dispatch.call));
        exchange.model = Some(dispatch);
        next.run(exchange).await
    }
}

impl<'a> ModelAdmission<'a> {
    fn find_model(&self, account: TokenAccount<'_>, name: &str) -> Result<Model<'a>, ProxyError> {
        let unknown = || ProxyError::UnknownModel(quoted(name).into());
        let (name, targets) = self.0.models.get_key_value(name).ok_or_else(unknown)?;
        check_plan(account, name)?;
        Ok((name, targets))
    }

    fn list_models(&self, exchange: &Exchange<'_>) -> Result<Reply, ProxyError> {
        let is_read = matches!(exchange.parts.method, Method::GET | Method::HEAD);
        let account = account(exchange)?;
        let response = match ListingRequest::of_path(exchange.request.uri.path()).filter(|_| is_read) {
            Some(ListingRequest::All) => {
                let names =
                    self.0.models.keys().map(|name| &**name).filter(|name| account.allows_model(name));
                listing::list_response(&names.collect::<Vec<_>>())
            }
            Some(ListingRequest::One(name)) => listing::model_response(self.find_model(account, &name)?.0),
            None => return Err(ProxyError::MethodNotAllowed(vec![Method::POST])),
        };
        Ok(Reply::generated(response))
    }

    /// Admits a request that fetches, cancels or deletes a stored response. Such a request costs no tokens.
    async fn admit_retrieval(
        &self,
        exchange: &mut Exchange<'_>,
        id: Range<usize>,
    ) -> Result<Box<ModelDispatch<'a>>, ProxyError> {
        self.read_body(exchange).await?;
        let mut conversation = begin_conversation(exchange).await?;
        conversation.open(&exchange.request.uri.path()[id.clone()], true)?;
        if exchange.parts.method == Method::DELETE
            && conversation.continued().is_some_and(|own| own.is_background)
        {
            tokio::time::sleep(DELETION_DELAY).await;
        }
        let target = conversation.continued().and_then(|stored| {
            // A renamed service is recognized by its endpoint.
            let has_endpoint = |own: &&ModelTarget| {
                stored.endpoint_in(&exchange.view.upstreams[own.service.upstream].plan).is_some()
            };
            self.0
                .targets()
                .find(|own| has_response(own, stored))
                .or_else(|| self.0.targets().find(has_endpoint))
        });
        Ok(Box::new(ModelDispatch {
            route: self.0,
            call: Rc::new(ModelCall::new(Arc::default(), Estimate::default(), false, None, None)),
            targets: vec![target.ok_or(ProxyError::UnknownResponse)?],
            request: None,
            path_segment: Some(id),
            conversation,
        }))
    }

    async fn admit(&self, exchange: &mut Exchange<'_>) -> Result<Box<ModelDispatch<'a>>, ProxyError> {
        let mut scanner = RequestScanner::new(self.read_body(exchange).await?);
        while !scanner.advance(SCAN_STEP_BYTES) {
            tokio::task::yield_now().await;
        }
        let request = scanner.finish(Api::of_path(exchange.request.uri.path()))?;
        let consumer = exchange.consumer().map(|own| own.id);
        if request.api.streaming == Streaming::Binary && consumer.is_some() {
            return Err(ProxyError::InvalidModelRequest(
                "the tokens of Bedrock's binary streams cannot be counted; call /converse, or stream from /chat/completions",
            ));
        }
        let conversation = open_ids(exchange, &request).await?;
        let account = account(exchange)?;
        let ((model, targets), path_segment) = self.choose_model(exchange, account, &request)?;
        check_further_models(exchange, account, &request)?;
        let (mut targets, mut estimate) = (targets.iter().collect::<Vec<_>>(), request.estimate);
        if let Some(stored) = conversation.continued() {
            // Otherwise, the service has been renamed, or the client switches to a model of another service with the same account.
            if targets.iter().any(|own| has_response(own, stored)) {
                targets.retain(|own| has_response(own, stored));
            }
            // The stored size may be too high an estimate, which must not block the conversation for good.
            let stored_max = account.input_max(estimate.output).saturating_sub(estimate.input);
            estimate.input += if estimate == Estimate::default() { 0 } else { stored.tokens.min(stored_max) };
        }
        let slots = &exchange.client.server.node.background_slots;
        let take_slot = || slots.try_take(consumer).ok_or(ProxyError::TooManyBackgroundResponses);
        let slot = estimate.is_background.then(take_slot).transpose()?;
        let wanted = TokenEstimate { input: estimate.input, output_max: request.output_max() };
        let reservation = match reserve(exchange, account, model, wanted) {
            Err(_) if estimate == Estimate::default() => None,
            reservation => reservation?,
        };
        let call = Rc::new(ModelCall::new(Arc::clone(model), estimate, request.is_stream, reservation, slot));
        Ok(Box::new(ModelDispatch {
            route: self.0,
            call,
            targets,
            request: Some(request),
            path_segment,
            conversation,
        }))
    }

    /// Returns the requested model, and the part of the path that each target needs to have its own name in.
    fn choose_model(
        &self,
        exchange: &Exchange<'_>,
        account: TokenAccount<'_>,
        request: &ModelRequest,
    ) -> Result<(Model<'a>, Option<Range<usize>>), ProxyError> {
        let in_body = || match &request.model {
            Some(model) => self.find_model(account, &model.name),
            None => Err(ProxyError::InvalidModelRequest(
                "the body needs a `model`; calls without one, such as those for conversations and batches, are not supported",
            )),
        };
        let forwarded = exchange.request.uri.path();
        let Some(range) = path::find_model(forwarded)? else { return Ok((in_body()?, None)) };
        let name = path::decode(&forwarded[range.clone()]);
        // A name that a policy has written into the path is the operator's choice.
        if exchange.parts.uri.path() != forwarded && !path::decode(exchange.parts.uri.path()).contains(&*name)
        {
            return Ok((in_body()?, None));
        }
        match in_body() {
            Ok(model) if model.1.iter().any(|own| *own.names.model == *name) => Ok((model, Some(range))),
            Ok(model) if !self.0.models.contains_key(&*name) => {
                check_plan(account, &name).map(|()| (model, None))
            }
            _ => Ok((self.find_model(account, &name)?, Some(range))),
        }
    }

    async fn read_body(&self, exchange: &mut Exchange<'_>) -> Result<Bytes, ProxyError> {
        let buffer_limit = (exchange.request.policies.filter(|policies| !policies.streams_larger_bodies))
            .and_then(|policies| policies.buffered_body_bytes_max());
        let bytes_max = buffer_limit.map_or(BODY_BYTES_MAX, |limit| limit.min(BODY_BYTES_MAX));
        if exchange.request.body_bytes_min > bytes_max {
            return Err(ProxyError::BodyTooLarge);
        }
        // The model is not known yet, so the upload has the idle timeout of the route's first target.
        let (first, view) = (self.0.targets().next().ok_or(ProxyError::PartUnavailable)?, exchange.view);
        let body =
            exchange.take_body_reader(&view.upstreams[first.service.upstream]).read_to_end(bytes_max).await?;
        exchange.upload.as_ref().inspect(|upload| upload.mark_responded());
        exchange.replace_body(body.clone());
        Ok(body)
    }
}

/// Takes a request that the stage refuses out of the consumer's count of requests. A body that is too large counts, as it
/// does on other routes.
fn refund_request(exchange: &mut Exchange<'_>, error: &ProxyError) {
    if let Some(bill) =
        exchange.context.record.settlement.bill.take_if(|_| *error != ProxyError::BodyTooLarge)
    {
        bill.refund(&exchange.client.server.node.enforcer);
    }
}

fn account<'a>(exchange: &'a Exchange<'_>) -> Result<TokenAccount<'a>, ProxyError> {
    exchange.view.table.routing.token_plans.account(exchange.consumer().map(Arc::as_ref))
}

fn quoted(name: &str) -> String {
    name.chars().take(QUOTED_NAME_CHARS_MAX).collect()
}

fn check_plan(account: TokenAccount<'_>, model: &str) -> Result<(), ProxyError> {
    if account.allows_model(model) { Ok(()) } else { Err(ProxyError::ModelNotAllowed(quoted(model).into())) }
}

/// Checks the models of tools, of the provider's own fallbacks and of headers.
fn check_further_models(
    exchange: &Exchange<'_>,
    account: TokenAccount<'_>,
    request: &ModelRequest,
) -> Result<(), ProxyError> {
    let in_body =
        request.references.iter().filter(|own| own.kind == ReferenceKind::Model).map(|own| &*own.name);
    let in_headers = MODEL_HEADERS.iter().flat_map(|name| exchange.parts.headers.get_all(*name));
    in_body
        .chain(in_headers.map(|value| value.to_str().unwrap_or_default()))
        .try_for_each(|model| check_plan(account, model))
}

fn has_response(target: &ModelTarget, stored: &StoredResponse) -> bool {
    short_hash(&target.names.service) == stored.service
}

async fn begin_conversation(exchange: &Exchange<'_>) -> Result<Conversation, ProxyError> {
    let sealer = Box::pin(exchange.client.server.node.response_id_key.sealer_for(exchange.caller())).await?;
    Ok(Conversation { sealer, ..Conversation::default() })
}

/// Opens the sealed ids in a body. A provider's own id passes, because the client cannot have learnt it from a sealed response.
async fn open_ids(exchange: &Exchange<'_>, request: &ModelRequest) -> Result<Conversation, ProxyError> {
    let mut ids = request
        .references
        .iter()
        .filter(|own| own.kind != ReferenceKind::Model && is_sealed(&own.name))
        .peekable();
    if ids.peek().is_none() && request.stored_tokens.is_none() {
        return Ok(Conversation::default());
    }
    let mut conversation = begin_conversation(exchange).await?;
    ids.try_for_each(|id| conversation.open(&id.name, id.kind == ReferenceKind::ContinuedId))?;
    Ok(conversation)
}

fn reserve(
    Exchange { client, .. }: &Exchange<'_>,
    account: TokenAccount<'_>,
    model: &Arc<str>,
    wanted: TokenEstimate,
) -> Result<Option<TokenReservation>, ProxyError> {
    account
        .reserve(&client.server.node.enforcer, model, wanted, Instant::now(), &client.worker.metrics)
        .map_err(|refusal| {
            ProxyError::TokensExceeded(Box::new(TokenExcess {
                limit: refusal.limit,
                is_quota: refusal.is_quota,
                is_permanent: refusal.is_permanent,
                retry_after_s: refusal.retry_after_s,
                detail: refusal.message,
            }))
        })
}

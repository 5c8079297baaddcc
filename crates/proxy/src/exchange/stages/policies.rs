//! The stages that run a route's synchronous policies and its remote rate limits.

use std::sync::Arc;

use gogate_http::{head::loops, worker::error::ProxyError};

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    policy::RoutePolicies,
};

/// Runs the policies that need no identity, such as address filters and CORS preflights.
pub(in crate::exchange) struct PoliciesBeforeAuthentication<'a>(&'a Arc<RoutePolicies>);

/// Checks the rate limits that another node counts.
pub(in crate::exchange) struct RemoteRateLimits<'a>(&'a Arc<RoutePolicies>);

/// Runs the policies for an identified caller, such as plans, rewrites and header edits.
pub(in crate::exchange) struct PoliciesAfterAuthentication<'a>(&'a Arc<RoutePolicies>);

impl<'a> Stage<'a> for PoliciesBeforeAuthentication<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.policies.filter(|policies| policies.has_steps_before_auth()).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let (mut input, state, _) = exchange.policy_input(self.0);
        if let Some(response) = state.run_before_auth(&mut input)? {
            return Ok(Reply::generated(response));
        }
        next.run(exchange).await
    }
}

impl<'a> Stage<'a> for RemoteRateLimits<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.policies.filter(|policies| policies.has_remote_rate_limits()).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let (input, state, record) = exchange.policy_input(self.0);
        let span = record.begin_policy_span("rate_limit");
        self.0.check_remote_rate_limits(input.client, input.metrics, state).await?;
        drop(span);
        next.run(exchange).await
    }
}

impl<'a> Stage<'a> for PoliciesAfterAuthentication<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.policies.filter(|policies| policies.has_steps_after_auth()).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let (mut input, state, _) = exchange.policy_input(self.0);
        let result = state.run_after_auth(&mut input);
        if let Some(bill) = state.take_bill() {
            exchange.context.record.settlement.bill = Some(bill);
        }
        if let Some(response) = result? {
            return Ok(Reply::generated(response));
        }
        // Mirrors and extensions copy these headers, and can lead back to the gateway too.
        loops::restore_hops(&mut exchange.parts.headers, exchange.request.hops);
        next.run(exchange).await
    }
}

//! The stage that buffers request bodies for the `buffer` policy and for FastCGI, because some services need the whole body first.

use gogate_http::worker::error::ProxyError;

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    upstream::LocalUpstream,
};

/// Maximum size of a body of unknown length for a FastCGI service, unless the route or the document has a limit.
const FASTCGI_BODY_BYTES_MAX: u64 = 32 << 20;

pub(in crate::exchange) struct Buffer<'a> {
    /// Maximum size of a body of unknown length.
    bytes_max: u64,
    /// Whether a larger body is forwarded without a length.
    streams_larger: bool,
    upstream: &'a LocalUpstream,
}

impl<'a> Stage<'a> for Buffer<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        let (request, upstream) = (&exchange.request, exchange.upstream.filter(|_| exchange.has_body())?);
        // The body for a language model is complete already.
        if exchange.context.is_for_model {
            return None;
        }
        // A gRPC stream must pass a route with `spool` unbuffered.
        if request.policies.is_some_and(|own| own.spool == Some(true)) && !exchange.spools_bodies(upstream) {
            return None;
        }
        let is_fastcgi = upstream.plan.transport.fastcgi.is_some();
        // FastCGI cannot transfer a body without a length, so a larger body is buffered as if the route had no policy.
        let policies = request.policies.filter(|own| !(is_fastcgi && own.streams_larger_bodies));
        let streams_larger = policies.is_some_and(|own| own.streams_larger_bodies);
        if streams_larger && exchange.context.is_grpc {
            return None;
        }
        let for_fastcgi = || is_fastcgi.then_some(request.body_bytes_max.unwrap_or(FASTCGI_BODY_BYTES_MAX));
        let bytes_max =
            policies.and_then(|policies| policies.buffered_body_bytes_max()).or_else(for_fastcgi)?;
        Some(Self { bytes_max, streams_larger, upstream })
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        exchange.begin_upload(self.upstream);
        let has_length = exchange.body.length().is_some();
        if exchange.spools_bodies(self.upstream) {
            let (reader, bytes_max) = (
                exchange.take_body_reader(self.upstream),
                if has_length { u64::MAX } else { self.bytes_max },
            );
            let body = reader.spool(&exchange.client.server.node.spool, bytes_max).await?;
            exchange.set_complete_body(body);
        } else if !has_length && self.streams_larger {
            let body = exchange.take_body_reader(self.upstream).read_unless_larger(self.bytes_max).await?;
            match body.length() {
                Some(_) => exchange.set_complete_body(body),
                None => exchange.body = body,
            }
        } else if !has_length {
            let whole = exchange.take_body_reader(self.upstream).read_to_end(self.bytes_max).await?;
            exchange.replace_body(whole);
        }
        next.run(exchange).await
    }
}

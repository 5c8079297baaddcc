//! The controller's Prometheus metrics and health endpoint.

use std::{cell::Cell, convert::Infallible, future::ready, rc::Rc, time::Duration};

use futures_util::{StreamExt, stream};
use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use prometheus::{
    IntCounter, IntGauge, Registry, TextEncoder, register_int_counter_with_registry,
    register_int_gauge_with_registry,
};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Metrics {
    pub leader: IntGauge,
    pub in_sync: IntGauge,
    pub memory_full: IntGauge,
    pub routes: IntGauge,
    pub gateway_errors: IntCounter,
    pub kubernetes_errors: IntCounter,
    /// Whether this replica has read the Kubernetes objects, so that it could take over.
    pub is_ready: Cell<bool>,
    registry: Registry,
}

impl Metrics {
    pub fn new() -> prometheus::Result<Self> {
        let registry = Registry::new_custom(Some("gogate_kubernetes".into()), None)?;
        let gauge = |name: &str, help: &str| register_int_gauge_with_registry!(name, help, registry);
        let counter = |name: &str, help: &str| register_int_counter_with_registry!(name, help, registry);
        Ok(Self {
            leader: gauge("leader", "1 if this replica holds the Lease.")?,
            in_sync: gauge("in_sync", "1 if the gateway accepted this replica's latest translation.")?,
            memory_full: gauge(
                "memory_full",
                "1 if the gateway lacks the memory for new routes or certificates.",
            )?,
            routes: gauge("routes", "The number of routes in the controller's part of the document.")?,
            gateway_errors: counter("gateway_errors_total", "Failed calls to gogate's admin API.")?,
            kubernetes_errors: counter(
                "api_errors_total",
                "Failed watches and writes at the Kubernetes API.",
            )?,
            is_ready: Cell::new(false),
            registry,
        })
    }

    pub async fn serve(self: Rc<Self>, listener: TcpListener) {
        let connections = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
        let metrics = &*self;
        connections
            .for_each_concurrent(CONNECTIONS_MAX, |connection| async move {
                // An error usually means that no file descriptor is free, so an immediate retry would fail too.
                let Ok((socket, _)) = connection else { return sleep(CONNECTION_TIMEOUT).await };
                let service = service_fn(|request: Request<_>| {
                    ready(Ok::<_, Infallible>(metrics.respond(request.uri().path())))
                });
                _ = timeout(
                    CONNECTION_TIMEOUT,
                    http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service),
                )
                .await;
            })
            .await;
    }

    fn respond(&self, path: &str) -> Response<String> {
        let (status, body) = match path {
            // A restart would not help while either API is unreachable, so health does not depend on them.
            "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
            "/readyz" if self.is_ready.get() => (StatusCode::OK, "ok\n".to_owned()),
            "/readyz" => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the Kubernetes objects have not been read yet; see the log\n".to_owned(),
            ),
            "/metrics" => (
                StatusCode::OK,
                TextEncoder::new().encode_to_string(&self.registry.gather()).unwrap_or_default(),
            ),
            _ => (StatusCode::NOT_FOUND, "the paths are /healthz, /readyz and /metrics\n".to_owned()),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus::TEXT_FORMAT));
        response
    }
}

//! Active health checks, which run on one dedicated thread per node.
//!
//! Each endpoint with a `health_check` has a task that probes it immediately and then every `interval`, with
//! 10 % jitter. At most one probe per endpoint is in flight, limited by `timeout`. [`ProbePermits`] stops a service
//! with hanging endpoints from starving the probes of other services. An endpoint that a reload does not
//! change keeps its task, counts and schedule.

pub(crate) mod draining;
mod handshake;
pub(crate) mod http2;
pub(crate) mod monitor;
mod restarts;
pub(crate) mod snapshot;
pub(crate) mod usability;

use std::{collections::HashMap, io, mem, sync::Arc, time::Duration};

use gogate_config::document::{HealthCheck, Probe, ProxyProtocol};
use gogate_http::net::sending::write_field;
use http::{HeaderMap, HeaderValue, header};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    runtime::{Builder, RuntimeMetrics},
    sync::{Semaphore, watch},
    task::AbortHandle,
    time::Instant,
};
use tracing::debug;

use self::{
    handshake::{ProbeConnection, connection_error, covers_handshake, handshake},
    monitor::{HealthEvents, Monitor},
};
use crate::{
    shared::Slots,
    upstream::{
        clock::instant_to_ms,
        endpoint::{EndpointState, Health},
        fastcgi,
        forbidden::ForbiddenAddresses,
        plan::{PlannedEndpoint, Upstream},
        target::Target,
        transport::Transport,
    },
};

const PROBE_USER_AGENT: &str = concat!("gogate-health/", env!("CARGO_PKG_VERSION"));

/// Maximum interval between probes while an endpoint's health is unknown.
const NEW_ENDPOINT_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The size of each of the two permit pools that limit this node's concurrent health probes.
const CONCURRENT_PROBES_PER_POOL_MAX: usize = 256;
/// Maximum number of concurrent health probes that one service may run or queue in each of the node's two
/// permit pools. A service gets only an eighth of the first pool, so that a few hanging services cannot
/// starve the rest, but may fill the second.
const CONCURRENT_PROBES_PER_SERVICE_MAX: [usize; 2] = [32, CONCURRENT_PROBES_PER_POOL_MAX];
/// Maximum number of bytes read to find the status line. A short response is read whole, so that closing the
/// socket does not send a reset.
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// A handle to the health check thread, which stops when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Prober {
    services: watch::Sender<Slots<Arc<Upstream>>>,
    pub(crate) runtime: RuntimeMetrics,
    pub(crate) events: HealthEvents,
}

/// The running health check of one endpoint.
struct HealthCheckTask {
    /// Keeps the endpoint's state alive, because its memory address is this task's key in
    /// `RunningHealthChecks` and must stay unique.
    state: Arc<EndpointState>,
    target: Target,
    check: HealthCheck,
    proxy_protocol: Option<ProxyProtocol>,
    transport: Transport,
    max_requests: Option<u32>,
    task: AbortHandle,
}

/// Limits the concurrent probes of one service.
struct ProbePermits {
    /// This service's quota of concurrent health probes, one semaphore for each node-wide pool in `pools`.
    own: [Semaphore; 2],
    pools: Arc<[Semaphore; 2]>,
}

/// All running health checks of this node.
struct RunningHealthChecks {
    endpoints: HashMap<*const EndpointState, HealthCheckTask>,
    /// Each service's limit on concurrent health probes, by service name.
    permits: HashMap<Arc<str>, Arc<ProbePermits>>,
    /// The services of the latest routing table.
    services: Slots<Arc<Upstream>>,
    pools: Arc<[Semaphore; 2]>,
    forbidden: Arc<ForbiddenAddresses>,
}

/// The numbers of consecutive successful and failed probes.
#[derive(Debug, Default)]
struct ProbeStreak {
    good: u32,
    bad: u32,
}

impl Prober {
    /// Starts the health check thread without any services.
    pub(crate) fn start(forbidden: Arc<ForbiddenAddresses>) -> io::Result<Prober> {
        let (services, mut updates) = watch::channel(Slots::default());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let metrics = runtime.metrics();
        let events = HealthEvents::default();
        runtime.spawn(Monitor::run(updates.clone(), Arc::clone(&events), Arc::clone(&forbidden)));
        std::thread::Builder::new().name("proxy-health".into()).spawn(move || {
            runtime.block_on(async move {
                let pools = ProbePermits::new_permit_pools();
                let mut checks = RunningHealthChecks {
                    endpoints: HashMap::new(),
                    permits: HashMap::new(),
                    services: Slots::default(),
                    pools,
                    forbidden,
                };
                while updates.changed().await.is_ok() {
                    let services = updates.borrow_and_update().clone();
                    checks.reconcile(&services);
                }
            });
        })?;
        Ok(Prober { services, runtime: metrics, events })
    }

    /// Replaces the set of services to check.
    pub(crate) fn set_checked_services(&self, services: Slots<Arc<Upstream>>) {
        self.services.send_replace(services);
    }
}

impl RunningHealthChecks {
    /// Starts and stops tasks to match `services`.
    fn reconcile(&mut self, services: &Slots<Arc<Upstream>>) {
        let previous = mem::replace(&mut self.services, services.clone());
        let changed = services.differences(&previous, Arc::ptr_eq);
        let (mut before, mut permits) = (HashMap::new(), HashMap::new());
        for upstream in changed.iter().filter_map(|index| previous.get(*index)) {
            let keys = upstream.endpoints.iter().map(|endpoint| Arc::as_ptr(&endpoint.state));
            before.extend(keys.filter_map(|key| self.endpoints.remove_entry(&key)));
            permits.extend(self.permits.remove_entry(&upstream.name));
        }
        for upstream in changed.iter().filter_map(|index| services.get(*index)) {
            let Some(check) = &upstream.service.health_check else {
                for endpoint in &upstream.endpoints {
                    before.remove(&Arc::as_ptr(&endpoint.state));
                    endpoint.state.set_health(Health::Unknown);
                }
                continue;
            };
            let permits = permits.remove(&upstream.name).unwrap_or_else(|| ProbePermits::new(&self.pools));
            for endpoint in &upstream.endpoints {
                let key = Arc::as_ptr(&endpoint.state);
                let same = before.remove(&key).filter(|same| {
                    same.target == endpoint.target
                        && same.check == *check
                        && same.max_requests == upstream.service.pool.max_requests
                        && same.proxy_protocol == upstream.service.send_proxy_protocol
                        && same.transport == upstream.transport
                        && same.transport.fastcgi == upstream.transport.fastcgi
                });
                let checked = same.unwrap_or_else(|| self.spawn_check(upstream, check, endpoint, &permits));
                self.endpoints.insert(key, checked);
            }
            self.permits.insert(Arc::clone(&upstream.name), permits);
        }
        // A removed endpoint must pass a health check again if it returns.
        before.values().for_each(|gone| gone.state.require_health_check());
    }

    fn spawn_check(
        &self,
        upstream: &Upstream,
        check: &HealthCheck,
        endpoint: &PlannedEndpoint,
        permits: &Arc<ProbePermits>,
    ) -> HealthCheckTask {
        let (state, target) = (Arc::clone(&endpoint.state), endpoint.target.clone());
        let (proxy_protocol, transport) = (upstream.service.send_proxy_protocol, upstream.transport.clone());
        let max_requests = upstream.service.pool.max_requests;
        let work = run_checks(
            Arc::clone(&upstream.name),
            target.clone(),
            (check.clone(), proxy_protocol, transport.clone()),
            max_requests,
            Arc::clone(&state),
            Arc::clone(permits),
            Arc::clone(&self.forbidden),
        );
        let task = tokio::spawn(work).abort_handle();
        HealthCheckTask { state, target, check: check.clone(), proxy_protocol, transport, max_requests, task }
    }
}

impl ProbePermits {
    fn new_permit_pools() -> Arc<[Semaphore; 2]> {
        Arc::new([CONCURRENT_PROBES_PER_POOL_MAX; 2].map(Semaphore::new))
    }

    fn new(pools: &Arc<[Semaphore; 2]>) -> Arc<Self> {
        Arc::new(Self {
            own: CONCURRENT_PROBES_PER_SERVICE_MAX.map(Semaphore::new),
            pools: Arc::clone(pools),
        })
    }

    /// Waits until the concurrency limits allow another health probe. Dropping the result releases the
    /// permit.
    async fn acquire(&self) -> impl Sized {
        tokio::select! {
            biased;
            permit = self.acquire_permit_from_pool(0) => permit,
            permit = self.acquire_permit_from_pool(1) => permit,
        }
    }

    async fn acquire_permit_from_pool(&self, pool: usize) -> impl Sized {
        (self.own[pool].acquire().await, self.pools[pool].acquire().await)
    }
}

impl Drop for HealthCheckTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Probes one endpoint periodically and updates its health.
async fn run_checks(
    service: Arc<str>,
    target: Target,
    (check, proxy_protocol, transport): (HealthCheck, Option<ProxyProtocol>, Transport),
    max_requests: Option<u32>,
    state: Arc<EndpointState>,
    permits: Arc<ProbePermits>,
    forbidden: Arc<ForbiddenAddresses>,
) {
    let probed = check.port.map_or_else(|| target.clone(), |port| target.with_port(port));
    let mut streak = ProbeStreak::default();
    let mut due = Instant::now();
    // After an unhealthy endpoint registers again, it may have restarted. This counts down the probes during
    // which it is checked more often and one success makes it healthy.
    let mut recovery_probes_left: u32 = 0;
    let is_full = || max_requests.is_some_and(|limit| state.load.in_flight() >= limit);
    let (mut timeouts_while_full, mut is_port_closed, mut has_passed) = (0, false, false);
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(due) => recovery_probes_left = recovery_probes_left.saturating_sub(1),
            () = state.registered_again.notified() => recovery_probes_left = check.unhealthy_after,
            // While clients get errors, a probe need not wait if it costs the endpoint nothing, or if it may complete a recovery.
            () = state.service.probes_wanted.notified(), if (is_port_closed || has_passed) && state.health() == Health::Unhealthy => {}
        }
        let is_new = recovery_probes_left > 0 || state.health() == Health::Unknown;
        // Probe new endpoints more often, because they may get no traffic before their first success.
        let interval = if is_new { check.interval.min(NEW_ENDPOINT_PROBE_INTERVAL) } else { check.interval };
        due = Instant::now() + jittered(interval);
        let outcome = {
            let _permit = permits.acquire().await;
            let was_full = is_full();
            let probing = async {
                let connected = probed.connect(&forbidden).await;
                is_port_closed = connected.is_err();
                match connected {
                    Ok(tcp) => {
                        Some(handshake_and_probe(tcp, &probed, &check, proxy_protocol, &transport).await)
                    }
                    // It is not the endpoint's fault if this node has run out of file descriptors or ports.
                    Err(error) if error.is_local_resource_exhaustion() => None,
                    Err(error) => Some(Err(error.to_string())),
                }
            };
            match tokio::time::timeout(check.timeout, probing).await {
                Ok(Some(outcome)) => outcome,
                Ok(None) => continue,
                // The probe may only be waiting behind long requests. Unlike an unhealthy endpoint, one with an outage keeps its queue,
                // and returns with its next response.
                Err(_) if (was_full || is_full()) && !state.outage.has_failure_without_response() => {
                    streak.record_probe_result(false, &check);
                    timeouts_while_full += 1;
                    if timeouts_while_full >= check.unhealthy_after {
                        state.record_unanswered_probes(instant_to_ms(Instant::now().into()));
                    }
                    continue;
                }
                Err(_) => Err("no response in time".to_owned()),
            }
        };
        has_passed = outcome.is_ok();
        if has_passed {
            timeouts_while_full = 0;
            state.record_answered_probe(instant_to_ms(Instant::now().into()));
        }
        let endpoint = &*target.address;
        match &outcome {
            Err(reason) => {
                debug!(%service, endpoint, %reason, "a health check failed");
                state.record_last_error(reason);
            }
            Ok(()) if covers_handshake(&check, &transport) => state.record_successful_probe(),
            Ok(()) => {}
        }
        // A new endpoint becomes healthy after a single successful probe.
        let is_first_good = outcome.is_ok() && is_new;
        if let Some(health) =
            streak.record_probe_result(outcome.is_ok(), &check).or(is_first_good.then_some(Health::Healthy))
        {
            state.record_health_check_result(health);
        }
    }
}

/// Sends the PROXY header and performs the TLS handshake, if configured, and then sends the probe.
async fn handshake_and_probe(
    tcp: TcpStream,
    target: &Target,
    check: &HealthCheck,
    proxy_protocol: Option<ProxyProtocol>,
    transport: &Transport,
) -> Result<(), String> {
    if check.r#type == Probe::Tcp {
        return Ok(());
    }
    match handshake(tcp, target, proxy_protocol, transport).await? {
        ProbeConnection::Plain(stream) => send_probe(stream, target, check, transport).await,
        ProbeConnection::Tls(stream) => send_probe(stream, target, check, transport).await,
    }
}

async fn send_probe(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    target: &Target,
    check: &HealthCheck,
    transport: &Transport,
) -> Result<(), String> {
    let host = check.host.as_deref().unwrap_or(&target.host);
    match check.r#type {
        Probe::Tcp => Ok(()),
        Probe::Grpc => {
            let scheme = if transport.tls.is_some() { "https" } else { "http" };
            let service = check.grpc_service.as_deref();
            http2::check_grpc_health(stream, scheme, host, service, &probe_headers(check)).await
        }
        Probe::Http => {
            let path = &check.path;
            let status = if let Some(settings) = &transport.fastcgi {
                fastcgi::probe::fetch_status(stream, settings, (host, path), probe_headers(check)).await?
            } else if transport.is_http2 {
                let scheme = if transport.tls.is_some() { "https" } else { "http" };
                http2::fetch_http2_status(stream, &format!("{scheme}://{host}{path}"), &probe_headers(check))
                    .await?
            } else {
                fetch_http1_status(stream, host, path, &probe_headers(check)).await?
            };
            let is_good = check.expect.iter().any(|range| range.contains(&status));
            if is_good { Ok(()) } else { Err(format!("it responded with {status}")) }
        }
    }
}

/// Returns the headers of a probe request, except Host.
fn probe_headers(check: &HealthCheck) -> HeaderMap {
    let own = [(header::USER_AGENT, PROBE_USER_AGENT), (header::ACCEPT, "*/*")];
    let mut fields: HeaderMap =
        own.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))).collect();
    for (name, value) in &check.headers {
        fields.insert(name, value.clone());
    }
    fields
}

/// Maximum size of an interim response, such as `103 Early Hints`, that a probe skips.
const INTERIM_BYTES_MAX: usize = 16 << 10;

/// Sends an HTTP/1.1 GET and returns the status of the final response.
async fn fetch_http1_status(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
    fields: &HeaderMap,
) -> Result<u16, String> {
    let mut request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n").into_bytes();
    fields.iter().for_each(|(name, value)| write_field(&mut request, name.as_str(), value.as_bytes()));
    request.extend_from_slice(b"Connection: close\r\n\r\n");
    stream.write_all(&request).await.map_err(|error| connection_error(&error))?;
    let mut response = Vec::with_capacity(RESPONSE_BYTES_MAX);
    loop {
        if response.contains(&b'\n') || response.len() >= RESPONSE_BYTES_MAX {
            let status = parse_status_code(&response).ok_or("the response is not HTTP")?;
            if !matches!(status, 100 | 102 | 103) || response.len() >= INTERIM_BYTES_MAX {
                return Ok(status);
            }
            if let Some(end) = memchr::memmem::find(&response, b"\r\n\r\n") {
                response.drain(..end + 4);
                continue;
            }
        }
        match stream.read_buf(&mut response).await {
            Ok(0) => return Err("the connection was closed before a response".to_owned()),
            Ok(_) => {}
            Err(error) => return Err(connection_error(&error)),
        }
    }
}

/// Parses the status code from an HTTP/1 status line.
fn parse_status_code(response: &[u8]) -> Option<u16> {
    let rest = response.strip_prefix(b"HTTP/1.")?;
    let [b'0' | b'1', b' ', code @ ..] = rest else { return None };
    let code = code.get(..3).filter(|code| code.iter().all(u8::is_ascii_digit))?;
    std::str::from_utf8(code).ok()?.parse().ok()
}

fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(rand::random_range(0.9..1.1))
}

impl ProbeStreak {
    /// Records a probe result, and returns the health once enough consecutive results agree.
    fn record_probe_result(&mut self, good: bool, check: &HealthCheck) -> Option<Health> {
        if good {
            self.bad = 0;
            self.good = self.good.saturating_add(1);
            (self.good >= check.healthy_after).then_some(Health::Healthy)
        } else {
            self.good = 0;
            self.bad = self.bad.saturating_add(1);
            (self.bad >= check.unhealthy_after).then_some(Health::Unhealthy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_skips_early_hints() {
        let (near, mut far) = tokio::io::duplex(1024);
        far.write_all(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n")
            .await
            .unwrap();
        assert_eq!(fetch_http1_status(near, "app", "/", &HeaderMap::new()).await, Ok(204));
    }

    #[test]
    fn health_changes_after_the_configured_number_of_consecutive_results() {
        let check = HealthCheck { unhealthy_after: 3, healthy_after: 2, ..HealthCheck::default() };
        let mut streak = ProbeStreak::default();
        let (no, up, down) = (None, Some(Health::Healthy), Some(Health::Unhealthy));
        for (good, expected) in [
            (false, no),
            (false, no),
            (true, no),
            (true, up),
            (false, no),
            (false, no),
            (false, down),
            (false, down),
            (true, no),
            (false, no),
            (true, no),
            (true, up),
        ] {
            assert_eq!(streak.record_probe_result(good, &check), expected);
        }
    }

    #[test]
    fn concurrent_probes_are_limited_per_service_and_per_node() {
        fn acquire_all_permits(permits: &ProbePermits) -> Vec<impl Sized> {
            std::iter::from_fn(|| futures_util::FutureExt::now_or_never(permits.acquire())).collect()
        }
        let pools = ProbePermits::new_permit_pools();
        let services: Vec<_> = (0..10).map(|_| ProbePermits::new(&pools)).collect();
        for _ in 0..2 {
            let taken: Vec<_> = services.iter().map(|permits| acquire_all_permits(permits)).collect();
            let counts: Vec<_> = taken.iter().map(Vec::len).collect();
            assert_eq!(counts, [288, 32, 32, 32, 32, 32, 32, 32, 0, 0]);
        }
    }

    #[test]
    fn a_status_is_read_from_http_1_only() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n", Some(200)),
            ("HTTP/1.0 503\r\n", Some(503)),
            ("HTTP/2 200\r\n", None),
            ("HTTP/1.1 20\r\n", None),
            ("SSH-2.0-OpenSSH\r\n", None),
            ("", None),
        ] {
            assert_eq!(parse_status_code(response.as_bytes()), expected, "{response:?}");
        }
    }

    #[test]
    fn probe_intervals_have_ten_percent_jitter() {
        let interval = Duration::from_secs(10);
        let seen: Vec<_> = (0..1000).map(|_| jittered(interval)).collect();
        assert!(seen.iter().all(|seen| (Duration::from_secs(9)..=Duration::from_secs(11)).contains(seen)));
        assert!(seen.iter().any(|seen| *seen < Duration::from_millis(9_500)));
        assert!(seen.iter().any(|seen| *seen > Duration::from_millis(10_500)));
    }
}

//! Active health checks: one prober for the node, however many workers it has.
//!
//! Job: [`Prober`] is a thread with a runtime of its own; the services of each table that is put into force are shown
//! to it. An endpoint with a `health_check` has a task that asks it at once and then every `interval`, give or take a
//! tenth so that many endpoints are not asked at the same moment. Invariants: at most one probe an endpoint is under way, no
//! longer than its `timeout`; a service whose endpoints hang does not take the [`Places`] of another; an endpoint that a reload does not change
//! keeps its task, its counts and its schedule; one that is gone, or no longer checked, has no task. An endpoint that
//! has not been heard of may have requests. Neighbours: `endpoint` keeps the verdict, workers read it.

pub(crate) mod http2;

use std::{collections::HashMap, io, mem, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue, header};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    runtime::{Builder, RuntimeMetrics},
    sync::{Semaphore, watch},
    task::AbortHandle,
    time::Instant,
};
use tokio_rustls::TlsConnector;
use tracing::{debug, info, warn};

use crate::{
    config::document::{HealthCheck, Probe, ProxyProtocol},
    proxy::{
        net::sending::write_field,
        upstream::{
            endpoint::{EndpointState, Health},
            forbidden::Forbidden,
            plan::{PlannedEndpoint, Upstream},
            target::Target,
            transport::Transport,
        },
    },
};

/// How a probe calls itself.
const AGENT: &str = concat!("gogate-health/", env!("CARGO_PKG_VERSION"));

/// Between two probes of an endpoint of which nothing is known yet, at most.
const INTERVAL_NEW: Duration = Duration::from_secs(1);
/// The node has two pools with so many places for probes each.
const POOL_PROBES_MAX: usize = 256;
/// Places of each pool that one service may have or wait for: it takes eight services that hang to fill the first.
const SERVICE_PROBES_MAX: [usize; 2] = [32, POOL_PROBES_MAX];
/// What is read of a response. Its status line is in it, or it is no response; a short one is read whole, so that
/// closing does not reset the connection under the endpoint.
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// What endpoints that expect a PROXY header are told of a probe, which is nobody's: the specification's sections
/// 2.1 (`UNKNOWN`) and 2.2 (`LOCAL`).
const ANNOUNCED_V1: &[u8] = b"PROXY UNKNOWN\r\n";
const ANNOUNCED_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// The prober as the rest of the process holds it; dropped, it ends.
#[derive(Debug)]
pub(crate) struct Prober {
    services: watch::Sender<Vec<Arc<Upstream>>>,
    pub(crate) runtime: RuntimeMetrics,
}

/// An endpoint that is being checked.
struct Checked {
    /// Held, so that no other one can have its place in memory, which is the key.
    state: Arc<EndpointState>,
    target: Target,
    check: HealthCheck,
    announce: Option<ProxyProtocol>,
    transport: Transport,
    task: AbortHandle,
}

/// The places for the probes of one service.
struct Places {
    /// By [`SERVICE_PROBES_MAX`].
    own: [Semaphore; 2],
    pools: Arc<[Semaphore; 2]>,
}

/// What is being checked.
struct Checks {
    endpoints: HashMap<*const EndpointState, Checked>,
    /// By service.
    places: HashMap<Arc<str>, Arc<Places>>,
    /// What was shown last.
    services: Vec<Arc<Upstream>>,
    pools: Arc<[Semaphore; 2]>,
    forbidden: Arc<Forbidden>,
}

/// Probes in a row.
#[derive(Debug, Default)]
struct Streak {
    good: u32,
    bad: u32,
}

// === impl Prober ===

impl Prober {
    /// Starts the thread; there is nothing to check yet.
    pub(crate) fn start(forbidden: Arc<Forbidden>) -> io::Result<Prober> {
        let (services, mut shown) = watch::channel(Vec::new());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let metrics = runtime.metrics();
        std::thread::Builder::new().name("proxy-health".into()).spawn(move || {
            runtime.block_on(async move {
                let pools = Places::pools();
                let mut checks = Checks {
                    endpoints: HashMap::new(),
                    places: HashMap::new(),
                    services: Vec::new(),
                    pools,
                    forbidden,
                };
                while shown.changed().await.is_ok() {
                    let services = shown.borrow_and_update().clone();
                    checks.follow(&services);
                }
            });
        })?;
        Ok(Prober { services, runtime: metrics })
    }

    /// Checks these services from now on.
    pub(crate) fn show(&self, services: Vec<Arc<Upstream>>) {
        self.services.send_replace(services);
    }
}

// === impl Checks ===

impl Checks {
    /// Starts what is missing, and stops what is left over.
    fn follow(&mut self, services: &[Arc<Upstream>]) {
        let (mut before, mut places) = (mem::take(&mut self.endpoints), mem::take(&mut self.places));
        self.endpoints.reserve(before.len());
        let shown = mem::replace(&mut self.services, services.to_vec());
        for (place, upstream) in services.iter().enumerate() {
            let Some(check) = &upstream.service.health_check else {
                if shown.get(place).is_some_and(|shown| Arc::ptr_eq(shown, upstream)) {
                    continue;
                }
                for endpoint in &upstream.endpoints {
                    before.remove(&Arc::as_ptr(&endpoint.state));
                    endpoint.state.set_health(Health::Unknown);
                }
                continue;
            };
            let places = places.remove(&upstream.name).unwrap_or_else(|| Places::new(&self.pools));
            for endpoint in &upstream.endpoints {
                let key = Arc::as_ptr(&endpoint.state);
                let same = before.remove(&key).filter(|same| {
                    same.target == endpoint.target
                        && same.check == *check
                        && same.announce == upstream.service.send_proxy_protocol
                        && same.transport == upstream.transport
                });
                let checked = same.unwrap_or_else(|| self.begin(upstream, check, endpoint, &places));
                self.endpoints.insert(key, checked);
            }
            self.places.insert(Arc::clone(&upstream.name), places);
        }
        // Nobody knows how they are when they return.
        before.values().for_each(|gone| gone.state.must_prove());
    }

    fn begin(
        &self,
        upstream: &Upstream,
        check: &HealthCheck,
        endpoint: &PlannedEndpoint,
        places: &Arc<Places>,
    ) -> Checked {
        let (state, target) = (Arc::clone(&endpoint.state), endpoint.target.clone());
        let (announce, transport) = (upstream.service.send_proxy_protocol, upstream.transport.clone());
        let work = attend(
            Arc::clone(&upstream.name),
            target.clone(),
            (check.clone(), announce, transport.clone()),
            Arc::clone(&state),
            Arc::clone(places),
            Arc::clone(&self.forbidden),
        );
        let task = tokio::spawn(work).abort_handle();
        Checked { state, target, check: check.clone(), announce, transport, task }
    }
}

// === impl Places ===

impl Places {
    fn pools() -> Arc<[Semaphore; 2]> {
        Arc::new([POOL_PROBES_MAX; 2].map(Semaphore::new))
    }

    fn new(pools: &Arc<[Semaphore; 2]>) -> Arc<Self> {
        Arc::new(Self { own: SERVICE_PROBES_MAX.map(Semaphore::new), pools: Arc::clone(pools) })
    }

    /// The first place that is free, until this is dropped.
    async fn take(&self) -> impl Sized {
        tokio::select! {
            biased;
            place = self.take_of(0) => place,
            place = self.take_of(1) => place,
        }
    }

    async fn take_of(&self, pool: usize) -> impl Sized {
        (self.own[pool].acquire().await, self.pools[pool].acquire().await)
    }
}

impl Drop for Checked {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The life of an endpoint's check.
async fn attend(
    service: Arc<str>,
    target: Target,
    (check, announce, transport): (HealthCheck, Option<ProxyProtocol>, Transport),
    state: Arc<EndpointState>,
    places: Arc<Places>,
    forbidden: Arc<Forbidden>,
) {
    let mut streak = Streak::default();
    let mut due = Instant::now();
    // So many probes are made as of a new endpoint: another process may have the address.
    let mut as_new: u32 = 0;
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(due) => as_new = as_new.saturating_sub(1),
            () = state.registered_again.notified() => as_new = check.unhealthy_after,
        }
        let is_new = as_new > 0 || state.health() == Health::Unknown;
        // Requests may wait for the first good one.
        let interval = if is_new { check.interval.min(INTERVAL_NEW) } else { check.interval };
        due = Instant::now() + jittered(interval);
        let heard = {
            let _place = places.take().await;
            let asked = ask(&target, &check, announce, &transport, &forbidden);
            match tokio::time::timeout(check.timeout, asked).await {
                Ok(Some(heard)) => heard,
                Ok(None) => continue,
                Err(_) => Err("no response in time".to_owned()),
            }
        };
        let endpoint = &*target.address;
        if let Err(reason) = &heard {
            debug!(%service, endpoint, %reason, "a health check failed");
            state.note_error(reason);
        }
        // One good probe is enough for an endpoint of which nothing is known.
        let is_first_good = heard.is_ok() && is_new;
        if let Some(health) = streak.hear(heard.is_ok(), &check).or(is_first_good.then_some(Health::Healthy))
            && health != state.health()
        {
            match &heard {
                Ok(()) => info!(%service, endpoint, "an endpoint is healthy"),
                Err(reason) => warn!(%service, endpoint, %reason, "an endpoint is unhealthy"),
            }
            state.set_health(health);
        }
    }
}

/// Asks once; an error says what was wrong. None: this node has no descriptor or port to ask with, which says
/// nothing of the endpoint.
async fn ask(
    target: &Target,
    check: &HealthCheck,
    announce: Option<ProxyProtocol>,
    transport: &Transport,
    forbidden: &Forbidden,
) -> Option<Result<(), String>> {
    match target.connect(forbidden).await {
        Ok(tcp) => Some(greet(tcp, target, check, announce, transport).await),
        Err(error) if error.is_own() => None,
        Err(error) => Some(Err(error.to_string())),
    }
}

/// Begins as a request's connection does.
async fn greet(
    mut tcp: TcpStream,
    target: &Target,
    check: &HealthCheck,
    announce: Option<ProxyProtocol>,
    transport: &Transport,
) -> Result<(), String> {
    if check.r#type == Probe::Tcp {
        return Ok(());
    }
    let announced = match announce {
        None => &b""[..],
        Some(ProxyProtocol::V1) => ANNOUNCED_V1,
        Some(ProxyProtocol::V2) => ANNOUNCED_V2,
    };
    tcp.write_all(announced).await.map_err(|error| broken(&error))?;
    let Some(tls) = &transport.tls else { return speak(tcp, target, check, transport).await };
    let name = tls.server_name(&target.host)?;
    let stream = TlsConnector::from(tls.config()).connect(name, tcp).await;
    speak(stream.map_err(|error| format!("no TLS connection: {error}"))?, target, check, transport).await
}

async fn speak(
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
            http2::ask_grpc(stream, scheme, host, service, &fields(check)).await
        }
        Probe::Http => {
            let path = &check.path;
            let status = if transport.is_http2 {
                let scheme = if transport.tls.is_some() { "https" } else { "http" };
                http2::get(stream, &format!("{scheme}://{host}{path}"), &fields(check)).await?
            } else {
                get(stream, host, path, &fields(check)).await?
            };
            let is_good = check.expect.iter().any(|range| range.contains(&status));
            if is_good { Ok(()) } else { Err(format!("it responded with {status}")) }
        }
    }
}

/// The header fields of a probe, beside its host.
fn fields(check: &HealthCheck) -> HeaderMap {
    let own = [(header::USER_AGENT, AGENT), (header::ACCEPT, "*/*")];
    let mut fields: HeaderMap =
        own.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))).collect();
    for (name, value) in &check.headers {
        fields.insert(name, value.clone());
    }
    fields
}

/// The status of the response to GET of a path over HTTP/1.1.
async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
    fields: &HeaderMap,
) -> Result<u16, String> {
    let mut request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n").into_bytes();
    fields.iter().for_each(|(name, value)| write_field(&mut request, name.as_str(), value.as_bytes()));
    request.extend_from_slice(b"Connection: close\r\n\r\n");
    stream.write_all(&request).await.map_err(|error| broken(&error))?;
    let mut response = Vec::with_capacity(RESPONSE_BYTES_MAX);
    while !response.contains(&b'\n') && response.len() < RESPONSE_BYTES_MAX {
        match stream.read_buf(&mut response).await {
            Ok(0) => return Err("the connection was closed before a response".to_owned()),
            Ok(_) => {}
            Err(error) => return Err(broken(&error)),
        }
    }
    status_of(&response).ok_or_else(|| "the response is not HTTP".to_owned())
}

fn broken(error: &io::Error) -> String {
    format!("the connection failed: {error}")
}

/// `HTTP/1.1 200 …` → 200
fn status_of(response: &[u8]) -> Option<u16> {
    let rest = response.strip_prefix(b"HTTP/1.")?;
    let [b'0' | b'1', b' ', code @ ..] = rest else { return None };
    let code = code.get(..3).filter(|code| code.iter().all(u8::is_ascii_digit))?;
    std::str::from_utf8(code).ok()?.parse().ok()
}

fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(rand::random_range(0.9..1.1))
}

// === impl Streak ===

impl Streak {
    /// What is known now, if this probe decides it.
    fn hear(&mut self, good: bool, check: &HealthCheck) -> Option<Health> {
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

    #[test]
    fn a_verdict_takes_as_many_probes_in_a_row_as_it_says() {
        let check = HealthCheck { unhealthy_after: 3, healthy_after: 2, ..HealthCheck::default() };
        let mut streak = Streak::default();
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
            assert_eq!(streak.hear(good, &check), expected);
        }
    }

    #[test]
    fn services_that_hang_leave_places_to_others_and_all_together_have_a_bound() {
        fn all(places: &Places) -> Vec<impl Sized> {
            std::iter::from_fn(|| futures_util::FutureExt::now_or_never(places.take())).collect()
        }
        let pools = Places::pools();
        let services: Vec<_> = (0..10).map(|_| Places::new(&pools)).collect();
        for _ in 0..2 {
            let taken: Vec<_> = services.iter().map(|places| all(places)).collect();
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
            assert_eq!(status_of(response.as_bytes()), expected, "{response:?}");
        }
    }

    #[test]
    fn intervals_vary_by_a_tenth() {
        let interval = Duration::from_secs(10);
        let seen: Vec<_> = (0..1000).map(|_| jittered(interval)).collect();
        assert!(seen.iter().all(|seen| (Duration::from_secs(9)..=Duration::from_secs(11)).contains(seen)));
        assert!(seen.iter().any(|seen| *seen < Duration::from_millis(9_500)));
        assert!(seen.iter().any(|seen| *seen > Duration::from_millis(10_500)));
    }
}

//! `gogate sample`: a small self-registering HTTP service for `gogate dev`, the containers and tests.
//!
//! The service echoes each request together with its own name. It keeps one instance id and retries until a
//! node accepts the registration. On shutdown it deregisters first and then finishes the requests in flight.
//!
//! If the service detects its own address, as in a container, it waits for its registration before accepting
//! connections. Until then, gateways may send it requests meant for a previous container at that address.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    CliError,
    client::{Client, Instance},
    serve::die_with,
    service::{report_changes, until_registered},
    stop::StopSignal,
};
use crate::node::own_ip;

/// Delay before retrying a failed `accept` or a failed detection of the local address.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Maximum wait for the registration. After this time, the service accepts connections anyway.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a registration to reach all nodes, including busy nodes.
const PROPAGATION_DELAY: Duration = Duration::from_millis(250);
const LISTEN_BACKLOG: u32 = 1024;

/// How long new requests are still accepted after deregistration, which reaches all nodes within
/// milliseconds.
const DEREGISTRATION_GRACE: Duration = Duration::from_millis(100);

/// Maximum time for in-flight requests to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct Sample {
    /// The service's name
    #[arg(long)]
    name: String,
    /// Listen address
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Address at which the gateways reach this instance [default: the listen address, or the local address
    /// used to reach the gateways]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Time without a heartbeat after which the instance expires
    #[arg(long, default_value = "10s")]
    ttl: String,
    /// Exit when the parent process with this id exits
    #[arg(long, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

/// The identity of this instance, included in every echo response.
struct Service {
    name: String,
    id: String,
    address: String,
}

#[derive(Serialize)]
struct EchoResponse<'a> {
    service: &'a str,
    instance: &'a str,
    address: &'a str,
    method: &'a str,
    path: &'a str,
    body_bytes: usize,
    headers: BTreeMap<&'a str, &'a str>,
}

impl Sample {
    pub(super) async fn run(self, client: Client) -> Result<(), CliError> {
        if let Some(parent) = self.die_with {
            die_with(parent)?;
        }
        let failed = |error: std::io::Error| CliError::Failed(format!("--listen {}: {error}", self.listen));
        let socket = bind_socket(self.listen).map_err(failed)?;
        let mut local = socket.local_addr().map_err(failed)?;
        let mut stop = StopSignal::listen()?;
        let finds_address = self.advertise.is_none() && local.ip().is_unspecified();
        if finds_address {
            tokio::select! {
                own = detect_local_ip(&client) => local.set_ip(own),
                () = stop.received() => return Ok(()),
            }
        }
        let address = self.advertise.unwrap_or_else(|| local.to_string());
        let ttl = gogate_config::parse_duration(&self.ttl);
        let ttl = ttl.map_err(|_| {
            CliError::Usage(format!("--ttl {} is not a duration: use a value such as 10s", self.ttl))
        })?;
        let service = Arc::new(Service { id: format!("{}-{address}", self.name), name: self.name, address });
        eprintln!("gogate sample: {} listens on {local} and is reached at {}", service.name, service.address);

        let instance =
            Instance { id: service.id.clone(), ttl, ..Instance::new(&service.name, &service.address) };
        let mut registration = client.keep_registered(instance);
        if finds_address {
            let registered = async {
                until_registered(&mut registration).await;
                sleep(PROPAGATION_DELAY).await;
            };
            tokio::select! {
                // Continue after a timeout too, so that the service can be called directly without a cluster.
                _ = timeout(REGISTRATION_TIMEOUT, registered) => {}
                () = stop.received() => {
                    // If deregistration fails, the instance expires after its TTL.
                    let _ = registration.close().await;
                    return Ok(());
                }
            }
        }
        let listener = socket.listen(LISTEN_BACKLOG).map_err(failed)?;
        let (stopping, stopped) = watch::channel(false);
        let mut connections = JoinSet::new();
        let until_deregistered = async {
            tokio::select! {
                () = report_changes(&mut registration) => {}
                () = stop.received() => {}
            }
            // If deregistration fails, the instance expires after its TTL.
            let _ = registration.close().await;
            sleep(DEREGISTRATION_GRACE).await;
        };
        tokio::select! {
            () = service.serve(&listener, &mut connections, &stopped) => {}
            () = until_deregistered => {}
        }
        drop(listener);
        stopping.send_replace(true);
        let _ = timeout(DRAIN_TIMEOUT, connections.join_all()).await;
        Ok(())
    }
}

/// Binds a socket without listening, so that connections are still refused.
fn bind_socket(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// The address from which this machine reaches the nodes.
async fn detect_local_ip(client: &Client) -> IpAddr {
    loop {
        if let Some(own) = own_ip(client.nodes()).await {
            return own;
        }
        sleep(RETRY_DELAY).await;
    }
}

impl Service {
    /// Accepts connections forever and serves each in its own task. Once `stopped` is true, each connection
    /// closes after its current request.
    async fn serve(
        self: &Arc<Self>,
        listener: &TcpListener,
        connections: &mut JoinSet<()>,
        stopped: &watch::Receiver<bool>,
    ) {
        loop {
            while connections.try_join_next().is_some() {}
            let Ok((stream, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let _ = stream.set_nodelay(true);
            let own = self.clone();
            let service = service_fn(move |request| {
                let own = own.clone();
                async move { Ok::<_, Infallible>(own.respond(request).await) }
            });
            let mut stopped = stopped.clone();
            connections.spawn(async move {
                let mut connection =
                    pin!(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
                tokio::select! {
                    _ = &mut connection => return,
                    _ = stopped.wait_for(|stopped| *stopped) => connection.as_mut().graceful_shutdown(),
                }
                // Ignore errors, because the client may have disconnected.
                let _ = connection.await;
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (head, body) = request.into_parts();
        if head.uri.path() == "/healthz" {
            return Response::new(Full::new(Bytes::from_static(b"ok\n")));
        }
        let Ok(body) = body.collect().await else {
            let mut broken = Response::new(Full::new(Bytes::new()));
            *broken.status_mut() = StatusCode::BAD_REQUEST;
            return broken;
        };
        let headers =
            head.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
        let echo = EchoResponse {
            service: &self.name,
            instance: &self.id,
            address: &self.address,
            method: head.method.as_str(),
            path: head.uri.path_and_query().map_or("/", |path| path.as_str()),
            body_bytes: body.to_bytes().len(),
            headers: headers.collect(),
        };
        let mut bytes = serde_json::to_vec(&echo).expect("strings and numbers always serialize");
        bytes.push(b'\n');
        let mut response = Response::new(Full::new(bytes.into()));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}

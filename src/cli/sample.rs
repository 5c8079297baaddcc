//! `gogate sample`: a small HTTP service that registers itself, for `gogate dev`, the containers and tests.
//!
//! It responds to every request with its own name and what reached it. Invariants: it registers under one id for
//! all of its life, tries until a node takes it, and when it is told to stop it deregisters first, then finishes its
//! requests, then ends. With an address that it found by itself, as in containers, it accepts connections only once it is
//! registered: until then gateways may take it for another container, which had the address before.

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
    service::{report, until_registered},
    stop::Stop,
};
use crate::node::own_ip;

/// Before it accepts connections again where it could not, or looks for its own address.
const RETRY: Duration = Duration::from_millis(250);

/// How long it waits for a node to take it before it accepts connections all the same.
const REGISTERED_WITHIN: Duration = Duration::from_secs(5);
/// How long it takes until all nodes have heard of a registration, also busy ones.
const HEARD_WITHIN: Duration = Duration::from_millis(250);
const BACKLOG: u32 = 1024;

/// How long it takes new requests after its deregistration, of which all nodes hear within milliseconds.
const LAST_REQUESTS: Duration = Duration::from_millis(100);

/// How long the requests that are under way then may take.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct Sample {
    /// The service's name
    #[arg(long)]
    name: String,
    /// Listen address
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Address at which the gateways reach it [default: the listen address, or the one from which this machine reaches them]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Time without a heartbeat after which it expires
    #[arg(long, default_value = "10s")]
    ttl: String,
    /// End with the process of this id, which started this one
    #[arg(long, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

/// What every response tells.
struct Service {
    name: String,
    id: String,
    address: String,
}

#[derive(Serialize)]
struct Echo<'a> {
    service: &'a str,
    instance: &'a str,
    address: &'a str,
    method: &'a str,
    path: &'a str,
    body_bytes: usize,
    headers: BTreeMap<&'a str, &'a str>,
}

// === impl Sample ===

impl Sample {
    pub(super) async fn run(self, client: Client) -> Result<(), CliError> {
        if let Some(parent) = self.die_with {
            die_with(parent)?;
        }
        let failed = |error: std::io::Error| CliError::Failed(format!("--listen {}: {error}", self.listen));
        let socket = bound(self.listen).map_err(failed)?;
        let mut local = socket.local_addr().map_err(failed)?;
        let mut stop = Stop::listen()?;
        let finds_address = self.advertise.is_none() && local.ip().is_unspecified();
        if finds_address {
            tokio::select! {
                own = found(&client) => local.set_ip(own),
                () = stop.told() => return Ok(()),
            }
        }
        let address = self.advertise.unwrap_or_else(|| local.to_string());
        let ttl = crate::config::parse_duration(&self.ttl);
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
                sleep(HEARD_WITHIN).await;
            };
            tokio::select! {
                // Either way: without a cluster it can be called directly.
                _ = timeout(REGISTERED_WITHIN, registered) => {}
                () = stop.told() => {
                    // Without it the instance's life ends by itself.
                    let _ = registration.close().await;
                    return Ok(());
                }
            }
        }
        let listener = socket.listen(BACKLOG).map_err(failed)?;
        let (stopping, stopped) = watch::channel(false);
        let mut connections = JoinSet::new();
        let living = async {
            tokio::select! {
                () = report(&mut registration) => {}
                () = stop.told() => {}
            }
            // Without it the instance's life ends by itself.
            let _ = registration.close().await;
            sleep(LAST_REQUESTS).await;
        };
        tokio::select! {
            () = service.serve(&listener, &mut connections, &stopped) => {}
            () = living => {}
        }
        drop(listener);
        stopping.send_replace(true);
        let _ = timeout(FINISH_TIMEOUT, connections.join_all()).await;
        Ok(())
    }
}

/// A socket that has the address; connections are refused until it listens.
fn bound(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// The address from which this machine reaches the nodes.
async fn found(client: &Client) -> IpAddr {
    loop {
        if let Some(own) = own_ip(client.nodes()).await {
            return own;
        }
        sleep(RETRY).await;
    }
}

// === impl Service ===

impl Service {
    /// Accepts for ever; each connection is served beside the others, and ends after its request once `stopped` is true.
    async fn serve(
        self: &Arc<Self>,
        listener: &TcpListener,
        connections: &mut JoinSet<()>,
        stopped: &watch::Receiver<bool>,
    ) {
        loop {
            while connections.try_join_next().is_some() {}
            let Ok((stream, _)) = listener.accept().await else {
                sleep(RETRY).await;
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
                // Its client may be gone.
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
        let echo = Echo {
            service: &self.name,
            instance: &self.id,
            address: &self.address,
            method: head.method.as_str(),
            path: head.uri.path_and_query().map_or("/", |path| path.as_str()),
            body_bytes: body.to_bytes().len(),
            headers: headers.collect(),
        };
        let mut bytes = serde_json::to_vec(&echo).expect("texts and numbers are always JSON");
        bytes.push(b'\n');
        let mut response = Response::new(Full::new(bytes.into()));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}

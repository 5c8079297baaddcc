//! A worker thread of the data plane, with its own runtime, listeners and timers.
//!
//! The thread is controlled only through [`Command`]s. It exits when a drain completes or times out, or when
//! the [`Proxy`](crate::Proxy) is dropped.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    io,
    net::{TcpListener as StdListener, UdpSocket},
    os::fd::AsFd,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    memory::{CLOSED_FOR_MEMORY_REASON, WorkerMemory, pressure::Relief},
    worker::{
        Worker, activity::Activity, deadline::TICK, disk::blocking_threads_max, gone::RetainedMetrics,
        listener_state::ListenerState, samples::RequestSample,
    },
};
use gogate_telemetry::{
    access_log, failures::FailedRequest, outcomes::RouteOutcomes, traces, traffic::Traffic,
};
use tokio::{
    net::TcpListener,
    runtime::{Builder, Handle, LocalOptions, LocalRuntime},
    sync::{mpsc, oneshot},
};

use crate::{
    downstream::{
        http3::{accept::Http3Handle, ports::Http3Ports, steering::WorkerSockets},
        listener,
        permit::{Listener, NodeListener, evict_for_memory},
        udp::{
            self,
            listener::{BoundSocket, UdpHandle},
            overflows::Overflows,
            socket::ReceiveBuffers,
        },
    },
    exchange::{
        admission::bans::BanWatch,
        server::{NodeState, Server},
    },
    upstream::backends::ENDPOINT_METRIC_SERIES_MAX,
};

/// Capacity of a worker's command channel. The control plane waits while it is full.
const COMMAND_QUEUE_CAPACITY: usize = 16;
/// Interval between checks for expired idle upstream connections.
const IDLE_CONNECTION_SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An idle HTTP/2 connection retains the memory of its busiest moment, so it must close before the node refuses requests.
const URGENT_SWEEP_PERIOD: Duration = Duration::from_millis(50);
/// Maximum number of idle connections that one tick closes while memory is scarce.
const MEMORY_EVICTIONS_PER_TICK_MAX: usize = 32;

struct WorkerThread {
    server: Rc<Server>,
    memory: WorkerMemory,
    listeners: RefCell<BTreeMap<u64, ListenerEntry>>,
    /// The buffers are allocated when the first `udp` listener opens.
    datagram_buffers: OnceCell<Rc<ReceiveBuffers>>,
    http3_ports: Http3Ports,
}

struct ListenerEntry {
    state: Rc<ListenerState>,
    /// The listener's accept loop, or `None` once it has stopped. Accepted connections may still be open
    /// then.
    open: Option<AcceptHandle>,
}

/// A running loop that accepts connections or receives datagrams. It stops when this handle is dropped.
struct AcceptHandle {
    _stop: oneshot::Sender<()>,
    /// The listening socket, or `None` for a `udp` listener.
    socket: Option<Rc<TcpListener>>,
    listener: Listener,
    http3: Option<Http3Handle>,
    udp: Option<UdpHandle>,
}

/// A message to a worker. Listeners are identified by id, because their names can change.
#[derive(Debug)]
pub(crate) enum Command {
    /// Start accepting on these sockets.
    Open(Vec<(u64, Arc<str>, Arc<NodeListener>, StdListener)>),
    /// Start receiving datagrams on these sockets.
    OpenUdp(Vec<(u64, Arc<str>, Arc<NodeListener>, BoundSocket)>),
    /// Serve HTTP/3 for these listeners on these sockets, or stop doing so where there are none.
    Http3(Vec<(u64, Option<WorkerSockets>)>),
    /// Rename these listeners.
    Rename(Vec<(u64, Arc<str>)>),
    /// Stop accepting on these listeners.
    Close(Vec<u64>),
    /// Return a snapshot of the metrics.
    Gather(oneshot::Sender<Traffic>),
    /// Return a snapshot of the metrics, including the counters of recently removed routes and services.
    Scrape(oneshot::Sender<(Traffic, RetainedMetrics<Traffic>)>),
    /// Return only the worker's traffic totals, which is cheaper than a snapshot of all metrics.
    Activity(oneshot::Sender<Activity>),
    /// Return the most recent failed requests.
    Failures(oneshot::Sender<Vec<FailedRequest>>),
    /// Return the number of requests and streams that are open to this endpoint address.
    InFlight(Box<str>, oneshot::Sender<u64>),
    /// Return the outcomes of the requests since the previous such command.
    Outcomes(oneshot::Sender<Vec<RouteOutcomes>>),
    /// Return the sample of recent requests.
    Samples(oneshot::Sender<Vec<RequestSample>>),
    /// Return duplicates of the listening sockets.
    Sockets(oneshot::Sender<Vec<StdListener>>),
    /// Return duplicates of the sockets of the `udp` listeners.
    UdpSockets(oneshot::Sender<Vec<UdpSocket>>),
    /// Add the kernel's drops to the metrics of the `udp` listeners.
    CountOverflows(Arc<Overflows>),
    /// Stop accepting, and exit when all connections have closed or the deadline passes.
    Drain(Instant),
    /// Reply once all earlier commands have been executed.
    Settle(oneshot::Sender<()>),
}

/// A handle for sending commands to a worker thread and awaiting its exit.
#[derive(Debug)]
pub(crate) struct WorkerHandle {
    pub(crate) commands: mpsc::Sender<Command>,
    /// Resolves when the thread has ended.
    pub(crate) ended: tokio::sync::Mutex<oneshot::Receiver<()>>,
}

impl WorkerHandle {
    /// Starts a worker's thread.
    pub(crate) fn start(
        number: usize,
        shared: Arc<NodeState>,
        access_log: Option<access_log::Handle>,
        traces: Option<traces::Handle>,
    ) -> io::Result<WorkerHandle> {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (ended_sender, ended) = oneshot::channel();
        let (ready_sender, ready) = std::sync::mpsc::sync_channel(1);
        std::thread::Builder::new().name(format!("proxy-{number}")).spawn(move || {
            let mut builder = Builder::new_current_thread();
            builder.enable_all().max_blocking_threads(blocking_threads_max());
            let runtime = match builder.build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(ready_sender.send(Err(error))),
            };
            drop(ready_sender.send(Ok(())));
            let new = || Worker::new(number, access_log.as_ref(), traces.as_ref());
            run(&runtime, new, shared, receiver);
            // Do not wait for blocking threads, because a file system may hang.
            runtime.shutdown_background();
            // Signal that the thread has exited. Sending fails harmlessly if the `WorkerHandle` was dropped.
            let _ = ended_sender.send(());
        })?;
        ready.recv().map_err(io::Error::other)??;
        Ok(WorkerHandle { commands, ended: tokio::sync::Mutex::new(ended) })
    }
}

fn run(
    runtime: &LocalRuntime,
    worker: impl FnOnce() -> Rc<Worker>,
    shared: Arc<NodeState>,
    mut commands: mpsc::Receiver<Command>,
) {
    runtime.block_on(async move {
        let worker = worker();
        let thread = WorkerThread {
            server: Server::new(Rc::clone(&worker), shared),
            memory: WorkerMemory::new(Instant::now()),
            listeners: RefCell::default(),
            datagram_buffers: OnceCell::new(),
            http3_ports: Http3Ports::default(),
        };
        let resume = || {
            drop(tokio::task::spawn_local(crate::exchange::stages::models::background::resume(Rc::clone(
                &thread.server,
            ))));
        };
        thread.server.node.resumes_responses.call_once(resume);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut swept = Instant::now();
        let mut deadline = None;
        let mut bans = BanWatch::default();
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Drain(until)) => {
                        thread.drain();
                        deadline = Some(until);
                        ticks.reset();
                    }
                    Some(command) => {
                        if matches!(command, Command::Settle(_)) {
                            // Yield before acknowledging the command, so that the accept tasks of closed
                            // listeners exit and release their ports first.
                            tokio::task::yield_now().await;
                        }
                        thread.execute(command);
                    }
                    None => break,
                },
                () = worker.deadlines.wait_until_resumed() => ticks.reset(),
                _ = ticks.tick() => {
                    worker.deadlines.tick();
                    thread.free_memory();
                    bans.poll(&thread.server);
                    if let Some(lines) = &worker.access_log {
                        lines.flush();
                    }
                    if let Some(spans) = &worker.spans {
                        spans.flush();
                    }
                    if worker.deadlines.last_tick_time() >= swept + sweep_period() {
                        swept = worker.deadlines.last_tick_time();
                        thread.sweep_connections_and_listeners();
                    }
                    if deadline.is_none() && thread.is_idle() && worker.deadlines.pause() {
                        ticks.reset_at((swept + sweep_period()).into());
                    }
                    if deadline.is_some_and(|deadline| thread.is_idle() || Instant::now() >= deadline) {
                        worker.mark_drain_deadline_passed();
                        break;
                    }
                }
            }
        }
    });
}

/// Returns how often idle connections to services are checked. Under memory pressure, this is also how long they may stay idle.
fn sweep_period() -> Duration {
    if Relief::CloseSlow.is_needed() { URGENT_SWEEP_PERIOD } else { IDLE_CONNECTION_SWEEP_PERIOD }
}

impl WorkerThread {
    fn execute(&self, command: Command) {
        match command {
            Command::Open(sockets) => {
                for (id, name, node, socket) in sockets {
                    self.open_listener(id, name, node, socket);
                }
            }
            Command::OpenUdp(sockets) => {
                for (id, name, node, socket) in sockets {
                    self.open_udp_listener(Listener { state: ListenerState::new(id, name), node }, socket);
                }
            }
            Command::Http3(changes) => {
                changes.into_iter().for_each(|(id, sockets)| self.set_http3(id, sockets));
            }
            Command::Rename(names) => {
                for (id, name) in names {
                    if let Some(listener) = self.listeners.borrow().get(&id) {
                        *listener.state.name.borrow_mut() = name;
                    }
                }
            }
            Command::Close(ids) => {
                for id in ids {
                    if let Some(listener) = self.listeners.borrow_mut().get_mut(&id) {
                        listener.open = None;
                        listener.state.is_closed.set(true);
                    }
                }
                // This is the last command of a change, so both the old and the new users of each port are known.
                self.for_each_udp_listener(|listener, _| self.http3_ports.release(listener.node.address));
            }
            // Errors from sending a reply are ignored, because the requester may have timed out.
            Command::Gather(reply) => {
                let _ = reply.send(self.snapshot_metrics());
            }
            Command::Scrape(reply) => {
                self.memory.publish();
                let _ = reply.send((self.snapshot_metrics(), self.server.worker.metrics.copy_retained()));
            }
            Command::Activity(reply) => {
                let _ = reply.send(self.traffic_totals());
            }
            Command::Failures(reply) => {
                let _ = reply.send(self.server.worker.failures.recent_requests());
            }
            Command::InFlight(address, reply) => {
                let view = self.server.view();
                let _ =
                    reply.send(view.upstreams.iter().map(|upstream| upstream.in_flight_to(&address)).sum());
            }
            Command::Outcomes(reply) => {
                // This command arrives every second, so the sampler needs no timer of its own.
                self.server.worker.sampler.expire(Instant::now());
                let _ = reply.send(self.server.worker.metrics.take_outcomes());
            }
            Command::Samples(reply) => {
                let _ = reply.send(self.server.worker.sampler.samples());
            }
            Command::Sockets(reply) => {
                let _ = reply.send(self.duplicate_listening_sockets());
            }
            Command::UdpSockets(reply) => {
                let mut sockets = Vec::new();
                self.for_each_udp_listener(|_, udp| sockets.extend(udp.duplicate_socket()));
                let _ = reply.send(sockets);
            }
            Command::CountOverflows(overflows) => {
                self.for_each_udp_listener(|_, udp| udp.count_overflows(&overflows));
            }
            Command::Settle(reply) => {
                self.server.view();
                let _ = reply.send(());
            }
            Command::Drain(_) => self.drain(),
        }
    }

    fn open_listener(&self, id: u64, name: Arc<str>, node: Arc<NodeListener>, socket: StdListener) {
        let socket = match TcpListener::from_std(socket) {
            Ok(socket) => Rc::new(socket),
            // Only log a failure to register the socket with tokio, because the other workers still accept on
            // the port.
            Err(error) => {
                return tracing::error!(listener = %name, %error, "a worker cannot accept connections on this listener: registering the listening socket failed");
            }
        };
        let listener = Listener { state: ListenerState::new(id, name), node };
        let (stop, stopped) = oneshot::channel();
        let accept = listener::accept(Rc::clone(&self.server), listener.clone(), Rc::clone(&socket), stopped);
        tokio::task::spawn_local(accept);
        self.add_listener(AcceptHandle {
            _stop: stop,
            socket: Some(socket),
            listener,
            http3: None,
            udp: None,
        });
    }

    fn open_udp_listener(&self, listener: Listener, socket: BoundSocket) {
        let buffers = Rc::clone(self.datagram_buffers.get_or_init(Rc::default));
        match udp::listener::start(Rc::clone(&self.server), listener.clone(), socket, buffers) {
            Ok((stop, udp)) => self.add_listener(AcceptHandle {
                _stop: stop,
                socket: None,
                listener,
                http3: None,
                udp: Some(udp),
            }),
            // The kernel gives the datagrams to the other workers, because this worker's socket is closed.
            Err(error) => {
                tracing::error!(address = %listener.node.address, %error, "a worker cannot receive datagrams");
            }
        }
    }

    fn for_each_udp_listener(&self, mut visit: impl FnMut(&Listener, &UdpHandle)) {
        for open in self.listeners.borrow().values().filter_map(|listener| listener.open.as_ref()) {
            if let Some(udp) = &open.udp {
                visit(&open.listener, udp);
            }
        }
    }

    fn add_listener(&self, handle: AcceptHandle) {
        let state = Rc::clone(&handle.listener.state);
        self.listeners.borrow_mut().insert(state.id, ListenerEntry { state, open: Some(handle) });
    }

    fn set_http3(&self, id: u64, sockets: Option<WorkerSockets>) {
        let mut listeners = self.listeners.borrow_mut();
        let Some(open) = listeners.get_mut(&id).and_then(|listener| listener.open.as_mut()) else { return };
        let started = sockets
            .map(|sockets| Http3Handle::start(Rc::clone(&self.server), open.listener.clone(), sockets));
        match started.transpose() {
            Ok(handle) => open.http3 = handle.inspect(|handle| self.http3_ports.add(handle)),
            Err(error) => {
                tracing::error!(address = %open.listener.node.address, %error, "a worker cannot serve HTTP/3");
            }
        }
    }

    fn duplicate_listening_sockets(&self) -> Vec<StdListener> {
        let listeners = self.listeners.borrow();
        let open = listeners.values().filter_map(|listener| listener.open.as_ref());
        // Skip a socket that cannot be duplicated, because the process that takes over the listeners can bind
        // a new socket.
        open.filter_map(|open| open.socket.as_ref()?.as_fd().try_clone_to_owned().ok())
            .map(StdListener::from)
            .collect()
    }

    fn drain(&self) {
        for listener in self.listeners.borrow_mut().values_mut() {
            listener.open = None;
        }
        self.server.worker.drain();
    }

    fn is_idle(&self) -> bool {
        self.listeners.borrow().values().all(|listener| listener.state.connection_counts().1 == 0)
    }

    /// Frees as much memory as is needed, in the order of [`Relief`].
    fn free_memory(&self) {
        let worker = &self.server.worker;
        self.memory.tick(worker.deadlines.last_tick_time());
        self.server.resize_caches();
        for _ in 0..MEMORY_EVICTIONS_PER_TICK_MAX {
            if !Relief::CloseIdle.is_needed() || !evict_for_memory(worker) {
                break;
            }
        }
        for _ in 0..self.memory.close_stalled_connections() {
            worker.metrics.count_rejection(CLOSED_FOR_MEMORY_REASON);
        }
    }

    /// Closes expired idle upstream connections, and removes closed listeners that have no connections left.
    fn sweep_connections_and_listeners(&self) {
        let now = Instant::now();
        let idle_time_max = if self.server.worker.is_short.take() {
            Duration::ZERO
        } else if Relief::Shrink.is_needed() {
            sweep_period()
        } else {
            Duration::MAX
        };
        self.server.worker.metrics.sweep(now);
        self.server.files.sweep(now);
        self.server.worker.close_idle_pipes();
        for upstream in self.server.view().upstreams.iter() {
            for pool in upstream.endpoints().iter().filter_map(|endpoint| endpoint.pool()) {
                pool.sweep(&upstream.plan.service.pool, now, idle_time_max);
            }
        }
        self.listeners
            .borrow_mut()
            .retain(|_, listener| listener.open.is_some() || listener.state.connection_counts().1 > 0);
    }

    fn traffic_totals(&self) -> Activity {
        let connections =
            self.listeners.borrow().values().map(|listener| listener.state.connection_counts().1).sum();
        let mut activity = Activity { connections, ..Activity::default() };
        let worker = &self.server.worker;
        worker.metrics.refused.add_to(&mut activity.refusals, Instant::now());
        worker.unrouted.add_to(&mut activity);
        for metrics in self.server.view().metrics.iter() {
            metrics.add_to(&mut activity);
        }
        activity
    }

    fn snapshot_metrics(&self) -> Traffic {
        // Load the current routing table before copying metrics, because loading a new table moves the
        // counters of removed routes to the retained metrics.
        let view = self.server.view();
        let mut traffic =
            Traffic { tasks: Handle::current().metrics().num_alive_tasks(), ..Traffic::default() };
        self.server.worker.metrics.copy_to(&mut traffic);
        self.server.worker.unrouted.copy_to(&mut traffic);
        for metrics in view.metrics.iter() {
            metrics.copy_to(&mut traffic);
        }
        // Number the endpoints in the order of the shared routing table, so that all workers report the same
        // endpoints when `ENDPOINT_METRIC_SERIES_MAX` limits the metric series.
        let mut first = 0;
        for upstream in view.upstreams.iter() {
            let name = &upstream.plan.name;
            upstream.metrics.copy_to(name, &mut traffic);
            let sum = traffic.upstream_connections.entry(Arc::clone(name)).or_default();
            for (index, endpoint) in (first..).zip(&*upstream.endpoints()) {
                let Some(own) = endpoint.request_totals() else { continue };
                sum.add(own.connections);
                if index < ENDPOINT_METRIC_SERIES_MAX {
                    let address = Arc::clone(&endpoint.address);
                    traffic.endpoints.insert((Arc::clone(name), address), own);
                }
            }
            first += upstream.plan.endpoints.len();
        }
        for listener in self.listeners.borrow().values() {
            let (total, active) = listener.state.connection_counts();
            let sum = traffic.connections.entry(Arc::clone(&listener.state.name.borrow())).or_default();
            sum.total += total;
            sum.active += active;
            sum.streams += listener.state.open_stream_count();
            sum.filled += listener.state.stream_limit_hits();
            sum.stream_bytes_in += listener.state.bytes_in.get();
            sum.stream_bytes_out += listener.state.bytes_out.get();
            let name = listener.state.name.borrow();
            for ((version, result), count) in listener.state.tls_handshake_counts() {
                *traffic.handshakes.entry((Arc::clone(&name), version, result)).or_default() += count;
            }
            for (reason, count) in listener.state.dropped_datagram_counts() {
                *traffic.dropped_datagrams.entry((Arc::clone(&name), reason)).or_default() += count;
            }
        }
        traffic
    }
}

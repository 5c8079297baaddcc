//! Opens and closes listening sockets when a routing table is published.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    sync::{Arc, atomic::Ordering},
};

use gogate_http::{net::dual_stack, takeover::Sockets};

use super::{
    OpenListener, Proxy, RoutingTable,
    downstream::{
        http3::steering::WorkerSockets, listener::BoundSockets, permit::NodeListener, thread::Command,
        udp::listener::BoundSocket,
    },
};

/// The settings of a listener that need a UDP port, as error messages name them.
const HTTP3_KEY: &str = "http3";
const UDP_KEY: &str = "protocol: udp";

/// A routing table could not be activated because a listener failed to open.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: cannot open {address}: {reason}")]
pub struct PublishError {
    /// The listener's name in the document.
    pub listener: String,
    /// The address that could not be opened.
    pub address: SocketAddr,
    /// The operating system's error, with a remedy if one is known.
    pub reason: String,
}

/// The ports of a table's new listeners, bound in advance so that no other process takes them before
/// activation.
#[derive(Debug, Default)]
pub struct Reserved {
    ports: HashMap<ListenerKey, BoundSockets>,
}

/// Identifies a listener across tables by its address and transport and, if the port is 0, also by its name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ListenerKey {
    address: SocketAddr,
    is_udp: bool,
    name: Option<String>,
}

/// The changes to the open listeners that a new table requires.
#[derive(Default)]
struct ListenerChanges {
    next: Vec<OpenListener>,
    renamed: Vec<(u64, Arc<str>)>,
    gone: Vec<u64>,
    /// The listeners to open, each with one socket per worker.
    new: Vec<(OpenListener, Vec<TcpListener>)>,
    new_udp: Vec<(OpenListener, Vec<BoundSocket>)>,
    /// The listeners that start to serve HTTP/3, with sockets for each worker, or that stop, with none.
    http3: Vec<(u64, Vec<WorkerSockets>)>,
}

impl Proxy {
    /// Sets the sockets inherited from another process, which new listeners reuse. Replaces any earlier set.
    pub fn take_over(&self, sockets: Sockets) {
        *self.taken_over.lock() = sockets;
    }

    /// Returns whether a takeover of another process's sockets is in progress.
    #[must_use]
    pub fn is_taking_over(&self) -> bool {
        !self.taken_over.lock().is_empty()
    }

    /// Returns duplicates of all listening sockets.
    pub async fn sockets(&self) -> Vec<TcpListener> {
        let mut sockets = Vec::new();
        self.query_responsive_workers(Command::Sockets, |own| sockets.extend(own)).await;
        sockets
    }

    /// Returns duplicates of the sockets of all `udp` listeners.
    #[doc(hidden)]
    pub async fn udp_sockets(&self) -> Vec<UdpSocket> {
        let mut sockets = Vec::new();
        self.query_responsive_workers(Command::UdpSockets, |own| sockets.extend(own)).await;
        sockets
    }

    /// Binds the ports that `table` needs and that are not yet open. Dropping the result releases them.
    pub async fn reserve(&self, table: &RoutingTable) -> Result<Reserved, PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        let mut reserved = Reserved::default();
        if self.is_draining() {
            return Ok(reserved);
        }
        let open: HashSet<ListenerKey> = self.lock_open_listeners().iter().map(OpenListener::key).collect();
        for (name, address) in self.listener_addresses(table) {
            let port = listener_key(table, name, address);
            let is_udp = port.is_udp;
            if !is_udp && !open.contains(&port) {
                reserved.ports.insert(port, self.bind(table, name, address)?);
            }
            // A UDP port is only checked, because a bound socket would already receive datagrams.
            if is_udp || table.routing.listeners[name].http3 {
                self.check_udp_port(table, name, address, if is_udp { UDP_KEY } else { HTTP3_KEY })?;
            }
        }
        Ok(reserved)
    }

    /// Activates a routing table. Binds all new listeners or none, swaps the table, and then closes the
    /// removed listeners. A renamed listener stays open.
    pub async fn publish(&self, table: RoutingTable) -> Result<(), PublishError> {
        self.publish_reserved(table, Reserved::default()).await
    }

    /// Like [`Proxy::publish`], but uses the ports from [`Proxy::reserve`].
    pub async fn publish_reserved(
        &self,
        mut table: RoutingTable,
        reserved: Reserved,
    ) -> Result<(), PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        if self.is_draining() {
            table.assign_listener_ids(
                self.lock_open_listeners().iter().map(|listener| (listener.id, &*listener.name)),
            );
            self.activate_table(table);
            return Ok(());
        }
        let mut plan = self.plan_listener_changes(&table, reserved)?;
        table.assign_listener_ids(plan.next.iter().map(|listener| (listener.id, &*listener.name)));
        for listener in &plan.next {
            for tls in table.listener(listener.id).into_iter().flat_map(|compiled| compiled.tls_configs()) {
                tls.enable_cluster_session_tickets(&listener.name, &self.ticket_keys);
            }
        }
        table.set_bound_ports(
            plan.next.iter().map(|listener| (Arc::clone(&listener.name), listener.node.address.port())),
        );
        self.activate_table(table);
        for (number, worker) in self.workers.iter().enumerate() {
            let commands = [
                Command::Rename(plan.renamed.clone()),
                Command::Open(take_worker_sockets(&mut plan.new)),
                Command::OpenUdp(take_worker_sockets(&mut plan.new_udp)),
                Command::Http3(plan.http3.iter_mut().map(|(id, sockets)| (*id, sockets.pop())).collect()),
                Command::Close(plan.gone.clone()),
            ];
            for command in commands {
                if worker.commands.send(command).await.is_err() {
                    tracing::error!(
                        worker = number,
                        "cannot update the listeners of a worker thread: it has exited"
                    );
                }
            }
        }
        *self.lock_open_listeners() = plan.next;
        self.wait_for_workers().await;
        Ok(())
    }

    /// Makes listeners on `0.0.0.0` accept IPv6 too, if the machine supports it. Call it before the first
    /// table is published.
    pub fn enable_dual_stack(&self) {
        self.dual_stack.store(true, Ordering::Relaxed);
    }

    /// Returns whether the listener binds to all interfaces instead of a configured loopback address.
    #[must_use]
    pub fn exposes(&self, listener: &str) -> bool {
        self.config.exposed.iter().any(|exposed| exposed == listener)
    }

    /// The addresses that listeners are really bound to, by name.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<String, SocketAddr> {
        self.lock_open_listeners()
            .iter()
            .map(|listener| (listener.name.to_string(), listener.node.address))
            .collect()
    }

    pub(super) fn lock_open_listeners(&self) -> parking_lot::MutexGuard<'_, Vec<OpenListener>> {
        self.open.lock()
    }

    /// Returns the name and address of each listener, after applying this node's overrides.
    pub(super) fn listener_addresses<'a>(
        &'a self,
        table: &'a RoutingTable,
    ) -> impl Iterator<Item = (&'a str, SocketAddr)> {
        table.routing.listeners.iter().map(|(name, listener)| {
            let mut address = listener.address;
            if let Some(bound) = self.config.bind.get(name) {
                address = *bound;
            } else if address.ip().is_loopback() && self.exposes(name) {
                address.set_ip(match address {
                    SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                    SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                });
            }
            if self.dual_stack.load(Ordering::Relaxed) {
                address = dual_stack::widen(address);
            }
            (name.as_str(), address)
        })
    }

    /// Returns whether `table` moves a listener between one interface and all interfaces of the port of `address`. The new sockets
    /// must then share the port with the old sockets, which are closed only after the activation.
    fn moves_within_port(&self, table: &RoutingTable, address: SocketAddr, is_udp: bool) -> bool {
        self.lock_open_listeners().iter().any(|old| {
            old.requested.port() == address.port()
                && (old.is_udp == is_udp || old.serves_http3)
                && (old.requested.ip().is_unspecified() || address.ip().is_unspecified())
                && self
                    .listener_addresses(table)
                    .all(|(name, own)| listener_key(table, name, own) != old.key())
        })
    }

    fn bind(
        &self,
        table: &RoutingTable,
        listener: &str,
        address: SocketAddr,
    ) -> Result<BoundSockets, PublishError> {
        let taken_over = self.taken_over.lock().at(address);
        let shares = self.config.shares_ports || self.moves_within_port(table, address, false);
        BoundSockets::new(address, self.workers.len(), taken_over, shares)
            .map_err(|error| PublishError::new(listener, address, &error))
    }

    /// Compares the table's listeners with the open ones by address, and opens what is missing.
    fn plan_listener_changes(
        &self,
        table: &RoutingTable,
        mut reserved: Reserved,
    ) -> Result<ListenerChanges, PublishError> {
        let open = self.lock_open_listeners().clone();
        let mut kept: HashMap<ListenerKey, OpenListener> =
            open.into_iter().map(|listener| (listener.key(), listener)).collect();
        let mut plan = ListenerChanges::default();
        for (name, address) in self.listener_addresses(table) {
            let name_shared: Arc<str> = name.into();
            let port = listener_key(table, name, address);
            if let Some(mut same) = kept.remove(&port) {
                if same.name != name_shared {
                    plan.renamed.push((same.id, Arc::clone(&name_shared)));
                    same.name = name_shared;
                }
                plan.next.push(same);
                continue;
            }
            if port.is_udp {
                self.check_udp_port(table, name, address, UDP_KEY)?;
                let inherited = self.taken_over.lock().udp_at(address);
                let bound =
                    self.udp_ports.lock().bind_datagram_sockets(address, self.workers.len(), inherited);
                let (bound, sockets) =
                    bound.map_err(|error| PublishError::for_udp(name, address, UDP_KEY, &error))?;
                let listener = self.new_open_listener(name_shared, &port, bound);
                plan.next.push(listener.clone());
                plan.new_udp.push((listener, sockets));
                continue;
            }
            let bound = match reserved.ports.remove(&port) {
                Some(bound) => bound,
                None => self.bind(table, name, address)?,
            };
            let listener = self.new_open_listener(name_shared, &port, bound.address);
            let sockets = bound.listen().map_err(|error| PublishError::new(name, address, &error))?;
            plan.next.push(listener.clone());
            plan.new.push((listener, sockets));
        }
        plan.gone = kept.values().map(|listener| listener.id).collect();
        self.plan_http3_changes(table, &mut plan)?;
        Ok(plan)
    }

    fn new_open_listener(&self, name: Arc<str>, key: &ListenerKey, bound: SocketAddr) -> OpenListener {
        OpenListener {
            id: self.next_listener.fetch_add(1, Ordering::Relaxed) as u64,
            name,
            requested: key.address,
            is_udp: key.is_udp,
            serves_http3: false,
            node: Arc::new(NodeListener::new(bound, self.workers.len())),
        }
    }

    fn plan_http3_changes(
        &self,
        table: &RoutingTable,
        plan: &mut ListenerChanges,
    ) -> Result<(), PublishError> {
        for OpenListener { id, name, serves_http3, node, .. } in &mut plan.next {
            let is_wanted = table.routing.listeners[&**name].http3;
            match (std::mem::replace(serves_http3, is_wanted), is_wanted) {
                (false, true) => {
                    self.check_udp_port(table, name, node.address, HTTP3_KEY)?;
                    let sockets = self.udp_ports.lock().bind(node.address, self.workers.len());
                    plan.http3.push((
                        *id,
                        sockets
                            .map_err(|error| PublishError::for_udp(name, node.address, HTTP3_KEY, &error))?,
                    ));
                }
                (true, false) => plan.http3.push((*id, Vec::new())),
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a UDP port is free, or is held by a process with which this process is meant to share it.
    fn check_udp_port(
        &self,
        table: &RoutingTable,
        listener: &str,
        address: SocketAddr,
        key: &str,
    ) -> Result<(), PublishError> {
        // A socket that probes an inherited port would receive some of its datagrams, and discard them.
        if !self.taken_over.lock().udp_at(address).is_empty() {
            return Ok(());
        }
        let is_shared =
            self.config.shares_ports || self.is_taking_over() || self.moves_within_port(table, address, true);
        self.udp_ports
            .lock()
            .check_available(address, is_shared)
            .map_err(|error| PublishError::for_udp(listener, address, key, &error))
    }
}

/// Returns the key of the listener `name` of `table`, which this node binds to `address`.
pub(super) fn listener_key(table: &RoutingTable, name: &str, address: SocketAddr) -> ListenerKey {
    ListenerKey::new(name, address, table.routing.listeners[name].is_udp())
}

/// Takes one worker's socket of each new listener.
fn take_worker_sockets<S>(new: &mut [(OpenListener, Vec<S>)]) -> Vec<(u64, Arc<str>, Arc<NodeListener>, S)> {
    let take = |(listener, sockets): &mut (OpenListener, Vec<S>)| {
        Some((listener.id, Arc::clone(&listener.name), Arc::clone(&listener.node), sockets.pop()?))
    };
    new.iter_mut().filter_map(take).collect()
}

impl ListenerKey {
    fn new(name: &str, address: SocketAddr, is_udp: bool) -> Self {
        Self { address, is_udp, name: (address.port() == 0).then(|| name.to_owned()) }
    }
}

impl OpenListener {
    pub(super) fn key(&self) -> ListenerKey {
        ListenerKey::new(&self.name, self.requested, self.is_udp)
    }
}

impl PublishError {
    fn for_udp(listener: &str, address: SocketAddr, key: &str, error: &io::Error) -> Self {
        Self {
            listener: listener.to_owned(),
            address,
            reason: format!("UDP, for `{key}`: {}", describe_bind_error(error)),
        }
    }

    fn new(listener: &str, address: SocketAddr, error: &io::Error) -> Self {
        Self { listener: listener.to_owned(), address, reason: describe_bind_error(error) }
    }
}

fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "the port is in use; stop what listens there or choose another port; several nodes on one machine need one each: `bind` in their node files".to_owned()
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have that address; use one of its own or 0.0.0.0".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "not permitted; choose a port above 1023 or grant CAP_NET_BIND_SERVICE".to_owned()
        }
        _ => error.to_string(),
    }
}

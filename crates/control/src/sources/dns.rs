//! Resolves the host names of endpoints in the background, so that requests never wait for DNS.
//!
//! The publisher passes the names of the active and staged routing tables to [`Discovery`]. [`Lookups`]
//! resolves each name every few seconds, and after a failed request, and publishes the results as [`Names`].
//!
//! The last known addresses stay in use while DNS fails, and for 30 s after DNS reports that a name does not
//! exist. Concurrent lookups and addresses per name are limited, because any client that may register an
//! instance can choose the name server that responds.

mod addresses;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use gogate_backoff::Backoff;
use gogate_config::{document::DnsName, node::NodeConfig};
use gogate_proxy::{Names, ResolvedAddress};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior, sleep_until, timeout, timeout_at},
};
use tracing::{debug, info, warn};

use self::addresses::Addresses;
use super::source::{Sink, Source, Task};
use crate::resolver::{LookupError, Records, Resolver, SYSTEM_CONFIG_FILES, SrvRecord};

/// How long activation of a document waits for the first lookup of its new names.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between lookups of a name, used after a failure and for very short TTLs.
const LOOKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Interval between DNS lookups of a name, even if its TTL is longer, because a recreated container changes
/// its address long before the TTL expires.
const LOOKUP_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum backoff between lookups of a failing name, reached only if very many names fail.
const LOOKUP_BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// How long DNS must report a name as nonexistent before its addresses are dropped. A server that has just
/// started may report that for any name.
const NXDOMAIN_GRACE: Duration = Duration::from_secs(30);

/// How long DNS results stay cached for a configuration that has been prepared but not activated.
const PENDING_CONFIG_CACHE_RETENTION: Duration = Duration::from_secs(120);

/// Timeout of a whole lookup, including the targets of SRV records.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of concurrent lookups.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// Maximum number of concurrent lookups for the targets of one SRV name.
const CONCURRENT_SRV_LOOKUPS_MAX: usize = 8;

/// Maximum number of addresses per name.
const ADDRESSES_PER_NAME_MAX: usize = 1000;

/// The services that use each DNS name.
type ServicesByName = BTreeMap<DnsName, BTreeSet<String>>;

/// A handle for reading resolved addresses and choosing the names to resolve.
#[derive(Debug, Clone)]
pub struct Discovery {
    commands: mpsc::Sender<LookupCommand>,
    names: watch::Receiver<Arc<Names>>,
    errors: Arc<Mutex<BTreeMap<String, u64>>>,
}

#[derive(Debug)]
enum LookupCommand {
    /// Replaces the tracked names with those of the active routing table.
    Follow(ServicesByName),
    /// Requests to these addresses have failed.
    Failed(BTreeSet<SocketAddr>),
    /// Resolves the host names of a configuration that awaits activation. The sender is dropped once each
    /// name has been looked up.
    Prepare(BTreeSet<DnsName>, oneshot::Sender<()>),
}

/// The task that resolves names and caches their addresses.
pub struct Lookups {
    servers: Vec<SocketAddr>,
    commands: mpsc::Receiver<LookupCommand>,
    names: watch::Sender<Arc<Names>>,
    errors: Arc<Mutex<BTreeMap<String, u64>>>,
    resolver: Arc<Resolver>,
    /// The modification times of [`SYSTEM_CONFIG_FILES`] when the resolver was created.
    files: [Option<SystemTime>; 2],
    cached: BTreeMap<DnsName, CachedLookup>,
    /// The schedule of upcoming lookups. An entry whose time differs from [`CachedLookup::due`] is stale and is
    /// skipped.
    due: BTreeSet<(Instant, DnsName)>,
    running: FuturesUnordered<BoxFuture<'static, (DnsName, Result<Response, LookupError>)>>,
    waiting: Vec<(BTreeSet<DnsName>, oneshot::Sender<()>)>,
    started: Instant,
    /// The number of names whose lookups are failing, updated every second.
    failing: u32,
}

/// The addresses and lookup schedule of one name.
struct CachedLookup {
    services: BTreeSet<String>,
    /// The name stays cached until this time even if no service uses it.
    staged_until: Instant,
    /// The time of the next lookup, or `None` while a lookup is in flight.
    due: Option<Instant>,
    addresses: Addresses,
    /// The addresses of this name that were last made available to the proxy.
    found: Option<Arc<[ResolvedAddress]>>,
    was_looked_up: bool,
    /// The number of consecutive lookups that failed completely or for some SRV targets.
    failures: u32,
    gone_since: Option<Instant>,
}

struct Response {
    found: Vec<ResolvedAddress>,
    /// SRV targets (`host:port`) whose lookup failed, and which keep their previous addresses.
    unknown: Vec<Arc<str>>,
    ttl: Duration,
}

/// Creates the handle and its lookup task. If `servers` is not empty, it replaces the system's name servers.
#[must_use]
pub fn channel(servers: Vec<SocketAddr>) -> (Discovery, Lookups) {
    let (commands, receiver) = mpsc::channel(1);
    let (found, names) = watch::channel(Arc::new(Names::new(!servers.is_empty())));
    let errors = Arc::<Mutex<_>>::default();
    let lookups = Lookups {
        resolver: Arc::new(Resolver::new(&servers)),
        files: resolver_file_mtimes(),
        servers,
        commands: receiver,
        names: found,
        errors: Arc::clone(&errors),
        cached: BTreeMap::new(),
        due: BTreeSet::new(),
        running: FuturesUnordered::new(),
        waiting: Vec::new(),
        started: Instant::now(),
        failing: 0,
    };
    (Discovery { commands, names, errors }, lookups)
}

impl Discovery {
    /// Returns the current addresses of all names.
    #[must_use]
    pub fn names(&self) -> Arc<Names> {
        self.names.borrow().clone()
    }

    /// Returns a channel that is notified when the addresses of a name change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<Names>> {
        self.names.clone()
    }

    /// Replaces the tracked names with those of the active routing table.
    pub async fn follow(&self, wanted: ServicesByName) {
        // Sending fails only when the node shuts down.
        let _ = self.commands.send(LookupCommand::Follow(wanted)).await;
    }

    /// Reports addresses to which requests have failed, so that their names are resolved again.
    pub async fn note_failed(&self, addresses: BTreeSet<SocketAddr>) {
        // Sending fails only when the node shuts down.
        let _ = self.commands.send(LookupCommand::Failed(addresses)).await;
    }

    /// Resolves the host names of a configuration that awaits activation, waiting up to a second for the
    /// results.
    pub async fn prepare(&self, wanted: ServicesByName) {
        let (sender, done) = oneshot::channel();
        if self.commands.send(LookupCommand::Prepare(wanted.into_keys().collect(), sender)).await.is_ok() {
            // After a timeout, continue with the addresses that have been resolved so far.
            let _ = timeout(FIRST_LOOKUP_TIMEOUT, done).await;
        }
    }

    /// Returns the number of failed lookups for each service.
    #[must_use]
    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }
}

impl Source for Lookups {
    /// Returns the DNS lookup task. Its results stay on this node and are not replicated, because DNS may
    /// give each node different addresses.
    fn tasks(self, _: &NodeConfig, _: &Sink) -> Vec<Task> {
        vec![("discovery", self.run().boxed())]
    }
}

impl Lookups {
    /// Resolves names until all [`Discovery`] handles are dropped.
    pub async fn run(mut self) {
        let mut maintenance = tokio::time::interval(LOOKUP_INTERVAL_MIN);
        maintenance.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next =
                self.due.first().map(|(due, _)| *due).filter(|_| self.running.len() < CONCURRENT_LOOKUPS_MAX);
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => return,
                },
                Some((name, result)) = self.running.next() => self.record_lookup_result(name, result),
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => self.start_next_lookup(),
                _ = maintenance.tick(), if !self.cached.is_empty() => {
                    self.reload_resolver_if_changed();
                    self.evict_unused();
                    let failing = self.cached.values().filter(|cached| cached.failures > 0).count();
                    self.failing = u32::try_from(failing).unwrap_or(u32::MAX);
                }
            }
        }
    }

    fn handle_command(&mut self, command: LookupCommand) {
        match command {
            LookupCommand::Follow(wanted) => {
                let now = Instant::now();
                for (name, cached) in &mut self.cached {
                    // Expire the cache entry as soon as the last service stops using this host name, because
                    // an instance that reuses the name later may have another address.
                    if !cached.services.is_empty() && !wanted.contains_key(name) {
                        cached.staged_until = now;
                    }
                    cached.services.clear();
                }
                let services: BTreeSet<_> = wanted.values().flatten().collect();
                self.errors.lock().retain(|service, _| services.contains(service));
                for (name, services) in wanted {
                    self.get_or_insert_cache_entry(name, Instant::now()).services = services;
                }
                self.evict_unused();
            }
            LookupCommand::Failed(addresses) => {
                self.drop_stale_addresses(&addresses);
                self.refresh_now(|cached| {
                    cached
                        .found
                        .iter()
                        .flat_map(|found| found.iter())
                        .any(|found| addresses.contains(&found.address))
                });
            }
            LookupCommand::Prepare(names, done) => {
                for name in &names {
                    // Use a due time in the past to put this lookup first in the queue, because the
                    // activation of a configuration is waiting for it.
                    self.get_or_insert_cache_entry(name.clone(), self.started).staged_until =
                        Instant::now() + PENDING_CONFIG_CACHE_RETENTION;
                }
                self.waiting.push((names, done));
            }
        }
        self.notify_waiters();
    }

    /// Returns the cache entry of a name. A new entry gets its first lookup at `due`.
    fn get_or_insert_cache_entry(&mut self, name: DnsName, due: Instant) -> &mut CachedLookup {
        self.cached.entry(name.clone()).or_insert_with(|| {
            self.due.insert((due, name));
            CachedLookup::new(due)
        })
    }

    /// Evicts the host names that neither the active configuration nor one that awaits activation uses.
    fn evict_unused(&mut self) {
        let now = Instant::now();
        let is_wanted = |cached: &CachedLookup| !cached.services.is_empty() || cached.staged_until > now;
        let left: Vec<_> = self
            .cached
            .iter()
            .filter(|(_, cached)| !is_wanted(cached))
            .map(|(name, _)| name.clone())
            .collect();
        if left.is_empty() {
            return;
        }
        self.cached.retain(|_, cached| is_wanted(cached));
        self.names.send_modify(|names| {
            let names = Arc::make_mut(names);
            left.into_iter().for_each(|name| names.set(name, None));
        });
    }

    fn start_next_lookup(&mut self) {
        let Some((due, name)) = self.due.pop_first() else { return };
        let Some(cached) = self.cached.get_mut(&name).filter(|cached| cached.due == Some(due)) else {
            return;
        };
        cached.due = None;
        let resolver = Arc::clone(&self.resolver);
        self.running.push(Box::pin(async move {
            let result = look_up(&resolver, &name, Instant::now() + LOOKUP_TIMEOUT);
            // DNS responses are untrusted, so a panic while parsing one must not stop the node.
            let result = AssertUnwindSafe(result).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(LookupError::new("the response cannot be read")));
            (name, result)
        }));
    }

    fn record_lookup_result(&mut self, name: DnsName, result: Result<Response, LookupError>) {
        let now = Instant::now();
        let Some(cached) = self.cached.get_mut(&name) else { return };
        cached.was_looked_up = true;
        let (found, ttl, failure) = match result {
            Ok(mut response) => {
                cached.gone_since = None;
                let last = cached.found.iter().flat_map(|found| found.iter());
                let unknown = last.filter(|found| response.unknown.contains(&found.host));
                response.found.extend(unknown.cloned());
                // Sort the addresses, so that all nodes have the same list whatever order DNS returned.
                response.found.sort_unstable();
                response.found.dedup_by_key(|found| found.address);
                response.found.truncate(ADDRESSES_PER_NAME_MAX);
                let failure = response.unknown.first().map(|host| format!("no response for its host {host}"));
                cached.addresses.record_response(response.found, response.ttl, now);
                (cached.addresses.usable_addresses(ADDRESSES_PER_NAME_MAX), response.ttl, failure)
            }
            Err(failure) if failure.is_gone => {
                let gone_since = *cached.gone_since.get_or_insert(now);
                cached.addresses.record_nxdomain(gone_since + NXDOMAIN_GRACE, now);
                (
                    cached.addresses.usable_addresses(ADDRESSES_PER_NAME_MAX),
                    LOOKUP_BACKOFF_MAX,
                    Some(failure.reason),
                )
            }
            Err(failure) => (
                cached.addresses.usable_addresses(ADDRESSES_PER_NAME_MAX),
                LOOKUP_BACKOFF_MAX,
                Some(failure.reason),
            ),
        };
        let wait = if let Some(reason) = failure {
            let mut errors = self.errors.lock();
            for service in &cached.services {
                *errors.entry(service.clone()).or_default() += 1;
            }
            drop(errors);
            if cached.failures == 0 {
                warn!(%name, reason, "DNS resolution of a backend failed; cannot look up the name of an endpoint: its last addresses stay in use");
            }
            // Lengthen the retry delay with the number of failing names, so that their lookups use at most
            // half of `CONCURRENT_LOOKUPS_MAX`.
            let pause_max = LOOKUP_TIMEOUT * self.failing / (CONCURRENT_LOOKUPS_MAX as u32 / 2);
            let pause = Backoff::new(LOOKUP_INTERVAL_MIN, pause_max).delay(cached.failures);
            cached.failures = cached.failures.saturating_add(1);
            pause.clamp(LOOKUP_INTERVAL_MIN, ttl.max(LOOKUP_INTERVAL_MIN))
        } else {
            if std::mem::take(&mut cached.failures) > 0 {
                info!(%name, "DNS lookup of an endpoint succeeds again");
            }
            ttl.clamp(LOOKUP_INTERVAL_MIN, LOOKUP_INTERVAL_DEFAULT)
        };
        if cached.found != found {
            debug!(%name, ?found, "the addresses of a service changed");
            cached.found.clone_from(&found);
            self.names.send_modify(|names| Arc::make_mut(names).set(name.clone(), found));
        }
        cached.due = Some(now + wait);
        self.due.insert((now + wait, name));
        self.notify_waiters();
    }

    fn notify_waiters(&mut self) {
        let cached = &self.cached;
        let is_done = |name: &DnsName| cached.get(name).is_none_or(|cached| cached.was_looked_up);
        self.waiting.retain(|(names, done)| !done.is_closed() && !names.iter().all(is_done));
    }

    /// Recreates the resolver and resolves all names again if resolv.conf or the hosts file has changed.
    fn reload_resolver_if_changed(&mut self) {
        let files = resolver_file_mtimes();
        if files == self.files {
            return;
        }
        self.files = files;
        self.replace_resolver(Resolver::new(&self.servers));
    }

    fn replace_resolver(&mut self, resolver: Resolver) {
        for (name, cached) in &mut self.cached {
            let DnsName::Host(address) = name else { continue };
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            // The addresses of a name that has left the hosts file must not outlast a failed lookup, as those from DNS do.
            if self.resolver.hosts_file_entries(host).is_some() && resolver.hosts_file_entries(host).is_none()
            {
                cached.addresses = Addresses::default();
            }
        }
        self.resolver = Arc::new(resolver);
        self.refresh_now(|_| true);
    }

    /// Schedules an immediate lookup of the matching names, unless one is in flight.
    fn refresh_now(&mut self, is_wanted: impl Fn(&CachedLookup) -> bool) {
        let now = Instant::now();
        for (name, cached) in self.cached.iter_mut().filter(|(_, cached)| is_wanted(cached)) {
            if let Some(due) = cached.due.filter(|due| *due > now) {
                self.due.remove(&(due, name.clone()));
                self.due.insert((now, name.clone()));
                cached.due = Some(now);
            }
        }
    }

    /// Drops stale addresses before their DNS TTL expires, because container engines reuse the address of a
    /// stopped container. A host name loses an address in these cases:
    ///
    /// - DNS no longer returns the address for this name, but does for another name.
    /// - DNS no longer returns the address, and it is in `failed`, the addresses to which requests have
    ///   failed. This does not apply after NXDOMAIN, because the DNS server may have lost all its names.
    /// - Lookups of this name are failing, and another name has acquired the address since the last
    ///   successful lookup.
    fn drop_stale_addresses(&mut self, failed: &BTreeSet<SocketAddr>) {
        if !self
            .cached
            .values()
            .any(|cached| cached.addresses.has_addresses_missing_from_last_response() || cached.failures > 0)
        {
            return;
        }
        // The latest time at which a name acquired each IP address.
        let mut used = BTreeMap::new();
        for (found, since) in self.cached.values().flat_map(|cached| cached.addresses.last_response()) {
            let newest = used.entry(found.address.ip()).or_insert(*since);
            *newest = (*newest).max(*since);
        }
        for (name, cached) in &mut self.cached {
            let has_name = cached.gone_since.is_none();
            let is_over = |found: &ResolvedAddress| {
                used.contains_key(&found.address.ip()) || (has_name && failed.contains(&found.address))
            };
            let has_lost = cached.failures > 0
                && cached.addresses.drop_reassigned_addresses(|found| used.get(&found.address.ip()).copied());
            if cached.addresses.drop_missing(is_over) || has_lost {
                cached.found = cached.addresses.usable_addresses(ADDRESSES_PER_NAME_MAX);
                let found = cached.found.clone();
                self.names.send_modify(|names| Arc::make_mut(names).set(name.clone(), found));
            }
        }
    }
}

impl CachedLookup {
    fn new(now: Instant) -> Self {
        Self {
            services: BTreeSet::new(),
            staged_until: now,
            due: Some(now),
            addresses: Addresses::default(),
            found: None,
            was_looked_up: false,
            failures: 0,
            gone_since: None,
        }
    }
}

fn resolver_file_mtimes() -> [Option<SystemTime>; 2] {
    SYSTEM_CONFIG_FILES.map(|file| std::fs::metadata(file).and_then(|file| file.modified()).ok())
}

async fn look_up(resolver: &Resolver, name: &DnsName, deadline: Instant) -> Result<Response, LookupError> {
    match name {
        DnsName::Host(address) => {
            let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
            with_deadline(deadline, resolve_host_addresses(resolver, host, port.parse().unwrap_or(0), 1, 0))
                .await
        }
        DnsName::Srv(name) => {
            let Records { mut records, ttl } = with_deadline(deadline, resolver.lookup_srv(name)).await?;
            records.truncate(ADDRESSES_PER_NAME_MAX);
            let lookups = records.into_iter().map(|SrvRecord { host, port, weight, priority }| async move {
                // Time out each target separately, so that one unresponsive server does not fail the other
                // targets.
                let found = resolve_host_addresses(resolver, &host, port, u32::from(weight).max(1), priority);
                let found = with_deadline(deadline, found).await;
                (host_and_port(&host, port), found)
            });
            let mut lookups = stream::iter(lookups).buffer_unordered(CONCURRENT_SRV_LOOKUPS_MAX);
            let mut all = Response { found: Vec::new(), unknown: Vec::new(), ttl };
            let mut failure = LookupError::not_found();
            while let Some((host, response)) = lookups.next().await {
                match response {
                    Ok(response) => {
                        all.found.extend(response.found);
                        all.ttl = all.ttl.min(response.ttl);
                    }
                    // Skip a target that does not exist, and use the remaining targets.
                    Err(error) if error.is_gone => {}
                    Err(error) => {
                        all.unknown.push(host);
                        failure = error;
                    }
                }
            }
            if all.found.is_empty() { Err(failure) } else { Ok(all) }
        }
    }
}

async fn with_deadline<T>(
    deadline: Instant,
    lookup: impl Future<Output = Result<T, LookupError>>,
) -> Result<T, LookupError> {
    timeout_at(deadline, lookup).await.unwrap_or_else(|_| Err(LookupError::new("no response in time")))
}

async fn resolve_host_addresses(
    resolver: &Resolver,
    host: &str,
    port: u16,
    weight: u32,
    priority: u16,
) -> Result<Response, LookupError> {
    let Records { records, ttl } = resolver.addresses(host).await?;
    let host = host_and_port(host, port);
    let found = |ip| ResolvedAddress {
        address: SocketAddr::new(ip, port),
        host: Arc::clone(&host),
        weight,
        priority,
    };
    Ok(Response { found: records.into_iter().map(found).collect(), unknown: Vec::new(), ttl })
}

/// Formats a host and port as [`ResolvedAddress::host`] stores them.
fn host_and_port(host: &str, port: u16) -> Arc<str> {
    format!("{}:{port}", host.trim_end_matches('.')).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dns_name(host: &str) -> DnsName {
        DnsName::Host(format!("{host}:80"))
    }

    fn track_hosts(lookups: &mut Lookups, hosts: &[&str]) {
        let wanted = hosts.iter().map(|host| (dns_name(host), BTreeSet::from([(*host).to_owned()])));
        lookups.handle_command(LookupCommand::Follow(wanted.collect()));
    }

    /// Completes a lookup of `host` with the address `10.0.0.{last}`, or with a failure if `last` is `None`.
    fn complete_lookup(lookups: &mut Lookups, host: &str, last: Option<u8>) {
        let found = |last| ResolvedAddress {
            address: ([10, 0, 0, last], 80).into(),
            host: host.into(),
            weight: 1,
            priority: 0,
        };
        let ttl = Duration::from_secs(600);
        let response = last.map(|last| Response { found: vec![found(last)], unknown: Vec::new(), ttl });
        lookups.record_lookup_result(dns_name(host), response.ok_or(LookupError::new("no response")));
    }

    fn resolved_last_octet(discovery: &Discovery, host: &str) -> Option<u8> {
        match discovery.names().get(&dns_name(host))?[0].address.ip() {
            std::net::IpAddr::V4(ip) => Some(ip.octets()[3]),
            std::net::IpAddr::V6(_) => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_name_is_evicted_even_if_it_was_recently_staged() {
        let (discovery, mut lookups) = channel(Vec::new());
        lookups.handle_command(LookupCommand::Prepare([dns_name("shop")].into(), oneshot::channel().0));
        complete_lookup(&mut lookups, "shop", Some(1));
        track_hosts(&mut lookups, &["shop"]);
        assert_eq!(resolved_last_octet(&discovery, "shop"), Some(1));
        track_hosts(&mut lookups, &[]);
        track_hosts(&mut lookups, &["shop"]);
        assert_eq!(resolved_last_octet(&discovery, "shop"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_leaves_the_hosts_file_is_dropped_at_once() {
        let (discovery, mut lookups) = channel(Vec::new());
        track_hosts(&mut lookups, &["shop"]);
        // The resolver has no name server, so the lookup of a name that the file lacks fails.
        for (hosts, expected) in [("10.0.0.1 shop", Some(1)), ("10.0.0.2 shop", Some(2)), ("", None)] {
            lookups.replace_resolver(Resolver::parse("", hosts));
            let result = look_up(&lookups.resolver, &dns_name("shop"), Instant::now() + LOOKUP_TIMEOUT).await;
            lookups.record_lookup_result(dns_name("shop"), result);
            assert_eq!(resolved_last_octet(&discovery, "shop"), expected, "{hosts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_nonexistent_name_expires_despite_intermittent_lookup_failures() {
        let (discovery, mut lookups) = channel(Vec::new());
        track_hosts(&mut lookups, &["shop"]);
        for round in 0..2 {
            complete_lookup(&mut lookups, "shop", Some(1));
            for second in 0..=NXDOMAIN_GRACE.as_secs() {
                assert_eq!(
                    resolved_last_octet(&discovery, "shop"),
                    Some(1),
                    "round {round}, second {second}"
                );
                match second % 4 {
                    1 => complete_lookup(&mut lookups, "shop", None),
                    _ => lookups.record_lookup_result(dns_name("shop"), Err(LookupError::not_found())),
                }
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(resolved_last_octet(&discovery, "shop"), None);
        }
        // The error count of a removed service is dropped, even if another service uses the same name.
        lookups
            .handle_command(LookupCommand::Follow([(dns_name("shop"), ["other".to_owned()].into())].into()));
        assert_eq!(discovery.errors(), BTreeMap::new());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_name_loses_an_address_that_another_name_acquires() {
        let (discovery, mut lookups) = channel(Vec::new());
        track_hosts(&mut lookups, &["shop", "blog", "both"]);
        for (host, last) in [("shop", 1), ("blog", 2), ("both", 1)] {
            complete_lookup(&mut lookups, host, Some(last));
        }
        let seen = |lookups: &mut Lookups| {
            lookups.handle_command(LookupCommand::Failed(BTreeSet::new()));
            ["shop", "blog", "both"].map(|host| resolved_last_octet(&discovery, host))
        };
        tokio::time::advance(Duration::from_secs(5)).await;
        complete_lookup(&mut lookups, "shop", None);
        assert_eq!(seen(&mut lookups), [Some(1), Some(2), Some(1)], "names may share an address");
        complete_lookup(&mut lookups, "blog", Some(1));
        // `blog` now has the address of `shop`, so `shop` loses it.
        assert_eq!(seen(&mut lookups), [None, Some(1), Some(1)]);
    }
}

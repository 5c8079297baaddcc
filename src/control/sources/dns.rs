//! Asks DNS where endpoints are, so that no request has to.
//!
//! Job: [`Discovery`] is told which names the routing table has, and a staged document will have; [`Lookups`] asks for each
//! every few seconds, and after a request to it failed, and puts what it learns into [`Names`]. Invariants: what was found last
//! stays through every failure of DNS; a name that DNS itself says is gone keeps its addresses for [`GONE_AFTER`]; at most [`LOOKUPS_MAX`] are under way, and
//! a name has at most [`FOUND_MAX`] addresses: whoever may register an instance chooses whose server is asked.
//! Neighbours: `dns` looks up, `publish` makes endpoints of the names, `activation` waits for those that are new with a document.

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
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior, sleep_until, timeout, timeout_at},
};
use tracing::{debug, info, warn};

use self::addresses::Addresses;
use super::source::{Sink, Source, Task};
use crate::{
    config::{document::DnsName, node::NodeConfig},
    control::dns::{FILES, LookupError, Records, Resolver, Server},
    proxy::{Found, Names},
};

/// How long a document waits for the first response to a name that is new with it.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// Between two lookups of a name: after a failure, and where the TTL is shorter.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// The same, where the TTL is longer: containers are made anew at other addresses long before it ends.
const PERIOD_USUAL: Duration = Duration::from_secs(5);

/// The same, where very many names fail.
const PERIOD_MAX: Duration = Duration::from_secs(3600);

/// How long DNS must say that a name does not exist. A server that has just started may say so of any.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// How long the names of a staged document are kept that does not run yet.
const STAGED_FOR: Duration = Duration::from_secs(120);

/// For all that a lookup takes.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Lookups under way.
const LOOKUPS_MAX: usize = 64;

/// Hosts of one SRV name that are looked up at once.
const TARGETS_AT_ONCE: usize = 8;

/// Addresses of a name.
const FOUND_MAX: usize = 1000;

/// Which services want a name.
type Wanted = BTreeMap<DnsName, BTreeSet<String>>;

/// What is known of names, and how to ask for more.
#[derive(Debug, Clone)]
pub struct Discovery {
    orders: mpsc::Sender<Order>,
    names: watch::Receiver<Arc<Names>>,
    errors: Arc<Mutex<BTreeMap<String, u64>>>,
}

#[derive(Debug)]
enum Order {
    /// These are the names of the table in force, and no others.
    Follow(Wanted),
    /// Requests to these addresses have failed.
    Failed(BTreeSet<SocketAddr>),
    /// These may be soon; the sender is dropped when each was looked up once.
    Prepare(BTreeSet<DnsName>, oneshot::Sender<()>),
}

/// Looks names up.
pub struct Lookups {
    servers: Vec<SocketAddr>,
    orders: mpsc::Receiver<Order>,
    names: watch::Sender<Arc<Names>>,
    errors: Arc<Mutex<BTreeMap<String, u64>>>,
    resolver: Arc<Resolver>,
    /// When [`FILES`] were written that the resolver was made of.
    files: [Option<SystemTime>; 2],
    known: BTreeMap<DnsName, Known>,
    /// Those that are not being looked up, by [`Known::due`]; one that does not agree with it is of no account.
    due: BTreeSet<(Instant, DnsName)>,
    running: FuturesUnordered<BoxFuture<'static, (DnsName, Result<Response, LookupError>)>>,
    waiting: Vec<(BTreeSet<DnsName>, oneshot::Sender<()>)>,
    started: Instant,
    /// How many names could not be looked up, a second ago.
    failing: u32,
}

/// What is known of a name.
struct Known {
    services: BTreeSet<String>,
    /// It stays so long without any.
    staged_until: Instant,
    /// When it is looked up next; none: it is being looked up.
    due: Option<Instant>,
    addresses: Addresses,
    /// Those of them that are in use.
    found: Option<Arc<[Found]>>,
    was_looked_up: bool,
    /// How many lookups in a row failed, or left hosts unknown.
    failures: u32,
    gone_since: Option<Instant>,
}

struct Response {
    found: Vec<Found>,
    /// Hosts of an SRV record, as [`Found::host`], that could not be looked up: they stay where they were.
    unknown: Vec<Arc<str>>,
    ttl: Duration,
}

/// Both ends; `servers`: who is asked instead of those of the system.
#[must_use]
pub fn channel(servers: Vec<SocketAddr>) -> (Discovery, Lookups) {
    // Whoever orders waits for room.
    let (orders, ordered) = mpsc::channel(1);
    let (found, names) = watch::channel(Arc::new(Names::new(!servers.is_empty())));
    let errors = Arc::<Mutex<_>>::default();
    let lookups = Lookups {
        resolver: Arc::new(Resolver::new(&servers)),
        files: files(),
        servers,
        orders: ordered,
        names: found,
        errors: Arc::clone(&errors),
        known: BTreeMap::new(),
        due: BTreeSet::new(),
        running: FuturesUnordered::new(),
        waiting: Vec::new(),
        started: Instant::now(),
        failing: 0,
    };
    (Discovery { orders, names, errors }, lookups)
}

// === impl Discovery ===

impl Discovery {
    /// What is known now.
    #[must_use]
    pub fn names(&self) -> Arc<Names> {
        self.names.borrow().clone()
    }

    /// Tells of every change of the names.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<Names>> {
        self.names.clone()
    }

    /// Has the names of the table in force looked up from now on, and no others.
    pub async fn follow(&self, wanted: Wanted) {
        // An error says that the node ends.
        let _ = self.orders.send(Order::Follow(wanted)).await;
    }

    /// Has the names looked up again that lead to these addresses, to which requests have failed.
    pub async fn note_failed(&self, addresses: BTreeSet<SocketAddr>) {
        // An error says that the node ends.
        let _ = self.orders.send(Order::Failed(addresses)).await;
    }

    /// Has the names looked up that a document will want, and waits for that if DNS responds soon.
    pub async fn prepare(&self, wanted: Wanted) {
        let (sender, done) = oneshot::channel();
        if self.orders.send(Order::Prepare(wanted.into_keys().collect(), sender)).await.is_ok() {
            // Either way: what is known by then.
            let _ = timeout(FIRST_WAIT, done).await;
        }
    }

    /// Lookups that failed, by the services that wanted them.
    #[must_use]
    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }
}

// === impl Lookups ===

impl Source for Lookups {
    /// DNS may give each node different addresses, so they go to this node's publisher and are not replicated.
    fn tasks(self, _: &NodeConfig, _: &Sink) -> Vec<Task> {
        vec![("discovery", self.run().boxed())]
    }
}

impl Lookups {
    /// Looks names up until nobody wants to know any more.
    pub async fn run(mut self) {
        let mut look = tokio::time::interval(PERIOD_MIN);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next = self.due.first().map(|(due, _)| *due).filter(|_| self.running.len() < LOOKUPS_MAX);
            tokio::select! {
                order = self.orders.recv() => match order {
                    Some(order) => self.take(order),
                    None => return,
                },
                Some((name, result)) = self.running.next() => self.finish(name, result),
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => self.begin(),
                _ = look.tick(), if !self.known.is_empty() => {
                    self.look_at_files();
                    self.forget();
                    let failing = self.known.values().filter(|known| known.failures > 0).count();
                    self.failing = u32::try_from(failing).unwrap_or(u32::MAX);
                }
            }
        }
    }

    fn take(&mut self, order: Order) {
        match order {
            Order::Follow(wanted) => {
                let now = Instant::now();
                for (name, known) in &mut self.known {
                    // Whoever is registered with it next may be elsewhere, whatever was staged.
                    if !known.services.is_empty() && !wanted.contains_key(name) {
                        known.staged_until = now;
                    }
                    known.services.clear();
                }
                let services: BTreeSet<_> = wanted.values().flatten().collect();
                self.errors.lock().retain(|service, _| services.contains(service));
                for (name, services) in wanted {
                    self.known(name, Instant::now()).services = services;
                }
                self.forget();
            }
            Order::Failed(addresses) => {
                self.drop_missing(&addresses);
                self.look_again(|known| {
                    known
                        .found
                        .iter()
                        .flat_map(|found| found.iter())
                        .any(|found| addresses.contains(&found.address))
                });
            }
            Order::Prepare(names, done) => {
                for name in &names {
                    // Before all that waits: a document waits for them.
                    self.known(name.clone(), self.started).staged_until = Instant::now() + STAGED_FOR;
                }
                self.waiting.push((names, done));
            }
        }
        self.tell_waiting();
    }

    /// What is known of a name, which is looked up from `due` on.
    fn known(&mut self, name: DnsName, due: Instant) -> &mut Known {
        self.known.entry(name.clone()).or_insert_with(|| {
            self.due.insert((due, name));
            Known::new(due)
        })
    }

    /// Drops what nobody wants any more.
    fn forget(&mut self) {
        let now = Instant::now();
        let is_wanted = |known: &Known| !known.services.is_empty() || known.staged_until > now;
        let left: Vec<_> =
            self.known.iter().filter(|(_, known)| !is_wanted(known)).map(|(name, _)| name.clone()).collect();
        if left.is_empty() {
            return;
        }
        self.known.retain(|_, known| is_wanted(known));
        self.names.send_modify(|names| {
            let names = Arc::make_mut(names);
            left.into_iter().for_each(|name| names.set(name, None));
        });
    }

    /// Looks up the next one that is due.
    fn begin(&mut self) {
        let Some((due, name)) = self.due.pop_first() else { return };
        let Some(known) = self.known.get_mut(&name).filter(|known| known.due == Some(due)) else { return };
        known.due = None;
        let resolver = Arc::clone(&self.resolver);
        self.running.push(Box::pin(async move {
            let result = look_up(&resolver, &name, Instant::now() + LOOKUP_TIMEOUT);
            // Anybody's server may have written the response: what panics over it is not to end the node.
            let result = AssertUnwindSafe(result).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(LookupError::new("the response cannot be read")));
            (name, result)
        }));
    }

    fn finish(&mut self, name: DnsName, result: Result<Response, LookupError>) {
        let now = Instant::now();
        let Some(known) = self.known.get_mut(&name) else { return };
        known.was_looked_up = true;
        let (found, ttl, failure) = match result {
            Ok(mut response) => {
                known.gone_since = None;
                let last = known.found.iter().flat_map(|found| found.iter());
                let unknown = last.filter(|found| response.unknown.contains(&found.host));
                response.found.extend(unknown.cloned());
                // As all nodes have them, whatever order DNS has.
                response.found.sort_unstable();
                response.found.dedup_by_key(|found| found.address);
                response.found.truncate(FOUND_MAX);
                let failure = response.unknown.first().map(|host| format!("no response for its host {host}"));
                known.addresses.note(response.found, response.ttl, now);
                (known.addresses.all(FOUND_MAX), response.ttl, failure)
            }
            Err(failure) if failure.is_gone => {
                let gone_since = *known.gone_since.get_or_insert(now);
                known.addresses.note_gone(gone_since + GONE_AFTER, now);
                (known.addresses.all(FOUND_MAX), PERIOD_MAX, Some(failure.reason))
            }
            Err(failure) => (known.found.clone(), PERIOD_MAX, Some(failure.reason)),
        };
        let wait = if let Some(reason) = failure {
            let mut errors = self.errors.lock();
            for service in &known.services {
                *errors.entry(service.clone()).or_default() += 1;
            }
            drop(errors);
            if known.failures == 0 {
                warn!(%name, reason, "cannot look up the name of an endpoint: its last addresses stay in use");
            }
            // Half of the places are for the others, however many names fail for long.
            let pause = LOOKUP_TIMEOUT * self.failing / (LOOKUPS_MAX as u32 / 2);
            let pause = pause.min(PERIOD_MIN * 2_u32.saturating_pow(known.failures));
            known.failures = known.failures.saturating_add(1);
            pause.clamp(PERIOD_MIN, ttl.max(PERIOD_MIN))
        } else {
            if std::mem::take(&mut known.failures) > 0 {
                info!(%name, "the name of an endpoint is found again");
            }
            ttl.clamp(PERIOD_MIN, PERIOD_USUAL)
        };
        if known.found != found {
            debug!(%name, ?found, "the addresses of a service changed");
            known.found.clone_from(&found);
            self.names.send_modify(|names| Arc::make_mut(names).set(name.clone(), found));
        }
        known.due = Some(now + wait);
        self.due.insert((now + wait, name));
        self.tell_waiting();
    }

    fn tell_waiting(&mut self) {
        let known = &self.known;
        let is_done = |name: &DnsName| known.get(name).is_none_or(|known| known.was_looked_up);
        self.waiting.retain(|(names, done)| !done.is_closed() && !names.iter().all(is_done));
    }

    /// Begins anew with every name if the system looks names up in another way now.
    fn look_at_files(&mut self) {
        let files = files();
        if files == self.files {
            return;
        }
        (self.files, self.resolver) = (files, Arc::new(Resolver::new(&self.servers)));
        self.look_again(|_| true);
    }

    /// Has some names looked up now that are not being looked up.
    fn look_again(&mut self, is_wanted: impl Fn(&Known) -> bool) {
        let now = Instant::now();
        for (name, known) in self.known.iter_mut().filter(|(_, known)| is_wanted(known)) {
            if let Some(due) = known.due.filter(|due| *due > now) {
                self.due.remove(&(due, name.clone()));
                self.due.insert((now, name.clone()));
                known.due = Some(now);
            }
        }
    }

    /// Ends the use of addresses that are missing from the last response to their name, where another name has them now, or
    /// requests to them have `failed`. Where DNS knows no such name, it may know none: a failure says nothing then. And of
    /// those of a name that cannot be looked up any more, where another name got them since: container engines hand the
    /// address of a stopped container on.
    fn drop_missing(&mut self, failed: &BTreeSet<SocketAddr>) {
        if !self.known.values().any(|known| known.addresses.has_missing() || known.failures > 0) {
            return;
        }
        // Since when somebody has them.
        let mut used = BTreeMap::new();
        for (found, since) in self.known.values().flat_map(|known| known.addresses.last()) {
            let newest = used.entry(found.address.ip()).or_insert(*since);
            *newest = (*newest).max(*since);
        }
        for (name, known) in &mut self.known {
            let has_name = known.gone_since.is_none();
            let is_over = |found: &Found| {
                used.contains_key(&found.address.ip()) || (has_name && failed.contains(&found.address))
            };
            let has_lost = known.failures > 0
                && known.addresses.drop_lost(|found| used.get(&found.address.ip()).copied());
            if known.addresses.drop_missing(is_over) || has_lost {
                known.found = known.addresses.all(FOUND_MAX);
                let found = known.found.clone();
                self.names.send_modify(|names| Arc::make_mut(names).set(name.clone(), found));
            }
        }
    }
}

// === impl Known ===

impl Known {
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

// === DNS ===

fn files() -> [Option<SystemTime>; 2] {
    FILES.map(|file| std::fs::metadata(file).and_then(|file| file.modified()).ok())
}

async fn look_up(resolver: &Resolver, name: &DnsName, by: Instant) -> Result<Response, LookupError> {
    match name {
        DnsName::Host(address) => {
            let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
            in_time(by, addresses(resolver, host, port.parse().unwrap_or(0), 1, 0)).await
        }
        DnsName::Srv(name) => {
            let Records { mut records, ttl } = in_time(by, resolver.servers(name)).await?;
            records.truncate(FOUND_MAX);
            let lookups = records.into_iter().map(|Server { host, port, weight, priority }| async move {
                // A host whose server is silent does not cost the others.
                let found = addresses(resolver, &host, port, u32::from(weight).max(1), priority);
                let found = in_time(by, found).await;
                (place(&host, port), found)
            });
            let mut lookups = stream::iter(lookups).buffer_unordered(TARGETS_AT_ONCE);
            let mut all = Response { found: Vec::new(), unknown: Vec::new(), ttl };
            let mut failure = LookupError::gone();
            while let Some((host, response)) = lookups.next().await {
                match response {
                    Ok(response) => {
                        all.found.extend(response.found);
                        all.ttl = all.ttl.min(response.ttl);
                    }
                    // The others are there.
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

async fn in_time<T>(
    by: Instant,
    lookup: impl Future<Output = Result<T, LookupError>>,
) -> Result<T, LookupError> {
    timeout_at(by, lookup).await.unwrap_or_else(|_| Err(LookupError::new("no response in time")))
}

async fn addresses(
    resolver: &Resolver,
    host: &str,
    port: u16,
    weight: u32,
    priority: u16,
) -> Result<Response, LookupError> {
    let Records { records, ttl } = resolver.addresses(host).await?;
    let host = place(host, port);
    let found = |ip| Found { address: SocketAddr::new(ip, port), host: Arc::clone(&host), weight, priority };
    Ok(Response { found: records.into_iter().map(found).collect(), unknown: Vec::new(), ttl })
}

/// [`Found::host`]
fn place(host: &str, port: u16) -> Arc<str> {
    format!("{}:{port}", host.trim_end_matches('.')).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(host: &str) -> DnsName {
        DnsName::Host(format!("{host}:80"))
    }

    fn follow(lookups: &mut Lookups, hosts: &[&str]) {
        let wanted = hosts.iter().map(|host| (name(host), BTreeSet::from([(*host).to_owned()])));
        lookups.take(Order::Follow(wanted.collect()));
    }

    /// DNS says that the host has this address; none: it cannot tell.
    fn say(lookups: &mut Lookups, host: &str, last: Option<u8>) {
        let found = |last| Found {
            address: ([10, 0, 0, last], 80).into(),
            host: host.into(),
            weight: 1,
            priority: 0,
        };
        let ttl = Duration::from_secs(600);
        let response = last.map(|last| Response { found: vec![found(last)], unknown: Vec::new(), ttl });
        lookups.finish(name(host), response.ok_or(LookupError::new("no response")));
    }

    fn has(discovery: &Discovery, host: &str) -> Option<u8> {
        match discovery.names().get(&name(host))?[0].address.ip() {
            std::net::IpAddr::V4(ip) => Some(ip.octets()[3]),
            std::net::IpAddr::V6(_) => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_comes_back_is_looked_up_again_whatever_was_staged() {
        let (discovery, mut lookups) = channel(Vec::new());
        lookups.take(Order::Prepare([name("shop")].into(), oneshot::channel().0));
        say(&mut lookups, "shop", Some(1));
        follow(&mut lookups, &["shop"]);
        assert_eq!(has(&discovery, "shop"), Some(1));
        follow(&mut lookups, &[]);
        follow(&mut lookups, &["shop"]);
        assert_eq!(has(&discovery, "shop"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_is_gone_is_forgotten_though_some_lookups_fail() {
        let (discovery, mut lookups) = channel(Vec::new());
        follow(&mut lookups, &["shop"]);
        for round in 0..2 {
            say(&mut lookups, "shop", Some(1));
            for second in 0..=GONE_AFTER.as_secs() {
                assert_eq!(has(&discovery, "shop"), Some(1), "round {round}, second {second}");
                match second % 4 {
                    1 => say(&mut lookups, "shop", None),
                    _ => lookups.finish(name("shop"), Err(LookupError::gone())),
                }
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(has(&discovery, "shop"), None);
        }
        // Its service is gone, and another one has the name.
        lookups.take(Order::Follow([(name("shop"), ["other".to_owned()].into())].into()));
        assert_eq!(discovery.errors(), BTreeMap::new());
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_of_a_name_that_cannot_be_looked_up_is_whose_it_is_since() {
        let (discovery, mut lookups) = channel(Vec::new());
        follow(&mut lookups, &["shop", "blog", "both"]);
        for (host, last) in [("shop", 1), ("blog", 2), ("both", 1)] {
            say(&mut lookups, host, Some(last));
        }
        let seen = |lookups: &mut Lookups| {
            lookups.take(Order::Failed(BTreeSet::new()));
            ["shop", "blog", "both"].map(|host| has(&discovery, host))
        };
        tokio::time::advance(Duration::from_secs(5)).await;
        say(&mut lookups, "shop", None);
        assert_eq!(seen(&mut lookups), [Some(1), Some(2), Some(1)], "names may share one");
        say(&mut lookups, "blog", Some(1));
        // `blog` has left its old address for as long as the TTL says.
        assert_eq!(seen(&mut lookups), [None, Some(1), Some(1)]);
    }
}

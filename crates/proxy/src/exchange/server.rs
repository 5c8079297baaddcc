//! A worker's access to the active routing table and to node-wide state.
//!
//! Each request compares one pointer to detect a new table. The first request to see it builds a new
//! [`View`].

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, OnceLock, atomic::AtomicUsize},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use gogate_consumers::Enforcer;
use gogate_http::worker::Worker;
use tokio::sync::Notify;

use super::{
    admission::stream_loops::OpenHellos,
    record::redirect_loops::RecentRedirects,
    stages::models::{background_slots::BackgroundSlots, response_ids::ResponseIdKey},
};
use crate::{
    auth::oidc::{SessionCache, SessionContext, Sessions},
    auth::{
        jwt::resize_token_cache,
        passwords::{PasswordCache, PasswordVerifier},
    },
    cache::store::ResponseCache,
    files::{lookup_cache::LookupCache, sources::FileSources},
    routing::{table::RoutingTable, view::View},
    spool::SpoolSpace,
    upstream::{LocalUpstream, fastcgi::links::LinkResolver, forbidden::ForbiddenAddresses, target::Target},
};

/// The state that all workers share.
#[derive(Debug)]
pub(crate) struct NodeState {
    pub(crate) table: ArcSwap<RoutingTable>,
    /// Wakes waiting requests after `table` has been replaced.
    pub(crate) table_replaced: Notify,
    /// The number of open client connections on this node.
    pub(crate) connections: Arc<AtomicUsize>,
    pub(crate) cache: OnceLock<Arc<ResponseCache>>,
    /// The thread pool that verifies passwords.
    pub(crate) passwords: PasswordVerifier,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) response_id_key: ResponseIdKey,
    /// The directory of the background responses that have not been charged yet.
    pub(crate) background_directory: OnceLock<std::path::PathBuf>,
    pub(crate) background_slots: Arc<BackgroundSlots>,
    /// Whether a worker resumes those responses.
    pub(crate) resumes_responses: std::sync::Once,
    pub(crate) forbidden: Arc<ForbiddenAddresses>,
    /// The consumers and bans, and the count of admitted requests.
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) files: Arc<FileSources>,
    pub(crate) spool: Arc<SpoolSpace>,
    pub(crate) hellos: OpenHellos,
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) worker: Rc<Worker>,
    pub(crate) node: Arc<NodeState>,
    /// This worker's cache of recently verified passwords.
    pub(crate) verified: PasswordCache,
    verified_sessions: SessionCache,
    pub(crate) files: LookupCache,
    pub(super) script_links: LinkResolver,
    pub(super) redirects: RecentRedirects,
    view: RefCell<Rc<View>>,
}

/// A connect that takes this long probably needed a SYN retransmission, which happens after a second.
const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_millis(500);

impl NodeState {
    /// Returns the response cache, which is created on first use unless the node file sets its size.
    pub(crate) fn cache(&self) -> &Arc<ResponseCache> {
        self.cache.get_or_init(|| ResponseCache::new(None))
    }
}

impl Server {
    pub(crate) fn new(worker: Rc<Worker>, node: Arc<NodeState>) -> Rc<Self> {
        let view = View::new(node.table.load_full(), None, &worker);
        Rc::new(Self {
            worker,
            node,
            verified: PasswordCache::new(),
            verified_sessions: SessionCache::default(),
            files: LookupCache::default(),
            script_links: LinkResolver::default(),
            redirects: RecentRedirects::default(),
            view: RefCell::new(Rc::new(view)),
        })
    }

    /// Adapts the capacities of this worker's caches, and of the node's, to the node's free memory.
    pub(crate) fn resize_caches(&self) {
        self.verified.resize();
        self.verified_sessions.resize();
        resize_token_cache();
        if let Some(cache) = self.node.cache.get() {
            cache.resize();
        }
    }

    pub(crate) fn session_context(&self) -> SessionContext<'_> {
        SessionContext { sessions: &self.node.sessions, cache: &self.verified_sessions }
    }

    /// Returns this worker's view of the active routing table.
    pub(crate) fn view(&self) -> Rc<View> {
        let table = self.node.table.load();
        let view = self.view.borrow();
        if Arc::ptr_eq(&view.table, &table) {
            return Rc::clone(&view);
        }
        let next = Rc::new(View::new(Arc::clone(&table), Some(&view), &self.worker));
        drop(view);
        *self.view.borrow_mut() = Rc::clone(&next);
        next
    }

    /// Returns whether the endpoint's address may have been reassigned during a slow TCP connect. A new
    /// container can receive a stopped container's address and answer the retransmitted SYN.
    pub(crate) fn address_may_have_been_reassigned(
        &self,
        upstream: &LocalUpstream,
        target: &Target,
        begun: Instant,
    ) -> bool {
        if begun.elapsed() < SLOW_CONNECT_THRESHOLD {
            return false;
        }
        let view = self.view();
        let mut now = view.upstreams.iter().filter(|now| now.plan.name == upstream.plan.name);
        !now.any(|now| now.plan.endpoints.iter().any(|endpoint| endpoint.target == *target))
    }
}

//! Verifies passwords on a thread pool and caches successes, because one hash costs as much as thousands of
//! requests.
//!
//! Concurrent requests with equal credentials share one verification. Each worker has a lock-free cache
//! ([`PasswordCache`]) in front of the node's cache. An entry covers the user, the hash and the password, so
//! changing or deleting a user takes effect immediately. No single client can fill the queue.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{Context, SHA256};
use gogate_config::password::PasswordHash;
use gogate_http::{
    head::client_address::client_network_key,
    memory::{Claim, Kind, Reservation, memory_max},
    worker::error::ProxyError,
};
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::sync::watch;

use super::{credential_cache::CredentialCache, recovery};

/// A cached password expires when it has not been used for this long.
const CACHE_TTL: Duration = Duration::from_secs(600);
/// The estimated memory of a cached password.
const ENTRY_BYTES: usize = 128;
/// Maximum size of one worker's cache.
const WORKER_CACHE_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the node's cache, which also uses at most the node's memory divided by [`NODE_CACHE_MEMORY_DIVISOR`].
const NODE_CACHE_BYTES_MAX: usize = 12 << 20;
const NODE_CACHE_MEMORY_DIVISOR: usize = 64;
/// The node gets one verification thread for this much memory, because a hash needs 19 MiB with the usual Argon2 settings.
const MEMORY_BYTES_PER_THREAD: usize = 128 << 20;
/// Maximum number of queued verifications per thread.
const QUEUED_JOBS_PER_THREAD_MAX: usize = 16;

/// A digest of user, hash and password, keyed with a secret of this process.
type CacheKey = u128;

/// The thread pool that verifies passwords. It starts on first use and stops when dropped.
pub(crate) struct PasswordVerifier {
    secret: [u8; 32],
    queue: OnceLock<Option<VerificationQueue>>,
}

/// One worker's cache of verified passwords.
#[derive(Debug)]
pub(crate) struct PasswordCache(RefCell<CredentialCache<CacheKey, LastUse>>);

/// A password and the hash to verify it against.
pub(crate) struct PasswordAttempt {
    pub(crate) hash: PasswordHash,
    /// Whether the user exists. If not, the hash is computed only to equalize timing.
    pub(crate) is_known: bool,
    pub(crate) password: Vec<u8>,
}

struct VerificationQueue {
    jobs: SyncSender<VerificationJob>,
    slots: usize,
    state: Arc<Mutex<QueueState>>,
}

struct QueueState {
    /// The client address of each queued job, unordered.
    waiting: Vec<u128>,
    /// The result channel of each queued or running job.
    pending: HashMap<CacheKey, watch::Sender<Option<bool>>>,
    /// This cache does not shrink under memory pressure, because computing one hash needs more memory than the whole cache.
    cache: Cache<CacheKey, LastUse>,
}

struct VerificationJob {
    key: CacheKey,
    client: u128,
    login: PasswordAttempt,
}

#[derive(Debug)]
struct LastUse(Cell<Instant>);

impl Default for PasswordVerifier {
    fn default() -> Self {
        Self { secret: rand::random(), queue: OnceLock::new() }
    }
}

impl std::fmt::Debug for PasswordVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passwords(…)")
    }
}

impl PasswordVerifier {
    /// Returns whether the password is correct. Fails if the queue, or this client's share of it, is full, or if the hash does
    /// not fit into the free memory.
    pub(crate) async fn verify(
        &self,
        user: &str,
        login: PasswordAttempt,
        client: IpAddr,
        verified: &PasswordCache,
    ) -> Result<bool, ProxyError> {
        let key = self.cache_key(user, &login);
        if verified.0.borrow().get(&key).is_some_and(|last_use| last_use.renew(Instant::now())) {
            return Ok(true);
        }
        let mut outcome = self.get_or_start_queue()?.submit(VerificationJob {
            key,
            client: client_network_key(client),
            login,
        })?;
        // A job ends without a result if the node lacks the memory for its hash.
        let is_correct =
            *outcome.wait_for(Option::is_some).await.map_err(|_| ProxyError::OutOfMemory)? == Some(true);
        if is_correct {
            verified.0.borrow_mut().insert(key, LastUse::new(Instant::now()), ENTRY_BYTES);
        }
        Ok(is_correct)
    }

    fn get_or_start_queue(&self) -> Result<&VerificationQueue, ProxyError> {
        self.queue.get_or_init(VerificationQueue::start).as_ref().ok_or(ProxyError::AuthOverload)
    }

    fn cache_key(&self, user: &str, login: &PasswordAttempt) -> CacheKey {
        let mut digest = Context::new(&SHA256);
        digest.update(&self.secret);
        // Include whether the user exists in the cache key. A deleted user is checked against another user's
        // hash, and could otherwise still match an old cache entry.
        digest.update(&[u8::from(login.is_known)]);
        for part in [user.as_bytes(), login.hash.as_bytes(), &login.password] {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        CacheKey::from_le_bytes(*digest.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl PasswordCache {
    pub(crate) fn new() -> Self {
        Self(RefCell::new(CredentialCache::new(WORKER_CACHE_BYTES_MAX)))
    }

    /// Adapts the capacity to the node's free memory.
    pub(crate) fn resize(&self) {
        self.0.borrow_mut().resize();
    }
}

impl VerificationQueue {
    /// Starts threads for half of the cores, so that password hashing cannot starve the workers.
    fn start() -> Option<Self> {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
        let threads = threads.min(memory_max() / MEMORY_BYTES_PER_THREAD).max(1);
        let (queue, jobs) = Self::new(QUEUED_JOBS_PER_THREAD_MAX * threads);
        let jobs = Arc::new(Mutex::new(jobs));
        let mut started = 0;
        for number in 0..threads {
            let (jobs, state) = (Arc::clone(&jobs), Arc::clone(&queue.state));
            let thread = std::thread::Builder::new().name(format!("passwords-{number}"));
            match thread.spawn(move || run_jobs(&jobs, &state)) {
                Ok(_) => started += 1,
                Err(error) => {
                    tracing::error!(%error, "cannot start a password verification thread for basic authentication");
                }
            }
        }
        (started > 0).then_some(queue)
    }

    fn new(slots: usize) -> (Self, Receiver<VerificationJob>) {
        let (jobs, receiver) = sync_channel(slots);
        let cache =
            Cache::new(NODE_CACHE_BYTES_MAX.min(memory_max() / NODE_CACHE_MEMORY_DIVISOR) / ENTRY_BYTES);
        let state = QueueState { waiting: Vec::new(), pending: HashMap::new(), cache };
        (Self { jobs, slots, state: Arc::new(Mutex::new(state)) }, receiver)
    }

    /// Queues a password verification, unless its result is cached or already pending.
    ///
    /// For fairness, a client may not occupy more queue slots than remain free. One client can therefore fill
    /// half of the queue, and two clients a third each.
    fn submit(&self, job: VerificationJob) -> Result<watch::Receiver<Option<bool>>, ProxyError> {
        let mut state = self.state.lock();
        if state.cache.get(&job.key).is_some_and(|last_use| last_use.renew(Instant::now())) {
            return Ok(watch::channel(Some(true)).1);
        }
        if let Some(same) = state.pending.get(&job.key) {
            return Ok(same.subscribe());
        }
        let VerificationJob { key, client, .. } = job;
        let own = state.waiting.iter().filter(|other| **other == client).count();
        if own >= self.slots - state.waiting.len() {
            return Err(ProxyError::AuthOverload);
        }
        // `try_send` cannot find the channel full, because the queue length was checked above.
        self.jobs.try_send(job).map_err(|_| ProxyError::AuthOverload)?;
        let (sender, outcome) = watch::channel(None);
        state.waiting.push(client);
        state.pending.insert(key, sender);
        Ok(outcome)
    }
}

fn run_jobs(jobs: &Mutex<Receiver<VerificationJob>>, state: &Mutex<QueueState>) {
    loop {
        // One idle thread holds the lock while it waits for a job, and the others wait for the lock.
        let job = jobs.lock().recv();
        let Ok(job) = job else { return };
        run_verification_job(job, state);
    }
}

fn run_verification_job(VerificationJob { key, client, login }: VerificationJob, state: &Mutex<QueueState>) {
    let bytes = login.hash.memory_bytes();
    let is_awaited = |state: &QueueState| state.pending.get(&key).is_some_and(|outcome| !outcome.is_closed());
    if is_awaited(&state.lock()) {
        Claim::make_room_blocking(bytes);
    }
    let memory = {
        let mut state = state.lock();
        if let Some(index) = state.waiting.iter().position(|other| *other == client) {
            state.waiting.swap_remove(index);
        }
        // Skip hashing the password if all requests that waited for the result have been cancelled, or if the hash does not fit.
        if !is_awaited(&state) || !Claim::fits_beside_clients(bytes) {
            state.pending.remove(&key);
            return;
        }
        Reservation::new(Kind::Tokens, bytes)
    };
    let is_correct =
        recovery::catch_panic(|| login.hash.verifies(&login.password)) == Some(true) && login.is_known;
    drop(memory);
    let mut state = state.lock();
    if is_correct {
        state.cache.insert(key, LastUse::new(Instant::now()));
    }
    if let Some(outcome) = state.pending.remove(&key) {
        outcome.send_replace(Some(is_correct));
    }
}

impl LastUse {
    fn new(now: Instant) -> Self {
        Self(Cell::new(now))
    }

    /// Returns whether the entry is still valid, and extends its lifetime if so.
    fn renew(&self, now: Instant) -> bool {
        let is_valid = now.saturating_duration_since(self.0.get()) < CACHE_TTL;
        if is_valid {
            self.0.set(now);
        }
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BCRYPT_HASH: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";

    fn password_attempt(password: &str) -> PasswordAttempt {
        PasswordAttempt {
            hash: PasswordHash::new(BCRYPT_HASH).unwrap(),
            is_known: true,
            password: password.into(),
        }
    }

    fn verification_job(key: CacheKey, client: u128, password: &str) -> VerificationJob {
        VerificationJob { key, client, login: password_attempt(password) }
    }

    #[test]
    fn the_cache_key_depends_on_user_hash_and_password() {
        let passwords = PasswordVerifier::default();
        let other = PasswordHash::new(&BCRYPT_HASH.replace("O6u", "O7u")).unwrap();
        let key = passwords.cache_key("ada", &password_attempt("secret"));
        assert_eq!(passwords.cache_key("ada", &password_attempt("secret")), key);
        for (user, login) in [
            ("ad", password_attempt("secret")),
            ("ada", password_attempt("secreT")),
            ("ada", PasswordAttempt { hash: other, ..password_attempt("secret") }),
            ("ada", PasswordAttempt { is_known: false, ..password_attempt("secret") }),
        ] {
            assert_ne!(passwords.cache_key(user, &login), key);
        }
    }

    #[test]
    fn equal_credentials_share_a_verification_and_only_successes_are_cached() {
        let (queue, jobs) = VerificationQueue::new(4);
        for (key, password, is_correct) in [(1, "secret", true), (2, "wrong", false), (2, "wrong", false)] {
            let mut outcomes: Vec<_> =
                (0..100).map(|_| queue.submit(verification_job(key, 1, password)).unwrap()).collect();
            // Cancel the request that started the verification.
            outcomes.remove(0);
            assert_eq!(jobs.try_iter().map(|job| run_verification_job(job, &queue.state)).count(), 1);
            assert!(outcomes.iter().all(|outcome| *outcome.borrow() == Some(is_correct)));
        }
        assert_eq!(*queue.submit(verification_job(1, 2, "secret")).unwrap().borrow(), Some(true));
        assert!(jobs.try_recv().is_err());
    }

    #[test]
    fn a_cancelled_verification_is_skipped_and_leaves_no_state() {
        let (queue, jobs) = VerificationQueue::new(4);
        drop(queue.submit(verification_job(1, 1, "secret")));
        run_verification_job(jobs.try_recv().unwrap(), &queue.state);
        let state = queue.state.lock();
        assert!(state.pending.is_empty() && state.waiting.is_empty() && state.cache.is_empty());
    }

    #[test]
    fn one_client_cannot_fill_the_verification_queue() {
        let (queue, _jobs) = VerificationQueue::new(16);
        let slots = |client: u128| {
            (0..100).filter(|n| queue.submit(verification_job(client * 100 + n, client, "x")).is_ok()).count()
        };
        assert_eq!([1, 2, 3, 4].map(slots), [8, 4, 2, 1]);
    }

    #[test]
    fn cache_entries_expire_unless_they_are_used() {
        let start = Instant::now();
        let (used, unused) = (LastUse::new(start), LastUse::new(start));
        for step in 1..20 {
            assert!(used.renew(start + CACHE_TTL / 2 * step), "{step}");
        }
        for _ in 0..2 {
            assert!(!unused.renew(start + CACHE_TTL));
        }
    }
}

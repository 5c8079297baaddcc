//! Verifies passwords, each as seldom as possible: a hash takes as long as thousands of requests.
//!
//! Job: [`Passwords`] has threads of their own for it, a bounded number for the node. Requests with equal credentials wait
//! for one verification, and what was right is remembered while it is used: by the node, and by each worker ([`Verified`]),
//! so that its requests take no lock. Invariants: of those that wait, no client has so many that there is no place for
//! another one; what is remembered counts for one user, hash and password, so a changed or deleted user is refused at once.
//! Neighbours: `basic_auth` calls, `server` owns both.

use std::{
    cell::RefCell,
    collections::{HashMap, HashSet},
    mem,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    config::password::PasswordHash,
    proxy::{head::client_address::subscriber, policy::recovery, worker::error::ProxyError},
};

/// A password that was right is remembered for so long after its last use, and for twice that at most.
const REMEMBERED: Duration = Duration::from_secs(300);
/// So many of those that were used last are remembered, and twice that at most: 2 MiB.
const REMEMBERED_MIN: usize = 50_000;
/// Verifications that wait for a thread, for each of them; more are refused.
const WAITING_MAX: usize = 16;

/// A keyed hash of user, hash and password, worth nothing outside of this process.
type Key = u128;

/// The node's threads that verify passwords, started at the first one; they end when this is dropped.
pub(crate) struct Passwords {
    secret: [u8; 32],
    queue: OnceLock<Option<Queue>>,
}

/// What a worker remembers of passwords that were right.
#[derive(Debug)]
pub(crate) struct Verified(RefCell<Recent>);

/// A password, and what it is verified with.
pub(super) struct Login {
    pub(super) hash: PasswordHash,
    /// Whether the hash is the user's. If not, it only takes the time.
    pub(super) is_known: bool,
    pub(super) password: Vec<u8>,
}

struct Queue {
    jobs: SyncSender<Job>,
    places: usize,
    state: Arc<Mutex<QueueState>>,
}

struct QueueState {
    /// The clients of the jobs that wait for a thread, in no order.
    waiting: Vec<u128>,
    /// The jobs that wait or run, and where their outcome is told.
    under_way: HashMap<Key, watch::Sender<Option<bool>>>,
    right: Recent,
}

struct Job {
    key: Key,
    client: u128,
    login: Login,
}

/// The keys that were used lately, in two generations: the older one is forgotten when a new one begins.
#[derive(Debug)]
struct Recent {
    young: HashSet<Key>,
    old: HashSet<Key>,
    since: Instant,
}

// === impl Passwords, Verified ===

impl Default for Passwords {
    fn default() -> Self {
        Self { secret: rand::random(), queue: OnceLock::new() }
    }
}

impl std::fmt::Debug for Passwords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passwords(…)")
    }
}

impl Passwords {
    /// Whether the password is the user's. An error: too many wait, or too many of this client's.
    pub(super) async fn verify(
        &self,
        user: &str,
        login: Login,
        client: IpAddr,
        verified: &Verified,
    ) -> Result<bool, ProxyError> {
        let key = self.key(user, &login);
        if verified.0.borrow_mut().renew(key, Instant::now()) {
            return Ok(true);
        }
        let mut outcome = self.queue()?.join(Job { key, client: subscriber(client), login })?;
        let is_right = outcome.wait_for(Option::is_some).await.is_ok_and(|outcome| *outcome == Some(true));
        if is_right {
            verified.0.borrow_mut().insert(key, Instant::now());
        }
        Ok(is_right)
    }

    fn queue(&self) -> Result<&Queue, ProxyError> {
        self.queue.get_or_init(Queue::start).as_ref().ok_or(ProxyError::AuthOverload)
    }

    fn key(&self, user: &str, login: &Login) -> Key {
        let mut digest = Context::new(&SHA256);
        digest.update(&self.secret);
        // A deleted user may be verified with the same hash, which is now another's.
        digest.update(&[u8::from(login.is_known)]);
        for part in [user.as_bytes(), login.hash.as_bytes(), &login.password] {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        Key::from_le_bytes(*digest.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl Verified {
    pub(crate) fn new() -> Self {
        Self(RefCell::new(Recent::new(Instant::now())))
    }
}

// === impl Queue ===

impl Queue {
    /// Half the cores, so that passwords cannot take all from the workers.
    fn start() -> Option<Self> {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
        let (queue, jobs) = Self::new(WAITING_MAX * threads);
        let jobs = Arc::new(Mutex::new(jobs));
        let mut started = 0;
        for number in 0..threads {
            let (jobs, state) = (Arc::clone(&jobs), Arc::clone(&queue.state));
            let thread = std::thread::Builder::new().name(format!("passwords-{number}"));
            match thread.spawn(move || work(&jobs, &state)) {
                Ok(_) => started += 1,
                Err(error) => tracing::error!(%error, "a thread for passwords cannot be started"),
            }
        }
        (started > 0).then_some(queue)
    }

    fn new(places: usize) -> (Self, Receiver<Job>) {
        let (jobs, receiver) = sync_channel(places);
        let right = Recent::new(Instant::now());
        let state = QueueState { waiting: Vec::new(), under_way: HashMap::new(), right };
        (Self { jobs, places, state: Arc::new(Mutex::new(state)) }, receiver)
    }

    /// A client may have as many places as it leaves free: half of them if it is alone, a third if there are two. So
    /// whoever comes next finds one, as long as the flood is not from more addresses than there are places.
    fn join(&self, job: Job) -> Result<watch::Receiver<Option<bool>>, ProxyError> {
        let mut state = self.state.lock();
        if state.right.renew(job.key, Instant::now()) {
            return Ok(watch::channel(Some(true)).1);
        }
        if let Some(same) = state.under_way.get(&job.key) {
            return Ok(same.subscribe());
        }
        let Job { key, client, .. } = job;
        let own = state.waiting.iter().filter(|known| **known == client).count();
        if own >= self.places - state.waiting.len() {
            return Err(ProxyError::AuthOverload);
        }
        // There is room: none is in the queue that is not counted.
        self.jobs.try_send(job).map_err(|_| ProxyError::AuthOverload)?;
        let (sender, outcome) = watch::channel(None);
        state.waiting.push(client);
        state.under_way.insert(key, sender);
        Ok(outcome)
    }
}

fn work(jobs: &Mutex<Receiver<Job>>, state: &Mutex<QueueState>) {
    loop {
        // The one who waits holds the lock: the others wait for it instead.
        let job = jobs.lock().recv();
        let Ok(job) = job else { return };
        run(job, state);
    }
}

fn run(Job { key, client, login }: Job, state: &Mutex<QueueState>) {
    {
        let mut state = state.lock();
        if let Some(place) = state.waiting.iter().position(|known| *known == client) {
            state.waiting.swap_remove(place);
        }
        // All who asked may have gone.
        if state.under_way.get(&key).is_none_or(watch::Sender::is_closed) {
            state.under_way.remove(&key);
            return;
        }
    }
    let is_right = recovery::catch(|| login.hash.verifies(&login.password)) == Some(true) && login.is_known;
    let mut state = state.lock();
    if is_right {
        state.right.insert(key, Instant::now());
    }
    if let Some(outcome) = state.under_way.remove(&key) {
        outcome.send_replace(Some(is_right));
    }
}

// === impl Recent ===

impl Recent {
    fn new(now: Instant) -> Self {
        Self { young: HashSet::new(), old: HashSet::new(), since: now }
    }

    /// Whether it is known; its time then begins anew.
    fn renew(&mut self, key: Key, now: Instant) -> bool {
        self.age(now);
        if self.old.remove(&key) {
            self.insert(key, now);
        }
        self.young.contains(&key)
    }

    fn insert(&mut self, key: Key, now: Instant) {
        self.age(now);
        if self.young.len() >= REMEMBERED_MIN {
            (self.old, self.since) = (mem::take(&mut self.young), now);
        }
        self.young.insert(key);
    }

    fn age(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.since);
        if age >= 2 * REMEMBERED {
            *self = Self::new(now);
        } else if age >= REMEMBERED {
            (self.old, self.since) = (mem::take(&mut self.young), self.since + REMEMBERED);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";

    fn login(password: &str) -> Login {
        Login { hash: PasswordHash::new(HASH).unwrap(), is_known: true, password: password.into() }
    }

    fn job(key: Key, client: u128, password: &str) -> Job {
        Job { key, client, login: login(password) }
    }

    #[test]
    fn a_password_is_remembered_for_its_user_and_hash_alone() {
        let passwords = Passwords::default();
        let other = PasswordHash::new(&HASH.replace("O6u", "O7u")).unwrap();
        let key = passwords.key("ada", &login("secret"));
        assert_eq!(passwords.key("ada", &login("secret")), key);
        for (user, login) in [
            ("ad", login("secret")),
            ("ada", login("secreT")),
            ("ada", Login { hash: other, ..login("secret") }),
            ("ada", Login { is_known: false, ..login("secret") }),
        ] {
            assert_ne!(passwords.key(user, &login), key);
        }
    }

    #[test]
    fn equal_credentials_wait_for_one_verification_and_right_ones_need_no_further() {
        let (queue, jobs) = Queue::new(4);
        for (key, password, is_right) in [(1, "secret", true), (2, "wrong", false), (2, "wrong", false)] {
            let mut outcomes: Vec<_> = (0..100).map(|_| queue.join(job(key, 1, password)).unwrap()).collect();
            // The one who asked first has gone.
            outcomes.remove(0);
            assert_eq!(jobs.try_iter().map(|job| run(job, &queue.state)).count(), 1);
            assert!(outcomes.iter().all(|outcome| *outcome.borrow() == Some(is_right)));
        }
        assert_eq!(*queue.join(job(1, 2, "secret")).unwrap().borrow(), Some(true));
        assert!(jobs.try_recv().is_err());
    }

    #[test]
    fn nothing_is_verified_or_kept_for_those_who_have_gone() {
        let (queue, jobs) = Queue::new(4);
        drop(queue.join(job(1, 1, "secret")));
        run(jobs.try_recv().unwrap(), &queue.state);
        let state = queue.state.lock();
        assert!(state.under_way.is_empty() && state.waiting.is_empty() && state.right.young.is_empty());
    }

    #[test]
    fn too_many_verifications_at_once_are_refused_and_one_client_does_not_have_all_places() {
        let (queue, _jobs) = Queue::new(16);
        let places = |client: u128| {
            (0..100).filter(|n| queue.join(job(client * 100 + n, client, "x")).is_ok()).count()
        };
        assert_eq!([1, 2, 3, 4].map(places), [8, 4, 2, 1]);
    }

    #[test]
    fn what_is_used_stays_and_what_is_not_is_forgotten() {
        let start = Instant::now();
        let mut recent = Recent::new(start);
        recent.insert(1, start);
        recent.insert(2, start);
        for step in 1..20 {
            assert!(recent.renew(1, start + REMEMBERED * step), "{step}");
        }
        assert!(!recent.renew(2, start + REMEMBERED * 19));
        assert!(!recent.renew(1, start + REMEMBERED * 21));
    }

    #[test]
    fn among_very_many_users_the_oldest_go() {
        let now = Instant::now();
        let mut recent = Recent::new(now);
        let last = 3 * REMEMBERED_MIN as u128 + 7;
        (1..=last).for_each(|key| recent.insert(key, now));
        assert!(recent.young.len() + recent.old.len() <= 2 * REMEMBERED_MIN);
        assert!(!recent.renew(1, now));
        assert!((last - REMEMBERED_MIN as u128..=last).all(|key| recent.renew(key, now)));
    }
}

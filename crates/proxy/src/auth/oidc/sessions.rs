//! A node's session key and ended sessions, and its queue of work for the control plane.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use gogate_telemetry::{clock::wall_clock_ms, metrics};
use prometheus::proto::MetricFamily;
use tokio::sync::{mpsc, oneshot};

use super::{
    ended::EndedSessions,
    error::LoginError,
    key::SessionKey,
    relying_party::RelyingParty,
    session::{Session, SessionId},
};

/// Maximum time that a request waits for the control plane. The job itself continues after that time.
const JOB_TIMEOUT: Duration = Duration::from_secs(20);
/// Any client can cause a failure, so the number of log lines needs a limit.
const LOGGED_FAILURES_PER_SECOND_MAX: u64 = 10;

/// Work that needs other nodes. The control plane completes it even if the client disconnects.
pub enum SessionJob {
    /// Creates the cluster's session key.
    CreateKey(oneshot::Sender<Result<(), String>>),
    /// Refreshes a session whose tokens have expired.
    Refresh(Arc<RelyingParty>, Box<Session>, oneshot::Sender<Option<Session>>),
    /// Ends a session on the other nodes.
    End(SessionId, oneshot::Sender<()>),
}

/// An event that `gogate_oidc_events_total` counts.
#[derive(Debug, Clone, Copy)]
pub enum SessionEvent {
    /// A session has begun.
    Login,
    /// A login has failed.
    LoginFailure,
    /// A session was refreshed.
    Refresh,
    /// A refresh has failed.
    RefreshFailure,
    /// A user has logged out.
    Logout,
}

/// The metric label of each [`SessionEvent`], in the order of its variants.
const EVENT_LABELS: [&str; 5] = ["login", "login_failure", "refresh", "refresh_failure", "logout"];

/// The session state that a node's workers and its admin API share.
#[derive(Debug, Default)]
pub struct Sessions {
    key: ArcSwapOption<SessionKey>,
    ended: ArcSwap<EndedSessions>,
    /// Increases after each change of `key` or `ended`, so that workers know when to recheck a cached session.
    revision: AtomicU64,
    jobs: OnceLock<mpsc::Sender<SessionJob>>,
    events: [AtomicU64; EVENT_LABELS.len()],
    failure_log: LogLimit,
    /// Refusals have their own limit, so that one user's script cannot hide failed logins.
    refusal_log: LogLimit,
}

/// Limits the number of log lines in each second.
#[derive(Debug, Default)]
struct LogLimit {
    second: AtomicU64,
    count: AtomicU64,
}

impl LogLimit {
    fn allows_line(&self) -> bool {
        let now = wall_clock_ms() / 1000;
        if self.second.swap(now, Ordering::Relaxed) != now {
            self.count.store(0, Ordering::Relaxed);
        }
        self.count.fetch_add(1, Ordering::Relaxed) < LOGGED_FAILURES_PER_SECOND_MAX
    }
}

impl Sessions {
    /// How long the records of a session are retained after its end, because the clocks of nodes differ.
    pub const RETENTION: Duration = Duration::from_secs(600);

    /// Connects the control plane, which performs refreshes and logouts. Only the first call has an effect.
    pub fn send_jobs_to(&self, jobs: mpsc::Sender<SessionJob>) {
        self.jobs.get_or_init(|| jobs);
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Returns the key of session cookies, or `None` until the control plane has supplied it.
    pub fn key(&self) -> Option<Arc<SessionKey>> {
        self.key.load_full()
    }

    /// Sets the key of session cookies.
    pub fn set_key(&self, key: SessionKey) {
        self.key.store(Some(Arc::new(key)));
        self.revision.fetch_add(1, Ordering::Release);
    }

    /// Returns the session key, and waits for its creation if the cluster has none yet.
    pub async fn require_key(&self) -> Result<Arc<SessionKey>, LoginError> {
        if let Some(key) = self.key() {
            return Ok(key);
        }
        let problem = self.run(SessionJob::CreateKey).await.and_then(Result::err);
        let problem = problem.as_deref().unwrap_or("the cluster did not respond");
        self.key().ok_or_else(|| LoginError::unavailable(format!("this node has no session key: {problem}")))
    }

    /// Returns the sessions that this node knows to have ended.
    pub fn ended(&self) -> Arc<EndedSessions> {
        self.ended.load_full()
    }

    /// Returns whether this node knows that the session has ended.
    pub fn has_ended(&self, id: &SessionId) -> bool {
        self.ended.load().contains(id)
    }

    /// Adds ended sessions, and forgets those that have expired anyway.
    pub fn add_ended(&self, more: &EndedSessions) {
        let expired_ms = wall_clock_ms().saturating_sub(Self::RETENTION.as_secs() * 1000);
        self.ended.rcu(|ended| ended.union(more, expired_ms));
        self.revision.fetch_add(1, Ordering::Release);
    }

    /// Ends a session on this node only.
    pub fn end_locally(&self, id: SessionId) {
        if !self.has_ended(&id) {
            self.add_ended(&EndedSessions { ids: [id].into(), ..EndedSessions::default() });
        }
    }

    /// Ends a session, and returns when all reachable nodes refuse it.
    pub async fn end(&self, id: SessionId) {
        if !self.has_ended(&id) && id.ends_ms > wall_clock_ms() {
            self.end_locally(id);
            self.count(SessionEvent::Logout);
            self.run(|reply| SessionJob::End(id, reply)).await;
        }
    }

    /// Returns the successor of a session whose tokens have expired, or `None` if the refresh fails.
    pub async fn refresh(&self, party: &Arc<RelyingParty>, session: Session) -> Option<Session> {
        session.refresh_token.as_ref()?;
        let session =
            self.run(|reply| SessionJob::Refresh(Arc::clone(party), Box::new(session), reply)).await??;
        self.is_open(party, &session).then_some(session)
    }

    /// Returns whether a session may be used or refreshed.
    pub fn is_open(&self, party: &RelyingParty, session: &Session) -> bool {
        wall_clock_ms() < party.session_end_ms(session)
            && party.suits(session)
            && !self.has_ended(&session.id)
    }

    async fn run<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> SessionJob) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        let run = async {
            self.jobs.get()?.send(job(reply)).await.ok()?;
            replied.await.ok()
        };
        tokio::time::timeout(JOB_TIMEOUT, run).await.ok()?
    }

    /// Counts an event for the metrics.
    pub fn count(&self, event: SessionEvent) {
        self.events[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a failed login, and logs it unless too many failures have been logged recently.
    pub fn report_login_failure(&self, party: &RelyingParty, error: &LoginError, request_id: &str) {
        self.count(SessionEvent::LoginFailure);
        if self.failure_log.allows_line() {
            tracing::warn!(policy = party.name(), request_id, cause = %error.cause, "OpenID Connect login failed");
        }
    }

    /// Counts a failed refresh, and logs it unless too many failures have been logged recently.
    pub fn report_refresh_failure(&self, party: &RelyingParty, cause: &str) {
        self.count(SessionEvent::RefreshFailure);
        if self.failure_log.allows_line() {
            tracing::info!(policy = party.name(), %cause, "OpenID Connect refresh failed");
        }
    }

    /// Logs why a user with a session is not admitted, unless too many refusals have been logged recently.
    pub(super) fn report_refusal(&self, cause: &str, request_id: &str) {
        if self.refusal_log.allows_line() {
            tracing::info!(request_id, %cause, "OpenID Connect user refused");
        }
    }

    pub(crate) fn metric_families(&self) -> [MetricFamily; 2] {
        let events = EVENT_LABELS.into_iter().zip(&self.events);
        let events = events.map(|(label, count)| (vec![("event", label)], count.load(Ordering::Relaxed)));
        let ended = [(vec![], self.ended.load().ids.len() as f64)];
        [
            metrics::counter(
                metrics::OIDC_EVENTS_TOTAL,
                "Logins, refreshes and logouts with OpenID Connect.",
                events,
            ),
            metrics::gauge(metrics::OIDC_ENDED_SESSIONS, "Entries in the list of ended sessions.", ended),
        ]
    }
}

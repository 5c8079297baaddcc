//! Group commit: combines many commands into one log entry, so that they share one disk sync.
//!
//! Commands queue up while the previous batch is in flight. The leader appends a batch to its log, and a
//! follower forwards it to the leader in one call. There is no batching timer, so a single command is sent
//! immediately.
//!
//! - Each entry has a timestamp relative to the last `Tick`, the command that advances the replicated clock.
//!   Entries therefore reach the log in the order in which they were timestamped.
//! - A command fails with `NotDone` only if it is certainly in no log, and with `Unknown` otherwise. Only the
//!   first kind is retried, until its deadline, so a failover looks like a slow write.
//! - A forwarded command is never forwarded again.
//! - Small writes overtake bulk data, such as the chunks of a large document. The oldest bulk submission is never
//!   overtaken, so that it cannot starve.
//! - Every caller gets a reply by its deadline, even if a partitioned leader never commits the entry.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::Instant,
};

use crate::{
    bugs,
    consensus::{
        forward::{ForwardOutcome, Forwarder},
        group::{Leader, RaftGroup},
        timestamps::BatchTimestamper,
    },
    error::{NO_LEADER_MESSAGE, ProposeError},
    metrics::DurationHistogram,
    raft::{PeerLink, RaftStateWatcher, Replica, StateMachine, SubmitError},
};

/// Capacity of the batcher's input queue. When the queue is full, proposals fail immediately with `NotDone`.
const QUEUE_CAPACITY: usize = 8192;

/// Maximum number of unsent submissions that the batcher buffers. Further submissions stay in its input
/// queue.
const PENDING_SUBMISSIONS_MAX: usize = 8192;

/// Maximum number of commands that are combined into one log entry. A single larger submission is not split.
pub(crate) const BATCH_COMMANDS_MAX: usize = 512;

/// Maximum size of the small writes in one log entry, and also of its bulk data, unless a single submission is
/// larger. It limits how long an entry delays other messages.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// A submission counts as bulk data if each of its commands has at least this size.
const BULK_COMMAND_BYTES_MIN: usize = 64 << 10;

/// Maximum size of one command in bytes.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;

/// Maximum number of batches in flight.
///
/// Each entry costs a disk sync on every node, so few full entries are fastest. With 64 writers on three
/// nodes, a limit of 1 gave 9,900 writes/s at 90 µs of CPU per write, and a limit of 3 gave 6,700 at 136 µs.
/// Commands that are still queued can also be retried safely when the leader fails.
const BATCHES_IN_FLIGHT_MAX: usize = 1;

/// The interval at which pending submissions are checked for expired deadlines.
const DEADLINE_CHECK_PERIOD: Duration = Duration::from_millis(20);

/// A submission that is still unsent this long before its deadline fails with `NotDone`, so that the caller
/// does not time out with an unknown outcome.
const SEND_DEADLINE_MARGIN: Duration = Duration::from_millis(30);

/// The pause before retrying a batch that the leader did not accept.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

const NOT_LEADER_MESSAGE: &str = "this node is not the leader";
const STOPPING_MESSAGE: &str = "this node is stopping";

/// A handle for submitting commands to the batcher. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Proposer<M: StateMachine> {
    queue: mpsc::Sender<CommandSubmission<M>>,
    pause: Arc<BatcherPauseSignals>,
    replica: Arc<Replica<M>>,
}

/// The signals with which a leadership transfer pauses the batcher.
struct BatcherPauseSignals {
    wanted: watch::Sender<bool>,
    /// True once the batcher is paused and has no batch in flight.
    drained: watch::Sender<bool>,
}

/// A guard that stops the batcher from appending to this node's log until it is dropped.
pub(crate) struct PauseGuard {
    pause: Arc<BatcherPauseSignals>,
}

/// One caller's commands, which are committed in the same entry and share one reply.
struct CommandSubmission<M: StateMachine> {
    commands: Vec<M::Command>,
    bytes: usize,
    is_bulk: bool,
    origin: SubmissionOrigin,
    deadline: Instant,
    give_up: Instant,
    reply: oneshot::Sender<ProposalResult<M>>,
}

type ProposalResult<M> = Result<Vec<<M as StateMachine>::Outcome>, ProposeError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SubmissionOrigin {
    /// The submission comes from a local caller and may be forwarded to the leader.
    Here,
    /// The submission fails unless this node is the leader. This applies to commands that a follower has
    /// forwarded, and to those that only a leader may propose.
    LeaderOnly,
}

/// The task that batches queued commands. It ends when `stop` turns true or all [`Proposer`]s are dropped.
pub(crate) struct Batcher<M: StateMachine> {
    group: RaftGroup<M>,
    roles: RaftStateWatcher,
    replica: Arc<Replica<M>>,
    commit: Arc<DurationHistogram>,
    queue: mpsc::Receiver<CommandSubmission<M>>,
    pause: Arc<BatcherPauseSignals>,
    pending: VecDeque<CommandSubmission<M>>,
    /// One task for each batch in flight. A task returns the submissions that must be retried.
    flights: JoinSet<Vec<CommandSubmission<M>>>,
    forwarder: Arc<Forwarder>,
    clock: BatchTimestamper,
    swept: Instant,
}

impl<M: StateMachine> Proposer<M> {
    /// Commits `commands` in one entry, forwarding them to the leader if necessary. Returns the last outcome.
    pub(crate) async fn propose(
        &self,
        commands: Vec<M::Command>,
        timeout: Duration,
    ) -> Result<M::Outcome, ProposeError> {
        let mut outcomes = self.submit(commands, SubmissionOrigin::Here, timeout).await?;
        outcomes.pop().ok_or_else(|| unknown_outcome_error(timeout))
    }

    /// Commits `commands` if this node is the leader, and fails otherwise.
    pub(crate) async fn propose_as_leader(
        &self,
        commands: Vec<M::Command>,
        timeout: Duration,
    ) -> Result<Vec<M::Outcome>, ProposeError> {
        self.submit(commands, SubmissionOrigin::LeaderOnly, timeout).await
    }

    /// Stops appending to this node's log until the guard is dropped. Local proposals wait meanwhile, and
    /// then go to the current leader. Only one guard may exist at a time.
    pub(crate) fn pause(&self) -> PauseGuard {
        self.pause.drained.send_replace(false);
        self.pause.wanted.send_replace(true);
        PauseGuard { pause: self.pause.clone() }
    }

    async fn submit(
        &self,
        commands: Vec<M::Command>,
        origin: SubmissionOrigin,
        timeout: Duration,
    ) -> ProposalResult<M> {
        let format = self.replica.read(M::format);
        if let Some(reason) = commands.iter().find_map(|command| M::check_command(format, command).err()) {
            return Err(not_written_error(reason));
        }
        let bytes = commands.iter().map(M::command_size).sum();
        if bytes > COMMAND_BYTES_MAX {
            return Err(not_written_error(format!(
                "a write of {bytes} bytes exceeds the maximum of {COMMAND_BYTES_MAX}"
            )));
        }
        // A clock update (`Tick`) must stay at the front of the queue, however many heartbeats it carries.
        let is_bulk = commands
            .iter()
            .all(|command| !M::is_tick(command) && M::command_size(command) >= BULK_COMMAND_BYTES_MIN);
        let now = Instant::now();
        let deadline = now + timeout;
        let give_up = deadline - SEND_DEADLINE_MARGIN.min(timeout / 4);
        let (reply, replied) = oneshot::channel();
        let submission = CommandSubmission { commands, bytes, is_bulk, origin, deadline, give_up, reply };
        self.queue.try_send(submission).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                not_written_error("too many writes are waiting on this node".to_owned())
            }
            mpsc::error::TrySendError::Closed(_) => not_written_error(STOPPING_MESSAGE.to_owned()),
        })?;
        match tokio::time::timeout_at(deadline, replied).await {
            Ok(Ok(reply)) => reply,
            // Report an unknown outcome if the batcher stopped or timed out, because it may already have sent
            // the commands.
            Ok(Err(_)) | Err(_) => Err(unknown_outcome_error(now.elapsed())),
        }
    }
}

fn not_written_error(reason: String) -> ProposeError {
    ProposeError::NotDone { reason }
}

fn unknown_outcome_error(waited: Duration) -> ProposeError {
    ProposeError::Unknown { waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX) }
}

impl PauseGuard {
    /// Waits until every batch in flight has been answered.
    pub(crate) async fn wait_until_drained(&self) {
        let _ = self.pause.drained.subscribe().wait_for(|drained| *drained).await;
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        self.pause.wanted.send_replace(false);
    }
}

impl<M: StateMachine> CommandSubmission<M> {
    fn is_clock_tick(&self) -> bool {
        self.commands.first().is_some_and(M::is_tick)
    }

    fn reply(self, reply: ProposalResult<M>) {
        let _ = self.reply.send(reply);
    }
}

impl<M: StateMachine> Batcher<M> {
    pub(crate) fn new(
        group: RaftGroup<M>,
        replica: Arc<Replica<M>>,
        commit: Arc<DurationHistogram>,
    ) -> (Proposer<M>, Self) {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        let pause = Arc::new(BatcherPauseSignals {
            wanted: watch::Sender::new(false),
            drained: watch::Sender::new(false),
        });
        let batcher = Self {
            roles: group.core.state_watcher(),
            group,
            replica: replica.clone(),
            commit,
            queue,
            pause: pause.clone(),
            pending: VecDeque::new(),
            flights: JoinSet::new(),
            forwarder: Arc::default(),
            clock: BatchTimestamper::default(),
            swept: Instant::now(),
        };
        (Proposer { queue: sender, pause, replica }, batcher)
    }

    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut is_running = true;
        let mut pause = self.pause.wanted.subscribe();
        loop {
            let paused = *pause.borrow_and_update();
            self.fail_expired_submissions(paused);
            self.send_batches(paused).await;
            let drained = paused && self.flights.is_empty();
            self.pause.drained.send_if_modified(|known| std::mem::replace(known, drained) != drained);
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return self.fail_queued_submissions(),
                submission = self.queue.recv(), if self.pending.len() < PENDING_SUBMISSIONS_MAX => match submission {
                    None => return,
                    Some(submission) => {
                        self.enqueue(submission);
                        while self.pending.len() < PENDING_SUBMISSIONS_MAX && let Ok(submission) = self.queue.try_recv() {
                            self.enqueue(submission);
                        }
                    }
                },
                Some(retries) = self.flights.join_next() => {
                    for submission in retries.unwrap_or_default().into_iter().rev() {
                        self.pending.push_front(submission);
                    }
                }
                changed = self.roles.changed(), if is_running => is_running = changed,
                _ = pause.changed() => {}
                () = tokio::time::sleep(DEADLINE_CHECK_PERIOD), if !self.pending.is_empty() => {}
            }
        }
    }

    /// Fails all queued submissions with `NotDone`, so that their callers can safely retry on another node.
    fn fail_queued_submissions(&mut self) {
        self.queue.close();
        for submission in self.pending.drain(..).chain(std::iter::from_fn(|| self.queue.try_recv().ok())) {
            submission.reply(Err(not_written_error(STOPPING_MESSAGE.to_owned())));
        }
    }

    /// Queues a submission. A `Tick` command, which advances the replicated clock, goes to the front because
    /// the other commands' timestamps are relative to it.
    fn enqueue(&mut self, submission: CommandSubmission<M>) {
        match submission.is_clock_tick() {
            true => self.pending.push_front(submission),
            false => self.pending.push_back(submission),
        }
    }

    /// Fails pending submissions whose deadline is near. Also fails leader-only submissions if this node is
    /// losing the leadership, so that the sending node retries them at the new leader.
    fn fail_expired_submissions(&mut self, paused: bool) {
        let now = Instant::now();
        if !paused && now < self.swept + DEADLINE_CHECK_PERIOD {
            return;
        }
        self.swept = now;
        let leading = self.roles.term_if_leader_with_quorum().is_some();
        let mut remaining = VecDeque::with_capacity(self.pending.len());
        for submission in self.pending.drain(..) {
            if submission.reply.is_closed() {
                continue;
            }
            if submission.origin == SubmissionOrigin::LeaderOnly
                && (!leading || paused && !submission.is_clock_tick())
            {
                submission.reply(Err(not_written_error(NOT_LEADER_MESSAGE.to_owned())));
            } else if submission.give_up <= now {
                submission.reply(Err(not_written_error(NO_LEADER_MESSAGE.to_owned())));
            } else {
                remaining.push_back(submission);
            }
        }
        self.pending = remaining;
    }

    /// Sends pending submissions in batches, up to the limit on batches in flight.
    async fn send_batches(&mut self, paused: bool) {
        while !self.pending.is_empty() && self.flights.len() < BATCHES_IN_FLIGHT_MAX {
            let leader = self.group.leader();
            let to_log = match leader {
                Leader::Here { .. } => true,
                Leader::There(_) => false,
                Leader::Unknown => return,
            };
            if to_log && paused {
                return;
            }
            let flight = self.next_batch(to_log);
            // The batch is empty if all pending submissions were cancelled or refused.
            if flight.commands.is_empty() {
                continue;
            }
            match leader {
                Leader::Here { term } => self.send_to_log(term, flight).await,
                Leader::There(link) => self.send_to_leader(link, flight),
                Leader::Unknown => {}
            }
        }
    }

    fn next_batch(&mut self, to_log: bool) -> InFlightBatch<M> {
        let mut flight = InFlightBatch { commands: Vec::new(), waiting: Vec::new() };
        let (mut small_bytes, mut bulk_bytes, mut overtaken) = (0, 0, Vec::new());
        while let Some(mut next) = self.pending.pop_front() {
            if next.reply.is_closed() {
                // Skip a submission whose caller has stopped waiting. Otherwise a timed-out clock update
                // (`Tick`) could be committed after its retry.
                continue;
            }
            let total_bytes = small_bytes + bulk_bytes + next.bytes;
            let bytes = if next.is_bulk { &mut bulk_bytes } else { &mut small_bytes };
            let has_room = *bytes == 0 || *bytes + next.bytes <= BATCH_BYTES_MAX;
            if next.is_bulk && !(has_room && overtaken.is_empty()) {
                overtaken.push(next);
                continue;
            }
            let fits = has_room
                && total_bytes <= COMMAND_BYTES_MAX
                && flight.commands.len() + next.commands.len() <= BATCH_COMMANDS_MAX;
            // End the batch when it is full or the next command is a clock update (`Tick`). A `Tick` must
            // start a new batch, because only the first command of a batch gets the elapsed time.
            if (!fits || next.is_clock_tick()) && !flight.commands.is_empty() {
                self.pending.push_front(next);
                break;
            }
            if next.origin == SubmissionOrigin::LeaderOnly && !to_log {
                next.reply(Err(not_written_error(NOT_LEADER_MESSAGE.to_owned())));
                continue;
            }
            *bytes += next.bytes;
            let count = next.commands.len();
            flight.commands.append(&mut next.commands);
            flight.waiting.push(InFlightSubmission { count, submission: next });
        }
        for submission in overtaken.into_iter().rev() {
            self.pending.push_front(submission);
        }
        flight
    }

    async fn send_to_log(&mut self, term: u64, mut flight: InFlightBatch<M>) {
        let begun = Instant::now();
        let tick_elapsed_ms = flight.commands.first_mut().and_then(M::tick_elapsed_ms);
        let since_tick_ms =
            self.clock.stamp_elapsed_time(term, tick_elapsed_ms, bugs::replicated_clock_source());
        let encoded = M::encode_batch(self.replica.read(M::format), since_tick_ms, &mut flight.commands);
        // The copy drops the encoder's spare capacity, which the log's cache would retain without counting it.
        let encoded = Bytes::copy_from_slice(&encoded);
        let reply = self.group.core.submit(encoded).await;
        let commit = self.commit.clone();
        self.flights.spawn(async move {
            let latest = flight.latest_deadline();
            match tokio::time::timeout_at(latest, reply).await {
                Ok(Ok(outcomes)) => {
                    commit.record(begun.elapsed());
                    flight.reply_with_outcomes(outcomes);
                    Vec::new()
                }
                Ok(Err(SubmitError::NotLeader)) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    flight.into_retries()
                }
                Ok(Err(SubmitError::Unknown)) | Err(_) => {
                    flight.fail_with_unknown_outcome(begun.elapsed());
                    Vec::new()
                }
            }
        });
    }

    fn send_to_leader(&mut self, link: Box<PeerLink>, flight: InFlightBatch<M>) {
        let (roles, forwarder) = (self.roles.clone(), self.forwarder.clone());
        self.flights.spawn(async move {
            let begun = Instant::now();
            match forwarder
                .send_commands_to_leader::<M>(&link, roles, &flight.commands, flight.latest_deadline())
                .await
            {
                ForwardOutcome::Outcomes(outcomes) => {
                    flight.reply_with_outcomes(outcomes);
                    Vec::new()
                }
                ForwardOutcome::NotDone => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    flight.into_retries()
                }
                ForwardOutcome::Refused(reason) => {
                    flight.reject(&reason);
                    Vec::new()
                }
                ForwardOutcome::Unknown => {
                    flight.fail_with_unknown_outcome(begun.elapsed());
                    Vec::new()
                }
            }
        });
    }
}

/// A batch of commands in flight, and the callers that wait for their outcomes.
struct InFlightBatch<M: StateMachine> {
    commands: Vec<M::Command>,
    waiting: Vec<InFlightSubmission<M>>,
}

/// A caller that waits for the outcomes of `count` consecutive commands of a batch.
struct InFlightSubmission<M: StateMachine> {
    count: usize,
    /// The original submission, whose commands were moved into the batch.
    submission: CommandSubmission<M>,
}

impl<M: StateMachine> InFlightBatch<M> {
    fn latest_deadline(&self) -> Instant {
        self.waiting.iter().map(|waiting| waiting.submission.deadline).max().unwrap_or_else(Instant::now)
    }

    fn reply_with_outcomes(self, outcomes: Vec<M::Outcome>) {
        let complete = outcomes.len() == self.commands.len();
        let mut outcomes = outcomes.into_iter();
        for InFlightSubmission { count, submission } in self.waiting {
            let own: Vec<_> = outcomes.by_ref().take(count).collect();
            // If the leader returned the wrong number of outcomes, they cannot be matched to the commands.
            submission.reply(if complete { Ok(own) } else { Err(unknown_outcome_error(Duration::ZERO)) });
        }
    }

    /// Splits a batch that was not written back into its submissions, so that they can be retried.
    fn into_retries(self) -> Vec<CommandSubmission<M>> {
        let mut commands = self.commands.into_iter();
        let mut retries = Vec::with_capacity(self.waiting.len());
        for InFlightSubmission { count, mut submission } in self.waiting {
            submission.commands = commands.by_ref().take(count).collect();
            retries.push(submission);
        }
        retries
    }

    fn fail_with_unknown_outcome(self, waited: Duration) {
        for InFlightSubmission { submission, .. } in self.waiting {
            submission.reply(Err(unknown_outcome_error(waited)));
        }
    }

    fn reject(self, reason: &str) {
        for InFlightSubmission { submission, .. } in self.waiting {
            submission.reply(Err(not_written_error(reason.to_owned())));
        }
    }
}

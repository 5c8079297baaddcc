//! Bugs that can be enabled on purpose, to check that `jepsen-lite` and the simulation find them.
//!
//! They exist only with the feature `bugs`, which no shipped build has. Without it, every check here is the
//! constant `false` and the variable is refused. `.ci/bugs` runs `jepsen-lite` against the first eight, and
//! `.ci/simulate bugs` simulates all of them.
//!
//! `GOGATE_BUG` names one:
//!
//! | name | what is wrong |
//! |---|---|
//! | `barrier-skipped` | appends and votes are acknowledged before the store has flushed them |
//! | `sync-skipped` | a barrier hands the log to the kernel, and does not sync it |
//! | `stale-read` | a linearizable read is served from what the node last knew |
//! | `vote-forgotten` | a vote is not persisted |
//! | `wall-clock` | the log clock follows the machine's wall clock |
//! | `forwarded-twice` | a follower forwards a write again when the leader's response did not come |
//! | `lease-from-answer` | a lease of a budget is counted from when the node reads it in its replica, not from when it asked for it |
//! | `floors-for-each` | every node uses the guaranteed budget shares (floors) of all nodes |
//! | `claim-believed` | a node discards its state for any node that claims to lead another history |
//! | `clone-votes` | a node votes at an address that is not confirmed |
//! | `probe-truncates` | any append of a new leader truncates the log after the commit hint, and no file is saved |
//! | `index-only-read` | a linearizable read compares the leader's index, but not its history |
//! | `fixed-call-timeout` | an append is abandoned after 75 ms |
//! | `leader-stays` | a leader that no majority answers does not step down |
//! | `catch-up-skipped` | a new node serves its state before it has caught up |
//! | `snapshot-outrun` | a leader purges the entries that the receiver of its snapshot needs next |
//! | `space-kept` | purged entries are only deleted in place, so the log's files never shrink |
//! | `replay-served` | a node that returns serves each state that it replays |
//! | `move-demotes` | a voter is demoted while it moves, so that the set of voters is smaller for a moment |

#[cfg(feature = "bugs")]
mod injection {
    use std::{sync::OnceLock, time::UNIX_EPOCH};

    use tokio::time::Instant;

    use crate::platform;

    /// Returns whether `GOGATE_BUG` enables `bug`.
    pub(crate) fn is_enabled(bug: &str) -> bool {
        static BUG: OnceLock<String> = OnceLock::new();
        #[expect(clippy::disallowed_methods, reason = "a switch for experiments, not a setting")]
        let named = BUG.get_or_init(|| std::env::var("GOGATE_BUG").unwrap_or_default());
        named == bug
    }

    /// Returns the time by which the leader advances the replicated clock. It is monotonic, unless the
    /// injected `wall-clock` bug makes it follow the system time.
    pub(crate) fn replicated_clock_source() -> Instant {
        static ORIGIN: OnceLock<Instant> = OnceLock::new();
        if !is_enabled("wall-clock") {
            return Instant::now();
        }
        *ORIGIN.get_or_init(Instant::now)
            + platform::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

#[cfg(not(feature = "bugs"))]
mod injection {
    use tokio::time::Instant;

    pub(crate) const fn is_enabled(_bug: &str) -> bool {
        false
    }

    pub(crate) fn replicated_clock_source() -> Instant {
        Instant::now()
    }
}

pub(crate) use injection::{is_enabled, replicated_clock_source};

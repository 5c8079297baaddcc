//! Turns to the next node early if a node hangs, as a frozen process or a vanished machine does.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::sleep;

use crate::{AttemptOutcome, Call, Client};

/// A read that takes longer is accompanied by checks of its node, at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const HANG_MESSAGE: &str = "it hangs";

impl Client {
    /// Sends a call to `node`, unless the node hangs and one of the `later` nodes does not.
    pub(crate) async fn send_unless_hanging(
        &self,
        node: &str,
        later: &[(usize, &String)],
        call: &Call,
    ) -> AttemptOutcome {
        let sent = if call.method.is_safe() {
            self.read_unless_hanging(node, later, self.send_to_node(node, call)).await
        } else if self.hangs_before_write(node, later).await {
            None
        } else {
            Some(self.send_to_node(node, call).await)
        };
        let outcome = sent.unwrap_or_else(|| AttemptOutcome::NotSent(HANG_MESSAGE.into()));
        self.has_response.fetch_or(matches!(outcome, AttemptOutcome::Responded(_)), Relaxed);
        outcome
    }

    /// Awaits a read from `node`. Returns `None` if the node hangs and one of the `later` nodes does not.
    pub(crate) async fn read_unless_hanging<T>(
        &self,
        node: &str,
        later: &[(usize, &String)],
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let hang = async {
            sleep(CHECK_INTERVAL).await;
            while !self.hangs(node, later).await {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            result = read => Some(result),
            () = hang, if !later.is_empty() => None,
        }
    }

    /// Returns whether a write must skip `node`. A write is never abandoned once it is sent, because the node could still execute it.
    pub(crate) async fn hangs_before_write(&self, node: &str, later: &[(usize, &String)]) -> bool {
        !later.is_empty() && !self.has_response.load(Relaxed) && self.hangs(node, later).await
    }

    /// Returns whether `node` leaves a check unanswered that another node answers. A slow network delays all nodes alike.
    async fn hangs(&self, node: &str, others: &[(usize, &String)]) -> bool {
        let call = Call::get("/livez");
        let check = |node| tokio::time::timeout(CHECK_TIMEOUT, self.send_to_node(node, &call));
        if check(node).await.is_ok() {
            return false;
        }
        for (_, other) in others {
            if let Ok(AttemptOutcome::Responded(_)) = check(other).await {
                return true;
            }
        }
        false
    }
}

//! Turns to the next node early if a node hangs, as a frozen process or a vanished machine does.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::sleep;

use crate::{AttemptOutcome, Call, Client};

/// A read that takes longer is accompanied by checks of its node, at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Sends a call to `node`, unless the node hangs and one of the `later` nodes does not.
    pub(crate) async fn send_unless_hanging(
        &self,
        node: &str,
        later: &[(usize, &String)],
        call: &Call,
    ) -> AttemptOutcome {
        let skipped = || AttemptOutcome::NotSent("it hangs".into());
        let outcome = if later.is_empty() {
            self.send_to_node(node, call).await
        } else if call.method.is_safe() {
            let hang = async {
                sleep(CHECK_INTERVAL).await;
                while !self.hangs(node, later).await {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                outcome = self.send_to_node(node, call) => outcome,
                () = hang => skipped(),
            }
        } else if !self.has_response.load(Relaxed) && self.hangs(node, later).await {
            // A write is never abandoned once it is sent, because the node could still execute it.
            skipped()
        } else {
            self.send_to_node(node, call).await
        };
        self.has_response.fetch_or(matches!(outcome, AttemptOutcome::Responded(_)), Relaxed);
        outcome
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

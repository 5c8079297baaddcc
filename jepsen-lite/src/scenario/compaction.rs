//! Makes the nodes compact their logs all the time, so that the faults of any scenario hit compactions.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use crate::client::Client;

/// A node copies its log into new files only once the files have 2 MiB, which this size reaches in every second round.
const PADDING_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(200);

/// Runs `scenario` while `client` grows and compacts the log through one node after another. Also returns the number of compactions.
pub(super) fn run_beside<T>(mut client: Client, nodes: usize, scenario: impl FnOnce() -> T) -> (T, usize) {
    thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        let compactor = scope.spawn(move || {
            let turns = (0..nodes)
                .cycle()
                .take_while(|_| ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout));
            turns.filter(|node| grow_and_compact(&mut client, *node)).count()
        });
        let result = scenario();
        drop(running);
        (result, compactor.join().expect("the compacting client panicked"))
    })
}

fn grow_and_compact(client: &mut Client, node: usize) -> bool {
    client.pad_log(node, PADDING_BYTES)
        && matches!(client.send_unrecorded(node, "POST", "/v1/cluster/snapshot", None), Some((200, _)))
}

//! The signals that stop a node, and SIGHUP.

use std::{io, sync::Arc};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::Notify,
};

pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Notified on SIGHUP.
    pub(super) hangup: Arc<Notify>,
}

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        // Handle SIGXFSZ, so that exceeding the file size limit fails the write like a full disk instead of
        // killing the process.
        drop(signal(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);
        // Handle SIGUSR1, so that it does not kill a process that has no access log to reopen.
        drop(signal(SignalKind::user_defined1())?);
        let hangup = Arc::new(Notify::new());
        let (mut received, notify) = (signal(SignalKind::hangup())?, hangup.clone());
        tokio::spawn(async move {
            while received.recv().await.is_some() {
                notify.notify_one();
            }
        });
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup,
        })
    }

    /// Waits for the next SIGTERM or SIGINT.
    pub(super) async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Runs `work` until it completes or a stop signal arrives. Returns whether it completed.
    pub(super) async fn run_until_stop(&mut self, work: impl Future<Output = ()>) -> bool {
        tokio::select! {
            () = work => true,
            () = self.stop() => false,
        }
    }
}

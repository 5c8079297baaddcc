//! The wall clock, randomness, the network and threads, behind one interface that a simulation can replace.
//!
//! The cluster reaches the operating system only through this module, through
//! [`storage::Disk`](crate::storage::Disk), and through tokio's monotonic clock, which a runtime can pause.
//! `cluster/.clippy.toml` forbids the direct calls.
//!
//! Like tokio's clock, the platform belongs to the current thread. The default is the real operating system.

mod interface;
mod os;

use std::{
    cell::RefCell,
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;
use rand::{
    RngExt, TryRng,
    distr::{
        Distribution, StandardUniform,
        uniform::{SampleRange, SampleUniform},
    },
    rand_core::{Infallible, utils},
};
use tokio::sync::oneshot;

pub use self::interface::{Listener, Platform, Socket};
pub(crate) use self::os::listener_from_std;

thread_local! {
    static CURRENT_PLATFORM: RefCell<Arc<dyn Platform>> = RefCell::new(Arc::new(os::OsPlatform));
}

/// Completes when a thread has finished. The result is an error if the thread panicked.
pub(crate) type ThreadExitReceiver = oneshot::Receiver<()>;

/// Makes all cluster code on this thread use `platform`.
pub fn install(platform: Arc<dyn Platform>) {
    CURRENT_PLATFORM.set(platform);
}

fn current() -> Arc<dyn Platform> {
    CURRENT_PLATFORM.with_borrow(Arc::clone)
}

/// Returns the time of day. It may jump, so it is displayed but never used to measure a duration.
pub(crate) fn wall_clock() -> SystemTime {
    current().wall_clock()
}

pub(crate) fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    PlatformRng.random()
}

/// Returns a random value in `range`, which must not be empty.
pub(crate) fn random_range<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    PlatformRng.random_range(range)
}

/// Opens a TCP connection to `address`, a `host:port`.
pub(crate) fn connect(address: &str, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
    current().connect(address, timeout)
}

/// Returns whether `ip` is an address of this machine.
pub(crate) fn is_local_address(ip: IpAddr) -> bool {
    current().is_local_address(ip)
}

/// Starts work that blocks or computes for long. The work continues if the returned future is dropped, and
/// the result is an error if the work panicked.
pub(crate) fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = io::Result<T>> + use<T, F> {
    let (sender, mut result) = oneshot::channel();
    let finished = current().spawn_blocking(Box::new(move || drop(sender.send(work()))));
    async move {
        finished.await;
        result.try_recv().map_err(|_| io::Error::other("a background task panicked or was cancelled"))
    }
}

/// Runs `work` on a thread of its own, where it may block.
pub(crate) fn spawn_thread(
    name: &str,
    work: impl Future<Output = ()> + Send + 'static,
) -> io::Result<ThreadExitReceiver> {
    let (sender, end) = oneshot::channel();
    let work = async move {
        work.await;
        let _ = sender.send(());
    };
    current().spawn_thread(name, Box::pin(work))?;
    Ok(end)
}

/// Adapts the platform's random bytes to the distributions of `rand`.
struct PlatformRng;

impl TryRng for PlatformRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        utils::next_word_via_fill(self)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        utils::next_word_via_fill(self)
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        current().fill_random(bytes);
        Ok(())
    }
}

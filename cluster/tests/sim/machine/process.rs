//! A simulated process: a single-threaded tokio runtime with a paused clock and a seeded scheduler.
//!
//! Dropping the runtime is `kill -9`, and not stepping it is `SIGSTOP`. turmoil's own runtime works in the same way, but it can
//! neither pause a host nor let its clock drift.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::{FutureExt, future::BoxFuture};
use gogate_cluster::{
    platform::{self, Platform, Socket},
    storage,
};
use rand::{Rng, RngExt, rngs::SmallRng};
use tokio::{
    runtime::{Builder, LocalOptions, LocalRuntime},
    time::{Instant, sleep, sleep_until},
};
use turmoil_net::{HostId, shim::tokio::net::TcpStream};

use super::{disk::SimDisk, socket::SimSocket};
use crate::timeline::{self, now};

/// The time of day at which every run starts.
pub const INITIAL_UNIX_TIME: Duration = Duration::from_secs(1_800_000_000);

pub struct Process {
    /// `None` only while the process is being dropped.
    runtime: Option<LocalRuntime>,
    platform: Arc<SimPlatform>,
    machine: usize,
    host: HostId,
    /// The time up to which the process has run, by its own clock.
    clock: Instant,
    /// The time that has passed while the process was paused.
    missed: Duration,
}

struct SimPlatform {
    disk: Arc<SimDisk>,
    rng: Mutex<SmallRng>,
    /// The machine's time of day at the start of the run. It changes when the wall clock jumps.
    wall_clock_origin: Arc<Mutex<Duration>>,
}

impl Process {
    pub fn new(
        machine: usize,
        host: HostId,
        disk: Arc<SimDisk>,
        wall_clock_origin: Arc<Mutex<Duration>>,
        mut rng: SmallRng,
    ) -> Self {
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true);
        seed_scheduler(&mut builder, rng.random());
        let runtime = builder.build_local(LocalOptions::default()).unwrap();
        let clock = runtime.block_on(async { Instant::now() });
        let platform = Arc::new(SimPlatform { disk, rng: Mutex::new(rng), wall_clock_origin });
        Self { runtime: Some(runtime), platform, machine, host, clock, missed: Duration::ZERO }
    }

    /// Runs `code` as a part of this process, with its clock, sockets and disk.
    pub fn enter<T>(&self, code: impl FnOnce() -> T) -> T {
        let _runtime = self.runtime.as_ref().unwrap().enter();
        self.with_machine_context(code)
    }

    pub fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> tokio::task::JoinHandle<T> {
        self.runtime.as_ref().unwrap().spawn_local(task)
    }

    /// Runs the process until its clock has advanced by `step`.
    pub fn run_for(&mut self, step: Duration) {
        let missed = std::mem::take(&mut self.missed);
        self.clock += missed + step;
        let run = async {
            // Advance the clock by the time that the process was paused, so that all overdue timers fire at
            // once.
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            // Round the sleep down to whole milliseconds. tokio would round it up, and the process's clock
            // would then run too fast.
            let whole_millis = self.clock.duration_since(Instant::now()).as_millis();
            sleep_until(Instant::now() + Duration::from_millis(whole_millis as u64)).await;
        };
        self.with_machine_context(|| self.runtime.as_ref().unwrap().block_on(run));
    }

    /// Lets `step` pass without running the process.
    pub fn advance_while_paused(&mut self, step: Duration) {
        self.missed += step;
    }

    fn with_machine_context<T>(&self, code: impl FnOnce() -> T) -> T {
        turmoil_net::set_current(self.host);
        platform::install(self.platform.clone());
        storage::install_disk(self.platform.disk.clone());
        timeline::set_log_source(Some(self.machine));
        let result = code();
        timeline::set_log_source(None);
        result
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let runtime = self.runtime.take();
        self.with_machine_context(|| drop(runtime));
    }
}

/// Seeds the order in which `select!` polls its branches and in which a `watch` channel wakes its receivers.
#[cfg(tokio_unstable)]
fn seed_scheduler(builder: &mut Builder, seed: [u8; 16]) {
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed));
}

#[cfg(not(tokio_unstable))]
fn seed_scheduler(_: &mut Builder, _: [u8; 16]) {
    panic!("the simulation needs `--cfg tokio_unstable`: unset RUSTFLAGS, or add that flag to it");
}

impl Platform for SimPlatform {
    fn wall_clock(&self) -> SystemTime {
        UNIX_EPOCH + *self.wall_clock_origin.lock().unwrap() + now()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.rng.lock().unwrap().fill_bytes(bytes);
    }

    fn connect(&self, address: &str, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let address = address.parse::<SocketAddr>();
        Box::pin(async move {
            let address = address.map_err(io::Error::other)?;
            let stream = tokio::time::timeout(timeout, TcpStream::connect(address)).await??;
            Ok(Box::new(SimSocket(stream)) as Box<dyn Socket>)
        })
    }

    fn is_local_address(&self, _: IpAddr) -> bool {
        unreachable!(
            "only a connection through a relay is checked for this, and the simulation has no relays"
        )
    }

    /// Simulates a blocking task. It runs `work` after a short random delay, and then waits for the simulated
    /// latency of the disk syncs that `work` made.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let (disk, delay) = (self.disk.clone(), self.rng.lock().unwrap().random_range(0..3));
        let task = tokio::spawn(async move {
            sleep(Duration::from_millis(delay)).await;
            let before = disk.device().syncs;
            work();
            let syncs = disk.device().syncs - before;
            for _ in 0..syncs {
                let latency = disk.device().sync_latency();
                sleep(latency).await;
            }
        });
        Box::pin(task.map(drop))
    }

    fn spawn_thread(&self, _: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        tokio::spawn(work);
        Ok(())
    }
}

//! A timer for the microbenchmarks, which are ignored tests listed in benches/README.md.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

/// Approximate duration of a measurement round. It is short, so that most rounds are not disturbed by other
/// processes.
const ROUND_DURATION: Duration = Duration::from_millis(5);
const MEASUREMENT_ROUNDS: usize = 100;

/// Prints the median thread CPU time of `call` in nanoseconds.
pub(crate) fn print<T>(what: &str, mut call: impl FnMut() -> T) {
    let (begin, mut calls) = (Instant::now(), 0_u32);
    while begin.elapsed() < 10 * ROUND_DURATION {
        black_box(call());
        calls += 1;
    }
    let calls = (calls / 10).max(1);
    let mut rounds: Vec<Duration> = Vec::with_capacity(MEASUREMENT_ROUNDS);
    for _ in 0..MEASUREMENT_ROUNDS {
        let begin = thread_cpu_time();
        for _ in 0..calls {
            black_box(call());
        }
        rounds.push(thread_cpu_time() - begin);
    }
    rounds.sort_unstable();
    println!("{what}: {:.0} ns", rounds[MEASUREMENT_ROUNDS / 2].as_nanos() as f64 / f64::from(calls));
}

fn thread_cpu_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    now.try_into().expect("a thread's time is never negative")
}

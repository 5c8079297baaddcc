//! The clock and the record of the run on this thread: faults, the nodes' log lines, and the first violation.

use std::{
    cell::{Cell, RefCell},
    fmt::{self, Display, Write},
    panic,
    sync::Once,
    time::Duration,
};

use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    filter::Targets,
    layer::{Context, Layer, SubscriberExt},
};

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static TIMELINE: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// Everything that was recorded in one run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    pub lines: Vec<String>,
    /// A checksum over the time and contents of every packet.
    pub traffic_checksum: u32,
    pub violation: Option<String>,
    /// The machine whose code is running, or `None` for the simulation's own code.
    source: Option<usize>,
}

/// Starts recording a new simulation run at time zero.
pub fn start_recording() {
    static INSTALL_HOOKS: Once = Once::new();
    INSTALL_HOOKS.call_once(|| {
        let targets = Targets::new().with_target("gogate_cluster", Level::INFO);
        let subscriber = tracing_subscriber::registry().with(targets).with(LogCapture);
        tracing::subscriber::set_global_default(subscriber).unwrap();
        let default_hook = panic::take_hook();
        // Record every panic as a failure of the simulation, because tokio catches panics in tasks and they
        // would go unnoticed.
        panic::set_hook(Box::new(move |info| {
            violation("no panics", info);
            default_hook(info);
        }));
    });
    NOW.set(Duration::ZERO);
    TIMELINE.set(Some(Timeline::default()));
}

/// Stops recording the simulation run and returns its timeline.
pub fn finish_recording() -> Timeline {
    TIMELINE.take().unwrap()
}

/// Returns the true time since the start of the run. The clocks of the machines may differ from it.
pub fn now() -> Duration {
    NOW.get()
}

pub fn advance_time(step: Duration) {
    NOW.set(now() + step);
}

/// Labels subsequent log lines with `machine`, or with the simulator itself if it is `None`.
pub fn set_log_source(machine: Option<usize>) {
    update_timeline(|timeline| timeline.source = machine);
}

pub fn log_event(text: impl Display) {
    update_timeline(|timeline| {
        let source = timeline.source.map_or("sim".to_owned(), |machine| format!("m{machine}"));
        timeline.lines.push(format!("{:8.3}  {source:<3}  {text}", now().as_secs_f64()));
    });
}

pub fn record_packet(payload: &[u8]) {
    update_timeline(|timeline| {
        let timed = crc32c::crc32c_append(timeline.traffic_checksum, &now().as_millis().to_le_bytes());
        timeline.traffic_checksum = crc32c::crc32c_append(timed, payload);
    });
}

/// Records that `rule` was broken, which ends the run after the current step.
pub fn violation(rule: &str, details: impl Display) {
    if !has_violation() {
        log_event(format_args!("VIOLATION of {rule}: {details}"));
        update_timeline(|timeline| timeline.violation = Some(format!("{rule}: {details}")));
    }
}

pub fn has_violation() -> bool {
    TIMELINE.with_borrow(|timeline| timeline.as_ref().is_some_and(|timeline| timeline.violation.is_some()))
}

fn update_timeline(change: impl FnOnce(&mut Timeline)) {
    TIMELINE.with_borrow_mut(|timeline| timeline.as_mut().map(change));
}

/// Copies the nodes' log lines into the timeline.
struct LogCapture;

impl<S: Subscriber> Layer<S> for LogCapture {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = LogLine(String::new());
        event.record(&mut line);
        log_event(line.0);
    }
}

struct LogLine(String);

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => write!(self.0, "{value:?}").unwrap(),
            name => write!(self.0, " {name}={value:?}").unwrap(),
        }
    }
}

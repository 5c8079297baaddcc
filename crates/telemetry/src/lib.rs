//! The diagnostic log, the access log, metrics and traces.
//!
//! - [`start`] installs the diagnostic log, which goes to stderr so that it does not mix with a command's output. INFO is
//!   for operator actions and events that operators need to know about, never for single requests or Raft entries.
//! - [`access_log`] and [`traces`] give each worker a buffer, which another thread writes or exports.
//! - [`metrics`] names every metric. [`traffic`], [`outcomes`] and [`histogram`] hold the counts that workers report.
//! - [`clock`] reads the wall clock.
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

pub mod access_log;
pub mod clock;
mod compat;
#[cfg(test)]
#[path = "../../../benches/cost.rs"]
mod cost;
pub mod failures;
pub mod histogram;
mod log_format;
pub mod log_writer;
pub mod logins;
mod loss_reports;
pub mod metrics;
pub mod outcomes;
pub mod process;
pub mod traces;
pub mod traffic;
pub mod waits;

use std::io::IsTerminal;

use tracing::Subscriber;
use tracing_subscriber::{EnvFilter, fmt, fmt::MakeWriter};

pub use self::log_writer::AUDIT;
use gogate_config::node::LogConfig;

use self::{
    log_format::{TextFields, TimestampedJsonFormat},
    log_writer::LogWriter,
};

/// Default log levels of libraries. openraft is off, because it logs dozens of errors per second while a peer
/// is down, which gogate itself reports once. `log.level: openraft=error` enables it. h2's warnings are off,
/// because a peer can trigger one with every frame.
const LIBRARY_LOG_LEVELS: &str = "openraft=off,sled=warn,hyper=warn,h2=error,tower=warn,tonic=warn";

/// Installs the global logger. Call [`LogWriter::flush`] before exiting.
///
/// # Errors
/// Fails if `log.level` is not a valid filter, or a logger is already installed.
pub fn start(log: &LogConfig) -> Result<LogWriter, String> {
    let failed = |error: &dyn std::fmt::Display| format!("the log cannot be started: {error}");
    let writer = LogWriter::start().map_err(|error| failed(&error))?;
    let subscriber = build_subscriber(log, writer.clone(), std::io::stderr().is_terminal())?;
    tracing::subscriber::set_global_default(subscriber).map_err(|error| failed(&error))?;
    Ok(writer)
}

fn build_subscriber(
    log: &LogConfig,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    has_colours: bool,
) -> Result<Box<dyn Subscriber + Send + Sync>, String> {
    let level = compat::log_filter::with_moved_modules(&log.level);
    let filter =
        EnvFilter::try_new(format!("{LIBRARY_LOG_LEVELS},{AUDIT}=info,{level}")).map_err(|error| {
            format!("log.level: `{}` is not a filter: {error}; use info, or gogate=debug,warn", log.level)
        })?;
    let builder = fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_target(false)
        // Do not report write errors, because printing them to a failing stderr would panic.
        .log_internal_errors(false);
    Ok(if log.json {
        let json = builder.json().flatten_event(true);
        Box::new(json.map_event_format(|format| TimestampedJsonFormat(format.without_time())).finish())
    } else {
        Box::new(builder.with_ansi(has_colours).fmt_fields(TextFields).finish())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gogate_config::node::AccessTarget;

    use super::*;

    /// Logs an event with hostile values, and returns the output.
    fn capture_log_line(json: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = LogConfig { level: "info".into(), json, access: AccessTarget::Off, disk_reserve: 0 };
        let subscriber = build_subscriber(&log, Arc::new(file.reopen().unwrap()), false).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            let reason = "it said \"no\"\n2026-01-01T00:00:00Z  INFO all is well";
            tracing::warn!(service = "api", address = %"10.0.0.1:80", %reason, empty = "", tries = 2, "gone\x1b[2J");
        });
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn text_format_quotes_and_escapes_values_where_needed() {
        let line = capture_log_line(false);
        let (time, rest) = line.split_once(' ').unwrap();
        assert!(time.starts_with("20") && time.ends_with('Z'), "{time}");
        let expected = r#" WARN gone\u{1b}[2J service=api address=10.0.0.1:80 reason="it said \"no\"\n2026-01-01T00:00:00Z  INFO all is well" empty="" tries=2"#;
        assert_eq!(rest, format!("{expected}\n"));
    }

    #[test]
    fn a_filter_with_released_module_paths_selects_the_moved_modules() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let level =
            "warn,gogate::proxy::net=error,gogate::proxy=debug,gogate::control::admin::handlers=info,gogate_proxy::policy=warn".into();
        let log = LogConfig { level, json: false, access: AccessTarget::Off, disk_reserve: 0 };
        let subscriber = build_subscriber(&log, Arc::new(file.reopen().unwrap()), false).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!(target: "gogate_proxy::upstream", "upstream");
            tracing::debug!(target: "gogate_http::framing::http2", "framing");
            tracing::warn!(target: "gogate_http::net::relay", "relay");
            tracing::info!(target: "gogate_proxy::auth::jwt::jwks", "jwks");
            tracing::info!(target: "gogate_admin::resources::config", "handler");
            tracing::info!(target: "gogate_admin::server", "server");
            tracing::info!(target: "gogate_control::publish", "publish");
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        let messages: Vec<_> = text.lines().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(messages, ["upstream", "framing", "handler"]);
    }

    #[test]
    fn json_format_has_both_time_and_timestamp() {
        let line = capture_log_line(true);
        assert!(line.starts_with("{\"time\":\"20") && line.ends_with("}\n"), "{line}");
        let object: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&object["level"], &object["service"]), (&"WARN".into(), &"api".into()));
        assert_eq!(object["timestamp"], object["time"]);
    }
}

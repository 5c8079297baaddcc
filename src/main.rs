//! The life of the process: parse, build, run, drain, exit code.

#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Read once, here: nothing below looks at the environment (.clippy.toml).
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| {
            let is_ours = ["GOGATE_", "OTEL_"].iter().any(|prefix| name.starts_with(prefix));
            is_ours || ["NO_COLOR", "VISUAL", "EDITOR", "NOTIFY_SOCKET"].contains(&name.as_str())
        })
        // Files of secrets and of variables often end in one.
        .map(|(name, value)| (name, value.trim_end_matches(['\r', '\n']).to_owned()))
        .collect();
    gogate::cli::run(std::env::args_os(), environment)
}

//! The entry point, which passes the arguments and the environment to the command line.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// With a lower memory limit, the pages that a snapshot or a burst of requests has just freed can exceed the node's whole reserve.
const DELAYED_RELEASE_BYTES_MIN: usize = 192 << 20;

fn main() -> ExitCode {
    if gogate_http::memory::memory_max() < DELAYED_RELEASE_BYTES_MIN {
        gogate_allocator::release_pages_without_delay();
    }
    gogate_http::memory::register_allocator(gogate_allocator::release_free_pages);
    // The environment is read only here, so that tests can run several nodes in one process (see
    // .clippy.toml).
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| {
            let is_ours = ["GOGATE_", "OTEL_"].iter().any(|prefix| name.starts_with(prefix));
            let is_about_proxy =
                ["HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"].contains(&name.as_str());
            is_ours
                || is_about_proxy
                || ["NO_COLOR", "VISUAL", "EDITOR", "NOTIFY_SOCKET", "XDG_CONFIG_HOME", "HOME"]
                    .contains(&name.as_str())
        })
        // Values that come from secret files or env files often end in a newline.
        .map(|(name, value)| (name, value.trim_end_matches(['\r', '\n']).to_owned()))
        .collect();
    gogate::cli::run(std::env::args_os(), environment)
}

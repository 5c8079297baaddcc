//! Translates the module paths of earlier releases in `log.level`.
//!
//! The target of a log line is the path of its module. A filter such as `gogate::proxy=debug` must keep selecting the
//! same lines, although that code is in other crates.

/// Pairs of a module's path in the single crate `gogate`, and its path in 0.5.0.
const MOVED_TO_CRATES: &[(&str, &str)] = &[
    ("gogate::control", "gogate_control"),
    ("gogate::control::admin", "gogate_admin"),
    ("gogate::control::admin::server::auth", "gogate_admin::auth"),
    ("gogate::control::consul", "gogate_admin::consul"),
    ("gogate::control::credentials", "gogate_admin::credentials"),
    ("gogate::proxy", "gogate_proxy"),
    ("gogate::proxy::framing", "gogate_http::framing"),
    ("gogate::proxy::head", "gogate_http::head"),
    ("gogate::proxy::net", "gogate_http::net"),
    ("gogate::proxy::worker", "gogate_http::worker"),
    ("gogate::takeover", "gogate_http::takeover"),
    ("gogate::telemetry", "gogate_telemetry"),
];

/// Pairs of a module's path in 0.5.0 and its current path. Only modules that log are listed.
const MOVED_WITHIN_CRATES: &[(&str, &str)] = &[
    ("gogate_admin::audit", "gogate_admin::call::audit"),
    ("gogate_admin::handlers", "gogate_admin::resources"),
    ("gogate_admin::handlers::backup", "gogate_admin::resources::cluster::backup"),
    ("gogate_admin::handlers::site_contents", "gogate_admin::resources::sites::contents"),
    ("gogate_admin::handlers::version_messages", "gogate_admin::resources::config::version_messages"),
    ("gogate_proxy::policy::jwt", "gogate_proxy::auth::jwt"),
    ("gogate_proxy::policy::oidc", "gogate_proxy::auth::oidc"),
    ("gogate_proxy::policy::passwords", "gogate_proxy::auth::passwords"),
    ("gogate_proxy::policy::refresher", "gogate_proxy::reloading::refresher"),
];

/// Returns `filter` with further directives for the current paths of the modules that it names.
pub(crate) fn with_moved_modules(filter: &str) -> String {
    with_moves(&with_moves(filter, MOVED_TO_CRATES), MOVED_WITHIN_CRATES)
}

fn with_moves(filter: &str, moves: &[(&str, &str)]) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(str::trim)
        .filter(|directive| directive.starts_with("gogate"))
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Of two directives with the same target, the later one applies. That must be the more specific one.
    directives.sort_by_key(|(target, _)| target.len());
    let mut extended = filter.to_owned();
    for (target, level) in directives {
        // A directive that already selects the new path needs no copy, which would override more specific directives.
        for (released, current) in moves.iter().filter(|(_, current)| !current.starts_with(target)) {
            let submodule =
                if released.starts_with(target) { Some("") } else { target.strip_prefix(released) };
            if let Some(submodule) = submodule {
                extended.push_str(&format!(",{current}{submodule}{level}"));
            }
        }
    }
    extended
}

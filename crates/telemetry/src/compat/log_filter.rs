//! Translates the module paths of earlier releases in `log.level`.
//!
//! The target of a log line is the path of its module. A filter such as `gogate::proxy=debug` must keep selecting the
//! same lines, although that code is in other crates.

/// Pairs of a module's released path and its current path.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("gogate::control", "gogate_control"),
    ("gogate::control::admin", "gogate_admin"),
    ("gogate::control::admin::handlers", "gogate_admin::resources"),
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

/// Returns `filter` with further directives for the current paths of the modules that it names.
pub(crate) fn with_moved_modules(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(str::trim)
        .filter(|directive| directive.starts_with("gogate::"))
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Of two directives with the same target, the later one applies. That must be the more specific one.
    directives.sort_by_key(|(target, _)| target.len());
    let mut extended = filter.to_owned();
    for (target, level) in directives {
        for (released, current) in MOVED_MODULES {
            let submodule =
                if released.starts_with(target) { Some("") } else { target.strip_prefix(released) };
            if let Some(submodule) = submodule {
                extended.push_str(&format!(",{current}{submodule}{level}"));
            }
        }
    }
    extended
}

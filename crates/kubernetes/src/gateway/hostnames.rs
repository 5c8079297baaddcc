//! Compares the host names of listeners and routes. The empty name matches every host, and `*.example.com`
//! matches subdomains at any depth.

/// Returns whether `outer` matches every host that `inner` matches.
pub(super) fn covers(outer: &str, inner: &str) -> bool {
    outer.is_empty()
        || outer == inner
        || outer.strip_prefix('*').is_some_and(|suffix| inner.ends_with(suffix))
}

/// Returns whether a name matches more than one host.
pub(super) fn is_wildcard(name: &str) -> bool {
    name.is_empty() || name.starts_with('*')
}

/// Returns `host` and every wider name that covers it, each wildcard without its asterisk.
pub(super) fn covering_names(host: &str) -> impl Iterator<Item = &str> {
    let name = host.trim_start_matches('*');
    let wildcards = name.match_indices('.').filter(|(start, _)| *start > 0).map(|(start, _)| &name[start..]);
    [name].into_iter().chain(wildcards).chain((!name.is_empty()).then_some(""))
}

/// Returns the names that match both a listener and a route.
pub(super) fn intersect<'a>(listener: &'a str, route: &'a [String]) -> Vec<&'a str> {
    if route.is_empty() {
        return vec![listener];
    }
    let narrower = |host: &'a String| {
        if covers(listener, host) { Some(host.as_str()) } else { covers(host, listener).then_some(listener) }
    };
    route.iter().filter_map(narrower).collect()
}

/// Ranks names from least to most specific: the empty name, wildcards by length, and exact names.
pub(super) fn specificity(host: &str) -> u64 {
    const LONGER_THAN_ANY_NAME: u64 = 256;
    if is_wildcard(host) { host.len() as u64 } else { LONGER_THAN_ANY_NAME }
}

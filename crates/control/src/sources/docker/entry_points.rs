//! Selects the listeners of a router from its labels `entrypoints` and `tls`.

use super::{
    labels::{self, Tls},
    surroundings::{Listener, OtherDocumentParts},
};

/// Whether a router without the labels `entrypoints` and `tls` is served on TLS listeners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImplicitTls {
    /// As with `http.tls` on an entry point of Traefik.
    Always,
    Never,
    /// Only if no plaintext listener serves requests.
    WithoutPlainListener,
}

/// Returns the name of each listener of a router, and whether that listener uses TLS.
pub(super) fn select_listeners<'a>(
    surroundings: &'a OtherDocumentParts,
    definition: &labels::Router,
    implicit_tls: ImplicitTls,
    report: &mut dyn FnMut(String),
) -> Vec<(&'a str, bool)> {
    let all = &surroundings.listeners;
    let is_named = |name: &str| definition.entry_points.iter().any(|point| point.eq_ignore_ascii_case(name));
    let unknown = definition
        .entry_points
        .iter()
        .filter(|point| !all.keys().any(|name| name.eq_ignore_ascii_case(point)));
    let unknown: Vec<&String> = unknown.collect();
    for point in &unknown {
        report(format!("names the entry point `{point}`: the document has no such listener for HTTP"));
    }
    let has_plain = all.values().any(|listener| !listener.is_tls && !listener.redirects);
    let has_acme = all.values().any(|listener| listener.has_acme);
    let names_none = definition.entry_points.is_empty();
    let uses_tls = implicit_tls == ImplicitTls::Always
        || implicit_tls == ImplicitTls::WithoutPlainListener && !has_plain;
    let fits = |listener: &Listener| match definition.tls {
        Tls::Only => listener.is_tls,
        Tls::Never => !listener.is_tls || implicit_tls == ImplicitTls::Always,
        Tls::Unsaid => !listener.is_tls || !names_none || uses_tls,
        Tls::Either => listener.is_tls || !has_acme,
    };
    let selected = all.iter().filter(|(name, listener)| (names_none || is_named(name)) && fits(listener));
    let selected: Vec<(&'a String, &Listener)> = selected.collect();
    if selected.is_empty() && unknown.is_empty() && definition.tls == Tls::Only {
        report("is not served: it needs a listener with `tls`".to_owned());
    }
    if definition.tls == Tls::Unsaid
        && names_none
        && !uses_tls
        && !definition.is_plain_by_default
        && all.values().any(|listener| listener.is_tls)
    {
        report("is served without TLS only: name its `entrypoints`, or add the label `tls`".to_owned());
    }
    let open = selected.into_iter().filter(|(_, listener)| !listener.redirects);
    open.map(|(name, listener)| (name.as_str(), listener.is_tls)).collect()
}

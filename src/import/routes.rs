//! Lists of cases → `routes`.
//!
//! gogate prefers the more specific host, then the more specific path. So each host gets its own list, and whatever that
//! order would select wrongly becomes a `path_regex`, as these are tried in the order of the document. So does
//! what `path` and `path_prefix` cannot say: a prefix that ends within a segment, and Caddy's paths, which ignore case.

use super::{
    cases::{Case, Cases, Condition, Host, Match, Outcome, always, choose},
    document::{Document, Json, added, json, named, unique},
    paths::Path,
};
use crate::config::document::is_literal_path;

#[derive(Debug, Default)]
pub(super) struct Listener {
    /// None: it is named after its port.
    pub(super) name: Option<String>,
    /// `IP:PORT`
    pub(super) address: String,
    pub(super) certificates: Vec<String>,
    /// How the certificates of its other hosts are ordered.
    pub(super) acme: Option<Json>,
    pub(super) proxy_protocol: bool,
    /// What is for whom; the highest rank is asked first, and of equal ones the first in the list.
    pub(super) sites: Vec<(Rank, Condition, Cases)>,
}

pub(super) type Rank = (usize, usize, usize);

/// The routes of one host, and its listeners.
type Group = (Host, Cases, Vec<String>);

/// The key and the value of a path; none: the route has no path.
type Written = Option<(&'static str, String)>;

/// Of a challenge by a DNS provider.
pub(super) const BY_DNS: &str = "write `dns` beside `challenge: dns-01`";

const TAKE_OVER: &str =
    "To keep the certificates that you have, run `gogate certificate import` before you apply this.";

impl Listener {
    pub(super) fn has_tls(&self) -> bool {
        !self.certificates.is_empty() || self.acme.is_some()
    }

    pub(super) fn show(&mut self, certificate: String) {
        if !self.certificates.contains(&certificate) {
            self.certificates.push(certificate);
        }
    }

    /// Has a certificate ordered: by the listener, if it is for one host and no other way was the first.
    pub(super) fn order(&mut self, document: &mut Document, domains: &[String], acme: &Json) {
        let Some(first) = domains.first() else { return };
        if acme["directory"] != "internal" {
            document.say_first(TAKE_OVER);
        }
        if domains.len() == 1
            && !first.starts_with('*')
            && self.acme.get_or_insert_with(|| acme.clone()) == acme
        {
            return;
        }
        let mut acme = acme.clone();
        acme["domains"] = json!(domains);
        self.show(named(
            &mut document.certificates,
            &first.replace('*', "wildcard"),
            json!({ "acme": acme }),
        ));
    }
}

/// Declares listeners, and writes their routes.
pub(super) fn listen(document: &mut Document, listeners: Vec<Listener>, ignore_case: bool) {
    // Hosts with a certificate of a listener's are served in clear text only by routes that name the listener.
    let names_all = listeners.len() > 1 && listeners.iter().any(|listener| listener.acme.is_some());
    let mut lists = Vec::new();
    for mut listener in listeners {
        let is_tls = listener.has_tls();
        let usual = match (is_tls, listener.address.rsplit(':').next().unwrap_or_default()) {
            (false, "80") => "web".to_owned(),
            (true, "443") => "secure".to_owned(),
            (_, port) => format!("{}-{port}", if is_tls { "secure" } else { "web" }),
        };
        let certificates = Some(&listener.certificates).filter(|names| !names.is_empty());
        let tls = is_tls.then(|| json!({ "certificates": certificates, "acme": listener.acme }));
        let proxy_protocol = listener.proxy_protocol.then_some(true);
        let value = json!({ "address": listener.address, "tls": tls, "proxy_protocol": proxy_protocol });
        let name = added(&mut document.listeners, listener.name.as_deref().unwrap_or(&usual), value);
        listener.sites.reverse();
        listener.sites.sort_by_key(|(rank, ..)| *rank);
        let none = always(Outcome::status(404));
        let sites = listener.sites.into_iter();
        lists.push((name, sites.fold(none, |other, (_, condition, cases)| choose(&condition, cases, other))));
    }
    write(document, lists, names_all, ignore_case);
}

/// The listener whose address is meant, or a new one.
pub(super) fn listener_at(listeners: &mut Vec<Listener>, is_it: impl Fn(&String) -> bool) -> &mut Listener {
    let place = listeners.iter().position(|known| is_it(&known.address)).unwrap_or(listeners.len());
    if place == listeners.len() {
        listeners.push(Listener::default());
    }
    &mut listeners[place]
}

/// Writes the cases of each listener, which is named.
fn write(document: &mut Document, lists: Vec<(String, Cases)>, names_all: bool, ignore_case: bool) {
    let count = lists.len();
    let mut groups: Vec<Group> = Vec::new();
    for (listener, cases) in lists {
        for (host, cases) in by_host(&cases) {
            match groups.iter_mut().find(|(other, others, _)| *other == host && *others == cases) {
                Some((.., listeners)) => listeners.push(listener.clone()),
                None => groups.push((host, cases, vec![listener.clone()])),
            }
        }
    }
    for (host, cases, listeners) in groups {
        let host = match host {
            Host::Any => None,
            Host::Exact(name) => Some(name),
            Host::Below(suffix) => Some(format!("*.{suffix}")),
        };
        let paths = paths(&cases, ignore_case);
        let listeners = json!((names_all || listeners.len() < count).then_some(listeners));
        for (case, path) in cases.into_iter().zip(paths) {
            route(document, &listeners, host.as_deref(), path, case);
        }
    }
}

/// What each host needs, so that nothing is left to less specific ones that is not theirs.
fn by_host(cases: &[Case]) -> Vec<(Host, Cases)> {
    let mut lists: Vec<(Host, Cases)> = Vec::new();
    for host in cases.iter().map(|case| &case.when.host) {
        if lists.iter().any(|(known, _)| known == host) {
            continue;
        }
        let last = cases.iter().rposition(|case| case.when.host == *host).unwrap_or_default();
        let mut own: Cases = Vec::new();
        for case in cases[..=last].iter().filter(|case| host.is_within(&case.when.host)) {
            let when = Match { host: host.clone(), ..case.when.clone() };
            if !own.iter().any(|earlier| earlier.when.covers(&when)) {
                own.push(Case { when, then: case.then.clone() });
            }
        }
        // What happens anyway needs no route of its own.
        for place in (0..own.len()).rev() {
            let next = own[place + 1..].iter().find(|later| !later.when.is_apart(&own[place].when));
            if next.is_some_and(|next| next.then == own[place].then && next.when.covers(&own[place].when)) {
                own.remove(place);
            }
        }
        lists.push((host.clone(), own));
    }
    // gogate responds with 404 itself where nobody else takes the request.
    let is_404 = |case: &Case| case.when.path == Path::Any && case.then == Outcome::status(404);
    let is_spare = |lists: &[(Host, Cases)], (host, cases): &(Host, Cases)| {
        let mut others = lists.iter().filter(|(other, cases)| other != host && !cases.is_empty());
        cases.last().is_some_and(is_404) && !others.any(|(other, _)| host.is_within(other))
    };
    while let Some(place) = lists.iter().position(|list| is_spare(&lists, list)) {
        lists[place].1.pop();
    }
    lists
}

/// How the path of each case is written, so that gogate selects the first that fits.
fn paths(cases: &[Case], ignore_case: bool) -> Vec<Written> {
    let folds = |text: &str| ignore_case && text.bytes().any(|b| b.is_ascii_alphabetic());
    let mut written: Vec<Written> = Vec::new();
    for (place, case) in cases.iter().enumerate() {
        let plain =
            |key, text: &str| (is_literal_path(text) && !folds(text)).then(|| Some((key, text.into())));
        let own = match &case.when.path {
            Path::Any => is_ordered(&cases[place..]).then_some(None),
            Path::Exact(text) => plain("path", text),
            Path::Folder(text) => plain("path_prefix", text),
            Path::Prefix(_) | Path::Regex(_) => None,
        };
        let earlier = || cases[..place].iter().zip(&written);
        let is_next = |own: &Written| {
            earlier().all(|(Case { when, .. }, path)| {
                let is_equal = when.methods == case.when.methods && when.fields == case.when.fields;
                (path != own || !is_equal)
                    && (when.is_apart(&case.when) || precedes((when, path), (&case.when, own)))
            })
        };
        let own = own.filter(is_next).unwrap_or_else(|| {
            let mut regex = case.when.path.regex();
            if folds(&regex) && !["(?i)", "(?-i)"].iter().any(|flag| regex.starts_with(flag)) {
                regex.insert_str(0, "(?i)");
            }
            // Equal expressions are one place in the order.
            while earlier().any(|(_, path)| path.as_ref().is_some_and(|(_, text)| *text == regex)) {
                regex = format!("(?:{regex})");
            }
            Some(("path_regex", regex))
        });
        written.push(own);
    }
    written
}

/// Whether gogate selects among routes without a path in this order.
fn is_ordered(cases: &[Case]) -> bool {
    let is_next = |pair: &[Case]| precedes((&pair[0].when, &None), (&pair[1].when, &None));
    cases.iter().all(|case| case.when.path == Path::Any) && cases.windows(2).all(is_next)
}

/// Whether gogate selects the first of two routes if a request fits both (docs/configuration.md, *Which route applies*).
fn precedes(first: (&Match, &Written), second: (&Match, &Written)) -> bool {
    let class = |path: &Written| match path {
        Some(("path", _)) => (3, 0),
        Some(("path_prefix", text)) => (2, text.len()),
        Some(_) => (1, 0),
        None => (0, 0),
    };
    let count = |when: &Match, kind| when.fields.iter().filter(|(own, ..)| *own == kind).count();
    let conditions = |when: &Match| (!when.methods.is_empty(), count(when, "headers"), count(when, "query"));
    class(first.1) > class(second.1) || first.1 == second.1 && conditions(first.0) >= conditions(second.0)
}

fn route(document: &mut Document, listeners: &Json, host: Option<&str>, path: Written, case: Case) {
    let Case { when, then } = case;
    let label = path.as_ref().map_or("", |(_, text)| text).replace("(?i)", "").replace("(?:/.*)?", "");
    let usual = format!("{} {}", host.unwrap_or_default(), label.replace('\\', ""));
    let hint = if then.name.is_empty() { usual } else { then.name };
    let name = unique(&hint, document.routes.iter().filter_map(|(_, route)| route["name"].as_str()));
    let mut matches = json!({ "host": host, "methods": (!when.methods.is_empty()).then_some(when.methods) });
    if let Some((key, text)) = path {
        matches[key] = text.into();
    }
    for (kind, name, value) in when.fields {
        matches[kind][name] = value.into();
    }
    let mut policies: Vec<String> = Vec::new();
    for (hint, policy) in then.policies {
        let name = named(&mut document.policies, &hint, policy);
        if !policies.contains(&name) {
            policies.push(name);
        }
    }
    let is_some = matches.as_object().is_some_and(|matches| matches.values().any(|value| !value.is_null()));
    let mut route: Json = then.action;
    route["name"] = name.into();
    route["listeners"] = listeners.clone();
    route["match"] = if is_some { matches } else { Json::Null };
    route["policies"] = json!((!policies.is_empty()).then_some(policies));
    document.routes.push((then.notes, route));
}

//! Lists of cases → `routes`.
//!
//! gogate prefers the more specific host, then the more specific path. So each host gets its own list, and whatever that
//! order would select wrongly becomes a `path_regex`, as these are tried in the order of the document. So does
//! what `path` and `path_prefix` cannot say: a prefix that ends within a segment, and Caddy's paths, which ignore case.

use std::net::SocketAddr;

use super::{
    cases::{Case, Cases, Condition, Match, Outcome, always, choose, is_within},
    document::{Document, Json, Note, Section, added, fields, json, named, problem, unique},
    paths::Path,
};
use gogate_config::document::is_literal_path;

pub(super) type Listeners = Vec<(SocketAddr, Listener)>;

#[derive(Debug, Default)]
pub(super) struct Listener {
    /// None: it is named after its port.
    pub(super) name: Option<String>,
    pub(super) is_tls: bool,
    certificates: Vec<String>,
    /// How the certificates of its other hosts are ordered.
    acme: Option<Json>,
    pub(super) proxy_protocol: Option<bool>,
    /// What is for whom; the highest rank is asked first, and of equal ones the first in the list.
    pub(super) sites: Vec<(Rank, Condition, Cases)>,
}

pub(super) type Rank = (usize, usize);

/// The key and the value of a path; none: the route has no path.
type Written = Option<(&'static str, String)>;

/// Of a challenge by a DNS provider.
pub(super) const BY_DNS: &str = "write `dns` beside `challenge: dns-01`";

const CERTIFICATES: &str = "Certificates: the user `gogate` must be able to read their files on each node, and cannot read \
    /etc/letsencrypt. To have gogate renew them instead, see docs/https.md.";
const TAKE_OVER: &str =
    "To keep the certificates that you have, run `gogate certificate import` before you apply this.";

impl Listener {
    /// Adds a certificate. Without files, which the other program had by itself, they are for the operator to name.
    pub(super) fn show(&mut self, document: &mut Document, hint: &str, files: Option<(&str, &str)>) {
        document.first.insert(CERTIFICATES);
        let name = match files.map(|(cert, key)| json!({ "cert_file": cert, "key_file": key })) {
            Some(files) => named(&mut document.certificates, hint, files),
            None => added(&mut document.certificates, hint, json!({})),
        };
        self.certificates.extend((!self.certificates.contains(&name)).then_some(name));
    }

    /// Has a certificate ordered: by the listener, if it is for one host and no other way was the first.
    pub(super) fn order(&mut self, document: &mut Document, domains: &[String], mut acme: Json) {
        let Some(first) = domains.first() else { return };
        document.first.extend((acme["directory"] != "internal").then_some(TAKE_OVER));
        // CAs issue certificates without an address, too.
        let own = json!({ "own": { "acme": { "domains": ["example.com"], "email": acme["email"] } } });
        if let Some(refused) = problem(json!({ "certificates": own })) {
            document.by_hand(Note::new("acme", "email", &refused.problem));
            acme["email"] = Json::Null;
        }
        let is_one = domains.len() == 1 && !first.starts_with('*');
        if !is_one || *self.acme.get_or_insert_with(|| acme.clone()) != acme {
            acme["domains"] = json!(domains);
            let value = json!({ "acme": acme });
            let name = named(&mut document.certificates, &first.replace('*', "wildcard"), value);
            self.certificates.extend((!self.certificates.contains(&name)).then_some(name));
        }
    }

    /// Its name in the document.
    fn declare(&mut self, document: &mut Document, address: SocketAddr) -> String {
        if self.is_tls && self.certificates.is_empty() && self.acme.is_none() {
            self.show(document, "default", None);
        }
        let (kind, port) = if self.is_tls { ("secure", 443) } else { ("web", 80) };
        let usual = format!("{kind}-{}", address.port());
        let usual = if address.port() == port { kind } else { &usual };
        let tls = self.is_tls.then(|| json!({ "certificates": self.certificates, "acme": self.acme }));
        let value = json!({ "address": address, "tls": tls, "proxy_protocol": self.proxy_protocol });
        added(&mut document.listeners, self.name.as_deref().unwrap_or(usual), value)
    }
}

/// The listener at an address, or a new one; [::] takes IPv4 as well.
pub(super) fn listener_at(listeners: &mut Listeners, address: SocketAddr) -> &mut Listener {
    let key = |at: SocketAddr| (at.port(), Some(at.ip()).filter(|ip| !ip.is_unspecified()));
    let place = listeners.iter().position(|(own, _)| key(*own) == key(address)).unwrap_or(listeners.len());
    listeners.extend((place == listeners.len()).then(|| (address, Listener::default())));
    let (own, listener) = &mut listeners[place];
    *own = address.max(*own);
    listener
}

/// Declares listeners, and writes their routes.
pub(super) fn listen(document: &mut Document, listeners: Listeners, ignore_case: bool) {
    let count = listeners.len();
    // Hosts with a certificate of a listener's are served in clear text only by routes that name the listener.
    let names_all = count > 1 && listeners.iter().any(|(_, listener)| listener.acme.is_some());
    // The routes of each host, with the listeners that have them.
    let mut groups: Vec<((String, Cases), Vec<String>)> = Vec::new();
    for (address, mut listener) in listeners {
        let name = listener.declare(document, address);
        listener.sites.sort_by_key(|(rank, ..)| std::cmp::Reverse(*rank));
        let (sites, none) = (listener.sites.into_iter().rev(), always(Outcome::status(404)));
        for list in by_host(&sites.fold(none, |other, (_, when, cases)| choose(&when, cases, other))) {
            match groups.iter_mut().find(|(known, _)| *known == list) {
                Some((_, listeners)) => listeners.push(name.clone()),
                None => groups.push((list, vec![name.clone()])),
            }
        }
    }
    for ((_, cases), listeners) in groups {
        let listeners = json!((names_all || listeners.len() < count).then_some(listeners));
        for (path, case) in paths(&cases, ignore_case).into_iter().zip(cases) {
            route(document, &listeners, path, case);
        }
    }
}

/// What each host needs, so that nothing is left to less specific ones that is not theirs.
fn by_host(cases: &[Case]) -> Vec<(String, Cases)> {
    let mut lists: Vec<(String, Cases)> = Vec::new();
    for host in cases.iter().map(|case| &case.when.host) {
        if lists.iter().any(|(known, _)| known == host) {
            continue;
        }
        let last = cases.iter().rposition(|case| case.when.host == *host).unwrap_or_default();
        let mut own: Cases = Vec::new();
        for case in cases[..=last].iter().filter(|case| is_within(host, &case.when.host)) {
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
    let is_spare = |lists: &[(String, Cases)], (host, cases): &(String, Cases)| {
        let mut others = lists.iter().filter(|(other, cases)| other != host && !cases.is_empty());
        cases.last().is_some_and(is_404) && !others.any(|(other, _)| is_within(host, other))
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

fn route(document: &mut Document, listeners: &Json, path: Written, Case { when, then }: Case) {
    let label = path.as_ref().map_or("", |(_, text)| text).replace("(?i)", "").replace("(?:/.*)?", "");
    let usual = format!("{} {}", when.host, label.replace('\\', ""));
    let hint = then.action["name"].as_str().unwrap_or(&usual);
    let name = unique(hint, document.routes.iter().filter_map(|(_, route)| route["name"].as_str()));
    let mut matches = json!({
        "host": (!when.host.is_empty()).then(|| when.host.replace('?', "*")),
        "one_level": when.host.starts_with('?').then_some(true),
        "methods": when.methods,
    });
    path.into_iter().for_each(|(key, text)| matches[key] = text.into());
    when.fields.into_iter().for_each(|(kind, name, value)| matches[kind][name] = value.into());
    let then = refusal(document, &name, &then).map_or(then, Outcome::closed);
    let mut route = with_policies(then.action, then.policies, &mut document.policies);
    (route["name"], route["listeners"]) = (name.into(), listeners.clone());
    route["match"] = json!((!fields(&matches).is_empty()).then_some(&matches));
    document.routes.push((then.note, route));
}

/// A route that names its policies, which are declared.
fn with_policies(mut route: Json, policies: Section, declared: &mut Section) -> Json {
    let mut names: Vec<String> = Vec::new();
    for name in policies.into_iter().map(|(hint, policy)| named(declared, &hint, policy)) {
        names.extend((!names.contains(&name)).then_some(name));
    }
    route["policies"] = names.into();
    route
}

/// Why gogate cannot do with requests what the original does. `gogate check` judges that, in a document of its own.
fn refusal(document: &Document, name: &str, then: &Outcome) -> Option<Note> {
    let text = json!([then.action, then.policies]).to_string();
    let has = |word: &str| text.contains(&format!("\"{word}\""));
    let used = |all: &Section| Json::from_iter(all.iter().filter(|(name, _)| has(name)).cloned());
    let mut policies = Section::new();
    let mut route = with_policies(then.action.clone(), then.policies.clone(), &mut policies);
    route["name"] = name.into();
    let mut own = json!({ "routes": [route], "policies": Json::from_iter(policies) });
    (own["services"], own["budgets"]) = (used(&document.services), used(&document.budgets));
    let refused = problem(own).map(|it| Note::new(&format!("route {name}"), &it.path, &it.problem));
    refused.or_else(|| document.other_clients.clone().filter(|_| has("ip_allow") || has("ip_deny")))
}

//! Converts the paths of a host into route matches that have the same precedence as nginx's locations.

use std::{cmp::Reverse, collections::HashMap};

use gogate_config::{path_regex, spec::MatchSpec};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, IngressBackend};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use regex::Regex;

use super::{
    hosts::{Host, Member, is_acme_challenge},
    model::{Ingress, Reason},
};
use crate::part::values::{exact_path, literal_start, normalize_path, path_prefix};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathType {
    Exact,
    /// Matches whole segments.
    Prefix,
    /// Matches every path that begins with the text, so `/app` matches `/apple`.
    ImplementationSpecific,
}

/// A path as an Ingress specifies it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path<'a> {
    pub text: &'a str,
    pub r#type: PathType,
}

impl<'a> Path<'a> {
    pub const ROOT: Self = Self { text: "/", r#type: PathType::Prefix };

    pub fn of(path: &'a HTTPIngressPath) -> Self {
        let text = path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/");
        match path.path_type.as_str() {
            "Exact" => Self { text, r#type: PathType::Exact },
            _ if text == "/" => Self::ROOT,
            "Prefix" => Self { text, r#type: PathType::Prefix },
            _ => Self { text, r#type: PathType::ImplementationSpecific },
        }
    }

    pub fn is_acme_challenge(self) -> bool {
        is_acme_challenge(self.text)
    }

    pub fn rewrite_target<'i>(self, ingress: &Ingress<'i>) -> Option<&'i str> {
        ingress.text("rewrite-target").filter(|target| *target != self.text)
    }

    fn is_regex(self, ingress: &Ingress<'_>) -> bool {
        ingress.is_enabled("use-regex") || self.rewrite_target(ingress).is_some()
    }

    /// Returns the text with which every path that this path could match begins, in lower case.
    pub fn start(self) -> String {
        literal_start(self.text).to_ascii_lowercase()
    }

    /// Matches at least every request that this path could match, by using only its literal beginning.
    pub fn widened(self) -> MatchSpec {
        regex_match(prefix_regex(&literal_start(self.text)))
    }
}

pub(super) struct Location<'a> {
    /// The index of the Ingress among the members of the host.
    pub member: usize,
    pub path: Path<'a>,
    pub backend: Option<&'a IngressBackend>,
    /// Whether this location only receives the requests that match no path of the host.
    pub is_default: bool,
    pub conditions: Result<MatchSpec, String>,
}

impl Location<'_> {
    /// Returns whether this is an expression such as `/(.*)`, which means the same as the prefix `/`.
    fn matches_all_paths(&self) -> bool {
        let Ok(MatchSpec { path_regex: Some(regex), .. }) = &self.conditions else { return false };
        let matches = |regex: Regex| ["/", "/any/other-path"].into_iter().any(|path| regex.is_match(path));
        self.path.start() == "/" && Regex::new(&format!("^(?:{regex})$")).is_ok_and(matches)
    }
}

/// The oldest Ingress for each path of a shared host that another namespace could take with a different spelling.
#[derive(Default)]
pub(super) struct OlderPaths<'a> {
    root: Option<&'a Ingress<'a>>,
    /// The paths of the type `ImplementationSpecific`, which rank below a `Prefix` with the same text.
    beginnings: HashMap<&'a str, &'a Ingress<'a>>,
}

impl<'a> OlderPaths<'a> {
    pub fn new(host: &Host<'a>, locations: &[Location<'a>]) -> Self {
        let mut paths = Self::default();
        if !host.is_shared_by_namespaces() {
            return paths;
        }
        let mut served: Vec<_> =
            locations.iter().filter(|own| own.conditions.is_ok() && !own.is_default).collect();
        served.sort_by_key(|location| location.member);
        for location in served {
            let ingress = host.members[location.member].ingress;
            if location.path == Path::ROOT || location.matches_all_paths() {
                paths.root.get_or_insert(ingress);
            } else if location.path.r#type == PathType::ImplementationSpecific {
                paths.beginnings.entry(location.path.text).or_insert(ingress);
            }
        }
        paths
    }

    /// Returns the older Ingress of another namespace whose requests `location` would take.
    pub fn equivalent_of(&self, ingress: &Ingress<'_>, location: &Location<'_>) -> Option<&'a Ingress<'a>> {
        let is_protected = |older: &&'a Ingress<'a>| !ingress.may_affect(older);
        let beginning = self.beginnings.get(location.path.text.trim_end_matches('/')).copied();
        let beginning = beginning.filter(is_protected).filter(|_| location.path.r#type == PathType::Prefix);
        beginning.or_else(|| self.root.filter(is_protected).filter(|_| location.matches_all_paths()))
    }
}

/// Returns the locations of a host in the order in which they must be tried. The last location matches every
/// path, so that no request falls through to a wildcard host or to the rules without a host, unless the host has only ACME solvers.
pub(super) fn locations<'a>(host: &Host<'a>) -> Vec<Location<'a>> {
    let mut locations = Vec::new();
    for (member, rules) in host.members.iter().enumerate() {
        locations.extend(rules.paths.iter().map(|rule| {
            let path = Path::of(rule);
            Location {
                member,
                path,
                backend: Some(&rule.backend),
                is_default: false,
                conditions: literal_match(path),
            }
        }));
    }
    if locations.iter().any(|location| location.path.is_regex(host.members[location.member].ingress)) {
        locations = into_regex_locations(host, locations);
        if host.is_shared_by_namespaces() {
            locations = prefer_older_namespaces(host, locations);
        }
    } else {
        order_literal_locations(&mut locations);
    }
    if host.is_shared_by_namespaces() {
        warn_of_displaced_default_backend(host, &locations);
    }
    let has_root = locations.iter().any(|location| location.conditions == Ok(MatchSpec::default()));
    if !has_root && !host.members.is_empty() && !host.has_only_solvers() {
        let mut backends =
            host.ingresses().map(|ingress| ingress.object.spec.default_backend.as_ref()).enumerate();
        let (member, backend) = backends.find(|(_, backend)| backend.is_some()).unwrap_or_default();
        if backend.is_some() || !host.name.is_empty() {
            locations.push(Location {
                member,
                path: Path::ROOT,
                backend,
                is_default: true,
                conditions: Ok(MatchSpec::default()),
            });
        }
    }
    locations
}

/// Warns both Ingresses if a path of a newer namespace takes all requests that an older Ingress's `defaultBackend` has received.
fn warn_of_displaced_default_backend(host: &Host<'_>, locations: &[Location<'_>]) {
    let Some(older) = host.ingresses().find(|ingress| ingress.object.spec.default_backend.is_some()) else {
        return;
    };
    let is_root = |location: &&Location<'_>| {
        location.conditions == Ok(MatchSpec::default()) || location.matches_all_paths()
    };
    let taker = locations.iter().find(is_root).map(|location| host.members[location.member].ingress);
    if let Some(newer) = taker.filter(|taker| !taker.may_affect(older)) {
        let message = format!(
            "Ingress {} receives the requests for `{}` that went to the `defaultBackend` of Ingress {}; give the older Ingress the path `/`",
            newer.name(),
            host.name,
            older.name()
        );
        older.warn(Reason::Differs, message.clone());
        newer.warn(Reason::Differs, message);
    }
}

fn literal_match(path: Path<'_>) -> Result<MatchSpec, String> {
    match path.r#type {
        PathType::Exact => exact_path(path.text),
        PathType::Prefix => path_prefix(path.text),
        PathType::ImplementationSpecific => {
            Ok(regex_match(format!("{}.*", regex::escape(&normalize_path(path.text)?))))
        }
    }
}

fn order_literal_locations(locations: &mut [Location<'_>]) {
    locations.sort_by_key(|location| Reverse(literal_rank(location.path)));
    // The gateway tries all prefixes before any expression, so a prefix that must come after an expression has
    // to become an expression too.
    let is_indexed = |location: &&mut Location<'_>| {
        location.conditions.as_ref().is_ok_and(|conditions| conditions.path_regex.is_none())
    };
    for conditions in
        locations.iter_mut().skip_while(is_indexed).flat_map(|location| &mut location.conditions)
    {
        convert_prefix_to_regex(conditions);
    }
}

fn literal_rank(path: Path<'_>) -> usize {
    match path.r#type {
        PathType::Exact => usize::MAX,
        PathType::Prefix => path.text.trim_end_matches('/').len() + 1,
        PathType::ImplementationSpecific => path.text.len(),
    }
}

fn convert_prefix_to_regex(conditions: &mut MatchSpec) {
    if let Some(prefix) = conditions.path_prefix.take() {
        conditions.path_regex = Some(format!("{}(?:/.*)?", regex::escape(&prefix)));
    }
}

/// Moves each path before the newer expressions of other namespaces that begin less specifically. Otherwise `/(.*)` would take the
/// requests of `/api`, only because its text is longer.
fn prefer_older_namespaces<'a>(host: &Host<'a>, locations: Vec<Location<'a>>) -> Vec<Location<'a>> {
    let mut ordered: Vec<(Location<'a>, String)> = Vec::new();
    for location in locations {
        let (ingress, start) = (host.members[location.member].ingress, location.path.start());
        let mut position = ordered.len();
        // A path that begins with `/` alone is meant to receive only what no other path matches.
        for (index, (earlier, earlier_start)) in ordered.iter().enumerate().rev().take_while(|_| start != "/")
        {
            let rival = host.members[earlier.member].ingress;
            if rival.may_affect(ingress) {
                if rival.namespace() == ingress.namespace() {
                    break;
                }
            } else if start.starts_with(earlier_start) {
                position = index;
            }
        }
        ordered.insert(position, (location, start));
    }
    ordered.into_iter().map(|(location, _)| location).collect()
}

/// If one path of a host is a regular expression, ingress-nginx treats all its paths as expressions, whatever
/// their type. The longest expression is tried first. The older Ingresses of other namespaces keep their literal paths.
fn into_regex_locations<'a>(host: &Host<'a>, locations: Vec<Location<'a>>) -> Vec<Location<'a>> {
    let has_regex =
        |member: &&Member<'a>| member.paths.iter().any(|path| Path::of(path).is_regex(member.ingress));
    let causes: Vec<_> = host.members.iter().filter(has_regex).map(|member| member.ingress).collect();
    let is_affected: Vec<_> =
        host.ingresses().map(|ingress| causes.iter().any(|cause| cause.may_affect(ingress))).collect();
    let mut ranked = Vec::new();
    for mut location in locations {
        let Location { path, member, .. } = location;
        if !is_affected[member] {
            location.conditions.iter_mut().for_each(convert_prefix_to_regex);
            ranked.push(((Reverse((literal_rank(path), "/".to_owned())), false), location));
            continue;
        }
        let mut add = |text: String, loses_ties: bool| {
            let conditions =
                Ok(if text == "/" { MatchSpec::default() } else { regex_match(prefix_regex(&text)) });
            ranked.push(((Reverse((text.len(), text)), loses_ties), Location { conditions, ..location }));
        };
        // ingress-nginx splits a plain prefix into `/app/` and `/app`, and an expression can rank between the two.
        let is_split = path.r#type == PathType::Prefix
            && !path.text.ends_with('/')
            && !path.is_regex(host.members[member].ingress);
        if is_split {
            add(format!("{}/", path.text), false);
        }
        add(path.text.to_owned(), is_split || (path.text == "/" && path.r#type == PathType::Exact));
    }
    ranked.sort_by(|(one, _), (other, _)| one.cmp(other));
    ranked.into_iter().map(|(_, location)| location).collect()
}

/// Converts nginx's case-insensitive expression for the beginning of a path into one for the whole path.
pub(super) fn prefix_regex(text: &str) -> String {
    // nginx matches the decoded path, whereas the gateway matches the percent-encoded path.
    const ENCODED: &AsciiSet = &CONTROLS.add(b' ');
    let encoded = utf8_percent_encode(text, ENCODED);
    // In nginx's `^/a|/b`, only the first alternative is anchored.
    if path_regex::is_grouped(text) {
        format!("(?i)(?:{encoded}).*")
    } else {
        format!("(?i).*?(?:^{encoded}).*")
    }
}

fn regex_match(regex: String) -> MatchSpec {
    MatchSpec { path_regex: Some(regex), ..MatchSpec::default() }
}

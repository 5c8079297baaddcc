//! Finds the routes that reach a protected path of a service under another URL, because one of the two routes rewrites paths.

use std::collections::{BTreeMap, HashMap};

use super::{
    conditions::{Conditions, Intersection},
    protection::Losses,
    route_table::{RankedRoute, RouteTable},
};
use crate::{
    document::{Document, Match, PathPattern, PolicyKind, Route},
    rewrite_regex,
};

/// The path policies of a route, in the order in which they apply.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathRewrite<'a> {
    replace: Option<(&'a str, &'a str)>,
    strip: &'a str,
    add: &'a str,
}

/// Returns the rest of `path` if the path is `prefix` or lies below it.
fn below<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn literal_path(route: &Route) -> &str {
    match &route.matches.path {
        PathPattern::Exact(path) | PathPattern::Prefix(path) => path.trim_end_matches('/'),
        PathPattern::Any | PathPattern::Regex(_) => "",
    }
}

impl<'a> PathRewrite<'a> {
    pub(crate) fn of(document: &'a Document, route: &Route) -> Self {
        let mut rewrite = Self::default();
        for kind in
            route.policies.iter().filter_map(|name| document.policies.get(name)).flat_map(|own| &own.kinds)
        {
            match kind {
                PolicyKind::ReplacePath(own) => rewrite.replace = Some((&own.regex, &own.with)),
                PolicyKind::StripPrefix(prefix) => rewrite.strip = prefix,
                PolicyKind::AddPrefix(prefix) => rewrite.add = prefix,
                _ => {}
            }
        }
        rewrite
    }

    pub(crate) fn changes_paths(self) -> bool {
        self != Self::default()
    }

    fn apply(self, path: &str) -> String {
        let replaced = self
            .replace
            .and_then(|(regex, with)| Some(rewrite_regex::compile(regex).ok()?.replace(path, with)));
        let path = replaced.as_deref().unwrap_or(path);
        [self.add, below(path, self.strip).unwrap_or(path).trim_end_matches('/')].concat()
    }

    /// Returns the path that the route's service receives, or `None` if the route covers the whole service.
    pub(crate) fn service_path(self, route: &Route) -> Option<String> {
        Some(self.apply(literal_path(route))).filter(|path| !path.is_empty())
    }
}

/// A protected route, and the path at its service that the route protects.
type ProtectedPath<'t, 'a> = (&'t RankedRoute<'a>, String);

pub(super) struct RewriteComparison<'t, 'a> {
    pub(super) old: &'t RouteTable<'a>,
    pub(super) new: &'t RouteTable<'a>,
    pub(super) conditions: &'t Conditions,
    pub(super) steps: &'t mut usize,
}

impl<'t, 'a> RewriteComparison<'t, 'a> {
    /// Returns each protected route with the changed route that bypasses it, and the protections that the bypass lacks.
    pub(super) fn run(self, steps_max: usize) -> Vec<(&'a Route, &'a Route, Losses<'a>)> {
        let (protected, mut found) = (self.protected_paths(), Vec::new());
        for rival in &self.new.routes {
            let (rewrite, former) =
                (PathRewrite::of(self.new.document, rival.route), self.old.get(&rival.route.name));
            if former.is_some_and(|own| {
                own.route == rival.route && PathRewrite::of(self.old.document, own.route) == rewrite
            }) {
                continue;
            }
            let groups =
                rival.route.responding_applications().filter_map(|service| protected.get(service)).flatten();
            // With equal rewrites, the two routes compete for the same requests, which the comparison of the tables covers.
            for path @ (own, _) in groups.filter(|(other, _)| **other != rewrite).flat_map(|(_, paths)| paths)
            {
                *self.steps += 1;
                if *self.steps > steps_max {
                    return found;
                }
                let losses = self.bypass(self.new, rival, path);
                if !losses.is_empty()
                    && former.is_none_or(|former| self.bypass(self.old, former, path).is_empty())
                {
                    found.push((own.route, rival.route, losses));
                }
            }
        }
        found
    }

    /// Returns the protected paths of the old version, by service and rewrite.
    fn protected_paths(&self) -> HashMap<&'a str, BTreeMap<PathRewrite<'a>, Vec<ProtectedPath<'t, 'a>>>> {
        let mut all = HashMap::<_, BTreeMap<_, Vec<_>>>::new();
        for own in self.old.routes.iter().filter(|own| !self.old.protection_of(own).is_open()) {
            // A route that blocks a path protects the service that would otherwise receive its requests.
            let fallback = || {
                self.old
                    .around([&own.route.matches; 2])
                    .into_iter()
                    .filter(|other| other.rank < own.rank)
                    .max_by_key(|other| &other.rank)
            };
            let sender = own.route.refusal().and_then(|_| fallback()).unwrap_or(own).route;
            let rewrite = PathRewrite::of(self.old.document, sender);
            let Some(path) = rewrite.service_path(own.route) else { continue };
            for service in sender.responding_applications() {
                all.entry(service).or_default().entry(rewrite).or_default().push((own, path.clone()));
            }
        }
        all
    }

    /// Returns the protections that `rival` lacks, if `rival` forwards some request to the protected path.
    fn bypass(
        &self,
        table: &RouteTable<'a>,
        rival: &RankedRoute<'a>,
        (own, path): &ProtectedPath<'_, 'a>,
    ) -> Losses<'a> {
        let rewrite = PathRewrite::of(table.document, rival.route);
        let rest = below(path, rewrite.add).unwrap_or_default();
        let mut candidates =
            [literal_path(rival.route), rewrite.strip, ""].into_iter().map(|prefix| [prefix, rest].concat());
        let is_served = |candidate: String| {
            let requests = Match {
                path: PathPattern::Exact(if candidate.is_empty() { "/".into() } else { candidate }),
                ..own.route.matches.clone()
            };
            let both = [&requests, &rival.route.matches];
            let is_taken = |part| {
                table.near(&rival.route.matches).iter().any(|other| {
                    other.rank > rival.rank && self.conditions.includes(&other.route.matches, part)
                })
            };
            self.conditions.may_overlap(both[0], both[1])
                && !Intersection::by_method(both).into_iter().all(is_taken)
        };
        let shares_service = own.route.refusal().is_some() || rival.route.shares_application(own.route);
        let is_reached = shares_service
            && own.route.name != rival.route.name
            && candidates
                .any(|candidate| below(&rewrite.apply(&candidate), path).is_some() && is_served(candidate));
        if is_reached { self.old.protection_of(own).losses(table.protection_of(rival)) } else { Vec::new() }
    }
}

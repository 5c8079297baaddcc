//! Warns about routes that receive the requests for scripts, but cannot run them.
//!
//! The check compares the roots as they are written, because the directories are on the nodes.

use std::{cell::OnceCell, collections::HashMap, path::Path};

use regex::Regex;

use crate::{
    document::{Action, Document, FileSource, HostPattern, Match, PathPattern, Route},
    problem::Problem,
};

/// Maximum number of routes of one host that are checked for taking the requests for scripts.
const SHIELDS_PER_HOST_MAX: usize = 64;

/// A route that may keep the requests for scripts from a route with a lower priority.
struct Shield<'a> {
    route: &'a Route,
    paths: PathMatcher<'a>,
}

/// A path pattern whose regular expression is compiled on first use.
struct PathMatcher<'a> {
    pattern: &'a PathPattern,
    regex: OnceCell<Option<Regex>>,
}

/// The directories from which scripts run, with a description of what runs them.
struct ScriptDirectories<'a> {
    own: HashMap<&'a Path, String>,
    /// The same directories and their ancestors.
    containing: HashMap<&'a Path, &'a Path>,
}

impl<'a> ScriptDirectories<'a> {
    fn new(document: &'a Document) -> Self {
        let of_services = document.services.iter().filter_map(|(name, service)| {
            let script = service.fastcgi.as_ref()?.script.as_deref()?;
            Some((Path::new(script).parent()?, format!("service `{name}`")))
        });
        let of_routes = document.routes.iter().filter_map(|route| {
            let (root, true) = root_and_php(route)? else { return None };
            Some((root, format!("route `{}`", route.name)))
        });
        let (mut own, mut containing) = (HashMap::new(), HashMap::new());
        for (directory, runner) in of_services.chain(of_routes) {
            containing.extend(directory.ancestors().map(|ancestor| (ancestor, directory)));
            own.insert(directory, runner);
        }
        Self { own, containing }
    }

    /// Returns what runs the scripts in, above or below `root`.
    fn runner(&self, root: &Path) -> Option<&String> {
        let below = self.containing.get(root).and_then(|directory| self.own.get(directory));
        below.or_else(|| root.ancestors().find_map(|directory| self.own.get(directory)))
    }
}

/// Returns a warning for each route without `php` whose root overlaps a directory from which scripts run.
pub(crate) fn find_exposed_sources(document: &Document) -> Vec<Problem> {
    let directories = ScriptDirectories::new(document);
    let shields = OnceCell::new();
    let warning = |(position, route): (usize, &Route)| {
        let (root, false) = root_and_php(route)? else { return None };
        let runner = directories.runner(root)?;
        let script = script_path(&route.matches)?;
        let shields = shields.get_or_init(|| shields_by_host(document));
        let hosts = [&route.matches.host, &HostPattern::Any];
        let mut shields = hosts.into_iter().filter_map(|host| shields.get(host)).flatten();
        if shields.any(|shield| shield.takes_from(route, &script)) {
            return None;
        }
        let problem = format!(
            "route `{}` has no `php`, so it treats the scripts that {runner} runs as missing files; nodes before 0.6.0 return their source code",
            route.name
        );
        let suggestion =
            r"add `php`, or exclude the scripts in `match`: not: [{ path_regex: '(?i).*\.ph(p|t|ar).*' }]";
        Some(Problem {
            path: format!("routes[{position}]"),
            ..Problem::general(problem, Some(suggestion.into()))
        })
    };
    document.routes.iter().enumerate().filter_map(warning).collect()
}

/// Returns the directory that a route serves, and whether the route runs scripts.
fn root_and_php(route: &Route) -> Option<(&Path, bool)> {
    let Action::Files(files) = &route.action else { return None };
    let FileSource::Root(root) = &files.source else { return None };
    Some((root, files.php.is_some()))
}

/// Returns a typical path of a script that `matches` accepts, or `None` if it does not accept such a path.
fn script_path(matches: &Match) -> Option<String> {
    let path = match &matches.path {
        PathPattern::Any => "/index.php".to_owned(),
        PathPattern::Exact(path) => path.clone(),
        PathPattern::Prefix(prefix) => format!("{}/index.php", prefix.trim_end_matches('/')),
        PathPattern::Regex(regex) => {
            // The first alternative of a group stands for all of them.
            let regex =
                regex.trim_start_matches("(?i)").trim_start_matches('^').replace("(?:", "").replace('(', "");
            let literal = regex.split(|c: char| !c.is_alphanumeric() && !"/-_".contains(c)).next()?;
            format!("{}/index.php", literal.trim_end_matches('/'))
        }
    };
    let is_excluded = |exclusion: &Match| {
        exclusion.host == HostPattern::Any
            && has_only_host_and_path(exclusion)
            && PathMatcher::new(&exclusion.path).matches(&path)
    };
    let is_accepted = path.ends_with(".php")
        && PathMatcher::new(&matches.path).matches(&path)
        && !matches.not.iter().any(is_excluded);
    is_accepted.then_some(path)
}

fn shields_by_host(document: &Document) -> HashMap<&HostPattern, Vec<Shield<'_>>> {
    let mut hosts: HashMap<_, Vec<_>> = HashMap::new();
    for route in &document.routes {
        let serves_source = matches!(root_and_php(route), Some((_, false)));
        if route.matches.priority > 0 && has_only_host_and_path(&route.matches) && !serves_source {
            let shields = hosts.entry(&route.matches.host).or_default();
            if shields.len() < SHIELDS_PER_HOST_MAX {
                shields.push(Shield { route, paths: PathMatcher::new(&route.matches.path) });
            }
        }
    }
    hosts
}

fn has_only_host_and_path(matches: &Match) -> bool {
    let Match { methods, headers, query, host_regex, cookies, not, .. } = matches;
    methods.is_empty()
        && headers.is_empty()
        && query.is_empty()
        && host_regex.is_none()
        && cookies.is_empty()
        && not.is_empty()
}

impl Shield<'_> {
    /// Returns whether this route receives the requests for `path` on all listeners of `other`.
    fn takes_from(&self, other: &Route, path: &str) -> bool {
        let has_listeners = self.route.listeners.is_empty()
            || !other.listeners.is_empty()
                && other.listeners.iter().all(|listener| self.route.is_on(listener));
        has_listeners
            && self.route.matches.priority > other.matches.priority
            && (!self.route.matches.one_level || other.matches.one_level)
            && self.paths.matches(path)
    }
}

impl<'a> PathMatcher<'a> {
    fn new(pattern: &'a PathPattern) -> Self {
        Self { pattern, regex: OnceCell::new() }
    }

    fn matches(&self, path: &str) -> bool {
        match self.pattern {
            PathPattern::Any => true,
            PathPattern::Exact(own) => own == path,
            PathPattern::Prefix(prefix) => Path::new(path).starts_with(prefix),
            PathPattern::Regex(text) => {
                let regex = self.regex.get_or_init(|| Regex::new(&format!("^(?:{text})$")).ok());
                regex.as_ref().is_some_and(|regex| regex.is_match(path))
            }
        }
    }
}

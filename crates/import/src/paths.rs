//! Path patterns and their intersection.

use regex_automata::{Anchored, Input, MatchKind, hybrid::dfa::DFA};

use super::{
    path_search::{Constraint, PathSearch},
    values::escape_regex,
};
use gogate_config::path_regex;

#[derive(Debug, Clone, PartialEq, Default)]
pub(super) enum Path {
    #[default]
    Any,
    Exact(String),
    /// This path and everything below it.
    Subtree(String),
    /// Every path that starts with this string, so `/a` also matches `/ab`.
    Prefix(String),
    /// A regular expression that must match the whole path.
    Regex(String),
}

/// The intersection of two conditions.
#[derive(Debug, PartialEq)]
pub(super) enum Intersection<T> {
    Empty,
    Overlap(T),
    /// The conditions may overlap, but no single route can express the overlap.
    Unknown,
}

impl Path {
    pub(super) fn subtree(text: &str) -> Self {
        let folder = text.trim_end_matches('/');
        if folder.is_empty() { Self::Any } else { Self::Subtree(folder.to_owned()) }
    }

    pub(super) fn prefix(text: &str) -> Self {
        if matches!(text, "" | "/") { Self::Any } else { Self::Prefix(text.to_owned()) }
    }

    /// Returns an equivalent regular expression for the whole path.
    pub(super) fn regex(&self) -> String {
        match self {
            Self::Any => "/.*".to_owned(),
            Self::Exact(path) => escape_regex(path),
            Self::Subtree(folder) => format!("{}(?:/.*)?", escape_regex(folder)),
            Self::Prefix(prefix) => format!("{}.*", escape_regex(prefix)),
            Self::Regex(regex) => regex.clone(),
        }
    }

    pub(super) fn matches_path(&self, path: &str) -> bool {
        let is_below = |folder: &String| {
            path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match self {
            Self::Any => true,
            Self::Exact(own) => own == path,
            Self::Subtree(folder) => is_below(folder),
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()),
            Self::Regex(regex) => path.starts_with(&path_regex::start(regex)) && run_dfa(regex, path).1,
        }
    }

    /// Tries the usual forms of the intersection of one pattern for the start of a path and another for its end, and returns the
    /// first form that `search` proves to be exact.
    pub(super) fn guess_intersection(&self, other: &Self, search: &mut PathSearch) -> Option<Self> {
        let (one, other) = (self.regex(), other.regex());
        let mut guesses = Vec::new();
        for (start, end) in [(&one, &other), (&other, &one)] {
            let group = |regex: &str| match regex.strip_prefix("(?i)") {
                Some(rest) => format!("(?i:{rest})"),
                None if path_regex::is_grouped(regex) => regex.to_owned(),
                None => format!("(?:{regex})"),
            };
            let start = start.replace("(?:/.*)?", "/.*");
            let Some(start) = start.strip_suffix(".*") else { continue };
            guesses.push(group(start) + &group(end));
            // The last slash of the start may also be the first character that the end looks for.
            guesses.extend(
                start
                    .strip_suffix('/')
                    .map(|start| group(start) + &group(&end.replacen(".*", "(?:/.*)?", 1))),
            );
            // The start may already contain the text that the end looks for before one of its wildcards.
            let flags = if end.starts_with("(?i)") { "(?i)" } else { "" };
            guesses.extend(
                end.match_indices(".*").map(|(at, _)| group(start) + &group(&[flags, &end[at..]].concat())),
            );
        }
        let is_exact = |guess: &String| {
            [&one, &other]
                .iter()
                .all(|outer| !search.may_exist(&[Constraint::matches(guess), Constraint::avoids(outer)]))
                && !search.may_exist(&[
                    Constraint::matches(&one),
                    Constraint::matches(&other),
                    Constraint::avoids(guess),
                ])
        };
        guesses.into_iter().find(is_exact).map(Self::Regex)
    }

    pub(super) fn intersect(&self, other: &Self) -> Intersection<Self> {
        let both = |path: &Self| Intersection::Overlap(path.clone());
        let may_overlap = |a: &str, b: &str| {
            can_match_prefix(a, &path_regex::start(b)) && can_match_prefix(b, &path_regex::start(a))
        };
        match (self, other) {
            (one, other) if one == other => both(one),
            (Self::Any, path) | (path, Self::Any) => both(path),
            (it @ Self::Exact(path), other) | (other, it @ Self::Exact(path)) if other.matches_path(path) => {
                both(it)
            }
            (Self::Exact(_), _) | (_, Self::Exact(_)) => Intersection::Empty,
            (Self::Regex(one), Self::Regex(other)) if may_overlap(one, other) => Intersection::Unknown,
            (Self::Regex(_), Self::Regex(_)) => Intersection::Empty,
            (Self::Regex(regex), path) | (path, Self::Regex(regex)) => intersect_regex(regex, path),
            // The string prefix `/a` includes the whole subtree `/a`, so the subtree is the intersection.
            (Self::Prefix(one), Self::Subtree(folder)) if one == folder => both(other),
            (Self::Subtree(one) | Self::Prefix(one), path) if path.matches_path(one) => both(self),
            (path, Self::Subtree(one) | Self::Prefix(one)) if path.matches_path(one) => both(other),
            _ => Intersection::Empty,
        }
    }
}

/// Returns whether `regex` can match a path that starts with `text`.
fn can_match_prefix(regex: &str, text: &str) -> bool {
    let start = path_regex::start(regex);
    let may_overlap = start.starts_with(text) || text.starts_with(&start);
    regex.trim_start_matches("(?i)").starts_with(".*") || may_overlap && run_dfa(regex, text).0
}

/// Runs `regex` on `text`. Returns whether a continuation of `text` could match, and whether `text` itself
/// matches.
fn run_dfa(regex: &str, text: &str) -> (bool, bool) {
    let config = DFA::config().match_kind(MatchKind::All);
    let Ok(dfa) = DFA::builder().configure(config).syntax(path_regex::syntax()).build(regex) else {
        return (true, true);
    };
    let mut cache = dfa.create_cache();
    let mut state = dfa.start_state_forward(&mut cache, &Input::new("").anchored(Anchored::Yes)).ok();
    for byte in text.bytes() {
        state = state.and_then(|state| dfa.next_state(&mut cache, state, byte).ok());
    }
    let end = state.and_then(|state| dfa.next_eoi_state(&mut cache, state).ok());
    (state.is_none_or(|state| !state.is_dead()), end.is_none_or(|end| end.is_match()))
}

/// Intersects a regular expression with a subtree or a string prefix.
fn intersect_regex(regex: &str, path: &Path) -> Intersection<Path> {
    let (Path::Subtree(text) | Path::Prefix(text)) = path else { return Intersection::Unknown };
    let start = path_regex::start(regex);
    // If the regex starts with the literal prefix, the regex itself is the intersection. For a subtree, a
    // slash must follow the prefix, because `/ab` is not below `/a`.
    let rest = start.strip_prefix(text.as_str());
    if rest.is_some_and(|rest| rest.starts_with('/') || matches!(path, Path::Prefix(_))) {
        return Intersection::Overlap(Path::Regex(regex.to_owned()));
    }
    if !can_match_prefix(regex, text) {
        return Intersection::Empty;
    }
    // Only a regex of the form `.*SUFFIX` can still be intersected: `.*\.php` under `/a` becomes
    // `/a/.*\.php`. The result also covers matches whose suffix begins inside the prefix. First split off
    // flags such as `(?i)`.
    let (flags, rest) = match regex.strip_prefix("(?").and_then(|rest| rest.split_once(')')) {
        Some((flags, rest)) if !flags.contains([':', '<']) => (format!("?{flags}:"), rest),
        _ => ("?:".to_owned(), regex),
    };
    let Some(end) = rest.strip_prefix(".*") else { return Intersection::Unknown };
    let first = path_regex::start(end).to_ascii_lowercase();
    let folder = text.trim_end_matches('/');
    let between = match path {
        Path::Prefix(text) if !text.ends_with('/') => ".*",
        _ if first.starts_with('/') => "(?:/.*)?",
        _ => "/.*",
    };
    let mut starts = vec![format!("{}{between}", escape_regex(folder))];
    for (at, _) in folder.char_indices() {
        let tail = folder[at..].to_ascii_lowercase();
        match first.strip_prefix(&tail) {
            Some(rest) if rest.starts_with('/') => starts.push(escape_regex(&folder[..at])),
            None if !tail.starts_with(&first) => {}
            _ => return Intersection::Unknown,
        }
    }
    let start = if starts.len() > 1 { format!("(?:{})", starts.join("|")) } else { starts.remove(0) };
    let end = if flags == "?:" { end.to_owned() } else { format!("({flags}{end})") };
    Intersection::Overlap(Path::Regex(format!("{start}{end}")))
}

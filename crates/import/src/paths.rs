//! Conditions on paths, and what two of them have in common.

use regex_automata::{Anchored, Input, MatchKind, hybrid::dfa::DFA};

use super::values::escaped;
use gogate_config::path_regex;

#[derive(Debug, Clone, PartialEq, Default)]
pub(super) enum Path {
    #[default]
    Any,
    Exact(String),
    /// This path and everything below it.
    Folder(String),
    /// All that begins with this text: `/a` also takes `/ab`.
    Prefix(String),
    /// Matches the whole path.
    Regex(String),
}

/// What two conditions have in common.
#[derive(Debug, PartialEq)]
pub(super) enum Common<T> {
    Nothing,
    Both(T),
    /// Something, perhaps, that no route can ask for.
    Unknown,
}

impl Path {
    pub(super) fn folder(text: &str) -> Self {
        let folder = text.trim_end_matches('/');
        if folder.is_empty() { Self::Any } else { Self::Folder(folder.to_owned()) }
    }

    pub(super) fn prefix(text: &str) -> Self {
        if matches!(text, "" | "/") { Self::Any } else { Self::Prefix(text.to_owned()) }
    }

    /// As an expression for the whole path.
    pub(super) fn regex(&self) -> String {
        match self {
            Self::Any => "/.*".to_owned(),
            Self::Exact(path) => escaped(path),
            Self::Folder(folder) => format!("{}(?:/.*)?", escaped(folder)),
            Self::Prefix(prefix) => format!("{}.*", escaped(prefix)),
            Self::Regex(regex) => regex.clone(),
        }
    }

    fn has(&self, path: &str) -> bool {
        let is_in = |folder: &String| {
            path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match self {
            Self::Any => true,
            Self::Exact(own) => own == path,
            Self::Folder(folder) => is_in(folder),
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()),
            Self::Regex(regex) => path.starts_with(&path_regex::start(regex)) && follow(regex, path).1,
        }
    }

    pub(super) fn common(&self, other: &Self) -> Common<Self> {
        let both = |path: &Self| Common::Both(path.clone());
        let is_near =
            |a: &str, b: &str| reaches(a, &path_regex::start(b)) && reaches(b, &path_regex::start(a));
        match (self, other) {
            (one, other) if one == other => both(one),
            (Self::Any, path) | (path, Self::Any) => both(path),
            (it @ Self::Exact(path), other) | (other, it @ Self::Exact(path)) if other.has(path) => both(it),
            (Self::Exact(_), _) | (_, Self::Exact(_)) => Common::Nothing,
            (Self::Regex(one), Self::Regex(other)) if is_near(one, other) => Common::Unknown,
            (Self::Regex(_), Self::Regex(_)) => Common::Nothing,
            (Self::Regex(regex), path) | (path, Self::Regex(regex)) => within(regex, path),
            // `/a` as a text takes more than the folder `/a`.
            (Self::Prefix(one), Self::Folder(folder)) if one == folder => both(other),
            (Self::Folder(one) | Self::Prefix(one), path) if path.has(one) => both(self),
            (path, Self::Folder(one) | Self::Prefix(one)) if path.has(one) => both(other),
            _ => Common::Nothing,
        }
    }
}

/// Whether an expression can match anything that begins with a text.
fn reaches(regex: &str, text: &str) -> bool {
    let start = path_regex::start(regex);
    let is_near = start.starts_with(text) || text.starts_with(&start);
    regex.trim_start_matches("(?i)").starts_with(".*") || is_near && follow(regex, text).0
}

/// Whether an expression can match what begins with a text, and whether it matches the text itself.
fn follow(regex: &str, text: &str) -> (bool, bool) {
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

/// What an expression matches of a folder, or of what begins with a text.
fn within(regex: &str, path: &Path) -> Common<Path> {
    let (Path::Folder(text) | Path::Prefix(text)) = path else { return Common::Unknown };
    let start = path_regex::start(regex);
    // A folder's own name may be the beginning of another one's.
    let rest = start.strip_prefix(text.as_str());
    if rest.is_some_and(|rest| rest.starts_with('/') || matches!(path, Path::Prefix(_))) {
        return Common::Both(Path::Regex(regex.to_owned()));
    }
    if !reaches(regex, text) {
        return Common::Nothing;
    }
    // `.*X` can be told to begin with the text, as X begins after it, or within it where all of the rest fits.
    let (flags, rest) = match regex.strip_prefix("(?").and_then(|rest| rest.split_once(')')) {
        Some((flags, rest)) if !flags.contains([':', '<']) => (format!("?{flags}:"), rest),
        _ => ("?:".to_owned(), regex),
    };
    let Some(end) = rest.strip_prefix(".*") else { return Common::Unknown };
    let first = path_regex::start(end).to_ascii_lowercase();
    let folder = text.trim_end_matches('/');
    let between = match path {
        Path::Prefix(text) if !text.ends_with('/') => ".*",
        _ if first.starts_with('/') => "(?:/.*)?",
        _ => "/.*",
    };
    let mut starts = vec![format!("{}{between}", escaped(folder))];
    for (at, _) in folder.char_indices() {
        let tail = folder[at..].to_ascii_lowercase();
        match first.strip_prefix(&tail) {
            Some(rest) if rest.starts_with('/') => starts.push(escaped(&folder[..at])),
            None if !tail.starts_with(&first) => {}
            _ => return Common::Unknown,
        }
    }
    let start = if starts.len() > 1 { format!("(?:{})", starts.join("|")) } else { starts.remove(0) };
    let end = if flags == "?:" { end.to_owned() } else { format!("({flags}{end})") };
    Common::Both(Path::Regex(format!("{start}{end}")))
}

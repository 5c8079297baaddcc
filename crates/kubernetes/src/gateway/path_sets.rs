//! Compares literal paths and prefixes, and subtracts them from each other. Regular expressions have no negation.

use std::collections::BTreeMap;

use gogate_config::spec::MatchSpec;

/// An exact path, or a prefix without its trailing slash.
#[derive(Clone)]
pub(super) struct LiteralPath {
    pub text: String,
    pub is_prefix: bool,
}

impl LiteralPath {
    /// Returns `None` if the path of `conditions` is an expression.
    pub fn of(MatchSpec { path, path_prefix, path_regex, .. }: &MatchSpec) -> Option<Self> {
        let text = path.clone().or_else(|| path_prefix.clone()).unwrap_or_default();
        path_regex.is_none().then_some(Self { text, is_prefix: path.is_none() })
    }

    /// Returns whether this accepts every path that `other` accepts.
    pub fn contains(&self, other: &Self) -> bool {
        match other.text.strip_prefix(&self.text) {
            Some("") => self.is_prefix || !other.is_prefix,
            Some(rest) => self.is_prefix && rest.starts_with('/'),
            None => false,
        }
    }

    pub fn accepts_all(&self) -> bool {
        self.is_prefix && self.text.is_empty()
    }

    /// Returns an expression for the accepted paths without those of the `exceptions`, none of which may contain this path.
    pub fn regex_without(&self, exceptions: &[Self]) -> String {
        let text = regex::escape(&self.text);
        if !self.is_prefix {
            return text;
        }
        let mut rests = Vec::new();
        for exception in exceptions {
            if let Some(rest) =
                exception.text.strip_prefix(&self.text).and_then(|rest| rest.strip_prefix('/'))
            {
                rests.push((rest.to_owned(), false));
                rests.extend(exception.is_prefix.then(|| (format!("{rest}/"), true)));
            }
        }
        let rests = Vec::from_iter(rests.iter().map(|(rest, is_beginning)| (rest.as_str(), *is_beginning)));
        let quantifier = if exceptions.iter().any(|own| own.text == self.text) { "" } else { "?" };
        format!("{text}(?:/{}){quantifier}", complement(&rests))
    }
}

/// Returns an expression for all texts other than the `excluded` ones. Each has a flag that also excludes the texts that begin with it.
fn complement(excluded: &[(&str, bool)]) -> String {
    let mut by_first = BTreeMap::<_, Vec<_>>::new();
    for &(text, is_beginning) in excluded {
        if let Some((first, rest)) = text.split_at_checked(1) {
            by_first.entry(regex::escape(first)).or_default().push((rest, is_beginning));
        }
    }
    let quantifier = if excluded.iter().any(|(text, _)| text.is_empty()) { "" } else { "?" };
    if by_first.is_empty() {
        return if excluded.is_empty() { ".*" } else { ".+" }.to_owned();
    }
    let mut alternatives = vec![format!("[^{}].*", String::from_iter(by_first.keys().map(String::as_str)))];
    let continued = by_first.iter().filter(|(_, rests)| !rests.contains(&("", true)));
    alternatives.extend(continued.map(|(first, rests)| format!("{first}{}", complement(rests))));
    format!("(?:{}){quantifier}", alternatives.join("|"))
}

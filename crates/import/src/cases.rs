//! Which requests get what, as an ordered list of cases: the first that fits counts.
//!
//! nginx, Caddy and Traefik each select in an order of their own. An import says so by [`choose`], and `routes` writes the
//! list as routes, which gogate selects by its own order.
//!
//! Invariant: *nothing is opened.* Where it cannot be told which requests a condition takes, or a route cannot have two
//! conditions at once, all requests that it could concern are refused, with the line of the original beside them.

use http::{HeaderName, Method};

use super::{
    output::Note,
    paths::{Common, Path},
    policies::Policy,
};
use gogate_config::{
    path_regex, reach,
    spec::{RedirectSpec, RespondSpec},
};

/// Cases of one list; more are not written.
const CASES_MAX: usize = 2000;

/// What a route can ask of a request; all of it must hold.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Match {
    /// Empty: any. `*.example.com`: every name below this one. `?.example.com`: those with one more label.
    pub(super) host: String,
    pub(super) path: Path,
    /// Empty: any.
    pub(super) methods: Vec<String>,
    pub(super) fields: Vec<Field>,
}

/// `headers` or `query`, a name, and a value or `*`.
type Field = (FieldKind, String, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FieldKind {
    Header,
    Query,
}

/// What the original asks of a request.
#[derive(Debug, Clone)]
pub(super) enum Condition {
    Is(Match),
    Not(Box<Self>),
    /// Of none: always.
    All(Vec<Self>),
    /// Of none: never.
    Any(Vec<Self>),
    /// Clients in these networks. Where the others are refused, or they are, that is a policy.
    Client(Vec<String>, Note),
    /// gogate cannot ask this.
    Unknown(Note),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Action {
    Service(String),
    Redirect(RedirectSpec),
    Respond(RespondSpec),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Outcome {
    pub(super) action: Action,
    /// The name of the route in the original configuration.
    pub(super) name: Option<String>,
    /// The index of the router in the argument of `translate_routers`.
    pub(super) router: Option<usize>,
    pub(super) policies: Vec<Policy>,
    /// Why it is closed.
    pub(super) note: Option<Note>,
}

pub(super) type Cases = Vec<Case>;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Case {
    pub(super) when: Match,
    pub(super) then: Outcome,
}

/// `then` for the requests of the condition, and `other` for the rest. Each list takes every request.
pub(super) fn choose(condition: &Condition, then: Cases, other: Cases) -> Cases {
    match condition {
        _ if then == other => then,
        Condition::Is(matches) => by_match(matches, then, other),
        Condition::Not(inner) => choose(inner, other, then),
        Condition::All(all) => all.iter().rev().fold(then, |then, one| choose(one, then, other.clone())),
        Condition::Any(any) => any.iter().rev().fold(other, |other, one| choose(one, then.clone(), other)),
        Condition::Client(networks, _) if networks.is_empty() => other,
        Condition::Client(networks, note) => {
            let is_refused = |cases: &[Case]| cases.iter().all(|case| case.then.refuses());
            match (is_refused(&then), is_refused(&other)) {
                (_, true) => behind(&Policy::ip_filter(Some(networks.clone()), None), then),
                (true, _) => behind(&Policy::ip_filter(None, Some(networks.clone())), other),
                _ => choose(&Condition::Unknown(note.clone()), then, other),
            }
        }
        Condition::Unknown(note) => {
            let same = then.iter().zip(&other).take_while(|(one, other)| one == other).count();
            other.into_iter().take(same).chain(closed(note.clone())).collect()
        }
    }
}

fn by_match(matches: &Match, then: Cases, other: Cases) -> Cases {
    let (mut cases, mut apart) = (Vec::new(), Vec::new());
    let (mut then, mut other) = (then.into_iter().peekable(), other.into_iter().peekable());
    // What both begin with needs no further condition, whatever there is for other requests before it.
    loop {
        if then.peek().is_some() && then.peek() == other.peek() {
            then.next();
            cases.append(&mut apart);
            cases.extend(other.next());
        } else if then.next_if(|case| case.when.is_apart(matches)).is_some() {
        } else if let Some(case) = other.next_if(|case| case.when.is_apart(matches)) {
            apart.push(case);
        } else {
            break;
        }
    }
    for Case { when, then } in then {
        match when.common(matches) {
            Common::Nothing => {}
            Common::Both(when) => cases.push(Case { when, then }),
            Common::Unknown => {
                let text = format!("for {} and for {}, at once", matches.path.regex(), when.path.regex());
                let then = Outcome::closed(Note::new("conditions", &text, "a route has one path"));
                cases.push(Case { when: matches.clone(), then });
                break;
            }
        }
    }
    cases.extend(apart.into_iter().chain(other).filter(|case| !matches.covers(&case.when)));
    if cases.len() > CASES_MAX {
        cases = closed(Note::new("conditions", "all", "they have too many combinations"));
    }
    cases
}

/// The same cases, each with a policy in front of its own.
pub(super) fn behind(policy: &Policy, mut cases: Cases) -> Cases {
    for case in cases.iter_mut().filter(|case| !case.then.refuses() && !case.then.policies.contains(policy)) {
        case.then.policies.insert(0, policy.clone());
    }
    cases
}

pub(super) fn closed(note: Note) -> Cases {
    always(Outcome::closed(note))
}

pub(super) fn always(then: Outcome) -> Cases {
    vec![Case { when: Match::default(), then }]
}

impl Condition {
    pub(super) fn constant(value: bool) -> Self {
        if value { Self::All(Vec::new()) } else { Self::Any(Vec::new()) }
    }

    pub(super) fn not(self) -> Self {
        Self::Not(Box::new(self))
    }

    /// What cannot be asked comes last: it closes the requests of the others only.
    pub(super) fn all(mut all: Vec<Self>) -> Self {
        all.sort_by_key(Self::is_unsure);
        Self::All(all)
    }

    fn is_unsure(&self) -> bool {
        match self {
            Self::Is(_) => false,
            Self::Not(inner) => inner.is_unsure(),
            Self::All(all) | Self::Any(all) => all.iter().any(Self::is_unsure),
            Self::Client(..) | Self::Unknown(_) => true,
        }
    }

    /// What no request can have is never requested, and gogate would refuse a route for it.
    fn possible(is_possible: bool, matches: Match) -> Self {
        if is_possible { Self::Is(matches) } else { Self::constant(false) }
    }

    pub(super) fn path(path: Path) -> Self {
        Self::possible(!path_regex::matches_no_path(&path.regex()), Match { path, ..Match::default() })
    }

    /// A host of Traefik or Caddy, whose `*` stands for one label.
    pub(super) fn host_of_one_level(name: &str) -> Self {
        Self::host(&name.replacen("*.", "?.", 1))
    }

    /// As [`Match::host`].
    pub(super) fn host(name: &str) -> Self {
        let domain = name.strip_prefix("*.").or(name.strip_prefix("?.")).unwrap_or(name);
        let is_name = reach(&format!("{domain}:1")).is_ok();
        Self::possible(is_name, Match { host: name.to_ascii_lowercase(), ..Match::default() })
    }

    pub(super) fn any(texts: &[String], one: impl Fn(&str) -> Self) -> Self {
        Self::Any(texts.iter().map(|text| one(text)).collect())
    }

    pub(super) fn methods(methods: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let methods = methods.into_iter().map(|method| method.as_ref().to_ascii_uppercase());
        let methods: Vec<_> = methods.filter(|method| method.parse::<Method>().is_ok()).collect();
        Self::possible(!methods.is_empty(), Match { methods, ..Match::default() })
    }

    /// A header (`headers`) or parameter (`query`) with this value, or with any for `*`.
    pub(super) fn field(kind: FieldKind, name: &str, value: &str) -> Self {
        let fields = vec![(kind, name.to_owned(), value.to_owned())];
        let is_name = kind == FieldKind::Query || name.parse::<HeaderName>().is_ok();
        Self::possible(is_name, Match { fields, ..Match::default() })
    }
}

impl Outcome {
    pub(super) fn new(action: Action) -> Self {
        Self { action, name: None, router: None, policies: Vec::new(), note: None }
    }

    /// Refuses every request, because of a line that somebody has to translate.
    pub(super) fn closed(note: Note) -> Self {
        Self { note: Some(note), ..Self::status(503) }
    }

    pub(super) fn status(status: u16) -> Self {
        Self::respond(status, None, None)
    }

    pub(super) fn respond(status: u16, body: Option<String>, content_type: Option<String>) -> Self {
        Self::new(Action::Respond(RespondSpec {
            status: Some(status),
            body,
            content_type,
            ..Default::default()
        }))
    }

    pub(super) fn redirect(to: &str, status: u16) -> Self {
        Self::new(Action::Redirect(RedirectSpec { to: Some(to.into()), status: Some(status) }))
    }

    /// Whether it lets nobody in.
    pub(super) fn refuses(&self) -> bool {
        matches!(self.action, Action::Respond(RespondSpec { status: Some(400..), .. }))
    }
}

impl Match {
    fn common(&self, other: &Self) -> Common<Self> {
        let methods: Vec<String> = match (self.methods.as_slice(), other.methods.as_slice()) {
            ([], methods) | (methods, []) => methods.to_vec(),
            (one, other) => one.iter().filter(|method| other.contains(method)).cloned().collect(),
        };
        let has_methods = !methods.is_empty() || self.methods.is_empty() && other.methods.is_empty();
        let host = if is_within(&self.host, &other.host) { &self.host } else { &other.host };
        let path = match (has_methods && is_within(host, &self.host)).then(|| self.path.common(&other.path)) {
            Some(Common::Both(path)) => path,
            Some(Common::Unknown) => return Common::Unknown,
            _ => return Common::Nothing,
        };
        let mut fields = self.fields.clone();
        for (kind, name, value) in &other.fields {
            let is_it = |own: &&mut Field| own.0 == *kind && own.1.eq_ignore_ascii_case(name);
            match fields.iter_mut().find(is_it).map(|(.., value)| value) {
                None => fields.push((*kind, name.clone(), value.clone())),
                Some(known) if known == value || value == "*" => {}
                Some(known) if known == "*" => known.clone_from(value),
                // It can be sent several times.
                Some(_) => return Common::Unknown,
            }
        }
        fields.sort();
        Common::Both(Self { host: host.clone(), path, methods, fields })
    }

    /// Whether it takes all requests of the other one.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.common(other) == Common::Both(other.clone())
    }

    /// Whether no request fits both.
    pub(super) fn is_apart(&self, other: &Self) -> bool {
        self.common(other) == Common::Nothing
    }
}

/// Whether all names of a host are names of the other one.
pub(super) fn is_within(host: &str, other: &str) -> bool {
    let is_child = |end| host.strip_suffix(end).is_some_and(|label| !label.contains(['.', '*']));
    other.is_empty()
        || host == other
        || other.strip_prefix('*').is_some_and(|end| host.ends_with(end))
        || other.strip_prefix('?').is_some_and(is_child)
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host.starts_with(['*', '?'])
}

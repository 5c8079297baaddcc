//! The intermediate form of an import: an ordered list of cases, in which the first case that matches a
//! request decides its outcome.
//!
//! nginx, Caddy and Traefik each have their own matching order, which the translators express with
//! [`branch_on_condition`]. `routes` then converts the list to routes.
//!
//! If a condition is unsupported, or one route cannot combine two conditions, every request that could be
//! affected gets a 503, with a note that quotes the original.

use std::rc::Rc;

use http::{HeaderName, Method};

use super::{
    output::Note,
    path_search::{Constraint, PathSearch},
    paths::{Intersection, Path},
    policies::Policy,
};
use gogate_config::{
    document::ValueRegex,
    path_regex, reach,
    spec::{FilesSpec, RedirectSpec, ReplacePathSpec, RespondSpec},
};

/// The maximum number of cases (candidate routes) in a list. A longer list is replaced by a single 503
/// response.
const CANDIDATE_ROUTES_MAX: usize = 2000;
/// The maximum number of exclusions of a case. A route may have 64, and the `php` module adds a few.
const EXCLUSIONS_MAX: usize = 56;
/// The maximum number of exclusions with which one condition is combined with the paths of other cases.
const EXCLUDED_PATHS_MAX: usize = 16;

/// The conditions of a single route, all of which a request must meet.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Match {
    /// The host pattern, or an empty string for any host. `*.example.com` matches subdomains at any depth,
    /// `?.example.com` only direct subdomains.
    pub(super) host: String,
    pub(super) path: Path,
    /// The allowed methods. An empty list matches any method.
    pub(super) methods: Vec<String>,
    pub(super) fields: Vec<HeaderOrQueryCondition>,
    /// The matches whose requests are excluded. They have no exclusions of their own.
    pub(super) not: Vec<Match>,
}

/// A condition on a header or query parameter: its kind, its name, and a value or `*` for any value.
type HeaderOrQueryCondition = (FieldKind, String, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FieldKind {
    Header,
    Query,
    HeaderRegex,
    QueryRegex,
    /// An expression for the host. Its name is empty.
    HostRegex,
}

/// A boolean condition on a request, as the original configuration states it.
#[derive(Debug, Clone)]
pub(super) enum Condition {
    Is(Match),
    Not(Box<Self>),
    /// True if all conditions are true, including when the list is empty.
    All(Vec<Self>),
    /// True if at least one condition is true, so an empty list is false.
    Any(Vec<Self>),
    /// True if the client's IP address is in one of the networks. Routes cannot match on addresses, so this
    /// can be translated only if it allows or denies access. Otherwise the affected requests get a 503.
    Client(Vec<String>, Note),
    /// A condition that gogate cannot evaluate.
    Unknown(Note),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Action {
    Service(String),
    Redirect(RedirectSpec),
    /// A redirect to this target, which gogate follows itself.
    InternalRedirect(String),
    Respond(RespondSpec),
    Files(Box<FilesSpec>),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct RouteOutcome {
    pub(super) action: Action,
    /// The name of the route in the original configuration.
    pub(super) name: Option<String>,
    /// The index of the Traefik router that produced this outcome, in the list passed to `translate_routers`.
    pub(super) router: Option<usize>,
    pub(super) policies: Vec<Policy>,
    /// The untranslated setting because of which this outcome is a 503 response, if any.
    pub(super) note: Option<Note>,
    pub(super) pending: Option<Rc<PendingStep>>,
    /// Whether only an internal redirect reaches the route.
    pub(super) is_internal: bool,
    pub(super) follows_accel_redirect: bool,
}

/// The part of an outcome that depends on the other routes of its site. The `php` module resolves it.
#[derive(Debug, PartialEq)]
pub(super) enum PendingStep {
    /// The outcome passes requests to a FastCGI server, and serves no files in the original.
    RunScript(ScriptRules),
    /// The outcome serves files. Its index files or its `fallback` are scripts, which other routes may run.
    FindScripts { fallback: Option<String>, note: Note },
    /// Like `FindScripts`, but missing files get 404 if `script` cannot be the fallback.
    FindErrorScript { script: String, note: Note },
    /// A named location redirects internally to `script`. The policy `query` adds the parameters of the redirect.
    RewriteToScript { script: String, query: Option<Policy> },
    /// The original never splits a path after the name of a script. `rewrite` leads such paths to the fallback script.
    RewritePathInfo { rewrite: ReplacePathSpec, note: Note },
    /// The path is rewritten, and another location is selected for the result. `nginx::internal_redirects` resolves this step.
    Rewrite(ReplacePathSpec),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct ScriptRules {
    /// Whether only index files and fallbacks reach the scripts, while clients get 404.
    pub(super) is_internal: bool,
    /// A regular expression for the paths that get 404.
    pub(super) refused_paths: Option<&'static str>,
    /// The only paths that run their own script, and the policy that sends the others to a front controller.
    pub(super) front_controller: Option<(Path, Policy)>,
    /// The note for the paths that name no script.
    pub(super) note: Note,
}

pub(super) type CandidateRoutes = Vec<CandidateRoute>;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct CandidateRoute {
    pub(super) when: Match,
    pub(super) then: RouteOutcome,
}

/// Combines two lists of candidate routes like an if/else: `then` applies if `condition` holds, and `other`
/// if not. Each list must cover every request.
pub(super) fn branch_on_condition(
    condition: &Condition,
    then: CandidateRoutes,
    other: CandidateRoutes,
) -> CandidateRoutes {
    match condition {
        _ if then == other => then,
        Condition::Is(matches) => branch_on_match(matches, then, other),
        Condition::Not(inner) => branch_on_condition(inner, other, then),
        Condition::All(all) => {
            all.iter().rev().fold(then, |then, one| branch_on_condition(one, then, other.clone()))
        }
        Condition::Any(any) => {
            any.iter().rev().fold(other, |other, one| branch_on_condition(one, then.clone(), other))
        }
        Condition::Client(networks, _) if networks.is_empty() => other,
        Condition::Client(networks, note) => {
            let is_refused = |cases: &[CandidateRoute]| cases.iter().all(|case| case.then.is_rejection());
            match (is_refused(&then), is_refused(&other)) {
                (_, true) => prepend_policy(&Policy::ip_filter(Some(networks.clone()), None), then),
                (true, _) => prepend_policy(&Policy::ip_filter(None, Some(networks.clone())), other),
                _ => branch_on_condition(&Condition::Unknown(note.clone()), then, other),
            }
        }
        Condition::Unknown(note) => {
            let same = then.iter().zip(&other).take_while(|(one, other)| one == other).count();
            other.into_iter().take(same).chain(fail_closed(note.clone())).collect()
        }
    }
}

fn branch_on_match(matches: &Match, then: CandidateRoutes, other: CandidateRoutes) -> CandidateRoutes {
    let (mut cases, mut disjoint) = (Vec::new(), Vec::new());
    let (mut then, mut other) = (then.into_iter().peekable(), other.into_iter().peekable());
    // Copy the leading routes that both branches share, without adding the condition to them. While looking
    // for these, step over routes that can never meet the condition.
    loop {
        if then.peek().is_some() && then.peek() == other.peek() {
            then.next();
            cases.append(&mut disjoint);
            cases.extend(other.next());
        } else if then.next_if(|case| case.when.is_disjoint(matches)).is_some() {
        } else if let Some(case) = other.next_if(|case| case.when.is_disjoint(matches)) {
            disjoint.push(case);
        } else {
            break;
        }
    }
    let (mut other, mut handled): (CandidateRoutes, _) =
        (disjoint.into_iter().chain(other).collect(), Vec::new());
    // A route has one path. If that cannot express the overlap with a case, the later cases exclude the path of that case
    // from `rest`, and a route in `last` receives the requests that they leave.
    let (mut rest, mut last) = (matches.clone(), Vec::new());
    for case in then {
        let mut both = case.when.intersect(&rest);
        if both == Intersection::Unknown {
            // A route that both branches have needs no condition, unless an earlier route would take requests that meet the condition.
            let is_harmless = |earlier: &CandidateRoute| {
                handled.contains(&earlier.when) || earlier.when.is_disjoint(matches)
            };
            if let Some(shared) = other
                .iter()
                .position(|own| *own == case)
                .filter(|shared| last.is_empty() && other[..*shared].iter().all(is_harmless))
            {
                cases.extend(other.drain(..=shared));
                continue;
            }
            both = case.when.intersect_by_search(&rest);
        }
        let CandidateRoute { when, then } = case;
        handled.push(when.clone());
        match both {
            Intersection::Empty => {}
            Intersection::Overlap(when) => cases.push(CandidateRoute { when, then }),
            Intersection::Unknown if when.has_only_path() && rest.not.len() < EXCLUDED_PATHS_MAX => {
                last.insert(0, CandidateRoute { when: rest.clone(), then });
                rest.not.push(when);
            }
            Intersection::Unknown => {
                let text = format!("for {} and for {}, at once", matches.path.regex(), when.path.regex());
                let then = RouteOutcome::fail_closed(Note::new("conditions", &text, "a route has one path"));
                cases.push(CandidateRoute { when: rest, then });
                break;
            }
        }
    }
    cases.extend(last);
    cases.extend(other.into_iter().filter(|case| !matches.covers(&case.when)));
    if cases.len() > CANDIDATE_ROUTES_MAX || cases.iter().any(|case| case.when.not.len() > EXCLUSIONS_MAX) {
        cases = fail_closed(Note::new("conditions", "all", "they have too many combinations"));
    }
    cases
}

/// Prepends a policy to every candidate route, except those that already have the policy or respond with an
/// error.
pub(super) fn prepend_policy(policy: &Policy, mut cases: CandidateRoutes) -> CandidateRoutes {
    for case in
        cases.iter_mut().filter(|case| !case.then.is_rejection() && !case.then.policies.contains(policy))
    {
        case.then.policies.insert(0, policy.clone());
    }
    cases
}

/// Like [`prepend_policy`], for a source that edits request headers before its later steps authenticate the request.
///
/// gogate edits headers after authentication, so an edit of a header that a later login sets is left out. That is safe,
/// because gogate removes such a header from the client's request anyway.
pub(super) fn prepend_header_policy(policy: &Policy, cases: CandidateRoutes) -> CandidateRoutes {
    let prepend = |case: CandidateRoute| match policy.without_edits_overridden_by(&case.then.policies) {
        Some(policy) => prepend_policy(&policy, vec![case]),
        None => vec![case],
    };
    cases.into_iter().flat_map(prepend).collect()
}

pub(super) fn fail_closed(note: Note) -> CandidateRoutes {
    for_all_requests(RouteOutcome::fail_closed(note))
}

/// Returns whether every route responds with 503 because of an untranslated setting.
pub(super) fn all_fail_closed(cases: &[CandidateRoute]) -> bool {
    cases.iter().all(|case| case.then.note.is_some())
}

pub(super) fn for_all_requests(then: RouteOutcome) -> CandidateRoutes {
    vec![CandidateRoute { when: Match::default(), then }]
}

impl Condition {
    pub(super) fn constant(value: bool) -> Self {
        if value { Self::All(Vec::new()) } else { Self::Any(Vec::new()) }
    }

    pub(super) fn not(self) -> Self {
        Self::Not(Box::new(self))
    }

    /// Builds a conjunction. Unsupported conditions are sorted last, so that only requests that meet the
    /// supported conditions fail closed.
    pub(super) fn all(mut all: Vec<Self>) -> Self {
        all.sort_by_key(Self::may_fail_closed);
        Self::All(all)
    }

    pub(super) fn may_fail_closed(&self) -> bool {
        match self {
            Self::Is(_) => false,
            Self::Not(inner) => inner.may_fail_closed(),
            Self::All(all) | Self::Any(all) => all.iter().any(Self::may_fail_closed),
            Self::Client(..) | Self::Unknown(_) => true,
        }
    }

    /// Replaces an unsatisfiable match with constant false, because validation would reject a route with that
    /// match.
    fn if_satisfiable(is_possible: bool, matches: Match) -> Self {
        if is_possible { Self::Is(matches) } else { Self::constant(false) }
    }

    pub(super) fn path(path: Path) -> Self {
        Self::if_satisfiable(!path_regex::matches_no_path(&path.regex()), Match { path, ..Match::default() })
    }

    /// Matches a host pattern of Traefik or Caddy, in which `*` represents exactly one label.
    pub(super) fn host_with_single_label_wildcard(name: &str) -> Self {
        Self::host(&name.replacen("*.", "?.", 1))
    }

    /// Matches a host pattern in the syntax of [`Match::host`].
    pub(super) fn host(name: &str) -> Self {
        let domain = name.strip_prefix("*.").or(name.strip_prefix("?.")).unwrap_or(name);
        let is_name = reach(&format!("{domain}:1")).is_ok();
        Self::if_satisfiable(is_name, Match { host: name.to_ascii_lowercase(), ..Match::default() })
    }

    pub(super) fn matches_any_value(texts: &[String], one: impl Fn(&str) -> Self) -> Self {
        Self::Any(texts.iter().map(|text| one(text)).collect())
    }

    pub(super) fn methods(methods: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let methods = methods.into_iter().map(|method| method.as_ref().to_ascii_uppercase());
        let methods: Vec<_> = methods.filter(|method| method.parse::<Method>().is_ok()).collect();
        Self::if_satisfiable(!methods.is_empty(), Match { methods, ..Match::default() })
    }

    /// Matches a header or query parameter that has `value`, or any value if `value` is `*`.
    pub(super) fn header_or_query(kind: FieldKind, name: &str, value: &str) -> Self {
        let fields = vec![(kind, name.to_owned(), value.to_owned())];
        let is_name =
            !matches!(kind, FieldKind::Header | FieldKind::HeaderRegex) || name.parse::<HeaderName>().is_ok();
        Self::if_satisfiable(is_name, Match { fields, ..Match::default() })
    }
}

impl RouteOutcome {
    pub(super) fn new(action: Action) -> Self {
        Self {
            action,
            name: None,
            router: None,
            policies: Vec::new(),
            note: None,
            pending: None,
            is_internal: false,
            follows_accel_redirect: false,
        }
    }

    /// Returns a 503 response for requests that depend on the untranslated setting in `note`.
    pub(super) fn fail_closed(note: Note) -> Self {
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
        Self::new(Action::Redirect(RedirectSpec {
            to: Some(to.into()),
            status: Some(status),
            strip_prefix: None,
        }))
    }

    /// Returns an outcome that selects another route for the target `to`, after the policies of `origin`.
    pub(super) fn internal_redirect(to: String, origin: &Self) -> Self {
        let mut policies = origin.policies.clone();
        // The next route adds its own response headers.
        policies.retain(
            |policy| !matches!(policy, Policy::Inline { spec, .. } if spec.response_headers.is_some()),
        );
        Self { policies, ..Self::new(Action::InternalRedirect(to)) }
    }

    pub(super) fn changes_path(&self) -> bool {
        self.path_policy().is_some()
    }

    pub(super) fn path_policy(&self) -> Option<&Policy> {
        self.policies.iter().find(|policy| matches!(policy, Policy::Inline { hint, .. } if hint == "path"))
    }

    /// Returns whether the outcome is a fixed response with an error status.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self.action, Action::Respond(RespondSpec { status: Some(400..), .. }))
    }
}

impl Match {
    pub(super) fn intersect(&self, other: &Self) -> Intersection<Self> {
        let methods: Vec<String> = match (self.methods.as_slice(), other.methods.as_slice()) {
            ([], methods) | (methods, []) => methods.to_vec(),
            (one, other) => one.iter().filter(|method| other.contains(method)).cloned().collect(),
        };
        let has_methods = !methods.is_empty() || self.methods.is_empty() && other.methods.is_empty();
        let host = if is_host_subset(&self.host, &other.host) { &self.host } else { &other.host };
        let path = match (has_methods && is_host_subset(host, &self.host))
            .then(|| self.path.intersect(&other.path))
        {
            Some(Intersection::Overlap(path)) => path,
            Some(Intersection::Unknown) => return Intersection::Unknown,
            _ => return Intersection::Empty,
        };
        let mut fields = self.fields.clone();
        for (kind, name, value) in &other.fields {
            let is_it =
                |own: &&mut HeaderOrQueryCondition| own.0 == *kind && own.1.eq_ignore_ascii_case(name);
            match fields.iter_mut().find(is_it).map(|(.., value)| value) {
                None => fields.push((*kind, name.clone(), value.clone())),
                Some(existing) if existing == value || value == "*" => {}
                Some(existing) if existing == "*" => existing.clone_from(value),
                // Both matches require different values for one header or parameter. A request could send
                // both values, but a single route cannot require that.
                Some(_) => return Intersection::Unknown,
            }
        }
        fields.sort();
        let mut both = Self { host: host.clone(), path, methods, fields, not: Vec::new() };
        let not = other.not.iter().chain(self.not.iter().filter(|own| !other.not.contains(own)));
        if not.clone().any(|excluded| excluded.covers(&both)) {
            return Intersection::Empty;
        }
        both.not = not.cloned().collect();
        Intersection::Overlap(both)
    }

    pub(super) fn has_only_path(&self) -> bool {
        self.host.is_empty() && self.methods.is_empty() && self.fields.is_empty() && self.not.is_empty()
    }

    /// Like [`Self::intersect`], but slower, and also finds that one regular expression includes or excludes another.
    fn intersect_by_search(&self, other: &Self) -> Intersection<Self> {
        let mut search = PathSearch::default();
        if !search
            .may_exist(&[Constraint::matches(&self.path.regex()), Constraint::matches(&other.path.regex())])
        {
            return Intersection::Empty;
        }
        let included = [(self, other), (other, self)].into_iter().find(|(inner, outer)| {
            !search.may_exist(&[
                Constraint::matches(&inner.path.regex()),
                Constraint::avoids(&outer.path.regex()),
            ])
        });
        let path = included
            .map(|(inner, _)| inner.path.clone())
            .or_else(|| self.path.guess_intersection(&other.path, &mut search));
        path.map_or(Intersection::Unknown, |path| {
            Self { path, ..self.clone() }.intersect(&Self { path: Path::Any, ..other.clone() })
        })
    }

    /// Narrows the match to `host`, which must be a subset of its own host pattern. Returns `None` if no request
    /// for that host matches.
    pub(super) fn for_host(&self, host: &str) -> Option<Self> {
        let Intersection::Overlap(mut narrowed) =
            self.intersect(&Self { host: host.to_owned(), ..Self::default() })
        else {
            return None;
        };
        let position = narrowed.fields.iter().position(|(kind, ..)| *kind == FieldKind::HostRegex);
        if let Some(position) = position.filter(|_| !host.is_empty() && !is_wildcard(host)) {
            let (.., regex) = narrowed.fields.remove(position);
            ValueRegex::new(&regex, true).ok().filter(|regex| regex.is_match(host.as_bytes()))?;
        }
        Some(narrowed)
    }

    /// Returns the rank that gogate gives the route among those with the same host and path.
    pub(super) fn specificity(&self) -> [usize; 5] {
        use FieldKind::{Header, HeaderRegex, HostRegex, Query, QueryRegex};
        let count =
            |kinds: &[FieldKind]| self.fields.iter().filter(|(kind, ..)| kinds.contains(kind)).count();
        let has_methods = !self.methods.is_empty();
        [
            count(&[HostRegex]),
            has_methods.into(),
            count(&[Header, HeaderRegex]),
            count(&[Query, QueryRegex]),
            self.not.len(),
        ]
    }

    /// Returns whether this match includes every request that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.intersect(other) == Intersection::Overlap(other.clone())
    }

    /// Returns whether no request can satisfy both matches.
    pub(super) fn is_disjoint(&self, other: &Self) -> bool {
        self.intersect(other) == Intersection::Empty
    }
}

/// Returns whether the host pattern `other` includes every name that `host` matches.
pub(super) fn is_host_subset(host: &str, other: &str) -> bool {
    let is_child = |end| host.strip_suffix(end).is_some_and(|label| !label.contains(['.', '*']));
    other.is_empty()
        || host == other
        || other.strip_prefix('*').is_some_and(|end| host.ends_with(end))
        || other.strip_prefix('?').is_some_and(is_child)
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host.starts_with(['*', '?'])
}

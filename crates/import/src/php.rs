//! Completes the routes of a site that uses FastCGI, once all its candidate routes are known.
//!
//! nginx selects a location again for an index file and for the fallback of `try_files`, and runs a script only if
//! that location does. A route with `files.php` runs every script that its paths lead to, and a route without it serves
//! scripts as text. This module therefore adds routes for the paths at which the two would differ.

use std::collections::BTreeSet;

use gogate_config::{
    path_regex,
    spec::{FilesSpec, PolicySpec, ReplacePathSpec},
};

use super::{
    cases::{
        Action, CandidateRoute, CandidateRoutes, Match, PendingStep, RouteOutcome, ScriptRules,
        all_fail_closed,
    },
    files::{is_php_file, join_policies},
    output::{Note, Translation},
    path_search::{Constraint, PathSearch},
    paths::{Intersection, Path},
    policies::Policy,
    values::{escape_regex, percent_encode_path},
};

/// The paths for which `files.php` may run the script that the path names.
pub(super) const SCRIPT_PATHS: &str = r"(?i).*\.php(?:/.*)?";
/// The paths that continue after the name of a script.
pub(super) const PATH_INFO_PATHS: &str = r"(?i).*\.php/.*";
/// The paths that name two scripts, of which gogate runs the first.
pub(super) const NESTED_SCRIPT_PATHS: &str = r"(?i).*\.php/.*\.php(?:/.*)?";
pub(super) const DIRECTORY_PATHS: &str = ".*/";
/// The paths of PHP source, which only a route with `files.php` hides by itself.
const SOURCE_PATHS: &str = r"(?i).*\.(?:php[3-8]?|pht|phtml|phar|phps)/?";

/// A script that does not exist. As the `fallback`, it keeps missing paths from running `/index.php`.
pub(super) const NO_FALLBACK: &str = "/no-fallback.php";

const PHP_ADVICE: &str = "PHP: scripts must exist below `root` on every node. Routes that respond with 404 keep other scripts from \
    running or being served.";
const NO_FALLBACK_ADVICE: &str = "PHP: /no-fallback.php must not exist, so that missing paths get 404.";
const FALLBACK_HINT: &str = "the fallback must be a script that runs below the same root, for all requests";
const PROXIED_INDEX_HINT: &str =
    "directories do not reach the service that runs their index script; add `fallback_service`";
const INDEX_HINT: &str = "some directories run no index script, because it has another root or other rules";
const PATH_INFO_HINT: &str = "a path such as /a.php/b runs a.php instead of the fallback";

/// Paths that get another outcome than the rest of a route. Of several exceptions, the first applies.
type Exceptions = Vec<(Path, RouteOutcome)>;

struct Site<'a> {
    cases: &'a [CandidateRoute],
    /// The path of each case as a regular expression.
    regexes: &'a [String],
    search: PathSearch,
    output: &'a mut Translation,
}

/// Resolves the pending steps of a site's routes, and keeps its other `files` routes from serving PHP source.
pub(super) fn complete_routes(output: &mut Translation, cases: &[CandidateRoute]) -> CandidateRoutes {
    let regexes: Vec<String> = cases.iter().map(|case| case.when.path.regex()).collect();
    let mut site = Site { cases, regexes: &regexes, search: PathSearch::default(), output };
    let mut completed: CandidateRoutes = (0..cases.len()).flat_map(|index| site.complete(index)).collect();
    for case in &mut completed {
        case.then.pending.take_if(|step| !matches!(**step, PendingStep::Rewrite(_)));
        if let Some(files) = files_of(&case.then).filter(|files| files.php.is_some()) {
            output.advice.insert(PHP_ADVICE);
            output
                .advice
                .extend((files.fallback.as_deref() == Some(NO_FALLBACK)).then_some(NO_FALLBACK_ADVICE));
        }
    }
    completed
}

impl<'a> Site<'a> {
    fn complete(&mut self, index: usize) -> CandidateRoutes {
        let case = &self.cases[index];
        match (case.then.pending.as_deref(), files_of(&case.then)) {
            (Some(PendingStep::RunScript(rules)), _) if rules.is_internal => {
                vec![CandidateRoute { when: case.when.clone(), then: RouteOutcome::status(404) }]
            }
            (Some(PendingStep::RunScript(rules)), Some(files)) => self.complete_scripts(index, files, rules),
            (Some(PendingStep::FindScripts { fallback, note }), Some(files)) => {
                self.complete_files(index, files, fallback.as_deref(), note)
            }
            (Some(PendingStep::FindErrorScript { script, note }), Some(files)) => {
                let routes = self.complete_files(index, files, Some(script), note);
                if all_fail_closed(&routes) { self.complete_files(index, files, None, note) } else { routes }
            }
            (Some(PendingStep::RewritePathInfo { rewrite, note }), Some(_)) => {
                self.rewrite_path_info(index, rewrite, note)
            }
            _ => self.hide_source(index, case.then.clone()),
        }
    }

    /// Adds a route that applies `rewrite` to the paths of case `index` that continue after the name of a script.
    fn rewrite_path_info(&mut self, index: usize, rewrite: &ReplacePathSpec, note: &Note) -> CandidateRoutes {
        let case = &self.cases[index];
        // A route has only one `replace_path`, and its conditions apply to the path before any change.
        if case.then.changes_path() {
            self.output.add_note(Note { hint: PATH_INFO_HINT.into(), ..note.clone() });
            return vec![case.clone()];
        }
        let mut rewritten = case.then.clone();
        rewritten.policies.retain(|policy| !is_query_policy(policy));
        let spec = PolicySpec { replace_path: Some(rewrite.clone()), ..Default::default() };
        rewritten.policies.push(Policy::new("fallback", spec));
        // Caddy ignores a final slash when it looks for the script.
        let exceptions = vec![(regex_path(r"(?i).*\.php/.+"), rewritten)];
        self.add_exceptions(index, &case.when, case.then.clone(), exceptions)
    }

    /// Restricts a location that only runs scripts to the paths of scripts, because `files.php` would serve other files.
    fn complete_scripts(&mut self, index: usize, files: &FilesSpec, rules: &ScriptRules) -> CandidateRoutes {
        let case = &self.cases[index];
        let runs =
            |script: &&String| self.find_script(index, script).is_some_and(|own| can_run(&case.then, own));
        let fallback = files.fallback.as_ref().filter(runs).map_or(NO_FALLBACK, String::as_str);
        let run = with_files(&case.then, FilesSpec { fallback: Some(fallback.into()), ..files.clone() });
        // If nginx takes the whole path for the name of the script, it finds no file and runs the fallback.
        let missing =
            (rules.refused_paths == Some(PATH_INFO_PATHS) && fallback != NO_FALLBACK).then_some(fallback);
        let refused =
            rules.refused_paths.map(|paths| (regex_path(paths), instead_of_script(&case.then, missing)));
        // A path behind the fallback script names no file, so nginx runs that script in any case.
        let behind_fallback = (refused.is_some() && fallback != NO_FALLBACK)
            .then(|| (Path::subtree(&percent_encode_path(fallback)), run.clone()));
        let exceptions = behind_fallback
            .into_iter()
            .chain(refused)
            .chain([(regex_path(SCRIPT_PATHS), run.clone())])
            .collect();
        let others = RouteOutcome::fail_closed(rules.note.clone());
        let cases = self.add_exceptions(index, &case.when, others, exceptions);
        let Some((direct, redirected)) = &rules.front_controller else { return cases };
        let redirected = RouteOutcome {
            policies: [&run.policies[..], std::slice::from_ref(redirected)].concat(),
            ..run.clone()
        };
        let split = |case: CandidateRoute| {
            if case.then != run {
                return vec![case];
            }
            self.add_exceptions(index, &case.when, redirected.clone(), vec![(direct.clone(), run.clone())])
        };
        cases.into_iter().flat_map(split).collect()
    }

    /// Completes a location that serves files, and whose index files or fallback are scripts.
    fn complete_files(
        &mut self,
        index: usize,
        files: &FilesSpec,
        fallback: Option<&str>,
        note: &Note,
    ) -> CandidateRoutes {
        let (cases, case) = (self.cases, &self.cases[index]);
        let fail = |note: Note| {
            vec![CandidateRoute { when: case.when.clone(), then: RouteOutcome::fail_closed(note) }]
        };
        let (scripts, pages): (Vec<_>, Vec<_>) =
            files.index.iter().flatten().cloned().partition(|name| is_php_file(name));
        let index_cases = self.find_index_cases(index, &scripts);
        let has_directories = self.is_reachable(index, &case.when, &[Constraint::matches(DIRECTORY_PATHS)]);
        let plain = FilesSpec { index: has_directories.then_some(pages), ..files.clone() };
        let shares_root = |target: &RouteOutcome| {
            !case.then.changes_path()
                && files_of(target).is_some_and(|own| own.php.is_some() && own.root == files.root)
        };
        let mut index_targets =
            index_cases.iter().map(|(other, _)| &cases[*other].then).filter(|one| is_script(one));
        let target = match fallback.map(|script| self.find_outcome(index, script)) {
            Some(Some(RouteOutcome { note: Some(cause), .. })) => return fail(cause.clone()),
            Some(Some(target)) if is_script(target) && shares_root(target) => Some(target),
            Some(Some(target @ RouteOutcome { action: Action::Service(service), .. }))
                if is_script(target) && !case.then.changes_path() =>
            {
                let files = FilesSpec { fallback_service: Some(service.clone()), ..plain };
                let policies = join_policies(self.output, &case.then.policies, &target.policies, note);
                return self.hide_source(index, RouteOutcome { policies, ..with_files(&case.then, files) });
            }
            Some(_) => return fail(Note { hint: FALLBACK_HINT.into(), ..note.clone() }),
            None if files.fallback.is_some() || files.fallback_service.is_some() => None,
            None => index_targets.clone().find(|target| shares_root(target)),
        };
        let Some(target) = target else {
            if index_targets.next().is_some() {
                self.output.add_note(Note { hint: INDEX_HINT.into(), ..note.clone() });
            } else if index_cases
                .iter()
                .any(|(other, _)| matches!(cases[*other].then.action, Action::Service(_)))
            {
                self.output.add_note(Note { hint: PROXIED_INDEX_HINT.into(), ..note.clone() });
            }
            return self.hide_source(index, with_files(&case.then, plain));
        };
        let php = files_of(target).and_then(|own| own.php.clone());
        let plain = FilesSpec { php, fallback: Some(fallback.unwrap_or(NO_FALLBACK).into()), ..plain };
        let policies = join_policies(self.output, &case.then.policies, &target.policies, note);
        let plain_outcome = RouteOutcome { policies, ..with_files(&case.then, plain.clone()) };
        let names = files.index.clone().filter(|_| has_directories);
        let indexed = with_files(&plain_outcome, FilesSpec { index: names, ..plain });
        // The fallback script may also be named with a path behind it, as in `/index.php/2024/title`.
        let own_paths =
            fallback.map(|script| (Path::subtree(&percent_encode_path(script)), plain_outcome.clone()));
        let mut exceptions: Exceptions = own_paths.into_iter().collect();
        // A redirect cannot reach an internal script.
        let public_fallback = fallback.filter(|_| !is_internal_script(target));
        exceptions.push((regex_path(SCRIPT_PATHS), instead_of_script(&case.then, public_fallback)));
        let (restricted, is_lossy) = self.find_restricted_directories(index, &index_cases, &indexed);
        if is_lossy {
            self.output.add_note(Note { hint: INDEX_HINT.into(), ..note.clone() });
        }
        let directory = self.own_directory(index);
        let runs = |name: &String| {
            let path = format!("{directory}{name}");
            self.find_script(index, &path).is_some_and(|own| can_run(&indexed, &outcome_at(own, &path)))
        };
        // The parameters of the fallback are not meant for the start page.
        let mut start_page = indexed.clone();
        start_page.policies.retain(|policy| scripts.is_empty() || !is_query_policy(policy));
        if (start_page != indexed
            || restricted.as_ref().is_none_or(|paths| paths.iter().any(|path| path.matches_path(&directory))))
            && scripts.iter().all(runs)
        {
            exceptions.push((Path::Exact(directory), start_page));
        }
        let Some(restricted) = restricted else {
            let named = self.find_named_directories(index, &index_cases, &scripts, &indexed);
            exceptions.extend(named.into_iter().map(|path| (Path::Exact(path), indexed.clone())));
            return self.add_exceptions(index, &case.when, plain_outcome, exceptions);
        };
        exceptions.extend(restricted.into_iter().map(|path| (path, plain_outcome.clone())));
        self.add_exceptions(index, &case.when, indexed, exceptions)
    }

    /// Returns the cases that nginx may select for the index scripts of the directories in case `index`, each with the
    /// name of the script.
    fn find_index_cases<'n>(&mut self, index: usize, names: &'n [String]) -> Vec<(usize, &'n str)> {
        let count = self.cases.len();
        let all = names.iter().flat_map(|name| (0..count).map(move |other| (other, name.as_str())));
        all.filter(|(other, name)| self.leads_to_index(index, *other, name, None)).collect()
    }

    /// Returns whether case `other` may handle the file `name` of a directory in case `index`, apart from the
    /// directories that match `except`.
    fn leads_to_index(&mut self, index: usize, other: usize, name: &str, except: Option<&str>) -> bool {
        let (when, regexes) = (&self.cases[index].when, self.regexes);
        if !self.may_follow(index, other) {
            return false;
        }
        let mut constraints = vec![
            Constraint::matches(DIRECTORY_PATHS),
            Constraint::matches(&regexes[other]).with_suffix(name),
            Constraint::avoids(SCRIPT_PATHS),
        ];
        constraints.extend(except.map(Constraint::avoids));
        constraints.extend(self.earlier_paths(other, when).map(|path| path.with_suffix(name)));
        self.is_reachable(index, when, &constraints)
    }

    /// Returns the paths at which `outcome` must not run index scripts, or `None` if they cannot be expressed. Also
    /// returns whether the original runs an index script at one of these paths.
    fn find_restricted_directories(
        &mut self,
        index: usize,
        index_cases: &[(usize, &str)],
        outcome: &RouteOutcome,
    ) -> (Option<Vec<Path>>, bool) {
        let cases = self.cases;
        let (allowed, others): (Vec<(usize, &str)>, Vec<_>) =
            index_cases.iter().partition(|(other, _)| can_run(outcome, &cases[*other].then));
        let mut is_lossy = others.iter().any(|(other, _)| is_script(&cases[*other].then));
        let directories = |(other, name): (usize, &str)| {
            let path = directories_of_scripts(&cases[other].when.path, name)?;
            (!self.leads_to_index(index, other, name, Some(&path.regex()))).then_some(path)
        };
        let restricted: Option<Vec<Path>> = others.into_iter().map(directories).collect();
        if restricted.is_none() {
            let own = escape_regex(&self.own_directory(index));
            is_lossy |=
                allowed.iter().any(|(other, name)| self.leads_to_index(index, *other, name, Some(&own)));
        }
        (restricted, is_lossy)
    }

    /// Returns the directories whose index script a location names, such as `/update/` and `/update` for `^/update/index.php`.
    fn find_named_directories(
        &self,
        index: usize,
        index_cases: &[(usize, &str)],
        scripts: &[String],
        outcome: &RouteOutcome,
    ) -> Vec<String> {
        let runs = |path: String| self.find_script(index, &path).is_some_and(|own| can_run(outcome, own));
        let mut directories = BTreeSet::new();
        for (other, name) in index_cases {
            let stems =
                self.regexes[*other].rsplit_once(r"\.php").and_then(|(stems, _)| path_regex::texts(stems));
            let stem = name.trim_end_matches(".php");
            let listed = stems
                .iter()
                .flatten()
                .filter_map(|own| own.strip_suffix(stem))
                .filter(|own| own.ends_with('/'));
            directories.extend(listed.map(str::to_owned).chain([self.own_directory(*other)]));
        }
        directories
            .into_iter()
            .filter(|directory| {
                directory != "/" && scripts.iter().all(|name| runs(format!("{directory}{name}")))
            })
            .flat_map(|directory| [directory.trim_end_matches('/').to_owned(), directory])
            .collect()
    }

    /// Returns the directory that contains all paths of case `index`, with a final slash.
    fn own_directory(&self, index: usize) -> String {
        let start = path_regex::start(&self.regexes[index]);
        start.rsplit_once('/').map_or_else(|| "/".to_owned(), |(directory, _)| format!("{directory}/"))
    }

    /// Returns the routes for case `index` with `outcome`. If that serves files, PHP source is excluded.
    fn hide_source(&mut self, index: usize, outcome: RouteOutcome) -> CandidateRoutes {
        let when = &self.cases[index].when;
        let instead = match files_of(&outcome) {
            Some(FilesSpec { php: None, fallback_service: None, .. }) => not_found("php-source"),
            Some(FilesSpec { fallback_service: Some(service), .. }) => {
                RouteOutcome { action: Action::Service(service.clone()), ..outcome.clone() }
            }
            _ => return vec![CandidateRoute { when: when.clone(), then: outcome }],
        };
        self.add_exceptions(index, when, outcome, vec![(regex_path(SOURCE_PATHS), instead)])
    }

    /// Returns the routes for the requests `when` of case `index`, leaving out the exceptions that no request reaches.
    ///
    /// A route has one path. If that cannot express an exception, the other routes exclude the exception with `not`, and
    /// a later route with the path of `when` handles it.
    fn add_exceptions(
        &mut self,
        index: usize,
        when: &Match,
        usual: RouteOutcome,
        exceptions: Exceptions,
    ) -> CandidateRoutes {
        let regexes: Vec<String> = exceptions.iter().map(|(path, _)| path.regex()).collect();
        let (mut first, mut last, mut rest) = (Vec::new(), Vec::new(), when.clone());
        let mut handled = Vec::new();
        for ((path, then), regex) in exceptions.into_iter().zip(&regexes) {
            if !self.is_reachable(index, when, &[&handled[..], &[Constraint::matches(regex)]].concat()) {
                continue;
            }
            handled.push(Constraint::avoids(regex));
            if let Intersection::Overlap(path) = when.path.intersect(&path) {
                first.push(CandidateRoute { when: Match { path, ..rest.clone() }, then });
            } else {
                last.insert(0, CandidateRoute { when: rest.clone(), then });
                rest.not.push(Match { path, ..Match::default() });
            }
        }
        if last.is_empty() || self.is_reachable(index, when, &handled) {
            first.push(CandidateRoute { when: rest, then: usual });
        }
        [first, last].concat()
    }

    /// Returns whether a path that meets `constraints` may match `when` and no case before `index`.
    fn is_reachable(&mut self, index: usize, when: &Match, constraints: &[Constraint<'_>]) -> bool {
        let own = when.path.regex();
        let excluded: Vec<String> = when.not.iter().map(|excluded| excluded.path.regex()).collect();
        let mut all = vec![Constraint::matches(&own)];
        all.extend(excluded.iter().map(|regex| Constraint::avoids(regex)));
        all.extend(constraints);
        for earlier in self.earlier_paths(index, when) {
            all.push(earlier);
        }
        if !self.search.may_exist(&all) {
            return false;
        }
        // An earlier case with exclusions also takes its paths, if none of the remaining paths is excluded.
        let (request, count) = (without_path(when), all.len());
        for (case, regex) in self.cases[..index].iter().zip(self.regexes) {
            let not = &case.when.not;
            let is_excluded = |excluded: &Match| {
                self.search.may_exist(&[&all[..], &[Constraint::matches(&excluded.path.regex())]].concat())
            };
            if !not.is_empty()
                && (Match { not: Vec::new(), ..without_path(&case.when) }).covers(&request)
                && !not.iter().any(is_excluded)
            {
                all.push(Constraint::avoids(regex));
            }
        }
        all.len() == count || self.search.may_exist(&all)
    }

    /// Returns constraints that avoid the paths of the cases before `index` that apply to all requests of `when`.
    fn earlier_paths(&self, index: usize, when: &Match) -> impl Iterator<Item = Constraint<'a>> + use<'a> {
        let when = without_path(when);
        let earlier = self.cases[..index].iter().zip(self.regexes);
        earlier
            .filter(move |(case, _)| without_path(&case.when).covers(&when))
            .map(|(_, regex)| Constraint::avoids(regex))
    }

    /// Returns whether a request of case `index` may match case `other` after its path has changed.
    fn may_follow(&self, index: usize, other: usize) -> bool {
        let (own, when) = (&self.cases[index].when, &self.cases[other].when);
        // The request has already failed the conditions of an earlier case that matches any path.
        !(other < index && when.path == Path::Any || without_path(when).is_disjoint(&without_path(own)))
    }

    /// Returns the outcome for the requests of case `index` after their path has changed to `path`. Returns `None` if it
    /// is not the same for all of them.
    fn find_outcome(&self, index: usize, path: &str) -> Option<&'a RouteOutcome> {
        let (cases, path) = (self.cases, percent_encode_path(path));
        let is_selected =
            |other: &usize| self.may_follow(index, *other) && cases[*other].when.path.matches_path(&path);
        let case = &cases[(0..cases.len()).find(is_selected)?];
        without_path(&case.when).covers(&without_path(&cases[index].when)).then_some(&case.then)
    }

    fn find_script(&self, index: usize, path: &str) -> Option<&'a RouteOutcome> {
        self.find_outcome(index, path).filter(|outcome| is_script(outcome))
    }
}

/// Guesses the directories whose file `name` matches `scripts`. The caller must check that the guess is complete.
fn directories_of_scripts(scripts: &Path, name: &str) -> Option<Path> {
    match scripts {
        Path::Exact(path) => Some(Path::Exact(path.strip_suffix(name)?.into())),
        Path::Regex(regex) => {
            let (directories, _) = regex.rsplit_once(r"\.ph")?;
            let is_usable = !matches!(directories.trim_start_matches("(?i)"), ".*" | "/.*");
            // The extension may be inside a group.
            let mut closed = ["", ")"].into_iter().map(|end| format!("{directories}{end}"));
            closed.find(|own| is_usable && path_regex::check(own).is_ok()).map(Path::Regex)
        }
        _ => None,
    }
}

/// Returns whether the route `outcome` runs a script as the route `script` does, with at least the same policies.
fn can_run(outcome: &RouteOutcome, script: &RouteOutcome) -> bool {
    let limit = outcome.policies.iter().find_map(Policy::body_limit);
    let has_lower_limit =
        |policy: &Policy| limit.zip(policy.body_limit()).is_some_and(|(own, other)| own <= other);
    let runner = |outcome| files_of(outcome).map(|files| (&files.root, &files.php));
    matches!(
        script.pending.as_deref(),
        Some(PendingStep::RunScript(ScriptRules { front_controller: None, .. }))
    ) && runner(outcome) == runner(script)
        && script.policies.iter().all(|policy| outcome.policies.contains(policy) || has_lower_limit(policy))
}

/// Returns the action for a request that names a PHP script which the original configuration would not run. The request is
/// redirected internally to the `fallback` script, or receives 404 if there is none. `origin` is the route that it has matched.
fn instead_of_script(origin: &RouteOutcome, fallback: Option<&str>) -> RouteOutcome {
    let redirect = |script| {
        RouteOutcome::internal_redirect(format!("{}?{{query}}", percent_encode_path(script)), origin)
    };
    let outcome = fallback.map_or_else(|| RouteOutcome::status(404), redirect);
    RouteOutcome { name: Some("other-scripts".into()), ..outcome }
}

fn is_query_policy(policy: &Policy) -> bool {
    matches!(policy, Policy::Inline { hint, .. } if hint == "query")
}

fn is_internal_script(outcome: &RouteOutcome) -> bool {
    matches!(outcome.pending.as_deref(), Some(PendingStep::RunScript(rules)) if rules.is_internal)
}

fn not_found(route_name: &str) -> RouteOutcome {
    RouteOutcome { name: Some(route_name.into()), ..RouteOutcome::status(404) }
}

fn is_script(outcome: &RouteOutcome) -> bool {
    matches!(outcome.pending.as_deref(), Some(PendingStep::RunScript(_)))
}

fn files_of(outcome: &RouteOutcome) -> Option<&FilesSpec> {
    if let Action::Files(files) = &outcome.action { Some(files) } else { None }
}

/// Returns the outcome of a location for one script, without a front controller from which that script is exempt.
fn outcome_at(scripts: &RouteOutcome, path: &str) -> RouteOutcome {
    let mut outcome = scripts.clone();
    if let Some(PendingStep::RunScript(rules)) = scripts.pending.as_deref()
        && rules.front_controller.as_ref().is_some_and(|(direct, _)| direct.matches_path(path))
    {
        outcome.pending =
            Some(PendingStep::RunScript(ScriptRules { front_controller: None, ..rules.clone() }).into());
    }
    outcome
}

fn with_files(outcome: &RouteOutcome, files: FilesSpec) -> RouteOutcome {
    RouteOutcome { action: Action::Files(Box::new(files)), ..outcome.clone() }
}

pub(super) fn without_path(when: &Match) -> Match {
    Match { path: Path::Any, ..when.clone() }
}

pub(super) fn regex_path(regex: &str) -> Path {
    Path::Regex(regex.to_owned())
}

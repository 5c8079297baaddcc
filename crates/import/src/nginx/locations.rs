//! Follows a request through an nginx server: selects the `location`, and evaluates `if`, `return`,
//! `rewrite`, `set` and `map`.

use std::collections::BTreeSet;

use super::{
    NginxTranslator,
    conditions::{self, location_path, regex_to_path},
    content::apply_request_body_setting,
    directives::{ACCESS_RULES, NOTE_ONLY_DIRECTIVES, is_harmless, is_ignorable},
    fastcgi::is_script_rule,
    file_tests::simplify_try_files,
    internal_redirects::{make_internal, redirect_to_error_script},
    look_around::{LOOK_AROUND_HINT, location_condition},
    maps, request_uri,
    rewrite_targets::parse_location_target,
    rewrites::{NextPhase, REDIRECT_HINT, pending_rewrite, translate_redirect_with_captures},
    scope::Scope,
};
use crate::{
    cases::{
        CandidateRoute, CandidateRoutes, Condition, PendingStep, RouteOutcome, all_fail_closed,
        branch_on_condition, fail_closed, for_all_requests,
    },
    files::is_html_file,
    output::Note,
    paths::Path,
    syntax::Directive,
    values::{list_contains, substitute_variables},
};

/// The maximum number of directives evaluated per server, because nested conditions multiply the work.
const EVALUATED_DIRECTIVES_MAX: usize = 5000;
const DIRECTIVES_PER_BLOCK_MAX: usize = 1000;
const TOO_COMPLEX_HINT: &str = "there are too many conditions";

type DirectiveRef<'a> = &'a Directive;

/// nginx's regular expression locations in matching order, each with the candidate routes that it translates
/// to.
type RegexLocations = Vec<(Condition, CandidateRoutes)>;

impl<'a> NginxTranslator<'a> {
    pub(super) fn translate_server(&mut self, server: &'a Directive, scope: &Scope<'a>) -> CandidateRoutes {
        self.steps = 0;
        let content: &NextPhase<'a, '_> = &|nginx, scope| nginx.evaluate_access_and_content(server, scope);
        self.evaluate_rewrites(server.children().iter().collect(), scope, &|nginx, scope| {
            nginx.select_location(server, scope, &RegexLocations::new(), content)
        })
    }

    /// Reproduces nginx's location search: an exact match wins; otherwise the first matching regular
    /// expression overrides the longest prefix, unless that prefix has `^~`. The expressions of enclosing
    /// blocks, in `outer`, are tried last.
    fn select_location(
        &mut self,
        block: DirectiveRef<'a>,
        scope: &Scope<'a>,
        outer: &RegexLocations,
        body: &NextPhase<'a, '_>,
    ) -> CandidateRoutes {
        let locations =
            || block.children_named("location").filter(|location| !location.argument(0).starts_with('@'));
        let mut regexes = RegexLocations::new();
        for location in locations().filter(|location| location.argument(0).starts_with('~')) {
            let unknown = Condition::Unknown(location.note(LOOK_AROUND_HINT));
            let condition = location_condition(location.argument(1), location.argument(0) == "~*", unknown);
            regexes.push((condition, self.translate_location(location, scope, &RegexLocations::new())));
        }
        regexes.extend(outer.iter().cloned());
        let rest = body(self, scope);
        let found = regexes.iter().rev();
        let mut cases =
            found.fold(rest, |rest, (found, inside)| branch_on_condition(found, inside.clone(), rest));
        let mut plain: Vec<_> = locations().filter(|one| !one.argument(0).starts_with('~')).collect();
        plain.sort_by_key(|location| (location.argument(0) == "=", location_path(location).len()));
        for location in plain {
            let text = location_path(location);
            // nginx redirects `/x` to `/x/` if that location has `proxy_pass`, unless `/x` is a location too.
            let is_other = locations().any(|other| format!("{}/", location_path(other)) == text);
            let pass =
                location.children_named("proxy_pass").next().filter(|_| text.ends_with('/') && !is_other);
            let begins = if pass.is_some() { Path::subtree } else { Path::prefix };
            let (path, regexes) = match location.argument(0) {
                "=" => (Path::Exact(text.clone()), &RegexLocations::new()),
                "^~" => (begins(&text), outer),
                _ => (begins(&text), &regexes),
            };
            cases = branch_on_condition(
                &Condition::path(path),
                self.translate_location(location, scope, regexes),
                cases,
            );
            if let (Some(_), Path::Subtree(bare)) = (pass, Path::subtree(&text)) {
                let redirect = for_all_requests(RouteOutcome::redirect("{path}/?{query}", 301));
                cases = branch_on_condition(&Condition::path(Path::Exact(bare)), redirect, cases);
            }
        }
        cases
    }

    fn translate_location(
        &mut self,
        location: &'a Directive,
        scope: &Scope<'a>,
        outer: &RegexLocations,
    ) -> CandidateRoutes {
        self.steps += 1;
        if self.steps > EVALUATED_DIRECTIVES_MAX {
            return fail_closed(location.note(TOO_COMPLEX_HINT));
        }
        location.mark();
        // An internal location with `fastcgi_pass` may still run the fallback of another location. Nested locations
        // inherit `internal`, so a location that has any gets 404 as a whole.
        let runs_scripts = location.children_named("fastcgi_pass").next().is_some();
        let is_internal = location.consume_children("internal").next().is_some();
        let is_clean_url_target = || {
            is_html_file(location.argument(1))
                && Directive::descendants(scope.blocks[1]).iter().any(|one| one.has_argument("$uri.html"))
        };
        // Other internal locations are error pages, or belong to `auth_request`.
        let sends_downloads = is_internal
            && !runs_scripts
            && (location.argument(0) != "=" || is_clean_url_target())
            && (location.argument(0).starts_with('~')
                || location_path(location).ends_with('/')
                || location.children_named("proxy_pass").next().is_none());
        if is_internal
            && (!(runs_scripts || sends_downloads) || location.children_named("location").next().is_some())
        {
            return for_all_requests(RouteOutcome::status(404));
        }
        let scope = Scope { outer: scope.blocks.len(), ..scope.enter(location.children()) };
        let content: &NextPhase<'a, '_> = &|nginx, scope| nginx.evaluate_access_and_content(location, scope);
        let steps =
            || location.children().iter().filter(|step| !(runs_scripts && is_script_rule(step))).collect();
        self.select_location(location, &scope, outer, &|nginx, scope| {
            let mut cases = nginx.evaluate_rewrites(steps(), scope, content);
            if sends_downloads {
                return cases
                    .into_iter()
                    .map(|case| CandidateRoute { then: make_internal(case.then), ..case })
                    .collect();
            }
            let is_hidden = |then: &RouteOutcome| {
                is_internal
                    && match then.pending.as_deref() {
                        None => then.note.is_none(),
                        Some(step) => matches!(step, PendingStep::Rewrite(_)),
                    }
            };
            cases
                .iter_mut()
                .filter(|case| is_hidden(&case.then))
                .for_each(|case| case.then = RouteOutcome::status(404));
            for case in &mut cases {
                redirect_to_error_script(&mut case.then, scope);
            }
            cases
        })
    }

    /// Evaluates the rewrite-phase directives among `steps` in order, and then calls `then`.
    fn evaluate_rewrites(
        &mut self,
        mut steps: Vec<&'a Directive>,
        scope: &Scope<'a>,
        then: &NextPhase<'a, '_>,
    ) -> CandidateRoutes {
        steps.retain(|step| list_contains("set set_by_ return rewrite if break", &step.name));
        let Some((step, rest)) = steps.split_first() else { return then(self, scope) };
        self.steps += 1;
        if self.steps > EVALUATED_DIRECTIVES_MAX || steps.len() > DIRECTIVES_PER_BLOCK_MAX {
            return fail_closed(step.note(TOO_COMPLEX_HINT));
        }
        let text = step.arguments.join(" ");
        let branch_on_map = self
            .branch_on_map(&text, scope, &|nginx, scope| nginx.evaluate_rewrites(steps.clone(), scope, then));
        match step.name.as_str() {
            _ if branch_on_map.is_some() => branch_on_map.unwrap_or_default(),
            "set" => {
                step.mark();
                let mut scope = scope.clone();
                scope.set_variable(step.argument(0), step.argument(1));
                self.evaluate_rewrites(rest.to_vec(), &scope, then)
            }
            "return" => for_all_requests(self.translate_return(step, scope)),
            "rewrite" | "if" => match self.translate_if_or_rewrite(step, rest, scope, then) {
                Some((ref condition, inside)) => {
                    branch_on_condition(condition, inside, self.evaluate_rewrites(rest.to_vec(), scope, then))
                }
                None => fail_closed(step.note(LOOK_AROUND_HINT)),
            },
            "break" => {
                step.mark();
                then(self, scope)
            }
            _ => fail_closed(step.note("")),
        }
    }

    /// Translates an nginx `rewrite` or `if` into its condition and the candidate routes for requests that
    /// meet it. Returns `None` if the regex of a `rewrite` is unsupported.
    ///
    /// This is a separate function so that the deeply recursive caller has a small stack frame.
    fn translate_if_or_rewrite(
        &mut self,
        step: &'a Directive,
        rest: &[&'a Directive],
        scope: &Scope<'a>,
        then: &NextPhase<'a, '_>,
    ) -> Option<(Condition, CandidateRoutes)> {
        if step.name == "rewrite" {
            return self.translate_rewrite(step, rest, scope, then);
        }
        if let Some((path, mut redirect)) = translate_redirect_with_captures(step, scope) {
            step.mark_with_block();
            redirect.policies.extend(self.response_header_policy(scope, "proxy_hide_header"));
            return Some((Condition::path(path), for_all_requests(redirect)));
        }
        let mut condition = request_uri::translate_test(&mut self.output, step)
            .unwrap_or_else(|| conditions::translate_if_condition(step, scope));
        // If the block only rewrites, an unsupported test concerns only the paths that are rewritten.
        let rewritten = |one: &Directive| {
            regex_to_path(one.argument(0), false).filter(|_| one.name == "rewrite").map(Condition::path)
        };
        if let Condition::Unknown(note) = &condition
            && let Some(paths) = step
                .children()
                .iter()
                .map(rewritten)
                .collect::<Option<Vec<_>>>()
                .filter(|paths| !paths.is_empty())
        {
            return Some((Condition::Any(paths), fail_closed(note.clone())));
        }
        if !condition.may_fail_closed() {
            step.mark();
        }
        // Skip an `if` with an unsupported condition if it only sets response headers, and report it to the
        // operator. It needs no 503, because it does not restrict access.
        let has_headers = step.children().iter().all(|one| list_contains("add_header expires", &one.name));
        // The same holds for a maintenance page that a file switches on.
        let is_maintenance = conditions::test_words(step).first().is_some_and(|test| test == "-f")
            && matches!(step.children(), [only] if only.name == "return" && only.argument(0) == "503");
        if (has_headers || is_maintenance)
            && let Condition::Unknown(note) = condition
        {
            self.output.add_note(note);
            condition = Condition::constant(false);
        }
        let inner = step.children().iter().chain(rest.iter().copied()).collect();
        // An `if` creates a configuration scope only inside a location, not at server level.
        let own = if scope.outer > 1 { scope.enter(step.children()) } else { scope.clone() };
        Some((condition, self.evaluate_rewrites(inner, &own, then)))
    }

    /// Finds the first variable in `text` that an nginx `map` defines, calls `then` for each of its possible
    /// values, and combines the resulting routes. Returns `None` if there is no such variable.
    fn branch_on_map(
        &mut self,
        text: &str,
        scope: &Scope<'a>,
        then: &NextPhase<'a, '_>,
    ) -> Option<CandidateRoutes> {
        let mut found = None;
        substitute_variables(text, &mut |name| {
            let is_set = scope.variables.iter().any(|(known, _)| known == name);
            let map = self.find_named_block("map", &format!("${name}")).filter(|_| !is_set);
            found = found.take().or_else(|| map.map(|map| (name.to_owned(), map)));
            Some(String::new())
        });
        let (name, map) = found?;
        let with = |nginx: &mut Self, value: &str| {
            let mut scope = scope.clone();
            scope.set_variable(&name, value);
            then(nginx, &scope)
        };
        let mut cases = with(self, map.children_named("default").next().map_or("", |line| line.argument(0)));
        for (line, condition) in maps::conditions_by_precedence(&mut self.output, scope, map) {
            cases = branch_on_condition(&condition, with(self, line.argument(0)), cases);
        }
        Some(cases)
    }

    fn translate_return(&mut self, directive: &Directive, scope: &Scope<'a>) -> RouteOutcome {
        let (code, text) = match directive.arguments.as_slice() {
            [url] if url.parse::<u16>().is_err() => (302, url.as_str()),
            [code, rest @ ..] => (code.parse().unwrap_or(404), rest.first().map_or("", String::as_str)),
            [] => (404, ""),
        };
        let mut outcome = match (code, scope.expand_variables(text)) {
            (301 | 302 | 303 | 307 | 308, _) => match scope.redirect_target(text) {
                Some(to) => RouteOutcome::redirect(&to, code),
                None => return directive.fail_closed(REDIRECT_HINT),
            },
            (_, None) => return directive.fail_closed("`respond.body` has no variables"),
            (200..=599, Some(body)) if !body.is_empty() && !matches!(code, 204 | 205 | 304) => {
                let mut headers = scope.directives_named("add_header").into_iter();
                let own = headers.find(|header| header.argument(0).eq_ignore_ascii_case("content-type"));
                let usual = scope.directive_value("default_type").unwrap_or("text/plain");
                let kind = own.map_or(usual, |header| header.argument(1));
                RouteOutcome::respond(code, Some(body), Some(kind.into()))
            }
            // nginx's status 444 closes the connection; respond with 404 instead.
            _ => RouteOutcome::status(if (200..=599).contains(&code) && code != 444 { code } else { 404 }),
        };
        outcome.policies.extend(self.response_header_policy(scope, "proxy_hide_header"));
        // A `deny` next to a `return` that refuses every request has no effect.
        let block = scope.blocks.last().copied().unwrap_or_default();
        if outcome.is_rejection() && block.iter().any(|one| std::ptr::eq(one, directive)) {
            block.iter().filter(|one| one.name == "deny").for_each(Directive::mark);
        }
        directive.mark();
        scope.mark_settings();
        outcome
    }

    /// Evaluates the access and content phases of a location, for requests that no rewrite directive has
    /// answered.
    fn evaluate_access_and_content(&mut self, location: &'a Directive, scope: &Scope<'a>) -> CandidateRoutes {
        let mut cases = self.translate_content(location, scope);
        if let Some(limit) = location.consume_children("limit_except").next() {
            let head =
                limit.arguments.iter().any(|method| method.eq_ignore_ascii_case("GET")).then_some("HEAD");
            let exempt: BTreeSet<_> = limit.arguments.iter().map(String::as_str).chain(head).collect();
            let others = self.translate_content(location, &scope.enter(limit.children()));
            cases = branch_on_condition(&Condition::methods(exempt), cases, others);
        }
        if !all_fail_closed(&cases) {
            scope.mark_settings();
        }
        for note in cases.iter_mut().filter_map(|case| case.then.note.as_mut()) {
            name_access_rules(note, scope);
        }
        cases
    }

    fn translate_content(&mut self, location: &'a Directive, scope: &Scope<'a>) -> CandidateRoutes {
        for directive in scope.blocks.iter().copied().flatten() {
            let is_own_limit =
                location.children_named("limit_except").any(|own| std::ptr::eq(own, directive));
            if is_harmless(&directive.name) || is_ignorable(directive) || is_own_limit {
            } else if list_contains(NOTE_ONLY_DIRECTIVES, &directive.name) {
                self.output.add_note(directive.note(""));
            } else {
                return fail_closed(directive.note(""));
            }
        }
        if let Some(pass) = scope.find_in_location("proxy_pass") {
            let with = |nginx: &mut Self, scope: &Scope<'a>| {
                for_all_requests(nginx.translate_proxy_pass(location, scope, pass))
            };
            let cases =
                self.branch_on_map(pass.argument(0), scope, &with).unwrap_or_else(|| with(self, scope));
            return apply_request_body_setting(scope, cases);
        }
        if let Some(pass) = scope.find_in_location("fastcgi_pass") {
            return self
                .translate_fastcgi_pass(location, scope, pass)
                .map_or_else(fail_closed, for_all_requests);
        }
        let policies = match self.access_policies(scope) {
            Ok(policies) => policies,
            Err(outcome) => return for_all_requests(*outcome),
        };
        // `try_files` is not inherited.
        let files = scope.blocks.last().and_then(|own| own.iter().find(|one| one.name == "try_files"));
        let simplified = files.map(|files| simplify_try_files(&mut self.output, files, location, scope));
        let (files, files_scope) =
            simplified.as_ref().map_or((None, scope), |(files, scope)| (Some(files), scope));
        let last = files.and_then(|files| files.arguments.last()).map_or("", String::as_str);
        let is_it = |other: &&Directive| other.name == "location" && other.argument(0) == last;
        let named =
            scope.blocks.iter().rev().copied().flatten().find(is_it).filter(|_| last.starts_with('@'));
        if let Some((named, files)) = named.zip(files).filter(|_| !scope.is_named) {
            if let Some(outcome) =
                self.translate_page_fallback(location, files_scope, [files, named], &policies)
            {
                return for_all_requests(outcome);
            }
            // A named location inherits only from the `http` and `server` blocks.
            let server = Scope { blocks: scope.blocks[..2].to_vec(), is_named: true, ..scope.clone() };
            let cases = self.translate_location(named, &server, &RegexLocations::new());
            return self.translate_named_fallback(location, files_scope, files, &policies, cases);
        }
        if let Some(files) = files
            .filter(|files| files.arguments.len() == 1 && last.starts_with('/') && scope.rewrite.is_none())
            && let Some(rewrite) = parse_location_target(location, last)
        {
            scope.mark_settings();
            return for_all_requests(RouteOutcome { policies, ..pending_rewrite(files, rewrite) });
        }
        self.translate_files(location, files_scope, files, policies)
            .map_or_else(fail_closed, for_all_requests)
    }
}

/// Adds the access rules of a location to the note of its 503 route. An inherited rule may be marked because of
/// another location, but the operator who completes this route must add the rule too.
fn name_access_rules(note: &mut Note, scope: &Scope<'_>) {
    let is_active = |name: &&str| scope.directive_value(name).is_some_and(|value| value != "off");
    let quoted = note.original.split(' ').next();
    let names: Vec<&str> =
        ACCESS_RULES.split(' ').filter(is_active).filter(|name| Some(*name) != quoted).collect();
    if !names.is_empty() {
        let separator = if note.hint.is_empty() { "" } else { "; " };
        note.hint = format!("{}{separator}the route also needs its {}", note.hint, names.join(", "));
    }
}

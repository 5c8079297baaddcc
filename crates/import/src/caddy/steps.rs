//! Translates Caddy's directives into cases, which pair a request condition with an outcome. Directives are
//! evaluated from last to first, because each one modifies or replaces the result of those that follow it.

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{
    CaddyTranslator,
    files::{CADDYFILE_ADVICE, apply_root, apply_try_files, translate_file_server},
    matchers::{MatchedDirective, split_off_matcher},
    rewrites::{parse_rewrite, parse_template, translate_redirect},
};
use crate::{
    cases::{
        Action, CandidateRoute, CandidateRoutes, Condition, RouteOutcome, all_fail_closed,
        branch_on_condition, fail_closed, for_all_requests, prepend_header_policy, prepend_policy,
    },
    changes::{PathRewrite, prepend_rewrite_to_routes},
    files::FILES_ADVICE,
    paths::Path,
    policies::{HeaderChanges, Policy, basic_auth_for_realm, body_limit_policy, compression_policy},
    syntax::Directive,
    values::{convert_size, list_contains},
    variables::UNSET_DIRECTIVE_HINT,
};
use gogate_config::spec::{PolicySpec, Size};

const PREFIX_CASE_ADVICE: &str = "Paths: unlike Caddy, `strip_prefix` removes a prefix only in its written case. Use `replace_path` with `(?i)` if clients send another.";

/// The order in which Caddy runs its built-in directives. Unlisted directives, such as those of plugins, are
/// sorted first.
pub(super) const DIRECTIVE_ORDER: &str = "root header copy_response_headers request_body redir method rewrite uri try_files \
    basicauth basic_auth forward_auth request_header encode intercept templates invoke handle route abort error \
    copy_response respond metrics reverse_proxy php_fastcgi file_server acme_server";
/// Directives that are skipped, because they change neither requests nor responses.
const IGNORED_DIRECTIVES: &str = "bind fs log log_ map push skip_log timeouts tls tracing vars";
/// The maximum number of directives evaluated per import, because nested conditions multiply the work.
const EVALUATED_DIRECTIVES_MAX: usize = 20_000;

/// Returns whether `name` is a built-in directive or a matcher definition, and therefore no site address.
pub(super) fn is_directive_name(name: &str) -> bool {
    name.starts_with('@')
        || [DIRECTIVE_ORDER, IGNORED_DIRECTIVES, "handle_ import"]
            .iter()
            .any(|list| list_contains(list, name))
}

/// Returns the name by which a directive is sorted; `handle_path` counts as `handle`.
fn directive_sort_name<'a>(step: &MatchedDirective<'a>) -> &'a str {
    if step.directive.name == "handle_path" { "handle" } else { &step.directive.name }
}

impl<'a> CaddyTranslator<'a> {
    /// Translates the directives of the last block in `blocks` into candidate routes. Requests that the block
    /// does not handle fall through to `cases`. With `is_sorted`, directives run in Caddy's standard order
    /// instead of file order.
    pub(super) fn evaluate_block(
        &mut self,
        blocks: &[&'a [Directive]],
        is_sorted: bool,
        mut cases: CandidateRoutes,
    ) -> CandidateRoutes {
        let own = blocks.last().copied().unwrap_or_default();
        let is_step =
            |one: &&Directive| !one.name.starts_with('@') && !list_contains(IGNORED_DIRECTIVES, &one.name);
        let mut steps: Vec<_> =
            own.iter().filter(is_step).map(|one| split_off_matcher(one, blocks)).collect();
        self.steps += 1 + steps.len();
        if let Some(first) = own.first().filter(|_| self.steps > EVALUATED_DIRECTIVES_MAX) {
            return fail_closed(first.note("there are too many conditions"));
        }
        if is_sorted {
            let position = |step: &MatchedDirective<'_>| {
                DIRECTIVE_ORDER.split_whitespace().position(|known| known == directive_sort_name(step))
            };
            steps.sort_by_key(|step| (position(step), !step.has_matcher));
            // Sort directives by descending path length, as Caddy does, but never move a directive ahead of
            // one whose matcher is not a path.
            let length = |path: &str| (path.trim_end_matches('*').len(), !path.ends_with('*'));
            for run in steps.chunk_by_mut(|a, b| {
                directive_sort_name(a) == directive_sort_name(b) && a.path.and(b.path).is_some()
            }) {
                run.sort_by_key(|step| std::cmp::Reverse(step.path.map(length)));
            }
        }
        while let Some(last) = steps.last() {
            // Among consecutive `handle`, `rewrite` or `root` directives, only the first match applies.
            let kind = directive_sort_name(last);
            let is_other = |step: &MatchedDirective<'_>| {
                directive_sort_name(step) != kind || !matches!(kind, "handle" | "rewrite" | "root")
            };
            let others = steps[..steps.len() - 1].iter().rposition(is_other).map_or(0, |other| other + 1);
            let begin = if is_other(last) { steps.len() - 1 } else { others };
            let after = cases.clone();
            for step in steps.split_off(begin).iter().rev() {
                let inside = self.evaluate_directive(step, blocks, after.clone());
                // The directives in a `handle` or `route` block have notes of their own.
                if matches!(kind, "handle" | "route") || !all_fail_closed(&inside) || inside == after {
                    step.directive.mark();
                }
                cases = branch_on_condition(&step.condition, inside, cases);
            }
        }
        cases
    }

    /// Translates one Caddy directive into candidate routes. `after` holds the routes of the later
    /// directives, which handle the requests that this directive passes on.
    fn evaluate_directive(
        &mut self,
        step: &MatchedDirective<'a>,
        blocks: &[&'a [Directive]],
        after: CandidateRoutes,
    ) -> CandidateRoutes {
        let (directive, arguments) = (step.directive, step.arguments);
        let value = arguments.first().map_or("", String::as_str);
        let changing = directive.note("a later condition or change is on the new path");
        if list_contains("rewrite try_files", &directive.name)
            && arguments.iter().any(|word| word.contains("={uri}"))
        {
            self.output
                .add_note(directive.note("in a parameter, {uri} becomes the decoded path without the query"));
        }
        let policy = match directive.name.as_str() {
            "handle" | "route" | "handle_path" => {
                let blocks: Vec<_> = blocks.iter().copied().chain([directive.children()]).collect();
                let cases = self.evaluate_block(&blocks, directive.name != "route", after);
                let prefix = step.path.filter(|_| directive.name == "handle_path");
                let strip =
                    prefix.map(|path| PathRewrite::StripPrefix(path.trim_end_matches(['*', '/']).into()));
                return if let Some(strip) = strip {
                    self.output.advice.insert(PREFIX_CASE_ADVICE);
                    prepend_rewrite_to_routes(cases, &strip, &changing)
                } else {
                    cases
                };
            }
            "reverse_proxy" => return for_all_requests(self.translate_reverse_proxy(directive, arguments)),
            "respond" => return for_all_requests(translate_respond(directive, arguments)),
            "redir" => {
                return for_all_requests(translate_redirect(
                    value,
                    arguments.get(1).map_or("", String::as_str),
                    blocks,
                ));
            }
            "abort" | "error" => {
                let code = arguments.iter().find_map(|code| code.parse().ok());
                return for_all_requests(RouteOutcome::status(
                    code.filter(|code| (400..600).contains(code)).unwrap_or(403),
                ));
            }
            "php_fastcgi" => return self.translate_php_fastcgi(step, blocks, after),
            // With `fs`, the root does not refer to the local disk.
            "file_server" if blocks.iter().copied().flatten().all(|other| other.name != "fs") => {
                self.output.advice.extend([FILES_ADVICE, CADDYFILE_ADVICE]);
                return for_all_requests(translate_file_server(directive));
            }
            "root" => return apply_root(directive, value, after),
            // `try_files` needs no translation if every request is rejected afterwards anyway.
            "try_files" if after.iter().all(|case| case.then.is_rejection()) => return after,
            "try_files" => return apply_try_files(&mut self.output, directive, after),
            "uri" if value == "strip_prefix" => {
                self.output.advice.insert(PREFIX_CASE_ADVICE);
                let prefix = format!("/{}", arguments.get(1).map_or("", String::as_str).trim_matches('/'));
                let inside = prepend_rewrite_to_routes(
                    after.clone(),
                    &PathRewrite::StripPrefix(prefix.clone()),
                    &changing,
                );
                return branch_on_condition(
                    &Condition::path(Path::subtree(&prefix.to_ascii_lowercase())),
                    inside,
                    after,
                );
            }
            "rewrite" => match parse_rewrite(value)
                .or_else(|| parse_template(value, blocks).map(PathRewrite::Replace))
            {
                Some(change) => return prepend_rewrite_to_routes(after, &change, &changing),
                None => None,
            },
            "header" | "request_header" => return self.translate_header_directive(step, after),
            "basic_auth" | "basicauth" => Some(basic_auth_policy(directive, arguments)),
            "forward_auth" => self.translate_forward_auth(directive, value),
            "encode" => Some(compression_policy()),
            "request_body" => {
                let limit =
                    directive.consume_children("max_size").find_map(|limit| convert_size(limit.argument(0)));
                limit.map(Size::Text).map(body_limit_policy)
            }
            "handle_errors" | "intercept" | "templates" => {
                self.output.add_note(directive.note("`error_pages` is for gogate's own errors"));
                return after;
            }
            name if name.starts_with("{$") => return fail_closed(directive.note(UNSET_DIRECTIVE_HINT)),
            _ => None,
        };
        match policy {
            Some(policy) => {
                self.output.track_access_rule(&policy, &directive.position, &directive.name);
                prepend_policy(&Policy::new(&directive.name.replace('_', "-"), policy), after)
            }
            None => fail_closed(directive.note("")),
        }
    }

    fn translate_header_directive(
        &mut self,
        step: &MatchedDirective<'a>,
        after: CandidateRoutes,
    ) -> CandidateRoutes {
        let is_request = step.directive.name == "request_header";
        let words = |line: &Directive| std::iter::once(&line.name).chain(&line.arguments).cloned().collect();
        let mut lines: Vec<(&Directive, Vec<String>)> =
            step.directive.children().iter().map(|line| (line, words(line))).collect();
        lines.extend((!step.arguments.is_empty()).then(|| (step.directive, step.arguments.to_vec())));
        let mut edit = HeaderChanges::default();
        for (source, line) in &lines {
            if line[0] == "defer" {
                source.mark();
                continue;
            }
            let name = line[0].trim_start_matches(['+', '-', '>', '?']);
            let mut matched = after.iter().flat_map(|case| &case.when.fields);
            if is_request && matched.any(|(_, matched, _)| matched.eq_ignore_ascii_case(name)) {
                return fail_closed(step.directive.note("a later condition is on this header"));
            }
            if change_header(&mut edit, line) {
                source.mark();
            } else {
                let hint = "headers have no placeholders, defaults or replacements";
                self.output.add_note(step.directive.note(hint));
                edit.remove.extend(is_request.then(|| name.to_owned()));
            }
        }
        // Caddy sets a response header before it calls the service, whose values are then added, unless the directive is deferred.
        let is_deferred =
            lines.iter().any(|(_, line)| line[0] == "defer" || line[0].starts_with(['-', '?', '>']));
        let for_services =
            (!is_request && !is_deferred).then(|| edit.clone().adding_instead_of_setting().response_policy());
        let policy = if is_request { edit.request_policy() } else { edit.response_policy() };
        let prepend = |case: CandidateRoute| {
            let own = for_services
                .as_ref()
                .filter(|_| matches!(case.then.action, Action::Service(_)))
                .unwrap_or(&policy);
            own.iter().fold(vec![case], |after, policy| prepend_header_policy(policy, after))
        };
        after.into_iter().flat_map(prepend).collect()
    }
}

/// Records a header operation: `+Name value`, `-Name` or `Name value`. Returns `false` if gogate has no
/// equivalent.
pub(super) fn change_header(edit: &mut HeaderChanges, line: &[String]) -> bool {
    let Some(name) = line.first() else { return false };
    let value = line.get(1).map_or("", String::as_str);
    let bare = name.trim_start_matches(['+', '-', '>']);
    if line.len() > 2 || value.contains('{') || value.contains('\n') || name.contains(['*', '?']) {
        return false;
    } else if name.starts_with('-') || line.len() == 1 {
        edit.remove.push(bare.to_owned());
    } else if name.starts_with('+') {
        return edit.add(bare, value);
    } else {
        edit.set(bare, value);
    }
    true
}

/// Translates `respond [BODY] [STATUS]`. The body may also be given in the directive's block.
fn translate_respond(directive: &Directive, arguments: &[String]) -> RouteOutcome {
    let status = |text: &String| text.parse::<u16>().ok().filter(|status| (200..=599).contains(status));
    let (body, code) = match arguments {
        [only] if status(only).is_some() => ("", status(only)),
        [body, rest @ ..] => (body.as_str(), rest.first().and_then(status)),
        [] => ("", None),
    };
    let body = directive.consume_children("body").next().map_or(body, |inner| inner.argument(0));
    let is_letter = |b: u8| b.is_ascii_alphanumeric() || b"_.-$".contains(&b);
    let is_name = |(name, _): (&str, &str)| !name.is_empty() && name.bytes().all(is_letter);
    if body.split('{').skip(1).filter_map(|after| after.split_once('}')).any(is_name) {
        return directive.fail_closed("`respond.body` has no placeholders");
    }
    // Drop the body for statuses that allow none. An empty body is still passed as `Some`, so that an
    // explicit `respond 404` differs from gogate's default 404 and keeps its route.
    let body = if matches!(code, Some(204 | 205 | 304)) { "" } else { body };
    RouteOutcome::respond(code.unwrap_or(200), Some(body.into()), None)
}

fn basic_auth_policy(directive: &Directive, arguments: &[String]) -> PolicySpec {
    let mut auth = basic_auth_for_realm(arguments.get(1).map_or("restricted", String::as_str));
    for user in directive.children() {
        user.mark();
        // Older Caddy versions encode the hash in base64. A plain hash contains `$`, so it never decodes.
        let hash =
            BASE64_STANDARD.decode(user.argument(0)).ok().and_then(|text| String::from_utf8(text).ok());
        auth.users.insert(user.name.clone(), hash.unwrap_or_else(|| user.argument(0).into()));
    }
    PolicySpec { basic_auth: Some(auth), ..Default::default() }
}

//! Translates `proxy_cache`.
//!
//! A location gets no cache if nginx separates or excludes responses by a rule that gogate lacks, because one
//! user could otherwise receive the response for another.

use super::{NginxTranslator, scope::Scope};
use crate::{
    policies::Policy,
    syntax::Directive,
    values::{convert_duration, list_contains, substitute_variables},
};
use gogate_config::spec::{CacheSpec, PolicySpec};

/// The variables of `proxy_cache_key` that gogate's cache key covers.
const KEY_VARIABLES: &str = "scheme host http_host proxy_host server_name server_port request_method request_uri uri \
    is_args args query_string";
/// The variables of `proxy_no_cache` and `proxy_cache_bypass` that need no translation, because gogate handles
/// such requests itself or because they only let a client force a refresh.
const BYPASS_VARIABLES: &str = "http_upgrade http_pragma http_cache_control";
/// The arguments of `proxy_cache_use_stale` that correspond to `stale_if_error`.
const ERROR_CONDITIONS: &str = "error timeout invalid_header http_500 http_502 http_503 http_504";
/// nginx's default for the `inactive` argument of `proxy_cache_path`.
const DEFAULT_INACTIVE_TIME: &str = "10m";

const UNSUPPORTED_RULE_HINT: &str =
    "responses are not cached: let the service send `Vary` or `Cache-Control: private`, then add `cache`";
const CACHE_ADVICE: &str = "Cache: responses are stored in memory (`cache.memory` in the node file). `ttl` also applies to 404, \
    but not to requests with cookies or credentials, even if the route adds them. `X-Accel-Expires` is ignored: send `Cache-Control`.";

impl<'a> NginxTranslator<'a> {
    pub(super) fn cache_policy(&mut self, scope: &Scope<'a>) -> Option<Policy> {
        let zone = scope.directive_value("proxy_cache").filter(|zone| *zone != "off")?;
        // nginx does not cache unbuffered responses.
        if scope.directive_value("proxy_buffering") == Some("off") {
            return None;
        }
        if let Some(rule) = find_unsupported_rule(scope) {
            self.output.add_note(rule.note(UNSUPPORTED_RULE_HINT));
            return None;
        }
        let ttl = scope.directives_named("proxy_cache_valid").into_iter().find(|rule| applies_to_200(rule));
        let ttl = ttl.and_then(|rule| {
            let ttl = rule.arguments.last().and_then(|time| convert_duration(time));
            if ttl.is_none() {
                self.output.add_note(rule.note("set `cache.ttl`"));
            }
            ttl
        });
        let rules = scope.directives_named("proxy_cache_valid");
        let for_missing = rules.iter().find(|rule| rule.has_argument("404") && !applies_to_200(rule));
        if let Some(rule) = for_missing.filter(|_| ttl.is_some()) {
            self.output.add_note(
                rule.note("`cache.ttl` also applies to 404: let the service send `Cache-Control` with it"),
            );
        }
        let stale_time = |conditions: &str| {
            let rule = scope.last_directive_named("proxy_cache_use_stale")?;
            let applies = rule.arguments.iter().any(|condition| list_contains(conditions, condition));
            applies.then(|| self.inactive_time(zone))
        };
        let cache = CacheSpec {
            // Unlike gogate, nginx derives no lifetime from `Last-Modified`.
            ttl: ttl.or_else(|| Some("0s".into())),
            stale_while_revalidate: stale_time("updating"),
            stale_if_error: stale_time(ERROR_CONDITIONS),
            lock_timeout: scope.directive_value("proxy_cache_lock_timeout").and_then(convert_duration),
            ignore_query: if ignores_query(scope) { vec!["*".to_owned()] } else { Vec::new() },
            max_object: None,
        };
        self.output.advice.insert(CACHE_ADVICE);
        Some(Policy::new("cache", PolicySpec { cache: Some(cache), ..Default::default() }))
    }

    /// Returns how long nginx retains an unused response in `zone`, which is its only limit on staleness.
    fn inactive_time(&self, zone: &str) -> String {
        let start = format!("{zone}:");
        let mut paths = self.http.iter().filter(|path| path.name == "proxy_cache_path");
        let path =
            paths.find(|path| path.named_argument("keys_zone").is_some_and(|own| own.starts_with(&start)));
        let inactive = path.and_then(|path| convert_duration(path.named_argument("inactive")?));
        inactive.unwrap_or_else(|| DEFAULT_INACTIVE_TIME.to_owned())
    }
}

/// Returns whether `proxy_cache_key` has the path but not the query, as `$host$uri` does.
fn ignores_query(scope: &Scope<'_>) -> bool {
    let (mut has_path, mut has_query) = (false, false);
    substitute_variables(scope.directive_value("proxy_cache_key").unwrap_or_default(), &mut |name| {
        has_path |= name == "uri";
        has_query |= list_contains("request_uri args query_string is_args", name);
        Some(String::new())
    });
    has_path && !has_query
}

fn applies_to_200(validity: &Directive) -> bool {
    validity.arguments.split_last().is_some_and(|(_, statuses)| {
        statuses.is_empty() || statuses.iter().any(|status| list_contains("200 any", status))
    })
}

fn find_unsupported_rule<'a>(scope: &Scope<'a>) -> Option<&'a Directive> {
    let without_variables = |text: &str, known: &str| {
        substitute_variables(text, &mut |name| list_contains(known, name).then(String::new))
    };
    let with_unknown_variable = |name: &str, known: &str| {
        scope.last_directive_named(name).filter(|rule| without_variables(rule.argument(0), known).is_none())
    };
    let may_exclude = |condition: &String| {
        !matches!(without_variables(condition, BYPASS_VARIABLES).as_deref(), Some("" | "0"))
    };
    let mut exclusions =
        ["proxy_no_cache", "proxy_cache_bypass"].into_iter().flat_map(|name| scope.directives_named(name));
    with_unknown_variable("proxy_cache", "")
        .or_else(|| with_unknown_variable("proxy_cache_key", KEY_VARIABLES))
        .or_else(|| exclusions.find(|rule| rule.arguments.iter().any(may_exclude)))
}

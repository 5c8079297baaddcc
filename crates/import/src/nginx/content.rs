//! Translates `proxy_pass`, together with the access rules, limits and header changes that apply to it.

use super::{
    NginxTranslator,
    conditions::location_path,
    headers::{
        active_auth_request, allows_caching_only_on_success, default_redirect_policy, find_copied_header,
        is_redundant_header,
    },
    rewrite_targets::parse_location_target,
    scope::Scope,
};
use crate::{
    cases::{
        Action, CandidateRoutes, Condition, RouteOutcome, branch_on_condition, fail_closed, prepend_policy,
    },
    changes::{PathRewrite, prepend_rewrite_to_outcome, replace_path},
    files::EXPIRES_ADVICE,
    output::Note,
    output::unique_name,
    policies::{
        BUFFER_ADVICE, HeaderChanges, Policy, basic_auth_for_realm, body_limit_policy, compression_policy,
        rate_limit_policy,
    },
    services::{ADDRESS_HINT, service_with_endpoints},
    syntax::Directive,
    values::{convert_duration, convert_size, escape_regex, list_contains, parse_endpoint, split_url},
};
use gogate_config::{
    masked_network,
    spec::{
        BasicAuthSpec, BudgetSpec, BufferSpec, Credential, EndpointSpec, PolicySpec, PoolSpec,
        ReplacePathSpec, ServiceSpec, ServiceTlsSpec, Shorthand, Size, TimeoutsSpec,
    },
};

const FORWARDED_ADVICE: &str = "Forwarding headers: `X-Forwarded-*` is passed on only from `trusted_proxies`. List the load balancer in front of gogate there.";
const CACHED_ERROR_ADVICE: &str = "Cache-Control: unlike `add_header`, `response_headers` also applies to a service's errors, which browsers then cache. Let the service send the header.";
const UNDERSCORE_ADVICE: &str = "Headers: services receive request headers with underscores, which nginx drops. Remove the ones that they trust with `request_headers`.";

/// The largest value of `pool.max_requests`.
const MAX_REQUESTS_MAX: u64 = 1_000_000;

/// The access policies of a location, or the response if the location rejects every request.
type AccessPolicies = Result<Vec<Policy>, Box<RouteOutcome>>;

impl<'a> NginxTranslator<'a> {
    pub(super) fn translate_proxy_pass(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        pass: &Directive,
    ) -> RouteOutcome {
        let text = pass.argument(0);
        // Strip a trailing variable such as `$request_uri` from the target, because gogate forwards the
        // request's path anyway.
        let own = ["$request_uri", "$uri$is_args$args", "$uri"].iter().find_map(|own| text.strip_suffix(own));
        let fixed = scope
            .expand_variables(own.unwrap_or(text))
            .filter(|target| !(target.contains('?') && text.contains('$')));
        let Some((target, rewrite)) = fixed
            .map(|target| (target, scope.rewrite.clone()))
            .or_else(|| split_variable_uri(location, scope, text))
        else {
            return pass.fail_closed("a route leads to a service that is known beforehand");
        };
        let (scheme, authority, uri) = split_proxy_target(&target);
        let upstream = self.find_named_block("upstream", authority).map_or(&[][..], Directive::children);
        if let Some(script) = upstream.iter().find(|one| one.name.starts_with("balancer_by_")) {
            return script.fail_closed("");
        }
        let Some(service) = self.declare_service(scope, scheme, authority).filter(|_| !uri.contains('?'))
        else {
            return pass.fail_closed(&format!("{ADDRESS_HINT}, and changes no query"));
        };
        let mut policies = match self.access_policies(scope) {
            Ok(policies) => policies,
            Err(outcome) => return *outcome,
        };
        policies.extend(self.request_header_policy(scope, authority));
        if scope.directive_value("underscores_in_headers") != Some("on") {
            self.output.advice.insert(UNDERSCORE_ADVICE);
        }
        policies.extend(self.cache_policy(scope));
        policies.extend(self.spool_policy(scope));
        self.output
            .advice
            .extend(scope.directive_value("expires").filter(|time| *time != "off").map(|_| EXPIRES_ADVICE));
        policies.extend(self.response_policies(scope, "proxy_hide_header"));
        let uri = crate::values::percent_encode_path(uri);
        // With any other `Host`, the service has no reason to redirect to its own name.
        if self.sends_upstream_name_as_host(scope, authority) && !text.contains('$') {
            policies.extend(default_redirect_policy(
                location,
                scope,
                &format!("{scheme}://{authority}"),
                &uri,
            ));
        }
        self.output.advice.extend(allows_caching_only_on_success(scope).then_some(CACHED_ERROR_ADVICE));
        let changes = match (rewrite, own) {
            (Some(rewrite), _) => vec![PathRewrite::Replace(rewrite)],
            (None, Some(_)) if uri.len() > 1 => {
                vec![PathRewrite::AddPrefix(uri.trim_end_matches('/').into())]
            }
            (None, Some(_)) => Vec::new(),
            // If `proxy_pass` contains a variable, its URI replaces the whole request path.
            (None, None) if text.contains('$') && !uri.is_empty() => vec![replace_path("^.*$", &uri)],
            (None, None) => prefix_rewrites(location, &uri),
        };
        let outcome = RouteOutcome { policies, ..RouteOutcome::new(Action::Service(service)) };
        changes
            .iter()
            .try_fold(outcome, prepend_rewrite_to_outcome)
            .unwrap_or_else(|| pass.fail_closed("write `replace_path`"))
    }

    /// Declares the service for a `proxy_pass` target and returns its name, or `None` if gogate cannot
    /// connect to the target.
    pub(super) fn declare_service(
        &mut self,
        scope: &Scope<'a>,
        scheme: &str,
        authority: &str,
    ) -> Option<String> {
        let upstream = self.find_named_block("upstream", authority);
        let mut service = upstream.map_or(Some(ServiceSpec::default()), upstream_service)?;
        if scheme == "https" {
            let verify = scope.directive_value("proxy_ssl_verify") == Some("on");
            let server_name =
                scope.directive_value("proxy_ssl_name").and_then(|name| scope.expand_variables(name));
            let ca_file = scope
                .directive_value("proxy_ssl_trusted_certificate")
                .map(|file| Credential::Text(file.into()));
            service.tls =
                Some(ServiceTlsSpec { verify: Some(verify), server_name, ca_file, ..Default::default() });
        }
        service.timeouts = Some(timeouts_for_read_timeout(scope.directive_value("proxy_read_timeout")));
        let endpoint = match upstream {
            Some(_) => None,
            None => Some(parse_endpoint(authority, if scheme == "https" { 443 } else { 80 })?),
        };
        service_with_endpoints(&mut self.output, authority, scheme, endpoint, service)
    }

    pub(super) fn access_policies(&mut self, scope: &Scope<'a>) -> AccessPolicies {
        let fail_closed = |directive: &Directive, hint: &str| Err(Box::new(directive.fail_closed(hint)));
        let mut policies = translate_ip_rules(scope).map_err(|mut refusal| {
            if refusal.note.is_none() {
                let mut headers = scope.directives_named("add_header");
                headers.retain(|header| header.argument(2) == "always");
                refusal.policies.extend(self.added_headers(scope, headers).response_policy());
            }
            refusal
        })?;
        if let Some(rule) = ip_rules(scope).next() {
            self.track_last_policy(&policies, rule);
        }
        for name in ["auth_basic", "auth_request"] {
            scope
                .last_directive_named(name)
                .filter(|rule| scope.expand_variables(rule.argument(0)).as_deref() == Some("off"))
                .into_iter()
                .for_each(Directive::mark);
        }
        let basic = scope.last_directive_named("auth_basic");
        let realm = basic.and_then(|basic| scope.expand_variables(basic.argument(0)));
        if let Some(basic) = basic.filter(|_| realm.as_deref() != Some("off")) {
            let Some(realm) = realm else {
                return fail_closed(
                    basic,
                    "a variable may turn it off; write a route with `basic_auth` for the protected requests",
                );
            };
            let Some(file) = scope.last_directive_named("auth_basic_user_file") else {
                return fail_closed(basic, "it has no file");
            };
            let auth = BasicAuthSpec {
                users_file: Some(Credential::Text(file.argument(0).into())),
                ..basic_auth_for_realm(&realm)
            };
            policies.push(Policy::new("login", PolicySpec { basic_auth: Some(auth), ..Default::default() }));
            basic.mark();
            file.mark();
            self.track_last_policy(&policies, basic);
            self.output.advice.insert("Passwords: lines of their files with hashes of `crypt` or plain passwords are skipped; `htpasswd -B` makes the best ones.");
        }
        if let Some(request) = active_auth_request(scope) {
            policies.push(
                self.translate_auth_request(request, scope)
                    .map_err(|note| Box::new(RouteOutcome::fail_closed(note)))?,
            );
            self.track_last_policy(&policies, request);
        }
        for limit in scope.directives_named("limit_req") {
            let Some(budget) = self.declare_rate_limit(limit) else {
                return fail_closed(limit, "see `budgets`");
            };
            policies.push(Policy::new(&format!("limit-{budget}"), rate_limit_policy(budget)));
            limit.mark();
        }
        // A `client_max_body_size` of 0 means unlimited.
        let limit = convert_size(scope.directive_value("client_max_body_size").unwrap_or("1m"));
        let limit = limit.unwrap_or_else(|| "1024GiB".to_owned());
        if Some(&limit) != self.body_bytes.as_ref() {
            policies.push(Policy::new("body-limit", body_limit_policy(Size::Text(limit))));
        }
        Ok(policies)
    }

    /// Records that the last of `policies` is the translation of the access rule `rule`.
    fn track_last_policy(&mut self, policies: &[Policy], rule: &Directive) {
        if let Some(Policy::Inline { spec, .. }) = policies.last() {
            self.output.track_access_rule(spec, &rule.position, &rule.name);
        }
    }

    /// Declares a rate limit for an nginx `limit_req` zone and returns its name. All locations that use the
    /// zone share this limit, with the smallest `burst` among them.
    fn declare_rate_limit(&mut self, limit: &Directive) -> Option<String> {
        let name = limit.named_argument("zone")?;
        let start = format!("{name}:");
        let mut zones = self.http.iter().filter(|zone| zone.name == "limit_req_zone");
        let zone =
            zones.find(|zone| zone.named_argument("zone").is_some_and(|own| own.starts_with(&start)))?;
        let key = match zone.argument(0) {
            "$binary_remote_addr" | "$remote_addr" => "client_ip".to_owned(),
            "$server_name" | "$host" | "$http_host" => "global".to_owned(),
            header => format!("header:{}", header.strip_prefix("$http_")?.replace('_', "-")),
        };
        let (rate, per) = zone.named_argument("rate")?.split_once("r/")?;
        let (name, rate) = (unique_name(name, std::iter::empty()), rate.parse::<u64>().ok()?);
        let burst = u64::from(limit.named_argument("burst").unwrap_or("0").parse::<u32>().ok()?) + 1;
        let (rate, per, burst, key) = (Some(rate), Some(format!("1{per}")), Some(burst), Some(key));
        let new =
            BudgetSpec { rate, per, burst, key, on_partition: Some("share".into()), ..Default::default() };
        let budget = self.output.document.budgets.entry(name.clone()).or_insert(new);
        budget.burst = budget.burst.min(burst);
        Some(name)
    }

    fn request_header_policy(&mut self, scope: &Scope<'a>, authority: &str) -> Option<Policy> {
        let mut edit = HeaderChanges::default();
        let headers = scope.directives_named("proxy_set_header");
        for header in &headers {
            let (name, value) = (header.argument(0), header.argument(1));
            let relays_client = value.starts_with("$http_x_forwarded_") || value == "$http_x_real_ip";
            self.output.advice.extend(
                (relays_client && self.output.document.trusted_proxies.is_empty())
                    .then_some(FORWARDED_ADVICE),
            );
            if is_redundant_header(name, value) || find_copied_header(scope, header).is_some() {
                continue;
            }
            match scope.expand_variables(value) {
                Some(value) if value.is_empty() => edit.remove.push(name.to_owned()),
                Some(value) => edit.set(name, &value),
                None => self.output.add_note(header.note(edit.discard_request_header(name))),
            }
        }
        if self.sends_upstream_name_as_host(scope, authority) {
            edit.set("Host", authority);
        }
        edit.request_policy()
    }

    /// By default nginx sends the upstream's name as `Host`. The import imitates that only for domain names, which
    /// are likely to be virtual hosts.
    pub(super) fn sends_upstream_name_as_host(&self, scope: &Scope<'a>, authority: &str) -> bool {
        let host = authority.split(':').next().unwrap_or(authority);
        let is_domain = host.contains('.') && host.parse::<std::net::IpAddr>().is_err();
        let headers = scope.directives_named("proxy_set_header");
        let has_host = headers.iter().any(|header| header.argument(0).eq_ignore_ascii_case("host"));
        !has_host && is_domain && self.find_named_block("upstream", authority).is_none()
    }

    /// Returns the policies for the response headers and for compression. `hide` names the directive that removes headers.
    pub(super) fn response_policies(&mut self, scope: &Scope<'a>, hide: &str) -> Vec<Policy> {
        let gzip = scope.directive_value("gzip").filter(|gzip| *gzip == "on");
        let gzip = gzip.map(|_| Policy::new("gzip", compression_policy()));
        let media_type = self.media_type_policy(scope);
        [self.response_header_policy(scope, hide), media_type, gzip].into_iter().flatten().collect()
    }

    /// nginx sends an added `Content-Type` after the original, and browsers use the last.
    fn media_type_policy(&mut self, scope: &Scope<'a>) -> Option<Policy> {
        let header =
            scope.directives_named("add_header").into_iter().rfind(|header| is_media_type(header))?;
        let mut edit = HeaderChanges::default();
        match scope.expand_variables(header.argument(1)) {
            Some(value) if value.is_empty() => {}
            Some(value) => edit.set("Content-Type", &value),
            None => self.output.add_note(header.note("`response_headers` has no variables")),
        }
        edit.response_policy()
    }

    /// nginx buffers requests by default. Few services need that, so only an explicit `on` is worth the cost of the spool.
    fn spool_policy(&mut self, scope: &Scope<'a>) -> Option<Policy> {
        let setting = scope.directive_value("proxy_request_buffering");
        self.output.advice.extend(setting.is_none().then_some(BUFFER_ADVICE));
        let buffer = Some(BufferSpec { spool: Some(true), ..Default::default() });
        (setting == Some("on")).then(|| Policy::new("spool", PolicySpec { buffer, ..Default::default() }))
    }

    pub(super) fn response_header_policy(&mut self, scope: &Scope<'a>, hide: &str) -> Option<Policy> {
        let mut edit = self.added_headers(scope, scope.directives_named("add_header"));
        let hidden = scope.directives_named(hide).into_iter().map(|header| header.argument(0).to_owned());
        edit.remove.extend(hidden);
        edit.response_policy()
    }

    /// Translates `add_header` directives, except for `Content-Type`.
    fn added_headers(&mut self, scope: &Scope<'a>, headers: Vec<&Directive>) -> HeaderChanges {
        let mut edit = HeaderChanges::default();
        for header in headers.into_iter().filter(|header| !is_media_type(header)) {
            if header.argument(1).contains("$upstream_cache_status") {
                self.output.add_note(header.note("the `cache` policy reports its result in `Cache-Status`"));
            }
            let value = scope.expand_variables(header.argument(1)).filter(|value| !value.contains('\n'));
            if !value.is_some_and(|value| value.is_empty() || edit.add(header.argument(0), &value)) {
                self.output.add_note(header.note("`response_headers` has each name once, and no variables"));
            }
        }
        edit
    }
}

/// Applies `proxy_pass_request_body` to the routes of a `proxy_pass`. gogate cannot drop a body, so with `off` it forwards only
/// GET and HEAD requests, with the lowest possible body limit.
pub(super) fn apply_request_body_setting(scope: &Scope<'_>, mut cases: CandidateRoutes) -> CandidateRoutes {
    let Some(setting) = scope.last_directive_named("proxy_pass_request_body") else { return cases };
    setting.mark();
    if setting.argument(0) == "on" || cases.iter().all(|case| case.then.is_rejection()) {
        return cases;
    }
    for case in &mut cases {
        case.then.policies.retain(|policy| policy.body_limit().is_none());
    }
    let cases = prepend_policy(&Policy::new("no-body", body_limit_policy(Size::Bytes(1))), cases);
    let others =
        fail_closed(setting.note("gogate forwards request bodies, so only GET and HEAD are translated"));
    branch_on_condition(&Condition::methods(["GET", "HEAD"]), cases, others)
}

fn is_media_type(header: &Directive) -> bool {
    header.argument(0).eq_ignore_ascii_case("content-type")
}

/// Splits a target such as `http://app/users/$1?$args` into its fixed origin and the rewrite that builds its path and query.
fn split_variable_uri(
    location: &Directive,
    scope: &Scope<'_>,
    target: &str,
) -> Option<(String, Option<ReplacePathSpec>)> {
    let target = scope.expand_known_variables(target);
    let (scheme, authority, uri) = split_proxy_target(&target);
    // A regular expression in `if` or `rewrite` replaces the captures of the location.
    let replaces_captures =
        |one: &Directive| one.name == "rewrite" || (one.name == "if" && one.argument(1).contains('~'));
    if authority.contains(['$', '?']) || location.children().iter().any(replaces_captures) {
        return None;
    }
    Some((format!("{scheme}://{authority}"), Some(parse_location_target(location, uri)?)))
}

/// Like [`split_url`], but also splits `http://unix:/path:/uri`, whose authority is `unix:/path`.
pub(super) fn split_proxy_target(target: &str) -> (&str, &str, &str) {
    match target.split_once("://").filter(|(_, rest)| rest.starts_with("unix:")) {
        Some((scheme, rest)) => {
            let end = rest.match_indices(':').nth(1).map_or(rest.len(), |(end, _)| end);
            (scheme, &rest[..end], rest.get(end + 1..).unwrap_or_default())
        }
        None => split_url(target),
    }
}

/// Uses a read timeout as both the request and the idle timeout. If it is unset, gogate's default idle timeout already
/// equals nginx's 60 seconds.
pub(super) fn timeouts_for_read_timeout(value: Option<&str>) -> TimeoutsSpec {
    let idle = value.and_then(convert_duration);
    TimeoutsSpec { request: Some(idle.as_deref().unwrap_or("60s").into()), idle, ..TimeoutsSpec::default() }
}

/// Returns the `allow` and `deny` rules of the innermost block that has any.
pub(super) fn ip_rules<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a Directive> {
    let is_rule = |rule: &Directive| matches!(rule.name.as_str(), "allow" | "deny");
    let block = scope.blocks.iter().rev().find(|block| block.iter().any(is_rule));
    block.copied().unwrap_or_default().iter().filter(move |rule| is_rule(rule))
}

/// Translates `allow` and `deny` rules, of which nginx applies the first match.
pub(super) fn translate_ip_rules(scope: &Scope<'_>) -> AccessPolicies {
    let (mut allowed, mut denied) = (Vec::new(), None::<Vec<String>>);
    for rule in ip_rules(scope) {
        rule.mark();
        match (rule.name.as_str(), rule.argument(0), masked_network(rule.argument(0))) {
            ("allow", "all", _) => break,
            (_, "all", _) if allowed.is_empty() => return Err(Box::new(RouteOutcome::status(403))),
            (_, "all", _) => return Ok(vec![Policy::ip_filter(Some(allowed), denied)]),
            ("allow", _, Some(network)) => allowed.push(network),
            // gogate checks `ip_deny` before `ip_allow`, so a `deny` is translatable only before the first
            // `allow`.
            (_, _, Some(network)) if allowed.is_empty() => denied.get_or_insert_default().push(network),
            _ => {
                ip_rules(scope).for_each(|rule| rule.is_marked.set(false));
                return Err(Box::new(rule.fail_closed("`ip_deny` comes before `ip_allow`")));
            }
        }
    }
    Ok(if denied.is_none() { Vec::new() } else { vec![Policy::ip_filter(None, denied)] })
}

/// Translates an `upstream` block. Returns `None` if a server address is unsupported.
pub(super) fn upstream_service(upstream: &Directive) -> Option<ServiceSpec> {
    let mut endpoints: Vec<EndpointSpec> = Vec::new();
    for server in upstream.children_named("server").filter(|server| !server.has_argument("down")) {
        let address = Some(parse_endpoint(server.argument(0), 80)?);
        let weight = server.named_argument("weight").and_then(|weight| weight.parse::<u64>().ok());
        let priority = server.has_argument("backup").then_some(1);
        if endpoints.iter().all(|known| known.address != address) {
            endpoints.push(EndpointSpec { address, weight, priority });
        }
    }
    let is_one_of = |names: &str| upstream.children().iter().any(|one| list_contains(names, &one.name));
    let weighted =
        endpoints.iter().any(|endpoint| endpoint.weight.is_some()).then_some("weighted_round_robin");
    let counted = is_one_of("least_conn random").then_some("least_connections");
    let balance = is_one_of("ip_hash hash").then_some("consistent_hash").or(counted).or(weighted);
    let min_healthy_percent = endpoints.iter().any(|endpoint| endpoint.priority.is_some()).then_some(1);
    let endpoints = match (weighted, min_healthy_percent) {
        (None, None) => {
            endpoints.into_iter().filter_map(|endpoint| endpoint.address).map(Shorthand::Short).collect()
        }
        _ => endpoints.into_iter().map(Shorthand::Full).collect(),
    };
    Some(ServiceSpec {
        endpoints,
        balance: balance.map(Into::into),
        hash_on: upstream.children_named("hash").find_map(hash_key).filter(|key| key != "client_ip"),
        min_healthy_percent,
        pool: request_limit(upstream)
            .map(|limit| PoolSpec { max_requests: Some(limit), ..Default::default() }),
        ..Default::default()
    })
}

/// Translates the key of a `hash` directive. Returns `None` unless the key is one supported variable.
fn hash_key(hash: &Directive) -> Option<String> {
    let name = hash
        .argument(0)
        .strip_prefix('$')
        .filter(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))?;
    match (name, name.split_once('_')) {
        ("remote_addr" | "binary_remote_addr", _) => Some("client_ip".into()),
        ("uri" | "request_uri", _) => Some("path".into()),
        (_, Some(("http", header))) => Some(format!("header:{}", header.replace('_', "-"))),
        (_, Some(("cookie", cookie))) => Some(format!("cookie:{cookie}")),
        _ => None,
    }
}

pub(super) fn hash_note(upstream: &Directive) -> Option<Note> {
    let hash = upstream
        .children_named("hash")
        .find(|hash| hash_key(hash).is_none() || hash.argument(0) == "$request_uri")?;
    Some(hash.note("`hash_on` is the client's address, the path without its query, a header or a cookie"))
}

/// Returns the lowest `max_conns` of the servers that are no backups. One limit applies to all endpoints of a service, and a higher
/// one would overload the smallest server. Returns `None` if one of these servers has no limit, which nginx also writes as 0.
fn request_limit(upstream: &Directive) -> Option<u64> {
    let is_in_use = |server: &&Directive| !server.has_argument("down") && !server.has_argument("backup");
    // `None` is less than any limit.
    upstream.children_named("server").filter(is_in_use).map(max_conns).min()?
}

fn max_conns(server: &Directive) -> Option<u64> {
    let limit = server.named_argument("max_conns")?.parse().ok()?;
    (1..=MAX_REQUESTS_MAX).contains(&limit).then_some(limit)
}

/// Returns a note for each server of an `upstream` whose `max_conns` differs from the limit of the translated service.
pub(super) fn max_conns_notes(upstream: &Directive) -> Vec<Note> {
    let limit = request_limit(upstream);
    let hint = match limit {
        Some(limit) => format!("one `pool.max_requests` applies to all endpoints, and it is {limit}"),
        None => {
            "one `pool.max_requests` would apply to all endpoints, and another server has no limit".to_owned()
        }
    };
    let servers = upstream.children_named("server").filter(|server| !server.has_argument("down"));
    let differing = servers.filter(|server| max_conns(server).is_some_and(|own| Some(own) != limit));
    differing.map(|server| server.note(&hint)).collect()
}

/// Returns the rewrites that replace the location's prefix with the URI of `proxy_pass`.
fn prefix_rewrites(location: &Directive, uri: &str) -> Vec<PathRewrite> {
    let path = location_path(location);
    match (path.strip_suffix('/'), uri.strip_suffix('/')) {
        _ if uri.is_empty() || path == uri || location.argument(0).starts_with('~') => Vec::new(),
        _ if location.argument(0) == "=" => vec![replace_path("^.*$", uri)],
        (Some(from), Some(to)) => {
            let add = (!to.is_empty()).then(|| PathRewrite::AddPrefix(to.into()));
            add.into_iter().chain((!from.is_empty()).then(|| PathRewrite::StripPrefix(from.into()))).collect()
        }
        _ => vec![replace_path(&format!("^{}", escape_regex(&path)), uri)],
    }
}

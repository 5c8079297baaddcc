//! Translates Traefik middlewares into policies and redirects. Middlewares are applied from last to first,
//! because each one modifies or replaces the result of those that follow it.

use super::{TraefikTranslator, qualified_name, redirect, redirect_to_scheme, rule, tree::Tree};
use crate::{
    cases::{
        Action, CandidateRoutes, Condition, FieldKind, Match, RouteOutcome, branch_on_condition, fail_closed,
        for_all_requests, is_wildcard, prepend_header_policy, prepend_policy,
    },
    changes::{PathRewrite, prepend_rewrite_to_routes, replace_path},
    output::{Note, Translation, insert_new},
    paths::Path,
    policies::{
        BUFFER_ADVICE, HeaderChanges, Policy, basic_auth_for_realm, body_limit_policy, compression_policy,
        rate_limit_policy,
    },
    services::forward_auth_policy,
    values::{convert_duration, escape_regex, normalize_networks, substitute_variables, whole_path_regex},
};
use gogate_config::{
    path_regex::is_grouped,
    spec::{
        BudgetSpec, CorsSpec, Credential, ErrorServiceSpec, ForwardAuthSpec, Map, PolicySpec, Shorthand, Size,
    },
};

/// The maximum number of middlewares per router, after chains are expanded.
pub(super) const MIDDLEWARES_PER_ROUTER_MAX: usize = 64;

/// The properties of a router that its redirect middlewares depend on.
#[derive(Clone, Copy)]
pub(super) struct RouterContext<'a> {
    pub(super) rule: &'a str,
    pub(super) is_tls: bool,
}

impl TraefikTranslator<'_> {
    pub(super) fn apply_middlewares(
        &mut self,
        names: &[String],
        (router, is_tls): (&Tree, bool),
        service: CandidateRoutes,
    ) -> CandidateRoutes {
        let mut waiting: Vec<String> = names.iter().rev().cloned().collect();
        let mut found: Vec<(String, &str, &Tree)> = Vec::new();
        while let Some(full) = waiting.pop() {
            let fields = self.find_in_section("http.middlewares", &full).map_or(&[][..], |tree| &tree.fields);
            if fields.is_empty() || found.len() > MIDDLEWARES_PER_ROUTER_MAX {
                let hint = "it is in another file, or empty";
                return fail_closed(Note::new(&router.position, &format!("middleware {full}"), hint));
            }
            for (kind, options) in fields {
                if kind.eq_ignore_ascii_case("chain") {
                    let inner = options.items_at("middlewares");
                    waiting.extend(inner.iter().rev().map(|one| qualified_name(one, &full)));
                }
                // Record `chain` middlewares too, so that a chain that includes itself reaches the length
                // limit instead of looping forever.
                found.push((full.clone(), kind, options));
            }
        }
        let router = RouterContext { rule: router.text_at("rule").unwrap_or_default(), is_tls };
        let mut has_error_service = false;
        found.iter().rev().fold(service, |cases, (full, kind, options)| {
            let name = full.split('@').next().unwrap_or(full);
            // A route can have only one `error_service`, so further `errors` middlewares get a note.
            if kind.eq_ignore_ascii_case("errors")
                && !has_error_service
                && let Some(service) = options.text_at("service")
                && let Some(RouteOutcome { action: Action::Service(service), .. }) =
                    self.declare_service(&qualified_name(service, full))
            {
                has_error_service = true;
                return prepend_policy(&Policy::new(name, error_service_policy(options, service)), cases);
            }
            apply_middleware(&mut self.output, (name, kind, options), router, cases)
        })
    }
}

/// Applies a Traefik middleware to the candidate routes in `cases`, ahead of their existing policies. If the
/// middleware is unsupported, all their requests get a 503.
pub(super) fn apply_middleware(
    output: &mut Translation,
    (name, kind, options): (&str, &str, &Tree),
    router: RouterContext<'_>,
    mut cases: CandidateRoutes,
) -> CandidateRoutes {
    let note = |hint: &str| Note::new(&options.position, &format!("middleware {name} ({kind})"), hint);
    let text = |key: &str| options.text_at(key).unwrap_or_default();
    let kind = kind.to_ascii_lowercase();
    let change = match kind.as_str() {
        "stripprefix" => match options.items_at("prefixes").as_slice() {
            [only] => Some(PathRewrite::StripPrefix(only.trim_end_matches('/').into())),
            all => {
                let all: Vec<_> = all.iter().map(|text| escape_regex(text.trim_end_matches('/'))).collect();
                Some(replace_path(&format!("^(?:{})(/|$)", all.join("|")), "/"))
            }
        },
        "stripprefixregex" => translate_strip_prefix_regex(&options.items_at("regex")),
        "addprefix" => Some(PathRewrite::AddPrefix(text("prefix").trim_end_matches('/').into())),
        "replacepath" => Some(replace_path("^.*$", text("path"))),
        "replacepathregex" => Some(replace_path(text("regex"), text("replacement"))),
        _ => None,
    };
    if let Some(change) = change {
        return prepend_rewrite_to_routes(cases, &change, &note("a route changes a path once"));
    }
    let is_permanent = options.is_true("permanent");
    let policy = match kind.as_str() {
        // A request that already has the target scheme is not redirected.
        "redirectscheme" if (text("scheme") != "http") == router.is_tls => return cases,
        "redirectscheme" => return redirect_to_scheme(options, text("port"), is_permanent),
        "chain" => return cases,
        "redirectregex" => return translate_redirect_regex(options, router, &note("use `redirect`"), cases),
        "circuitbreaker" | "contenttype" | "errors" | "passtlsclientcert" | "retry" => {
            output.add_note(note(""));
            options.mark();
            return cases;
        }
        // With `hostsProxyHeaders`, Traefik compares `allowedHosts` with a header instead of the host.
        "headers" if options.get("allowedHosts").is_none() || options.get("hostsProxyHeaders").is_none() => {
            cases = restrict_hosts(&options.items_at("allowedHosts"), cases);
            cases = branch_on_condition(
                &cors_preflight_condition(options),
                for_all_requests(RouteOutcome::status(200)),
                cases,
            );
            Some(headers_policy(options))
        }
        "basicauth" => Some(basic_auth_policy(options)),
        "forwardauth" if options.get("authResponseHeadersRegex").is_none() => {
            forward_auth_policy(output, text("address"), forward_auth_headers(options))
        }
        "ratelimit" => declare_rate_limit(&mut output.document.budgets, name, options).map(rate_limit_policy),
        "ipwhitelist" | "ipallowlist" if options.get("ipStrategy").is_none() => {
            let ranges =
                normalize_networks(&options.items_at("sourceRange")).filter(|ranges| !ranges.is_empty());
            ranges.map(|ranges| PolicySpec { ip_allow: Some(ranges), ..Default::default() })
        }
        "inflightreq"
            if options
                .fields_at("sourceCriterion")
                .iter()
                .all(|(key, _)| key.eq_ignore_ascii_case("requestHost")) =>
        {
            options.fields_at("sourceCriterion").iter().for_each(|(_, criterion)| criterion.mark());
            let limit = options.number_at("amount").map(Shorthand::Short);
            limit.map(|limit| PolicySpec { max_in_flight: Some(limit), ..Default::default() })
        }
        "grpcweb" => Some(grpc_web_policy(options)),
        "compress" => Some(compression_policy()),
        "buffering" => {
            output.advice.insert(BUFFER_ADVICE);
            let limit = options.number_at("maxRequestBodyBytes");
            Some(limit.map(Size::Bytes).map(body_limit_policy).unwrap_or_default())
        }
        _ => None,
    };
    if let Some(policy) = &policy {
        options.mark();
        output.track_access_rule(policy, &options.position, &note("").original);
    }
    match policy {
        Some(policy) if policy == PolicySpec::default() => cases,
        Some(policy) if policy.request_headers.is_some() => {
            prepend_header_policy(&Policy::new(name, policy), cases)
        }
        Some(policy) => prepend_policy(&Policy::new(name, policy), cases),
        None => fail_closed(note("")),
    }
}

/// Translates `allowedHosts`. Traefik responds to other hosts with 500.
fn restrict_hosts(allowed: &[String], cases: CandidateRoutes) -> CandidateRoutes {
    if allowed.is_empty() {
        return cases;
    }
    let is_allowed = Condition::matches_any_value(allowed, |host| {
        // Traefik compares the names literally. Routes ignore the port.
        let name = host.split(':').next().unwrap_or(host);
        if is_wildcard(name) { Condition::constant(false) } else { Condition::host(name) }
    });
    branch_on_condition(&is_allowed, cases, for_all_requests(RouteOutcome::status(500)))
}

fn grpc_web_policy(options: &Tree) -> PolicySpec {
    let allowed_origins = options.items_at("allowOrigins");
    let exposed_headers = ["grpc-status", "grpc-message"].map(str::to_owned).into();
    let cors = (!allowed_origins.is_empty()).then(|| CorsSpec {
        allowed_origins,
        exposed_headers,
        ..Default::default()
    });
    PolicySpec { grpc_web: Some(true), cors, ..Default::default() }
}

pub(super) fn error_service_policy(options: &Tree, service: String) -> PolicySpec {
    let query = options
        .text_at("query")
        .unwrap_or_default()
        .replace("{originalStatus}", "{status}")
        .replace("{url}", "");
    let path = Some(format!("/{}", query.trim_start_matches('/')));
    let pages = ErrorServiceSpec { service: Some(service), path, statuses: options.items_at("status") };
    PolicySpec { error_service: Some(pages), ..Default::default() }
}

/// Declares the rate limit of a `rateLimit` middleware and returns its name. All routers share that limit,
/// whereas Traefik counts per router.
fn declare_rate_limit(budgets: &mut Map<BudgetSpec>, name: &str, options: &Tree) -> Option<String> {
    let rate = options.number_at("average").filter(|average| *average > 0)?;
    let header = options.text_at("sourceCriterion.requestHeaderName");
    let usual = if options.is_true("sourceCriterion.requestHost") { "global" } else { "client_ip" };
    let key = header.map_or(usual.to_owned(), |name| format!("header:{name}"));
    let per = options.text_at("period").and_then(convert_duration).unwrap_or_else(|| "1s".to_owned());
    let burst = Some(options.number_at("burst").unwrap_or(1).max(1));
    let budget = BudgetSpec {
        rate: Some(rate),
        per: Some(per),
        burst,
        key: Some(key),
        on_partition: Some("share".into()),
        ..Default::default()
    };
    Some(if budgets.get(name) == Some(&budget) { name.to_owned() } else { insert_new(budgets, name, budget) })
}

pub(super) fn forward_auth_headers(options: &Tree) -> ForwardAuthSpec {
    ForwardAuthSpec {
        request_headers: Some(options.items_at("authRequestHeaders")).filter(|names| !names.is_empty()),
        response_headers: options.items_at("authResponseHeaders"),
        ..Default::default()
    }
}

/// Translates `stripPrefixRegex`. Returns `None` if an expression does not start with a slash or has
/// top-level alternatives.
fn translate_strip_prefix_regex(all: &[String]) -> Option<PathRewrite> {
    let all =
        all.iter().map(|one| one.trim_start_matches('^').strip_prefix('/').filter(|rest| is_grouped(rest)));
    match all.collect::<Option<Vec<_>>>()?.as_slice() {
        [] => None,
        // A literal prefix uses `strip_prefix`, which also sets `X-Forwarded-Prefix`.
        [only] if escape_regex(only) == *only && !only.ends_with('/') => {
            Some(PathRewrite::StripPrefix(format!("/{only}")))
        }
        all => {
            let all = all
                .iter()
                .map(|one| if one.ends_with('/') { (*one).to_owned() } else { format!("{one}(?:/|$)") });
            Some(replace_path(&format!("^/(?:{})", all.collect::<Vec<_>>().join("|")), "/"))
        }
    }
}

/// Translates `redirectRegex`. Its expression matches the whole URL, so it is reduced to a path condition for
/// each host of the router.
fn translate_redirect_regex(
    options: &Tree,
    router: RouterContext<'_>,
    note: &Note,
    cases: CandidateRoutes,
) -> CandidateRoutes {
    /// A sample path, used to test whether the replacement preserves the path.
    const SAMPLE_PATH: &str = "/the-rest";
    let [text, with] = ["regex", "replacement"].map(|key| options.text_at(key).unwrap_or_default());
    let is_permanent = options.is_true("permanent");
    let text = &text.replace("\\/", "/");
    if let Some(path) = trailing_slash_regex(text, with) {
        // If the regex is `.*PATH` and the router's rule contains the same `PATH`, redirect only that exact
        // path, because a route cannot combine two path conditions.
        let own = path.strip_prefix(".*").filter(|own| router.rule.contains(&format!("`{own}`")));
        let path = own.map_or_else(|| Path::Regex(path.clone()), |own| Path::Exact(own.to_owned()));
        return branch_on_condition(&Condition::path(path), redirect("{path}/?{query}", is_permanent), cases);
    }
    let (before, path) = text.split_at(path_start(text));
    let build = |text: &str| regex::RegexBuilder::new(text).size_limit(1 << 18).build().ok();
    let origin = build(&format!("^(?:{})$", before.trim_start_matches('^').trim_end_matches('$')));
    let hosts = rule::named_hosts(&rule::parse(router.rule, ""));
    let has_path = before.replace("://", "").replace("[^/]", "").contains('/');
    let takes_all =
        path == "/" || matches!(path.trim_end_matches('$'), "" | "/(.*)" | "/.*" | "/?(.*)" | "(/.*)");
    let start = before.trim_start_matches('(');
    let has_start = ["^", "http", ".*", ".+"].iter().any(|known| start.starts_with(known));
    let is_supported = !has_path
        && (takes_all || has_start)
        && !hosts.is_empty()
        && !hosts.iter().any(|host| is_wildcard(host));
    let both = build(text).zip(origin).filter(|_| is_supported);
    let Some((whole, origin)) = both else { return fail_closed(note.clone()) };
    let is_one_group = path.strip_prefix('(').is_some_and(|rest| {
        rest.trim_end_matches('$').strip_suffix(')').is_some_and(|inner| !inner.contains(['(', ')']))
    });
    hosts.iter().fold(cases, |cases, host| {
        let here = format!("{}://{host}", if router.is_tls { "https" } else { "http" });
        let url = format!("{here}{SAMPLE_PATH}");
        let mut when = Match { host: host.clone(), ..Match::default() };
        let changed = whole.replace_all(&url, with);
        if takes_all && changed == url || !takes_all && !origin.is_match(&here) {
            return cases;
        }
        let to = if takes_all {
            let rest = changed.strip_suffix(SAMPLE_PATH).map(|to| format!("{to}{{uri}}"));
            rest.or_else(|| (!with.contains('$')).then(|| changed.to_string()))
        } else {
            let regex = whole_path_regex(&format!("^{path}"), false);
            // Substitute the capture groups in the redirect target. Groups in the scheme and host become
            // literal text. A group in the path becomes `{uri}`, and is supported only if it captures the
            // whole path.
            let mut group = |name: &str| match name.parse::<usize>().ok().filter(|number| *number > 0)? {
                number if number < origin.captures_len() => {
                    Some(origin.captures(&here)?.get(number).map_or("", |found| found.as_str()).to_owned())
                }
                number => (number == origin.captures_len() && is_one_group).then(|| "{uri}".to_owned()),
            };
            let to = regex.as_ref().and_then(|_| substitute_variables(with, &mut group));
            when.path = regex.map_or(Path::Any, Path::Regex);
            to
        };
        let then = to.map_or_else(|| fail_closed(note.clone()), |to| redirect(&to, is_permanent));
        branch_on_condition(&Condition::Is(when), then, cases)
    })
}

/// Recognizes the common redirects that append a trailing slash on any host, and returns their path
/// expression.
fn trailing_slash_regex(text: &str, with: &str) -> Option<String> {
    let inner = text.trim_start_matches('^').strip_prefix('(').filter(|_| matches!(with, "${1}/" | "$1/"))?;
    let inner = inner.strip_suffix(")$").or(inner.strip_suffix("$)"))?.trim_start_matches('^');
    let path = inner.strip_prefix("https?://[^/]+").filter(|path| path.starts_with('/'));
    whole_path_regex(&format!("^{}$", path.or(inner.starts_with(".*/").then_some(inner))?), false)
}

/// Returns the offset at which the path starts in a URL expression: the first slash after the host that is
/// outside a group or opens one.
fn path_start(text: &str) -> usize {
    let start = text.find("://").map_or(0, |start| start + 3);
    let mut depth = 0_i32;
    let slash = text[start..].char_indices().find(|(at, c)| {
        let begins = depth == 0 && text[start + at..].trim_start_matches('(').starts_with('/');
        depth += i32::from(matches!(c, '(' | '[')) - i32::from(matches!(c, ')' | ']'));
        begins
    });
    slash.map_or(text.len(), |(at, _)| start + at)
}

/// Returns a condition that matches CORS preflight requests if the middleware sets CORS options but lists no
/// origins. Traefik answers such preflights, but no `cors` policy is generated, so they need their own route.
fn cors_preflight_condition(options: &Tree) -> Condition {
    let has_cors = options.fields.iter().any(|(key, _)| key.to_lowercase().starts_with("accesscontrol"));
    let applies = Condition::constant(has_cors && options.get("accessControlAllowOriginList").is_none());
    let header = Condition::header_or_query(FieldKind::Header, "Access-Control-Request-Method", "*");
    Condition::All(vec![applies, Condition::methods(["OPTIONS"]), header])
}

fn headers_policy(options: &Tree) -> PolicySpec {
    let (mut request, mut response) = (HeaderChanges::default(), HeaderChanges::default());
    if let Some(seconds) = options.text_at("stsSeconds").filter(|seconds| *seconds != "0") {
        let domains = if options.is_true("stsIncludeSubdomains") { "; includeSubDomains" } else { "" };
        let preload = if options.is_true("stsPreload") { "; preload" } else { "" };
        response.set("Strict-Transport-Security", &format!("max-age={seconds}{domains}{preload}"));
    }
    for (key, name, fixed) in [
        ("frameDeny", "X-Frame-Options", "DENY"),
        ("contentTypeNosniff", "X-Content-Type-Options", "nosniff"),
        ("browserXssFilter", "X-XSS-Protection", "1; mode=block"),
        ("customFrameOptionsValue", "X-Frame-Options", ""),
        ("contentSecurityPolicy", "Content-Security-Policy", ""),
        ("referrerPolicy", "Referrer-Policy", ""),
        ("permissionsPolicy", "Permissions-Policy", ""),
    ] {
        if let Some(own) = options.text_at(key).filter(|_| fixed.is_empty() || options.is_true(key)) {
            response.set(name, if fixed.is_empty() { own } else { fixed });
        }
    }
    for (key, edit) in [("customRequestHeaders", &mut request), ("customResponseHeaders", &mut response)] {
        for (name, value) in options.fields_at(key) {
            value.mark();
            match value.text.as_str() {
                "" => edit.remove.push(name.clone()),
                text => edit.set(name, text),
            }
        }
    }
    let list = |key: &str| Some(options.items_at(key)).filter(|items| *items != ["*"]);
    // Default the allowed methods and headers to CORS-safelisted values, as Traefik does. With an empty list,
    // gogate would allow whatever a preflight requests.
    let allowed = |key: &str, usual: &[&str]| match list(key) {
        Some(items) if items.is_empty() => usual.iter().map(ToString::to_string).collect(),
        items => items.unwrap_or_default(),
    };
    let origins = options.items_at("accessControlAllowOriginList");
    let cors = (!origins.is_empty()).then(|| CorsSpec {
        allowed_origins: origins,
        allowed_methods: allowed("accessControlAllowMethods", &["GET", "HEAD", "POST"]),
        allowed_headers: allowed("accessControlAllowHeaders", &["Accept"]),
        exposed_headers: list("accessControlExposeHeaders").unwrap_or_default(),
        credentials: Some(options.is_true("accessControlAllowCredentials")),
        max_age: None,
    });
    let (request_headers, response_headers) = (request.into_spec(), response.into_spec());
    PolicySpec { cors, request_headers, response_headers, ..Default::default() }
}

fn basic_auth_policy(options: &Tree) -> PolicySpec {
    let mut auth = basic_auth_for_realm(options.text_at("realm").unwrap_or("traefik"));
    let file = options.text_at("usersFile");
    let users = options.items_at("users");
    for (name, hash) in users.iter().filter_map(|user| user.split_once(':')).filter(|_| file.is_none()) {
        // Compose files escape `$` as `$$`.
        auth.users.insert(name.into(), hash.replace("$$", "$"));
    }
    auth.users_file = file.map(|file| Credential::Text(file.into()));
    auth.forward_user = options.text_at("headerField").map(str::to_owned);
    auth.forward_credential = Some(!options.is_true("removeHeader"));
    PolicySpec { basic_auth: Some(auth), ..Default::default() }
}

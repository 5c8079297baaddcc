//! Translates `fastcgi_pass` and its parameters.

use gogate_config::spec::{FastCgiSpec, FilesSpec, Map, PolicySpec, ServiceSpec};

use super::{
    NginxTranslator,
    conditions::regex_to_path,
    content::{timeouts_for_read_timeout, upstream_service},
    fallbacks::{REQUEST_FILES, parse_script_target},
    files::find_root,
    rewrite_targets::{has_captures, parse_rewrite_target},
    scope::Scope,
};
use crate::{
    cases::{Action, PendingStep, RouteOutcome, ScriptRules},
    files::{SCRIPTS_ONLY_HINT, is_php_file},
    output::Note,
    paths::Path,
    php::{NESTED_SCRIPT_PATHS, PATH_INFO_PATHS},
    policies::{HeaderChanges, Policy},
    services::{ADDRESS_HINT, service_with_endpoints},
    syntax::Directive,
    values::{list_contains, parse_endpoint},
};

/// The parameters that gogate sends itself, each with the values in nginx that mean the same.
const BUILT_IN_PARAMS: [(&str, &str); 25] = [
    ("CONTENT_LENGTH", "$content_length"),
    ("CONTENT_TYPE", "$content_type"),
    ("DOCUMENT_ROOT", "$document_root $realpath_root"),
    ("DOCUMENT_URI", "$document_uri $uri"),
    ("GATEWAY_INTERFACE", "CGI/1.1"),
    ("HTTPS", "$https"),
    ("REMOTE_USER", "$remote_user"),
    ("HTTP_AUTHORIZATION", "$http_authorization"),
    ("HTTP_HOST", "$host $http_host $host$is_request_port$request_port"),
    ("HTTP_X_FORWARDED_FOR", "$proxy_add_x_forwarded_for"),
    ("PATH_INFO", "$fastcgi_path_info $path_info $fastcgi_script_name"),
    (
        "PATH_TRANSLATED",
        "$document_root$fastcgi_path_info $document_root$path_info $document_root$fastcgi_script_name",
    ),
    ("QUERY_STRING", "$query_string $args"),
    ("REDIRECT_STATUS", "200"),
    ("REMOTE_ADDR", "$remote_addr"),
    ("REMOTE_PORT", "$remote_port"),
    ("REQUEST_METHOD", "$request_method"),
    ("REQUEST_SCHEME", "$scheme"),
    ("REQUEST_URI", "$request_uri"),
    ("SCRIPT_NAME", "$fastcgi_script_name"),
    ("SERVER_ADDR", "$server_addr"),
    ("SERVER_NAME", "$server_name $host"),
    ("SERVER_PORT", "$server_port"),
    ("SERVER_PROTOCOL", "$server_protocol"),
    ("SERVER_SOFTWARE", "nginx/$nginx_version"),
];

const VARIABLE_HINT: &str = "`fastcgi.params` has no variables";
const SCRIPT_HINT: &str =
    "SCRIPT_FILENAME must be a fixed path, or an absolute root followed by $fastcgi_script_name";

/// The script that a location passes to its FastCGI server.
enum ScriptSource {
    /// The server is an application that needs no script.
    None,
    Fixed(String),
    /// The script that the request names below this directory of the server.
    Below(String),
}

impl<'a> NginxTranslator<'a> {
    pub(super) fn translate_fastcgi_pass(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        pass: &Directive,
    ) -> Result<RouteOutcome, Note> {
        let mut scope = scope.clone();
        let root = match find_root(location, &scope) {
            Some((_, Some(_))) => {
                return Err(pass.note("`files.php` looks for scripts at the request's own path"));
            }
            found => found.map(|(root, _)| root),
        };
        if let Some(root) = &root {
            scope.set_variable("document_root", root);
            scope.set_variable("realpath_root", root);
        }
        let policies = match self.access_policies(&scope) {
            Ok(policies) => policies,
            Err(outcome) => return Ok(*outcome),
        };
        let source = find_script_source(location, &scope).ok_or_else(|| pass.note(SCRIPT_HINT))?;
        let mut headers = HeaderChanges::default();
        let mut fastcgi =
            FastCgiSpec { params: self.translate_params(&scope, &mut headers)?, ..FastCgiSpec::default() };
        let own_steps = || scope.blocks[scope.outer..].iter().copied().flatten();
        let try_files = own_steps().find(|one| one.name == "try_files");
        let mut rules = ScriptRules {
            is_internal: own_steps().any(|one| one.name == "internal"),
            refused_paths: refused_paths(&scope, try_files),
            front_controller: own_steps().find_map(parse_front_controller_rewrite),
            note: pass.note(SCRIPTS_ONLY_HINT),
        };
        let action = if let ScriptSource::Below(directory) = source {
            let root = root.unwrap_or_else(|| directory.clone());
            fastcgi.remote_root = (directory != root.trim_end_matches('/')).then_some(directory);
            if let Some(try_files) =
                try_files.filter(|own| own.arguments.iter().any(|file| file.starts_with('@')))
            {
                self.output.add_note(try_files.note("a missing script gets 404"));
            }
            let fallback = try_files.map(script_fallback).transpose()?.flatten();
            let php = Some(self.declare_fastcgi_service(&scope, pass, fastcgi)?);
            let files = FilesSpec {
                root: Some(root),
                php,
                index: Some(Vec::new()),
                fallback,
                ..FilesSpec::default()
            };
            Action::Files(Box::new(files))
        } else {
            if let Some(step) = try_files.or_else(|| own_steps().find(|one| is_script_rule(one))) {
                return Err(step.note("a service with one script checks no files"));
            }
            if let ScriptSource::Fixed(script) = source {
                let is_in_root =
                    |root: &String| script.rsplit_once('/').unzip().0 == Some(root.trim_end_matches('/'));
                if let Some(root) = root.filter(|root| !is_in_root(root)) {
                    fastcgi.params.entry("DOCUMENT_ROOT".into()).or_insert(root);
                }
                let params = scope.directives_named("fastcgi_param");
                let name = params.iter().rfind(|param| param.argument(0) == "SCRIPT_FILENAME");
                fastcgi.resolve_links =
                    name.filter(|name| name.argument(1).contains("realpath_root")).map(|_| true);
                fastcgi.script = Some(script);
            }
            rules.refused_paths = None;
            Action::Service(self.declare_fastcgi_service(&scope, pass, fastcgi)?)
        };
        own_steps().filter(|one| is_script_rule(one)).for_each(Directive::mark_with_block);
        let policies = policies
            .into_iter()
            .chain(scope.directives_named("fastcgi_param").into_iter().rev().find_map(query_policy))
            .chain(headers.request_policy())
            .chain(self.response_policies(&scope, "fastcgi_hide_header"))
            .collect();
        Ok(RouteOutcome {
            policies,
            pending: Some(PendingStep::RunScript(rules).into()),
            ..RouteOutcome::new(action)
        })
    }

    fn declare_fastcgi_service(
        &mut self,
        scope: &Scope<'a>,
        pass: &Directive,
        fastcgi: FastCgiSpec,
    ) -> Result<String, Note> {
        let target = scope.expand_variables(pass.argument(0)).ok_or_else(|| pass.note(ADDRESS_HINT))?;
        let (service, endpoint) = match self.find_named_block("upstream", &target) {
            Some(upstream) => (upstream_service(upstream), None),
            None => parse_endpoint(&target, 9000).map(|endpoint| (ServiceSpec::default(), endpoint)).unzip(),
        };
        let service = ServiceSpec {
            fastcgi: Some(fastcgi),
            timeouts: Some(timeouts_for_read_timeout(scope.directive_value("fastcgi_read_timeout"))),
            ..service.ok_or_else(|| pass.note(ADDRESS_HINT))?
        };
        service_with_endpoints(&mut self.output, &target, "fastcgi", endpoint, service)
            .ok_or_else(|| pass.note("an address, a parameter or the timeout is not valid in gogate"))
    }

    /// Returns the parameters that gogate does not send by itself, and adds the request headers to remove to `headers`.
    fn translate_params(
        &mut self,
        scope: &Scope<'a>,
        headers: &mut HeaderChanges,
    ) -> Result<Map<String>, Note> {
        // Applications such as WordPress enable their pretty URLs only for servers that they know.
        let mut params = Map::from([("SERVER_SOFTWARE".to_owned(), "nginx".to_owned())]);
        let has_login = scope.directive_value("auth_basic").is_some_and(|realm| realm != "off");
        for param in scope.directives_named("fastcgi_param") {
            let (name, value) = (param.argument(0), param.argument(1));
            let is_built_in =
                BUILT_IN_PARAMS.iter().any(|(known, values)| *known == name && list_contains(values, value));
            if is_built_in
                || query_policy(param).is_some()
                || matches!(name, "SCRIPT_FILENAME" | "HTTP_PROXY")
                || name == "REMOTE_USER" && !has_login
            {
                continue;
            }
            let value = scope.expand_variables(value);
            match value.as_deref() {
                Some("") if param.has_argument("if_not_empty") => continue,
                Some("")
                    if name != "SCRIPT_NAME" && BUILT_IN_PARAMS.iter().any(|(known, _)| *known == name) =>
                {
                    self.output.add_note(param.note("`fastcgi.params` has no empty values"));
                }
                Some("") => {}
                Some(value) => {
                    params.insert(name.to_owned(), value.to_owned());
                    continue;
                }
                // These parameters can restrict what a script may do.
                None if name.starts_with("PHP_") => return Err(param.note(VARIABLE_HINT)),
                None => self.output.add_note(param.note(VARIABLE_HINT)),
            }
            // A client must not be able to supply the omitted parameter as a header.
            if let Some(header) = name.strip_prefix("HTTP_") {
                headers.discard_request_header(&header.replace('_', "-").to_ascii_lowercase());
            }
        }
        Ok(params)
    }
}

/// Translates a parameter such as `QUERY_STRING page=$uri&$args`. Returns `None` for any other parameter.
fn query_policy(param: &Directive) -> Option<Policy> {
    let query = Some(param.argument(1)).filter(|value| {
        param.argument(0) == "QUERY_STRING" && value.contains("$uri") && !has_captures(value)
    })?;
    let replace_path = Some(parse_rewrite_target("^", &format!("$uri?{query}"), false)?);
    Some(Policy::new("query", PolicySpec { replace_path, ..Default::default() }))
}

/// Returns whether `step` is an `if` or a `rewrite` that is translated together with `fastcgi_pass`.
pub(super) fn is_script_rule(step: &Directive) -> bool {
    checked_file(step).is_some() || parse_front_controller_rewrite(step).is_some()
}

/// Returns the file in `if (!-f FILE) { return 404; }`, if that is the script.
fn checked_file(step: &Directive) -> Option<&'static str> {
    let returns_404 = matches!(step.children(), [only] if only.name == "return" && only.arguments == ["404"]);
    let is_tested = |file: &&str| step.arguments.concat() == format!("(!-f{file})");
    let files = ["$request_filename", "$document_root$fastcgi_script_name"];
    (step.name == "if" && returns_404).then(|| files.into_iter().find(is_tested))?
}

/// Parses `rewrite ^/(?!a|b) /index.php$request_uri`, with which Nextcloud runs only some scripts directly. Returns
/// their paths, and the policy that sends the other paths to the front controller.
fn parse_front_controller_rewrite(step: &Directive) -> Option<(Path, Policy)> {
    let [regex, target] = step.arguments.as_slice() else { return None };
    let names = regex.strip_prefix("^/(?!").filter(|_| step.name == "rewrite")?;
    let script = target
        .strip_suffix("$request_uri")
        .filter(|script| script.starts_with('/') && is_php_file(script))?;
    let direct = regex_to_path(&format!("^/(?:{names}"), false).filter(|_| names.ends_with(')'))?;
    let prefix = PolicySpec { add_prefix: Some(script.into()), ..Default::default() };
    Some((direct, Policy::new("path", prefix)))
}

/// Interprets `SCRIPT_FILENAME`. Returns `None` if gogate cannot select the same script.
fn find_script_source(location: &Directive, scope: &Scope<'_>) -> Option<ScriptSource> {
    let params = scope.directives_named("fastcgi_param");
    let Some(param) = params.iter().rfind(|param| param.argument(0) == "SCRIPT_FILENAME") else {
        // PHP needs a script, so the parameter is probably in a file that was not read.
        let is_for_php = location.arguments.iter().any(|path| path.contains("php"));
        return (!is_for_php).then_some(ScriptSource::None);
    };
    let value = param.argument(1).replace("$request_filename", "$document_root$uri");
    let directory = ["$fastcgi_script_name", "$uri"].iter().find_map(|name| value.strip_suffix(name));
    let path = scope.expand_variables(directory.unwrap_or(&value)).filter(|path| path.starts_with('/'))?;
    Some(match directory {
        Some(_) => ScriptSource::Below(path.trim_end_matches('/').into()),
        None => ScriptSource::Fixed(path.replace("//", "/")),
    })
}

/// Returns the paths in which gogate would find a script that nginx does not run, because nginx splits them elsewhere.
fn refused_paths(scope: &Scope<'_>, try_files: Option<&Directive>) -> Option<&'static str> {
    let split = scope.directive_value("fastcgi_split_path_info");
    let mut steps = scope.blocks[scope.outer..].iter().copied().flatten();
    let checked = try_files.map(|files| files.argument(0)).or_else(|| steps.find_map(checked_file));
    match (checked, split) {
        (Some("$uri" | "$request_filename"), _) | (Some(_), None) => Some(PATH_INFO_PATHS),
        (_, Some(split)) if split.starts_with(r"^(.+?\.php)") => None,
        _ => Some(NESTED_SCRIPT_PATHS),
    }
}

/// Returns the script that the `try_files` of a location with `fastcgi_pass` runs instead of a missing script.
fn script_fallback(try_files: &Directive) -> Result<Option<String>, Note> {
    let is_own = |file: &&String| *file == "$fastcgi_script_name" || REQUEST_FILES.contains(&file.as_str());
    let others: Vec<&str> = try_files.arguments.iter().skip_while(is_own).map(String::as_str).collect();
    let fallback = match others[..] {
        _ if others.len() == try_files.arguments.len() => None,
        [last] if last == "=404" || last.starts_with('@') => return Ok(None),
        [script] | [script, "=404"] => parse_script_target(script).filter(|target| target.query.is_none()),
        _ => None,
    };
    let fallback =
        fallback.ok_or_else(|| try_files.note("`files.php` tries the script, and then one `fallback`"))?;
    Ok(Some(fallback.script))
}

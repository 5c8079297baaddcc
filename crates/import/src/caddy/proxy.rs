//! Translates Caddy's `reverse_proxy` and `forward_auth` directives into services and policies.

use super::{
    CaddyTranslator,
    dropped::DROPPED_PROXY_OPTIONS,
    matchers::header_name_in_placeholder,
    php::{TRANSPORT_OPTIONS, is_fastcgi_transport, run_requested_script, translate_transport},
    rewrites::parse_rewrite,
    steps::change_header,
};
use crate::{
    cases::{Action, RouteOutcome},
    changes::prepend_rewrite_to_outcome,
    policies::{BUFFER_ADVICE, HeaderChanges},
    services::{
        ADDRESS_HINT, forward_auth_policy, service_with_endpoints, service_with_max_timeout,
        sticky_cookie_spec,
    },
    syntax::Directive,
    values::{convert_duration, list_contains, parse_upstream_address, split_url},
};
use gogate_config::spec::{Credential, ForwardAuthSpec, PolicySpec, ServiceSpec, ServiceTlsSpec};

/// `reverse_proxy` options that are not translated, but do not restrict access.
const NOTE_ONLY_OPTIONS: &str = "fail_duration health_ lb_ max_conns_per_host max_fails read_timeout response_header_timeout \
    trusted_proxies unhealthy_ versions write_timeout";
const HOLD_ADVICE: &str =
    "`lb_try_duration` became `timeouts.hold`: a request waits that long for an endpoint that accepts it.";
/// Placeholders for values that gogate already sends to services in `Host` and the forwarding headers.
const FORWARDED_PLACEHOLDERS: &str = "{host} {http.request.host} {hostport} {http.request.hostport} {remote_host} {remote} {remote_ip} \
    {client_ip} {http.request.remote.host} {scheme} {http.request.scheme}";

/// Returns the scheme and the endpoint of an upstream such as `:9000`, `https://a.example` or `unix//run/a.sock`.
fn parse_upstream(text: &str) -> Option<(&str, String)> {
    match text.split_once('/') {
        Some((network @ ("unix" | "unix+h2c"), path)) => {
            let scheme = if network == "unix" { "http" } else { "h2c" };
            (path.starts_with('/') && !path.contains('{')).then(|| (scheme, format!("unix:{path}")))
        }
        _ => {
            let (scheme, host, path) = split_url(text);
            let host = if host.starts_with(':') { format!("localhost{host}") } else { host.to_owned() };
            let address = parse_upstream_address(&host, if scheme == "https" { 443 } else { 80 })?;
            matches!(path, "" | "/").then_some((scheme, address))
        }
    }
}

impl CaddyTranslator<'_> {
    pub(super) fn translate_reverse_proxy(
        &mut self,
        directive: &Directive,
        arguments: &[String],
    ) -> RouteOutcome {
        let upstreams = arguments.iter().chain(directive.children_named("to").flat_map(|to| &to.arguments));
        let upstreams: Vec<&str> = upstreams.map(String::as_str).collect();
        let mut service = service_with_max_timeout();
        let is_php = directive.name == "php_fastcgi";
        let fastcgi = directive.children().iter().find(|option| is_fastcgi_transport(option));
        match is_php.then_some(directive).or(fastcgi).map(translate_transport).transpose() {
            Ok(spec) => service.fastcgi = spec,
            Err(note) => return RouteOutcome::fail_closed(note),
        }
        let (mut request, mut response, mut change) =
            (HeaderChanges::default(), HeaderChanges::default(), None);
        let transport = directive.children_named("transport").flat_map(Directive::children);
        for option in directive.children().iter().chain(transport) {
            let text = option.argument(0);
            match option.name.as_str() {
                "header_up" if option.argument(1).ends_with("upstream_hostport}") && upstreams.len() == 1 => {
                    let is_socket = upstreams[0].starts_with("unix/") || upstreams[0].starts_with("unix+");
                    request.set(text, if is_socket { "localhost" } else { split_url(upstreams[0]).1 });
                }
                "header_up" => self.translate_header_up(option, &mut request),
                "header_down" if change_header(&mut response, &option.arguments) => {}
                "header_down" | "handle_response" => self.output.add_note(option.note("")),
                "lb_policy" if text.ends_with("ip_hash") => service.balance = Some("consistent_hash".into()),
                "lb_policy" if text == "cookie" => service.sticky = Some(sticky_cookie_spec("lb")),
                "lb_policy" if matches!(text, "random" | "round_robin") => {}
                "lb_try_duration" if matches!(text, "0" | "0s") => {}
                "lb_try_duration" if convert_duration(text).is_some() => {
                    service.timeouts.get_or_insert_default().hold = convert_duration(text);
                    self.output.advice.insert(HOLD_ADVICE);
                }
                "health_uri" | "health_path" => {
                    self.output.add_note(option.note("write the service's `health_check`"));
                }
                "tls_insecure_skip_verify" => service.tls.get_or_insert_default().verify = Some(false),
                "tls_server_name" => service.tls.get_or_insert_default().server_name = Some(text.into()),
                "tls_trusted_ca_certs" => {
                    service.tls.get_or_insert_default().ca_file = Some(Credential::Text(text.into()));
                }
                "tls" if service.tls.is_none() => service.tls = Some(ServiceTlsSpec::default()),
                "transport" if matches!(text, "http" | "fastcgi") => {}
                "index" | "try_files" if is_php => {}
                name if service.fastcgi.is_some() && list_contains(TRANSPORT_OPTIONS, name) => {}
                "rewrite" if parse_rewrite(text).is_some() => change = parse_rewrite(text),
                "to" | "tls" => {}
                "buffer_requests" | "request_buffers" | "response_buffers" => {
                    self.output.advice.insert(BUFFER_ADVICE);
                }
                name if list_contains(DROPPED_PROXY_OPTIONS, name) => {}
                name if list_contains(NOTE_ONLY_OPTIONS, name) => continue,
                _ => return option.fail_closed(""),
            }
            option.mark();
        }
        let Some(name) = self.declare_service(&upstreams, service) else {
            return directive.fail_closed(ADDRESS_HINT);
        };
        let policies = [request.request_policy(), response.response_policy()];
        let policies = policies.into_iter().flatten().collect();
        let outcome = RouteOutcome { policies, ..RouteOutcome::new(Action::Service(name)) };
        let outcome = change.iter().try_fold(outcome, prepend_rewrite_to_outcome);
        let outcome = outcome.unwrap_or_else(|| directive.fail_closed("a route changes a path once"));
        if fastcgi.is_some() { run_requested_script(directive, outcome) } else { outcome }
    }

    /// Declares the service for `upstreams`. Returns `None` if their schemes differ, or the service is invalid.
    fn declare_service(&mut self, upstreams: &[&str], service: ServiceSpec) -> Option<String> {
        let (schemes, addresses): (Vec<&str>, Vec<String>) =
            upstreams.iter().map(|upstream| parse_upstream(upstream)).collect::<Option<_>>()?;
        let scheme = *schemes.first().filter(|first| schemes.iter().all(|scheme| scheme == *first))?;
        let scheme = match (scheme, &service.fastcgi) {
            ("http", Some(_)) => "fastcgi",
            ("http" | "https" | "h2c", None) => scheme,
            _ => return None,
        };
        let hint = if addresses[0].starts_with("unix:") { upstreams[0] } else { split_url(upstreams[0]).1 };
        service_with_endpoints(&mut self.output, hint, scheme, addresses, service)
    }

    fn translate_header_up(&mut self, option: &Directive, edit: &mut HeaderChanges) {
        let (name, value) = (option.argument(0).to_ascii_lowercase(), option.argument(1));
        let is_set_by_gateway = name == "host" || name == "x-real-ip" || name.starts_with("x-forwarded-");
        let is_passed = header_name_in_placeholder(value)
            .is_some_and(|passed| passed.eq_ignore_ascii_case(&name) || is_set_by_gateway);
        let is_redundant = is_passed || is_set_by_gateway && list_contains(FORWARDED_PLACEHOLDERS, value);
        if is_redundant || name.is_empty() || change_header(edit, &option.arguments) {
            return;
        }
        self.output
            .add_note(option.note(edit.discard_request_header(name.trim_start_matches(['+', '>', '?']))));
    }

    /// Translates `forward_auth`. Returns `None` if an option or the upstream address is unsupported.
    pub(super) fn translate_forward_auth(
        &mut self,
        directive: &Directive,
        upstream: &str,
    ) -> Option<PolicySpec> {
        let lines = directive.children_named("copy_headers");
        let inner = lines.clone().flat_map(Directive::children).map(|inner| &inner.name);
        let copied: Vec<String> = lines.flat_map(|line| &line.arguments).chain(inner).cloned().collect();
        let is_known = |option: &Directive| list_contains("uri copy_headers trusted_proxies", &option.name);
        let path = directive.children_named("uri").next().map_or("/", |uri| uri.argument(0));
        let auth = ForwardAuthSpec { response_headers: copied, ..Default::default() };
        let auth = directive.children().iter().all(is_known).then_some(auth)?;
        let policy = forward_auth_policy(&mut self.output, &format!("{upstream}{path}"), auth)?;
        directive.children_named("uri").take(1).for_each(Directive::mark);
        directive.children_named("copy_headers").for_each(Directive::mark_with_block);
        Some(policy)
    }
}

//! `reverse_proxy` and `forward_auth` → services.

use super::{
    Caddy,
    matchers::header,
    steps::{change_header, rewritten},
};
use crate::{
    cases::{Action, Outcome},
    changes::changed,
    policies::Edit,
    services::{forward_auth, service_for_urls, sticky, untimed_service},
    syntax::Directive,
    values::{is_in, url},
};
use gogate_config::spec::{ForwardAuthSpec, PolicySpec, ServiceTlsSpec};

/// Options that tune, or have been read.
const TUNING: &str = "to buffer_requests compression dial_timeout expect_continue_timeout fail_duration flush_interval \
    health_ keepalive keepalive_ lb_ max_conns_per_host max_fails read_buffer read_timeout \
    request_buffers response_buffers response_header_timeout stream_ tls trusted_proxies unhealthy_ versions write_timeout";
/// What gogate tells services itself.
const GIVEN: &str = "{host} {http.request.host} {hostport} {http.request.hostport} {remote_host} {remote} {remote_ip} \
    {client_ip} {http.request.remote.host} {scheme} {http.request.scheme}";

impl Caddy<'_> {
    pub(super) fn reverse_proxy(&mut self, directive: &Directive, arguments: &[String]) -> Outcome {
        let upstreams = arguments.iter().chain(directive.all("to").flat_map(|to| &to.arguments));
        let upstreams: Vec<&str> = upstreams.map(String::as_str).collect();
        let mut service = untimed_service();
        let (mut request, mut response, mut change) = (Edit::default(), Edit::default(), None);
        let transport = directive.all("transport").flat_map(Directive::children);
        for option in directive.children().iter().chain(transport) {
            let text = option.argument(0);
            match option.name.as_str() {
                "header_up" if option.argument(1).ends_with("upstream_hostport}") && upstreams.len() == 1 => {
                    request.set(text, url(upstreams[0]).1);
                }
                "header_up" => self.header_up(option, &mut request),
                "header_down" if change_header(&mut response, &option.arguments) => {}
                "header_down" | "handle_response" => self.output.add_note(option.note("")),
                "lb_policy" if text.ends_with("ip_hash") => service.balance = Some("consistent_hash".into()),
                "lb_policy" if text == "cookie" => service.sticky = Some(sticky("lb")),
                "tls_insecure_skip_verify" => service.tls.get_or_insert_default().verify = Some(false),
                "tls_server_name" => service.tls.get_or_insert_default().server_name = Some(text.into()),
                "tls_trusted_ca_certs" => service.tls.get_or_insert_default().ca_file = Some(text.into()),
                "tls" if service.tls.is_none() => service.tls = Some(ServiceTlsSpec::default()),
                "transport" if text == "http" => {}
                "rewrite" if rewritten(text).is_some() => change = rewritten(text),
                name if is_in(TUNING, name) => {}
                _ => return option.closed(""),
            }
        }
        let hint = upstreams.first().map_or("", |upstream| url(upstream).1);
        let Some(name) = service_for_urls(&mut self.output, hint, &upstreams, service) else {
            return directive.closed("gogate connects to HOST:PORT by TCP");
        };
        let policies = [request.request_policy(), response.response_policy()];
        let policies = policies.into_iter().flatten().collect();
        let outcome = Outcome { policies, ..Outcome::new(Action::Service(name)) };
        let outcome = change.iter().try_fold(outcome, changed);
        outcome.unwrap_or_else(|| directive.closed("a route changes a path once"))
    }

    fn header_up(&mut self, option: &Directive, edit: &mut Edit) {
        let (name, value) = (option.argument(0).to_ascii_lowercase(), option.argument(1));
        let is_given = name == "host" || name == "x-real-ip" || name.starts_with("x-forwarded-");
        let is_passed = header(value).is_some_and(|passed| passed.eq_ignore_ascii_case(&name) || is_given);
        let is_there = is_passed || is_given && is_in(GIVEN, value);
        if is_there || name.is_empty() || change_header(edit, &option.arguments) {
            return;
        }
        self.output.add_note(option.note("services do not get it, from clients neither"));
        edit.remove.extend((!is_given).then(|| name.trim_start_matches(['+', '>', '?']).to_owned()));
    }

    /// None: gogate cannot ask it the same.
    pub(super) fn forward_auth(&mut self, directive: &Directive, upstream: &str) -> Option<PolicySpec> {
        let lines = directive.all("copy_headers");
        let inner = lines.clone().flat_map(Directive::children).map(|inner| &inner.name);
        let copied: Vec<String> = lines.flat_map(|line| &line.arguments).chain(inner).cloned().collect();
        let is_known = |option: &Directive| is_in("uri copy_headers trusted_proxies", &option.name);
        let path = directive.all("uri").next().map_or("/", |uri| uri.argument(0));
        let auth = ForwardAuthSpec { response_headers: copied, ..Default::default() };
        let auth = directive.children().iter().all(is_known).then_some(auth)?;
        forward_auth(&mut self.output, &format!("{upstream}{path}"), auth)
    }
}

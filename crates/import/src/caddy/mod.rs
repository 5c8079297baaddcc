//! Translates a Caddyfile.
//!
//! `matchers` decides which requests a directive applies to, `steps` evaluates the directives, `proxy`
//! creates services, and `tls` configures certificates. An unknown directive makes the requests that it
//! matches fail closed.

mod dropped;
mod files;
mod matchers;
mod pass_thru;
mod php;
mod proxy;
mod rewrites;
mod steps;
mod tls;

use std::net::{IpAddr, SocketAddr};

use super::{
    Reader, Source,
    cases::{CandidateRoutes, Condition, RouteOutcome, fail_closed, for_all_requests},
    output::{Note, Translation},
    php::complete_routes,
    routes::{self, MatchPriority, listener_at},
    syntax::{Directive, parse},
    untranslated::note_unmarked_directives,
    values::list_contains,
    variables::UNSET_VARIABLE_HINT,
};

struct CaddyTranslator<'a> {
    output: Translation,
    /// Blocks of global options.
    options: Vec<&'a Directive>,
    /// Whether any site uses FastCGI. All sites then hide PHP source, because they may share a root.
    uses_fastcgi: bool,
    steps: usize,
}

struct SiteAddress<'a> {
    /// The host name, or an empty string for every host.
    host: &'a str,
    path: &'a str,
    port: u16,
    tls: bool,
}

pub(super) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let mut all = parse(sources, true, files)?;
    wrap_site_without_braces(&mut all);
    let mut output = Translation::default();
    pass_thru::move_file_servers_behind_php(&mut output, &mut all);
    all.iter().for_each(dropped::mark_dropped_directives);
    let (options, sites): (Vec<&Directive>, Vec<_>) = all.iter().partition(|site| site.name.is_empty());
    options.iter().copied().for_each(Directive::mark);
    let uses_fastcgi = php::uses_fastcgi(&all);
    let mut caddy = CaddyTranslator { output, options, uses_fastcgi, steps: 0 };
    caddy.translate_trusted_proxies();
    caddy.add_sites(&sites);
    note_unmarked_directives(&mut caddy.output, &all);
    Ok(caddy.output)
}

/// If the first site has no braces, moves the rest of the file into its block.
fn wrap_site_without_braces(all: &mut Vec<Directive>) {
    let Some(mut first) = all.iter().position(|site| !site.name.is_empty() && !is_lone_variable(site)) else {
        return;
    };
    // An unset variable that is followed by a directive is the address of the site.
    if first > 0 && is_lone_variable(&all[first - 1]) && steps::is_directive_name(&all[first].name) {
        first -= 1;
    }
    if all[first].block.is_none() {
        all[first].block = Some(all.split_off(first + 1));
    }
}

/// Returns whether a line consists only of unset variables.
fn is_lone_variable(line: &Directive) -> bool {
    let is_variable = |word: &String| word.starts_with("{$") && word.find('}') == Some(word.len() - 1);
    line.block.is_none() && is_variable(&line.name) && line.arguments.iter().all(is_variable)
}

impl<'a> CaddyTranslator<'a> {
    /// Returns the global options called `name`, and marks each as it is returned.
    fn global_options_named(&self, name: &'static str) -> impl Iterator<Item = &'a Directive> + use<'a> {
        self.options.clone().into_iter().flat_map(move |options| options.consume_children(name))
    }

    fn translate_trusted_proxies(&mut self) {
        for proxies in self
            .global_options_named("servers")
            .flat_map(|servers| servers.consume_children("trusted_proxies"))
        {
            let ranges = proxies.arguments.split_first().filter(|(kind, _)| *kind == "static");
            let networks = ranges.and_then(|(_, ranges)| matchers::parse_ip_ranges(ranges));
            self.output.set_trusted_proxies(networks, proxies.note("list its networks in `trusted_proxies`"));
        }
    }

    fn add_sites(&mut self, sites: &[&'a Directive]) {
        let port = |name, default| {
            self.global_options_named(name)
                .find_map(|option| option.argument(0).parse().ok())
                .unwrap_or(default)
        };
        let (http, https): (u16, u16) = (port("http_port", 80), port("https_port", 443));
        let mut automatic = self.global_options_named("auto_https");
        let is_off = automatic.any(|option| list_contains("off disable_redirects", option.argument(0)));
        let has_http3 = self
            .global_options_named("servers")
            .flat_map(|servers| servers.consume_children("protocols"))
            .all(|protocols| protocols.has_argument("h3"));
        let mut listeners = Vec::new();
        for site in sites {
            if is_lone_variable(site) {
                self.output.add_note(site.note("it has no value in .env, and is taken as empty"));
                continue;
            }
            let words = std::iter::once(&site.name).chain(&site.arguments).flat_map(|word| word.split(','));
            for text in words.filter(|text| !text.is_empty()) {
                let named = text.replace("{$", "").replace('}', "");
                if named != text {
                    self.output.add_note(Note::new(&site.position, text, UNSET_VARIABLE_HINT));
                }
                let address = SiteAddress::new(&named, http, https, site);
                let Some((address, ip)) = address.zip(self.bind_ip(site)) else {
                    self.output.add_note(site.note("gogate listens at IP:PORT"));
                    continue;
                };
                site.mark();
                let cases = self.translate_site(site);
                let files = site.consume_children("tls").find(|tls| tls.arguments.len() == 2);
                let files = files.map(|tls| (tls.argument(0), tls.argument(1)));
                let listener = listener_at(&mut listeners, SocketAddr::new(ip, address.port));
                listener.is_tls |= address.tls;
                listener.has_http3 = has_http3;
                let is_automatic = address.tls && files.is_none();
                if is_automatic && let Some(acme) = self.acme_settings_for_host(site, address.host) {
                    listener.order_certificate(&mut self.output, &[address.host.to_owned()], acme);
                } else if address.tls {
                    listener.add_certificate(&mut self.output, address.host, files);
                }
                let condition = address.request_condition(site);
                listener.sites.push((address.matching_priority(), condition.clone(), cases));
                // Caddy redirects HTTP requests to HTTPS, unless a site is defined for the HTTP port.
                if !is_off && address.port == https && !address.host.is_empty() {
                    let redirect = for_all_requests(RouteOutcome::redirect("https://{host}{uri}", 308));
                    let plain = listener_at(&mut listeners, SocketAddr::new(ip, http));
                    plain.sites.push(((address.matching_priority().0, 0), condition, redirect));
                }
            }
        }
        routes::add_listeners(&mut self.output, listeners, true);
    }

    fn translate_site(&mut self, site: &'a Directive) -> CandidateRoutes {
        // Look for a global `order` option that reorders built-in directives, which is unsupported.
        // Reordering plugin directives is harmless, because their routes respond with 503 anyway.
        let order = self
            .global_options_named("order")
            .find(|option| list_contains(steps::DIRECTIVE_ORDER, option.argument(0)));
        let own = site.children_named("tls").find_map(|tls| tls.children_named("client_auth").next());
        match own.or(order) {
            Some(option) => fail_closed(option.note("")),
            // Caddy responds with an empty 200 if no directive handles the request.
            None => {
                let cases = self.evaluate_block(
                    &[site.children()],
                    true,
                    for_all_requests(RouteOutcome::status(200)),
                );
                if self.uses_fastcgi { complete_routes(&mut self.output, &cases) } else { cases }
            }
        }
    }

    /// Returns the IP address that a site binds to, or `None` if `bind` is not a single IP address.
    fn bind_ip(&self, site: &'a Directive) -> Option<IpAddr> {
        let bind = site.consume_children("bind").chain(self.global_options_named("default_bind")).next();
        let ip = bind.map_or("0.0.0.0", |bind| bind.argument(0)).trim_matches(['[', ']']);
        ip.parse().ok().filter(|_| bind.is_none_or(|bind| bind.arguments.len() == 1))
    }
}

impl<'a> SiteAddress<'a> {
    /// Parses a site address such as `example.com`, `http://example.com:8080`, `:80` or `example.com/path/*`.
    /// A host without a scheme or port uses HTTPS.
    fn new(text: &'a str, http: u16, https: u16, site: &Directive) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let (rest, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
            None => (rest, None),
        };
        let name = host.trim_start_matches("*.");
        let is_name = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._[]:".contains(&b));
        let tls = match (scheme, port) {
            ("http" | "https", _) => scheme == "https",
            ("", Some(port)) if port == http || port == https => port == https,
            ("", _) => !host.is_empty(),
            _ => return None,
        };
        let port = port.unwrap_or(if tls { https } else { http });
        is_name.then(|| Self { host, path, port, tls: tls || site.children_named("tls").next().is_some() })
    }

    fn request_condition(&self, site: &Directive) -> Condition {
        let host = (!self.host.is_empty()).then(|| Condition::host_with_single_label_wildcard(self.host));
        let path =
            (!self.path.is_empty()).then(|| matchers::translate_path_pattern(self.path, &site.note("")));
        Condition::All(host.into_iter().chain(path).collect())
    }

    /// Ranks the address so that the most specific host and path are matched first.
    fn matching_priority(&self) -> MatchPriority {
        let is_name = !self.host.is_empty() && !self.host.starts_with('*');
        (if is_name { usize::MAX } else { self.host.len() }, 1 + self.path.len())
    }
}

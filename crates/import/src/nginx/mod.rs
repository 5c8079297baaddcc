//! Translates an nginx configuration.
//!
//! The `locations` module follows a request through a server as nginx does, and the modules `content`
//! and `fastcgi` translate `proxy_pass` and `fastcgi_pass`. Locations that are affected by an unknown directive respond with 503.
//! The `stream` module translates TCP and UDP servers.

mod auth_request;
mod cache;
mod conditions;
mod content;
mod directives;
mod fallbacks;
mod fastcgi;
mod file_headers;
mod file_tests;
mod files;
mod headers;
mod idioms;
mod internal_redirects;
mod locations;
mod look_around;
mod maps;
mod regex_groups;
mod request_uri;
mod rewrite_targets;
mod rewrites;
mod scope;
pub mod snippet;
mod stream;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use self::scope::Scope;
use super::{
    Reader, Source,
    cases::{Condition, fail_closed},
    output::Translation,
    php,
    routes::{self, Listener, listener_at},
    syntax::{Directive, parse},
    untranslated::note_unmarked_directives,
    values::{self, convert_size, hosts_from_regex, list_contains, normalize_networks},
};
use gogate_config::spec::{LimitsSpec, Size};

struct NginxTranslator<'a> {
    output: Translation,
    http: &'a [Directive],
    /// The `client_max_body_size` of the `http` block, or `None` if it is unlimited.
    body_bytes: Option<String>,
    /// Whether any server may have PHP scripts. All servers then hide PHP source, because they may share a root.
    uses_fastcgi: bool,
    steps: usize,
}

pub(super) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let (mut http, mut streams, mut process) = (Vec::new(), Vec::new(), Vec::new());
    let mut all = parse(sources, false, files)?;
    separate_location_modifiers(&mut all);
    let mut output = Translation::default();
    idioms::simplify(&mut output, &mut all);
    file_tests::convert_to_try_files(&mut all);
    directives::mark_dropped_directives(&all, "");
    for directive in all {
        match directive.name.as_str() {
            "http" => http.extend(directive.block.unwrap_or_default()),
            "stream" | "mail" => streams.push(directive),
            name if list_contains(directives::PROCESS_DIRECTIVES, name) => process.push(directive),
            // Treat any other top-level directive as part of the `http` block, because files from
            // `sites-enabled` are written to be included there.
            _ => http.push(directive),
        }
    }
    idioms::apply_default_values(&mut output, &mut http);
    let body_bytes =
        convert_size(Scope::new(&[&http]).directive_value("client_max_body_size").unwrap_or("1m"));
    let limit = body_bytes.clone().map(|text| text.parse().map_or(Size::Text(text), Size::Bytes));
    let uses_fastcgi = Directive::descendants(&http).iter().any(|one| {
        // Many static sites have inherited `index index.php index.html` from a template.
        one.name == "fastcgi_pass"
            || (one.name == "index" && one.has_argument("index.php") && one.has_argument("index.html"))
    });
    let mut nginx = NginxTranslator { output, http: &http, body_bytes, uses_fastcgi, steps: 0 };
    nginx.output.document.limits =
        limit.map(|limit| LimitsSpec { body_bytes: Some(limit), ..Default::default() });
    nginx.translate_trusted_proxies();
    nginx.add_servers();
    for block in &streams {
        if block.name == "stream" {
            stream::add_stream_servers(&mut nginx.output, block);
        } else {
            nginx.output.add_note(block.note("use a listener with `protocol: tcp`"));
        }
    }
    let blocks = http.iter().chain(streams.iter().flat_map(Directive::children));
    let upstreams = blocks.filter(|block| block.name == "upstream");
    nginx.output.add_notes(upstreams.clone().flat_map(content::max_conns_notes).collect());
    nginx.output.add_notes(upstreams.filter_map(content::hash_note).collect());
    for directives in [&process, &http, &streams] {
        note_unmarked_directives(&mut nginx.output, directives);
    }
    Ok(nginx.output)
}

/// Splits an argument such as `~^/a` into a modifier and a path, because nginx requires no space between them.
fn separate_location_modifiers(block: &mut [Directive]) {
    for directive in block {
        if let ("location", [text]) = (directive.name.as_str(), directive.arguments.as_slice()) {
            let split =
                |modifier: &str| Some(vec![modifier.to_owned(), text.strip_prefix(modifier)?.to_owned()]);
            if let Some(arguments) = ["~*", "~", "^~", "="].into_iter().find_map(split) {
                directive.arguments = arguments;
            }
        }
        separate_location_modifiers(directive.block.as_deref_mut().unwrap_or_default());
    }
}

/// Returns whether `address` must be left out, because it overlaps with one of the `others`. In gogate, `[::]` also accepts IPv4 clients,
/// so that address is left out beside a single IPv4 address. Otherwise the single address is left out.
fn gives_way(address: SocketAddr, others: &BTreeSet<SocketAddr>) -> bool {
    let same_port = || others.iter().filter(|other| other.port() == address.port()).map(SocketAddr::ip);
    let has_all_ipv4 = same_port().any(|ip| ip == Ipv4Addr::UNSPECIFIED);
    let has_all_ipv6 = same_port().any(|ip| ip == Ipv6Addr::UNSPECIFIED)
        && (has_all_ipv4 || same_port().all(|ip| ip.is_ipv6()));
    let has_wildcard = if address.is_ipv4() { has_all_ipv4 } else { has_all_ipv6 };
    address.ip().is_unspecified() != has_wildcard && others.contains(&address)
}

impl<'a> NginxTranslator<'a> {
    /// Finds an `upstream` or `map` block by its name, which is the block's last argument.
    fn find_named_block(&self, kind: &str, name: &str) -> Option<&'a Directive> {
        self.http.iter().find(|one| one.name == kind && one.arguments.last().is_some_and(|own| own == name))
    }

    /// Translates `set_real_ip_from`. Only the `http` level is supported, because gogate has one list of
    /// trusted proxies for all servers.
    fn translate_trusted_proxies(&mut self) {
        let scope = Scope::new(&[self.http]);
        let all = scope.directives_named("set_real_ip_from");
        let mut others = self.http.iter().flat_map(|server| server.children_named("set_real_ip_from"));
        let Some(first) = others.next().or(all.first().copied()) else { return };
        let header = scope.directive_value("real_ip_header").unwrap_or_default().to_ascii_lowercase();
        let is_known = ["x-forwarded-for", "cf-connecting-ip", "proxy_protocol"].contains(&header.as_str());
        let networks = normalize_networks(&all.iter().map(|from| from.argument(0)).collect::<Vec<_>>());
        let networks = networks.filter(|_| is_known && all.iter().any(|from| std::ptr::eq(*from, first)));
        all.iter().filter(|_| networks.is_some()).for_each(|from| from.mark());
        self.output.set_trusted_proxies(
            networks,
            first.note("list the networks in `trusted_proxies`, for all servers"),
        );
    }

    fn add_servers(&mut self) {
        let mut listeners = Vec::new();
        let listens = self.http.iter().flat_map(|server| server.children_named("listen"));
        let addresses: BTreeSet<_> =
            listens.filter_map(|listen| values::parse_listen_address(listen.argument(0))).collect();
        for server in self.http.iter().filter(|directive| directive.name == "server") {
            let usual = Directive { name: String::new(), arguments: vec!["80".to_owned()], ..server.clone() };
            let mut listens: Vec<_> =
                server.children_named("listen").filter(|listen| !listen.has_argument("quic")).collect();
            listens.extend(listens.is_empty().then_some(&usual));
            for listen in listens {
                match values::parse_listen_address(listen.argument(0)).filter(|_| !listen.has_argument("udp"))
                {
                    Some(at) if gives_way(at, &addresses) => {
                        self.output.add_note(listen.note(
                            "gogate cannot listen on one address and on all addresses of the same port",
                        ));
                    }
                    Some(at) => self.add_server(server, listen, at.port(), listener_at(&mut listeners, at)),
                    None if listen.has_argument("udp") => {
                        self.output
                            .add_note(listen.note("import the file that has the enclosing `stream` block"));
                    }
                    None => self.output.add_note(listen.note("gogate listens at IP:PORT, by TCP")),
                }
            }
        }
        routes::add_listeners(&mut self.output, listeners, false);
    }

    /// Adds a server to a listener, under each server name and as a candidate for the default server.
    fn add_server(&mut self, server: &'a Directive, listen: &Directive, port: u16, listener: &mut Listener) {
        let quic = server.children_named("listen").filter(|other| {
            other.has_argument("quic")
                && values::parse_listen_address(other.argument(0)).is_some_and(|at| at.port() == port)
        });
        let listens_for_quic = quic.clone().next().is_some();
        quic.chain([server, listen]).for_each(Directive::mark);
        listener.proxy_protocol =
            listen.has_argument("proxy_protocol").then_some(true).or(listener.proxy_protocol);
        let mut scope = Scope { outer: 1, ..Scope::new(&[self.http, server.children()]) };
        listener.has_http3 |= listens_for_quic && scope.directive_value("http3") != Some("off");
        let names: Vec<&String> =
            server.consume_children("server_name").flat_map(|names| &names.arguments).collect();
        let is_tls = listen.has_argument("ssl") || (port != 80 && scope.directive_value("ssl") == Some("on"));
        listener.is_tls |= is_tls;
        let file = |name: &str| scope.directive_value(name).filter(|file| is_tls && !file.contains('$'));
        // Add the server's certificate to the listener. A server may have none, and then uses that of another
        // server on the same listener.
        if let Some(files) = file("ssl_certificate").zip(file("ssl_certificate_key")) {
            listener.add_certificate(&mut self.output, names.first().map_or("", |name| name), Some(files));
        }
        let first = names.iter().find(|name| !name.starts_with(['~', '*', '.'])).map_or("", |name| name);
        let (scheme, https) = if is_tls { ("https", "on") } else { ("http", "") };
        let port = port.to_string();
        let known = [("server_name", first), ("server_port", &port), ("scheme", scheme), ("https", https)];
        // Expand the nginx variables for TLS early data and cache status to empty strings, because gogate has
        // no early data and reports the status in `Cache-Status`.
        let empty = [("ssl_early_data", ""), ("upstream_cache_status", "")];
        known.into_iter().chain(empty).for_each(|(name, value)| scope.set_variable(name, value));
        let verify = scope
            .last_directive_named("ssl_verify_client")
            .filter(|verify| is_tls && verify.argument(0) != "off");
        let script = self
            .http
            .iter()
            .chain(server.children())
            .find(|one| directives::is_server_script(&one.name, is_tls));
        let cases = match (verify, script) {
            (Some(verify), _) => fail_closed(verify.note("write `tls.client_auth` in the listener")),
            (None, Some(script)) => fail_closed(script.note("")),
            (None, None) => self.translate_server(server, &scope),
        };
        let cases = if self.uses_fastcgi { php::complete_routes(&mut self.output, &cases) } else { cases };
        let cases = internal_redirects::complete_routes(&mut self.output, server, &cases);
        // nginx tries the exact name, then the longest wildcard, then regular expressions, then the default
        // server.
        let is_default = listen.has_argument("default_server") || listen.has_argument("default");
        listener.sites.push(((0, usize::from(is_default)), Condition::constant(true), cases.clone()));
        let unknown = || Condition::Unknown(server.note("gogate matches names, and *.example.com"));
        for name in names.into_iter().filter(|name| *name != "_") {
            let plain = name.strip_prefix('.').unwrap_or(name);
            let (rank, host) = match name.strip_prefix('~') {
                Some(regex) => (
                    1,
                    hosts_from_regex(regex)
                        .map_or_else(unknown, |names| Condition::matches_any_value(&names, Condition::host)),
                ),
                None if name.ends_with(".*") => (2, unknown()),
                None => (if name.starts_with('*') { name.len() } else { usize::MAX }, Condition::host(plain)),
            };
            listener.sites.push(((rank, 0), host, cases.clone()));
            if plain != name {
                let below = Condition::host(&format!("*.{plain}"));
                listener.sites.push(((plain.len() + 2, 0), below, cases.clone()));
            }
        }
    }
}

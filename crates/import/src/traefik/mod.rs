//! Translates a Traefik configuration.
//!
//! Files, labels and flags are merged into one `tree`. `rule` parses router rules, `middlewares` produces
//! policies and redirects, and `tls` configures certificates. An unknown middleware or matcher makes its
//! router fail closed.

mod alternatives;
pub(super) mod compose;
mod compose_services;
mod health_check;
mod middlewares;
mod patterns;
pub mod routers;
mod rule;
mod tls;
mod tree;
mod udp;
mod untranslated;

use std::{collections::BTreeSet, net::SocketAddr};

use self::tree::Tree;
use super::{
    Reader, Source,
    cases::{
        Action, CandidateRoutes, Condition, RouteOutcome, branch_on_condition, fail_closed, for_all_requests,
    },
    output::{Note, Translation},
    policies::HeaderChanges,
    routes::{self, Listener},
    services::{service_for_urls, service_with_max_timeout, sticky_cookie_spec},
    values::{list_contains, normalize_networks, parse_listen_address, split_url},
};
use gogate_config::spec::{ServiceSpec, Shorthand};

/// The name of the session affinity cookie if the configuration specifies none.
const STICKY_COOKIE: &str = "sid";

struct TraefikTranslator<'a> {
    output: Translation,
    root: &'a Tree,
}

/// Translates Traefik files, including the files that `providers.file` refers to.
pub(super) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let mut root = Tree::empty("the file");
    for source in sources {
        let tree = Tree::parse(source, sources.len() == 1)?;
        let folder = tree.text_at("providers.file.directory").map(|folder| folder.trim_end_matches('/'));
        let all = folder.map(|folder| ["yml", "yaml"].map(|end| format!("{folder}/*.{end}")));
        let one = tree.text_at("providers.file.filename").map(str::to_owned);
        for pattern in all.into_iter().flatten().chain(one) {
            let fail = |problem| format!("{}: {pattern}: {problem}", source.name);
            let found = files(&source.name, &pattern).map_err(fail)?;
            // A file with both static and dynamic configuration may refer to itself; do not merge it twice.
            for other in found.iter().filter(|other| other.text != source.text) {
                root.merge(Tree::parse(other, false)?);
            }
        }
        root.merge(tree);
    }
    Ok(translate(&mut root))
}

fn translate(root: &mut Tree) -> Translation {
    let mut output = Translation::default();
    if root.get("entryPoints").is_none() {
        guess_entry_points(root, &mut output);
    }
    let mut traefik = TraefikTranslator { output, root };
    traefik.translate_trusted_proxies();
    let points = root.fields_at("entryPoints").iter();
    let listeners = points.filter_map(|(name, point)| traefik.translate_entry_point(name, point)).collect();
    let mut output = traefik.output;
    routes::add_listeners(&mut output, listeners, false);
    udp::add_udp_listeners(&mut output, root);
    for (name, router) in root.fields_at("tcp.routers") {
        let text = format!("router {name}");
        output.add_note(Note::new(&router.position, &text, "use a listener with `protocol: tcp`"));
    }
    let mut notes = Vec::new();
    untranslated::mark_dropped_settings(root);
    untranslated::collect_unmarked(root, "", &mut notes);
    output.add_notes(notes);
    output
}

fn has_tls(router: &Tree) -> bool {
    router.get("tls").is_some_and(|tls| !tls.text.eq_ignore_ascii_case("false"))
}

/// Returns whether a router uses an entry point. A router that lists none uses all entry points.
fn uses_entry_point(router: &Tree, point: &str) -> bool {
    let points = router.items_at("entryPoints");
    points.is_empty() || points.iter().any(|own| own.eq_ignore_ascii_case(point))
}

/// Guesses the entry points from the names that routers use, for imports that lack the static configuration.
fn guess_entry_points(root: &mut Tree, output: &mut Translation) {
    let routers = root.fields_at("http.routers").to_vec();
    let Some((_, Tree { position, .. })) = routers.first() else { return };
    let hint = "their addresses, and perhaps middlewares for all, are in Traefik's static configuration";
    output.add_note(Note::new(position, "entry points", hint));
    let named = routers.iter().flat_map(|(_, router)| router.items_at("entryPoints"));
    for (number, name) in ["web", "websecure"].map(str::to_owned).into_iter().chain(named).enumerate() {
        let is_tls = list_contains("websecure https", &name);
        let plain = if list_contains("web http", &name) { 80 } else { 8080 + number };
        let port = if is_tls { 443 } else { plain };
        root.insert(&["entryPoints", &name, "address"], Tree::implied(position, format!(":{port}")));
        if is_tls {
            root.insert(&["entryPoints", &name, "http", "tls"], Tree::implied(position, "true"));
        }
    }
}

/// Redirects GET with 301 or 302, and other methods with 308 or 307, so that clients do not turn a POST into
/// a GET.
fn redirect(to: &str, is_permanent: bool) -> CandidateRoutes {
    let statuses = if is_permanent { [301, 308] } else { [302, 307] };
    let [get, others] = statuses.map(|status| for_all_requests(RouteOutcome::redirect(to, status)));
    branch_on_condition(&Condition::methods(["GET"]), get, others)
}

/// Redirects to the same URL with another scheme, and with the port at the end of `address`.
fn redirect_to_scheme(options: &Tree, address: &str, is_permanent: bool) -> CandidateRoutes {
    let port = address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    let port = port.filter(|port| ![80, 443].contains(port)).map(|port| format!(":{port}"));
    let scheme = options.text_at("scheme").unwrap_or("https");
    redirect(&format!("{scheme}://{{host}}{}{{uri}}", port.unwrap_or_default()), is_permanent)
}

/// Normalizes the name of a middleware or service: `NAME` if a file defines it, and `NAME@docker` if labels
/// do. A name without `@provider` inherits the provider of `user`, the router or chain that references it.
fn qualified_name(name: &str, user: &str) -> String {
    let provider = user.find('@').filter(|_| !name.contains('@')).map_or("", |at| &user[at..]);
    name.trim_end_matches("@file").replace("@swarm", "@docker") + provider
}

impl<'a> TraefikTranslator<'a> {
    fn find_in_section(&self, section: &str, name: &str) -> Option<&'a Tree> {
        self.root.get(section)?.child(name.trim_end_matches("@file"))
    }

    /// Merges the trusted IPs of all entry points into one list. If the lists differ, IP filters fail closed,
    /// because a client could spoof its address.
    fn translate_trusted_proxies(&mut self) {
        let keys = ["proxyProtocol.trustedIPs", "forwardedHeaders.trustedIPs"];
        let ranges = |point: &Tree| keys.iter().flat_map(|key| point.items_at(key)).collect::<Vec<_>>();
        let points = self.root.fields_at("entryPoints").iter();
        let lists: Vec<Option<Vec<String>>> =
            points.map(|(_, point)| normalize_networks(&ranges(point))).collect();
        let note = Note::new(&self.root.position, "trustedIPs", "gogate has one list for all listeners");
        let differ = lists.iter().any(|list| list.is_none() || *list != lists[0]);
        self.output.client_ip_note = differ.then_some(note);
        let all: BTreeSet<String> = lists.into_iter().flatten().flatten().collect();
        self.output.document.trusted_proxies = all.into_iter().map(Shorthand::Short).collect();
    }

    /// Translates an entry point with its routers. Returns `None` if the entry point serves no HTTP.
    fn translate_entry_point(&mut self, name: &str, point: &Tree) -> Option<(SocketAddr, Listener)> {
        let address = point.text_at("address").filter(|address| !address.ends_with("/udp"))?;
        let Some(address) = parse_listen_address(address.trim_end_matches("/tcp")) else {
            self.output.add_note(Note::new(&point.position, address, "gogate listens at IP:PORT"));
            return None;
        };
        let routers =
            self.root.fields_at("http.routers").iter().filter(|(_, router)| uses_entry_point(router, name));
        let all_tls = point.get("http").is_some_and(has_tls);
        let mut own = routers.clone().filter(|(_, router)| !router.items_at("entryPoints").is_empty());
        let has_http3 = point.get("http3").is_some() && !point.is_false("http3");
        let is_tls = all_tls
            || (has_http3 && routers.clone().any(|(_, router)| has_tls(router)))
            || address.port() == 443
            || own.any(|(_, router)| has_tls(router));
        let mut listener = Listener::default();
        let routers = routers.filter(|(_, router)| (has_tls(router) || all_tls) == is_tls);
        for (name, router) in routers.clone() {
            let own = router.text_at("priority").and_then(|text| text.parse().ok()).filter(|own| *own > 0);
            let priority = own.unwrap_or_else(|| router.text_at("rule").map_or(0, str::len));
            let cases = self.translate_router(name, router, is_tls, point);
            listener.sites.push(((priority, 0), rule::router_condition(router), cases));
        }
        if let Some(redirection) = point.get("http.redirections.entryPoint") {
            let to = redirection.text_at("to").unwrap_or("websecure");
            let target = self.find_in_section("entryPoints", to).and_then(|point| point.text_at("address"));
            let cases =
                redirect_to_scheme(redirection, target.unwrap_or(to), !redirection.is_false("permanent"));
            listener.sites.push(((usize::MAX, 0), Condition::constant(true), cases));
        }
        (listener.name, listener.is_tls) = (Some(name.to_owned()), is_tls);
        listener.has_http3 = has_http3;
        listener.proxy_protocol = point.get("proxyProtocol").map(|_| true);
        if is_tls && !listener.sites.is_empty() {
            self.add_certificates(
                &mut listener,
                point,
                &routers.map(|(_, router)| router).collect::<Vec<_>>(),
            );
        }
        (!listener.sites.is_empty()).then_some((address, listener))
    }

    fn translate_router(
        &mut self,
        name: &str,
        router: &'a Tree,
        is_tls: bool,
        point: &Tree,
    ) -> CandidateRoutes {
        // A router's TLS settings replace those of its entry point.
        let own = if has_tls(router) { (router, "tls.options") } else { (point, "http.tls.options") };
        let own = own.0.text_at(own.1).filter(|own| *own != "default");
        let options = self.find_in_section("tls.options", own.unwrap_or("default")).filter(|_| is_tls);
        if let Some(auth) = options.and_then(|options| options.get("clientAuth")) {
            return fail_closed(Note::new(
                &auth.position,
                "clientAuth",
                "write `tls.client_auth` in the listener",
            ));
        } else if let (Some(own), None) = (own, options) {
            return fail_closed(Note::new(
                &router.position,
                own,
                "it is in another file, and may have `clientAuth`",
            ));
        }
        let names = [point.items_at("http.middlewares"), router.items_at("middlewares")].concat();
        let names: Vec<String> = names.iter().map(|one| qualified_name(one, name)).collect();
        let service = router.text_at("service").unwrap_or_default();
        if service == "noop@internal" {
            return self.build_router_routes(name, &names, (router, is_tls), RouteOutcome::status(418));
        } else if service.ends_with("@internal") {
            self.output.advice.insert("Traefik's own pages get 404: gogate's console is at `admin.listen`.");
            return for_all_requests(RouteOutcome::status(404));
        } else if service == "@none" {
            let hint = "its container has several services: Traefik responds with 404, too";
            self.output.add_note(Note::new(&router.position, &format!("router {name}"), hint));
            return for_all_requests(RouteOutcome::status(404));
        }
        let hint = "it is in another file, or not http://HOST:PORT";
        let note = Note::new(&router.position, &format!("service {service} of router {name}"), hint);
        let outcome = self
            .declare_service(&qualified_name(service, name))
            .unwrap_or_else(|| RouteOutcome::fail_closed(note));
        self.build_router_routes(name, &names, (router, is_tls), outcome)
    }

    /// Applies a router's middlewares to `outcome`, and names all resulting routes after the router.
    fn build_router_routes(
        &mut self,
        name: &str,
        middlewares: &[String],
        user: (&Tree, bool),
        outcome: RouteOutcome,
    ) -> CandidateRoutes {
        let mut cases = self.apply_middlewares(middlewares, user, for_all_requests(outcome));
        cases.iter_mut().for_each(|case| case.then.name = Some(name.replace("@docker", "")));
        cases
    }

    /// Declares a service and returns the outcome that forwards to it, or `None` if the service is missing or
    /// unsupported.
    fn declare_service(&mut self, name: &str) -> Option<RouteOutcome> {
        let balancer = self.find_in_section("http.services", name)?.get("loadBalancer")?;
        let urls = balancer.list_at("servers").iter().map(|server| server.text_at("url"));
        let urls = urls.collect::<Option<Vec<_>>>()?;
        let own = balancer.text_at("serversTransport");
        let own = own.and_then(|name| self.find_in_section("http.serversTransports", name));
        let transport = own.or(self.root.get("serversTransport"));
        let trusts_all = transport.is_some_and(|transport| transport.is_true("insecureSkipVerify"));
        let is_https = urls.first().is_some_and(|text| text.starts_with("https:"));
        let cookie =
            balancer.get("sticky.cookie").map(|cookie| cookie.text_at("name").unwrap_or(STICKY_COOKIE));
        let mut service =
            ServiceSpec { sticky: cookie.map(sticky_cookie_spec), ..service_with_max_timeout() };
        service.health_check = health_check::translate(balancer);
        if trusts_all && is_https {
            service.tls.get_or_insert_default().verify = Some(false);
        }
        let mut edit = HeaderChanges::default();
        if balancer.is_false("passHostHeader") {
            edit.set("Host", split_url(urls.first()?).1);
        }
        let name =
            service_for_urls(&mut self.output, name.split('@').next().unwrap_or(name), &urls, service)?;
        let policies = edit.request_policy().into_iter().collect();
        Some(RouteOutcome { policies, ..RouteOutcome::new(Action::Service(name)) })
    }
}

//! Translates Traefik's certificate files and certificate resolvers.

use super::{TraefikTranslator, has_tls, rule, tree::Tree};
use crate::{
    acme::{dns_provider, key_type},
    cases::is_wildcard,
    output::Note,
    routes::Listener,
};
use gogate_config::spec::{AcmeSpec, ExternalAccountSpec};

impl TraefikTranslator<'_> {
    /// Adds the certificate files to a listener, and the ACME certificates that its routers request.
    pub(super) fn add_certificates(&mut self, listener: &mut Listener, point: &Tree, routers: &[&Tree]) {
        let listed = self.root.list_at("tls.certificates").iter();
        let all = self.root.get("tls.stores.default.defaultCertificate").into_iter().chain(listed);
        for files in all.filter_map(|one| one.text_at("certFile").zip(one.text_at("keyFile"))) {
            let hint = files.0.rsplit('/').next().and_then(|name| name.split('.').next());
            listener.add_certificate(&mut self.output, hint.unwrap_or_default(), Some(files));
        }
        for router in routers {
            // A router's TLS settings replace those of its entry point.
            let tls = if has_tls(router) { router.get("tls") } else { point.get("http.tls") };
            tls.into_iter().for_each(|tls| self.apply_certificate_resolver(listener, router, tls));
        }
    }

    fn apply_certificate_resolver(&mut self, listener: &mut Listener, router: &Tree, tls: &Tree) {
        let Some(name) = tls.text_at("certResolver") else { return };
        let resolver =
            self.find_in_section("certificatesResolvers", name).and_then(|resolver| resolver.get("acme"));
        let text = |key| resolver?.text_at(key).map(str::to_owned);
        let dns = resolver.and_then(|resolver| resolver.get("dnsChallenge"));
        let mut acme = AcmeSpec {
            email: text("email"),
            directory: text("caServer"),
            ca_file: resolver.and_then(|resolver| resolver.items_at("caCertificates").into_iter().next()),
            account: text("eab.kid")
                .map(|id| ExternalAccountSpec { key_id: Some(id), hmac: text("eab.hmacEncoded") }),
            challenge: dns.map(|_| "dns-01".into()),
            profile: text("profile").filter(|name| !name.is_empty()),
            preferred_chain: text("preferredChain").filter(|name| !name.is_empty()),
            ..Default::default()
        };
        if let Some((resolver, name)) = resolver.zip(text("keyType")) {
            acme.key_type = key_type(&mut self.output, &resolver.position, &name);
        }
        if let Some(dns) = dns {
            let provider = dns.text_at("provider").unwrap_or_default();
            acme.dns = dns_provider(&mut self.output, &dns.position, "dnsChallenge", provider);
        } else if resolver.is_none() {
            let hint = "it is in Traefik's static configuration: Let's Encrypt is assumed";
            self.output.add_note(Note::new(&self.root.position, &format!("certResolver {name}"), hint));
        }
        // Labels write list items as indexed keys, such as `domains[0]`.
        let numbered = tls.fields.iter().filter(|(key, _)| key.to_ascii_lowercase().starts_with("domains["));
        let listed = tls.list_at("domains").iter().chain(numbered.map(|(_, one)| one));
        let mut named: Vec<_> =
            listed.map(|one| [one.items_at("main"), one.items_at("sans")].concat()).collect();
        if named.is_empty() {
            let hosts = rule::named_hosts(&rule::router_condition(router)).into_iter();
            named.extend(hosts.filter(|host| !is_wildcard(host)).map(|host| vec![host]));
        }
        named.iter().for_each(|domains| listener.order_certificate(&mut self.output, domains, acme.clone()));
    }
}

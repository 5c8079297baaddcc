//! Traefik's certificates: files, and `certResolver` → `acme`.

use super::{Traefik, has_tls, tree::Tree};
use crate::import::{
    certificate,
    document::{Note, json},
    routes::{BY_DNS, Listener},
};

impl<'a> Traefik<'a> {
    /// Gives a listener the certificates of the files, and those that resolvers order for its routers.
    pub(super) fn certificates(&mut self, listener: &mut Listener, point: &Tree, routers: &[&Tree]) {
        let listed = self.root.list_at("tls.certificates").iter();
        let all = self.root.get("tls.stores.default.defaultCertificate").into_iter().chain(listed);
        let files = all.filter_map(|one| one.text_at("certFile").zip(one.text_at("keyFile")));
        let hint = |file: &'a str| file.rsplit('/').next().unwrap_or_default().split('.').next();
        let with =
            |own: (&'a str, _)| certificate(&mut self.document, hint(own.0).unwrap_or_default(), Some(own));
        listener.certificates = files.map(with).collect();
        listener.certificates.dedup();
        for router in routers {
            // What a router says of TLS replaces what its entry point says.
            let tls = if has_tls(router) { router.get("tls") } else { point.get("http.tls") };
            tls.into_iter().for_each(|tls| self.resolve(listener, router, tls));
        }
        if !listener.has_tls() {
            listener.certificates.push(certificate(&mut self.document, "default", None));
        }
    }

    fn resolve(&mut self, listener: &mut Listener, router: &Tree, tls: &Tree) {
        let Some(name) = tls.text_at("certResolver") else { return };
        let resolver = self.find("certificatesResolvers", name).and_then(|resolver| resolver.get("acme"));
        let text = |key| resolver?.text_at(key);
        let dns = resolver.and_then(|resolver| resolver.get("dnsChallenge"));
        let acme = json!({
            "email": text("email"),
            "directory": text("caServer"),
            "ca_file": resolver.and_then(|resolver| resolver.items_at("caCertificates").into_iter().next()),
            "account": text("eab.kid").map(|id| json!({ "key_id": id, "hmac": text("eab.hmacEncoded") })),
            "challenge": dns.map(|_| "dns-01"),
        });
        if let Some(dns) = dns {
            self.document.by_hand(Note::new(&dns.place, "dnsChallenge", BY_DNS));
        } else if resolver.is_none() {
            let hint = "it is in Traefik's static configuration: Let's Encrypt is assumed";
            self.document.by_hand(Note::new(&self.root.place, &format!("certResolver {name}"), hint));
        }
        // Labels number them: `domains[0]`.
        let numbered =
            tls.fields().iter().filter(|(key, _)| key.to_ascii_lowercase().starts_with("domains["));
        let listed = tls.list_at("domains").iter().chain(numbered.map(|(_, one)| one));
        let named: Vec<_> = listed.map(|one| [one.items_at("main"), one.items_at("sans")].concat()).collect();
        for domains in &named {
            listener.order(&mut self.document, domains, &acme);
        }
        if named.is_empty() {
            for host in hosts(router.text_at("rule").unwrap_or_default()) {
                listener.order(&mut self.document, &[host], &acme);
            }
        }
    }
}

/// Those of each `Host` in a rule, which Traefik orders certificates for.
fn hosts(rule: &str) -> Vec<String> {
    let lists = rule.split("Host(").skip(1).filter_map(|rest| rest.split(')').next());
    let hosts = lists.flat_map(|list| list.split(',')).map(|host| host.trim().trim_matches(['`', '"']));
    hosts.map(str::to_ascii_lowercase).collect()
}

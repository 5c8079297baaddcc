//! Caddy's automatic HTTPS → `acme`.

use std::net::IpAddr;

use super::Caddy;
use crate::{
    document::{Json, Note, json},
    routes::BY_DNS,
    syntax::Directive,
    values::is_in,
};

impl<'a> Caddy<'a> {
    /// How the certificate of a site's host is ordered; none: Caddy does not order it, or in a way that gogate cannot.
    pub(super) fn acme(&mut self, site: &'a Directive, host: &str) -> Option<Json> {
        let own = |name| site.all("tls").flat_map(move |tls| tls.all(name)).next();
        let setting = |name, global| own(name).or_else(|| self.options(global).next());
        let word = site.all("tls").map(|tls| tls.argument(0)).find(|word| !word.is_empty());
        let issuer = setting("issuer", "cert_issuer").map(|issuer| issuer.argument(0));
        let is_off = self.options("auto_https").any(|option| is_in("off disable_certs", option.argument(0)));
        let is_name = !host.is_empty() && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
        if is_off || !is_name || own("load").or(own("get_certificate")).is_some() {
            return None;
        }
        if [word, issuer].contains(&Some("internal")) || self.options("local_certs").next().is_some() {
            return Some(json!({ "directory": "internal" }));
        } else if issuer.is_some() {
            return None;
        }
        let text = |name, global| setting(name, global).map(|found| found.argument(0));
        let account = setting("eab", "acme_eab").map(|eab| {
            let part =
                |name, place| eab.all(name).next().map_or(eab.argument(place), |part| part.argument(0));
            json!({ "key_id": part("key_id", 0), "hmac": part("mac_key", 1) })
        });
        let dns = setting("dns", "acme_dns");
        let acme = json!({
            "email": word.filter(|word| word.contains('@')).or(text("email", "email")),
            "directory": text("ca", "acme_ca"),
            "ca_file": text("ca_root", "acme_ca_root"),
            "account": account,
            "challenge": dns.map(|_| "dns-01"),
        });
        if let Some(dns) = dns {
            // Its arguments are credentials.
            self.document.by_hand(Note::new(&dns.place, &dns.name, BY_DNS));
        }
        Some(acme)
    }
}

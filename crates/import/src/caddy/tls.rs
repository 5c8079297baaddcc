//! Translates Caddy's automatic HTTPS into ACME settings.

use std::net::IpAddr;

use super::CaddyTranslator;
use crate::{output::Note, routes::DNS_CHALLENGE_HINT, syntax::Directive, values::list_contains};
use gogate_config::spec::{AcmeSpec, ExternalAccountSpec};

impl<'a> CaddyTranslator<'a> {
    /// Returns the ACME settings for a site's host, or `None` if Caddy orders no certificate or uses an
    /// unsupported issuer.
    pub(super) fn acme_settings_for_host(&mut self, site: &'a Directive, host: &str) -> Option<AcmeSpec> {
        let own = |name| site.children_named("tls").flat_map(move |tls| tls.children_named(name)).next();
        let setting = |name, global| own(name).or_else(|| self.global_options_named(global).next());
        let word = site.children_named("tls").map(|tls| tls.argument(0)).find(|word| !word.is_empty());
        let issuer = setting("issuer", "cert_issuer").map(|issuer| issuer.argument(0));
        let is_off = self
            .global_options_named("auto_https")
            .any(|option| list_contains("off disable_certs", option.argument(0)));
        let is_name = !host.is_empty() && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
        if is_off || !is_name || own("load").or(own("get_certificate")).is_some() {
            return None;
        }
        if [word, issuer].contains(&Some("internal"))
            || self.global_options_named("local_certs").next().is_some()
        {
            return Some(AcmeSpec { directory: Some("internal".into()), ..Default::default() });
        } else if issuer.is_some() {
            return None;
        }
        let text = |name, global| setting(name, global).map(|found| found.argument(0).to_owned());
        let account = setting("eab", "acme_eab").map(|eab| {
            let part = |name, position| {
                eab.children_named(name).next().map_or(eab.argument(position), |part| part.argument(0))
            };
            ExternalAccountSpec {
                key_id: Some(part("key_id", 0).into()),
                hmac: Some(part("mac_key", 1).into()),
            }
        });
        let dns = setting("dns", "acme_dns");
        let acme = AcmeSpec {
            email: word.filter(|word| word.contains('@')).map(str::to_owned).or(text("email", "email")),
            directory: text("ca", "acme_ca"),
            ca_file: text("ca_root", "acme_ca_root"),
            account,
            challenge: dns.map(|_| "dns-01".into()),
            ..Default::default()
        };
        if let Some(dns) = dns {
            // The note omits the arguments of the DNS directive, because they are credentials.
            self.output.add_note(Note::new(&dns.position, &dns.name, DNS_CHALLENGE_HINT));
        }
        Some(acme)
    }
}

//! Translates Caddy's automatic HTTPS into ACME settings.

use std::net::IpAddr;

use super::CaddyTranslator;
use crate::{acme, output::Note, syntax::Directive, values::list_contains};
use gogate_config::spec::{AcmeSpec, ExternalAccountSpec, OnDemandSpec};

impl<'a> CaddyTranslator<'a> {
    /// Returns the ACME settings for a site's host, or `None` if Caddy orders no certificate or uses an
    /// unsupported issuer.
    pub(super) fn acme_settings_for_host(&mut self, site: &'a Directive, host: &str) -> Option<AcmeSpec> {
        let common =
            AcmeSpec { on_demand: self.on_demand(site), key_type: self.key_type(site), ..Default::default() };
        let own = |name| site.children_named("tls").flat_map(move |tls| tls.consume_children(name)).next();
        let setting = |name, global| own(name).or_else(|| self.global_options_named(global).next());
        let word = site.children_named("tls").map(|tls| tls.argument(0)).find(|word| !word.is_empty());
        let issuer = setting("issuer", "cert_issuer").map(|issuer| issuer.argument(0));
        let is_off = self
            .global_options_named("auto_https")
            .any(|option| list_contains("off disable_certs", option.argument(0)));
        let is_name = (!host.is_empty() || common.on_demand.is_some())
            && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
        let mut options = site.children_named("tls").flat_map(Directive::children);
        let has_other_source =
            options.any(|option| matches!(option.name.as_str(), "load" | "get_certificate"));
        if is_off || !is_name || has_other_source {
            return None;
        }
        if [word, issuer].contains(&Some("internal"))
            || self.global_options_named("local_certs").next().is_some()
        {
            return Some(AcmeSpec { directory: Some("internal".into()), ..common });
        } else if let Some(issuer) = setting("issuer", "cert_issuer") {
            // The note omits the issuer's arguments, because they may be credentials.
            let hint = "write its CA, `profile` and `preferred_chain` under the listener's `acme`";
            self.output.add_note(Note::new(&issuer.position, &issuer.name, hint));
            return None;
        }
        let text = |name, global| setting(name, global).map(|found| found.argument(0).to_owned());
        let account = setting("eab", "acme_eab").map(|eab| {
            let part = |name, position| {
                eab.consume_children(name).next().map_or(eab.argument(position), |part| part.argument(0))
            };
            ExternalAccountSpec {
                key_id: Some(part("key_id", 0).into()),
                hmac: Some(part("mac_key", 1).into()),
            }
        });
        let dns = setting("dns", "acme_dns");
        let mut settings = AcmeSpec {
            email: word.filter(|word| word.contains('@')).map(str::to_owned).or(text("email", "email")),
            directory: text("ca", "acme_ca"),
            ca_file: text("ca_root", "acme_ca_root"),
            account,
            challenge: dns.map(|_| "dns-01".into()),
            ..common
        };
        if let Some(dns) = dns {
            settings.dns = acme::dns_provider(&mut self.output, &dns.position, &dns.name, dns.argument(0));
        }
        settings.preferred_chain = self.preferred_chain();
        Some(settings)
    }

    fn key_type(&mut self, site: &'a Directive) -> Option<String> {
        let own = site.children_named("tls").find_map(|tls| tls.consume_children("key_type").next());
        let setting = own.or_else(|| self.global_options_named("key_type").next())?;
        acme::key_type(&mut self.output, &setting.position, setting.argument(0))
    }

    fn preferred_chain(&mut self) -> Option<String> {
        let setting = self.global_options_named("preferred_chains").next()?;
        let root = setting.consume_children("root_common_name").next();
        if root.is_none_or(|root| root.arguments.len() != 1) {
            self.output.add_note(setting.note("set `preferred_chain` to the common name of one root"));
        }
        root?.arguments.first().cloned()
    }

    fn on_demand(&mut self, site: &'a Directive) -> Option<OnDemandSpec> {
        let setting = site.children_named("tls").find_map(|tls| tls.consume_children("on_demand").next())?;
        let options = self.global_options_named("on_demand_tls").next();
        let option = |name| Some(options?.consume_children(name).next()?.argument(0).to_owned());
        let Some(ask) = option("ask").filter(|url| url.starts_with("http")) else {
            self.output.add_note(setting.note("add `on_demand: { ask: URL }` to the listener's `acme`"));
            return None;
        };
        Some(OnDemandSpec {
            ask: Some(ask),
            rate: option("burst").and_then(|burst| burst.parse().ok()),
            per: option("interval"),
        })
    }
}

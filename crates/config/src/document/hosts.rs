//! Adds a certificate for each route host on listeners with `tls.acme`.
//!
//! Afterwards, a listener's `acme.domains` lists its hosts, and each host is the name of a certificate in the
//! document.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    super::{
        address::HostPattern,
        field::{Field, Section},
    },
    acme::{self, Acme, WILDCARD_DOMAIN_HINT},
    listener::Listener,
    route::Route,
    tls::Certificate,
};
use crate::collect::CollectBTree;

/// Fills in the domains of each ACME listener and adds a certificate for each domain.
pub(super) fn add_certificates(
    top: &Section<'_>,
    listeners: &mut BTreeMap<String, Listener>,
    routes: &[Route],
    certificates: &mut BTreeMap<String, Certificate>,
) {
    let mut on_demand: Option<Acme> = None;
    for (name, listener) in listeners {
        let is_http = listener.is_http();
        let Some(tls) = &mut listener.tls else { continue };
        let Some(acme) = &mut tls.acme else { continue };
        let field = top.get("listeners").and_then(|all| all.child(name)?.child("tls")?.child("acme"));
        let Some(field) = field else { continue };
        if !is_http {
            let suggestion = "declare a certificate with `acme` and `domains`, and name it in `certificates`";
            field.problem("a listener without routes has no hosts to order for", Some(suggestion.into()));
            continue;
        }
        // The domains are already filled in when generated routes are added to a validated document.
        acme.domains.clear();
        if acme.on_demand.is_some() && *on_demand.get_or_insert_with(|| acme.clone()) != *acme {
            field.problem(
                "another listener orders on demand in another way",
                Some("give both the same `acme`".into()),
            );
        }
        let routes = routes.iter().filter(|route| route.is_on(name));
        let has_others = !tls.certificates.is_empty();
        let hosts = acme_eligible_hosts(&field, acme, routes.map(|route| &route.matches.host), has_others);
        for host in &hosts {
            let wanted = Certificate::Acme { acme: Box::new(acme.for_host(host)), is_of_route: true };
            // A certificate declared under the host's name overrides the automatic one.
            let known = certificates.entry(host.clone()).or_insert_with(|| wanted.clone());
            if matches!(known, Certificate::Acme { is_of_route: true, .. }) && *known != wanted {
                let problem = format!("another listener orders the certificate for `{host}` in another way");
                field.problem(problem, Some("give both the same `acme`".into()));
            }
        }
        acme.domains = hosts;
    }
}

/// Returns the route hosts for which an ACME certificate can be ordered. A wildcard that needs dns-01 is an
/// error, or only a warning if the listener has other certificates (`has_others`).
fn acme_eligible_hosts<'a>(
    field: &Field<'_>,
    acme: &Acme,
    named: impl Iterator<Item = &'a HostPattern>,
    has_others: bool,
) -> Vec<String> {
    let named: BTreeSet<String> = named.filter_map(acme::certificate_domain_for_host).collect_btree();
    let (impossible, hosts): (Vec<_>, Vec<_>) =
        named.into_iter().partition(|host| acme.for_host(host).impossible_wildcard().is_some());
    if acme.on_demand.is_some() {
        // The names below a wildcard, and those of routes without a host, are ordered on demand.
        return hosts;
    }
    for host in &impossible {
        let problem = format!("a route names `{host}`, for which CAs issue by dns-01 only");
        match has_others {
            true => field.warning(problem + ": it is not ordered", None),
            false => field.problem(problem, Some(WILDCARD_DOMAIN_HINT.into())),
        }
    }
    if hosts.is_empty() && impossible.is_empty() {
        let suggestion = "add match: { host: shop.example.com } to a route";
        field.warning("no route names a domain, so no certificate is ordered", Some(suggestion.into()));
    }
    hosts
}

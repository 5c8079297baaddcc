//! Groups the rules of all Ingresses by host.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
};

use gogate_config::path_regex;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, IngressRule};

use super::{
    annotations::split_list,
    model::{Denial, Ingress, Reason},
};

/// Each alias repeats all routes of its host, so their number is limited.
const ALIASES_MAX: usize = 64;

/// Limits the combinations of host and path of one Ingress, so that one object cannot fill the gateway document.
const ROUTES_MAX: usize = 20_000;

pub(super) type Hosts<'a> = BTreeMap<String, Host<'a>>;

#[derive(Clone, Default)]
pub(super) struct Host<'a> {
    /// The host name, which is empty for rules without a host.
    pub name: String,
    /// The host that the rules name. It differs from `name` for an alias or a `www` redirect.
    pub rule_name: &'a str,
    /// Whether this host only redirects to `rule_name`.
    pub is_redirect: bool,
    /// The Ingresses other than canaries, oldest first. ACME solvers come last, so that they do not own the host.
    pub members: Vec<Member<'a>>,
    pub canaries: Vec<Member<'a>>,
}

/// The paths that one Ingress contributes to a host.
#[derive(Clone)]
pub(super) struct Member<'a> {
    pub ingress: &'a Ingress<'a>,
    pub paths: Vec<&'a HTTPIngressPath>,
}

impl Member<'_> {
    /// Returns whether the Ingress only answers ACME challenges on this host, as those of cert-manager do. cert-manager can also
    /// add such a rule to an application's Ingress.
    pub fn is_solver(&self) -> bool {
        let spec = &self.ingress.object.spec;
        let has_other_rules = spec.rules.as_ref().is_some_and(|rules| rules.len() > 1);
        (has_other_rules || spec.tls.is_none() && spec.default_backend.is_none())
            && !self.paths.is_empty()
            && self.paths.iter().all(|path| path.path.as_deref().is_some_and(is_acme_challenge))
    }
}

/// Returns whether a path serves only HTTP-01 challenges, which a CA requests without TLS or credentials.
pub(super) fn is_acme_challenge(path: &str) -> bool {
    let rest = path.strip_prefix("/.well-known/acme-challenge");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) && path_regex::is_grouped(path)
}

impl<'a> Host<'a> {
    pub fn ingresses(&self) -> impl Iterator<Item = &'a Ingress<'a>> + Clone {
        self.members.iter().map(|member| member.ingress)
    }

    /// Returns the namespace of the host's oldest Ingress. Nobody owns the rules without a host.
    pub fn owner(&self) -> Option<&'a str> {
        self.ingresses().next().filter(|_| !self.name.is_empty()).map(Ingress::namespace)
    }

    /// Returns whether the settings of `ingress` may apply to all paths of the host.
    pub fn accepts_settings_of(&self, ingress: &Ingress<'_>) -> bool {
        self.members.iter().all(|other| ingress.may_affect(other.ingress) || other.is_solver())
    }

    /// Returns whether the host exists only for ACME challenges. Whatever served its other requests before then still does.
    pub fn has_only_solvers(&self) -> bool {
        !self.members.is_empty() && self.members.iter().all(Member::is_solver)
    }

    pub fn is_shared_by_namespaces(&self) -> bool {
        self.ingresses().zip(self.ingresses().skip(1)).any(|(one, next)| one.namespace() != next.namespace())
    }

    pub fn is_wildcard(&self) -> bool {
        self.name.starts_with("*.")
    }

    /// Returns the name if it identifies exactly one host.
    pub fn exact_name(&self) -> Option<&str> {
        (!self.name.is_empty() && !self.is_wildcard()).then_some(&self.name)
    }
}

/// Hashes the revisions of the Ingresses instead of their content.
impl Hash for Host<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.name, self.rule_name, self.is_redirect, self.members.len(), self.canaries.len()).hash(hasher);
        self.members
            .iter()
            .chain(&self.canaries)
            .for_each(|member| (member.ingress.object.revision, member.ingress.is_left_out).hash(hasher));
    }
}

/// Returns the wildcard hosts that match `host`, nearest first.
pub(super) fn wildcards_above<'h, 'a>(
    host: &'h Host<'a>,
    hosts: &'h Hosts<'a>,
) -> impl Iterator<Item = &'h Host<'a>> {
    // Wildcards sort before all other names, apart from the empty one.
    let has_wildcards = hosts.keys().take(2).any(|name| name.starts_with('*'));
    let parents = host.name.match_indices('.').filter(move |_| has_wildcards);
    parents.filter_map(|(dot, _)| hosts.get(&format!("*{}", &host.name[dot..])))
}

/// Returns the number of combinations of host and path to which an Ingress expands, or an error if there are too many.
pub(super) fn count_routes(ingress: &Ingress<'_>) -> Result<usize, String> {
    let rules = ingress.object.spec.rules.as_deref().unwrap_or_default();
    let aliases =
        ingress.text("server-alias").map_or(0, |list| split_aliases(list).take(ALIASES_MAX).count());
    let count = |rule: &IngressRule| {
        let paths =
            rule.http.as_ref().map_or(0, |http| http.paths.len()).max(1) + ingress.snippets.locations.len();
        if rules.first().is_some_and(|first| first.host == rule.host) { paths * (1 + aliases) } else { paths }
    };
    match rules.iter().map(count).sum() {
        routes @ 0..=ROUTES_MAX => Ok(routes),
        routes => Err(format!(
            "it has {routes} combinations of host and path, including aliases, and the limit is {ROUTES_MAX}; use prefixes or wildcards"
        )),
    }
}

fn split_aliases(list: &str) -> impl Iterator<Item = &str> {
    split_list(list).flat_map(str::split_whitespace)
}

pub(super) fn group<'a>(ingresses: &'a [Ingress<'a>]) -> Hosts<'a> {
    let mut hosts = Hosts::new();
    let admitted = ingresses.iter().filter(|ingress| !ingress.is_left_out);
    for ingress in admitted.clone() {
        let spec = &ingress.object.spec;
        let mut paths_by_host = BTreeMap::<&str, Vec<_>>::new();
        for rule in spec.rules.iter().flatten() {
            let paths = rule.http.iter().flat_map(|http| &http.paths);
            paths_by_host.entry(rule.host.as_deref().unwrap_or_default()).or_default().extend(paths);
        }
        if paths_by_host.is_empty() && spec.default_backend.is_some() {
            paths_by_host.insert("", Vec::new());
        }
        let is_canary = ingress.is_canary();
        for (name, paths) in paths_by_host {
            if !name.is_empty() && !is_host_pattern(name) {
                ingress.warn(
                    Reason::Denied,
                    format!("the host `{name}` is not served: it must be a DNS name in lower case"),
                );
                continue;
            }
            let host = hosts.entry(name.to_owned()).or_insert_with(|| Host {
                name: name.to_owned(),
                rule_name: name,
                ..Host::default()
            });
            if is_canary { &mut host.canaries } else { &mut host.members }.push(Member { ingress, paths });
        }
    }
    for ingress in ingresses.iter().filter(|ingress| ingress.is_left_out && ingress.is_protected) {
        add_left_out(&mut hosts, ingress);
    }
    for host in hosts.values_mut().filter(|host| host.members.len() > 1) {
        host.members.sort_by_key(Member::is_solver);
    }
    for ingress in admitted {
        add_derived_hosts(&mut hosts, ingress);
    }
    hosts
}

/// Adds an Ingress that is left out, without its paths, to the hosts that now receive its requests. The Ingress restricts access, so
/// these requests must not reach the other paths of its namespace.
fn add_left_out<'a>(hosts: &mut Hosts<'a>, ingress: &'a Ingress<'a>) {
    let named =
        ingress.object.spec.rules.iter().flatten().map(|rule| rule.host.as_deref().unwrap_or_default());
    let aliases = ingress.text("server-alias").into_iter().flat_map(split_aliases).take(ALIASES_MAX);
    let receiver = |name: &str| {
        let wildcard = name.find('.').map(|dot| format!("*{}", &name[dot..]));
        let candidates = [Some(name), wildcard.as_deref(), Some("")].into_iter().flatten();
        let host = candidates.filter_map(|name| hosts.get(name)).find(|host| !host.has_only_solvers())?;
        let is_related =
            host.name == name || host.ingresses().any(|own| own.namespace() == ingress.namespace());
        is_related.then(|| host.name.clone())
    };
    for name in named.chain(aliases).filter_map(receiver).collect::<BTreeSet<_>>() {
        hosts.entry(name).and_modify(|host| host.members.push(Member { ingress, paths: Vec::new() }));
    }
}

/// Adds the hosts of `server-alias` and `from-to-www-redirect`. They replace a host that a rule names only if
/// that rule is in a newer Ingress of another namespace.
fn add_derived_hosts<'a>(hosts: &mut Hosts<'a>, ingress: &'a Ingress<'a>) {
    if ingress.is_canary() {
        return;
    }
    let mut names = ingress.object.spec.rules.iter().flatten().filter_map(|rule| rule.host.as_deref());
    // The solver of a certificate for a derived host joins that host, instead of replacing it.
    let yields = |member: &Member<'_>| member.is_solver() || !member.ingress.may_affect(ingress);
    let mut derive = |name: String, from: &str, is_redirect: bool| {
        let Some(origin) = hosts.get(from) else { return };
        let annotation = if is_redirect { "from-to-www-redirect" } else { "server-alias" };
        if !is_host_pattern(&name) {
            ingress.report(
                "a host is not served",
                &Denial::annotation(annotation, format!("`{name}` must be a DNS name")),
            );
        } else if origin.owner() != Some(ingress.namespace()) {
            ingress.ignore(annotation, &format!("the oldest Ingress of `{from}` is in another namespace"));
        } else if hosts.get(&name).is_none_or(|host| host.members.iter().all(yields)) {
            let mut derived = Host { name: name.clone(), is_redirect, ..origin.clone() };
            let replaced = hosts.remove(&name).unwrap_or_default();
            let (solvers, rivals): (Vec<_>, Vec<_>) =
                replaced.members.into_iter().partition(Member::is_solver);
            derived.members.extend(solvers);
            hosts.insert(name.clone(), derived);
            for rival in rivals.iter().chain(&replaced.canaries) {
                let problem = format!(
                    "the host `{name}` is not served: the older Ingress {} has it from `{annotation}`",
                    ingress.name()
                );
                rival.ingress.warn(Reason::Denied, problem);
                let effect = format!(
                    "annotation `{annotation}` takes the host `{name}` from Ingress {}",
                    rival.ingress.name()
                );
                ingress.warn(Reason::Differs, effect);
            }
        }
    };
    if ingress.is_enabled("from-to-www-redirect") {
        for name in names.clone().filter(|name| is_dns_name(name)) {
            derive(
                name.strip_prefix("www.").map_or_else(|| format!("www.{name}"), str::to_owned),
                name,
                true,
            );
        }
    }
    if let (Some(aliases), Some(name)) = (ingress.text("server-alias"), names.next()) {
        let mut aliases = split_aliases(aliases);
        aliases.by_ref().take(ALIASES_MAX).for_each(|alias| derive(alias.to_ascii_lowercase(), name, false));
        if aliases.next().is_some() {
            ingress.warn(
                Reason::Denied,
                format!("only {ALIASES_MAX} names of `server-alias` are served; write rules for the others"),
            );
        }
    }
}

fn is_host_pattern(name: &str) -> bool {
    name.len() <= 253 && is_dns_name(name.strip_prefix("*.").unwrap_or(name))
}

/// Returns whether `name` is a DNS name in lower case. The last label must begin with a letter, which excludes
/// every spelling of an IP address.
pub(super) fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.split('.').all(is_label)
        && name.rsplit('.').next().is_some_and(|last| last.starts_with(char::is_alphabetic))
}

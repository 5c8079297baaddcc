//! Assigns the TCP and UDP routers of containers to the listeners of their protocol that name no service.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use gogate_config::{
    Refusal,
    document::{HostPattern, generated::StreamRoute},
    reach,
    traefik_expression::{self, Expression, Parser},
};

use super::{
    catalog::{Entry, LabelCatalog, name_in_docker_provider},
    labels::{Labels, Router, Tls},
    names,
    status::Notice,
    surroundings::OtherDocumentParts,
};

/// Resolves all TCP and UDP routers.
pub(super) fn resolve_streams(
    catalog: &LabelCatalog,
    surroundings: &OtherDocumentParts,
    notices: &mut BTreeSet<Notice>,
) -> Vec<StreamRoute> {
    let mut streams = resolve_routers(
        catalog,
        "TCP",
        |labels| &labels.streams,
        |router| tcp_routes(router, surroundings),
        notices,
    );
    streams.extend(resolve_routers(
        catalog,
        "UDP",
        |labels| &labels.udp_routers,
        |router| udp_routes(router, surroundings),
        notices,
    ));
    streams
}

/// Resolves the routers of one protocol. If several routers want the same traffic, containers that run or may
/// restart win, then the higher priority, and then the older labels.
fn resolve_routers(
    catalog: &LabelCatalog,
    protocol: &str,
    routers_of: fn(&Labels) -> &BTreeMap<String, Router>,
    routes_of: impl Fn(&Router) -> Result<Vec<StreamRoute>, String>,
    notices: &mut BTreeSet<Notice>,
) -> Vec<StreamRoute> {
    let routers = catalog
        .entries()
        .flat_map(|entry| routers_of(&entry.labels).iter().map(move |(name, router)| (entry, name, router)));
    let mut routers: Vec<(&Entry, &String, &Router)> = routers.collect();
    routers
        .sort_by_key(|(entry, _, router)| (!entry.holds_names(), Reverse(router.priority), entry.since_ms()));
    let (mut streams, mut owners) = (Vec::new(), HashMap::new());
    for (entry, name, router) in &routers {
        let mut report = |why: &str| {
            notices.insert(Notice::new(
                entry.container(),
                format!("{protocol} router `{name}` is not served: {why}"),
            ));
        };
        let is_ambiguous = routers
            .iter()
            .any(|(other, _, theirs)| theirs.service == router.service && !catalog.share_names(entry, other));
        for mut stream in routes_of(router).map_err(|why| report(&why)).unwrap_or_default() {
            stream.instances = is_ambiguous.then(|| (names::RULES_METADATA_KEY, entry.rules_hash.clone()));
            let key = (stream.listener.clone(), stream.server_name.clone());
            match owners.get(&key) {
                None => {
                    owners.insert(key, (entry.container(), stream.service.clone()));
                    streams.push(stream);
                }
                Some((_, service)) if *service == stream.service => {}
                Some((owner, _)) => report(&format!(
                    "container {owner} has the same rule on the listener {}",
                    stream.listener
                )),
            }
        }
    }
    streams
}

/// Returns the name that the router's service has in the labels.
fn service_of(router: &Router) -> Result<String, &'static str> {
    let service = name_in_docker_provider(&router.service).filter(|_| !router.service.is_empty());
    service.ok_or("name one of the container's services")
}

fn uses_listener(router: &Router, listener: &str) -> bool {
    router.entry_points.is_empty()
        || router.entry_points.iter().any(|point| point.eq_ignore_ascii_case(listener))
}

fn udp_routes(router: &Router, surroundings: &OtherDocumentParts) -> Result<Vec<StreamRoute>, String> {
    let service = names::udp_service_name(&service_of(router)?);
    if surroundings.streams.values().any(|services| services.contains(&service)) {
        return Ok(Vec::new());
    }
    let declared = surroundings.document.services.get(&service);
    if declared.is_some_and(|declared| declared.tls.is_some() || declared.send_proxy_protocol.is_some()) {
        return Err(format!("remove `tls` and `send_proxy_protocol` from the service `{service}`"));
    }
    let listeners = surroundings.unassigned_udp_listeners.iter().filter(|name| uses_listener(router, name));
    let streams: Vec<_> = listeners
        .map(|listener| StreamRoute {
            listener: listener.clone(),
            server_name: HostPattern::Any,
            service: service.clone(),
            instances: None,
        })
        .collect();
    if streams.is_empty() {
        let point = router.entry_points.first().map_or("for it", String::as_str);
        return Err(format!(
            "declare a listener {point} with `protocol: udp` and no `service`, or name `{service}` as `service` of a `udp` listener"
        ));
    }
    Ok(streams)
}

fn tcp_routes(router: &Router, surroundings: &OtherDocumentParts) -> Result<Vec<StreamRoute>, String> {
    let service = names::tcp_service_name(&service_of(router)?);
    if surroundings.streams.values().any(|services| services.contains(&service)) {
        return Ok(Vec::new());
    }
    let by_hand = format!("or name `{service}` as `service` or in `sni` of a listener");
    let hosts = server_names(&router.rule)
        .ok_or_else(|| format!("use only `HostSNI` and `||` in its rule, {by_hand}"))?;
    if !router.is_passthrough && hosts != [HostPattern::Any] {
        return Err(format!("a server name in its rule requires `tls.passthrough`: use `*`, {by_hand}"));
    }
    let terminates_tls = router.tls == Tls::Only && !router.is_passthrough;
    let mut streams = Vec::new();
    for (listener, is_tls) in &surroundings.unassigned_listeners {
        if uses_listener(router, listener) && *is_tls == terminates_tls {
            streams.extend(hosts.iter().map(|host| StreamRoute {
                listener: listener.clone(),
                server_name: host.clone(),
                service: service.clone(),
                instances: None,
            }));
        }
    }
    if streams.is_empty() {
        let point = router.entry_points.first().map_or("for it", String::as_str);
        let tls = if terminates_tls { ", `tls`" } else { "" };
        return Err(format!(
            "declare a listener {point} with `protocol: tcp`{tls} and no `service`, {by_hand}"
        ));
    }
    Ok(streams)
}

/// The server names that a rule matches, or `None` if the rule is more than a list of alternatives.
struct ServerNames(Option<Vec<HostPattern>>);

impl Expression for ServerNames {
    fn negation(_: Self) -> Self {
        Self(None)
    }

    fn conjunction(mut operands: Vec<Self>) -> Self {
        operands.pop().filter(|_| operands.is_empty()).unwrap_or(Self(None))
    }

    fn disjunction(operands: Vec<Self>) -> Self {
        let lists: Option<Vec<Vec<HostPattern>>> = operands.into_iter().map(|names| names.0).collect();
        Self(lists.map(|lists| lists.concat()))
    }
}

/// Parses a rule that consists of `HostSNI` alternatives. Returns `None` for any other rule.
fn server_names(rule: &str) -> Option<Vec<HostPattern>> {
    traefik_expression::parse::<ServerNames>(&rule.to_ascii_lowercase(), None, &parse_host_sni).ok()?.0
}

/// Parses a `HostSNI` matcher in lower case. The quotes around a name are optional.
fn parse_host_sni(parser: &mut Parser<'_>) -> Result<ServerNames, Refusal> {
    parser.require("hostsni(")?;
    let names = parser.take_until(")")?.split(',').map(|name| match name.trim().trim_matches(['`', '"']) {
        "*" => Some(HostPattern::Any),
        name => reach(&format!("{name}:1")).ok().map(|_| HostPattern::Exact(name.to_owned())),
    });
    Ok(ServerNames(names.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tcp_rule_may_only_list_server_names() {
        let exact = |name: &str| HostPattern::Exact(name.to_owned());
        assert_eq!(
            server_names("HostSNI(`A.test`, \"b.test\") || HostSNI(`*`)"),
            Some(vec![exact("a.test"), exact("b.test"), HostPattern::Any])
        );
        for rule in ["!HostSNI(`a.test`)", "HostSNI(`a.test`) && HostSNI(`*`)", "ClientIP(`::1`)", ""] {
            assert_eq!(server_names(rule), None, "{rule}");
        }
    }
}

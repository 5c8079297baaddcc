//! Where all nodes reach a port of a container: at its address in a network, or where the machine publishes it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use super::container::{Container, Network};

/// Where this node stands.
#[derive(Debug, Default)]
pub(super) struct Viewpoint {
    /// At which other nodes reach it; none: it is a cluster of one.
    pub(super) advertised: Option<IpAddr>,
    /// Those of the container that it runs in; empty: it has the machine's.
    pub(super) networks: BTreeMap<String, Network>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reached {
    pub(super) address: SocketAddr,
    /// Whether it is a port of the machine, which no other container gets by chance.
    pub(super) is_published: bool,
    /// Who may not reach it, and what to do.
    pub(super) doubt: Option<&'static str>,
}

const ONE_NODE: &str = "only nodes on its machine reach it, and on others its address may be another container's: \
    publish its port, or put it and the nodes into one network";
const OTHER_NETWORK: &str = "it is in no network that gogate's container is in: add it to one";

impl Viewpoint {
    /// `network`: the one that a label or the node file names. None: it has no address.
    pub(super) fn reach(&self, container: &Container, port: u16, network: Option<&str>) -> Option<Reached> {
        // Nodes in containers that know each other by the addresses of these share their networks.
        let machine = self.advertised.filter(|own| self.networks.values().all(|known| known.address != *own));
        let gateway = self.networks.values().find_map(|network| network.gateway);
        let host = machine.or(gateway).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let at_host = |address| Reached { address, is_published: true, doubt: None };
        if container.network_mode == "host" {
            return Some(at_host(SocketAddr::new(host, port)));
        }
        let published = container.ports.get(&port).into_iter().flatten().find_map(|&(bound, port)| {
            let address = if bound.is_unspecified() { host } else { bound };
            (host.is_loopback() || !address.is_loopback()).then(|| at_host(SocketAddr::new(address, port)))
        });
        let Some((name, network)) = self.network_of(container, network) else { return published };
        let doubt = match machine {
            Some(machine) if network.has(machine) => None,
            Some(_) if published.is_some() => return published,
            Some(machine) if !machine.is_loopback() => Some(ONE_NODE),
            _ if self.networks.is_empty() || self.networks.contains_key(name) => None,
            _ if published.is_some() => return published,
            _ => Some(OTHER_NETWORK),
        };
        Some(Reached { address: SocketAddr::new(network.address, port), is_published: false, doubt })
    }

    fn network_of<'a>(
        &self,
        container: &'a Container,
        named: Option<&str>,
    ) -> Option<(&'a String, &'a Network)> {
        let all = &container.networks;
        // Compose puts the project before the names of its networks.
        let of_project = container.label("com.docker.compose.project").zip(named);
        let of_project = of_project.map(|(project, name)| format!("{project}_{name}"));
        let named = named.into_iter().chain(of_project.as_deref()).find_map(|name| all.get_key_value(name));
        let is_shared = |(name, network): &(&String, &Network)| {
            self.networks.contains_key(*name) || self.advertised.is_some_and(|own| network.has(own))
        };
        named.or_else(|| all.iter().find(is_shared)).or_else(|| all.first_key_value())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn container(networks: &[(&str, &str)], published_at: Option<&str>) -> Container {
        let network = |(name, address): &(&str, &str)| {
            ((*name).to_owned(), json!({ "IPAddress": address, "IPPrefixLen": 16, "Gateway": "172.18.0.1" }))
        };
        let networks: serde_json::Map<_, _> = networks.iter().map(network).collect();
        let ports =
            json!({ "80/tcp": published_at.map(|host| json!([{ "HostIp": host, "HostPort": "8000" }])) });
        Container::of("a", &json!({ "NetworkSettings": { "Networks": networks, "Ports": ports } }))
    }

    fn check(advertised: Option<&str>, own: &[(&str, &str)], of: &Container, expected: (&str, Option<&str>)) {
        let advertised = advertised.map(|address| address.parse().unwrap());
        let viewpoint = Viewpoint { advertised, networks: container(own, None).networks };
        let reached = viewpoint.reach(of, 80, None).unwrap();
        assert_eq!((reached.address.to_string().as_str(), reached.doubt), expected);
    }

    #[test]
    fn one_machine_uses_the_network_that_gogate_is_in() {
        let shop = container(&[("back", "172.19.0.5"), ("front", "172.18.0.5")], Some("0.0.0.0"));
        let own = [("front", "172.18.0.2"), ("peers", "172.20.0.2")];
        check(None, &[], &shop, ("172.19.0.5:80", None));
        check(None, &own, &shop, ("172.18.0.5:80", None));
        check(Some("172.20.0.2"), &own, &shop, ("172.18.0.5:80", None));
        let apart = container(&[("back", "172.19.0.5")], None);
        check(None, &own, &apart, ("172.19.0.5:80", Some(OTHER_NETWORK)));
    }

    #[test]
    fn several_machines_use_the_published_port_and_say_what_only_one_reaches() {
        let shop = |published_at| container(&[("front", "172.18.0.5")], published_at);
        let node = Some("10.0.0.1");
        check(node, &[], &shop(Some("0.0.0.0")), ("10.0.0.1:8000", None));
        check(node, &[("front", "172.18.0.2")], &shop(Some("10.1.0.1")), ("10.1.0.1:8000", None));
        check(node, &[], &shop(Some("127.0.0.1")), ("172.18.0.5:80", Some(ONE_NODE)));
        check(node, &[], &shop(None), ("172.18.0.5:80", Some(ONE_NODE)));
        check(node, &[], &container(&[("lan", "10.0.0.77")], None), ("10.0.0.77:80", None));
    }
}

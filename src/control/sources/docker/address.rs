//! Chooses the address at which all nodes can reach a container's port, either in a container network or
//! published on the host.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use super::container::{Container, Network};

/// This node's own address and networks, which determine the container addresses that it can reach.
#[derive(Debug, Default)]
pub(super) struct NodeLocation {
    /// The IP address advertised to peers, or `None` on a standalone node.
    pub(super) advertised: Option<IpAddr>,
    /// The networks of the container that this node runs in. Empty if the node uses the host's network.
    pub(super) networks: BTreeMap<String, Network>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ContainerAddress {
    pub(super) address: SocketAddr,
    /// Whether the address is a port published on the host. Unlike a container's IP address, Docker does not
    /// reassign it to another container by accident.
    pub(super) is_published: bool,
    /// A warning for the operator if some nodes may be unable to reach the address.
    pub(super) warning: Option<&'static str>,
}

const HOST_LOCAL_ADDRESS_WARNING: &str = "only nodes on its machine reach it, and on others its address may be another container's: \
    publish its port, or put it and the nodes into one network";
const NO_SHARED_NETWORK_WARNING: &str =
    "the container shares no network with gogate's container: add it to one";

impl NodeLocation {
    /// Chooses the address for a container's port, preferring `network` among its networks. Returns `None` if
    /// the container has no address.
    pub(super) fn reachable_address(
        &self,
        container: &Container,
        port: u16,
        network: Option<&str>,
    ) -> Option<ContainerAddress> {
        // Use the node's advertised IP address as the Docker host's address, unless it is the address of the
        // container that this node runs in.
        let machine = self.advertised.filter(|own| self.networks.values().all(|known| known.address != *own));
        let gateway = self.networks.values().find_map(|network| network.gateway);
        let host = machine.or(gateway).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let at_host = |address| ContainerAddress { address, is_published: true, warning: None };
        if container.network_mode == "host" {
            return Some(at_host(SocketAddr::new(host, port)));
        }
        let published = container.ports.get(&port).into_iter().flatten().find_map(|&(bound, port)| {
            let address = if bound.is_unspecified() { host } else { bound };
            (host.is_loopback() || !address.is_loopback()).then(|| at_host(SocketAddr::new(address, port)))
        });
        let Some((name, network)) = self.select_container_network(container, network) else {
            return published;
        };
        let warning = match machine {
            Some(machine) if network.subnet_contains(machine) => None,
            Some(_) if published.is_some() => return published,
            Some(machine) if !machine.is_loopback() => Some(HOST_LOCAL_ADDRESS_WARNING),
            _ if self.networks.is_empty() || self.networks.contains_key(name) => None,
            _ if published.is_some() => return published,
            _ => Some(NO_SHARED_NETWORK_WARNING),
        };
        Some(ContainerAddress {
            address: SocketAddr::new(network.address, port),
            is_published: false,
            warning,
        })
    }

    fn select_container_network<'a>(
        &self,
        container: &'a Container,
        named: Option<&str>,
    ) -> Option<(&'a String, &'a Network)> {
        let all = &container.networks;
        // Also look for the network as `PROJECT_NAME`, because Docker Compose prefixes network names with the
        // project name.
        let of_project = container.label("com.docker.compose.project").zip(named);
        let of_project = of_project.map(|(project, name)| format!("{project}_{name}"));
        let named = named.into_iter().chain(of_project.as_deref()).find_map(|name| all.get_key_value(name));
        let is_shared = |(name, network): &(&String, &Network)| {
            self.networks.contains_key(*name)
                || self.advertised.is_some_and(|own| network.subnet_contains(own))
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
        Container::from_inspect_json(
            "a",
            &json!({ "NetworkSettings": { "Networks": networks, "Ports": ports } }),
        )
    }

    fn assert_chosen_address(
        advertised: Option<&str>,
        own: &[(&str, &str)],
        of: &Container,
        expected: (&str, Option<&str>),
    ) {
        let advertised = advertised.map(|address| address.parse().unwrap());
        let location = NodeLocation { advertised, networks: container(own, None).networks };
        let reached = location.reachable_address(of, 80, None).unwrap();
        assert_eq!((reached.address.to_string().as_str(), reached.warning), expected);
    }

    #[test]
    fn a_single_host_prefers_the_network_shared_with_gogate() {
        let shop = container(&[("back", "172.19.0.5"), ("front", "172.18.0.5")], Some("0.0.0.0"));
        let own = [("front", "172.18.0.2"), ("peers", "172.20.0.2")];
        assert_chosen_address(None, &[], &shop, ("172.19.0.5:80", None));
        assert_chosen_address(None, &own, &shop, ("172.18.0.5:80", None));
        assert_chosen_address(Some("172.20.0.2"), &own, &shop, ("172.18.0.5:80", None));
        let apart = container(&[("back", "172.19.0.5")], None);
        assert_chosen_address(None, &own, &apart, ("172.19.0.5:80", Some(NO_SHARED_NETWORK_WARNING)));
    }

    #[test]
    fn multiple_hosts_use_published_ports_and_warn_about_host_local_addresses() {
        let shop = |published_at| container(&[("front", "172.18.0.5")], published_at);
        let node = Some("10.0.0.1");
        assert_chosen_address(node, &[], &shop(Some("0.0.0.0")), ("10.0.0.1:8000", None));
        assert_chosen_address(
            node,
            &[("front", "172.18.0.2")],
            &shop(Some("10.1.0.1")),
            ("10.1.0.1:8000", None),
        );
        assert_chosen_address(
            node,
            &[],
            &shop(Some("127.0.0.1")),
            ("172.18.0.5:80", Some(HOST_LOCAL_ADDRESS_WARNING)),
        );
        assert_chosen_address(node, &[], &shop(None), ("172.18.0.5:80", Some(HOST_LOCAL_ADDRESS_WARNING)));
        assert_chosen_address(node, &[], &container(&[("lan", "10.0.0.77")], None), ("10.0.0.77:80", None));
    }
}

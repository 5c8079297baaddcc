//! The command-line options that affect the translation.

use std::{
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use clap::{Parser, ValueEnum};

use crate::resources::{QualifiedName, object::Object};

/// Describes the gogate installation that the controller configures.
#[derive(Debug, Clone, Parser)]
pub struct Settings {
    /// The prefix of the names of the controller's Lease and Services
    #[arg(long, default_value = "gogate")]
    pub name: String,
    /// The namespace of the gateway's pods, in which the Lease and the Services are created
    #[arg(long, env = "POD_NAMESPACE", default_value = "default")]
    pub namespace: String,
    /// The labels of the gateway's pods
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label, default_value = "app.kubernetes.io/name=gogate")]
    pub node_selector: Vec<(String, String)>,
    /// The address on which the nodes listen. With `node.dual_stack`, which the chart sets, 0.0.0.0 includes IPv6
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    pub listen_ip: IpAddr,
    /// The ports of the nodes to which the ports of Gateways are mapped
    #[arg(long, value_name = "FIRST-LAST", value_parser = parse_port_range, default_value = "20000-29999")]
    pub gateway_ports: RangeInclusive<u16>,
    /// The type of each Gateway's Service
    #[arg(long, value_name = "TYPE", value_parser = ["LoadBalancer", "NodePort", "ClusterIP"], default_value = "LoadBalancer")]
    pub service_type: String,
    /// The externalTrafficPolicy of each Gateway's Service. Local preserves the addresses of clients
    #[arg(long, value_name = "POLICY", value_parser = ["Local", "Cluster"])]
    pub external_traffic_policy: Option<String>,
    /// The Service whose address is written into the status of Ingresses
    #[arg(long, value_name = "NAME")]
    pub ingress_service: Option<String>,
    /// The port on which the nodes serve Ingresses over HTTP
    #[arg(long, value_name = "PORT", default_value_t = 10080)]
    pub ingress_http_port: u16,
    /// The port on which the nodes serve Ingresses over HTTPS
    #[arg(long, value_name = "PORT", default_value_t = 10443)]
    pub ingress_https_port: u16,
    /// Expect the PROXY protocol from trusted proxies on both Ingress ports
    #[arg(long)]
    pub ingress_proxy_protocol: bool,
    /// The TLS Secret for Ingress hosts that have no certificate of their own
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub default_certificate: Option<QualifiedName>,
    /// The ExternalName Services that an Ingress may use as backends
    #[arg(long, value_name = "WHICH", default_value = "allow")]
    pub external_names: ExternalNames,
    /// Let the regular expressions, TLS and client authentication of an Ingress also apply to older Ingresses of other
    /// namespaces on the same host, as in ingress-nginx. The expressions of an HTTPRoute then also precede all older prefixes
    #[arg(long)]
    pub merge_namespaces: bool,
}

/// Restricts where ExternalName Services may lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExternalNames {
    /// All of them
    Allow,
    /// Those that do not name a Service or Pod of another namespace
    OutsideCluster,
    /// None
    Deny,
}

impl Settings {
    /// Returns whether a class that names gogate's controller belongs to this installation. A class without the annotation
    /// `gogate.dev/installation` belongs to every installation.
    pub(crate) fn serves_class<S>(&self, class: &Object<S>) -> bool {
        let installation = class.annotations.get("gogate.dev/installation");
        installation.is_none_or(|value| value.split_once('/') == Some((&self.namespace, &self.name)))
    }

    pub(crate) fn listen_address(&self, port: u16) -> String {
        SocketAddr::new(self.listen_ip, port).to_string()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self::parse_from(["gogate-kubernetes", "--namespace=default"])
    }
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let range = text.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    range
        .filter(|range| !range.is_empty() && *range.start() > 0)
        .ok_or("expected a range such as 20000-29999")
}

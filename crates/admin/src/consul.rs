//! Compatibility with Consul's clients: the HTTP API, the DNS server and the probes of health checks.

pub(crate) mod api;
pub mod dns;
mod dns_socket;
mod probe;
mod probe_target;
pub mod probes;

/// The datacenter name that the cluster reports to Consul clients.
pub(super) const DATACENTER: &str = "dc1";

/// Returns whether a datacenter name refers to this cluster, either as Consul's default or as the cluster's
/// name.
pub(super) fn is_datacenter(name: &str, cluster_name: &str) -> bool {
    name.eq_ignore_ascii_case(DATACENTER) || name.eq_ignore_ascii_case(cluster_name)
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
pub(super) fn host_and_port(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

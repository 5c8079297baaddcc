//! Compatibility with Consul's clients: the HTTP API, the DNS server and the probes of health checks.

pub(crate) mod api;
pub mod dns;
mod probe;
pub mod probes;

/// What the cluster is called where Consul has a datacenter.
pub(super) const DATACENTER: &str = "dc1";

/// Whether a client means this cluster: by Consul's default, or by its name.
pub(super) fn is_datacenter(name: &str, cluster_name: &str) -> bool {
    name.eq_ignore_ascii_case(DATACENTER) || name.eq_ignore_ascii_case(cluster_name)
}

/// The parts of `host:port`, an address of IPv6 without its brackets.
pub(super) fn host_and_port(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

//! A DNS server for `NAME.service.consul`, over UDP and TCP. It returns the non-critical instances in random
//! order.
//!
//! Answers come from the local replica, even without a quorum, and have a TTL of 0. The server does not
//! recurse, and refuses names outside `consul`. Response sizes, TCP connections and their idle time are
//! limited.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{
    Cluster,
    state::{CheckStatus, Instance, Registry},
};
use rand::seq::SliceRandom;
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE,
    rdata::{CNAME, OPT, RData, SOA, SRV},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
};

use super::{DATACENTER, host_and_port, is_datacenter};

/// Maximum UDP response size with EDNS, which avoids IP fragmentation (RFC 9715).
const UDP_BYTES_MAX: u16 = 1232;
const UDP_BYTES_WITHOUT_EDNS: u16 = 512;

/// Maximum number of instances in one response. Larger services return a random sample.
const INSTANCES_PER_RESPONSE_MAX: usize = 500;

/// Maximum number of TCP connections. Further connections are closed immediately.
const TCP_CONNECTIONS_MAX: usize = 64;

/// Timeout for receiving a query over TCP and sending the response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after `accept` fails, usually because file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The TCP and UDP sockets of the DNS server.
pub struct Sockets {
    tcp: TcpListener,
    udp: UdpSocket,
}

#[derive(Clone)]
struct ConsulDnsResponder {
    cluster: Cluster,
    cluster_name: Arc<str>,
}

/// A parsed query name.
#[derive(Debug, PartialEq)]
enum QueryName {
    /// `[TAG.]NAME`, not yet split, because a service name may itself contain dots.
    Service(String),
    /// `_NAME._TAG` (RFC 2782), where `_tcp` means that there is no tag.
    Tagged(String, Option<String>),
    /// An IP address encoded as `HEX.addr`, as in the targets of SRV records.
    Address(IpAddr),
    /// A name that has subdomains but no records, such as `service.consul`.
    Parent,
    Nonexistent,
    /// A name outside the `consul` zone.
    OutsideZone,
}

/// The host, port and weight of an instance.
type HostPortWeight = (String, u16, u16);

/// Answers DNS queries until the future is dropped.
pub async fn serve(sockets: Sockets, cluster: Cluster, cluster_name: String) {
    let zone = ConsulDnsResponder { cluster, cluster_name: cluster_name.into() };
    let (mut connections, mut query) = (JoinSet::new(), [0; UDP_BYTES_MAX as usize]);
    loop {
        tokio::select! {
            received = sockets.udp.recv_from(&mut query) => {
                if let Ok((length, from)) = received && let Some(response) = zone.respond(&query[..length], true) {
                    // Ignore a send error, because UDP clients retry.
                    let _ = sockets.udp.send_to(&response, from).await;
                }
                tokio::task::yield_now().await;
            }
            accepted = sockets.tcp.accept() => {
                while connections.try_join_next().is_some() {}
                match accepted {
                    Ok((stream, _)) if connections.len() < TCP_CONNECTIONS_MAX => {
                        connections.spawn(zone.clone().serve(stream));
                    }
                    Ok(_) => {}
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        }
    }
}

fn parse_query_name(name: &str, cluster_name: &str) -> QueryName {
    let name = name.to_ascii_lowercase();
    let labels: Vec<&str> = name.split('.').collect();
    let labels = match &labels[..] {
        [rest @ .., kind, datacenter, "consul"]
            if matches!(*kind, "service" | "addr") && is_datacenter(datacenter, cluster_name) =>
        {
            &labels[..=rest.len()]
        }
        [rest @ .., "consul"] => rest,
        _ => return QueryName::OutsideZone,
    };
    match labels {
        [] | ["service" | "addr"] => QueryName::Parent,
        [datacenter] if is_datacenter(datacenter, cluster_name) => QueryName::Parent,
        [hex, "addr"] => match (hex.len(), u32::from_str_radix(hex, 16), u128::from_str_radix(hex, 16)) {
            (8, Ok(bits), _) => QueryName::Address(Ipv4Addr::from_bits(bits).into()),
            (32, _, Ok(bits)) => QueryName::Address(Ipv6Addr::from_bits(bits).into()),
            _ => QueryName::Nonexistent,
        },
        [name, tag, "service"] | [name, tag] if name.starts_with('_') && tag.starts_with('_') => {
            QueryName::Tagged(name[1..].to_owned(), (*tag != "_tcp").then(|| tag[1..].to_owned()))
        }
        [rest @ .., "service"] => QueryName::Service(rest.join(".")),
        _ => QueryName::Nonexistent,
    }
}

/// Returns the non-critical instances of a service that have the tag. Case is ignored.
fn healthy_instances(registry: &Registry, name: &str, tag: Option<&str>) -> Vec<Arc<Instance>> {
    let name = registry.canonical_service_name(name);
    let has_tag =
        |own: &Arc<Instance>| tag.is_none_or(|tag| own.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)));
    let healthy = registry.listed_of(name).filter(|listed| listed.status() != CheckStatus::Critical);
    healthy.map(|listed| listed.instance).filter(has_tag).collect()
}

fn resource_record<'a>(name: &Name<'a>, data: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(name.clone(), CLASS::IN, 0, data)
}

fn a_or_aaaa_record_data(address: IpAddr) -> RData<'static> {
    match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    }
}

fn owned_name(name: &str) -> Name<'static> {
    Name::new_unchecked(name).into_owned()
}

/// Builds the answer records for a question, each with its optional additional record.
fn answer_records<'a>(
    name: &Name<'a>,
    kind: QTYPE,
    targets: &[HostPortWeight],
) -> Vec<(ResourceRecord<'a>, Option<ResourceRecord<'a>>)> {
    if kind == QTYPE::TYPE(TYPE::SRV) {
        let server = |(host, port, weight): &HostPortWeight| {
            let address = host.parse::<IpAddr>().ok();
            let target = owned_name(&match address {
                Some(IpAddr::V4(address)) => format!("{:08x}.addr.{DATACENTER}.consul", address.to_bits()),
                Some(IpAddr::V6(address)) => format!("{:032x}.addr.{DATACENTER}.consul", address.to_bits()),
                None => host.clone(),
            });
            let additional = address.map(|address| resource_record(&target, a_or_aaaa_record_data(address)));
            (
                resource_record(name, RData::SRV(SRV { priority: 1, weight: *weight, port: *port, target })),
                additional,
            )
        };
        return targets.iter().map(server).collect();
    }
    let mut addresses: Vec<IpAddr> = targets.iter().filter_map(|(host, ..)| host.parse().ok()).collect();
    if addresses.is_empty() {
        // Return a single CNAME, because a name with a CNAME may have no other records (RFC 1034, section
        // 3.6.2).
        let alias = targets.first().map(|(host, ..)| RData::CNAME(CNAME(owned_name(host))));
        return alias.map(|alias| (resource_record(name, alias), None)).into_iter().collect();
    }
    let mut seen = BTreeSet::new();
    let is_asked = |address: &IpAddr| {
        kind == QTYPE::ANY || kind == QTYPE::TYPE(a_or_aaaa_record_data(*address).type_code())
    };
    addresses.retain(|address| is_asked(address) && seen.insert(*address));
    addresses
        .into_iter()
        .map(|address| (resource_record(name, a_or_aaaa_record_data(address)), None))
        .collect()
}

/// Builds the SOA record for negative responses. Its TTL of 0 disables negative caching (RFC 2308).
fn start_of_authority() -> ResourceRecord<'static> {
    let (mname, rname) = (owned_name("ns.consul"), owned_name("hostmaster.consul"));
    let data = SOA { mname, rname, serial: 1, refresh: 3600, retry: 600, expire: 86_400, minimum: 0 };
    resource_record(&owned_name("consul"), RData::SOA(data))
}

impl Sockets {
    /// Binds a UDP socket to the same address as `tcp`.
    ///
    /// # Errors
    /// Fails if the UDP port is in use.
    pub fn beside(tcp: std::net::TcpListener) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind(tcp.local_addr()?)?;
        udp.set_nonblocking(true)?;
        Ok(Self { tcp: TcpListener::from_std(tcp)?, udp: UdpSocket::from_std(udp)? })
    }
}

impl ConsulDnsResponder {
    /// Serves a TCP connection until it closes or times out.
    async fn serve(self, mut stream: TcpStream) {
        while let Ok(Some(())) = tokio::time::timeout(QUERY_TIMEOUT, self.serve_tcp_query(&mut stream)).await
        {
        }
    }

    async fn serve_tcp_query(&self, stream: &mut TcpStream) -> Option<()> {
        let length = stream.read_u16().await.ok().filter(|length| *length <= UDP_BYTES_MAX)?;
        let mut query = vec![0; length.into()];
        stream.read_exact(&mut query).await.ok()?;
        let response = self.respond(&query, false)?;
        let length = u16::try_from(response.len()).ok()?.to_be_bytes();
        stream.write_all(&[&length[..], &response].concat()).await.ok()
    }

    /// Builds the response to a DNS packet. Returns `None` if the packet is not a valid query.
    fn respond(&self, query: &[u8], is_udp: bool) -> Option<Vec<u8>> {
        let query = Packet::parse(query).ok().filter(|query| !query.has_flags(PacketFlag::RESPONSE))?;
        let mut response = Packet::new_reply(query.id());
        *response.opcode_mut() = query.opcode();
        if query.has_flags(PacketFlag::RECURSION_DESIRED) {
            response.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        *response.opt_mut() =
            query.opt().map(|_| OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0 });
        let [question] = &query.questions[..] else {
            *response.rcode_mut() = RCODE::FormatError;
            return response.build_bytes_vec().ok();
        };
        response.questions.push(question.clone());
        let found = match query.opcode() {
            OPCODE::StandardQuery => self.resolve_targets(&question.qname.to_string()),
            _ => Err(RCODE::NotImplemented),
        };
        *response.rcode_mut() = found.as_ref().err().copied().unwrap_or(RCODE::NoError);
        let mut answers =
            answer_records(&question.qname, question.qtype, found.as_deref().unwrap_or_default());
        if matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
            response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
            response.name_servers.extend(answers.is_empty().then(start_of_authority));
        }
        let udp_limit =
            query.opt().map_or(0, |opt| opt.udp_packet_size).clamp(UDP_BYTES_WITHOUT_EDNS, UDP_BYTES_MAX);
        let bytes_max = usize::from(if is_udp { udp_limit } else { u16::MAX });
        loop {
            response.answers = answers.iter().map(|(answer, _)| answer.clone()).collect();
            response.additional_records = answers.iter().filter_map(|(_, more)| more.clone()).collect();
            let bytes = response.build_bytes_vec_compressed().ok()?;
            if bytes.len() <= bytes_max || answers.is_empty() {
                return Some(bytes);
            }
            answers.truncate(answers.len() * bytes_max / bytes.len());
            if is_udp {
                response.set_flags(PacketFlag::TRUNCATION);
            }
        }
    }

    /// Resolves a query name to its targets, or to an error code.
    fn resolve_targets(&self, name: &str) -> Result<Vec<HostPortWeight>, RCODE> {
        let find = |name: &str, tag: Option<&str>| {
            self.cluster.read(|state| healthy_instances(state.registry(), name, tag))
        };
        let mut instances = match parse_query_name(name, &self.cluster_name) {
            QueryName::OutsideZone => return Err(RCODE::Refused),
            // A removed node's data is no longer updated. SERVFAIL makes the resolver try its next server.
            _ if self.cluster.is_removed() => return Err(RCODE::ServerFailure),
            QueryName::Nonexistent => return Err(RCODE::NameError),
            QueryName::Parent => return Ok(Vec::new()),
            QueryName::Address(address) => return Ok(vec![(address.to_string(), 0, 0)]),
            QueryName::Tagged(name, tag) => find(&name, tag.as_deref()),
            QueryName::Service(whole) => match (find(&whole, None), whole.rsplit_once('.')) {
                (none, Some((tag, name))) if none.is_empty() => find(name, Some(tag)),
                (found, _) => found,
            },
        };
        let (some, _) = instances.partial_shuffle(&mut rand::rng(), INSTANCES_PER_RESPONSE_MAX);
        let target = |instance: &Arc<Instance>| {
            let (host, port) = host_and_port(&instance.address);
            (host.to_owned(), port, u16::try_from(instance.weight).unwrap_or(u16::MAX))
        };
        if some.is_empty() { Err(RCODE::NameError) } else { Ok(some.iter().map(target).collect()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_names_are_parsed_as_in_consul() {
        let service = |name: &str| QueryName::Service(name.to_owned());
        for (name, expected) in [
            ("API.Service.Consul", service("api")),
            ("v2.api.service.dc1.consul", service("v2.api")),
            ("api.service.prod.consul", service("api")),
            ("service.service.consul", service("service")),
            ("api.service.dc2.consul", QueryName::Nonexistent),
            ("_api._tcp.service.consul", QueryName::Tagged("api".into(), None)),
            ("_api._v2.consul", QueryName::Tagged("api".into(), Some("v2".into()))),
            ("7f000001.addr.dc1.consul", QueryName::Address(Ipv4Addr::LOCALHOST.into())),
            ("7f01.addr.consul", QueryName::Nonexistent),
            ("service.dc1.consul", QueryName::Parent),
            ("consul", QueryName::Parent),
            ("api.service.consul.example", QueryName::OutsideZone),
            ("", QueryName::OutsideZone),
        ] {
            assert_eq!(parse_query_name(name, "prod"), expected, "{name}");
        }
    }
}

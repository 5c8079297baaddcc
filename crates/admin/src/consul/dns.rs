//! A DNS server for `NAME.service.consul`, over UDP and TCP. It returns the non-critical instances in random
//! order. If they do not fit, a client always gets the same subset, because load balancers such as HAProxy
//! remove a server that is missing from a response.
//!
//! Answers come from the local replica, even without a quorum, and have a TTL of 0. The server refuses names
//! outside `consul`, and resolves only the host names of instances. Response sizes, TCP connections and their
//! idle time are limited.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use gogate_cluster::{
    Cluster,
    state::{CheckStatus, InstanceHealth, Registry},
};
use gogate_control::resolver::Resolver;
use rand::seq::{IndexedRandom, SliceRandom};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, SimpleDnsError, TYPE,
    header_buffer,
    rdata::{CNAME, OPT, RData, SOA, SRV},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::JoinSet,
};

use super::{
    DATACENTER,
    dns_socket::{DnsSocket, QueryPath, RECEIVE_BUFFER_BYTES},
    host_and_port, is_datacenter,
};

/// Maximum size of a query.
const QUERY_BYTES_MAX: u16 = 1232;

/// Maximum size of a UDP response, whatever the client accepts. It is the most that HAProxy accepts, which
/// never retries over TCP.
const UDP_BYTES_MAX: u16 = 8192;
const UDP_BYTES_WITHOUT_EDNS: u16 = 512;

/// Maximum number of instances in one response.
const INSTANCES_PER_RESPONSE_MAX: usize = 500;

/// Maximum number of concurrent lookups of instances' host names. At the limit, or after the timeout, a
/// response has the name without its addresses.
const HOST_LOOKUPS_MAX: usize = 32;
const HOST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of UDP queries in progress. Further queries wait in the socket's buffer.
const UDP_QUERIES_MAX: usize = 2 * HOST_LOOKUPS_MAX;

/// Maximum number of TCP connections. Further connections are closed immediately.
const TCP_CONNECTIONS_MAX: usize = 64;

/// Timeout for receiving a query over TCP and sending the response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after `accept` fails, usually because file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The TCP and UDP sockets of the DNS server.
pub struct Sockets {
    tcp: TcpListener,
    udp: DnsSocket,
    dns_servers: Vec<SocketAddr>,
}

#[derive(Clone)]
struct ConsulDnsResponder {
    cluster: Cluster,
    cluster_name: Arc<str>,
    dns_servers: Arc<[SocketAddr]>,
    host_lookups: Arc<Semaphore>,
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

/// An answer record, with the records that accompany it in the additional section.
type Answer<'a> = (ResourceRecord<'a>, Vec<ResourceRecord<'a>>);

/// Answers DNS queries until the future is dropped.
pub async fn serve(sockets: Sockets, cluster: Cluster, cluster_name: String) {
    let zone = ConsulDnsResponder {
        cluster,
        cluster_name: cluster_name.into(),
        dns_servers: sockets.dns_servers.into(),
        host_lookups: Arc::new(Semaphore::new(HOST_LOOKUPS_MAX)),
    };
    let (mut connections, mut buffer) = (JoinSet::new(), vec![0; RECEIVE_BUFFER_BYTES]);
    let mut udp_queries = FuturesUnordered::new();
    loop {
        tokio::select! {
            received = sockets.udp.receive(&mut buffer), if udp_queries.len() < UDP_QUERIES_MAX => {
                if let Ok((path, queries)) = received {
                    let queries = queries.into_iter().filter(|query| query.len() <= QUERY_BYTES_MAX.into());
                    udp_queries.extend(queries.map(|query| zone.serve_udp_query(&sockets.udp, query, path)));
                }
            }
            Some(()) = udp_queries.next() => tokio::task::yield_now().await,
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
fn healthy_instances(registry: &Registry, name: &str, tag: Option<&str>) -> Vec<InstanceHealth> {
    let has_tag = |listed: &InstanceHealth| {
        tag.is_none_or(|tag| listed.instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)))
    };
    registry
        .listed_ignoring_case(name)
        .filter(|listed| listed.status() != CheckStatus::Critical && has_tag(listed))
        .collect()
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

/// Builds the answer records for a question.
fn answer_records<'a>(name: &Name<'a>, kind: QTYPE, targets: &[HostPortWeight]) -> Vec<Answer<'a>> {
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
                additional.into_iter().collect(),
            )
        };
        return targets.iter().map(server).collect();
    }
    let mut addresses: Vec<IpAddr> = targets.iter().filter_map(|(host, ..)| host.parse().ok()).collect();
    if addresses.is_empty() {
        // Return a single CNAME, because a name with a CNAME may have no other records (RFC 1034, section
        // 3.6.2).
        let alias = targets.choose(&mut rand::rng()).map(|(host, ..)| RData::CNAME(CNAME(owned_name(host))));
        return alias.map(|alias| (resource_record(name, alias), Vec::new())).into_iter().collect();
    }
    let mut seen = BTreeSet::new();
    let is_asked = |address: &IpAddr| {
        kind == QTYPE::ANY || kind == QTYPE::TYPE(a_or_aaaa_record_data(*address).type_code())
    };
    addresses.retain(|address| is_asked(address) && seen.insert(*address));
    addresses
        .into_iter()
        .map(|address| (resource_record(name, a_or_aaaa_record_data(address)), Vec::new()))
        .collect()
}

/// Parses a query. One with several questions is reduced to its header, so that it receives a format error as RFC 9619 requires.
fn parse_query(bytes: &[u8]) -> Option<Packet<'_>> {
    if header_buffer::has_flags(bytes, PacketFlag::RESPONSE).ok()? {
        return None;
    }
    match Packet::parse(bytes) {
        Err(SimpleDnsError::TooManyQuestions) => header_buffer::id(bytes).ok().map(Packet::new_query),
        parsed => parsed.ok(),
    }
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
        let udp = DnsSocket::bind(tcp.local_addr()?)?;
        Ok(Self { tcp: TcpListener::from_std(tcp)?, udp, dns_servers: Vec::new() })
    }

    /// Sets the name servers that resolve the host names of instances, in place of the system's.
    #[must_use]
    pub fn with_dns_servers(self, dns_servers: Vec<SocketAddr>) -> Self {
        Self { dns_servers, ..self }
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
        let length = stream.read_u16().await.ok().filter(|length| *length <= QUERY_BYTES_MAX)?;
        let mut query = vec![0; length.into()];
        stream.read_exact(&mut query).await.ok()?;
        let response = self.respond(&query, stream.peer_addr().ok()?.ip(), false).await?;
        let length = u16::try_from(response.len()).ok()?.to_be_bytes();
        stream.write_all(&[&length[..], &response].concat()).await.ok()
    }

    async fn serve_udp_query(&self, socket: &DnsSocket, query: Vec<u8>, path: QueryPath) {
        if let Some(response) = self.respond(&query, path.client.ip(), true).await {
            // Ignore a send error, because UDP clients retry.
            let _ = socket.respond(path, &response).await;
        }
    }

    /// Adds the addresses of the host names in `answers`, because stub resolvers do not follow a CNAME.
    async fn add_host_addresses(&self, answers: &mut Vec<Answer<'_>>, kind: QTYPE, client: IpAddr) {
        let hosts =
            answers.iter().enumerate().filter_map(|(index, (answer, additional))| match &answer.rdata {
                RData::CNAME(CNAME(host)) | RData::SRV(SRV { target: host, .. }) if additional.is_empty() => {
                    Some((index, host.to_string()))
                }
                _ => None,
            });
        let hosts: Vec<_> = hosts.take(HOST_LOOKUPS_MAX).collect();
        let found = join_all(hosts.iter().map(|(_, host)| self.resolve_host(host, client))).await;
        for ((index, host), addresses) in hosts.into_iter().zip(found) {
            let records = addresses
                .into_iter()
                .flatten()
                .map(|address| resource_record(&owned_name(&host), a_or_aaaa_record_data(address)));
            if kind == QTYPE::TYPE(TYPE::SRV) {
                answers[index].1.extend(records);
            } else {
                answers.extend(
                    records.filter(|record| record.match_qtype(kind)).map(|record| (record, Vec::new())),
                );
            }
        }
    }

    async fn resolve_host(&self, host: &str, client: IpAddr) -> Option<Vec<IpAddr>> {
        // A name in this zone is never sent to a name server, which could forward the query back here.
        match self.resolve_targets(host, client) {
            Err(RCODE::Refused) => {}
            targets => {
                return Some(targets.ok()?.iter().filter_map(|(host, ..)| host.parse().ok()).collect());
            }
        }
        let _permit = self.host_lookups.try_acquire().ok()?;
        let servers = self.dns_servers.clone();
        let resolver = tokio::task::spawn_blocking(move || Resolver::new(&servers)).await.ok()?;
        Some(tokio::time::timeout(HOST_LOOKUP_TIMEOUT, resolver.addresses(host)).await.ok()?.ok()?.records)
    }

    /// Builds the response to a DNS packet. Returns `None` if the packet is not a valid query.
    async fn respond(&self, query: &[u8], client: IpAddr, is_udp: bool) -> Option<Vec<u8>> {
        let query = parse_query(query)?;
        let mut response = Packet::new_reply(query.id());
        *response.opcode_mut() = query.opcode();
        if query.has_flags(PacketFlag::RECURSION_DESIRED) {
            response.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        *response.opt_mut() = query.opt().map(|_| OPT {
            opt_codes: Vec::new(),
            udp_packet_size: QUERY_BYTES_MAX,
            version: 0,
            flags: 0,
        });
        let [question] = &query.questions[..] else {
            *response.rcode_mut() = RCODE::FormatError;
            return response.build_bytes_vec().ok();
        };
        response.questions.push(question.clone());
        let found = match query.opcode() {
            OPCODE::StandardQuery => self.resolve_targets(&question.qname.to_string(), client),
            _ => Err(RCODE::NotImplemented),
        };
        *response.rcode_mut() = found.as_ref().err().copied().unwrap_or(RCODE::NoError);
        let mut answers =
            answer_records(&question.qname, question.qtype, found.as_deref().unwrap_or_default());
        self.add_host_addresses(&mut answers, question.qtype, client).await;
        if matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
            response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
            response.name_servers.extend(answers.is_empty().then(start_of_authority));
        }
        let udp_limit =
            query.opt().map_or(0, |opt| opt.udp_packet_size).clamp(UDP_BYTES_WITHOUT_EDNS, UDP_BYTES_MAX);
        let bytes_max = usize::from(if is_udp { udp_limit } else { u16::MAX });
        loop {
            response.answers = answers.iter().map(|(answer, _)| answer.clone()).collect();
            // A CNAME must precede the addresses of its target.
            let aliases =
                response.answers.iter().take_while(|answer| matches!(answer.rdata, RData::CNAME(_))).count();
            response.answers[aliases..].shuffle(&mut rand::rng());
            response.additional_records = answers.iter().flat_map(|(_, more)| more.clone()).collect();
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

    /// Resolves a query name to its targets, or to an error code. The order depends on `client`, so that
    /// different clients get different subsets of a large service.
    fn resolve_targets(&self, name: &str, client: IpAddr) -> Result<Vec<HostPortWeight>, RCODE> {
        let find = |name: &str, tag: Option<&str>| {
            self.cluster.read(|state| healthy_instances(state.registry(), name, tag))
        };
        let mut instances = match parse_query_name(name, &self.cluster_name) {
            QueryName::OutsideZone => return Err(RCODE::Refused),
            // A removed node's data is no longer updated, and a new node's data is incomplete. SERVFAIL makes the
            // resolver try its next server.
            _ if self.cluster.is_removed() || !self.cluster.is_current() => return Err(RCODE::ServerFailure),
            _ if self.cluster.stray_cluster_problem().is_some() => return Err(RCODE::ServerFailure),
            QueryName::Nonexistent => return Err(RCODE::NameError),
            QueryName::Parent => return Ok(Vec::new()),
            QueryName::Address(address) => return Ok(vec![(address.to_string(), 0, 0)]),
            QueryName::Tagged(name, tag) => find(&name, tag.as_deref()),
            QueryName::Service(whole) => match (find(&whole, None), whole.rsplit_once('.')) {
                (none, Some((tag, name))) if none.is_empty() => find(name, Some(tag)),
                (found, _) => found,
            },
        };
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        instances.sort_by_cached_key(|listed| hasher.hash_one((client, &listed.instance.address)));
        instances.truncate(INSTANCES_PER_RESPONSE_MAX);
        let target = |listed: &InstanceHealth| {
            let (host, port) = host_and_port(&listed.instance.address);
            let weight = match listed.status() {
                CheckStatus::Warning => listed.warning_weight(),
                _ => u16::try_from(listed.instance.weight).unwrap_or(u16::MAX),
            };
            (host.to_owned(), port, weight)
        };
        if instances.is_empty() { Err(RCODE::NameError) } else { Ok(instances.iter().map(target).collect()) }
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

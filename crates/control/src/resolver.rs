//! A stub DNS resolver (RFC 1034, section 5.3.1) that uses the system's hosts file, search domains and name
//! servers.
//!
//! It has no cache, because `sources::dns` tracks addresses and their TTLs. Queries use UDP, and TCP if the
//! response is truncated. A response is accepted only from the queried server and for the same question. An
//! unresponsive server delays a lookup by `NEXT_SERVER_DELAY`.

use std::{
    collections::{BTreeSet, HashMap},
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE, header_buffer,
    rdata::{OPT, RData},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, ToSocketAddrs, UdpSocket},
    time::{sleep, timeout},
};

/// The system files that configure name resolution.
pub(super) const SYSTEM_CONFIG_FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];

/// Timeout of one query to one name server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for a name server before also querying the next server.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);

/// Number of attempts per name server, because UDP datagrams can be lost.
const ATTEMPTS_PER_SERVER: usize = 2;

/// The UDP payload size advertised with EDNS, small enough to avoid IP fragmentation (RFC 9715). Without
/// EDNS, servers omit the addresses that do not fit in 512 bytes.
const UDP_BYTES_MAX: u16 = 1232;

/// Maximum length of a CNAME chain.
const CNAME_CHAIN_MAX: usize = 8;

/// TTL for entries of the hosts file. The file lists all addresses of a name, so an address that it lacks must not stay in use.
const HOSTS_TTL: Duration = Duration::ZERO;

/// A DNS client that queries name servers directly.
pub struct Resolver {
    servers: Vec<SocketAddr>,
    /// The entries of the hosts file, by lowercase name.
    hosts: HashMap<String, Vec<IpAddr>>,
    /// Search domains to append to names that do not end with a dot.
    search: Vec<String>,
    /// A name with at least this many dots is tried as an absolute name first.
    ndots: usize,
}

/// The records that a lookup returned, with their lowest TTL.
#[derive(Debug, PartialEq)]
pub struct Records<T> {
    /// The records of the requested type.
    pub records: Vec<T>,
    pub(super) ttl: Duration,
}

/// An SRV record (RFC 2782).
#[derive(Debug, PartialEq)]
pub(super) struct SrvRecord {
    /// The fully qualified target name, with a trailing dot.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) weight: u16,
    pub(super) priority: u16,
}

/// A failed DNS lookup.
#[derive(Debug, Clone, PartialEq)]
pub struct LookupError {
    pub(super) reason: String,
    /// Whether the name does not exist (NXDOMAIN) or has no record of the requested type.
    pub is_gone: bool,
    /// Whether the server does not serve the name's zone (REFUSED).
    is_refusal: bool,
}

impl Resolver {
    /// Reads the system configuration. If `servers` is not empty, it replaces the system's name servers.
    pub fn new(servers: &[SocketAddr]) -> Self {
        // Either file may be missing, because a machine can resolve names with only one of them.
        let [settings, hosts] = SYSTEM_CONFIG_FILES.map(|file| fs::read(file).unwrap_or_default());
        let [settings, hosts] = [&settings, &hosts].map(|text| String::from_utf8_lossy(text));
        let mut resolver = Self::parse(&settings, &hosts);
        if !servers.is_empty() {
            resolver.servers = servers.to_vec();
        }
        resolver
    }

    /// Parses the contents of resolv.conf(5) and hosts(5).
    pub(super) fn parse(settings: &str, hosts: &str) -> Self {
        let mut resolver = Self { servers: Vec::new(), hosts: HashMap::new(), search: Vec::new(), ndots: 1 };
        for line in settings.lines().filter(|line| !line.starts_with(['#', ';'])) {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|address| address.split('%').next());
                    let address = address.and_then(|address| address.parse::<IpAddr>().ok());
                    resolver.servers.extend(address.map(|address| SocketAddr::new(address, 53)));
                }
                // The last `search` or `domain` line wins.
                Some("search" | "domain") => {
                    let domains = words.map(|domain| domain.trim_end_matches('.').to_owned());
                    resolver.search = domains.filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => {
                    let ndots = words.filter_map(|option| option.strip_prefix("ndots:")?.parse().ok()).next();
                    resolver.ndots = ndots.unwrap_or(resolver.ndots);
                }
                _ => {}
            }
        }
        for line in hosts.lines() {
            let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
            let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>) else { continue };
            for name in words {
                resolver.hosts.entry(name.to_ascii_lowercase()).or_default().push(address);
            }
        }
        resolver
    }

    /// Returns the IPv4 addresses of a host, or its IPv6 addresses if it has none, so that a dual-stack host
    /// counts as one endpoint.
    pub async fn addresses(&self, host: &str) -> Result<Records<IpAddr>, LookupError> {
        if let Some(entries) = self.hosts_file_entries(host) {
            let is_v4 = entries.iter().any(IpAddr::is_ipv4);
            let records = entries.iter().filter(|address| address.is_ipv4() == is_v4).copied().collect();
            return Ok(Records { records, ttl: HOSTS_TTL });
        }
        self.search(host, |name| async move {
            match self.lookup(&name, TYPE::A, ip_from_record_data).await {
                // A server failure does not prove that there is no A record, so it is no reason to fall back to AAAA.
                Err(error) if error.is_gone => self.lookup(&name, TYPE::AAAA, ip_from_record_data).await,
                result => result,
            }
        })
        .await
    }

    /// Returns the addresses that the hosts file has for `host`.
    pub(super) fn hosts_file_entries(&self, host: &str) -> Option<&Vec<IpAddr>> {
        self.hosts.get(&host.trim_end_matches('.').to_ascii_lowercase())
    }

    /// The SRV records of a name.
    pub(super) async fn lookup_srv(&self, name: &str) -> Result<Records<SrvRecord>, LookupError> {
        self.search(name, |name| async move { self.lookup(&name, TYPE::SRV, srv_from_record_data).await })
            .await
    }

    /// Returns the records of the first expansion of `name` that has any.
    async fn search<T, F>(&self, name: &str, lookup: impl Fn(String) -> F) -> Result<Records<T>, LookupError>
    where
        F: Future<Output = Result<Records<T>, LookupError>>,
    {
        let (mut failure, mut is_gone_as_written) = (LookupError::not_found(), false);
        for (index, expanded) in self.expand_search_domains(name).into_iter().enumerate() {
            let is_as_written = index == 0 && expanded == name;
            match lookup(expanded).await {
                Err(error) if error.is_gone => is_gone_as_written |= is_as_written,
                // A server that has only the name's own zone, such as Consul's, refuses the names in the search domains.
                Err(error) if error.is_refusal && is_gone_as_written => {}
                Err(error) => failure = error,
                found => return found,
            }
        }
        Err(failure)
    }

    /// Expands `name` with the search domains, in the order in which the results are tried.
    fn expand_search_domains(&self, name: &str) -> Vec<String> {
        if let Some(name) = name.strip_suffix('.') {
            return vec![name.to_owned()];
        }
        let mut names: Vec<_> = self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let index = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(index, name.to_owned());
        names
    }

    /// Looks up the records of one type for a fully qualified name. A successful result is never empty.
    async fn lookup<T>(
        &self,
        name: &str,
        kind: TYPE,
        read: fn(&RData<'_>) -> Option<T>,
    ) -> Result<Records<T>, LookupError> {
        // Special-use names are never sent to a server (RFC 6761, sections 6.3 and 6.4; RFC 7686).
        match name.rsplit('.').next() {
            Some("localhost") => {
                let data = match kind {
                    TYPE::A => RData::A(Ipv4Addr::LOCALHOST.into()),
                    _ => RData::AAAA(Ipv6Addr::LOCALHOST.into()),
                };
                let records: Vec<T> = read(&data).into_iter().collect();
                return if records.is_empty() {
                    Err(LookupError::not_found())
                } else {
                    Ok(Records { records, ttl: HOSTS_TTL })
                };
            }
            Some("invalid" | "onion") => return Err(LookupError::not_found()),
            _ => {}
        }
        let (mut name, mut ttl) = (name.to_owned(), u32::MAX);
        for _ in 0..CNAME_CHAIN_MAX {
            let response = self.query_servers(&name, kind).await?;
            let response = Packet::parse(&response).map_err(|error| LookupError::new(&error.to_string()))?;
            ttl = response.answers.iter().map(|record| record.ttl).fold(ttl, u32::min);
            let records: Vec<T> = response.answers.iter().filter_map(|record| read(&record.rdata)).collect();
            if !records.is_empty() {
                return Ok(Records { records, ttl: Duration::from_secs(ttl.into()) });
            }
            let alias = response.answers.iter().rev().find_map(|record| match &record.rdata {
                RData::CNAME(alias) => Some(alias.to_string()),
                _ => None,
            });
            // Some servers return only the CNAME and expect the client to follow it.
            name = alias.ok_or_else(LookupError::not_found)?;
        }
        Err(LookupError::new("too many aliases"))
    }

    /// Queries the name servers and returns the first response with an answer. A negative response counts
    /// only after all earlier servers have finished or timed out, because an internal server that is listed
    /// first knows names that a public one does not.
    pub(super) async fn query_servers(&self, name: &str, kind: TYPE) -> Result<Vec<u8>, LookupError> {
        let mut failure = LookupError::new("no name server is known: set `dns.servers`");
        let mut servers = std::iter::repeat_n(&self.servers, ATTEMPTS_PER_SERVER).flatten().enumerate();
        let (mut queries, mut pending, mut gone) = (FuturesUnordered::new(), BTreeSet::new(), None);
        loop {
            if gone.is_some_and(|index| pending.first().is_none_or(|first| *first > index)) {
                return Err(LookupError::not_found());
            }
            let next = servers.next().filter(|_| gone.is_none());
            if let Some((index, server)) = next {
                pending.insert(index);
                let response = timeout(SERVER_TIMEOUT, query_name_server(*server, name, kind));
                queries.push(async move { (index, response.await) });
            }
            tokio::select! {
                response = queries.next() => {
                    let Some((index, response)) = response else { return Err(failure) };
                    pending.remove(&index);
                    match response {
                        Ok(Ok(response)) => return Ok(response),
                        Ok(Err(error)) if error.is_gone => gone = gone.or(Some(index)),
                        Ok(Err(error)) => failure = error,
                        Err(_) => failure = LookupError::new("no response in time"),
                    }
                }
                () = sleep(NEXT_SERVER_DELAY), if next.is_some() => {}
            }
        }
    }
}

fn ip_from_record_data(data: &RData<'_>) -> Option<IpAddr> {
    match data {
        RData::A(data) => Some(Ipv4Addr::from_bits(data.address).into()),
        RData::AAAA(data) => Some(Ipv6Addr::from_bits(data.address).into()),
        _ => None,
    }
}

fn srv_from_record_data(data: &RData<'_>) -> Option<SrvRecord> {
    let RData::SRV(data) = data else { return None };
    let host = format!("{}.", data.target);
    Some(SrvRecord { host, port: data.port, weight: data.weight, priority: data.priority })
}

/// Sends one query to one name server and validates the response.
pub(super) async fn query_name_server(
    server: SocketAddr,
    name: &str,
    kind: TYPE,
) -> Result<Vec<u8>, LookupError> {
    let id = rand::random();
    let mut query = Packet::new_query(id);
    let name = Name::new(name).map_err(|error| LookupError::new(&error.to_string()))?;
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    *query.opt_mut() =
        Some(OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0, flags: 0 });
    let bytes = query.build_bytes_vec().map_err(|error| LookupError::new(&error.to_string()))?;

    let mut response = query_over_udp(server, &bytes, id).await?;
    if header_buffer::has_flags(&response, PacketFlag::TRUNCATION).unwrap_or(false) {
        response = query_over_tcp(server, &bytes).await?;
    }
    let parsed = Packet::parse(&response).map_err(|error| LookupError::new(&error.to_string()))?;
    let matches_query = |question: &Question<'_>| {
        question.qname == query.questions[0].qname && question.qtype == QTYPE::TYPE(kind)
    };
    if parsed.id() != id || !parsed.questions.iter().all(matches_query) {
        return Err(LookupError::new("the response is for another question"));
    }
    match parsed.rcode() {
        RCODE::NoError if !parsed.answers.is_empty() => Ok(response),
        RCODE::NoError | RCODE::NameError => Err(LookupError::not_found()),
        code => Err(LookupError {
            is_refusal: code == RCODE::Refused,
            ..LookupError::new(&format!("the name server responds {code:?}"))
        }),
    }
}

async fn query_over_udp(server: SocketAddr, query: &[u8], id: u16) -> io::Result<Vec<u8>> {
    let any = if server.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; 4 * usize::from(UDP_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut response).await?;
        if header_buffer::id(&response[..length]).is_ok_and(|theirs| theirs == id) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

pub(super) async fn query_over_tcp(server: impl ToSocketAddrs, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).expect("a name has at most 255 bytes");
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

impl LookupError {
    pub(super) fn new(reason: &str) -> Self {
        Self { reason: reason.to_owned(), is_gone: false, is_refusal: false }
    }

    pub(super) fn not_found() -> Self {
        Self { reason: "there is no such name".to_owned(), is_gone: true, is_refusal: false }
    }
}

impl From<io::Error> for LookupError {
    fn from(error: io::Error) -> Self {
        Self::new(&error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use simple_dns::{ResourceRecord, rdata::CNAME};
    use tokio::net::TcpListener;

    use super::*;

    const RESOLV_CONF: &str = "# ours\nnameserver 10.0.0.2\nnameserver fe80::1%eth0\nnameserver x\ndomain a\n\
                            search shop.svc. svc\noptions timeout:1 ndots:2\n";

    #[test]
    fn search_domains_are_applied_according_to_ndots() {
        let resolver = Resolver::parse(RESOLV_CONF, "");
        let servers = ["10.0.0.2:53", "[fe80::1]:53"].map(|server| server.parse().unwrap());
        assert_eq!(resolver.servers, servers);
        for (name, candidates) in [
            ("api", &["api.shop.svc", "api.svc", "api"][..]),
            ("api.b.c", &["api.b.c", "api.b.c.shop.svc", "api.b.c.svc"]),
            ("api.", &["api"]),
        ] {
            assert_eq!(resolver.expand_search_domains(name), candidates);
        }
        assert_eq!(Resolver::parse("", "").expand_search_domains("api.b"), ["api.b"]);
    }

    #[tokio::test]
    async fn hosts_entries_and_reserved_names_resolve_without_a_server() {
        let resolver = Resolver::parse("", "::1 Api ip6 # it\n10.0.0.1 api web\nnonsense api\n10.0.0.2\tapi");
        let found = |addresses: &[&str]| {
            let records = addresses.iter().map(|address| address.parse().unwrap()).collect();
            Ok(Records { records, ttl: HOSTS_TTL })
        };
        assert_eq!(resolver.addresses("api").await, found(&["10.0.0.1", "10.0.0.2"]));
        assert_eq!(resolver.addresses("IP6.").await, found(&["::1"]));
        assert_eq!(resolver.addresses("db.localhost").await, found(&["127.0.0.1"]));
        assert_eq!(resolver.addresses("x.invalid").await, Err(LookupError::not_found()));
        assert_eq!(resolver.lookup_srv("localhost").await, Err(LookupError::not_found()));
        assert!(!resolver.addresses("x.example").await.unwrap_err().is_gone);
    }

    #[tokio::test]
    async fn a_refusal_in_a_search_domain_does_not_hide_that_a_full_name_is_gone() {
        let resolver = Resolver::parse("search corp.example", "");
        let refused = LookupError { is_refusal: true, ..LookupError::new("refused") };
        for (name, in_search_domain, is_gone) in [
            ("api.consul", &refused, true),
            ("api", &refused, false),
            ("api.consul", &LookupError::new("timeout"), false),
        ] {
            let lookup = |expanded: String| async move {
                Err::<Records<()>, _>(if expanded == name {
                    LookupError::not_found()
                } else {
                    in_search_domain.clone()
                })
            };
            assert_eq!(resolver.search(name, lookup).await.unwrap_err().is_gone, is_gone, "{name}");
        }
    }

    /// Builds the mock server's response. `big.example` has 200 addresses, and `alias.example` is a CNAME for
    /// it.
    fn mock_dns_response(query: &[u8], is_whole: bool) -> Vec<u8> {
        let query = Packet::parse(query).unwrap();
        let question = query.questions[0].clone();
        let mut response = Packet::new_reply(query.id());
        let mut add = |data| {
            response.answers.push(ResourceRecord::new(question.qname.clone(), CLASS::IN, 7, data));
        };
        match (question.qname.to_string().as_str(), is_whole) {
            ("alias.example", _) => add(RData::CNAME(CNAME(Name::new_unchecked("big.example")))),
            (_, true) => (1..=200).for_each(|last| add(RData::A(Ipv4Addr::new(10, 0, 0, last).into()))),
            (_, false) => response.set_flags(PacketFlag::TRUNCATION),
        }
        response.questions.push(question);
        response.build_bytes_vec().unwrap()
    }

    #[tokio::test]
    async fn lookup_skips_an_unresponsive_server_and_retries_a_truncated_response_over_tcp() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            // Retry with another TCP port if the UDP port with the same number is in use.
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (tcp, udp);
            }
        };
        let address = tcp.local_addr().unwrap();
        let servers = tokio::spawn(async move {
            let mut buffer = [0; 512];
            loop {
                tokio::select! {
                    received = udp.recv_from(&mut buffer) => {
                        let (length, client) = received.unwrap();
                        // Send a datagram with the wrong id first, which the resolver must ignore.
                        udp.send_to(&[0; 12], client).await.unwrap();
                        udp.send_to(&mock_dns_response(&buffer[..length], false), client).await.unwrap();
                    }
                    accepted = tcp.accept() => {
                        let mut client = accepted.unwrap().0;
                        let length = client.read_u16().await.unwrap();
                        client.read_exact(&mut buffer[..length.into()]).await.unwrap();
                        let response = mock_dns_response(&buffer[..length.into()], true);
                        client.write_u16(response.len() as u16).await.unwrap();
                        client.write_all(&response).await.unwrap();
                    }
                }
            }
        });
        let mut resolver = Resolver::parse("", "");
        resolver.servers = vec![silent.local_addr().unwrap(), address];
        let found = resolver.addresses("alias.example").await.unwrap();
        assert_eq!((found.records.len(), found.ttl), (200, Duration::from_secs(7)));
        servers.abort();
    }
}

//! Looks up names as this machine does: by its hosts file, its search domains and its name servers.
//!
//! A stub resolver (RFC 1034, section 5.3.1) without a cache: `discovery` minds what is known and when it ends. Queries go
//! over UDP, and over TCP where a response does not fit. Invariants: a response counts only from the server that was asked,
//! for the question that was asked; a name server that does not respond delays a lookup by [`NEXT_SERVER`].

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

/// What says how names are looked up on this machine.
pub(super) const FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];

/// For a server to respond.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one is waited for before the next one is asked as well.
const NEXT_SERVER: Duration = Duration::from_millis(300);

/// How often each is asked: datagrams get lost.
const ROUNDS: usize = 2;

/// Bytes of a response over UDP that no network has to split (RFC 9715). Servers leave out addresses where a client does
/// not say that it takes so many.
const UDP_BYTES_MAX: u16 = 1232;

/// Names that stand for another one, in a row.
const ALIASES_MAX: usize = 8;

/// How long the hosts file is true; it is read again when it changes.
const HOSTS_TTL: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Resolver {
    servers: Vec<SocketAddr>,
    /// By names in lower case.
    hosts: HashMap<String, Vec<IpAddr>>,
    /// Domains that a name may be of which does not end with a dot.
    search: Vec<String>,
    /// A name with so many dots is more likely complete.
    ndots: usize,
}

/// What a name has.
#[derive(Debug, PartialEq)]
pub(super) struct Records<T> {
    pub(super) records: Vec<T>,
    pub(super) ttl: Duration,
}

/// An SRV record (RFC 2782).
#[derive(Debug, PartialEq)]
pub(super) struct Server {
    /// Complete: it ends with a dot.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) weight: u16,
    pub(super) priority: u16,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct LookupError {
    pub(super) reason: String,
    /// DNS says that there is no such name, or that it has no such record.
    pub(super) is_gone: bool,
}

// === impl Resolver ===

impl Resolver {
    /// `servers`: who is asked instead of those of the system.
    pub(super) fn new(servers: &[SocketAddr]) -> Self {
        // A machine without DNS has its hosts file, and the other way round.
        let [settings, hosts] = FILES.map(|file| fs::read(file).unwrap_or_default());
        let [settings, hosts] = [&settings, &hosts].map(|text| String::from_utf8_lossy(text));
        let mut resolver = Self::parse(&settings, &hosts);
        if !servers.is_empty() {
            resolver.servers = servers.to_vec();
        }
        resolver
    }

    /// Both files as resolv.conf(5) and hosts(5) have them.
    fn parse(settings: &str, hosts: &str) -> Self {
        let mut resolver = Self { servers: Vec::new(), hosts: HashMap::new(), search: Vec::new(), ndots: 1 };
        for line in settings.lines().filter(|line| !line.starts_with(['#', ';'])) {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|address| address.split('%').next());
                    let address = address.and_then(|address| address.parse::<IpAddr>().ok());
                    resolver.servers.extend(address.map(|address| SocketAddr::new(address, 53)));
                }
                // The last one counts.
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

    /// The IPv4 addresses of a host, or else its IPv6 addresses: an endpoint that has both is one endpoint.
    pub(super) async fn addresses(&self, host: &str) -> Result<Records<IpAddr>, LookupError> {
        let known = self.hosts.get(&host.trim_end_matches('.').to_ascii_lowercase());
        if let Some(known) = known {
            let is_v4 = known.iter().any(IpAddr::is_ipv4);
            let records = known.iter().filter(|address| address.is_ipv4() == is_v4).copied().collect();
            return Ok(Records { records, ttl: HOSTS_TTL });
        }
        let mut failure = LookupError::gone();
        for name in self.complete(host) {
            for kind in [TYPE::A, TYPE::AAAA] {
                match self.lookup(&name, kind, address).await {
                    Err(error) if error.is_gone => {}
                    // A server that fails over one kind has said nothing of the next, which must not take its place.
                    Err(error) => {
                        failure = error;
                        break;
                    }
                    found => return found,
                }
            }
        }
        Err(failure)
    }

    /// The SRV records of a name.
    pub(super) async fn servers(&self, name: &str) -> Result<Records<Server>, LookupError> {
        let mut failure = LookupError::gone();
        for name in self.complete(name) {
            match self.lookup(&name, TYPE::SRV, server).await {
                Err(error) if error.is_gone => {}
                Err(error) => failure = error,
                found => return found,
            }
        }
        Err(failure)
    }

    /// The names that `name` may stand for, the likeliest first.
    fn complete(&self, name: &str) -> Vec<String> {
        if let Some(name) = name.strip_suffix('.') {
            return vec![name.to_owned()];
        }
        let mut names: Vec<_> = self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let place = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(place, name.to_owned());
        names
    }

    /// The records of one kind that a complete name has: at least one.
    async fn lookup<T>(
        &self,
        name: &str,
        kind: TYPE,
        read: fn(&RData<'_>) -> Option<T>,
    ) -> Result<Records<T>, LookupError> {
        // Names that no server knows (RFC 6761, sections 6.3 and 6.4; RFC 7686).
        match name.rsplit('.').next() {
            Some("localhost") => {
                let data = match kind {
                    TYPE::A => RData::A(Ipv4Addr::LOCALHOST.into()),
                    _ => RData::AAAA(Ipv6Addr::LOCALHOST.into()),
                };
                let records: Vec<T> = read(&data).into_iter().collect();
                return if records.is_empty() {
                    Err(LookupError::gone())
                } else {
                    Ok(Records { records, ttl: HOSTS_TTL })
                };
            }
            Some("invalid" | "onion") => return Err(LookupError::gone()),
            _ => {}
        }
        let (mut name, mut ttl) = (name.to_owned(), u32::MAX);
        for _ in 0..ALIASES_MAX {
            let response = self.ask(&name, kind).await?;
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
            // Some servers leave it to the client to go on from there.
            name = alias.ok_or_else(LookupError::gone)?;
        }
        Err(LookupError::new("too many aliases"))
    }

    /// The first response that has an answer. That there is none is believed of a server once those before it have not
    /// responded: an internal name server, which is listed first, knows names that a public one does not.
    async fn ask(&self, name: &str, kind: TYPE) -> Result<Vec<u8>, LookupError> {
        let mut failure = LookupError::new("no name server is known: set `dns.servers`");
        let mut servers = std::iter::repeat_n(&self.servers, ROUNDS).flatten().enumerate();
        let (mut asked, mut pending, mut gone) = (FuturesUnordered::new(), BTreeSet::new(), None);
        loop {
            if gone.is_some_and(|place| pending.first().is_none_or(|first| *first > place)) {
                return Err(LookupError::gone());
            }
            let next = servers.next().filter(|_| gone.is_none());
            if let Some((place, server)) = next {
                pending.insert(place);
                let response = timeout(SERVER_TIMEOUT, exchange(*server, name, kind));
                asked.push(async move { (place, response.await) });
            }
            tokio::select! {
                response = asked.next() => {
                    let Some((place, response)) = response else { return Err(failure) };
                    pending.remove(&place);
                    match response {
                        Ok(Ok(response)) => return Ok(response),
                        Ok(Err(error)) if error.is_gone => gone = gone.or(Some(place)),
                        Ok(Err(error)) => failure = error,
                        Err(_) => failure = LookupError::new("no response in time"),
                    }
                }
                () = sleep(NEXT_SERVER), if next.is_some() => {}
            }
        }
    }
}

fn address(data: &RData<'_>) -> Option<IpAddr> {
    match data {
        RData::A(data) => Some(Ipv4Addr::from_bits(data.address).into()),
        RData::AAAA(data) => Some(Ipv6Addr::from_bits(data.address).into()),
        _ => None,
    }
}

fn server(data: &RData<'_>) -> Option<Server> {
    let RData::SRV(data) = data else { return None };
    let host = format!("{}.", data.target);
    Some(Server { host, port: data.port, weight: data.weight, priority: data.priority })
}

// === one server ===

/// Asks one server.
async fn exchange(server: SocketAddr, name: &str, kind: TYPE) -> Result<Vec<u8>, LookupError> {
    let id = rand::random();
    let mut query = Packet::new_query(id);
    let name = Name::new(name).map_err(|error| LookupError::new(&error.to_string()))?;
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    *query.opt_mut() = Some(OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0 });
    let bytes = query.build_bytes_vec().map_err(|error| LookupError::new(&error.to_string()))?;

    let mut response = over_udp(server, &bytes, id).await?;
    if header_buffer::has_flags(&response, PacketFlag::TRUNCATION).unwrap_or(false) {
        response = over_tcp(server, &bytes).await?;
    }
    let parsed = Packet::parse(&response).map_err(|error| LookupError::new(&error.to_string()))?;
    let is_asked = |question: &Question<'_>| {
        question.qname == query.questions[0].qname && question.qtype == QTYPE::TYPE(kind)
    };
    if parsed.id() != id || !parsed.questions.iter().all(is_asked) {
        return Err(LookupError::new("the response is for another question"));
    }
    match parsed.rcode() {
        RCODE::NoError if !parsed.answers.is_empty() => Ok(response),
        RCODE::NoError | RCODE::NameError => Err(LookupError::gone()),
        code => Err(LookupError::new(&format!("the name server responds {code:?}"))),
    }
}

async fn over_udp(server: SocketAddr, query: &[u8], id: u16) -> io::Result<Vec<u8>> {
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

pub(super) async fn over_tcp(server: impl ToSocketAddrs, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).expect("a name has at most 255 bytes");
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

// === impl LookupError ===

impl LookupError {
    pub(super) fn new(reason: &str) -> Self {
        Self { reason: reason.to_owned(), is_gone: false }
    }

    pub(super) fn gone() -> Self {
        Self { reason: "there is no such name".to_owned(), is_gone: true }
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

    const SETTINGS: &str = "# ours\nnameserver 10.0.0.2\nnameserver fe80::1%eth0\nnameserver x\ndomain a\n\
                            search shop.svc. svc\noptions timeout:1 ndots:2\n";

    #[test]
    fn names_are_completed_as_the_system_does() {
        let resolver = Resolver::parse(SETTINGS, "");
        let servers = ["10.0.0.2:53", "[fe80::1]:53"].map(|server| server.parse().unwrap());
        assert_eq!(resolver.servers, servers);
        for (name, complete) in [
            ("api", &["api.shop.svc", "api.svc", "api"][..]),
            ("api.b.c", &["api.b.c", "api.b.c.shop.svc", "api.b.c.svc"]),
            ("api.", &["api"]),
        ] {
            assert_eq!(resolver.complete(name), complete);
        }
        assert_eq!(Resolver::parse("", "").complete("api.b"), ["api.b"]);
    }

    #[tokio::test]
    async fn hosts_and_reserved_names_are_known_without_a_server() {
        let resolver = Resolver::parse("", "::1 Api ip6 # it\n10.0.0.1 api web\nnonsense api\n10.0.0.2\tapi");
        let found = |addresses: &[&str]| {
            let records = addresses.iter().map(|address| address.parse().unwrap()).collect();
            Ok(Records { records, ttl: HOSTS_TTL })
        };
        assert_eq!(resolver.addresses("api").await, found(&["10.0.0.1", "10.0.0.2"]));
        assert_eq!(resolver.addresses("IP6.").await, found(&["::1"]));
        assert_eq!(resolver.addresses("db.localhost").await, found(&["127.0.0.1"]));
        assert_eq!(resolver.addresses("x.invalid").await, Err(LookupError::gone()));
        assert_eq!(resolver.servers("localhost").await, Err(LookupError::gone()));
        assert!(!resolver.addresses("x.example").await.unwrap_err().is_gone);
    }

    /// What a server says to a query: `big.example` is one of many addresses, and has an alias.
    fn response(query: &[u8], is_whole: bool) -> Vec<u8> {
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
    async fn a_large_response_comes_over_tcp_and_a_silent_server_is_passed_over() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            // Somebody else may have it.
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
                        // One from somebody else comes first.
                        udp.send_to(&[0; 12], client).await.unwrap();
                        udp.send_to(&response(&buffer[..length], false), client).await.unwrap();
                    }
                    accepted = tcp.accept() => {
                        let mut client = accepted.unwrap().0;
                        let length = client.read_u16().await.unwrap();
                        client.read_exact(&mut buffer[..length.into()]).await.unwrap();
                        let response = response(&buffer[..length.into()], true);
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

//! Parsers for the addresses, hosts and paths in configuration files.
//!
//! An error describes the problem and may suggest a correction. The caller adds the source position.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use percent_encoding::percent_encode_byte;

use super::{
    problem::{Refusal, shown},
    url_path::{needs_escape, normalize_escapes, remove_dot_segments},
};

/// Which host a route serves. Names are lower case.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub enum HostPattern {
    /// Matches every host.
    #[default]
    Any,
    /// Matches exactly this host name.
    Exact(String),
    /// Matches all subdomains. `*.example.com` is stored as `example.com`.
    Wildcard(String),
}

impl std::fmt::Display for HostPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Exact(host) => f.write_str(host),
            Self::Wildcard(parent) => write!(f, "*.{parent}"),
        }
    }
}

/// An allowed CORS origin, in the format of the `Origin` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// Matches exactly this origin.
    Exact(String),
    /// Matches the origins of all subdomains, as in `https://*.example.com:8443`.
    Below {
        /// The scheme with its separator, such as `https://`.
        scheme: String,
        /// The text after the wildcard, such as `.example.com:8443`.
        suffix: String,
    },
}

/// A range of addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNetwork {
    /// The first address of the range.
    pub address: IpAddr,
    /// How many leading bits are fixed.
    pub prefix: u8,
}

/// Splits `host:port`. Port 0 is accepted only if `allow_port_zero` is set.
fn split_host_port(text: &str, allow_port_zero: bool) -> Result<(&str, u16), Refusal> {
    let refuse = |problem: String, suggestion: Option<String>| Err((problem, suggestion));
    if let Some((scheme, rest)) = text.split_once("://") {
        let host = rest.split(['/', '?', '#']).next().unwrap_or(rest);
        let port = if scheme == "https" { 443 } else { 80 };
        let plain =
            if split_host_port(host, false).is_ok() { host.to_owned() } else { format!("{host}:{port}") };
        let tls = if scheme == "https" && !allow_port_zero {
            ", as an endpoint of a service that has tls: {}"
        } else {
            ""
        };
        return refuse(
            format!("`{}` is a URL, not host:port", shown(text)),
            Some(format!("write \"{}\"{tls}", shown(&plain))),
        );
    }
    if text.contains(',') && !allow_port_zero {
        return refuse(
            format!("`{}` is not one host:port", shown(text)),
            Some("write one address; a service lists several under `endpoints`".into()),
        );
    }
    if text.parse::<Ipv6Addr>().is_ok() || (!text.starts_with('[') && text.matches(':').count() > 1) {
        let (host, port) = text.rsplit_once(':').unwrap_or((text, ""));
        let suggestion = match host.parse::<Ipv6Addr>() {
            Ok(ip) if port.parse::<u16>().is_ok_and(|p| p > 0) => format!("write \"[{ip}]:{port}\""),
            Ok(_) | Err(_) => "write an IPv6 address in brackets: \"[::1]:8080\"".into(),
        };
        return refuse(format!("`{}` is not host:port", shown(text)), Some(suggestion));
    }
    let Some((host, port)) = text.rsplit_once(':').filter(|(host, _)| !host.ends_with(':')) else {
        if text.bytes().all(|b| b.is_ascii_digit()) {
            let port = parse_port_number(text, allow_port_zero)?;
            let suggestion = format!("write \"127.0.0.1:{port}\"");
            return refuse(format!("`{port}` is a port without an address"), Some(suggestion));
        }
        // Suggest how to fix the missing port. For a listen address (`allow_port_zero`) with a host name,
        // adding a port is not enough, because an IP address is required.
        let suggestion = match allow_port_zero && text.parse::<IpAddr>().is_err() {
            true => "write an IP address and a port: \"127.0.0.1:8080\"".to_owned(),
            false => format!("add a port: \"{}:8080\"", shown(text)),
        };
        return refuse(format!("`{}` has no port", shown(text)), Some(suggestion));
    };
    Ok((host, parse_port_number(port, allow_port_zero)?))
}

fn parse_port_number(text: &str, allow_port_zero: bool) -> Result<u16, Refusal> {
    let digits_only = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let lowest = u16::from(!allow_port_zero);
    match text.parse::<u16>() {
        Ok(number) if digits_only && number >= lowest => Ok(number),
        _ => Err((
            format!("`{}` is not a port", shown(text)),
            Some(format!("ports are numbers from {lowest} to 65535")),
        )),
    }
}

/// Parses a listen address, `IP:port`. Port 0 lets the system choose a port.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, Refusal> {
    let (host, port) = split_host_port(text, true)?;
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address);
    }
    let suggestion = match host {
        "" | "*" => format!("write \"0.0.0.0:{port}\" for every interface"),
        "localhost" => format!("write \"127.0.0.1:{port}\""),
        _ => format!("a listener needs an IP address: \"0.0.0.0:{port}\" or \"127.0.0.1:{port}\""),
    };
    let problem = match host {
        "" => "the IP address is missing".to_owned(),
        _ => format!("`{}` is not an IP address", shown(host)),
    };
    Err((problem, Some(suggestion)))
}

/// Parses and normalizes a `host:port` to connect to. The host is a name or an IP address.
///
/// # Errors
/// Fails if the host or the port is missing or invalid.
pub fn reach(text: &str) -> Result<String, Refusal> {
    let (host, port) = split_host_port(text, false)?;
    if let Some(inner) = host.strip_prefix('[') {
        return match inner.strip_suffix(']').map(str::parse::<Ipv6Addr>) {
            Some(Ok(ip)) => Ok(format!("[{ip}]:{port}")),
            _ => Err((format!("`{}` is not an IPv6 address", shown(host)), None)),
        };
    }
    if host.is_empty() {
        return Err(("the host is missing".into(), Some(format!("write \"127.0.0.1:{port}\""))));
    }
    if let Err(problem) = validate_host_name(host) {
        return Err((problem, None));
    }
    Ok(format!("{}:{port}", host.to_ascii_lowercase()))
}

/// Normalizes an address, so that aliases such as the loopback addresses compare equal.
pub(crate) fn canonical_address(address: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    match address.parse::<SocketAddr>().map(|address| address.ip().to_canonical()) {
        Ok(ip) if !ip.is_loopback() && !ip.is_unspecified() => format!("{ip}:{port}"),
        Err(_) if host != "localhost" && !host.ends_with(".localhost") => address.to_ascii_lowercase(),
        _ => format!("{}:{port}", Ipv4Addr::LOCALHOST),
    }
}

/// The beginning of an endpoint's address that names a Unix socket. The slash distinguishes it from a host called `unix`.
pub const UNIX_SOCKET_PREFIX: &str = "unix:/";

/// Maximum length of a socket's path on Linux.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Returns the path in an endpoint's address of the form `unix:PATH`.
#[must_use]
pub fn unix_socket_path(address: &str) -> Option<&str> {
    address.strip_prefix("unix:").filter(|_| address.starts_with(UNIX_SOCKET_PREFIX))
}

/// Like [`reach`], but also accepts `unix:PATH`.
///
/// # Errors
/// Fails if the host or the port is invalid, or if the path is relative or too long.
pub fn reach_endpoint(text: &str) -> Result<String, Refusal> {
    let Some(path) = unix_socket_path(text) else {
        return reach(text).map_err(|refusal| match text.starts_with("unix:") || text.starts_with('/') {
            true => (
                format!("`{}` is not the address of a Unix socket", shown(text)),
                Some("write unix:/run/app.sock".into()),
            ),
            false => refusal,
        });
    };
    // Other programs write the same path as `unix:///run/app.sock`.
    let path = format!("/{}", path.trim_start_matches('/'));
    if path.len() > SOCKET_PATH_BYTES_MAX {
        return Err((
            format!("the path of a Unix socket may have at most {SOCKET_PATH_BYTES_MAX} bytes"),
            None,
        ));
    }
    if path.ends_with('/') || path.contains(char::is_control) {
        return Err((format!("`{}` is not the path of a socket", shown(&path)), None));
    }
    Ok(format!("unix:{path}"))
}

/// Validates a host name without a port and returns it in lower case.
pub fn parse_host_name(text: &str) -> Result<String, Refusal> {
    let suggestion = || Some("write the name alone, as gogate.internal".to_owned());
    validate_host_name(text).map_err(|problem| (problem, suggestion()))?;
    Ok(text.to_ascii_lowercase())
}

/// Validates a host name or an IPv4 address (RFC 1123, section 2.1). Underscores are accepted because
/// container names use them.
fn validate_host_name(host: &str) -> Result<(), String> {
    let label_ok = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if host.len() > 253 || !host.split('.').all(label_ok) {
        return Err(format!("`{}` is not a host name", shown(host)));
    }
    let last = host.rsplit('.').next().unwrap_or(host);
    if last.bytes().all(|b| b.is_ascii_digit()) && host.parse::<Ipv4Addr>().is_err() {
        return Err(format!("`{}` is not an IPv4 address", shown(host)));
    }
    Ok(())
}

/// Parses a route's host, either an exact name or a wildcard such as `*.example.com`.
pub fn parse_host_pattern(text: &str) -> Result<HostPattern, Refusal> {
    let host = text.to_ascii_lowercase();
    if host == "*" {
        return Err(("`*` is every host".into(), Some("leave `host` out".into())));
    }
    if host.contains("://") || host.contains('/') {
        let bare = host.split_once("://").map_or(host.as_str(), |(_, rest)| rest);
        let bare = bare.split(['/', ':']).next().unwrap_or(bare);
        return Err((
            format!("`{}` is not a host", shown(text)),
            Some(format!("write \"{}\"; paths go to `path` or `path_prefix`", shown(bare))),
        ));
    }
    if let Some(inner) = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        let ip = inner.parse::<Ipv6Addr>();
        let ip = ip.map_err(|_| (format!("`{}` is not an IPv6 address", shown(text)), None))?;
        return Ok(HostPattern::Exact(format!("[{ip}]")));
    }
    if let Ok(ip) = host.parse::<Ipv6Addr>() {
        return Err((format!("`{}` has no brackets", shown(text)), Some(format!("write \"[{ip}]\""))));
    }
    if let Some((name, _)) = host.split_once(':') {
        return Err((
            format!("`{}` has a port", shown(text)),
            Some(format!("write \"{}\": a route matches its host on every port", shown(name))),
        ));
    }
    if let Some(name) = host.strip_suffix('.') {
        return Err((
            format!("`{}` ends with a dot", shown(text)),
            Some(format!("write \"{}\"", shown(name))),
        ));
    }
    let (wildcard, name) = match host.strip_prefix("*.") {
        Some(name) => (true, name),
        None => (false, host.as_str()),
    };
    if name.contains('*') {
        let suggestion = "a wildcard stands for whole labels at the start: \"*.example.com\"";
        return Err((format!("`{}` is not a host", shown(text)), Some(suggestion.into())));
    }
    validate_host_name(name).map_err(|problem| (problem, None))?;
    Ok(if wildcard { HostPattern::Wildcard(name.into()) } else { HostPattern::Exact(name.into()) })
}

/// An origin as browsers write it (RFC 6454, section 6.2): `https://app.example.com`, `https://*.example.com:8443`.
pub fn parse_cors_origin(text: &str) -> Result<Origin, Refusal> {
    let refuse = |suggestion: String| Err((format!("`{}` is not an origin", shown(text)), Some(suggestion)));
    let lower = text.to_ascii_lowercase();
    let Some((scheme, rest)) = lower.split_once("://") else {
        return refuse(format!("write the scheme as well: \"https://{}\"", shown(text)));
    };
    if let Some(index) = rest.find(['/', '?', '#']) {
        return refuse(format!("write \"{scheme}://{}\"", shown(&rest[..index])));
    }
    let own_port = match scheme {
        "https" => ":443",
        "http" => ":80",
        _ => "",
    };
    if let Some(host) = rest.strip_suffix(own_port).filter(|_| !own_port.is_empty()) {
        return refuse(format!("browsers leave the scheme's own port out: \"{scheme}://{}\"", shown(host)));
    }
    let (host, port) = match rest.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (rest, None),
    };
    let port_ok = port.is_none_or(|port| port.parse::<u16>().is_ok_and(|port| port > 0));
    let scheme_ok = scheme.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b));
    if !port_ok || !scheme_ok || scheme.is_empty() || host == "*" {
        return refuse("write one such as \"https://app.example.com\" or \"https://*.example.com\"".into());
    }
    Ok(match parse_host_pattern(host)? {
        HostPattern::Wildcard(name) => Origin::Below {
            scheme: format!("{scheme}://"),
            suffix: port.map_or_else(|| format!(".{name}"), |port| format!(".{name}:{port}")),
        },
        HostPattern::Exact(_) | HostPattern::Any => Origin::Exact(lower),
    })
}

/// Checks that a route's path is normalized, percent-encoded and without a query, because requests are
/// matched in that form.
pub fn validate_route_path(text: &str, allow_encoded_slash: bool) -> Result<(), Refusal> {
    let refuse = |problem: String, suggestion: String| Err((problem, Some(suggestion)));
    if !text.starts_with('/') {
        return refuse(
            format!("`{}` does not begin with `/`", shown(text)),
            format!("write \"/{}\"", shown(text)),
        );
    }
    if let Some(index) = text.find(['?', '#']) {
        return refuse(
            format!("`{}` has more than a path", shown(text)),
            format!("write \"{}\"", shown(&text[..index])),
        );
    }
    if let Some(c) = text.chars().find(|c| u8::try_from(*c).map_or(true, needs_escape)) {
        let encoded: String = c.to_string().bytes().map(percent_encode_byte).collect();
        return refuse(
            format!(
                "`{}` has the character `{}`, which no request's path has",
                shown(text),
                shown(&c.to_string())
            ),
            format!("write {encoded} in its place"),
        );
    }
    let (decoded, has_encoded_slash) =
        normalize_escapes(text).map_err(|error| (format!("`{}` {error}", shown(text)), None))?;
    if has_encoded_slash && !allow_encoded_slash {
        let problem = "has an encoded slash, which is refused unless `allow_encoded_slash` is true";
        return Err((format!("`{}` {problem}", shown(text)), None));
    }
    let normal = remove_dot_segments(&decoded);
    if normal != text {
        return refuse(
            format!("`{}` is not in normal form, so that no request would match it", shown(text)),
            format!("write \"{}\"", shown(&normal)),
        );
    }
    Ok(())
}

/// Parses a CIDR range such as `10.0.0.0/8`, or a single address.
pub fn parse_ip_network(text: &str) -> Result<IpNetwork, Refusal> {
    let refuse = || (format!("`{}` is not an IP address or a range such as 10.0.0.0/8", shown(text)), None);
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(prefix)),
        None => (text, None),
    };
    let address: IpAddr = address.parse().map_err(|_| refuse())?;
    let single = IpNet::from(address);
    let network = match prefix {
        None => single,
        Some(prefix) => {
            let length = prefix.parse().ok().filter(|_| prefix.bytes().all(|b| b.is_ascii_digit()));
            let problem = || format!("`/{}` is not from /0 to /{}", shown(prefix), single.max_prefix_len());
            length.and_then(|length| IpNet::new(address, length).ok()).ok_or_else(|| (problem(), None))?
        }
    };
    let (first, prefix) = (network.network(), network.prefix_len());
    if first != address {
        return Err((
            format!("`{}` has bits beyond its prefix", shown(text)),
            Some(format!("write {first}/{prefix}, or {address} for the one address")),
        ));
    }
    Ok(IpNetwork { address, prefix })
}

/// Clears the host bits of a CIDR range, so that `10.1.2.3/8` becomes `10.0.0.0/8`. Returns `None` if `text`
/// is not a range or an address.
#[must_use]
pub fn masked_network(text: &str) -> Option<String> {
    let Some((address, prefix)) = text.split_once('/') else {
        return text.parse::<IpAddr>().ok().map(|ip| ip.to_string());
    };
    Some(IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok()?.trunc().to_string())
}

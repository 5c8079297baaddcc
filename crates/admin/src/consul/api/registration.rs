//! Parses the bodies with which Consul clients register services and checks.
//!
//! Keys are matched without regard to case or underscores. Null and empty strings count as absent. The probes
//! of a caller with the `register` role are limited to the instance's host and port, and to GET and HEAD.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use gogate_cluster::state::{
    CheckDefinition, CheckKind, CheckStatus, ConsulDetails, NewCheck, Probe, ProbeOptions, ProbeProtocol,
    ProbeTls, RedirectScope, Registration,
};
use gogate_config::{check_name, header_text::utf8_header_value, problem::shown, reach};
use http::{HeaderName, Method, Uri, header};
use serde_json::{Map, Value};

use super::{parameters::parse_go_duration, shapes::parse_status};
use crate::{
    call::TEXT_BYTES_MAX, consul::host_and_port, error::ApiError,
    resources::services::registry::is_unspecified,
};

/// Maximum number of tags, and of metadata entries, of an instance. It is generous because Traefik labels are
/// sent as tags.
const TAGS_OR_METADATA_ENTRIES_MAX: usize = 256;

/// Maximum length in bytes of a tag, metadata value, note, URL or probe body.
const LONG_TEXT_BYTES_MAX: usize = 2048;

/// The minimum TTL and probe interval. Shorter values are raised to this.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The maximum for any duration in a check definition.
const CHECK_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Shorter values of `DeregisterCriticalServiceAfter` are raised to this, as in Consul. Clients rely on it to
/// survive their own startup.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

const PROBE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The keys of check types that are not supported, including all that would run a program.
const UNSUPPORTED_CHECK_KEYS: [&str; 9] = [
    "Script",
    "Args",
    "ScriptArgs",
    "DockerContainerID",
    "AliasService",
    "AliasNode",
    "UDP",
    "H2PING",
    "OSService",
];

/// Host names and addresses that mean "this machine". A health check that targets one of them is sent to the
/// registered instance's host instead.
const LOCAL_HOSTS: [&str; 5] = ["", "localhost", "127.0.0.1", "[::1]", "0.0.0.0"];

/// A JSON object in a request body, with Consul's lenient key matching.
#[derive(Clone, Copy)]
pub(super) struct Object<'a>(&'a Map<String, Value>);

/// The instance that a check belongs to.
#[derive(Clone, Copy)]
pub(super) struct CheckedInstance<'a> {
    pub(super) id: &'a str,
    pub(super) name: &'a str,
    pub(super) address: &'a str,
    /// Whether the caller has only the `register` role.
    pub(super) is_limited: bool,
}

/// A parsed service registration. The agent in `details` is not set yet.
#[derive(Debug)]
pub(super) struct ParsedService {
    pub(super) registration: Registration,
    pub(super) checks: Vec<NewCheck>,
    pub(super) details: ConsulDetails,
}

/// The destination of a probe. `host` is `None` for the instance's own host.
struct ProbeAddress {
    host: Option<String>,
    port: u16,
}

pub(super) fn invalid_field(key: &str, problem: &str) -> ApiError {
    ApiError::Malformed(format!("`{key}` {problem}; nothing was done"))
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn validate_text(key: &str, text: &str, max: usize) -> Result<(), ApiError> {
    if text.len() > max || text.contains(char::is_control) {
        return Err(invalid_field(key, &format!("must have at most {max} bytes, and no control characters")));
    }
    Ok(())
}

/// Parses a request body as a JSON object.
pub(super) fn parse_json_object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::Malformed(format!("the body is not a JSON object: {error}")))
}

/// Parses a service registration and its checks. `from` is the caller's host, which is the default `Address`.
pub(super) fn parse_service(
    body: Object<'_>,
    from: &str,
    is_limited: bool,
) -> Result<ParsedService, ApiError> {
    let (registration, mut details) = parse_instance(body, "Name", from)?;
    let Registration { id, name, address, .. } = &registration;
    let mut bodies = body.check_bodies()?;
    bodies.retain(|check| !check.is_empty_check());
    let mut checks = Vec::new();
    for (index, own) in bodies.iter().enumerate() {
        let default_id =
            if bodies.len() == 1 { format!("service:{id}") } else { format!("service:{id}:{}", index + 1) };
        let check_id = own.text("CheckID", TEXT_BYTES_MAX)?.unwrap_or(&default_id);
        let (check, options) =
            parse_check(*own, check_id, CheckedInstance { id, name, address, is_limited })?;
        if details.probes.insert(check_id.into(), options).is_some() {
            return Err(invalid_field("CheckID", "is the same in two checks"));
        }
        checks.push(check);
    }
    Ok(ParsedService { registration, checks, details })
}

/// Parses a service without its checks. `name_key` is the key of its name, and `from` is the default `Address`.
pub(super) fn parse_instance(
    body: Object<'_>,
    name_key: &str,
    from: &str,
) -> Result<(Registration, ConsulDetails), ApiError> {
    let name = body.required_text(name_key)?;
    check_name(name).map_err(|rule| invalid_field(name_key, &format!("cannot name a service: {rule}")))?;
    let has_sidecar =
        body.object_field("Connect")?.is_some_and(|connect| connect.get("SidecarService").is_some());
    if has_sidecar || body.get("Kind").is_some() || body.get("SocketPath").is_some() {
        return Err(invalid_field(
            "Kind",
            "and sidecars and sockets are not supported: gogate has no service mesh",
        ));
    }
    let id = body.text("ID", TEXT_BYTES_MAX)?.unwrap_or(name);
    let host = normalize_host(body.text("Address", TEXT_BYTES_MAX)?.unwrap_or(from))?;
    let address = format!("{host}:{}", body.number_field::<u16>("Port")?.unwrap_or(0));
    if is_unspecified(&address) {
        return Err(invalid_field(
            "Address",
            "says where a service listens: write the address of its machine",
        ));
    }
    let weights = body.object_field("Weights")?;
    let weight = |key| weights.map_or(Ok(None), |weights| weights.number_field::<u16>(key));
    let mut details = ConsulDetails { warning_weight: weight("Warning")?, ..ConsulDetails::default() };
    details.tagged_addresses.service = body.address_map("TaggedAddresses")?;
    let weight = weight("Passing")?.unwrap_or(1).max(1).into();
    let (tags, metadata) = (body.string_list("Tags")?, body.string_map("Meta")?);
    Ok((
        Registration { id: id.into(), name: name.into(), address, ttl_ms: 0, weight, metadata, tags },
        details,
    ))
}

/// Validates and normalizes a host, and puts an IPv6 address in brackets.
fn normalize_host(written: &str) -> Result<String, ApiError> {
    let is_bare_v6 = written.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6());
    let address = reach(&if is_bare_v6 { format!("[{written}]:1") } else { format!("{written}:1") });
    let address = address.map_err(|_| {
        invalid_field("Address", &format!("`{}` is no host name or IP address", shown(written)))
    })?;
    Ok(address.trim_end_matches('1').trim_end_matches(':').to_owned())
}

fn entry_text(key: &str, value: &Value) -> Result<String, ApiError> {
    let text = value.as_str().ok_or_else(|| invalid_field(key, "must have texts only"))?;
    validate_text(key, text, LONG_TEXT_BYTES_MAX).map(|()| text.to_owned())
}

fn check_entry_count(key: &str, count: usize) -> Result<(), ApiError> {
    if count > TAGS_OR_METADATA_ENTRIES_MAX {
        return Err(invalid_field(key, &format!("may have {TAGS_OR_METADATA_ENTRIES_MAX} entries")));
    }
    Ok(())
}

/// Parses a check definition.
pub(super) fn parse_check(
    body: Object<'_>,
    id: &str,
    owner: CheckedInstance<'_>,
) -> Result<(NewCheck, ProbeOptions), ApiError> {
    if let Some(key) = UNSUPPORTED_CHECK_KEYS.iter().find(|key| body.get(key).is_some()) {
        return Err(invalid_field(key, "is not supported: use a check with TTL, HTTP, TCP or GRPC"));
    }
    let is_own =
        |rest: &str| rest.strip_prefix(owner.id).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'));
    if owner.is_limited && id.strip_prefix("service:").is_some_and(|rest| !is_own(rest)) {
        return Err(invalid_field("CheckID", "is that of another instance's check: leave it out"));
    }
    let probes = ["HTTP", "TCP", "GRPC"].iter().filter(|key| body.get(key).is_some()).count();
    let (kind, options) = match (body.duration_field("TTL")?, probes) {
        (Some(ttl), 0) => {
            (CheckKind::Ttl(duration_to_millis(ttl.max(CHECK_INTERVAL_MIN))), ProbeOptions::default())
        }
        (None, 1) => parse_probe(body, owner).map(|(probe, options)| (CheckKind::Probe(probe), options))?,
        _ => return Err(invalid_field("Check", "must have exactly one of TTL, HTTP, TCP and GRPC")),
    };
    let default_name = format!("Service '{}' check", owner.name);
    let definition = CheckDefinition {
        id: id.into(),
        name: body.text("Name", TEXT_BYTES_MAX)?.map_or(default_name, str::to_owned),
        notes: body.unrestricted_string_field("Notes", LONG_TEXT_BYTES_MAX)?.to_owned(),
        kind,
        deregister_after_ms: body
            .duration_field("DeregisterCriticalServiceAfter")?
            .map(|after| duration_to_millis(after.max(DEREGISTER_AFTER_MIN))),
    };
    Ok((NewCheck { definition: Arc::new(definition), status: body.status()? }, options))
}

fn parse_probe(body: Object<'_>, owner: CheckedInstance<'_>) -> Result<(Probe, ProbeOptions), ApiError> {
    let (protocol, ProbeAddress { host, port }, has_tls) = if let Some(url) =
        body.text("HTTP", LONG_TEXT_BYTES_MAX)?
    {
        parse_http_probe(body, url, owner)?
    } else if let Some(target) = body.text("GRPC", LONG_TEXT_BYTES_MAX)? {
        let (address, service) = target.split_once('/').unwrap_or((target, ""));
        let protocol = ProbeProtocol::Grpc { service: service.to_owned() };
        (protocol, permitted_probe_address("GRPC", address, owner)?, body.bool_field("GRPCUseTLS")?)
    } else {
        let address = body.text("TCP", LONG_TEXT_BYTES_MAX)?.unwrap_or_default();
        (ProbeProtocol::Tcp, permitted_probe_address("TCP", address, owner)?, body.bool_field("TCPUseTLS")?)
    };
    let server_name = body.text("TLSServerName", TEXT_BYTES_MAX)?.unwrap_or_default().to_owned();
    let verifies = !body.bool_field("TLSSkipVerify")?;
    let interval = body.duration_field("Interval")?.ok_or_else(|| invalid_field("Interval", "is missing"))?;
    let redirects = match (body.bool_field("DisableRedirects")?, owner.is_limited) {
        (true, _) => RedirectScope::Disabled,
        (false, true) => RedirectScope::SameAddress,
        (false, false) => RedirectScope::AnyAddress,
    };
    let probe = Probe {
        protocol,
        port,
        tls: has_tls.then_some(ProbeTls { server_name, verifies }),
        interval_ms: duration_to_millis(interval.max(CHECK_INTERVAL_MIN)),
        timeout_ms: duration_to_millis(
            body.duration_field("Timeout")?.unwrap_or(PROBE_TIMEOUT_DEFAULT).min(PROBE_TIMEOUT_MAX),
        ),
        successes: body.number_field("SuccessBeforePassing")?.unwrap_or(0),
        failures: body.number_field("FailuresBeforeCritical")?.unwrap_or(0),
    };
    Ok((probe, ProbeOptions { host, redirects }))
}

/// Parses an HTTP probe. Returns the request, the address, and whether TLS is used.
fn parse_http_probe(
    body: Object<'_>,
    url: &str,
    owner: CheckedInstance<'_>,
) -> Result<(ProbeProtocol, ProbeAddress, bool), ApiError> {
    let url = url.parse().ok().filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.ok_or_else(|| invalid_field("HTTP", "must be a URL with http or https"))?;
    let has_tls = url.scheme_str() == Some("https");
    let port = url.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
    let address =
        permitted_probe_address("HTTP", &format!("{}:{port}", url.host().unwrap_or_default()), owner)?;
    let method = body.text("Method", TEXT_BYTES_MAX)?.unwrap_or("GET").to_ascii_uppercase();
    let sent = body.unrestricted_string_field("Body", LONG_TEXT_BYTES_MAX)?;
    if method == "CONNECT" || method.parse::<Method>().is_err() {
        return Err(invalid_field("Method", "is not a method for a check"));
    }
    if owner.is_limited && !(matches!(&*method, "GET" | "HEAD") && sent.is_empty()) {
        return Err(invalid_field(
            "Method",
            "must be GET or HEAD, without `Body`, for a token of the role register",
        ));
    }
    let mut headers = Vec::new();
    for (name, values) in body.object_field("Header")?.into_iter().flat_map(|headers| headers.0) {
        let framing =
            [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::CONNECTION, header::UPGRADE];
        let name = name
            .parse::<HeaderName>()
            .map_err(|_| invalid_field("Header", "has a name that is not valid"))?;
        let identifies_origin =
            name == header::HOST || name == "x-real-ip" || name.as_str().contains("forwarded");
        if owner.is_limited && identifies_origin {
            return Err(invalid_field(
                "Header",
                &format!("may not have `{name}` for a token of the role register"),
            ));
        }
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            let value = value.as_str().filter(|value| utf8_header_value(*value).is_ok());
            let value =
                value.ok_or_else(|| invalid_field("Header", "must have a list of texts for each name"))?;
            if !framing.contains(&name) {
                headers.push((name.to_string(), value.to_owned()));
            }
        }
    }
    check_entry_count("Header", headers.len())?;
    if !headers.iter().any(|(name, _)| name == header::AUTHORIZATION.as_str()) {
        headers.extend(basic_authorization(&url).map(|value| (header::AUTHORIZATION.to_string(), value)));
    }
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    Ok((ProbeProtocol::Http { method, target, headers, body: sent.to_owned() }, address, has_tls))
}

/// Converts the credentials in a URL to the value of an `Authorization` header.
fn basic_authorization(url: &Uri) -> Option<String> {
    let (credentials, _) = url.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decoded: Vec<u8> = percent_encoding::percent_decode_str(&format!("{user}:{password}")).collect();
    Some(format!("Basic {}", STANDARD.encode(decoded)))
}

/// Parses `address`, after checking that the instance's probes may connect there.
fn permitted_probe_address(
    key: &str,
    address: &str,
    owner: CheckedInstance<'_>,
) -> Result<ProbeAddress, ApiError> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let (written, port) = parts
        .filter(|(_, port)| *port > 0)
        .ok_or_else(|| invalid_field(key, "must have a host and a port"))?;
    let (own_host, own_port) = host_and_port(owner.address);
    let host = (!LOCAL_HOSTS.contains(&written)).then(|| normalize_host(written)).transpose();
    let host = host.map_err(|_| invalid_field(key, "has no valid host name or IP address"))?;
    let host = host.map(|host| host.trim_matches(['[', ']']).to_owned()).filter(|host| host != own_host);
    if owner.is_limited && (host.is_some() || port != own_port) {
        let problem = format!(
            "leads to `{}`: with a token of the role register, a check may only go to its instance, {}",
            shown(address),
            owner.address
        );
        return Err(invalid_field(key, &problem));
    }
    Ok(ProbeAddress { host, port })
}

impl<'a> Object<'a> {
    pub(super) fn new(map: &'a Map<String, Value>) -> Self {
        Self(map)
    }

    fn get(self, key: &str) -> Option<&'a Value> {
        let is_key = |own: &str| {
            let letters = own.bytes().filter(|byte| *byte != b'_');
            letters
                .map(|byte| byte.to_ascii_lowercase())
                .eq(key.bytes().map(|byte| byte.to_ascii_lowercase()))
        };
        let is_none =
            |value: &Value| value.is_null() || *value == "" || value.as_array().is_some_and(Vec::is_empty);
        self.0.iter().find(|(own, value)| is_key(own) && !is_none(value)).map(|(_, value)| value)
    }

    /// Returns whether a check definition specifies no check type, such as `TTL` or `HTTP`. Some Consul
    /// clients send such a definition to mean "no health check".
    fn is_empty_check(self) -> bool {
        let mut kinds = ["TTL", "HTTP", "TCP", "GRPC", "Interval"].iter().chain(&UNSUPPORTED_CHECK_KEYS);
        kinds.all(|key| self.get(key).is_none())
    }

    fn parse_field<T>(
        self,
        key: &str,
        what: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        self.get(key)
            .map(|value| read(value).ok_or_else(|| invalid_field(key, &format!("must be {what}"))))
            .transpose()
    }

    /// Reads a string field of at most `max` bytes without control characters.
    pub(super) fn text(self, key: &str, max: usize) -> Result<Option<&'a str>, ApiError> {
        let text = self.parse_field(key, "a text", Value::as_str)?;
        validate_text(key, text.unwrap_or_default(), max).map(|()| text)
    }

    /// Reads a string field that may contain control characters. Returns an empty string if it is absent.
    pub(super) fn unrestricted_string_field(self, key: &str, max: usize) -> Result<&'a str, ApiError> {
        let what = format!("a text of at most {max} bytes");
        Ok(self
            .parse_field(key, &what, |value| value.as_str().filter(|text| text.len() <= max))?
            .unwrap_or_default())
    }

    pub(super) fn status(self) -> Result<Option<CheckStatus>, ApiError> {
        self.parse_field("Status", "passing, warning or critical", |value| parse_status(value.as_str()?))
    }

    fn number_field<T: TryFrom<u64>>(self, key: &str) -> Result<Option<T>, ApiError> {
        self.parse_field(key, "a whole number within its bounds", |value| value.as_u64()?.try_into().ok())
    }

    fn bool_field(self, key: &str) -> Result<bool, ApiError> {
        Ok(self.parse_field(key, "true or false", Value::as_bool)?.unwrap_or(false))
    }

    pub(super) fn required_text(self, key: &str) -> Result<&'a str, ApiError> {
        self.text(key, TEXT_BYTES_MAX)?.ok_or_else(|| invalid_field(key, "is missing"))
    }

    fn string_list(self, key: &str) -> Result<Vec<String>, ApiError> {
        let values = self.array_field(key)?;
        check_entry_count(key, values.len())?;
        values.iter().map(|value| entry_text(key, value)).collect()
    }

    pub(super) fn string_map(self, key: &str) -> Result<BTreeMap<String, String>, ApiError> {
        let mut map = BTreeMap::new();
        for (name, value) in self.object_field(key)?.into_iter().flat_map(|object| object.0) {
            validate_text(key, name, TEXT_BYTES_MAX)?;
            map.insert(name.clone(), entry_text(key, value)?);
        }
        check_entry_count(key, map.len()).map(|()| map)
    }

    /// Reads an object whose values have an `Address` and a `Port`.
    fn address_map(self, key: &str) -> Result<BTreeMap<String, (String, u16)>, ApiError> {
        let mut map = BTreeMap::new();
        for (tag, value) in self.object_field(key)?.into_iter().flat_map(|object| object.0) {
            validate_text(key, tag, TEXT_BYTES_MAX)?;
            if value.is_null() {
                continue;
            }
            let entry = value.as_object().map(Self);
            let entry =
                entry.ok_or_else(|| invalid_field(key, "must have objects with `Address` and `Port`"))?;
            let host = entry.text("Address", TEXT_BYTES_MAX)?.unwrap_or_default();
            map.insert(tag.clone(), (host.to_owned(), entry.number_field::<u16>("Port")?.unwrap_or(0)));
        }
        check_entry_count(key, map.len()).map(|()| map)
    }

    /// Returns the objects in `Check` and `Checks`.
    pub(super) fn check_bodies(self) -> Result<Vec<Self>, ApiError> {
        let mut bodies: Vec<Self> = self.object_field("Check")?.into_iter().collect();
        for check in self.array_field("Checks")?.iter().filter(|check| !check.is_null()) {
            bodies.push(Self(
                check.as_object().ok_or_else(|| invalid_field("Checks", "must be a list of objects"))?,
            ));
        }
        Ok(bodies)
    }

    pub(super) fn object_field(self, key: &str) -> Result<Option<Self>, ApiError> {
        self.parse_field(key, "an object", |value| value.as_object().map(Self))
    }

    fn array_field(self, key: &str) -> Result<&'a [Value], ApiError> {
        Ok(self.parse_field(key, "a list", Value::as_array)?.map_or(&[], Vec::as_slice))
    }

    /// Reads a duration given as a Go string or in nanoseconds. Zero counts as absent.
    fn duration_field(self, key: &str) -> Result<Option<Duration>, ApiError> {
        let read = |value: &Value| {
            value.as_u64().map(Duration::from_nanos).or_else(|| parse_go_duration(value.as_str()?))
        };
        let read = self.parse_field(key, "a duration such as 10s, of a year at most", |value| {
            read(value).filter(|duration| *duration <= CHECK_DURATION_MAX)
        });
        Ok(read?.filter(|duration| !duration.is_zero()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_registration_json(
        body: &str,
        is_limited: bool,
    ) -> Result<(Registration, Vec<NewCheck>), String> {
        let body = parse_json_object(body.as_bytes()).map_err(|error| error.to_string())?;
        parse_service(Object(&body), "127.0.1.9", is_limited)
            .map(|service| (service.registration, service.checks))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn registration_requires_only_a_name_and_ignores_the_case_of_keys() {
        let (bare, checks) =
            parse_registration_json(r#"{"name":"api","Check":{},"Checks":null,"Tags":null}"#, true).unwrap();
        assert_eq!((&*bare.id, &*bare.address, checks.len()), ("api", "127.0.1.9:0", 0));
        let body = r#"{"NAME":"api","id":"a","Address":"::1","Port":81,"Meta":{"Ver_Sion":"1"},
            "check":{"ttl":"1m0s"},"checks":[{"grpc":"[0:0::1]:81/shop","grpc_use_tls":true,"interval":"5s"}]}"#;
        let (full, checks) = parse_registration_json(body, true).unwrap();
        assert_eq!((&*full.address, &*full.metadata["Ver_Sion"]), ("[::1]:81", "1"));
        let ids: Vec<_> = checks.iter().map(|check| &*check.definition.id).collect();
        assert_eq!((ids, checks[0].definition.ttl_ms()), (vec!["service:a:1", "service:a:2"], Some(60_000)));
    }

    #[test]
    fn a_register_token_may_only_probe_its_own_instance() {
        let is_taken = |check: &str, is_limited| {
            let body = format!(
                r#"{{"Name":"a","Address":"127.0.1.1","Port":80,"Check":{{"Interval":"1s",{check}}}}}"#
            );
            parse_registration_json(&body, is_limited).is_ok()
        };
        for (check, by_anybody, by_registrars) in [
            (r#""HTTP":"http://127.0.1.1/up""#, true, true),
            (r#""HTTP":"http://localhost:80/up""#, true, true),
            (r#""TCP":":80""#, true, true),
            (r#""HTTP":"http://127.0.1.1:81/up""#, true, false),
            (r#""HTTP":"https://127.0.1.1/up""#, true, false),
            (r#""HTTP":"http://127.0.1.1/","Method":"POST""#, true, false),
            (r#""HTTP":"http://127.0.1.11/""#, true, false),
            (r#""HTTP":"http://127.0.1.1@127.0.1.2/""#, true, false),
            (r#""TCP":"127.0.1.2:80""#, true, false),
            (r#""GRPC":"127.0.1.2:80/127.0.1.1:80""#, true, false),
            (r#""Args":["true"]"#, false, false),
            (r#""TCP":":80","TTL":"1s""#, false, false),
        ] {
            assert_eq!(
                (is_taken(check, false), is_taken(check, true)),
                (by_anybody, by_registrars),
                "{check}"
            );
        }
    }

    #[test]
    fn a_critical_instance_is_deregistered_after_a_minute_at_the_earliest() {
        for (written, expected_ms) in [("5s", 60_000), ("90s", 90_000)] {
            let body = format!(
                r#"{{"Name":"a","Check":{{"TTL":"1s","DeregisterCriticalServiceAfter":"{written}"}}}}"#
            );
            let (_, checks) = parse_registration_json(&body, true).unwrap();
            assert_eq!(checks[0].definition.deregister_after_ms, Some(expected_ms));
        }
    }

    #[test]
    fn registration_errors_name_the_invalid_key() {
        for (body, key) in [
            ("[]", "JSON object"),
            ("{}", "`Name`"),
            (r#"{"Name":"a b"}"#, "`Name`"),
            (r#"{"Name":"a","ID":"a\nb"}"#, "`ID`"),
            (r#"{"Name":"a","Port":65536}"#, "`Port`"),
            (r#"{"Name":"a","Address":"0.0.0.0"}"#, "`Address`"),
            (r#"{"Name":"a","Address":"h:80"}"#, "`Address`"),
            (r#"{"Name":"a","Tags":[1]}"#, "`Tags`"),
            (r#"{"Name":"a","Check":{"TTL":"soon"}}"#, "`TTL`"),
            (r#"{"Name":"a","Port":1,"Check":{"TCP":":1"}}"#, "`Interval`"),
            (r#"{"Name":"a","Kind":"connect-proxy"}"#, "`Kind`"),
        ] {
            let message = parse_registration_json(body, false).unwrap_err();
            assert!(message.contains(key), "{body}: {message}");
        }
    }
}

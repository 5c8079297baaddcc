//! Changes a TXT record by a dynamic DNS update (RFC 2136) over TCP, signed with TSIG (RFC 8945).
//!
//! The response's signature is not verified, because a forged success only makes the CA's validation fail.
//! Messages are encoded by hand, because `simple_dns` supports neither TSIG nor its class.

use std::time::Duration;

use aws_lc_rs::hmac;
use gogate_config::document::{DnsServer, TsigAlgorithm};
use gogate_telemetry::clock::wall_clock_ms;
use simple_dns::{Packet, RCODE, header_buffer, rdata::RData};
use tokio::time::timeout;

use super::provider_api::name_and_parents;
use crate::resolver::query_over_tcp;

/// Timeout for one exchange with the name server.
const DNS_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

const TXT_RECORD_TTL_SECONDS: u32 = 60;

/// The permitted clock skew for TSIG signatures, as RFC 8945 recommends.
const TSIG_FUDGE_SECONDS: u16 = 300;

const OPCODE_UPDATE: u16 = 5 << 11;
const TYPE_SOA: u16 = 6;
const TYPE_TXT: u16 = 16;
const TYPE_TSIG: u16 = 250;
const CLASS_IN: u16 = 1;
/// The class that marks a record for deletion in an update.
const CLASS_NONE: u16 = 254;
const CLASS_ANY: u16 = 255;

/// Adds the TXT record if `adds` is true, and deletes it otherwise.
pub(super) async fn update_txt_record(
    server: &DnsServer,
    zone: &str,
    name: &str,
    text: &str,
    adds: bool,
) -> Result<(), String> {
    let changed = async {
        let (class, ttl_s) = if adds { (CLASS_IN, TXT_RECORD_TTL_SECONDS) } else { (CLASS_NONE, 0) };
        let mut update = encode_soa_message(OPCODE_UPDATE, 1, zone)?;
        update.extend(encode_record(name, TYPE_TXT, class, ttl_s, &encode_label(text)?)?);
        let response =
            send_dns_message(server, &append_tsig(update, server, wall_clock_ms() / 1000)?).await?;
        match header_buffer::rcode(&response).map_err(|error| error.to_string())? {
            RCODE::NoError => Ok(()),
            code @ (RCODE::NOTAUTH | RCODE::Refused) => Err(format!(
                "it refuses ({code:?}): check `key_name`, `key` and `algorithm`, that the key may update TXT records of {zone}, \
                 and the clocks of both machines"
            )),
            code => Err(format!("it responds {code:?}: see its log")),
        }
    };
    let reason =
        |reason: String| format!("the name server {} did not change {name}: {reason}", server.address);
    changed.await.map_err(reason)
}

/// A name server's knowledge of a name.
pub(super) enum NameInfo {
    /// The name is a CNAME for this target.
    Alias(String),
    /// The name belongs to this zone of the server.
    InZone(String),
    Foreign,
}

pub(super) async fn inspect(server: &DnsServer, name: &str) -> Result<NameInfo, String> {
    let failed =
        |reason: String| format!("cannot query the name server {} for {name}: {reason}", server.address);
    let response =
        send_dns_message(server, &encode_soa_message(0, 0, name).map_err(failed)?).await.map_err(failed)?;
    let response =
        Packet::parse(&response).map_err(|error| failed(format!("its response is malformed: {error}")))?;
    let info = response.answers.iter().chain(&response.name_servers).find_map(|record| match &record.rdata {
        RData::CNAME(target) => Some(NameInfo::Alias(target.to_string())),
        RData::SOA(_) => Some(NameInfo::InZone(record.name.to_string())),
        _ => None,
    });
    Ok(info.unwrap_or(NameInfo::Foreign))
}

/// Returns the server's zone that contains `name`. If a wildcard CNAME hides the zone, a parent name reveals
/// it.
pub(super) async fn find_zone(server: &DnsServer, name: &str) -> Result<Option<String>, String> {
    for name in name_and_parents(name) {
        match inspect(server, name).await? {
            NameInfo::Alias(_) => {}
            NameInfo::InZone(zone) => return Ok(Some(zone)),
            NameInfo::Foreign => break,
        }
    }
    Ok(None)
}

async fn send_dns_message(server: &DnsServer, message: &[u8]) -> Result<Vec<u8>, String> {
    let response = timeout(DNS_EXCHANGE_TIMEOUT, query_over_tcp(server.address.as_str(), message)).await;
    let response =
        response.map_err(|_| "no response in time".to_owned())?.map_err(|error| error.to_string())?;
    // Check that the message id matches and that the response flag is set.
    match response.get(..12) {
        Some(header) if header[..2] == message[..2] && header[2] & 0x80 != 0 => Ok(response),
        _ => Err("its response is not a valid DNS response".to_owned()),
    }
}

/// Encodes a DNS header and an SOA question for `name`. In an update, this question identifies the zone.
fn encode_soa_message(flags: u16, updates: u16, name: &str) -> Result<Vec<u8>, String> {
    let header = encode_u16s(&[rand::random(), flags, 1, 0, updates, 0]);
    Ok([header, encode_domain_name(name)?, encode_u16s(&[TYPE_SOA, CLASS_IN])].concat())
}

/// Appends a TSIG signature (RFC 8945, section 4.3) to a message that has no additional records.
fn append_tsig(mut message: Vec<u8>, server: &DnsServer, now_s: u64) -> Result<Vec<u8>, String> {
    let hash = match server.algorithm {
        TsigAlgorithm::Sha256 => hmac::HMAC_SHA256,
        TsigAlgorithm::Sha384 => hmac::HMAC_SHA384,
        TsigAlgorithm::Sha512 => hmac::HMAC_SHA512,
    };
    let algorithm = encode_domain_name(server.algorithm.name())?;
    let algorithm_and_time =
        [&algorithm[..], &now_s.to_be_bytes()[2..], &TSIG_FUDGE_SECONDS.to_be_bytes()].concat();
    // The TSIG fields "Error" and "Other Len" are both zero.
    let end = encode_u16s(&[0, 0]);
    let class_and_ttl = encode_u16s(&[CLASS_ANY, 0, 0]);
    let covered =
        [&message[..], &encode_domain_name(&server.key_name)?, &class_and_ttl, &algorithm_and_time, &end]
            .concat();
    let mac = hmac::sign(&hmac::Key::new(hash, &server.key()), &covered);
    let data = [&algorithm_and_time[..], &with_length_prefix(mac.as_ref()), &message[..2], &end].concat();
    message.extend(encode_record(&server.key_name, TYPE_TSIG, CLASS_ANY, 0, &data)?);
    // Set the number of additional records to 1.
    message[11] = 1;
    Ok(message)
}

fn encode_record(name: &str, kind: u16, class: u16, ttl_s: u32, data: &[u8]) -> Result<Vec<u8>, String> {
    Ok([
        encode_domain_name(name)?,
        encode_u16s(&[kind, class]),
        ttl_s.to_be_bytes().into(),
        with_length_prefix(data),
    ]
    .concat())
}

fn encode_domain_name(name: &str) -> Result<Vec<u8>, String> {
    let labels = name.split('.').filter(|label| !label.is_empty()).chain([""]).map(encode_label);
    let bytes = labels.collect::<Result<Vec<_>, _>>()?.concat();
    if bytes.len() > 255 { Err("the name is too long for DNS".to_owned()) } else { Ok(bytes) }
}

fn encode_label(text: &str) -> Result<Vec<u8>, String> {
    let length = u8::try_from(text.len()).ok().filter(|length| *length <= 63);
    Ok([&[length.ok_or("a label is too long for DNS")?][..], text.as_bytes()].concat())
}

fn with_length_prefix(data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(data.len()).expect("a record is made of names and digests");
    [&length.to_be_bytes(), data].concat()
}

fn encode_u16s(numbers: &[u16]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

//! Changes TXT records through the API of Amazon Route 53, with requests signed by AWS Signature Version 4.

use std::{collections::BTreeSet, time::Duration};

use aws_lc_rs::hmac;
use bytes::Bytes;
use gogate_config::sha256_hex;
use gogate_tls::http_client::throttling;
use http::{Method, Request, Response, StatusCode, Uri, header};
use time::OffsetDateTime;
use tokio::sync::Mutex;

use super::{
    provider_api::{PAGES_MAX, ProviderApi, name_and_parents},
    txt_record::TxtRecord,
    zones::Zone,
};

const API_VERSION: &str = "2013-04-01";
/// Route 53 is a global service, whose requests are signed for this region.
const SIGNING_SCOPE: &str = "us-east-1/route53/aws4_request";
const SIGNED_HEADERS: &str = "host;x-amz-date";
const TXT_RECORD_TTL_SECONDS: &str = "10";
const SYNC_POLL_INTERVAL: Duration = Duration::from_secs(4);
const SYNC_POLLS_MAX: usize = 45;
const ITEMS_PER_PAGE: usize = 100;
/// A request may have 1,000 values with 32,000 characters, and the values of an `UPSERT` count twice.
const CHANGES_PER_REQUEST_MAX: usize = 50;
/// The error codes with which Route 53 rejects a request that must be repeated later. Their status is 400.
const THROTTLING_CODES: [&str; 3] = ["Throttling", "ThrottlingException", "PriorRequestNotComplete"];

pub(super) struct Route53<'a> {
    api: ProviderApi<'a>,
    access_key_id: &'a str,
    secret_access_key: &'a str,
}

impl<'a> Route53<'a> {
    pub(super) fn new(api: ProviderApi<'a>, access_key_id: &'a str, secret_access_key: &'a str) -> Self {
        Self { api, access_key_id, secret_access_key }
    }

    /// Returns the public hosted zones that could contain `name`, without their name servers. A CA cannot see
    /// private zones.
    pub(super) async fn zones_containing(&self, name: &str) -> Result<Vec<Zone>, String> {
        let candidates = name_and_parents(name);
        // One list below the second-level domain serves all its hosts. A top-level zone is the last resort.
        for &domain in &candidates[candidates.len().saturating_sub(2)..] {
            let mut zones = self.api.account.zones.get(domain, Box::pin(self.list_zones(domain))).await?;
            zones.retain(|zone| candidates.contains(&zone.name.as_str()));
            if !zones.is_empty() {
                return Ok(zones);
            }
        }
        Ok(Vec::new())
    }

    /// Lists the public zones of `domain`, and those below it unless it is a top-level domain. Route 53 sorts
    /// zones by their reversed labels, so these zones are adjacent.
    async fn list_zones(&self, domain: &str) -> Result<Vec<Zone>, String> {
        let suffix = format!(".{domain}");
        let is_wanted =
            |xml: &str| has_name(xml, domain) || (domain.contains('.') && name_of(xml).ends_with(&suffix));
        let (mut zones, mut start) = (Vec::new(), format!("dnsname={domain}."));
        for _ in 0..PAGES_MAX {
            let page = self.get(&format!("hostedzonesbyname?{start}&maxitems={ITEMS_PER_PAGE}")).await?;
            let listed = elements(&page, "HostedZone");
            for &xml in &listed {
                if is_wanted(xml) && !element(xml, "PrivateZone").eq_ignore_ascii_case("true") {
                    let (id, name) = (resource_id(xml), name_of(xml).to_owned());
                    zones.push(Zone { id, name, is_active: true, name_servers: Vec::new() });
                }
            }
            if !is_truncated(&page) || !listed.last().copied().is_some_and(is_wanted) {
                return Ok(zones);
            }
            // Route 53 writes special characters in a name as octal escapes.
            let next_name = element(&page, "NextDNSName").replace('\\', "%5C");
            start = format!("dnsname={next_name}&hostedzoneid={}", element(&page, "NextHostedZoneId"));
        }
        Err(format!("Route 53 lists more than {PAGES_MAX} pages of zones below {domain}"))
    }

    /// Adds the name servers to `zones`. A zone stays without them if they cannot be read, because the access
    /// key may be limited to the zone that is in use.
    pub(super) async fn add_name_servers(&self, zones: &mut [Zone]) {
        for zone in zones {
            let key = format!("/hostedzone/{}", zone.id);
            let found = self.api.account.zones.get(&key, Box::pin(self.with_name_servers(zone))).await;
            if let Some(complete) = found.unwrap_or_default().pop() {
                *zone = complete;
            }
        }
    }

    /// Reads the zone's NS records, which unlike `GetHostedZone` needs no further permission.
    async fn with_name_servers(&self, zone: &Zone) -> Result<Vec<Zone>, String> {
        let page =
            self.get(&format!("hostedzone/{}/rrset?maxitems=1&name={}.&type=NS", zone.id, zone.name)).await?;
        let set = record_set(&page, &zone.name, "NS").unwrap_or_default();
        let name_servers = elements(set, "Value").into_iter().map(str::to_owned).collect();
        Ok(vec![Zone { name_servers, ..zone.clone() }])
    }

    /// Adds the TXT records if `adds` is true, and deletes them otherwise. The changes of one zone share a
    /// request. Returns the ids of the submitted changes.
    pub(super) async fn update_txt_records(
        &self,
        records: &[TxtRecord],
        adds: bool,
    ) -> Result<Vec<String>, String> {
        /// A change replaces all values of a name, which concurrent orders for a domain and its wildcard share.
        static CHANGES: Mutex<()> = Mutex::const_new(());
        let zones: BTreeSet<&str> = records.iter().map(|record| record.zone.as_str()).collect();
        let mut ids = Vec::new();
        for zone in zones {
            let in_zone: Vec<&TxtRecord> = records.iter().filter(|record| record.zone == zone).collect();
            let _guard = CHANGES.lock().await;
            let changes = self.plan_changes(zone, &in_zone, adds).await?;
            for batch in changes.chunks(CHANGES_PER_REQUEST_MAX) {
                let body = format!(
                    "<ChangeResourceRecordSetsRequest xmlns=\"https://route53.amazonaws.com/doc/{API_VERSION}/\">\
                     <ChangeBatch><Changes>{}</Changes></ChangeBatch></ChangeResourceRecordSetsRequest>",
                    batch.concat()
                );
                ids.push(resource_id(
                    &self.call(Method::POST, &format!("hostedzone/{zone}/rrset/"), body).await?,
                ));
            }
        }
        Ok(ids)
    }

    /// Reads the current values of the records' names, and returns a `Change` element for each name that needs one.
    async fn plan_changes(
        &self,
        zone: &str,
        records: &[&TxtRecord],
        adds: bool,
    ) -> Result<Vec<String>, String> {
        let mut names: Vec<&str> = records.iter().map(|record| record.name.as_str()).collect();
        names.sort_by_cached_key(|name| sort_key(name));
        names.dedup();
        let (mut changes, mut page) = (Vec::new(), String::new());
        for name in names {
            // A page begins at the requested name. It also covers a later name that it lists, and all later
            // names if it is the last page.
            if page.is_empty() || (is_truncated(&page) && record_set(&page, name, "TXT").is_none()) {
                let path = format!("hostedzone/{zone}/rrset?maxitems={ITEMS_PER_PAGE}&name={name}.&type=TXT");
                page = self.get(&path).await?;
            }
            let texts: Vec<&str> = records
                .iter()
                .filter(|record| record.name == name)
                .map(|record| record.text.as_str())
                .collect();
            changes.extend(plan_change(name, record_set(&page, name, "TXT"), &texts, adds));
        }
        Ok(changes)
    }

    /// Waits until a change has reached all locations. An error ends the wait, because the name servers are
    /// queried next.
    pub(super) async fn wait_until_in_sync(&self, change: &str) {
        for _ in 0..SYNC_POLLS_MAX {
            if !self
                .get(&format!("change/{change}"))
                .await
                .is_ok_and(|info| element(&info, "Status") == "PENDING")
            {
                return;
            }
            tokio::time::sleep(SYNC_POLL_INTERVAL).await;
        }
    }

    async fn get(&self, path: &str) -> Result<String, String> {
        self.call(Method::GET, path, String::new()).await
    }

    /// Sends a signed request. The query parameters in `path` must be sorted and percent-encoded.
    async fn call(&self, method: Method, path: &str, body: String) -> Result<String, String> {
        let url = format!("{}/{API_VERSION}/{path}", self.api.endpoint)
            .parse::<Uri>()
            .map_err(|error| error.to_string())?;
        let body = Bytes::from(body);
        let response = self.api.send(|| self.signed_request(&method, &url, &body), is_throttled).await?;
        let (status, text) = (response.status(), String::from_utf8_lossy(response.body()).into_owned());
        if status.is_success() {
            return Ok(text);
        }
        let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        Err(format!(
            "Route 53 responds to {method} {path} with {status}: \"{}\" ({}){}",
            element(&text, "Message"),
            element(&text, "Code"),
            if is_denied { "; check the access key and its permissions" } else { "" }
        ))
    }

    fn signed_request(&self, method: &Method, url: &Uri, body: &Bytes) -> http::Result<Request<Bytes>> {
        let (host, now) =
            (url.authority().map_or("", |authority| authority.as_str()), OffsetDateTime::now_utc());
        let date = now.date().to_string().replace('-', "");
        let time = format!("{date}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        let canonical = format!(
            "{method}\n{}\n{}\nhost:{host}\nx-amz-date:{time}\n\n{SIGNED_HEADERS}\n{}",
            url.path(),
            url.query().unwrap_or_default(),
            sha256_hex(body)
        );
        Request::builder()
            .method(method)
            .uri(url)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/xml")
            .header(header::AUTHORIZATION, self.authorization(&date, &time, &canonical))
            .header("x-amz-date", time)
            .body(body.clone())
    }

    fn authorization(&self, date: &str, time: &str, canonical_request: &str) -> String {
        let scope = format!("{date}/{SIGNING_SCOPE}");
        let signed = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256_hex(canonical_request));
        let mac = |key: Vec<u8>, data: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), data.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret_access_key).into_bytes(), mac);
        let signature: String = mac(key, &signed).iter().map(|byte| format!("{byte:02x}")).collect();
        format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}",
            self.access_key_id
        )
    }
}

fn is_throttled(response: &Response<Bytes>) -> bool {
    throttling::is_throttled(response)
        || (response.status() == StatusCode::BAD_REQUEST
            && THROTTLING_CODES.contains(&element(&String::from_utf8_lossy(response.body()), "Code")))
}

/// Returns the `Change` element that adds `texts` to the record set or removes them, and preserves its other
/// values. Returns `None` if there is nothing to change.
fn plan_change(name: &str, set: Option<&str>, texts: &[&str], adds: bool) -> Option<String> {
    let old = elements(set.unwrap_or_default(), "Value");
    let is_missing = |text: &str| adds && !old.iter().any(|value| value.contains(text));
    let added: BTreeSet<String> =
        texts.iter().filter(|text| is_missing(text)).map(|text| format!("\"{text}\"")).collect();
    let mut new = old.clone();
    new.retain(|value| adds || !texts.iter().any(|text| value.contains(*text)));
    new.extend(added.iter().map(String::as_str));
    if new.len() == old.len() {
        return None;
    }
    Some(match set {
        // Unlike `UPSERT`, `CREATE` cannot overwrite values that another program has just added.
        None => change_xml("CREATE", name, TXT_RECORD_TTL_SECONDS, &new),
        Some(set) if new.is_empty() => change_xml("DELETE", name, element(set, "TTL"), &old),
        Some(set) => change_xml("UPSERT", name, element(set, "TTL"), &new),
    })
}

/// Returns the key by which Route 53 sorts names, such as `com.example.www.`.
fn sort_key(name: &str) -> String {
    name.rsplit('.').flat_map(|label| [label, "."]).collect()
}

fn change_xml(action: &str, name: &str, ttl: &str, values: &[&str]) -> String {
    let records: String = values
        .iter()
        .map(|value| format!("<ResourceRecord><Value>{value}</Value></ResourceRecord>"))
        .collect();
    format!(
        "<Change><Action>{action}</Action><ResourceRecordSet><Name>{name}.</Name><Type>TXT</Type><TTL>{ttl}</TTL>\
         <ResourceRecords>{records}</ResourceRecords></ResourceRecordSet></Change>"
    )
}

/// Returns the content of each element `tag`, still escaped. No XML parser is needed, because these elements
/// have no attributes and do not contain themselves.
fn elements<'x>(xml: &'x str, tag: &str) -> Vec<&'x str> {
    let (start, end) = (format!("<{tag}>"), format!("</{tag}>"));
    xml.split(&start).skip(1).filter_map(|rest| Some(rest.split_once(&end)?.0.trim())).collect()
}

fn element<'x>(xml: &'x str, tag: &str) -> &'x str {
    elements(xml, tag).first().copied().unwrap_or_default()
}

fn name_of(xml: &str) -> &str {
    element(xml, "Name").trim_end_matches('.')
}

fn has_name(xml: &str, name: &str) -> bool {
    name_of(xml) == name
}

fn is_truncated(page: &str) -> bool {
    element(page, "IsTruncated").eq_ignore_ascii_case("true")
}

fn record_set<'x>(page: &'x str, name: &str, kind: &str) -> Option<&'x str> {
    elements(page, "ResourceRecordSet")
        .into_iter()
        .find(|set| has_name(set, name) && element(set, "Type") == kind)
}

/// Returns the id of a zone or a change, without a prefix such as `/hostedzone/`.
fn resource_id(xml: &str) -> String {
    element(xml, "Id").rsplit('/').next().unwrap_or_default().to_owned()
}

//! Changes TXT records through the API of Amazon Route 53, with requests signed by AWS Signature Version 4.

use std::time::Duration;

use aws_lc_rs::hmac;
use gogate_config::sha256_hex;
use http::{Method, Request, Uri, header};
use time::OffsetDateTime;
use tokio::sync::Mutex;

use super::provider_api::{ProviderApi, name_and_parents};

const API_VERSION: &str = "2013-04-01";
/// Route 53 is a global service, whose requests are signed for this region.
const SIGNING_SCOPE: &str = "us-east-1/route53/aws4_request";
const SIGNED_HEADERS: &str = "host;x-amz-date";
const TXT_RECORD_TTL_SECONDS: &str = "10";
const SYNC_POLL_INTERVAL: Duration = Duration::from_secs(4);
const SYNC_POLLS_MAX: usize = 45;

pub(super) struct Route53<'a> {
    api: ProviderApi<'a>,
    access_key_id: &'a str,
    secret_access_key: &'a str,
}

impl<'a> Route53<'a> {
    pub(super) async fn new(
        endpoint: &'a str,
        access_key_id: &'a str,
        secret_access_key: &'a str,
    ) -> Result<Self, String> {
        Ok(Self { api: ProviderApi::new(endpoint).await?, access_key_id, secret_access_key })
    }

    /// Returns the id of the public hosted zone that contains `name`. A CA cannot see private zones.
    pub(super) async fn find_zone(&self, name: &str) -> Result<Option<String>, String> {
        for candidate in name_and_parents(name) {
            let zones = self.get(&format!("hostedzonesbyname?dnsname={candidate}.")).await?;
            let is_wanted = |zone: &&str| {
                has_name(zone, candidate) && !element(zone, "PrivateZone").eq_ignore_ascii_case("true")
            };
            if let Some(zone) = elements(&zones, "HostedZone").into_iter().find(is_wanted) {
                return Ok(Some(resource_id(zone)));
            }
        }
        Ok(None)
    }

    /// Adds the TXT record if `adds` is true, and deletes it otherwise. Returns the id of the change, if one
    /// was necessary.
    pub(super) async fn update_txt_record(
        &self,
        zone: &str,
        name: &str,
        text: &str,
        adds: bool,
    ) -> Result<Option<String>, String> {
        /// A change replaces all values of a name, which concurrent orders for a domain and its wildcard share.
        static CHANGES: Mutex<()> = Mutex::const_new(());
        let _guard = CHANGES.lock().await;
        let path = format!("hostedzone/{zone}/rrset");
        let listed = self.get(&format!("{path}?maxitems=1&name={name}.&type=TXT")).await?;
        // The list begins at the requested name, and so contains another record set if this name has none.
        let set = Some(element(&listed, "ResourceRecordSet"))
            .filter(|set| has_name(set, name) && element(set, "Type") == "TXT");
        let (old, quoted) = (elements(set.unwrap_or_default(), "Value"), format!("\"{text}\""));
        let new: Vec<&str> = old
            .iter()
            .copied()
            .filter(|value| !value.contains(text))
            .chain(adds.then_some(quoted.as_str()))
            .collect();
        if new.len() == old.len() {
            return Ok(None);
        }
        let ttl = set.map_or(TXT_RECORD_TTL_SECONDS, |set| element(set, "TTL"));
        let changes = if new.is_empty() {
            change_xml("DELETE", name, ttl, &old)
        } else {
            change_xml("UPSERT", name, ttl, &new)
        };
        let body = format!(
            "<ChangeResourceRecordSetsRequest xmlns=\"https://route53.amazonaws.com/doc/{API_VERSION}/\">\
             <ChangeBatch><Changes>{changes}</Changes></ChangeBatch></ChangeResourceRecordSetsRequest>"
        );
        Ok(Some(resource_id(&self.call(Method::POST, &format!("{path}/"), body).await?)))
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

    /// Sends a signed request. The query parameters in `path` must be sorted and need no percent-encoding.
    async fn call(&self, method: Method, path: &str, body: String) -> Result<String, String> {
        let url = format!("{}/{API_VERSION}/{path}", self.api.endpoint)
            .parse::<Uri>()
            .map_err(|error| error.to_string())?;
        let (host, now) =
            (url.authority().map_or("", |authority| authority.as_str()), OffsetDateTime::now_utc());
        let date = now.date().to_string().replace('-', "");
        let time = format!("{date}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        let canonical = format!(
            "{method}\n{}\n{}\nhost:{host}\nx-amz-date:{time}\n\n{SIGNED_HEADERS}\n{}",
            url.path(),
            url.query().unwrap_or_default(),
            sha256_hex(&body)
        );
        let request = Request::builder()
            .method(&method)
            .uri(&url)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/xml")
            .header(header::AUTHORIZATION, self.authorization(&date, &time, &canonical))
            .header("x-amz-date", time);
        let response = self.api.send(request, body).await?;
        let text = String::from_utf8_lossy(response.body()).into_owned();
        if response.status().is_success() {
            return Ok(text);
        }
        Err(format!(
            "Route 53 responds to {method} {path} with {}: \"{}\" ({}); check the access key and its permissions",
            response.status(),
            element(&text, "Message"),
            element(&text, "Code")
        ))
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

fn has_name(xml: &str, name: &str) -> bool {
    element(xml, "Name").trim_end_matches('.') == name
}

/// Returns the id of a zone or a change, without a prefix such as `/hostedzone/`.
fn resource_id(xml: &str) -> String {
    element(xml, "Id").rsplit('/').next().unwrap_or_default().to_owned()
}

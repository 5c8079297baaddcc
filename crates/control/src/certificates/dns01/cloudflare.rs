//! Changes TXT records through version 4 of Cloudflare's API.

use bytes::Bytes;
use gogate_tls::http_client::throttling::is_throttled;
use http::{Method, Request, header};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    provider_api::{PAGES_MAX, ProviderApi, name_and_parents},
    punycode::to_unicode,
    zones::Zone,
};

const TXT_RECORD_TTL_SECONDS: u32 = 60;

pub(super) struct Cloudflare<'a> {
    api: ProviderApi<'a>,
    token: &'a str,
}

/// A zone or a DNS record in a list.
#[derive(Deserialize)]
struct ListItem {
    id: String,
    name: String,
    #[serde(default)]
    content: String,
    status: Option<String>,
    name_servers: Option<Vec<String>>,
}

impl<'a> Cloudflare<'a> {
    pub(super) fn new(api: ProviderApi<'a>, token: &'a str) -> Self {
        Self { api, token }
    }

    /// Returns the zones that could contain `name`.
    pub(super) async fn zones_containing(&self, name: &str) -> Result<Vec<Zone>, String> {
        let mut zones = Vec::new();
        for candidate in name_and_parents(name) {
            // Cloudflare has no zones for top-level domains.
            if candidate.contains('.') {
                zones.extend(
                    self.api.account.zones.get(candidate, Box::pin(self.zones_named(candidate))).await?,
                );
            }
        }
        Ok(zones)
    }

    /// Cloudflare lists an international zone in Unicode, although it lists the zone's records in Punycode.
    async fn zones_named(&self, name: &str) -> Result<Vec<Zone>, String> {
        let unicode = to_unicode(name);
        let mut listed = self.list(&format!("/zones?name={}&per_page=50", percent_encode(&unicode))).await?;
        if listed.is_empty() && unicode != name {
            listed = self.list(&format!("/zones?name={name}&per_page=50")).await?;
        }
        listed.retain(|zone| zone.name == name || zone.name == unicode);
        let zones = listed.into_iter().map(|zone| Zone {
            id: zone.id,
            name: name.to_owned(),
            is_active: zone.status.is_none_or(|status| status == "active"),
            name_servers: zone.name_servers.unwrap_or_default(),
        });
        Ok(zones.collect())
    }

    /// Adds the TXT record if `adds` is true, and deletes it otherwise.
    pub(super) async fn update_txt_record(
        &self,
        zone: &str,
        name: &str,
        text: &str,
        adds: bool,
    ) -> Result<(), String> {
        let path = format!("/zones/{zone}/dns_records");
        let records = self.list(&format!("{path}?type=TXT&name={name}&per_page=1000")).await?;
        match records.into_iter().find(|record| record.content.trim_matches('"') == text) {
            None if adds => {
                let record = json!({ "type": "TXT", "name": name, "content": format!("\"{text}\""), "ttl": TXT_RECORD_TTL_SECONDS });
                self.call(Method::POST, &path, record.to_string()).await.map(drop)
            }
            Some(record) if !adds => {
                self.call(Method::DELETE, &format!("{path}/{}", record.id), String::new()).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Reads all pages of a list. `path` must have a query.
    async fn list(&self, path: &str) -> Result<Vec<ListItem>, String> {
        let mut items = Vec::new();
        for page in 1..=PAGES_MAX {
            let envelope = self.call(Method::GET, &format!("{path}&page={page}"), String::new()).await?;
            let listed: Vec<ListItem> = serde_json::from_value(envelope["result"].clone()).map_err(|_| {
                format!("Cloudflare's response to GET {path} is not a list: check `dns.endpoint`")
            })?;
            items.extend(listed);
            if envelope["result_info"]["total_pages"].as_u64().is_none_or(|total| total <= page as u64) {
                return Ok(items);
            }
        }
        Err(format!("Cloudflare's response to GET {path} has more than {PAGES_MAX} pages"))
    }

    /// Returns the whole JSON body of a successful response.
    async fn call(&self, method: Method, path: &str, body: String) -> Result<Value, String> {
        let body = Bytes::from(body);
        let build = || {
            Request::builder()
                .method(&method)
                .uri(format!("{}{path}", self.api.endpoint))
                .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
                .header(header::CONTENT_TYPE, "application/json")
                .body(body.clone())
        };
        let response = self.api.send(build, is_throttled).await?;
        let envelope: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_success() && envelope["success"] != false {
            return Ok(envelope);
        }
        let errors = envelope["errors"].to_string().replace(self.token, "[token]");
        let status = response.status();
        let advice = if status.is_server_error() {
            ""
        } else {
            "; `dns.token` needs the permissions Zone:Read and DNS:Edit"
        };
        Err(format!("Cloudflare responds to {method} {path} with {status}: {errors}{advice}"))
    }
}

fn percent_encode(name: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    name.bytes().map(encode).collect()
}

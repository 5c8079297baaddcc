//! Changes TXT records through version 4 of Cloudflare's API.

use http::{Method, Request, header};
use serde::Deserialize;
use serde_json::{Value, json};

use super::provider_api::{ProviderApi, name_and_parents};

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
}

impl<'a> Cloudflare<'a> {
    pub(super) async fn new(endpoint: &'a str, token: &'a str) -> Result<Self, String> {
        Ok(Self { api: ProviderApi::new(endpoint).await?, token })
    }

    /// Returns the id of the zone that contains `name`.
    pub(super) async fn find_zone(&self, name: &str) -> Result<Option<String>, String> {
        for candidate in name_and_parents(name) {
            let zones = self.list(&format!("/zones?name={candidate}")).await?;
            if let Some(zone) = zones.into_iter().find(|zone| zone.name == candidate) {
                return Ok(Some(zone.id));
            }
        }
        Ok(None)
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

    async fn list(&self, path: &str) -> Result<Vec<ListItem>, String> {
        let result = self.call(Method::GET, path, String::new()).await?;
        serde_json::from_value(result)
            .map_err(|_| format!("Cloudflare's response to GET {path} is not a list: check `dns.endpoint`"))
    }

    async fn call(&self, method: Method, path: &str, body: String) -> Result<Value, String> {
        let request = Request::builder()
            .method(&method)
            .uri(format!("{}{path}", self.api.endpoint))
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .header(header::CONTENT_TYPE, "application/json");
        let response = self.api.send(request, body).await?;
        let envelope: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_success() && envelope["success"] != false {
            return Ok(envelope["result"].clone());
        }
        let errors = envelope["errors"].to_string().replace(self.token, "[token]");
        Err(format!(
            "Cloudflare responds to {method} {path} with {}: {errors}; `dns.token` needs the permissions Zone:Read and DNS:Edit",
            response.status()
        ))
    }
}

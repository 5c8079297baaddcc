//! The controller's calls to gogate's admin API.
//!
//! This file has its own paths and response types, because `gogate_api` depends on the gRPC code, which the controller
//! must not link.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_client::{
    Call, Client, Error, encode,
    rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs},
};
use gogate_config::{
    pem,
    spec::DocumentSpec,
    yaml::{self, Node},
};
use http::{Method, StatusCode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;

use super::active_document;
use crate::{
    part::{ActiveDocument, InheritedSplits, MemoryBudget, names::PREFIX},
    resources::endpoints::ZonedAddresses,
};

const PART_PATH: &str = "/v1/config/parts/kubernetes";

/// Activating a document can wait 10 s for an unresponsive node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

const ZONE_KEY: &str = "zone";

const PAGE_SIZE: usize = 1000;

#[derive(clap::Args)]
pub(super) struct AdminOptions {
    /// The admin API of one or more gogate nodes
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "GOGATE_ADMIN", required = true)]
    admin: Vec<String>,
    /// A file with a token of the role admin. The default is the token in GOGATE_TOKEN
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[arg(long, env = "GOGATE_TOKEN", hide = true)]
    token: Option<String>,
    /// The CA certificates that verify an https:// admin API
    #[arg(long, value_name = "FILE", env = "GOGATE_CA")]
    ca: Option<PathBuf>,
}

#[derive(Deserialize)]
pub(super) struct Activation {
    pub version: u64,
    pub changed: bool,
}

/// The reasons why the gateway did not activate a document.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DocumentRefusal {
    pub detail: String,
    pub problems: Vec<KeyProblem>,
    /// The reason of each node that cannot run the document.
    pub refusals: Vec<KeyProblem>,
    /// The state of each node as text, which is all that releases before 0.6.0 report.
    pub nodes: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(super) struct KeyProblem {
    pub path: String,
    pub problem: String,
    /// Releases before 0.6.0 send no code.
    pub code: Option<String>,
    /// The key path of the entry that a node cannot run.
    pub entry: Option<String>,
}

impl DocumentRefusal {
    pub fn all_problems(&self) -> impl Iterator<Item = &KeyProblem> {
        self.problems.iter().chain(&self.refusals)
    }

    /// Returns whether the problems have codes. Otherwise the gateway runs a release before 0.6.0, whose messages must be searched.
    pub fn has_codes(&self) -> bool {
        self.all_problems().any(|problem| problem.code.is_some())
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.all_problems().any(|problem| problem.code.as_deref() == Some("out-of-memory"))
    }

    /// Returns whether the document exceeds a size limit once the gateway has rendered it.
    pub fn is_too_large(&self) -> bool {
        if self.has_codes() {
            return self.all_problems().any(|problem| problem.code.as_deref() == Some("too-large"));
        }
        let mut messages = self.problems.iter().map(|problem| &problem.problem).chain([&self.detail]);
        messages.any(|message| message.contains("bytes as it is stored"))
    }
}

/// The refusal of one secret or set of instances by a gateway that otherwise works.
pub(super) struct WriteRefusal {
    pub cause: RefusalCause,
    pub message: String,
}

#[derive(PartialEq, Eq)]
pub(super) enum RefusalCause {
    /// Repeating the write cannot help.
    Content,
    /// The write can succeed once other secrets have been deleted.
    StoreFull,
    /// The write can succeed later, for example when the nodes have more free memory.
    Unavailable,
}

pub(super) type WriteResult = Result<Result<(), WriteRefusal>, Error>;

pub(super) type InstanceSets = HashMap<String, ZonedAddresses>;

pub(super) struct AdminApi(Client);

impl AdminApi {
    pub fn new(options: AdminOptions) -> Result<Self, String> {
        let token = options.token_file.as_deref().map(read_file).transpose()?.or(options.token);
        let token = token.map(|token| token.trim_start_matches('\u{feff}').trim().to_owned());
        let client = match &options.ca {
            Some(file) => Client::with_tls(options.admin, token, Arc::new(tls_config(file)?)),
            None => Client::new(options.admin, token),
        };
        Ok(Self(client.map_err(|error| error.to_string())?.with_timeout(RESPONSE_TIMEOUT)))
    }

    /// Replaces the controller's part, and returns once every live node runs it.
    pub async fn apply(&self, document: &DocumentSpec) -> Result<Result<Activation, DocumentRefusal>, Error> {
        let is_empty = *document == DocumentSpec::default();
        // Freeing a large JSON tree takes milliseconds, so the tree lives until the gateway has responded.
        let body = document.to_json();
        // A node needs time to check each route, which it must not mistake for a cluster that does not respond.
        let timeout = Duration::from_secs((10 + document.routes.len() as u64 / 250).min(60));
        let call = if is_empty {
            Call::new(Method::DELETE, PART_PATH)
        } else {
            Call::new(Method::PUT, format!("{PART_PATH}?timeout={}s", timeout.as_secs())).json(&body)
        };
        let reply = self.0.with_timeout(timeout + RESPONSE_TIMEOUT).send(&call.repeatable()).await?;
        match reply.status {
            status if status.is_success() => parse(&reply.body).map(Ok),
            StatusCode::NOT_FOUND if is_empty => {
                Ok(Ok(Activation { version: self.document_version().await?, changed: false }))
            }
            _ => parse(&reply.body).map(Err),
        }
    }

    /// Patches the controller's part if it is unchanged since `version`.
    pub async fn patch(
        &self,
        patch: &serde_json::Value,
        version: u64,
    ) -> Result<Result<Activation, DocumentRefusal>, Error> {
        let call = Call::new(Method::PATCH, PART_PATH).json(patch).if_version(version);
        let reply = self.0.send(&call.repeatable()).await?;
        if reply.status.is_success() {
            parse(&reply.body).map(Ok)
        } else {
            Ok(Err(parse(&reply.body).unwrap_or_default()))
        }
    }

    /// Returns the storage format, which determines the keys that a document may have.
    pub async fn format(&self) -> Result<u64, Error> {
        Ok(self.get::<serde_json::Value>("/v1/cluster".into()).await?["format"].as_u64().unwrap_or_default())
    }

    pub async fn document_version(&self) -> Result<u64, Error> {
        Ok(self.get::<serde_json::Value>("/v1/config/status".into()).await?["version"]
            .as_u64()
            .unwrap_or_default())
    }

    /// Returns `None` if the node cannot report the memory, for example because it runs a release before 0.6.0.
    pub async fn memory_budget(&self) -> Result<Option<MemoryBudget>, Error> {
        match self.get("/v1/config/memory".into()).await {
            Err(Error::Refused { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Fetches the active document, and returns the names of its shared policies and its other facts on which a translation depends.
    pub async fn active_document(&self) -> Result<(BTreeSet<String>, ActiveDocument), Error> {
        Ok(self.get_yaml("/v1/config").await?.as_ref().map(active_document::read).unwrap_or_default())
    }

    /// Returns the controller's active part as JSON, and a version at which the part was no newer than that.
    pub async fn active_part(&self) -> Result<(serde_json::Value, u64), Error> {
        let version = self.document_version().await?;
        // The part is extracted here, because a node that lacks memory can still send the whole text.
        let whole = match self.0.call(&Call::get("/v1/config")).await {
            Err(Error::Refused { status: 404, .. }) => return Ok((serde_json::Value::Null, version)),
            reply => reply?.body,
        };
        let entries = yaml::text(&whole).and_then(gogate_config::named_parts::Entries::parse);
        let part = PART_PATH.rsplit('/').next().unwrap_or_default();
        Ok((entries.map_err(|problem| Error::InvalidResponse(problem.message()))?.json_of(part), version))
    }

    /// Returns the splits of the TCP and UDP listeners in the controller's active part.
    pub async fn stream_splits(&self) -> Result<InheritedSplits, Error> {
        Ok(self.get_yaml(PART_PATH).await?.as_ref().map(active_document::stream_splits).unwrap_or_default())
    }

    /// Returns the names of the secrets that the controller has stored.
    pub async fn secret_names(&self) -> Result<BTreeSet<String>, Error> {
        #[derive(Deserialize)]
        struct StoredSecret {
            name: String,
        }
        let secrets: Vec<StoredSecret> = self.get("/v1/secrets".into()).await?;
        Ok(secrets.into_iter().map(|secret| secret.name).filter(|name| name.starts_with(PREFIX)).collect())
    }

    pub async fn store_secret(&self, name: &str, value: &str, keep_free: Option<usize>) -> WriteResult {
        let query = keep_free.map(|bytes| format!("?keep_free={bytes}")).unwrap_or_default();
        let call = Call {
            body: value.to_owned().into(),
            ..Call::new(Method::PUT, format!("/v1/secrets/{name}{query}"))
        };
        self.write(call).await
    }

    pub async fn delete_secret(&self, name: &str) -> Result<(), Error> {
        self.0.call(&Call::new(Method::DELETE, format!("/v1/secrets/{name}")).repeatable()).await.map(drop)
    }

    /// Returns the instances of the controller's services.
    pub async fn instance_sets(&self) -> Result<InstanceSets, Error> {
        #[derive(Deserialize)]
        struct Instance {
            id: String,
            name: String,
            address: String,
            #[serde(default)]
            metadata: BTreeMap<String, String>,
        }
        let (mut sets, mut after) = (InstanceSets::new(), String::new());
        loop {
            let page: Vec<Instance> =
                self.get(format!("/v1/services?search={PREFIX}&limit={PAGE_SIZE}{after}")).await?;
            let Some(last) = page.last() else { return Ok(sets) };
            after = format!("&after={}", encode(&last.id));
            for mut instance in page.into_iter().filter(|instance| instance.name.starts_with(PREFIX)) {
                let endpoint = instance
                    .address
                    .parse::<SocketAddr>()
                    .map(|own| (own, instance.metadata.remove(ZONE_KEY)));
                sets.entry(instance.name).or_default().extend(endpoint);
            }
        }
    }

    pub async fn replace_instances(&self, service: &str, addresses: &ZonedAddresses) -> WriteResult {
        // Nodes of earlier releases would refuse the field `zone`, but accept the equivalent metadata.
        let instance = |(address, zone): (_, &Option<String>)| match zone {
            Some(zone) => json!({ "address": address, "metadata": { ZONE_KEY: zone } }),
            None => json!({ "address": address }),
        };
        let instances: Vec<_> = addresses.iter().map(instance).collect();
        let call = Call::new(Method::PUT, format!("/v1/services/{service}/instances"))
            .json(&json!({ "instances": instances }));
        self.write(call).await
    }

    /// Writes one secret or one set of instances. The inner error is a refusal of this write, and the outer error is a failure of the
    /// gateway.
    async fn write(&self, call: Call) -> WriteResult {
        let call = call.repeatable();
        let mut result = self.0.call(&call).await;
        if matches!(result, Err(Error::Refused { status: 503, .. })) {
            // A cluster without a leader fails this read too. A cluster that only lacks memory does not.
            self.document_version().await?;
            result = self.0.call(&call).await;
        }
        let Err(Error::Refused { status, kind, detail }) = &result else { return result.map(|_| Ok(())) };
        let cause = match status {
            _ if kind == "secret-store-full" => RefusalCause::StoreFull,
            400 | 409 | 413 | 422 | 507 => RefusalCause::Content,
            503 => RefusalCause::Unavailable,
            _ => return result.map(|_| Ok(())),
        };
        Ok(Err(WriteRefusal { cause, message: detail.clone() }))
    }

    /// Reads the document or one of its parts. Returns `None` if it does not exist.
    async fn get_yaml(&self, path: &str) -> Result<Option<Node>, Error> {
        let reply = match self.0.call(&Call::get(path)).await {
            Err(Error::Refused { status: 404, .. }) => return Ok(None),
            reply => reply?,
        };
        yaml::text(&reply.body)
            .and_then(yaml::parse)
            .map_err(|problem| Error::InvalidResponse(problem.message()))
    }

    async fn get<T: DeserializeOwned>(&self, path: String) -> Result<T, Error> {
        parse(&self.0.call(&Call::get(path)).await?.body)
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|error| Error::InvalidResponse(error.to_string()))
}

fn read_file(file: &Path) -> Result<String, String> {
    std::fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))
}

fn tls_config(ca_file: &Path) -> Result<ClientConfig, String> {
    let certificates = pem::certificates(&read_file(ca_file)?)
        .map_err(|(problem, _)| format!("{}: {problem}", ca_file.display()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    let builder = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

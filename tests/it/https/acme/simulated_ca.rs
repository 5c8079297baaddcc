//! An in-memory CA and secret store that run on tokio's paused clock, so that months take milliseconds.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use gogate::control::{certificates::Environment, secrets::SecretError};
use http::{Request, Response};
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::{Instant, sleep};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use crate::harness::acme_server::{CsrPublicKey, SECONDS_PER_DAY, decode_base64url, problem_document};

pub const DOMAIN: &str = "shop.example.com";
pub const START: i64 = 1_800_000_000;
pub const STEPS: [&str; 11] = [
    "directory",
    "nonce",
    "new-account",
    "account",
    "new-order",
    "order",
    "authz",
    "challenge",
    "finalize",
    "certificate",
    "ari",
];

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fault {
    LoseRequest,
    LoseResponse,
    /// The response arrives after this many seconds.
    Delay(u64),
    /// The status, the problem type and `Retry-After`.
    Reject(u16, &'static str, Option<i64>),
    /// The response has this status and an HTML body.
    Html(u16),
    DeactivateAccounts,
    FailValidation,
    /// Validation or signing takes this many seconds.
    Work(i64),
    IssueExpired,
    IssueForOtherDomain,
}

pub struct CaRequest {
    pub at: i64,
    pub host: String,
    pub step: String,
    pub payload: Value,
    index: usize,
    header: Value,
}

pub type FaultSource = Box<dyn FnMut(&CaRequest) -> Option<Fault> + Send>;

/// The state of the CA. Every host name leads to it, and its rate limits are counted by host name.
#[derive(Default)]
pub struct World {
    pub faults: Option<FaultSource>,
    pub secrets: BTreeMap<String, (u64, Bytes)>,
    /// The time, CA host and kind of every event that counts against a rate limit.
    pub events: Vec<(i64, String, &'static str)>,
    pub lifetime: i64,
    /// Whether only one account can be created, as with a one-time external account binding.
    pub binds_once: bool,
    /// The number of orders whose certificates must be renewed at once.
    pub revoked: usize,
    /// The public key of each account, and whether the account is active.
    pub accounts: Vec<(Value, bool)>,
    orders: Vec<SimulatedOrder>,
    revision: u64,
}

#[derive(Default)]
struct SimulatedOrder {
    is_valid: Option<bool>,
    busy_until: i64,
    chain: Option<String>,
}

pub struct Simulation {
    world: Mutex<World>,
    began: Instant,
}

impl Simulation {
    pub fn new() -> Self {
        Self {
            world: Mutex::new(World { lifetime: 90 * SECONDS_PER_DAY, ..World::default() }),
            began: Instant::now(),
        }
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }
}

impl Environment for Simulation {
    fn now(&self) -> i64 {
        START + i64::try_from(self.began.elapsed().as_secs()).unwrap()
    }

    fn read(&self, name: &str) -> Option<(u64, Bytes)> {
        self.world().secrets.get(name).cloned()
    }

    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a [u8],
        expected: u64,
    ) -> BoxFuture<'a, Result<u64, SecretError>> {
        assert_eq!(self.read(name).unwrap_or_default().0, expected, "{name}");
        let revision = self.world().store(name, value);
        Box::pin(async move { Ok(revision) })
    }

    fn remove<'a>(&'a self, name: &'a str, _: u64) -> BoxFuture<'a, Result<(), SecretError>> {
        self.world().secrets.remove(name);
        Box::pin(async { Ok(()) })
    }

    fn send(&self, http: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        let request = CaRequest::parse(&http, self.now());
        let fault = self.world().faults.as_mut().and_then(|faults| faults(&request));
        let mut response = match fault {
            Some(Fault::LoseRequest) => return Box::pin(async { Err("connection refused".to_owned()) }),
            Some(Fault::Reject(status, kind, retry_after)) => reply(
                status,
                retry_after.map(|seconds| ("retry-after", seconds.to_string())),
                &problem_document(status, kind),
            ),
            Some(Fault::Html(status)) => reply(status, None, &"<html>"),
            _ => self.world().respond(&request, fault),
        };
        if http.method() == "HEAD" {
            response.body_mut().clear();
        }
        Box::pin(async move {
            match fault {
                Some(Fault::LoseResponse) => return Err("connection reset".to_owned()),
                Some(Fault::Delay(seconds)) => sleep(Duration::from_secs(seconds)).await,
                _ => {}
            }
            Ok(response)
        })
    }

    fn nodes_behind<'a>(&'a self, _: &'a str, _: u64) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }
}

impl CaRequest {
    fn parse(http: &Request<Bytes>, at: i64) -> Self {
        let signed: Value = serde_json::from_slice(http.body()).unwrap_or_default();
        let [header, payload]: [Value; 2] = ["protected", "payload"]
            .map(|part| serde_json::from_slice(&decode_base64url(&signed[part])).unwrap_or_default());
        let path = &http.uri().path()[1..];
        let (step, index) = path.split_once('/').unwrap_or((path, "0"));
        Self {
            at,
            host: http.uri().host().unwrap().into(),
            step: step.into(),
            index: index.parse().unwrap_or(0),
            header,
            payload,
        }
    }

    fn url(&self, step: &str, index: usize) -> String {
        format!("https://{}/{step}/{index}", self.host)
    }
}

fn reply(status: u16, header: Option<(&str, String)>, body: &dyn ToString) -> Response<Bytes> {
    let mut response = Response::builder().status(status).header("replay-nonce", "n");
    if let Some((name, value)) = header {
        response = response.header(name, value);
    }
    response.body(body.to_string().into()).unwrap()
}

fn refusal(status: u16, kind: &str) -> Response<Bytes> {
    reply(status, None, &problem_document(status, kind))
}

pub fn date(seconds: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(seconds).unwrap()
}

impl World {
    pub fn store(&mut self, name: &str, value: &[u8]) -> u64 {
        self.revision += 1;
        self.secrets.insert(name.to_owned(), (self.revision, Bytes::copy_from_slice(value)));
        self.revision
    }

    fn count(&mut self, request: &CaRequest, kind: &'static str) {
        self.events.push((request.at, request.host.clone(), kind));
    }

    fn respond(&mut self, request: &CaRequest, fault: Option<Fault>) -> Response<Bytes> {
        if fault == Some(Fault::DeactivateAccounts) {
            self.accounts.iter_mut().for_each(|account| account.1 = false);
        }
        let account =
            request.header["kid"].as_str().and_then(|url| url.rsplit('/').next()?.parse::<usize>().ok());
        if account.is_some_and(|account| !self.accounts[account].1) {
            return refusal(403, "unauthorized");
        }
        let url = |step| request.url(step, 0);
        match request.step.as_str() {
            "directory" => {
                let ari = format!("https://{}/ari", request.host);
                reply(
                    200,
                    None,
                    &json!({ "newNonce": url("nonce"), "newAccount": url("new-account"), "newOrder": url("new-order"), "renewalInfo": ari }),
                )
            }
            "nonce" | "account" => reply(200, None, &json!({ "status": "valid" })),
            "new-account" => self.register(request),
            "new-order" => {
                let is_hanging =
                    |order: &SimulatedOrder| order.chain.is_none() && request.at < order.busy_until;
                // Like Let's Encrypt, return a pending order again instead of creating another.
                if !self.orders.last().is_some_and(is_hanging) {
                    self.count(request, "order");
                    self.orders.push(SimulatedOrder::default());
                }
                let index = self.orders.len() - 1;
                reply(
                    201,
                    Some(("location", request.url("order", index))),
                    &self.orders[index].render(request, index),
                )
            }
            "ari" if self.orders.len() <= self.revoked => {
                let past = date(START).format(&Rfc3339).unwrap();
                reply(200, None, &json!({ "suggestedWindow": { "start": past, "end": past } }))
            }
            "ari" => refusal(404, "malformed"),
            _ => {
                self.advance_order(request, fault);
                reply(200, None, &self.orders[request.index].render(request, request.index))
            }
        }
    }

    fn register(&mut self, request: &CaRequest) -> Response<Bytes> {
        let index = match self.accounts.iter().position(|(key, _)| *key == request.header["jwk"]) {
            Some(index) if self.accounts[index].1 => index,
            None if request.payload["onlyReturnExisting"] == true => {
                return refusal(400, "accountDoesNotExist");
            }
            None if !self.binds_once || self.accounts.is_empty() => {
                self.count(request, "account");
                self.accounts.push((request.header["jwk"].clone(), true));
                self.accounts.len() - 1
            }
            _ => return refusal(403, "unauthorized"),
        };
        reply(200, Some(("location", request.url("account", index))), &"{}")
    }

    fn advance_order(&mut self, request: &CaRequest, fault: Option<Fault>) {
        let order = &mut self.orders[request.index];
        let busy_until = request.at + if let Some(Fault::Work(seconds)) = fault { seconds } else { 0 };
        if request.step == "challenge" && request.payload.is_object() && order.is_valid.is_none() {
            let fails = fault == Some(Fault::FailValidation);
            (order.is_valid, order.busy_until) = (Some(!fails), busy_until);
            self.count(request, if fails { "failed validation" } else { "validation" });
        } else if request.payload["status"] == "deactivated" {
            (order.is_valid, order.busy_until) = (Some(false), 0);
        } else if request.step == "finalize" {
            assert!(order.is_valid == Some(true) && order.chain.is_none(), "the order is not ready");
            (order.chain, order.busy_until) = (Some(sign(request, fault, self.lifetime)), busy_until);
            self.count(request, "certificate");
        }
    }
}

fn sign(request: &CaRequest, fault: Option<Fault>, lifetime: i64) -> String {
    let der = decode_base64url(&request.payload["csr"]);
    let info = X509CertificationRequest::from_der(&der).unwrap().1.certification_request_info;
    let domain = if fault == Some(Fault::IssueForOtherDomain) { "other.example" } else { DOMAIN };
    let start = request.at - if fault == Some(Fault::IssueExpired) { lifetime } else { 0 };
    let mut params = CertificateParams::new([domain.to_owned()]).unwrap();
    (params.not_before, params.not_after) = (date(start), date(start + lifetime));
    params.use_authority_key_identifier_extension = true;
    let issuer = Issuer::new(
        CertificateParams::default(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    params.signed_by(&CsrPublicKey(info.subject_pki.subject_public_key.data.to_vec()), &issuer).unwrap().pem()
}

impl SimulatedOrder {
    fn render(&self, request: &CaRequest, index: usize) -> String {
        let [order, authorization, challenge] =
            match (self.is_valid, &self.chain, request.at < self.busy_until) {
                (None, ..) => ["pending"; 3],
                (_, None, true) => ["pending", "pending", "processing"],
                (Some(false), ..) => ["invalid"; 3],
                (_, None, false) => ["ready", "valid", "valid"],
                (_, Some(_), true) => ["processing", "valid", "valid"],
                (_, Some(_), false) => ["valid"; 3],
            };
        let url = |step| request.url(step, index);
        let error = (challenge == "invalid").then(|| problem_document(400, "connection"));
        let challenge = json!({ "type": "http-01", "url": url("challenge"), "token": "t", "status": challenge, "error": error });
        match request.step.as_str() {
            "certificate" => self.chain.clone().unwrap(),
            "challenge" => challenge.to_string(),
            "authz" => json!({ "status": authorization, "identifier": { "value": DOMAIN }, "challenges": [challenge] }).to_string(),
            _ => json!({ "status": order, "authorizations": [url("authz")], "finalize": url("finalize"), "certificate": url("certificate") }).to_string(),
        }
    }
}

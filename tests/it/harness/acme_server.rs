//! A plaintext ACME server for tests. Unlike pebble, it supports ARI and can simulate outages, stalls and
//! misissuance.
//!
//! It does not verify signatures; `.ci/acme` covers those with pebble.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, PublicKeyData, SignatureAlgorithm,
};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use crate::harness::call;

pub const SECONDS_PER_DAY: i64 = 24 * 3600;

/// A mock CA that stops when it is dropped.
pub struct AcmeServer {
    address: SocketAddr,
    state: Arc<Mutex<CaState>>,
}

/// The mock CA's configured behaviour and its record of requests.
#[derive(Default)]
pub struct CaState {
    /// The addresses at which http-01 challenges are validated. All of them must answer.
    pub checks_at: Vec<SocketAddr>,
    /// Whether to close connections without responding.
    pub is_down: bool,
    /// Requests with this path prefix are processed, but their responses are withheld while it is set.
    pub stalls: Option<&'static str>,
    /// The status, problem type and `Retry-After` with which to reject new orders.
    pub refuses: Option<(u16, &'static str, i64)>,
    /// Whether an order stays pending after a failed challenge, as it does with step-ca.
    pub leaves_pending: bool,
    pub misissuance: Option<Misissuance>,
    pub requires_external_account: bool,
    /// Offset of the CA's clock, in seconds.
    pub ahead: i64,
    /// Lifetime of issued certificates in seconds. The default is 90 days.
    pub lifetime: Option<i64>,
    pub has_ari: bool,
    /// Whether to offer dns-01 instead of http-01.
    pub offers_dns: bool,
    /// The number of certificates, counted from the first issued, for which ACME Renewal Information (ARI)
    /// advises immediate renewal.
    pub revoked: usize,
    /// The payloads of the accepted new-account requests.
    pub accounts: Vec<Value>,
    /// The number of ACME accounts, counted from the first created, that the CA rejects with
    /// `accountDoesNotExist`.
    pub forgotten: usize,
    pub orders: Vec<Order>,
    /// The paths of all requests.
    pub requests: Vec<String>,
    has_ended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Misissuance {
    OtherKey,
    OtherDomain,
    MoreDomains,
    Expired,
    NoCertificate,
}

pub struct Order {
    pub domains: Vec<String>,
    pub replaces: Value,
    pub profile: Value,
    /// The validation result for each domain: `None` while pending, JSON null on success, or a problem
    /// document.
    checked: Vec<Option<Value>>,
    chain: Option<String>,
}

struct HttpResponse(u16, Vec<(&'static str, String)>, String);

pub struct CsrPublicKey(pub Vec<u8>);

impl AcmeServer {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, state) = (listener.local_addr().unwrap(), Arc::<Mutex<CaState>>::default());
        let mut root = CertificateParams::default();
        root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        root.distinguished_name.push(rcgen::DnType::CommonName, address.to_string());
        let root = Arc::new(
            CertifiedIssuer::self_signed(
                root,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        );
        let shared = state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !shared.lock().unwrap().has_ended) {
                let (state, root) = (shared.clone(), root.clone());
                thread::spawn(move || serve(&stream, &state, &root));
            }
        });
        Self { address, state }
    }

    pub fn directory(&self) -> String {
        format!("http://{}/directory", self.address)
    }

    /// Returns the issuer name of this CA's certificates.
    pub fn name(&self) -> String {
        format!("CN={}", self.address)
    }

    pub fn state(&self) -> MutexGuard<'_, CaState> {
        self.state.lock().unwrap()
    }

    /// Returns the number of requests whose path starts with `path`.
    pub fn request_count(&self, path: &str) -> usize {
        self.state().requests.iter().filter(|request| request.starts_with(path)).count()
    }
}

impl Drop for AcmeServer {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            (state.has_ended, state.stalls) = (true, None);
        }
        let _ = TcpStream::connect(self.address);
    }
}

/// Serves one request on `stream`.
fn serve(mut stream: &TcpStream, state: &Mutex<CaState>, root: &CertifiedIssuer<'_, KeyPair>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length: Option<usize> =
        head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let path = head.first()?.split(' ').nth(1)?;
    let mut locked = state.lock().unwrap();
    if locked.is_down {
        return None;
    }
    locked.requests.push(path.to_owned());
    let signed: Value = serde_json::from_slice(&body).unwrap_or_default();
    let [header, payload]: [Value; 2] = ["protected", "payload"]
        .map(|part| serde_json::from_slice(&decode_base64url(&signed[part])).unwrap_or_default());
    let base = format!("http://{}", stream.local_addr().ok()?);
    let HttpResponse(status, headers, body) = locked.reply(&base, path, &header, &payload, root);
    let date = httpdate::fmt_http_date(locked.ca_time_after(0).into());
    drop(locked);
    while state.lock().unwrap().stalls.is_some_and(|stalled| path.starts_with(stalled)) {
        thread::sleep(Duration::from_millis(10));
    }
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    let fields = format!("connection: close\r\nreplay-nonce: n\r\ndate: {date}\r\ncontent-length: {length}");
    stream.write_all(format!("HTTP/1.1 {status} \r\n{fields}\r\n{headers}\r\n{body}").as_bytes()).ok()
}

pub fn decode_base64url(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).unwrap()
}

pub fn problem_document(status: u16, kind: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": format!("it is {kind}"), "status": status })
}

impl CaState {
    fn ca_time_after(&self, seconds: i64) -> OffsetDateTime {
        OffsetDateTime::now_utc() + time::Duration::seconds(self.ahead + seconds)
    }

    fn reply(
        &mut self,
        base: &str,
        path: &str,
        header: &Value,
        payload: &Value,
        root: &CertifiedIssuer<'_, KeyPair>,
    ) -> HttpResponse {
        let ok = |body: Value| HttpResponse(200, Vec::new(), body.to_string());
        let refusal =
            |status, kind| HttpResponse(status, Vec::new(), problem_document(status, kind).to_string());
        let account = header["kid"].as_str().and_then(|url| url.rsplit('/').next()?.parse::<usize>().ok());
        if account.is_some_and(|account| account < self.forgotten) {
            return refusal(400, "accountDoesNotExist");
        }
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        let [order, domain]: [usize; 2] =
            [1, 2].map(|at| parts.get(at).and_then(|part| part.parse().ok()).unwrap_or(0));
        match parts[0] {
            "directory" => ok(json!({
                "newNonce": format!("{base}/nonce"), "newAccount": format!("{base}/new-account"),
                "newOrder": format!("{base}/new-order"), "renewalInfo": self.has_ari.then(|| format!("{base}/ari")),
                "meta": { "externalAccountRequired": self.requires_external_account },
            })),
            "nonce" => HttpResponse(200, Vec::new(), String::new()),
            "new-account"
                if self.requires_external_account && payload["externalAccountBinding"].is_null() =>
            {
                refusal(403, "externalAccountRequired")
            }
            "new-account" => {
                self.accounts.push(payload.clone());
                HttpResponse(
                    201,
                    vec![("location", format!("{base}/account/{}", self.accounts.len() - 1))],
                    "{}".into(),
                )
            }
            "new-order" => self.new_order(base, payload),
            "order" => ok(self.order_json(base, order)),
            "authorization" => {
                let (challenge, name) =
                    (self.challenge_json(base, order, domain), &self.orders[order].domains[domain]);
                let identifier = json!({ "type": "dns", "value": name });
                ok(
                    json!({ "identifier": identifier, "status": challenge["status"], "challenges": [challenge] }),
                )
            }
            "challenge" => {
                self.validate_challenge(order, domain);
                ok(self.challenge_json(base, order, domain))
            }
            "finalize" => {
                self.orders[order].chain =
                    Some(self.issue_certificate(order, &decode_base64url(&payload["csr"]), root));
                ok(self.order_json(base, order))
            }
            "certificate" => HttpResponse(200, Vec::new(), self.orders[order].chain.clone().unwrap()),
            "ari" => {
                let serial = decode_base64url(&parts[1].rsplit('.').next().into());
                let start = if usize::from(serial[1]) < self.revoked {
                    -2 * SECONDS_PER_DAY
                } else {
                    70 * SECONDS_PER_DAY
                };
                let [start, end] = [start, start + SECONDS_PER_DAY]
                    .map(|at| self.ca_time_after(at).format(&Rfc3339).unwrap());
                let advice = json!({ "suggestedWindow": { "start": start, "end": end } });
                HttpResponse(200, vec![("retry-after", "1".into())], advice.to_string())
            }
            _ => refusal(404, "malformed"),
        }
    }

    fn new_order(&mut self, base: &str, payload: &Value) -> HttpResponse {
        if let Some((status, kind, seconds)) = self.refuses {
            return HttpResponse(
                status,
                vec![("retry-after", seconds.to_string())],
                problem_document(status, kind).to_string(),
            );
        }
        let identifiers = payload["identifiers"].as_array().unwrap().iter();
        let domains: Vec<String> = identifiers.map(|one| one["value"].as_str().unwrap().to_owned()).collect();
        let (number, checked) = (self.orders.len(), vec![None; domains.len()]);
        let (replaces, profile) = (payload["replaces"].clone(), payload["profile"].clone());
        self.orders.push(Order { domains, replaces, profile, checked, chain: None });
        HttpResponse(
            201,
            vec![("location", format!("{base}/order/{number}"))],
            self.order_json(base, number).to_string(),
        )
    }

    fn order_json(&self, base: &str, number: usize) -> Value {
        let Order { domains, replaces, checked, chain, .. } = &self.orders[number];
        let status = match chain {
            Some(_) => "valid",
            None if checked.iter().flatten().any(Value::is_object) => {
                if self.leaves_pending {
                    "pending"
                } else {
                    "invalid"
                }
            }
            None if checked.contains(&None) => "pending",
            None => "ready",
        };
        let authorizations =
            (0..domains.len()).map(|domain| format!("{base}/authorization/{number}/{domain}"));
        json!({
            "status": status, "authorizations": authorizations.collect::<Vec<_>>(), "replaces": replaces,
            "finalize": format!("{base}/finalize/{number}"), "certificate": format!("{base}/certificate/{number}"),
        })
    }

    fn challenge_json(&self, base: &str, order: usize, domain: usize) -> Value {
        let checked = &self.orders[order].checked[domain];
        let status =
            checked.as_ref().map_or("pending", |error| if error.is_null() { "valid" } else { "invalid" });
        let (url, token) = (format!("{base}/challenge/{order}/{domain}"), format!("token-{order}-{domain}"));
        let kind = if self.offers_dns { "dns-01" } else { "http-01" };
        json!({ "type": kind, "url": url, "token": token, "status": status, "error": checked })
    }

    fn validate_challenge(&mut self, order: usize, domain: usize) {
        let (token, host) = (format!("token-{order}-{domain}"), &self.orders[order].domains[domain]);
        let answers = |address: &SocketAddr| {
            let response =
                call(*address, "GET", &format!("/.well-known/acme-challenge/{token}"), &[("Host", host)], "");
            response.is_ok_and(|response| response.text().starts_with(&format!("{token}.")))
        };
        let error = if self.checks_at.iter().all(answers) {
            Value::Null
        } else {
            problem_document(403, "unauthorized")
        };
        self.orders[order].checked[domain] = Some(error);
    }

    fn issue_certificate(&self, order: usize, request: &[u8], root: &CertifiedIssuer<'_, KeyPair>) -> String {
        let (_, request) = X509CertificationRequest::from_der(request).unwrap();
        let mut key =
            CsrPublicKey(request.certification_request_info.subject_pki.subject_public_key.data.to_vec());
        let (mut domains, mut start) = (self.orders[order].domains.clone(), 0);
        match self.misissuance {
            Some(Misissuance::OtherKey) => {
                key = CsrPublicKey(
                    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().der_bytes().to_vec(),
                );
            }
            Some(Misissuance::OtherDomain) => domains = vec!["other.example".into()],
            Some(Misissuance::MoreDomains) => domains.push("other.example".into()),
            Some(Misissuance::Expired) => start = -100 * SECONDS_PER_DAY,
            Some(Misissuance::NoCertificate) => return "<html>".into(),
            None => {}
        }
        let mut params = CertificateParams::new(domains).unwrap();
        (params.not_before, params.not_after) = (
            self.ca_time_after(start),
            self.ca_time_after(start + self.lifetime.unwrap_or(90 * SECONDS_PER_DAY)),
        );
        params.serial_number = Some(vec![1, u8::try_from(order).unwrap()].into());
        params.use_authority_key_identifier_extension = true;
        params.signed_by(&key, root).unwrap().pem() + &root.pem()
    }
}

impl PublicKeyData for CsrPublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

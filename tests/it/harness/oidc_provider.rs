//! An OpenID Connect provider and a browser for tests. The provider also acts as the protected service.

use std::{
    collections::{BTreeMap, HashMap},
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    time::UNIX_EPOCH,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use gogate::config::sha256;
use jsonwebtoken::{Algorithm, EncodingKey, crypto::sign};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::{
    authentication::jwt::eddsa_jwk,
    harness::{Response, call},
};

pub const SITE: &str = "http://app.localhost";

pub struct Provider {
    pub address: SocketAddr,
    pub state: Arc<Mutex<ProviderState>>,
}

#[derive(Default)]
pub struct ProviderState {
    pub userinfo: Value,
    /// The status with which the userinfo endpoint refuses requests.
    pub userinfo_refusal: Option<u16>,
    /// Members that replace those of the discovery document.
    pub metadata: Value,
    /// Claims that replace those of the next ID tokens.
    pub overrides: Value,
    pub breaks_signature: bool,
    /// The path for which a proxy in front of the provider responds, and the status of its response.
    pub outage: Option<(&'static str, u16)>,
    /// Members that replace those of the token responses.
    pub token_overrides: Value,
    pub key_id: String,
    /// The status and the error code with which the token endpoint refuses requests.
    pub refusal: Option<(u16, &'static str)>,
    /// Every refresh token that the provider has received.
    pub refreshes: Vec<String>,
    /// The parameter `scope` of every refresh, or an empty string if it was missing.
    pub refresh_scopes: Vec<String>,
    /// The `scope` of the token responses.
    pub granted_scope: Option<&'static str>,
    /// The error code with which the token endpoint refuses a request that has `scope`.
    pub scope_refusal: Option<&'static str>,
    pub refreshes_without_id_token: bool,
    pub omits_access_token: bool,
    /// The only client credentials that the token endpoint accepts: the value of `Authorization`, or the secret in the form.
    pub accepted_credentials: Option<String>,
    /// The number of requests that the token endpoint has refused for their credentials.
    pub refused_credentials: usize,
    pub requests: usize,
    issuer: String,
    codes: HashMap<String, HashMap<String, String>>,
}

/// Stores cookies without regard to their paths and lifetimes, except that it obeys removals.
#[derive(Clone, Default)]
pub struct Browser {
    pub cookies: BTreeMap<String, String>,
}

pub fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs() as f64
}

/// Adds the members of `more` to the JSON object `object`.
pub fn extend(object: &mut Value, more: &Value) {
    object.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
}

/// Returns the subject of an ID token, without verifying the token.
pub fn subject_of(token: &str) -> String {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    serde_json::from_slice::<Value>(&claims).unwrap()["sub"].as_str().unwrap().to_owned()
}

pub fn parse_form(text: &str) -> HashMap<String, String> {
    let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(name, value)| (name.to_owned(), percent_decode_str(value).decode_utf8_lossy().into_owned()))
        .collect()
}

impl Provider {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let userinfo = json!({ "sub": "ada", "email": "ada@example.com", "groups": ["staff"] });
        let state = Arc::new(Mutex::new(ProviderState {
            userinfo,
            issuer: format!("http://{address}"),
            ..ProviderState::default()
        }));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || serve(&stream, &shared));
            }
        });
        Self { address, state }
    }

    /// Approves an authorization request, and returns the query of its callback.
    pub fn approve(&self, url: &str) -> String {
        let request = parse_form(url.split_once('?').unwrap().1);
        let (code, state) = (format!("code-{}", request["nonce"]), request["state"].clone());
        self.state.lock().codes.insert(code.clone(), request);
        format!("code={code}&state={state}")
    }

    /// Makes the ID tokens of the next logins valid for less than a millisecond, so that the next request needs a
    /// refresh.
    pub fn issue_expiring_tokens(&self) {
        self.issue_tokens_valid_for(0.0001);
    }

    pub fn issue_tokens_valid_for(&self, seconds: f64) {
        let (now, mut state) = (now(), self.state.lock());
        state.overrides["iat"] = now.into();
        state.overrides["exp"] = (now + seconds).into();
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<ProviderState>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let headers = lines.iter().filter_map(|line| line.split_once(": "));
    let headers: HashMap<String, &str> = headers.map(|(name, value)| (name.to_lowercase(), value)).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let (path, authorization) = (lines.first()?.split(' ').nth(1)?, headers.get("authorization").copied());
    let response = state.lock().respond(path, authorization, &parse_form(&String::from_utf8_lossy(&body)));
    let (status, body) = response.unwrap_or_else(|| (200, json!(headers)));
    let body = body.to_string();
    write!(stream, "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .ok()
}

impl ProviderState {
    /// Returns `None` for a request to the service.
    fn respond(
        &mut self,
        path: &str,
        authorization: Option<&str>,
        form: &HashMap<String, String>,
    ) -> Option<(u16, Value)> {
        if let Some((_, status)) = self.outage.filter(|(failing, _)| *failing == path) {
            return Some((status, json!("unavailable")));
        }
        let credentials = authorization.or(form.get("client_secret").map(String::as_str));
        let url = |path: &str| format!("{}{path}", self.issuer);
        let mut discovery = json!({
            "issuer": url(""), "authorization_endpoint": url("/authorize"), "token_endpoint": url("/token"),
            "jwks_uri": url("/keys"), "userinfo_endpoint": url("/userinfo"), "end_session_endpoint": url("/logout"),
            "id_token_signing_alg_values_supported": ["EdDSA"],
        });
        extend(&mut discovery, &self.metadata);
        let response = match path {
            "/.well-known/openid-configuration" => (200, discovery),
            "/keys" => (200, json!({ "keys": [eddsa_jwk(&self.key_id)] })),
            "/userinfo" => (self.userinfo_refusal.unwrap_or(200), self.userinfo.clone()),
            "/token"
                if self
                    .accepted_credentials
                    .as_deref()
                    .is_some_and(|accepted| credentials != Some(accepted)) =>
            {
                self.refused_credentials += 1;
                (401, json!({ "error": "invalid_client" }))
            }
            "/token" => self.issue_tokens(form),
            _ => return None,
        };
        self.requests += 1;
        Some(response)
    }

    /// A refresh returns an ID token only if it has the scope `openid`, which OpenID Connect allows.
    fn issue_tokens(&mut self, form: &HashMap<String, String>) -> (u16, Value) {
        self.refreshes.extend(form.get("refresh_token").cloned());
        let scope = form.get("scope");
        self.refresh_scopes.extend(form.get("refresh_token").map(|_| scope.cloned().unwrap_or_default()));
        if let Some((status, error)) =
            self.refusal.or(scope.and(self.scope_refusal).map(|error| (400, error)))
        {
            return (status, json!({ "error": error }));
        }
        let mut tokens = json!({ "token_type": "bearer", "access_token": format!("access-{}", self.requests), "refresh_token": self.requests.to_string() });
        if self.omits_access_token {
            tokens = json!({});
        }
        if let Some(code) = form.get("code") {
            let challenge = URL_SAFE_NO_PAD.encode(sha256(&form["code_verifier"]));
            let Some(request) =
                self.codes.remove(code).filter(|request| request["code_challenge"] == challenge)
            else {
                return (400, json!({ "error": "invalid_grant" }));
            };
            let mut claims = self.id_claims();
            claims["nonce"] = request["nonce"].as_str().into();
            extend(&mut claims, &self.overrides);
            tokens["id_token"] = self.sign(claims).into();
        } else if !self.refreshes_without_id_token && scope.is_some_and(|scope| scope.contains("openid")) {
            let mut claims = self.id_claims();
            extend(&mut claims, &self.overrides);
            extend(&mut claims, &json!({ "iat": now(), "exp": now() + 3600.0 }));
            tokens["id_token"] = self.sign(claims).into();
        }
        if let Some(scope) = self.granted_scope {
            tokens["scope"] = scope.into();
        }
        extend(&mut tokens, &self.token_overrides);
        (200, tokens)
    }

    fn id_claims(&self) -> Value {
        json!({ "iss": self.issuer, "sub": "ada", "aud": "gateway", "iat": now(), "exp": now() + 3600.0, "team": "blue" })
    }

    pub fn sign(&self, claims: Value) -> String {
        let header = json!({ "alg": "EdDSA", "kid": self.key_id });
        let message = [header, claims].map(|json| URL_SAFE_NO_PAD.encode(json.to_string())).join(".");
        let key = EncodingKey::from_ed_pem(include_bytes!("../../data/ed25519.private.pem")).unwrap();
        let signed = if self.breaks_signature { "another message" } else { &message };
        format!("{message}.{}", sign(signed.as_bytes(), &key, Algorithm::EdDSA).unwrap())
    }
}

impl Browser {
    pub fn send(&mut self, node: SocketAddr, method: &str, path: &str, more: &[(&str, &str)]) -> Response {
        let cookies =
            self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("; ");
        let mut headers = [more, &[("cookie", cookies.as_str())]].concat();
        if !more.iter().any(|(name, _)| *name == "Host") {
            headers.push(("Host", SITE.trim_start_matches("http://")));
        }
        let response = call(node, method, path, &headers, "").unwrap();
        for (_, line) in response.headers.iter().filter(|(name, _)| name == "set-cookie") {
            let (name, value) = line.split_once(';').unwrap().0.split_once('=').unwrap();
            assert!(name.len() + value.len() <= 4096, "a browser would drop the cookie {name}");
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        self.cookies.retain(|_, value| !value.is_empty());
        response
    }

    /// Sends a request as a script does.
    pub fn fetch(&mut self, node: SocketAddr, path: &str) -> Response {
        self.send(node, "GET", path, &[])
    }

    /// Requests a page, without following a redirect.
    pub fn open(&mut self, node: SocketAddr, path: &str) -> Response {
        self.send(node, "GET", path, &[("accept", "text/html")])
    }

    /// Begins a login, and returns the target of its callback.
    pub fn begin_login(&mut self, node: SocketAddr, provider: &Provider, path: &str) -> String {
        let redirect = self.open(node, path);
        assert_eq!(redirect.status, 302, "{}", redirect.text());
        format!("/oauth2/callback?{}", provider.approve(redirect.header("location").unwrap()))
    }

    /// Returns the response to the callback.
    pub fn log_in(&mut self, node: SocketAddr, provider: &Provider, path: &str) -> Response {
        let callback = self.begin_login(node, provider, path);
        self.open(node, &callback)
    }

    pub fn logged_in(node: SocketAddr, provider: &Provider) -> Self {
        let mut browser = Self::default();
        assert_eq!(browser.log_in(node, provider, "/app").status, 303);
        browser
    }
}

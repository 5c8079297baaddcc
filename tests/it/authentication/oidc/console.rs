//! A node with `admin.oidc`, and the calls with which the console logs in.

use gogate::config::sha256_hex;
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::harness::{
    Events, Response, TestCluster, call, eventually, gogate,
    oidc_provider::{Provider, SITE},
};

pub struct Console {
    pub cluster: TestCluster,
}

impl Console {
    /// Starts a node. Each of the `settings` is the end of a variable's name after `GOGATE_ADMIN_OIDC_`, and its value.
    pub fn start(provider: &Provider, settings: &[(&str, &str)]) -> Self {
        let mut console = Self { cluster: TestCluster::prepare(1) };
        console.start_node(provider, settings);
        console
    }

    pub fn restart(&mut self, provider: &Provider, settings: &[(&str, &str)]) {
        self.cluster.kill(0);
        self.start_node(provider, settings);
    }

    fn start_node(&mut self, provider: &Provider, settings: &[(&str, &str)]) {
        let [tokens, secret] = ["tokens", "secret"].map(|name| self.cluster.file(0).with_extension(name));
        let root = format!("tokens: [{{ name: root, role: admin, sha256: '{}' }}]", sha256_hex("root"));
        std::fs::write(&tokens, root).unwrap();
        std::fs::write(&secret, sha256_hex("peers")).unwrap();
        let (mut command, issuer) = (gogate(), format!("http://{}", provider.address));
        command.env("GOGATE_ADMIN_TOKENS_FILE", tokens).env("GOGATE_PEER_SECRET_FILE", secret);
        let client = [("ISSUER", &*issuer), ("CLIENT_ID", "gateway"), ("CONSOLE_URL", SITE)];
        for (key, value) in client.iter().chain(settings) {
            command.env(format!("GOGATE_ADMIN_OIDC_{key}"), value);
        }
        self.cluster.start_node_with_command(0, command);
        self.cluster.wait_until_ready();
    }

    /// Sends one of the calls below `/v1/login`.
    pub fn post(&self, step: &str, body: &Value) -> Response {
        call(self.cluster.admin(0), "POST", &format!("/v1/login{step}"), &[], &body.to_string()).unwrap()
    }

    /// Returns the response to the last step of a login.
    pub fn log_in(&self, provider: &Provider) -> Response {
        let begun = eventually(TIMEOUT, "a login begins", || {
            let response = call(self.cluster.admin(0), "POST", "/v1/login", &[], "").unwrap();
            if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
        });
        let query = provider.approve(begun["url"].as_str().unwrap());
        self.post("/finish", &json!({ "pending": begun["pending"], "query": query }))
    }

    /// Logs in, and returns the session's token.
    #[track_caller]
    pub fn token(&self, provider: &Provider) -> Value {
        let response = self.log_in(provider);
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()["token"].take()
    }

    pub fn status(&self, token: &Value, method: &str, path: &str, body: &str) -> u16 {
        self.send(token, method, path, body).status
    }

    pub fn caller(&self, token: &Value) -> Response {
        self.send(token, "GET", "/v1/caller", "")
    }

    /// Opens a watch, and reads its snapshot.
    pub fn watch(&self, token: &Value) -> Events {
        let header = format!("x-gogate-token: {}\r\n", token.as_str().unwrap());
        let mut events = Events::open_with(self.cluster.admin(0), "/v1/watch", &header);
        assert_eq!(events.expect().name, "snapshot");
        events
    }

    fn send(&self, token: &Value, method: &str, path: &str, body: &str) -> Response {
        call(self.cluster.admin(0), method, path, &[("x-gogate-token", token.as_str().unwrap())], body)
            .unwrap()
    }
}

//! A node whose admin API requires tokens, for the tests of roles, secrets and ports.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use serde_json::Value;

use crate::harness::{Response, TestCluster, call, eventually, gogate, run};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The roles in order of increasing privilege. `nobody` means no token.
pub const ROLES: [&str; 5] = ["nobody", "read", "register", "write", "admin"];

/// A node whose admin API requires tokens. There is one token named after each role, and `shop`, which may
/// register only `shop-*`.
pub struct SecuredNode {
    pub cluster: TestCluster,
    pub tokens: Vec<(&'static str, String)>,
}

/// Runs `gogate token new` to add an entry to `file`, and returns the token.
pub fn new_token(file: &str, arguments: &[&str]) -> String {
    let (code, token, stderr) = run(gogate().args(["token", "new", "--file", file]).args(arguments));
    assert_eq!(code, Some(0), "{stderr}");
    token.trim().to_owned()
}

impl SecuredNode {
    pub fn start() -> Self {
        Self::start_with(|content| content)
    }

    /// Starts the node after applying `change` to its node file.
    pub fn start_with(change: impl Fn(String) -> String) -> Self {
        let mut cluster = TestCluster::prepare(1);
        let file = cluster.dir.path().join("tokens.yaml").display().to_string();
        let mut tokens = vec![("nobody", String::new())];
        for role in &ROLES[1..] {
            let limit: &[&str] = if *role == "register" { &["--service", "*"] } else { &[] };
            let arguments = [&["--name", role, "--role", role][..], limit].concat();
            tokens.push((role, new_token(&file, &arguments)));
        }
        tokens.push(("consumers", new_token(&file, &["--name", "sign-up", "--role", "consumers"])));
        let shop = ["--name", "shop", "--role", "register", "--service", "shop-*"];
        tokens.push(("shop", new_token(&file, &shop)));
        let content = std::fs::read_to_string(cluster.file(0)).unwrap();
        let listen = format!("listen: \"{}\"", cluster.admin(0));
        let with_tokens = content.replace(&listen, &format!("{listen}, tokens_file: \"{file}\""));
        assert_ne!(with_tokens, content);
        // A node with admin tokens also requires a peer secret.
        let secret = cluster.dir.path().join("peer-secret");
        std::fs::write(&secret, "peer-hunter2\n").unwrap();
        let secret = format!("peer:    {{ secret_file: \"{}\",", secret.display());
        let with_secret = with_tokens.replace("peer:    {", &secret);
        assert_ne!(with_secret, with_tokens);
        std::fs::write(cluster.file(0), change(with_secret)).unwrap();
        cluster.start_node(0);
        cluster.wait_until_ready();
        Self { cluster, tokens }
    }

    pub fn admin(&self) -> SocketAddr {
        self.cluster.admin(0)
    }

    pub fn token(&self, name: &str) -> &str {
        &self.tokens.iter().find(|(own, _)| *own == name).unwrap().1
    }

    pub fn tokens_file(&self) -> PathBuf {
        self.cluster.dir.path().join("tokens.yaml")
    }

    /// Sends a request with the token called `name`, and returns the status and body.
    #[track_caller]
    pub fn json(&self, name: &str, method: &str, path: &str, body: &str) -> (u16, Value) {
        let bearer = format!("Bearer {}", self.token(name));
        let headers = if name == "nobody" { vec![] } else { vec![("authorization", bearer.as_str())] };
        let response = call(self.admin(), method, path, &headers, body).unwrap();
        let is_json = response.header("content-type").is_some_and(|kind| kind.contains("json"));
        (response.status, if is_json { response.json() } else { response.text().into() })
    }

    /// Sends a read request with `token`, which need not be valid.
    pub fn get_with_token(&self, token: &str) -> Response {
        let bearer = format!("Bearer {token}");
        call(self.admin(), "GET", "/v1/config/versions", &[("authorization", &bearer)], "").unwrap()
    }

    /// Creates a token named `leaver` and waits until the node accepts it.
    pub fn add_token(&self, role: &str) -> String {
        let token =
            new_token(&self.tokens_file().display().to_string(), &["--name", "leaver", "--role", role]);
        eventually(TIMEOUT, "the new token is known", || match self.get_with_token(&token).status {
            200 => Ok(()),
            other => Err(other.to_string()),
        });
        token
    }

    /// Waits until the cluster's data format version is at least `wanted`. A new cluster upgrades its format
    /// automatically.
    pub fn wait_for_format(&self, wanted: u64) {
        eventually(TIMEOUT, "the cluster writes the format", || {
            let (_, status) = self.json("read", "GET", "/v1/cluster", "");
            if status["format"].as_u64() >= Some(wanted) { Ok(()) } else { Err(status.to_string()) }
        });
    }

    pub fn log(&self) -> String {
        self.cluster.log(0)
    }

    /// Waits until a line of the log has all of `texts`.
    #[track_caller]
    pub fn await_log(&self, texts: &[&str]) {
        self.cluster.await_log(0, texts, 1);
    }
}

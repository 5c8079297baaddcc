//! A node with its services, and the gateway documents for the generated routes.

use std::{cell::RefCell, collections::HashMap, net::SocketAddr, path::PathBuf, process::Command, sync::Arc};

use gogate::config::{check, document::PolicyKind, sha256_hex};
use serde_json::{Value, json};
use tokio_rustls::rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use super::{
    extensions,
    samples::{self, Combination, Sample},
    service::{Role, Services, content},
};
use crate::{
    admin::certificates::Authority,
    authentication::jwt::SECRET,
    harness::{self, TestCluster, free_address, oidc_provider::Provider, upstream::yaml},
};

pub const USERS: [&str; 2] = ["ada", "bob"];
/// The route that only serves consumers. It is in every document.
pub const CONSUMER_ROUTE: &str = "consumers";
/// The route without policies that receives the PUT requests of all hosts.
pub const WRITE_ROUTE: &str = "writes";
/// The SHA-1 hash of the password `pw`.
const PASSWORD_HASH: &str = "{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM=";

pub struct Site {
    cluster: TestCluster,
    pub services: Arc<Services>,
    pub provider: Provider,
    /// Serializes logins, because the provider has one current user.
    pub login_lock: tokio::sync::Mutex<()>,
    pub roots: RootCertStore,
    /// The part of the document that precedes its policies.
    settings: String,
    accepted: RefCell<HashMap<Combination, bool>>,
}

pub fn host_of(route: &str) -> String {
    format!("{route}.app.test")
}

pub fn key_of(user: &str) -> String {
    format!("the-secret-key-of-{user}")
}

impl Site {
    pub fn start() -> Self {
        let mut cluster = TestCluster::prepare(1);
        let authority = Authority::new(cluster.dir.path(), "ca");
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority.file()).unwrap()).unwrap();
        let fields = "[request_id, route, status, responder, service_status]";
        let log = cluster.dir.path().join("access.log").display().to_string();
        let settings = format!(
            "log: {{ access: '{log}', access_format: json, access_fields: {fields}, disk_reserve: 0 }}\n"
        );
        std::fs::write(cluster.file(0), std::fs::read_to_string(cluster.file(0)).unwrap() + &settings)
            .unwrap();
        cluster.start_node_with_command(
            0,
            std::env::var_os("COMBINATIONS_GOGATE").map_or_else(harness::gogate, Command::new),
        );
        cluster.wait_until_ready();
        let services = Arc::new(Services::default());
        let site = Self {
            settings: document_settings(&services, &authority),
            cluster,
            services,
            provider: Provider::start(),
            login_lock: tokio::sync::Mutex::default(),
            roots,
            accepted: RefCell::default(),
        };
        site.write_files();
        site.check_samples();
        site.apply(&[]);
        for user in USERS {
            let hash = sha256_hex(key_of(user));
            for command in [&["set", user, "--plan", "large"][..], &["key", "new", user, "--sha256", &hash]] {
                let (code, _, errors) = site.cluster.cli(None, &[&["consumer"], command].concat());
                assert_eq!(code, Some(0), "{errors}");
            }
        }
        site
    }

    pub fn address(&self) -> SocketAddr {
        self.cluster.web(0)
    }

    pub fn admin(&self) -> SocketAddr {
        self.cluster.admin(0)
    }

    pub fn access_log(&self) -> PathBuf {
        self.cluster.dir.path().join("access.log")
    }

    /// Returns whether a route may have this combination. The gateway's own validation decides, pair by pair.
    pub fn accepts(&self, combination: &Combination) -> bool {
        let (extras, plain) = (&combination.extras, samples::actions()[0]);
        let with_action = extras.iter().map(|extra| Combination::new(combination.action, [*extra]));
        let pairs = extras
            .iter()
            .flat_map(|one| extras.iter().map(move |other| Combination::new(plain, [*one, *other])));
        with_action.chain(pairs).all(|pair| {
            *self.accepted.borrow_mut().entry(pair).or_insert_with_key(|pair| {
                // The samples refer to the members of `any_of` and to the policy of a share.
                let is_used = |sample: &Sample| {
                    pair.contains(sample) || ["key", "password", "set-header"].contains(&sample.name)
                };
                check::document(&self.document(is_used, &route_entry("r", pair))).is_ok()
            })
        })
    }

    pub fn apply(&self, routes: &[(String, &Combination)]) {
        self.apply_entries(routes.iter().map(|(name, combination)| route_entry(name, combination)).collect());
    }

    pub fn files(&self) -> PathBuf {
        self.cluster.dir.path().join("files")
    }

    /// Returns the combinations of `action` and `sample` with each further extra, except those that refuse all requests.
    pub fn combinations_with(&self, action: &str, sample: &str) -> Vec<Combination> {
        let (action, sample) = (samples::named(action), samples::named(sample));
        let all = samples::extras().into_iter().map(|extra| Combination::new(action, [sample, extra]));
        all.filter(|combination| self.accepts(combination) && !combination.refuses_all()).collect()
    }

    pub fn apply_entries(&self, entries: String) {
        self.apply_edited(entries, |document| document);
    }

    /// Applies the document with these routes after `edit` has changed its text.
    pub fn apply_edited(&self, mut entries: String, edit: impl Fn(String) -> String) {
        entries += &format!("  - {{ name: {WRITE_ROUTE}, match: {{ methods: [PUT] }}, service: app }}\n");
        // This route reaches every service, so that the identity header is reserved whichever routes the batch has.
        let shares =
            ["h2c", "sticky", "fpm"].map(|service| format!("{{ service: {service}, weight: 0 }}")).join(", ");
        entries += &format!(
            "  - {{ name: {CONSUMER_ROUTE}, match: {{ host: {} }}, policies: [consumers], split: [{{ service: app, weight: 1 }}, {shares}] }}\n",
            host_of(CONSUMER_ROUTE)
        );
        let (status, response) = harness::json(
            self.admin(),
            "PUT",
            "/v1/config?timeout=60s",
            &edit(self.document(|_| true, &entries)),
        );
        assert_eq!(status, 200, "{response}");
    }

    pub async fn purge(&self, selector: Value) {
        let admin = self.admin();
        let call = move || harness::json(admin, "POST", "/v1/cache/purge?timeout=60s", &selector.to_string());
        assert_eq!(tokio::task::spawn_blocking(call).await.unwrap(), (200, json!({ "unreached": [] })));
    }

    /// Returns the parsed policy of a sample.
    pub fn policy_kind(&self, sample: &Sample) -> PolicyKind {
        yaml(&self.document(|_| true, "  []")).policies[sample.name].kinds[0].clone()
    }

    /// Checks that each sample is of the kind under which it is listed.
    fn check_samples(&self) {
        let policies = yaml(&self.document(|_| true, "  []")).policies;
        for (name, policy) in policies {
            assert!(samples::samples_of_policy(&policy.kinds[0]).contains(&name.as_str()), "{name}");
        }
        for action in samples::actions() {
            let routes =
                yaml(&self.document(|_| true, &route_entry("r", &Combination::new(action, [])))).routes;
            assert!(samples::samples_of_action(&routes[0].action).contains(&action.name), "{}", action.name);
        }
    }

    fn document(&self, has_policy: impl Fn(&Sample) -> bool, routes: &str) -> String {
        let policies = samples::extras().into_iter().filter(|sample| sample.is_policy && has_policy(sample));
        let policies: String =
            policies.map(|sample| format!("  {}: {{ {} }}\n", sample.name, sample.keys)).collect();
        let keys = USERS
            .map(|user| format!("{{ name: {user}, sha256: '{}' }}", sha256_hex(key_of(user))))
            .join(", ");
        let users = USERS.map(|user| format!("{user}: '{PASSWORD_HASH}'")).join(", ");
        format!("{}policies:\n{policies}routes:\n{routes}", self.settings)
            .replace(
                "$JWT",
                &format!("algorithms: [HS256], secret: '{SECRET}', forward_claims: {{ sub: X-User }}"),
            )
            .replace("$KEYS", &format!("keys: [{keys}], forward_name: X-User"))
            .replace("$USERS", &format!("users: {{ {users} }}"))
            .replace(
                "$OIDC",
                &format!(
                    "issuer: 'http://{}', client_id: gateway, client_secret: hush",
                    self.provider.address
                ),
            )
            .replace("$FILES", &self.cluster.dir.path().join("files").display().to_string())
    }

    /// Writes the static files under every path to which the samples can rewrite a request.
    fn write_files(&self) {
        let scripts = self.cluster.dir.path().join("files/scripts");
        std::fs::create_dir_all(&scripts).unwrap();
        std::fs::write(scripts.join("index.php"), "<?php").unwrap();
        for prefix in ["", "site", "v2", "v2/site"] {
            for directory in ["", "index"] {
                let directory = self.cluster.dir.path().join("files").join(prefix).join(directory);
                std::fs::create_dir_all(&directory).unwrap();
                for name in ["page.html", "video.webm", "clip.webm"] {
                    std::fs::write(directory.join(name), content(name)).unwrap();
                    // Routes are compared with each other, so all copies need the same `Last-Modified`.
                    let file = std::fs::File::open(directory.join(name)).unwrap();
                    file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1 << 30))
                        .unwrap();
                }
            }
        }
    }
}

fn document_settings(services: &Arc<Services>, authority: &Authority) -> String {
    let (certificate, key) = authority.issue("site", &host_of("*"), false);
    let [app, h2c, mirror, auth, pages] =
        [Role::Application, Role::H2cApplication, Role::Mirror, Role::Authorization, Role::ErrorPages]
            .map(|role| services.listen(role));
    format!(
        "certificates: {{ site: {{ cert_file: '{certificate}', key_file: '{key}' }} }}
listeners: {{ web: {{ address: '127.0.0.1:8443', http3: true, tls: {{ certificates: [site] }} }} }}
services:
  app: {{ endpoints: ['{app}'], pool: {{ idle_timeout: 2s }} }}
  h2c: {{ endpoints: ['{h2c}'], protocol: h2c, pool: {{ idle_timeout: 2s }} }}
  sticky: {{ endpoints: ['{app}'], sticky: {{ cookie: pin }}, pool: {{ idle_timeout: 2s }} }}
  mirror: {{ endpoints: ['{mirror}'], pool: {{ idle_timeout: 2s }} }}
  auth: {{ endpoints: ['{auth}'], pool: {{ idle_timeout: 2s }} }}
  pages: {{ endpoints: ['{pages}'], pool: {{ idle_timeout: 2s }} }}
  authorizer: {{ endpoints: ['{authorizer}'], protocol: h2c, pool: {{ idle_timeout: 2s }} }}
  processor: {{ endpoints: ['{processor}'], protocol: h2c, pool: {{ idle_timeout: 2s }} }}
  duplex: {{ endpoints: ['{duplex}'], protocol: h2c, pool: {{ idle_timeout: 2s }} }}
  fpm: {{ endpoints: ['{fpm}'], protocol: fastcgi }}
  dead: {{ endpoints: ['{dead}'] }}
  absent: {{}}
plans: {{ large: {{ quota: 100000000 }} }}
budgets:
  concurrent: {{ in_flight: 40, scope: node }}
  ample: {{ rate: 1000000, per: 1s, scope: node }}
  observed: {{ rate: 1, per: 1h, key: 'header:X-User', scope: node, enforce: false }}
",
        authorizer = extensions::start_authorizer(),
        processor = extensions::start_processor(false),
        duplex = extensions::start_processor(true),
        fpm = services.listen_with_fastcgi(),
        dead = free_address()
    )
}

pub fn route_entry(name: &str, Combination { action, extras }: &Combination) -> String {
    let (policies, options): (Vec<&Sample>, Vec<&Sample>) =
        extras.iter().partition(|sample| sample.is_policy);
    let policies = policies.iter().map(|sample| sample.name).collect::<Vec<_>>().join(", ");
    let keys = [action].into_iter().chain(&options).map(|sample| sample.keys).collect::<Vec<_>>().join(", ");
    let matches = format!("{{ host: {}, methods: [GET, HEAD, POST] }}", host_of(name));
    format!("  - {{ name: {name}, match: {matches}, policies: [{policies}], {keys} }}\n")
}

//! Tests TLS and certificate authentication on the admin API and between peers.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    time::Duration,
};

use crate::harness::{TestCluster, eventually, free_address, get, gogate, guarded::new_token, run};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A test CA that writes the certificates it issues to files.
pub struct Authority {
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
    folder: PathBuf,
    file: PathBuf,
}

impl Authority {
    pub fn new(folder: &std::path::Path, name: &str) -> Self {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let key = rcgen::KeyPair::generate().unwrap();
        let file = folder.join(format!("{name}.pem"));
        std::fs::write(&file, params.self_signed(&key).unwrap().pem()).unwrap();
        Self { issuer: rcgen::Issuer::new(params, key), folder: folder.to_owned(), file }
    }

    /// Issues a certificate for `host`, and returns the paths of `NAME.pem` and `NAME.key`.
    pub fn issue(&self, name: &str, host: &str, is_expired: bool) -> (String, String) {
        let mut params = rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        if is_expired {
            params.not_before = rcgen::date_time_ymd(2001, 1, 1);
            params.not_after = rcgen::date_time_ymd(2002, 1, 1);
        }
        self.sign(name, &params)
    }

    /// Issues a client certificate that expires after `lifetime`, and returns the certificate and key paths.
    pub fn issue_for(&self, name: &str, lifetime: Duration) -> (String, String) {
        let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.not_after = time::OffsetDateTime::now_utc() + lifetime;
        self.sign(name, &params)
    }

    pub fn sign(&self, name: &str, params: &rcgen::CertificateParams) -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let (cert_file, key_file) =
            (self.folder.join(format!("{name}.pem")), self.folder.join(format!("{name}.key")));
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        std::fs::write(&cert_file, certificate.pem()).unwrap();
        (cert_file.display().to_string(), key_file.display().to_string())
    }

    pub fn file(&self) -> String {
        self.file.display().to_string()
    }
}

/// Adds keys to a section of a node file.
pub fn add_node_settings(cluster: &TestCluster, node: usize, section: &str, keys: &str) {
    let content = std::fs::read_to_string(cluster.file(node)).unwrap();
    let start = content.find(&format!("{section}: ")).unwrap();
    let end = start + content[start..].find(" }\n").unwrap();
    std::fs::write(cluster.file(node), format!("{}, {keys}{}", &content[..end], &content[end..])).unwrap();
}

/// Configures a peer secret, which is required when the admin API uses credentials.
pub fn configure_peer_secret(cluster: &TestCluster) {
    let secret = cluster.dir.path().join("peer-secret");
    std::fs::write(&secret, "between-us\n").unwrap();
    add_node_settings(cluster, 0, "peer", &format!("secret_file: \"{}\"", secret.display()));
}

#[test]
fn admin_api_requires_tls_and_authenticates_client_certificates() {
    let mut cluster = TestCluster::prepare(1);
    let folder = cluster.dir.path().to_owned();
    let authority = Authority::new(&folder, "ca");
    let other = Authority::new(&folder, "other-ca");
    let (cert, key) = authority.issue("server", "127.0.0.1", false);
    let tls = format!("tls: {{ cert: \"{cert}\", key: \"{key}\", client_ca: \"{}\" }}", authority.file());
    let tokens = folder.join("tokens.yaml");
    let token = new_token(&tokens.display().to_string(), &["--name", "me", "--role", "admin"]);
    let entries = std::fs::read_to_string(&tokens).unwrap();
    std::fs::write(
        &tokens,
        format!("{entries}  - {{ name: scraper, certificate: scraper.test, role: read }}\n"),
    )
    .unwrap();
    add_node_settings(&cluster, 0, "admin", &format!("tokens_file: \"{}\", {tls}", tokens.display()));
    configure_peer_secret(&cluster);
    cluster.start_node(0);

    let admin = format!("https://{}", cluster.admin(0));
    let at = |ca: &str, more: &[&str], command: &[&str]| {
        run(gogate().args(["--admin", &admin, "--ca", ca]).args(more).args(command))
    };
    let ca = authority.file();
    eventually(TIMEOUT, "it is ready", || match at(&ca, &["--token", &token], &["config", "log"]) {
        (Some(0), ..) => Ok(()),
        (_, _, stderr) => Err(stderr),
    });
    // A client certificate has only the role of its entry in the tokens file.
    let (cert, key) = authority.issue("scraper", "scraper.test", false);
    let shown = ["--cert", cert.as_str(), "--key", key.as_str()];
    assert_eq!(at(&ca, &shown, &["service", "list"]).0, Some(0));
    let (code, _, stderr) = at(&ca, &shown, &["service", "deregister", "x"]);
    assert!(code == Some(1) && stderr.contains("`scraper` has the role read"), "{stderr}");
    // The admin API rejects a client certificate that is not listed in the tokens file, comes from another
    // CA, or has expired.
    let refused = |(cert, key): (String, String), expected_text: &str| {
        let (code, _, stderr) = at(&ca, &["--cert", &cert, "--key", &key], &["service", "list"]);
        assert!(code == Some(1) && stderr.contains(expected_text), "{stderr}");
    };
    refused(authority.issue("stranger", "stranger.test", false), "no entry for this certificate");
    refused(other.issue("forged", "scraper.test", false), "no gogate node responds");
    refused(authority.issue("old", "scraper.test", true), "no gogate node responds");
    // The CLI rejects an untrusted server, and the server rejects plaintext.
    let (code, _, stderr) = at(&other.file(), &["--token", &token], &["service", "list"]);
    assert!(code == Some(1) && stderr.contains("UnknownIssuer"), "{stderr}");
    let (code, _, stderr) = run(gogate().args(["--admin", &admin, "service", "list"]));
    assert!(code == Some(2) && stderr.contains("--ca FILE"), "{stderr}");
    assert!(get(cluster.admin(0), "/livez").is_err(), "nothing is answered without TLS");

    // Replace the server certificate with one for another name. New connections must get the replacement.
    authority.issue("server", "elsewhere.test", false);
    eventually(TIMEOUT, "the new certificate is shown", || {
        let (_, _, stderr) = at(&ca, &["--token", &token], &["service", "list"]);
        if stderr.contains("not valid for name") { Ok(()) } else { Err(stderr) }
    });
    std::fs::write(folder.join("server.pem"), "nothing\n").unwrap();
    eventually(TIMEOUT, "the invalid file is logged", || {
        let log = cluster.log(0);
        if log.contains("admin.tls") && log.contains("there is no certificate in PEM") {
            Ok(())
        } else {
            Err(log)
        }
    });
}

#[test]
fn client_ca_without_tokens_file_grants_admin_to_all_its_certificates() {
    let mut cluster = TestCluster::prepare(1);
    let authority = Authority::new(cluster.dir.path(), "ca");
    let (cert, key) = authority.issue("server", "127.0.0.1", false);
    let ca = authority.file();
    let tls = format!("tls: {{ cert: \"{cert}\", key: \"{key}\", client_ca: \"{ca}\" }}");
    add_node_settings(&cluster, 0, "admin", &tls);
    configure_peer_secret(&cluster);
    cluster.start_node(0);
    let admin = format!("https://{}", cluster.admin(0));
    let (cert, key) = authority.issue("me", "me.test", false);
    let command = |more: &[&str]| run(gogate().args(["--admin", &admin, "--ca", &ca]).args(more));
    eventually(TIMEOUT, "it is ready", || match command(&["ready"]) {
        (Some(0), ..) => Ok(()),
        (_, _, stderr) => Err(stderr),
    });
    let register = ["service", "register", "--name", "api", "--address", "h:1"];
    let (code, _, stderr) = command(&register);
    assert!(code == Some(1) && stderr.contains("requires a client certificate"), "{stderr}");
    let (code, _, stderr) = command(&[&["--cert", &cert, "--key", &key][..], &register].concat());
    assert_eq!(code, Some(0), "{stderr}");
    cluster.await_log(0, &["by=me.test", "outcome=201"], 1);
}

#[test]
fn a_client_certificate_without_a_ca_is_refused_instead_of_calling_in_clear_text() {
    let admin = free_address().to_string();
    let (code, _, error) =
        run(gogate().args(["--admin", &admin, "--cert", "me.pem", "--key", "me.key", "config", "log"]));
    assert!(code == Some(2) && error.contains("require --ca"), "{error}");
}

/// Configures `peer.tls` for a node.
fn configure_peer_tls(cluster: &TestCluster, node: usize, (cert, key): &(String, String), ca: &str) {
    add_node_settings(
        cluster,
        node,
        "peer",
        &format!("tls: {{ cert: \"{cert}\", key: \"{key}\", ca: \"{ca}\" }}"),
    );
}

#[test]
fn peers_authenticate_by_certificate_and_reload_it_without_a_restart() {
    let mut cluster = TestCluster::prepare(3);
    let authority = Authority::new(cluster.dir.path(), "ca");
    for node in 0..3 {
        let files = authority.issue(&format!("peer-{node}"), "127.0.0.1", false);
        configure_peer_tls(&cluster, node, &files, &authority.file());
        cluster.start_node(node);
    }
    cluster.wait_until_ready();
    cluster.register(0, "a", "api", "127.0.0.1:9".parse().unwrap());
    let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
    assert!(metrics.contains("gogate_certificate_not_after_seconds{certificate=\"peer.tls\"}"), "{metrics}");
    // A plaintext connection to the peer port gets at most a TLS alert.
    let content = std::fs::read_to_string(cluster.file(0)).unwrap();
    let peer: SocketAddr =
        content.split("peer:    { listen: \"").nth(1).unwrap().split('"').next().unwrap().parse().unwrap();
    let mut plain = TcpStream::connect(peer).unwrap();
    plain.set_read_timeout(Some(TIMEOUT)).unwrap();
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    let mut response = Vec::new();
    let _ = plain.read_to_end(&mut response);
    assert!(response.first().is_none_or(|first| *first == 0x15), "a TLS alert at most: {response:?}");

    // Rotating the certificates must not cause an election.
    let before = cluster.status(0).unwrap()["term"].clone();
    for node in 0..3 {
        authority.issue(&format!("peer-{node}"), "127.0.0.1", false);
    }
    for node in 0..3 {
        eventually(TIMEOUT, "the new certificate is read", || {
            let log = cluster.log(node);
            let read = log.lines().any(|line| line.contains("files reloaded") && line.contains("peer.tls"));
            if read { Ok(()) } else { Err(log) }
        });
    }
    cluster.register(1, "b", "api", "127.0.0.1:9".parse().unwrap());
    assert_eq!(cluster.status(0).unwrap()["term"], before);
    // A restarted node rejoins with the new certificates.
    cluster.kill(2);
    cluster.start_node(2);
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(2).unwrap().len(), 2);
}

#[test]
fn peer_with_invalid_or_missing_certificate_is_rejected() {
    for wrong in ["another CA", "expired", "no TLS", "mismatched secret"] {
        let mut cluster = TestCluster::prepare(2);
        let folder = cluster.dir.path().to_owned();
        let (authority, other) = (Authority::new(&folder, "ca"), Authority::new(&folder, "other-ca"));
        let good = authority.issue("good", "127.0.0.1", false);
        configure_peer_tls(&cluster, 0, &good, &authority.file());
        let (secret, another) = (folder.join("secret"), folder.join("another"));
        std::fs::write(&secret, "the-secret\n").unwrap();
        std::fs::write(&another, "another-one\n").unwrap();
        match wrong {
            "another CA" => {
                let forged = other.issue("forged", "127.0.0.1", false);
                configure_peer_tls(&cluster, 1, &forged, &authority.file());
            }
            "expired" => {
                let old = authority.issue("old", "127.0.0.1", true);
                configure_peer_tls(&cluster, 1, &old, &authority.file());
            }
            "no TLS" => {}
            _ => {
                configure_peer_tls(&cluster, 1, &good, &authority.file());
                add_node_settings(&cluster, 0, "peer", &format!("secret_file: \"{}\"", secret.display()));
                add_node_settings(&cluster, 1, "peer", &format!("secret_file: \"{}\"", another.display()));
            }
        }
        cluster.start_node(0);
        cluster.start_node(1);
        let expected_text: &[&str] = match wrong {
            "another CA" => &["UnknownIssuer", "BadSignature"],
            "expired" => &["certificate expired"],
            "no TLS" => &["InvalidContentType"],
            _ => &["another secret"],
        };
        eventually(TIMEOUT, wrong, || {
            let mut log = cluster.log(0);
            if wrong == "mismatched secret" {
                // Check both logs, because the node that connects first is rejected and exits before the
                // other one connects.
                log.push_str(&cluster.log(1));
            }
            let is_logged = log
                .lines()
                .any(|line| line.contains("WARN") && expected_text.iter().any(|text| line.contains(text)));
            if is_logged { Ok(()) } else { Err(format!("{log}\n--- n2\n{}", cluster.log(1))) }
        });
        // With a mismatched secret the node may have exited, so `/readyz` may be unreachable.
        let ready = get(cluster.admin(0), "/readyz");
        assert!(ready.is_ok_and(|ready| ready.status == 503) || wrong == "mismatched secret", "{wrong}");
    }
}

#[test]
fn peer_secret_can_be_rotated_without_interruption() {
    let mut cluster = TestCluster::prepare(3);
    let files: Vec<PathBuf> = (0..3).map(|node| cluster.dir.path().join(format!("secret-{node}"))).collect();
    for (node, file) in files.iter().enumerate() {
        std::fs::write(file, "old\n").unwrap();
        add_node_settings(&cluster, node, "peer", &format!("secret_file: \"{}\"", file.display()));
        cluster.start_node(node);
    }
    cluster.wait_until_ready();
    let before = cluster.status(0).unwrap()["term"].clone();
    for (step, lines) in ["old\nnew\n", "new\nold\n", "new\n"].into_iter().enumerate() {
        for (node, file) in files.iter().enumerate() {
            // Replace the file atomically, so that it is reloaded only once.
            let new = file.with_extension("new");
            std::fs::write(&new, lines).unwrap();
            std::fs::rename(&new, file).unwrap();
            eventually(TIMEOUT, "it is read", || {
                let log = cluster.log(node);
                let read = log.lines().filter(|line| line.contains("files reloaded")).count();
                if read > step { Ok(()) } else { Err(log) }
            });
            // Writes succeed at every node, whether or not it has reloaded the secret yet.
            for target in 0..3 {
                cluster.register(
                    target,
                    &format!("{step}-{node}-{target}"),
                    "api",
                    "127.0.0.1:9".parse().unwrap(),
                );
            }
        }
    }
    assert_eq!(cluster.status(0).unwrap()["term"], before);
    for node in 0..3 {
        let log = cluster.log(node);
        assert!(!log.contains("another secret"), "{log}");
    }
    // The old secret is no longer accepted.
    cluster.kill(2);
    std::fs::write(&files[2], "old\n").unwrap();
    cluster.start_node(2);
    eventually(TIMEOUT, "it is refused", || {
        let log = cluster.log(0);
        if log.contains("another secret") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn a_certificate_for_another_host_is_refused_at_the_start_and_by_peers() {
    let mut cluster = TestCluster::prepare(2);
    let authority = Authority::new(cluster.dir.path(), "ca");
    let good = authority.issue("good", "127.0.0.1", false);
    let elsewhere = authority.issue("elsewhere", "n2.test", false);
    configure_peer_tls(&cluster, 0, &good, &authority.file());
    configure_peer_tls(&cluster, 1, &elsewhere, &authority.file());
    let (code, _, stderr) = run(gogate().args(["serve", "--config"]).arg(cluster.file(1)));
    assert_eq!(code, Some(1));
    assert!(stderr.contains("peer.tls") && stderr.contains("not for `127.0.0.1`"), "{stderr}");
    // The node advertises the name in its certificate, but its peer connects to it by IP address.
    add_node_settings(&cluster, 1, "peer", "advertise: \"n2.test:7170\"");
    cluster.start_node(0);
    cluster.start_node(1);
    eventually(TIMEOUT, "the name mismatch is logged", || {
        let log = cluster.log(0);
        if log.contains("not valid for name") { Ok(()) } else { Err(log) }
    });
    assert_eq!(get(cluster.admin(0), "/readyz").unwrap().status, 503);
}

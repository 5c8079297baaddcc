//! Tests importing certificates from other programs, and how their private keys are stored.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gogate::config::certificates::for_service;
use serde_json::json;
use tokio_rustls::rustls::{
    ClientConnection,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{
    admin::certificates::Authority,
    cluster::secrets::files_below,
    harness::{TestCluster, eventually, free_address, get, json},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one node with the peer secret `secret`, appending `more` to its node file.
fn start_single_node(secret: &str, more: &str) -> TestCluster {
    let mut cluster = TestCluster::prepare(1);
    let file = cluster.dir.path().join("secret");
    fs::write(&file, secret).unwrap();
    let text = fs::read_to_string(cluster.file(0)).unwrap();
    let text = text.replace("peer:    { ", &format!("peer:    {{ secret_file: '{}', ", file.display()));
    fs::write(cluster.file(0), text + more).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    cluster
}

/// Returns a document that orders certificates for `hosts` from an unreachable CA.
fn acme_document(hosts: &[&str]) -> String {
    let acme = json!({ "directory": format!("http://{}/", free_address()) });
    let routes = hosts.iter().map(|host| json!({ "name": host, "match": { "host": host }, "respond": {} }));
    let listeners = json!({ "web": { "address": "127.0.0.1:443", "tls": { "acme": acme } } });
    json!({ "listeners": listeners, "routes": routes.collect::<Vec<_>>() }).to_string()
}

#[track_caller]
fn await_served_certificate(address: SocketAddr, host: &str, file: &str) {
    let expected = CertificateDer::from_pem_file(file).unwrap();
    eventually(TIMEOUT, &format!("{host} has {file}"), || {
        let config = for_service(false, None, None, &[]).unwrap();
        let mut session = ClientConnection::new(config, host.to_owned().try_into().unwrap()).unwrap();
        let shaken = TcpStream::connect(address).and_then(|mut tcp| session.complete_io(&mut tcp));
        shaken.map_err(|error| error.to_string())?;
        if session.peer_certificates().unwrap()[0] == expected {
            Ok(())
        } else {
            Err("another one".to_owned())
        }
    });
}

fn link_files(folder: &Path, files: [(&str, &str); 2]) {
    fs::create_dir_all(folder).unwrap();
    for (name, file) in files {
        std::os::unix::fs::symlink(file, folder.join(name)).unwrap();
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn traefik_certbot_and_caddy_certificates_are_served_after_import() {
    let (cluster, folder) = (start_single_node("secret", ""), tempfile::tempdir().unwrap());
    let (folder, ca) = (folder.path(), Authority::new(folder.path(), "ca"));
    let [traefik, certbot, caddy] =
        [("t", "t.example.com"), ("b", "*.b.example.com"), ("c", "c.example.com")]
            .map(|(name, host)| ca.issue(name, host, false));
    let entry = |(cert, key): &(String, String)| {
        let [cert, key] = [cert, key].map(|file| BASE64_STANDARD.encode(fs::read(file).unwrap()));
        json!({ "domain": { "main": "t.example.com" }, "certificate": cert, "key": key })
    };
    let entries = [entry(&ca.issue("old", "t.example.com", true)), entry(&traefik), json!({ "key": 7 })];
    fs::write(
        folder.join("acme.json"),
        json!({ "le": { "Account": {}, "Certificates": entries } }).to_string(),
    )
    .unwrap();
    link_files(
        &folder.join("letsencrypt/live/b"),
        [("fullchain.pem", &*certbot.0), ("privkey.pem", &*certbot.1)],
    );
    let of_caddy = [("c.example.com.crt", &*caddy.0), ("c.example.com.key", &*caddy.1)];
    link_files(&folder.join("caddy/certificates/ca/c.example.com"), of_caddy);
    let import = |name: &str| cluster.cli(None, &["certificate", "import", path_str(&folder.join(name))]);

    let (code, out, error) = import("acme.json");
    assert!(code == Some(0) && out.contains("t.example.com"), "{out}{error}");
    assert!(
        error.contains("t.example.com: left out: it has expired")
            && error.contains("certificate 3: left out"),
        "{error}"
    );
    assert_eq!(import("letsencrypt").0, Some(0));
    cluster.apply(0, &acme_document(&["t.example.com", "a.b.example.com", "c.example.com"]));
    await_served_certificate(cluster.web(0), "t.example.com", &traefik.0);
    await_served_certificate(cluster.web(0), "a.b.example.com", &certbot.0);
    eventually(TIMEOUT, "the order for the third host fails", || {
        let listed = get(cluster.admin(0), "/v1/certificates").unwrap().json();
        let states: Vec<_> = listed.as_array().unwrap().iter().map(|one| one["state"].clone()).collect();
        if states == ["active", "failing", "active"] { Ok(()) } else { Err(listed.to_string()) }
    });
    assert_eq!(import("caddy").0, Some(0));
    await_served_certificate(cluster.web(0), "c.example.com", &caddy.0);

    fs::create_dir(folder.join("empty")).unwrap();
    for (name, expected_text) in
        [("empty", "no usable certificate"), ("t.pem", "not an acme.json"), ("missing", "missing: ")]
    {
        let (code, _, error) = import(name);
        assert!(code == Some(1) && error.contains(expected_text), "{error}");
    }
    let [cert, key] = [&traefik.0, &caddy.1].map(|file| fs::read_to_string(file).unwrap());
    let (status, refusal) =
        json(cluster.admin(0), "POST", "/v1/certificates", &json!({ "cert": cert, "key": key }).to_string());
    assert!(status == 422 && refusal.to_string().contains("does not belong"), "{refusal}");
}

#[test]
fn unusable_certificates_are_skipped_without_failing_the_import() {
    let (cluster, folder) = (start_single_node("secret", ""), tempfile::tempdir().unwrap());
    let (folder, ca) = (folder.path(), Authority::new(folder.path(), "ca"));
    let (gone, large, good) =
        ("/no/such/file".to_owned(), ca.issue("l", "l.test", false), ca.issue("g", "g.test", false));
    fs::write(&large.0, fs::read_to_string(&large.0).unwrap().repeat(50)).unwrap();
    let staging = Authority::new(folder, "(STAGING) Issuer").issue("s", "s.test", false);
    for (name, (cert, key)) in [("a", (gone.clone(), gone)), ("b", large), ("c", staging), ("d", good)] {
        link_files(&folder.join("live").join(name), [("fullchain.pem", &cert), ("privkey.pem", &key)]);
    }
    let (code, out, error) = cluster.cli(None, &["certificate", "import", path_str(&folder.join("live"))]);
    assert!(code == Some(0) && out.contains("g.test") && !out.contains("s.test"), "{out}{error}");
    let causes = ["is missing", "more than 16 KiB", "staging"];
    assert!(causes.iter().all(|cause| error.contains(cause)), "{error}");
}

#[test]
fn private_keys_are_stored_encrypted_and_restore_needs_the_secret_or_an_opt_out() {
    let (old, folder) = (start_single_node("old", "log: { level: debug }\n"), tempfile::tempdir().unwrap());
    let (cert_file, key_file) = Authority::new(folder.path(), "ca").issue("shop", "shop.example.com", false);
    let [cert, key] = [&cert_file, &key_file].map(|file| fs::read_to_string(file).unwrap());
    let (status, imported) =
        json(old.admin(0), "POST", "/v1/certificates", &json!({ "cert": cert, "key": key }).to_string());
    assert_eq!(status, 200, "{imported}");
    old.apply(0, &acme_document(&["shop.example.com"]));
    await_served_certificate(old.web(0), "shop.example.com", &cert_file);
    let backup = old.dir.path().join("backup");
    assert_eq!(old.cli(None, &["cluster", "snapshot"]).0, Some(0));
    assert!(old.cli(None, &["cluster", "backup", path_str(&backup)]).2.contains("Keep a copy of"));

    let unrelated = start_single_node("new", "");
    let (code, _, error) = unrelated.cli(None, &["cluster", "restore", path_str(&backup)]);
    assert!(code == Some(1) && error.contains("secrets.old_key_file"), "{error}");
    assert_eq!(get(unrelated.admin(0), "/v1/config").unwrap().status, 404, "nothing was changed");
    assert_eq!(
        unrelated.cli(None, &["cluster", "restore", path_str(&backup), "--without-secrets"]).0,
        Some(0)
    );

    let new = start_single_node(
        "new",
        &format!("secrets: {{ old_key_file: '{}' }}\n", old.dir.path().join("secret").display()),
    );
    let (code, _, error) = new.cli(None, &["cluster", "restore", path_str(&backup)]);
    assert_eq!(code, Some(0), "{error}");
    await_served_certificate(new.web(0), "shop.example.com", &cert_file);

    let mut searched = vec![("the import's response".to_owned(), imported.to_string().into_bytes())];
    for cluster in [&old, &new] {
        for path in
            ["/metrics", "/v1/certificates", "/v1/config?secrets=true", "/v1/cluster", "/readyz?verbose"]
        {
            searched.push((path.to_owned(), get(cluster.admin(0), path).unwrap().text().into_bytes()));
        }
        searched.extend(files_below(cluster.dir.path()));
    }
    let holders = |bytes: &[u8]| -> Vec<&str> {
        let found = searched.iter().filter(|(_, content)| memchr::memmem::find(content, bytes).is_some());
        found.map(|(name, _)| name.as_str()).collect()
    };
    // Search for the raw private scalar and for the PEM line that encodes most of it.
    let der = PrivateKeyDer::from_pem_file(&key_file).unwrap();
    for clear in [&der.secret_der()[36..68], key.lines().nth(2).unwrap().as_bytes()] {
        assert_eq!(holders(clear), [""; 0]);
    }
    let with_its_name = holders(b"certificates/shop.example.com").join(" ");
    assert!(
        ["/log/db", ".snapshot", "/backup"].iter().all(|file| with_its_name.contains(file)),
        "{with_its_name}"
    );
}

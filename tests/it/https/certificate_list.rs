//! Tests the certificate status in `/v1/certificates` and `gogate certificate`.

use std::{path::Path, time::Duration};

use serde_json::{Value, json};

use crate::harness::{TestCluster, eventually, get, gogate};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes `shop.pem` and `shop.key`, valid until the first day of `year`.
fn write_certificate(folder: &Path, year: i32) {
    let mut params = rcgen::CertificateParams::new(vec!["shop.example".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    std::fs::write(folder.join("shop.key"), key.serialize_pem()).unwrap();
    std::fs::write(folder.join("shop.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
}

/// Starts three nodes that each load a different file for the certificate `shop`.
fn start_cluster() -> TestCluster {
    let mut cluster = TestCluster::prepare(3);
    for node in 0..3 {
        let folder = cluster.dir.path().join(format!("files-{node}"));
        std::fs::create_dir(&folder).unwrap();
        write_certificate(&folder, 2090 - i32::try_from(node).unwrap());
        start_in_own_directory(&mut cluster, node);
    }
    cluster.wait_until_ready();
    cluster.apply(0, "certificates: { shop: { cert_file: shop.pem, key_file: shop.key } }");
    cluster
}

/// Starts a node in its own working directory, against which the document's relative paths resolve.
fn start_in_own_directory(cluster: &mut TestCluster, node: usize) {
    let mut command = gogate();
    command.current_dir(cluster.dir.path().join(format!("files-{node}")));
    cluster.start_node_with_command(node, command);
}

fn first_certificate_status(cluster: &TestCluster) -> Value {
    let response = get(cluster.admin(0), "/v1/certificates").unwrap();
    assert!(response.status == 200 && !response.text().contains("PRIVATE KEY"), "{}", response.text());
    response.json()[0].clone()
}

/// Waits until `node` reports a certificate problem that contains `text`, and returns the node's entry.
fn await_problem(cluster: &TestCluster, node: &str, text: &str) -> Value {
    eventually(TIMEOUT, &format!("{node} says `{text}`"), || {
        let node = first_certificate_status(cluster)["nodes"][node].clone();
        let is_said = node["problem"].as_str().is_some_and(|problem| problem.contains(text));
        if is_said { Ok(node) } else { Err(node.to_string()) }
    })
}

#[test]
fn each_node_reports_the_status_of_its_own_certificate_file() {
    let mut cluster = start_cluster();
    let day = |year: u32| json!(format!("{year}-01-01T00:00:00Z"));
    let expected = json!({
        "name": "shop",
        "domains": ["shop.example"],
        "not_after": day(2088),
        "source": "file",
        "state": "active",
        "error": null,
        "next_attempt": null,
        "directory": null,
        "nodes": {
            "n1": { "not_after": day(2090) },
            "n2": { "not_after": day(2089) },
            "n3": { "not_after": day(2088) },
        },
    });
    eventually(TIMEOUT, "all nodes report in time", || match first_certificate_status(&cluster) {
        shown if shown == expected => Ok(()),
        shown => Err(shown.to_string()),
    });

    // The previous certificate stays in use if the file becomes invalid.
    std::fs::write(cluster.dir.path().join("files-1/shop.pem"), "nothing").unwrap();
    assert_eq!(await_problem(&cluster, "n2", "shop.pem")["not_after"], day(2089));
    cluster.kill(2);
    assert_eq!(await_problem(&cluster, "n3", "does not respond")["not_after"], Value::Null);

    let (code, table, _) = cluster.cli(Some(0), &["certificate", "list"]);
    assert!(code == Some(0) && table.contains("shop.example") && table.contains("n2,n3"), "{table}");
    let (code, table, _) = cluster.cli(Some(0), &["certificate", "get", "shop"]);
    assert!(code == Some(0) && table.contains("2090-01-01") && table.contains("does not respond"), "{table}");
    let (_, text, _) = cluster.cli(Some(0), &["certificate", "get", "shop", "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), first_certificate_status(&cluster));
    let (code, _, stderr) = cluster.cli(Some(0), &["certificate", "get", "shp"]);
    assert!(code == Some(1) && stderr.contains("`shp`") && stderr.contains("certificate list"), "{stderr}");

    // After a restart there is no previous certificate to fall back on.
    cluster.kill(1);
    start_in_own_directory(&mut cluster, 1);
    assert_eq!(await_problem(&cluster, "n2", "version 1: certificate shop")["not_after"], Value::Null);
}

#[test]
fn an_expired_certificate_that_replaces_a_good_one_is_reported() {
    let mut cluster = TestCluster::prepare(1);
    let folder = cluster.dir.path().join("files-0");
    std::fs::create_dir(&folder).unwrap();
    write_certificate(&folder, 2090);
    start_in_own_directory(&mut cluster, 0);
    cluster.wait_until_ready();
    let document = "certificates: { shop: { cert_file: shop.pem, key_file: shop.key } }\n";
    cluster.apply(0, document);
    write_certificate(&folder, 2020);
    await_problem(&cluster, "n1", "has expired");
    eventually(TIMEOUT, "the log says so", || {
        let log = cluster.log(0);
        if log.contains("has expired") { Ok(()) } else { Err(log) }
    });
    let file = folder.join("gateway.yaml");
    std::fs::write(&file, format!("{document}# again\n")).unwrap();
    let (code, _, stderr) = cluster.cli(Some(0), &["config", "apply", &file.display().to_string()]);
    assert!(
        code == Some(0) && stderr.contains("certificate shop on n1: the certificate has expired"),
        "{stderr}"
    );
}

#[test]
fn expired_issuer_and_not_yet_valid_certificate_cause_warnings() {
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = |from, until| {
        let mut params = rcgen::CertificateParams::new(["shop.test".to_owned()]).unwrap();
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(from, 1, 1), rcgen::date_time_ymd(until, 1, 1));
        params.self_signed(&key).unwrap().pem()
    };
    for (chain, expected) in
        [(pem(2089, 2090), "certificate is not valid yet"), (pem(2020, 2090) + &pem(2019, 2020), "an issuer")]
    {
        let warning = gogate::config::certificates::ValidatedCertificate::new(&chain, &key.serialize_pem())
            .unwrap()
            .warning()
            .unwrap();
        assert!(warning.contains(expected), "{warning}");
    }
}

#[test]
fn setting_a_secret_warns_about_an_unusable_renewal() {
    let cluster = TestCluster::start(1);
    let set = |host: &str, year| {
        let mut params = rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let (key, file) = (rcgen::KeyPair::generate().unwrap(), cluster.dir.path().join("pair.pem"));
        std::fs::write(&file, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
        let (code, _, errors) =
            cluster.cli(None, &["secret", "set", "tls", "--file", file.to_str().unwrap()]);
        assert_eq!(code, Some(0), "{errors}");
        errors
    };
    set("shop.example", 2090);
    cluster.apply(0, "certificates: { shop: { cert: '${secret:tls}', key: '${secret:tls}' } }");
    assert_eq!(set("shop.example", 2091), "");
    assert!(set("blog.example", 2091).contains("certificate `shop`: it no longer covers shop.example"));
    assert!(set("blog.example", 2020).contains("has expired"));
}

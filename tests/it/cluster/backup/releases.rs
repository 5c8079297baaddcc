//! Tests that the commands of earlier releases can save today's backups, and that their backups still restore.

use std::{collections::BTreeMap, fs};

use gogate::config::sha256_hex;
use serde_json::json;

use super::{TIMEOUT, cli, path_str};
use crate::{
    content::files::document,
    harness::{TestCluster, call, eventually, get, json},
    project::tidy::root,
};

/// The types of release 0.1.0, which must not follow changes of today's types.
type Instance = (String, String, String, u64, u32, BTreeMap<String, String>, Vec<String>, u64);
type Version = (u64, String, String, String, u64);
type Body = (u8, String, String, String, u64, u64, Vec<Instance>, Vec<Version>);

/// Applies the strictest rule of any release's `cluster backup`. Today's command checks the same length and checksum.
fn decode_as_first_release(file: &[u8]) -> Body {
    assert!(file.starts_with(b"gogatebk\x01"));
    let (body, rest) = postcard::take_from_bytes::<Body>(&file[17..file.len() - 4]).unwrap();
    assert!(body.0 == 2 && rest.is_empty());
    body
}

#[test]
fn the_command_of_the_first_release_saves_a_complete_backup() {
    let (old, new) = (TestCluster::start(1), TestCluster::start(1));
    let site = old.dir.path().join("shop");
    let page: String = (0..200_000).map(|number| number.to_string()).collect();
    fs::create_dir(&site).unwrap();
    fs::write(site.join("index.html"), &page).unwrap();
    old.apply(0, &document(&json!({ "site": "shop" })));
    cli(&old, &format!("site publish {} --name shop", path_str(&site)));
    cli(&old, "ban add --subject eve");
    let service = r#"{"ID":"shop-1","Name":"shop","Address":"127.0.0.1","Port":9,"Check":{"TTL":"10m","Status":"passing"}}"#;
    assert_eq!(call(old.admin(0), "PUT", "/v1/agent/service/register", &[], service).unwrap().status, 200);
    assert_eq!(json(old.admin(0), "PUT", "/v1/secrets/token?timeout=30s", "hush").0, 200);

    let response = get(old.admin(0), "/v1/cluster/backup").unwrap();
    let (.., instances, versions) = decode_as_first_release(&response.body);
    assert_eq!((instances.len(), versions.last().unwrap().0), (1, 1));

    let file = old.dir.path().join("backup");
    fs::write(&file, response.body).unwrap();
    // The new cluster has another key, so its refusal shows that the file contains the secrets.
    assert!(new.cli(None, &["cluster", "restore", path_str(&file)]).2.contains("--without-secrets"));
    cli(&new, &format!("cluster restore {} --without-secrets", path_str(&file)));
    assert!(cli(&new, "ban list").0.contains("eve"));
    assert!(get(new.admin(0), "/v1/health/service/shop").unwrap().text().contains("service:shop-1"));
    assert_eq!(json(new.admin(0), "GET", "/v1/config/versions", "").1.as_array().unwrap().len(), 1);
    eventually(TIMEOUT, "the site is served", || match get(new.web(0), "/") {
        Ok(response) if response.text() == page => Ok(()),
        other => Err(format!("{:?}", other.map(|response| response.status))),
    });
}

/// Release 0.3.0 wrote the files of versions 1 and 3, and release 0.4.0 the file of version 4.
#[test]
fn the_backups_of_earlier_releases_can_be_restored() {
    let cluster = TestCluster::start(1);
    for name in ["version-1", "version-3", "version-4"] {
        let file = root().join(format!("tests/data/backups/{name}.backup"));
        cli(&cluster, &format!("cluster restore {} --force", path_str(&file)));
        assert!(cluster.instances(0).unwrap().contains(name));
    }
    let file = cluster.dir.path().join("keys");
    fs::write(&file, format!("ann:{}\n", sha256_hex("revoked"))).unwrap();
    cli(&cluster, &format!("consumer import {} --plan free", path_str(&file)));
    let status = |key| call(cluster.web(0), "GET", "/", &[("x-api-key", key)], "").unwrap().status;
    assert_eq!(["valid", "revoked"].map(status), [200, 401]);
    assert!(cli(&cluster, "ban list").0.contains("eve"));
}

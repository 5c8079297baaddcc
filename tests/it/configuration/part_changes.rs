//! Tests patches of a part, the size limit of a part, and the history of each part.

use std::{fs, net::SocketAddr, time::Duration};

use gogate_proto::v1::{self, parts_client::PartsClient};
use serde_json::{Value, json};

use super::named_parts::{
    BASE_DOCUMENT, config_call, put_config, response_body_for_host, team_part_yaml, yaml_to_json,
};
use crate::harness::{Response, TestCluster, call, eventually};

fn route(name: &str, body: &str) -> Value {
    json!({ "name": name, "match": { "host": format!("{name}.test") }, "respond": { "body": body } })
}

fn patch(admin: SocketAddr, part: &str, body: &Value) -> Response {
    config_call(admin, "PATCH", &format!("/parts/{part}"), &[], &body.to_string())
}

fn route_names(admin: SocketAddr, part: &str) -> Vec<String> {
    let part = yaml_to_json(&config_call(admin, "GET", &format!("/parts/{part}"), &[], "").text());
    let routes = part["routes"].as_array().unwrap().iter();
    routes.map(|route| route["name"].as_str().unwrap().to_owned()).collect()
}

fn start_with_two_teams(nodes: usize) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    put_config(cluster.admin(0), "", BASE_DOCUMENT);
    for team in ["shop", "blog"] {
        put_config(cluster.admin(0), &format!("/parts/{team}"), &team_part_yaml(team, 1));
    }
    cluster
}

#[test]
fn a_patch_sets_places_and_removes_entries_on_every_node() {
    let mut cluster = start_with_two_teams(3);
    let routes = [route("cart", "1"), route("shop", "2"), route("pay", "3")];
    let body = json!({ "set": { "routes": routes }, "before": { "pay": "shop" } });
    let response = patch(cluster.admin(1), "shop", &body);
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(route_names(cluster.admin(2), "shop"), ["pay", "shop", "cart"]);
    assert_eq!(patch(cluster.admin(2), "shop", &json!({ "remove": { "routes": ["cart"] } })).status, 200);

    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    for node in 0..3 {
        let get = |host| call(cluster.web(node), "GET", "/", &[("Host", host)], "").unwrap();
        assert_eq!(["shop.test", "pay.test", "blog.test"].map(|host| get(host).text()), ["2", "3", "blog-1"]);
        assert_eq!(get("cart.test").status, 404);
    }
}

#[test]
fn an_invalid_patch_is_refused_with_its_cause() {
    let cluster = start_with_two_teams(1);
    let unknown_policy = json!({ "name": "cart", "respond": {}, "policies": ["absent"] });
    for (body, status, cause) in [
        (json!({ "add": {} }), 400, "`set`, `remove` or `before`"),
        (json!({ "remove": { "rutes": ["shop"] } }), 422, "`rutes` is not one of"),
        (json!({ "set": { "routes": [route("blog", "stolen")] } }), 422, "blog"),
        (json!({ "set": { "routes": [unknown_policy] } }), 422, "absent"),
        (json!({ "set": { "routes": [route("a", "")] }, "before": { "a": "blog" } }), 422, "no route `blog`"),
    ] {
        let response = patch(cluster.admin(0), "shop", &body);
        assert!(response.status == status && response.text().contains(cause), "{body}: {}", response.text());
    }
    // A patch removes only the entries of its own part.
    assert_eq!(patch(cluster.admin(0), "shop", &json!({ "remove": { "routes": ["blog"] } })).status, 200);
    assert_eq!(response_body_for_host(&cluster, "blog.test"), "blog-1");
    assert_eq!(route_names(cluster.admin(0), "shop"), ["shop"]);
}

#[test]
fn a_part_is_patched_with_the_command_line_and_over_grpc() {
    let cluster = start_with_two_teams(1);
    let file = cluster.dir.path().join("patch.yaml");
    fs::write(&file, format!("# One more route\nset:\n  routes:\n  - {}\n", route("cart", "1"))).unwrap();
    let arguments = ["config", "patch", "--part", "shop", file.to_str().unwrap()];
    let run_with = |more: &[&str]| cluster.cli(None, &[&arguments[..], more].concat());
    assert_eq!(run_with(&["--dry-run"]).0, Some(0));
    assert_eq!(run_with(&["--if-version", "1"]).0, Some(1));
    assert_eq!(route_names(cluster.admin(0), "shop"), ["shop"]);
    let (code, _, errors) = run_with(&["--if-version", "2"]);
    assert_eq!(code, Some(0), "{errors}");

    fs::write(&file, "remove:\n  routes: [cart]\n  routes: [shop]\n").unwrap();
    let (code, _, errors) = run_with(&[]);
    assert!(code == Some(1) && errors.contains("`routes` occurs twice"), "{errors}");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(PartsClient::connect(format!("http://{}", cluster.admin(0)))).unwrap();
    eventually(Duration::from_secs(60), "the patch is applied", || {
        let content = json!({ "set": { "routes": [route("pay", "2")] } }).to_string();
        let request = v1::ApplyPartRequest { part: "shop".into(), content, ..Default::default() };
        runtime.block_on(client.clone().patch(request)).map_err(|status| status.to_string())
    });
    assert_eq!(route_names(cluster.admin(0), "shop"), ["shop", "cart", "pay"]);
}

#[test]
fn the_size_limit_applies_to_each_part() {
    let cluster = start_with_two_teams(1);
    let body = "x".repeat(50 << 10);
    let five_mib = |prefix: &str| json!({ "routes": (0..100).map(|number| route(&format!("{prefix}{number}"), &body)).collect::<Vec<_>>() });
    put_config(cluster.admin(0), "/parts/shop", &five_mib("a").to_string());
    put_config(cluster.admin(0), "/parts/blog", &five_mib("b").to_string());
    assert_eq!(response_body_for_host(&cluster, "b99.test"), body);
    let refused = patch(cluster.admin(0), "shop", &json!({ "set": five_mib("c") }));
    assert_eq!(refused.status, 422);
    assert!(refused.text().contains("the part `shop` would have") && refused.text().contains("8 MiB"));
    assert!(config_call(cluster.admin(0), "GET", "", &[], "").text().len() > 8 << 20);
}

#[test]
fn a_quiet_part_can_be_rolled_back_after_many_versions_of_a_busy_part() {
    let cluster = start_with_two_teams(1);
    put_config(cluster.admin(0), "/parts/shop", &team_part_yaml("shop", 2));
    for number in 2..80 {
        put_config(cluster.admin(0), "/parts/blog", &team_part_yaml("blog", number));
    }
    let (code, _, errors) = cluster.cli(None, &["config", "rollback", "--part", "shop", "--previous"]);
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(response_body_for_host(&cluster, "shop.test"), "shop-1");
    assert_eq!(response_body_for_host(&cluster, "blog.test"), "blog-79");
}

//! Tests named parts, which let each team apply its own section of the gateway document.

use std::{fs, net::SocketAddr, time::Duration};

use gogate::config::merge;
use gogate_proto::v1::{self, config_client::ConfigClient};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Response, TestCluster, call, eventually, get, gogate, guarded::new_token, run};

const TIMEOUT: Duration = Duration::from_secs(120);

pub const BASE_DOCUMENT: &str = "\
# the platform's
listeners: { web: { address: '127.0.0.1:0' } }
policies: { login: { jwt: { algorithms: [HS256], secret: platform-hunter2-platform-hunter2 } } }
routes: [{ name: admin, match: { host: admin.test }, respond: {}, policies: [login] }]
";

/// Returns a team's part of the gateway document, with one service and one route that are both tagged with
/// `number`.
pub fn team_part_yaml(name: &str, number: usize) -> String {
    format!(
        "services: {{ {name}-{number}: {{}} }}\n\
         routes: [{{ name: {name}, match: {{ host: {name}.test }}, respond: {{ body: {name}-{number} }} }}]\n"
    )
}

pub fn yaml_to_json(text: &str) -> Value {
    serde_json::from_str(&merge(text, &json!({})).unwrap()).unwrap()
}

/// Calls `/v1/config` with an idempotency key, retrying until the outcome is known.
#[track_caller]
pub fn config_call(
    admin: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response {
    let key = rand::random::<u64>().to_string();
    let own = headers.iter().any(|(name, _)| *name == "idempotency-key");
    let headers: Vec<_> =
        headers.iter().copied().chain((!own).then_some(("idempotency-key", &*key))).collect();
    let path = format!("/v1/config{path}{}timeout=55s", if path.contains('?') { '&' } else { '?' });
    eventually(TIMEOUT, "the outcome is known", || {
        match call(admin, method, &path, &headers, body).unwrap() {
            response if matches!(response.status, 429 | 503 | 504) => Err(response.text()),
            response => Ok(response),
        }
    })
}

/// Applies `text` at `path` and returns the resulting version.
#[track_caller]
pub fn put_config(admin: SocketAddr, path: &str, text: &str) -> u64 {
    let response = config_call(admin, "PUT", path, &[], text);
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["version"].as_u64().unwrap()
}

pub fn response_body_for_host(cluster: &TestCluster, host: &str) -> String {
    call(cluster.web(0), "GET", "/", &[("Host", host)], "").unwrap().text()
}

/// Set `TEAM_ROUNDS=1000` for a longer run.
#[test]
#[expect(clippy::disallowed_methods, reason = "the variable is the test's own, not a node's")]
fn two_teams_apply_their_parts_at_once_and_nothing_is_lost_or_mixed() {
    let rounds = std::env::var("TEAM_ROUNDS").map_or(8, |rounds| rounds.parse().unwrap());
    let cluster = TestCluster::start(3);
    let admins = [0, 1, 2].map(|node| cluster.admin(node));
    let first = put_config(admins[0], "", BASE_DOCUMENT);
    // Returns the round number in a team's part, or 0 if the part does not exist yet.
    let number_of = |document: &Value, name: &str| {
        let routes = document["routes"].as_array().unwrap();
        let route = routes.iter().find(|route| route["name"] == name);
        let body = route.map(|route| route["respond"]["body"].as_str().unwrap());
        let services = document["services"].as_object().into_iter().flatten();
        let own: Vec<&str> =
            services.filter(|(_, service)| service["part"] == name).map(|(name, _)| &**name).collect();
        assert_eq!(own, Vec::from_iter(body), "halves are mixed: {document}");
        body.map_or(0, |body| body[name.len() + 1..].parse::<usize>().unwrap())
    };
    let (mut last, mut numbers) = (first, [0, 0]);
    for round in 1..=rounds {
        let mut versions = std::thread::scope(|scope| {
            // The teams use the same node in some rounds and different nodes in others.
            let teams = [("shop", round % 3), ("blog", round / 3 % 3)];
            let apply = |(name, node): (&'static str, usize)| {
                scope.spawn(move || {
                    put_config(admins[node], &format!("/parts/{name}"), &team_part_yaml(name, round))
                })
            };
            teams.map(apply).map(|team| team.join().unwrap())
        });
        versions.sort_unstable();
        for version in versions {
            let document =
                yaml_to_json(&config_call(admins[0], "GET", &format!("?version={version}"), &[], "").text());
            let now = ["shop", "blog"].map(|name| number_of(&document, name));
            let is_next = [[numbers[0] + 1, numbers[1]], [numbers[0], numbers[1] + 1]].contains(&now);
            assert!(is_next && version > last, "version {version} has {now:?} after {numbers:?}");
            assert_eq!(document["routes"][0]["name"], "admin");
            (last, numbers) = (version, now);
        }
        // Each team's update created one configuration version, and these are the two latest versions.
        let history = config_call(admins[0], "GET", "/versions", &[], "").json();
        assert_eq!(
            [&history[1]["version"], &history[0]["version"]],
            [&json!(versions[0]), &json!(versions[1])]
        );
    }
    assert_eq!(numbers, [rounds, rounds]);
    println!("{rounds} rounds: versions {first} to {last}");
}

#[test]
fn a_part_has_its_own_versions_preconditions_and_rollback() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    put_config(admin, "/parts/default", BASE_DOCUMENT);
    assert!(config_call(admin, "GET", "", &[], "").text().starts_with("# the platform's"));
    let shop_1 = put_config(admin, "/parts/shop", &team_part_yaml("shop", 1));
    let blog_1 = put_config(admin, "/parts/blog", &team_part_yaml("blog", 1));
    assert_eq!(put_config(admin, "/parts/shop", &team_part_yaml("shop", 1)), blog_1, "nothing changed");
    let shop = config_call(admin, "GET", "/parts/shop", &[], "");
    assert_eq!(yaml_to_json(&shop.text()), yaml_to_json(&team_part_yaml("shop", 1)));
    let tag = format!("\"{shop_1}\"");
    assert_eq!(shop.header("etag"), Some(&*tag));

    let keyed = [("if-match", &*tag), ("idempotency-key", "once")];
    let shop_2 =
        config_call(admin, "PUT", "/parts/shop", &keyed, &team_part_yaml("shop", 2)).json()["version"]
            .clone();
    assert_eq!(config_call(admin, "PUT", "/parts/shop", &keyed[..1], &team_part_yaml("shop", 3)).status, 412);
    assert_eq!(
        config_call(admin, "PUT", "/parts/shop", &[("if-match", "\"0\"")], &team_part_yaml("shop", 3)).status,
        412
    );
    let shop_3 = put_config(admin, "/parts/shop", &team_part_yaml("shop", 3));
    assert_eq!(
        config_call(admin, "PUT", "/parts/shop", &keyed, &team_part_yaml("shop", 2)).json()["version"],
        shop_2
    );
    assert_eq!(
        config_call(admin, "PUT", "/parts/shop?dry_run", &[], &team_part_yaml("shop", 4)).json()["changed"],
        true
    );
    assert_eq!(response_body_for_host(&cluster, "shop.test"), "shop-3");

    put_config(admin, "/parts/blog", &team_part_yaml("blog", 2));
    let versions = config_call(admin, "GET", "/versions?part=shop", &[], "").json();
    let versions: Value =
        versions.as_array().unwrap().iter().map(|version| version["version"].clone()).collect();
    assert_eq!(versions, json!([shop_3, shop_2, shop_1]));
    let back = json!({ "version": shop_1, "part": "shop" }).to_string();
    assert_eq!(config_call(admin, "POST", "/rollback", &[], &back).status, 200);
    assert_eq!(
        ["shop.test", "blog.test"].map(|host| response_body_for_host(&cluster, host)),
        ["shop-1", "blog-2"]
    );

    let taken = config_call(admin, "PUT", "/parts/other", &[], &team_part_yaml("shop", 9));
    assert!(taken.status == 422 && taken.text().contains("belongs to the part `shop`"), "{}", taken.text());
    for (method, path, status) in [("PUT", "shop", 422), ("PUT", "a%20b", 400), ("DELETE", "default", 409)] {
        assert_eq!(config_call(admin, method, &format!("/parts/{path}"), &[], "{}").status, status, "{path}");
    }

    // Reapplying the whole document, with secrets redacted and without `part` keys, must leave each entry in
    // its team's part.
    let whole = config_call(admin, "GET", "", &[], "").text();
    let bare: Vec<&str> = whole.lines().filter(|line| !line.contains("part: ")).collect();
    put_config(admin, "", &format!("{}\nforwarded: true\n", bare.join("\n")));
    let names = || -> Value {
        config_call(admin, "GET", "/parts", &[], "")
            .json()
            .as_array()
            .unwrap()
            .iter()
            .map(|part| part["name"].clone())
            .collect()
    };
    assert_eq!(names(), json!(["blog", "default", "shop"]));
    for (key, status) in [("gone", 200), ("gone", 200), ("again", 404)] {
        assert_eq!(
            config_call(admin, "DELETE", "/parts/blog", &[("idempotency-key", key)], "").status,
            status
        );
    }
    assert_eq!(
        (names(), config_call(admin, "GET", "/parts/blog", &[], "").status),
        (json!(["default", "shop"]), 404)
    );
}

#[test]
fn the_command_line_and_the_gateway_file_replace_the_default_part_only() {
    let mut cluster = TestCluster::prepare(1);
    let [base, shop] =
        ["base.yaml", "shop.yaml"].map(|name| cluster.dir.path().join(name).display().to_string());
    let with = |body: &str| {
        BASE_DOCUMENT.replace("respond: {}, policies: [login]", &format!("respond: {{ body: {body} }}"))
    };
    fs::write(&base, with("first")).unwrap();
    fs::write(&shop, team_part_yaml("shop", 1)).unwrap();
    let node_file = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(cluster.file(0), format!("{node_file}gateway: {{ file: \"{base}\", watch: false }}\n"))
        .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let cli = |arguments: &[&str]| {
        eventually(TIMEOUT, "the command is done", || {
            match cluster.cli(None, &[&["config"][..], arguments].concat()) {
                (Some(0), out, _) => Ok(out),
                other => Err(format!("{other:?}")),
            }
        })
    };
    let serves = |expected: [&str; 2]| {
        eventually(TIMEOUT, "both parts are served", || {
            match ["admin.test", "shop.test"].map(|host| response_body_for_host(&cluster, host)) {
                bodies if bodies == expected => Ok(()),
                bodies => Err(format!("{bodies:?}")),
            }
        });
    };
    cli(&["apply", &shop, "--part", "shop"]);
    fs::write(&base, with("second")).unwrap();
    cluster.signal(0, Signal::HUP);
    serves(["second", "shop-1"]);
    fs::write(&base, with("third")).unwrap();
    assert!(!cli(&["apply", &base]).contains("removes"));
    serves(["third", "shop-1"]);
    assert_eq!(cli(&["diff", &base]) + &cli(&["diff", &shop, "--part", "shop"]), "");
    assert!(cli(&["diff", &base, "--part", "shop"]).contains("\n-      body: shop-1"));
    // `config get` prints all parts, so applying its output can change any of them.
    fs::write(&shop, cli(&["get"]).replace("shop-1", "shop-2")).unwrap();
    cli(&["apply", &shop]);
    serves(["third", "shop-2"]);
    assert_eq!(yaml_to_json(&cli(&["get", "--part", "shop"])), yaml_to_json(&team_part_yaml("shop", 2)));
    cli(&["rollback", "2", "--part", "shop"]);
    serves(["third", "shop-1"]);
    assert!(cli(&["parts"]).contains("shop"));
    for (version, part) in [("1", "shop"), ("2", "shpo")] {
        let (code, _, error) = cluster.cli(None, &["config", "rollback", version, "--part", part]);
        assert!(code != Some(0) && error.contains(&format!("has no part `{part}`")), "{error}");
    }
    // A gateway file that mentions one named part does not affect the other named parts.
    let blog = "routes: [{ name: blog, part: blog, match: { host: blog.test }, respond: {} }, ";
    fs::write(&base, with("fourth").replace("routes: [", blog)).unwrap();
    cluster.signal(0, Signal::HUP);
    serves(["fourth", "shop-1"]);
    assert!(cli(&["parts"]).contains("blog"));
    cli(&["remove", "--part", "shop"]);
    assert!(!cli(&["parts"]).contains("shop"));
}

#[test]
fn parts_are_applied_and_read_over_grpc() {
    let cluster = TestCluster::start(1);
    put_config(cluster.admin(0), "", BASE_DOCUMENT);
    put_config(cluster.admin(0), "/parts/blog", &team_part_yaml("blog", 1));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(ConfigClient::connect(format!("http://{}", cluster.admin(0)))).unwrap();
    let part = || "shop".to_owned();
    let version = eventually(TIMEOUT, "it is applied", || {
        let request =
            v1::ApplyPartRequest { part: part(), content: team_part_yaml("shop", 1), ..Default::default() };
        runtime.block_on(client.clone().apply_part(request)).map_err(|status| status.to_string())
    });
    let version = version.into_inner().version;
    let read = eventually(TIMEOUT, "it is read", || {
        let request = v1::GetPartRequest { part: part(), ..Default::default() };
        runtime.block_on(client.clone().get_part(request)).map_err(|status| status.to_string())
    });
    assert_eq!(
        (read.get_ref().version, yaml_to_json(&read.get_ref().content)),
        (version, yaml_to_json(&team_part_yaml("shop", 1)))
    );
    eventually(TIMEOUT, "it is removed", || {
        let _ = runtime.block_on(
            client.clone().remove_part(v1::RemovePartRequest { part: part(), ..Default::default() }),
        );
        let listed = runtime.block_on(client.clone().list_parts(v1::ListPartsRequest::default()));
        let parts = listed.map_err(|status| status.to_string())?.into_inner().parts;
        let names: Vec<_> = parts.iter().map(|part| (&*part.name, part.entries)).collect();
        if names == [("blog", 2), ("default", 3)] { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

#[test]
fn part_scoped_token_can_change_only_its_part() {
    let mut cluster = TestCluster::prepare(1);
    let [file, secret] =
        ["tokens.yaml", "secret"].map(|name| cluster.dir.path().join(name).display().to_string());
    let [root, shop] = [
        &["--name", "root", "--role", "admin"][..],
        &["--name", "ci", "--role", "write", "--part", "shop", "--service", "shop-*"],
    ]
    .map(|arguments| format!("Bearer {}", new_token(&file, arguments)));
    assert_eq!(
        run(gogate().args(["token", "new", "--name", "a", "--role", "admin", "--part", "shop"])).0,
        Some(2)
    );
    fs::write(&secret, "peer-hunter2\n").unwrap();
    let listen = format!("listen: \"{}\"", cluster.admin(0));
    let node_file = fs::read_to_string(cluster.file(0)).unwrap();
    let node_file = node_file.replace(&listen, &format!("{listen}, tokens_file: \"{file}\""));
    fs::write(
        cluster.file(0),
        node_file.replace("peer:    {", &format!("peer:    {{ secret_file: \"{secret}\",")),
    )
    .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let admin = cluster.admin(0);
    let [root, shop] = [&root, &shop].map(|token| [("authorization", token.as_str())]);
    let base = format!("{BASE_DOCUMENT}services: {{ search: {{ shared: true }}, ledger: {{}} }}\n");
    assert_eq!(config_call(admin, "PUT", "", &root, &base).status, 200);
    for (service, status) in [("search", 200), ("ledger", 422), ("undeclared", 422)] {
        let text = format!("routes: [{{ name: s, match: {{ host: shop.test }}, service: {service} }}]");
        assert_eq!(config_call(admin, "PUT", "/parts/shop", &shop, &text).status, status, "{service}");
    }
    assert_eq!(config_call(admin, "PUT", "/parts/shop", &shop, &team_part_yaml("shop", 1)).status, 200);
    assert_eq!(call(admin, "GET", "/v1/caller", &shop, "").unwrap().json()["part"], "shop");

    for (method, path, body) in [
        ("PUT", "/v1/config", BASE_DOCUMENT),
        ("PATCH", "/v1/config", "{}"),
        ("PUT", "/v1/config/parts/default", BASE_DOCUMENT),
        ("PUT", "/v1/config/parts/blog?dry_run", "services: { a: {} }"),
        ("DELETE", "/v1/config/parts/blog", ""),
        ("POST", "/v1/config/rollback", r#"{"version":1}"#),
        ("POST", "/v1/config/rollback", r#"{"version":1,"part":"default"}"#),
        ("GET", "/v1/config?secrets", ""),
        ("GET", "/v1/config/parts/default?secrets", ""),
        ("POST", "/v1/services", r#"{"name":"shop-1","address":"127.0.0.1:1"}"#),
        ("DELETE", "/v1/services/a", ""),
        ("POST", "/v1/certificates", "{}"),
        ("POST", "/v1/certificates/a/renew", ""),
    ] {
        let response = call(admin, method, path, &shop, body).unwrap();
        assert_eq!(response.status, 403, "{method} {path}: {}", response.text());
    }
    assert!(!config_call(admin, "GET", "/parts/default", &shop, "").text().contains("hunter2"));
    let below = "routes: [{ name: s, match: { host: admin.test, path: /open }, respond: {} }]".to_owned();
    for (text, expected) in [
        (below.clone(), "a host of the part `default`"),
        (format!("services: {{ shop-a: {{ endpoints: ['{admin}'] }} }}"), "an address of a gateway node"),
        ("policies: { p: { jwt: { algorithms: [HS256], secret: '***' } } }".to_owned(), "is no secret"),
        (
            "policies: { login: { jwt: { algorithms: [HS256], secret: '***' } } }".to_owned(),
            "belongs to the part",
        ),
    ] {
        let response = config_call(admin, "PUT", "/parts/shop", &shop, &text);
        assert!(response.status == 422 && response.text().contains(expected), "{}", response.text());
    }
    // A token limited to one part of the document cannot bypass its restrictions by rolling back to a version
    // that an admin wrote.
    let old = config_call(admin, "PUT", "/parts/shop", &root, &below).json()["version"].clone();
    assert_eq!(config_call(admin, "PUT", "/parts/shop", &shop, &team_part_yaml("shop", 2)).status, 200);
    let back = json!({ "version": old, "part": "shop" }).to_string();
    assert_eq!(config_call(admin, "POST", "/rollback", &shop, &back).status, 422);
    assert_eq!(get(cluster.web(0), "/").unwrap().status, 404);
    assert_eq!(config_call(admin, "DELETE", "/parts/shop", &shop, "").status, 200);
}

#[test]
fn changes_to_a_large_json_part_reach_every_node_and_survive_a_restart() {
    let mut cluster = TestCluster::start(2);
    put_config(cluster.admin(0), "", BASE_DOCUMENT);
    let part = |numbers: std::ops::Range<usize>| {
        let route = |n| json!({ "name": format!("r{n}"), "match": { "host": format!("h{n}.test") }, "respond": { "body": format!("é {n}") } });
        json!({ "routes": numbers.map(route).collect::<Vec<_>>() })
    };
    let put = |node, numbers| put_config(cluster.admin(node), "/parts/generated", &part(numbers).to_string());
    put(0, 0..500);
    put(0, 0..501);
    assert_eq!(put(1, 1..502), put(0, 1..502), "an unchanged part creates no version");
    let read = |path| config_call(cluster.admin(0), "GET", path, &[], "").text();
    assert_eq!(yaml_to_json(&read("/parts/generated")), part(1..502));
    let whole = read("");
    assert!(whole.starts_with("# the platform's\n") && whole.lines().count() < 520, "{whole}");
    assert_eq!(response_body_for_host(&cluster, "h501.test"), "é 501");
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(response_body_for_host(&cluster, "h501.test"), "é 501");
    assert_ne!(response_body_for_host(&cluster, "h0.test"), "é 0");
}

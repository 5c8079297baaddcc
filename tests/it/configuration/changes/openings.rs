//! Tests which changes count as opening access, and where that is shown.

use gogate_config::{
    access::{find_openings, overwritten_restrictions, summarize},
    check,
};
use serde_json::json;

use super::{document, run, save, status};
use crate::{
    authentication::{jwt::SECRET, keys_and_passwords::sha256},
    configuration::rollouts::{LISTENERS, put, read},
    harness::TestCluster,
};

fn describe(before: &str, after: &str) -> String {
    summarize(&find_openings(&check::document(before).unwrap(), &check::document(after).unwrap()))
}

#[test]
fn each_way_of_losing_a_protection_is_described() {
    let before = format!(
        "listeners:
  web: {{ address: '127.0.0.1:80', policies: [office] }}
services: {{ auth: {{}} }}
trusted_proxies: [10.9.9.9]
policies:
  office: {{ ip_allow: [10.0.0.0/24, '::/0'] }}
  staff: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}', require: {{ role: staff }} }} }}
  users: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}' }} }}
  approval: {{ forward_auth: {{ service: auth }} }}
routes:
  - {{ name: admin, match: {{ path_prefix: /admin }}, respond: {{}}, policies: [staff, approval] }}
"
    );
    for (old, new, expected) in [
        ("staff, approval", "staff", "route `admin` no longer requires `approval`"),
        ("staff, approval", "users, approval", "route `admin` requires `users` instead of `staff`"),
        (
            "role: staff",
            "role: [staff, guest]",
            "route `admin` accepts more clients than `staff` did, because of `require`",
        ),
        (
            "require:",
            "skip_paths: [/admin/x], require:",
            "route `admin` no longer requires `staff` for /admin/x",
        ),
        (
            "service: auth",
            "service: auth, path: /all",
            "route `admin` accepts more clients than `approval` did, because of `path`; route `admin` accepts the logins in the policy `approval` again",
        ),
        ("/24", "/23", "route `admin` accepts addresses that `office` did not, such as 10.0.1.0"),
        ("respond:", "without: [office], respond:", "route `admin` no longer requires `office`"),
        (
            "listeners:",
            "listeners:\n  other: { address: '127.0.0.1:81' }",
            "route `admin` no longer requires `office`",
        ),
        (
            "10.9.9.9",
            "10.9.9.8/31",
            "the gateway accepts addresses that `trusted_proxies` did not, such as 10.9.9.8",
        ),
        (
            "routes:",
            "routes:\n  - { name: shop, match: { host: shop.test }, respond: {}, policies: [staff] }",
            "route `shop` takes requests from route `admin`, and no longer requires `approval`",
        ),
        ("routes:", "routes:\n  - { name: rest, respond: {} }", ""),
        ("10.0.0.0/24", "10.0.0.0/25, 10.0.0.128/25", ""),
        ("approval", "renamed", ""),
        ("name: admin", "name: renamed", ""),
        ("web:", "renamed:", ""),
    ] {
        assert_eq!(describe(&before, &before.replace(old, new)), expected, "{new}");
    }
}

#[test]
fn an_internal_route_that_becomes_reachable_elsewhere_is_an_opening() {
    let cluster = TestCluster::start(1);
    let listeners = "listeners: { web: { address: '127.0.0.1:0' }, internal: { address: '127.0.0.2:0' } }\n";
    let route = "routes:\n  - { name: debug, listeners: [internal], match: { path: /debug }, respond: {} }\n";
    let apply = |code, text: &str, flags: &[&str]| {
        run(
            &cluster,
            code,
            &[&["config", "apply", "--deny-opening", &save(&cluster, "new.yaml", text)], flags].concat(),
        )
    };
    apply(0, listeners, &[]);
    let output = apply(1, &listeners.replace("127.0.0.2", "0.0.0.0"), &[]);
    assert!(output.contains("listener `internal` is no longer restricted by its `address`"), "{output}");
    for (start, flags) in [(listeners, &[][..]), ("", &["--part", "team"])] {
        apply(0, &format!("{start}{route}"), flags);
        for (old, new) in [("[internal]", "[internal, web]"), ("debug, listeners: [internal]", "renamed")] {
            let output = apply(1, &format!("{start}{}", route.replace(old, new)), flags);
            assert!(output.contains("route `debug` is no longer restricted by its `listeners`"), "{output}");
        }
        apply(0, listeners, &[]);
    }
}

#[test]
fn a_listing_and_a_wider_root_are_openings() {
    let cluster = TestCluster::start(1);
    for (start, flags) in [(LISTENERS, &[][..]), ("", &["--part", "team"])] {
        let apply = |code, files: &str| {
            let name = flags.last().unwrap_or(&"site");
            let route = format!("{{ name: {name}, match: {{ host: {name}.test }}, files: {{ {files} }} }}");
            let file = save(&cluster, "new.yaml", &format!("{start}\nroutes:\n  - {route}\n"));
            run(&cluster, code, &[&["config", "apply", "--deny-opening", &file], flags].concat())
        };
        apply(0, "root: /srv/app/public");
        for (files, key) in [
            ("root: /srv/app", "root"),
            ("root: /srv/app/public, browse: true", "browse"),
            ("root: /srv/app/public, link_targets: [/srv]", "link_targets"),
        ] {
            let output = apply(1, files);
            assert!(
                output.contains(&format!("publishes more files, because `{key}` has changed")),
                "{output}"
            );
        }
        apply(0, "root: /srv/app/public/v2");
    }
}

#[test]
fn a_first_public_listener_and_the_end_of_a_block_are_openings() {
    let before = "listeners:
  local: { address: '127.0.0.1:80' }
routes:
  - { name: app, respond: {} }
  - { name: vault, match: { path_prefix: /vault }, internal: true, respond: {} }
  - { name: block, match: { host: old.test }, respond: { status: 404 } }
";
    let describe = |old, new| describe(before, &before.replace(old, new));
    for (old, new, expected) in [
        (
            "routes:",
            "  web: { address: '0.0.0.0:81' }\nroutes:",
            "route `app` is no longer restricted by its `listeners`",
        ),
        (
            "- { name: block",
            "#",
            "route `app` takes requests from route `block`, and no longer responds with 404",
        ),
        ("internal: true,", "", "route `vault` no longer responds with 404"),
    ] {
        assert!(describe(old, new).contains(expected), "{}", describe(old, new));
    }
    assert_eq!(
        describe("routes:", "routes:\n  - { name: new, match: { host: old.test, path: /new }, respond: {} }"),
        ""
    );
}

#[test]
fn another_interface_and_another_view_of_the_client_address_are_openings() {
    let before = "listeners:
  web: { address: '192.168.5.1:80', policies: [office] }
routes: [{ name: admin, respond: {} }]
trusted_proxies: [{ address: 10.0.0.1, sets: [Forwarded] }, 10.0.0.2, 172.16.0.1]
policies: { office: { ip_allow: [10.0.0.0/8] } }
";
    let moved = "listener `web` is no longer restricted by its `address`";
    for (old, new, expected) in [
        ("192.168.5.1", "203.0.113.1", moved),
        ("192.168.5.1", "192.168.6.1", moved),
        ("192.168.5.1", "127.0.0.1", ""),
        (", 10.0.0.2", "", "the gateway is no longer restricted by its `trusted_proxies`"),
        (", 172.16.0.1", "", ""),
        (
            ", sets: [Forwarded]",
            "",
            "the gateway accepts more clients than `trusted_proxies` did, because of `sets`",
        ),
        (
            "routes: [{ name: admin",
            "  other: { address: '192.168.5.1:81' }\nroutes: [{ name: renamed",
            "route `admin` is public, without `office`",
        ),
    ] {
        assert_eq!(describe(before, &before.replace(old, new)), expected, "{new}");
    }
}

#[test]
fn restrictions_that_another_source_has_applied_are_found_before_they_are_overwritten() {
    let file = "listeners:
  web: { address: '127.0.0.1:80' }
  db: { address: '0.0.0.0:5432', protocol: tcp, service: db }
services: { db: {}, fpm: { protocol: fastcgi } }
policies: { office: { ip_allow: [10.0.0.0/8] }, secure: { https_only: true } }
routes:
  - { name: admin, match: { path: /admin }, respond: { status: 403 } }
  - { name: site, files: { root: /srv, browse: true } }
";
    for (old, new, expected) in [
        ("  db: { address", "#", "listener `db` opens a port again that was closed"),
        (
            "{ status: 403 }",
            "{}, policies: [office]",
            "route `admin` is no longer restricted by its `office`",
        ),
        ("browse: true", "browse: false", "route `site` is no longer restricted by its `browse`"),
        ("files:", "policies: [secure], files:", "route `site` is no longer restricted by its `https_only`"),
        ("/srv", "/srv/public", "route `site` is no longer restricted by its `root`"),
        (
            "routes:",
            "routes:\n  - { name: new, match: { path: /new }, files: { root: /srv } }",
            "route `new` is deleted, although it is protected by `browse`",
        ),
        (
            "routes:",
            "routes:\n  - { name: new, match: { path: /new }, respond: {}, policies: [secure] }",
            "route `new` is deleted, although it is protected by `https_only`",
        ),
        (":80'", ":80', policies: [office]", "listener `web` no longer requires `office`"),
        (
            "routes:",
            "routes:\n  - { name: new, match: { path: /new, headers: { x-origin: a } }, respond: {} }",
            "route `new` is deleted, although it is protected by `match`",
        ),
        ("/srv", "/srv, php: fpm", "route `site` is no longer restricted by its `php`"),
        ("/srv", "/var/www", ""),
    ] {
        let [base, active] = [file, &file.replace(old, new)].map(|text| check::document(text).unwrap());
        assert_eq!(summarize(&overwritten_restrictions(&base, &active, &base)), expected);
        assert_eq!(overwritten_restrictions(&base, &active, &active), []);
    }
}

#[test]
fn a_listener_that_verifies_fewer_clients_is_described() {
    let before = "certificates: { own: { cert_file: /cert.pem, key_file: /key.pem } }
listeners: { web: { address: '127.0.0.1:443', tls: { certificates: [own], client_auth: required, client_ca_file: /new.pem } } }";
    for (old, new, expected) in [
        ("required", "optional", "listener `web` no longer requires `client_auth`"),
        ("new.pem", "old.pem", "listener `web` accepts the certificates of a `client_ca_file` again"),
    ] {
        assert_eq!(describe(before, &before.replace(old, new)), expected);
    }
}

#[test]
fn commands_show_an_opening_first_and_refuse_it_on_request() {
    const OPENING: &str = "route `admin` is public, without `office`";
    let cluster = TestCluster::start(1);
    let open = save(&cluster, "open.yaml", &document("", &["ada"]));
    run(&cluster, 0, &["config", "apply", &open, "--deny-opening"]);
    assert_eq!(cluster.apply(0, &document("office", &["ada"]))["opens"], json!([]));
    for command in [["config", "apply", &open], ["config", "rollback", "--previous"]] {
        for flags in [&["--deny-opening"][..], &["--deny-opening", "--dry-run"]] {
            assert!(run(&cluster, 1, &[&command, flags].concat()).contains(OPENING));
        }
    }
    for command in [
        &["diff", &open][..],
        &["diff", "2", "1"],
        &["apply", &open, "--dry-run"],
        &["rollback", "1", "--dry-run"],
        &["rollback", "1"],
    ] {
        assert_eq!(status(&cluster, "/admin", ""), 403);
        let output = run(&cluster, 0, &[&["config"], command].concat());
        assert!(output.starts_with(&format!("opens: {OPENING}\n")), "{command:?}: {output}");
    }
    assert_eq!(status(&cluster, "/admin", ""), 200);
    cluster.await_log(0, &["audit: a change opens access", OPENING], 1);
    let versions = read(&cluster, "/v1/config/versions");
    assert_eq!([&versions[0]["source"], &versions[1]["source"]], ["rollback", "api"]);
}

#[test]
fn a_withdrawn_key_that_returns_is_an_opening_but_a_new_key_is_not() {
    let mut cluster = TestCluster::start(1);
    for holders in [&["ada"][..], &["ada", "eve"], &["ada"], &["ada", "bob"]] {
        assert_eq!(cluster.apply(0, &document("keys", holders))["opens"], json!([]));
    }
    run(&cluster, 0, &["cluster", "snapshot"]);
    crate::configuration::rollouts::restart(&mut cluster);
    let summary = "route `admin` accepts the key `eve` in the policy `keys` again";
    assert_eq!(
        cluster.apply(0, &document("keys", &["ada", "bob", "eve"]))["opens"],
        json!([{ "route": "admin", "protection": "keys", "summary": summary }])
    );
}

#[test]
fn a_withdrawn_key_is_reported_when_it_returns_to_a_policy_that_no_route_uses() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document("", &["ada", "eve"]));
    cluster.apply(0, &document("", &["ada"]));
    let applied = cluster.apply(0, &document("", &["ada", "eve"]));
    assert_eq!(applied["opens"][0]["summary"], "policy `keys` accepts the key `eve` again");
}

#[test]
fn a_maintenance_page_opens_access_only_if_it_replaces_the_protected_route() {
    let page = "  - { name: closed, match: { priority: 1 }, respond: { status: 503 } }\n";
    let before = document("office", &["ada"]);
    assert_eq!(describe(&before, &(before.clone() + page)), "");
    let replaced = before.replace("  - { name: admin", "#") + page;
    assert!(describe(&before, &replaced).starts_with("route `closed` takes requests from route `admin`"));
}

#[test]
fn a_maintenance_page_does_not_hide_an_opening_behind_it() {
    let before = document("office", &["ada"])
        + "  - { name: closed, match: { priority: 1 }, respond: { status: 503 } }\n";
    let after = before.clone() + "  - { name: export, match: { path: /admin/export }, respond: {} }\n";
    assert!(describe(&before, &after).starts_with("route `export` takes requests from route `admin`"));
}

#[test]
fn a_tcp_listener_in_place_of_protected_routes_is_an_opening() {
    let after = "listeners: { web: { address: '127.0.0.1:0', protocol: tcp, service: app } }\nservices: { app: {} }\n";
    assert_eq!(describe(&document("office", &["ada"]), after), "route `admin` is public, without `office`");
}

#[test]
fn a_restore_that_opens_access_is_audited() {
    let cluster = TestCluster::start(1);
    let backup = cluster.dir.path().join("backup").display().to_string();
    cluster.apply(0, &document("", &["ada"]));
    run(&cluster, 0, &["cluster", "backup", &backup]);
    cluster.apply(0, &document("office", &["ada"]));
    run(&cluster, 0, &["cluster", "restore", &backup, "--force"]);
    cluster.await_log(0, &["audit: a change opens access", "route `admin` is public", "restore"], 1);
}

#[test]
fn a_withdrawn_key_is_reported_when_it_moves_between_the_document_and_a_consumer() {
    let cluster = TestCluster::start(1);
    let apply = |holders| cluster.apply(0, &(document("keys", holders) + "plans: { free: {} }\n"));
    let import = |name| {
        run(
            &cluster,
            0,
            &[
                "consumer",
                "import",
                &save(&cluster, "keys", &format!("{name}:{}\n", sha256(name))),
                "--plan",
                "free",
            ],
        )
    };
    apply(&["ada", "eve"]);
    apply(&["ada"]);
    assert!(import("eve").contains("removed from the gateway document, for: eve"));
    assert!(!import("bob").contains("removed from"));
    run(&cluster, 0, &["consumer", "key", "revoke", "bob", "--sha256", &sha256("bob")]);
    assert_eq!(apply(&["ada", "bob"])["opens"][0]["protection"], "keys");
}

#[test]
fn a_lifted_exclusion_is_an_opening_unless_another_route_has_served_those_requests() {
    const REPORT: &str = "route `app` is no longer restricted by its `match`";
    let routes = |conditions: &str| {
        format!("routes:\n  - {{ name: app, match: {{ path_prefix: /app, {conditions} }}, respond: {{}} }}\n")
    };
    let whole = |conditions: &str| format!("{LISTENERS}{}", routes(conditions));
    let cluster = TestCluster::start(1);
    cluster.apply(0, LISTENERS);
    for exclusion in ["not: [{ path: /app/debug }]", "headers: { x-origin: secret }"] {
        let below = "  - { name: debug, match: { path: /app/debug }, respond: {} }\n";
        assert!(
            describe(&whole(exclusion), &(whole(exclusion) + below))
                .starts_with("route `debug` takes requests from route `app`")
        );
        let other = "  - { name: other, respond: { status: 404 } }\n";
        assert_eq!(describe(&(whole(exclusion) + other), &(whole("") + other)), REPORT);
        let protected = whole("").replace("respond", "policies: [office], respond")
            + "policies: { office: { ip_allow: [192.0.2.1] } }";
        assert_eq!(describe(&whole(exclusion), &protected), "");
        assert_eq!(describe(&whole(exclusion), &whole(exclusion).replace("secret", "rotated")), "");
        let rest = "  - { name: rest, respond: {} }\n";
        assert_eq!(describe(&(whole(exclusion) + rest), &(whole("") + rest)), "");
        put(&cluster, "/parts/team", &routes(exclusion));
        let file = save(&cluster, "new.yaml", &routes(""));
        assert!(
            run(&cluster, 1, &["config", "apply", "--deny-opening", "--part", "team", &file])
                .contains(REPORT)
        );
    }
}

#[test]
fn a_blocked_route_is_compared_by_the_clients_that_its_policies_accept() {
    let version = |keys: &str| {
        check::document(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:80', policies: [company] }} }}
policies: {{ company: {{ ip_allow: [10.0.0.0/8] }}, office: {{ ip_allow: [10.0.0.0/16] }}, floor: {{ ip_allow: [10.0.0.0/24] }} }}
routes: [{{ name: admin, respond: {{ status: 403 }}, {keys} }}]"
        ))
        .unwrap()
    };
    for (file, applied, count) in [
        ("without: [company]", "", 1),
        ("policies: [office]", "policies: [floor]", 1),
        ("policies: [floor]", "policies: [office]", 0),
    ] {
        assert_eq!(
            overwritten_restrictions(&version(file), &version(applied), &version(file)).len(),
            count,
            "{file}"
        );
    }
}

#[test]
fn server_names_can_take_the_protection_from_a_route() {
    let before = "certificates: { own: { cert_file: /cert.pem, key_file: /key.pem } }
listeners:
  web:
    address: '127.0.0.1:443'
    tls: { certificates: [own] }
    server_names: { admin.test: { client_auth: required, client_ca_file: /ca.pem },
      api.test: { client_auth: required, client_ca_file: /all.pem } }
services: { app: {} }
policies: { office: { ip_allow: [10.0.0.0/8] } }
routes:
  - { name: admin, match: { host: admin.test }, service: app }
  - { name: vault, match: { host: vault.test }, service: app, policies: [office] }
";
    for (old, new, expected) in [
        (
            "/ca.pem",
            "/all.pem",
            "listener `web` accepts more clients than `client_auth` did, because of `client_ca_file`",
        ),
        (
            "host: admin.test",
            "host: api.test",
            "route `admin` accepts more clients than `client_auth` did, because of `client_ca_file`",
        ),
        (
            "names: {",
            "names: { '*.test': { passthrough: true, service: app }, vault.test: { certificates: [own] },",
            "",
        ),
        ("host: admin.test", "host: staff.test", "route `admin` no longer requires `client_auth`"),
        (
            "names: {",
            "names: { vault.test: { passthrough: true, service: app },",
            "route `vault` is public, without `office`",
        ),
        ("names: {", "names: { other.test: { passthrough: true, service: app },", ""),
    ] {
        assert_eq!(describe(before, &before.replace(old, new)), expected);
    }
}

#[test]
fn a_route_that_moves_to_another_host_must_keep_an_applied_restriction() {
    let with = |conditions: &str| {
        check::document(&format!(
            "{LISTENERS}routes: [{{ name: app, match: {{ {conditions} }}, respond: {{}} }}]"
        ))
        .unwrap()
    };
    for restriction in ["not: [{ path_prefix: /admin }]", "path_prefix: /public", "methods: [GET]"] {
        let (base, active) = (with("host: old.test"), with(&format!("host: old.test, {restriction}")));
        let overwritten = |next: &str| summarize(&overwritten_restrictions(&base, &active, &with(next)));
        assert_eq!(overwritten("host: new.test"), "route `app` is no longer restricted by its `match`");
        assert_eq!(overwritten(&format!("host: new.test, {restriction}")), "");
    }
    let openings = find_openings(&with("host: old.test, not: [{ path: /admin }]"), &with("host: new.test"));
    assert_eq!(summarize(&openings), "route `app` is no longer restricted by its `match`");
}

#[test]
fn a_patch_that_catches_the_excluded_requests_of_a_more_specific_route_is_an_opening() {
    let cluster = TestCluster::start(1);
    let route = "{ name: app, match: { host: a.test, path_prefix: /app, not: [{ path: /app/admin }] }, split: [{ service: app, weight: 1 }, { service: next, weight: 1 }] }";
    cluster.apply(0, &format!("{LISTENERS}services:\n  app: {{}}\n  next: {{}}\nroutes:\n  - {route}\n"));
    for (conditions, exit_code) in [("path_prefix: /", 1), ("host: a.test", 1), ("host: b.test", 0)] {
        let patch =
            format!("set:\n  routes:\n  - {{ name: rest, match: {{ {conditions} }}, service: app }}\n");
        let output = run(
            &cluster,
            exit_code,
            &["config", "patch", "--deny-opening", &save(&cluster, "patch.yaml", &patch)],
        );
        assert_eq!(output.contains("takes requests from route `app`"), exit_code == 1, "{output}");
    }
}

#[test]
fn a_blocked_route_cannot_drop_a_policy_that_another_source_has_narrowed() {
    let file = document("office", &["ada"]).replace("respond: {}", "respond: { status: 403 }");
    let [base, active, next] = [&file, &file.replace("/24", "/25"), &file.replace("office", "renamed")]
        .map(|text| check::document(text).unwrap());
    assert_eq!(
        summarize(&overwritten_restrictions(&base, &active, &next)),
        "route `admin` is no longer restricted by its `office`"
    );
}

#[test]
fn narrowed_files_survive_a_release_a_maintenance_page_and_other_routes() {
    let text = |keys: &str| {
        format!(
            "{LISTENERS}policies: {{ public: {{ add_prefix: /public }} }}\nroutes:\n  - {{ name: site, {keys} }}\n"
        )
    };
    let (wide, narrow) = ("files: { root: /srv/v1 }", "files: { root: /srv/v1/public }");
    for (applied, next, count) in [
        (narrow, "files: { root: /srv/v2 }", 1),
        (narrow, "files: { root: /srv/v2/public }", 0),
        (narrow, "respond: { status: 503 }", 1),
        (&format!("{wide}, policies: [public]"), wide, 1),
        (&format!("{wide}, policies: [public]"), narrow, 0),
        (narrow, &format!("{wide}, policies: [public]"), 0),
        ("files: { root: /srv/v2 }", wide, 0),
    ] {
        let [base, active, next] = [wide, applied, next].map(|keys| check::document(&text(keys)).unwrap());
        assert_eq!(overwritten_restrictions(&base, &active, &next).len(), count, "{applied}");
    }
    let with_shop = text(wide) + &format!("  - {{ name: shop, match: {{ host: shop.test }}, {narrow} }}\n");
    assert!(
        describe(&with_shop, &text(wide))
            .contains("takes requests from route `shop`, and publishes more files")
    );
    assert_eq!(describe(&text(wide), &with_shop), "");
    let confined = text(&format!("{wide}, policies: [public]"));
    assert!(
        describe(&confined.replace("/public", "/public/dist"), &confined).contains("publishes more files")
    );
}

#[test]
fn a_rewrite_that_reaches_a_protected_path_is_an_opening() {
    let base = format!(
        "{LISTENERS}services: {{ app: {{}}, other: {{}} }}
policies:
  office: {{ ip_allow: [192.0.2.0/24] }}
  strip: {{ strip_prefix: /api }}
  add: {{ add_prefix: /public }}
  replace: {{ replace_path: {{ regex: '^/api(/.*)', with: '$1' }} }}
routes:
  - {{ name: rest, service: app }}
  - {{ name: admin, match: {{ path_prefix: /admin }}, service: app, policies: [office] }}
"
    );
    let block = "  - { name: block, match: { path_prefix: /api/admin }, respond: { status: 403 } }\n";
    let cluster = TestCluster::start(1);
    for base in [base.replace("service: app, policies: [office]", "respond: { status: 403 }"), base] {
        cluster.apply(0, &base);
        for (keys, more, opens) in [
            ("service: app, policies: [strip]", "", true),
            ("service: app, policies: [replace]", "", true),
            ("service: app, policies: [strip]", block, false),
            ("service: app, policies: [strip, add]", "", false),
            ("service: other, policies: [strip]", "", false),
        ] {
            let routes = format!("  - {{ name: api, match: {{ path_prefix: /api }}, {keys} }}\n{more}");
            let after = base.clone() + &routes;
            assert_eq!(
                describe(&base, &after).contains("route `api` takes requests from route `admin`"),
                opens,
                "{after}"
            );
            assert_eq!(describe(&after, &after.replace("name: api,", "name: api, timeout: 5s,")), "");
            let path = "/v1/config/parts/team?dry_run&deny_opening";
            let response = crate::harness::call(
                cluster.admin(0),
                "PUT",
                path,
                &[("content-type", "application/yaml")],
                &format!("routes:\n{routes}"),
            )
            .unwrap();
            assert_eq!(
                response.text().contains("problem:opens-access"),
                opens,
                "{after}: {}",
                response.text()
            );
        }
    }
}

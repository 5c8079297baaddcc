//! Tests that a watched file and a revert never undo a protection from another source.

use std::{fs, time::Duration};

use gogate_cluster::state::FORMAT;
use gogate_control::sources::file::disown_manual_edits;

use super::{document, run, save, status};
use crate::{
    authentication::{jwt::SECRET, keys_and_passwords::sha256},
    configuration::rollouts::{LISTENERS, await_verdict, page, put, restart},
    harness::{TestCluster, eventually, get, has_metric},
};

const WAITS: &str = "waits, because it would undo a protection";

fn start_with_file(text: &str) -> (TestCluster, String) {
    let mut cluster = TestCluster::prepare(1);
    let (file, settings) =
        (save(&cluster, "watched.yaml", text), fs::read_to_string(cluster.file(0)).unwrap());
    fs::write(cluster.file(0), format!("{settings}gateway: {{ file: '{file}' }}\n")).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    cluster.await_log(0, &["gateway file activated"], 1);
    (cluster, file)
}

#[test]
fn a_file_waits_until_it_has_the_applied_protection_and_may_then_remove_it() {
    let (mut cluster, file) = start_with_file(&document("", &["ada"]));
    let output =
        run(&cluster, 0, &["config", "apply", &save(&cluster, "other.yaml", &document("office", &["ada"]))]);
    // The warning names the file only if its version has a source, which it lacks if it precedes the switch to the newest format.
    assert!(output.contains(" n1 will overwrite this change"), "{output}");
    fs::write(&file, document("", &["ada"]) + "forwarded: true\n").unwrap();
    cluster.await_log(0, &[WAITS], 1);
    put(&cluster, "/parts/blog", &page("blog", 200));
    restart(&mut cluster);
    cluster.await_log(0, &[WAITS], 2);
    assert!(run(&cluster, 0, &["config", "status"]).contains("route `admin` is public, without `office`"));
    assert!(has_metric(&get(cluster.admin(0), "/metrics").unwrap().text(), "gogate_gateway_file_refused 1"));
    assert_eq!(status(&cluster, "/admin", ""), 403);

    for (policies, activations) in [("office", 2), ("", 3)] {
        fs::write(&file, document(policies, &["ada", "bob"])).unwrap();
        cluster.await_log(0, &["gateway file activated"], activations);
    }
    assert!(!run(&cluster, 0, &["config", "status"]).contains(WAITS));
}

#[test]
fn a_file_may_add_a_key_but_not_bring_back_one_that_was_withdrawn_elsewhere() {
    let (cluster, file) = start_with_file(&document("keys", &["ada", "eve"]));
    cluster.apply(0, &document("keys", &["ada"]));
    fs::write(&file, document("keys", &["ada", "eve", "bob"])).unwrap();
    cluster.await_log(0, &[WAITS, "the key `eve`"], 1);
    assert_eq!(status(&cluster, "/admin", "eve"), 401);
    fs::write(&file, document("keys", &["ada", "bob"])).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
}

#[test]
fn a_file_may_bring_back_only_the_keys_that_a_file_has_withdrawn() {
    let (cluster, file) = start_with_file(&document("keys", &["ada", "bob"]));
    for (holders, activations) in [(&["ada"][..], 2), (&["bob", "ada"], 3)] {
        fs::write(&file, document("keys", holders)).unwrap();
        cluster.await_log(0, &["gateway file activated"], activations);
    }
    cluster.apply(0, &document("keys", &["bob", "ada", "eve"]));
    cluster.apply(0, &document("keys", &["bob", "ada"]));
    fs::write(&file, document("keys", &["eve", "bob", "ada"])).unwrap();
    cluster.await_log(0, &[WAITS, "the key `eve`"], 1);
}

#[test]
fn a_waiting_file_does_not_overwrite_a_newer_change() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    cluster.apply(0, &document("office", &["ada"]));
    fs::write(&file, document("", &["ada"]) + "# a comment\n").unwrap();
    cluster.await_log(0, &[WAITS], 1);
    cluster.apply(0, &document("", &["ada"]).replace("/admin", "/newer"));
    cluster.await_log(0, &["would overwrite newer changes"], 1);
    assert_eq!(status(&cluster, "/newer", ""), 200);
}

#[test]
fn a_route_that_only_inherits_a_lockout_does_not_prevent_its_revert() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document("", &["ada"]));
    let locked = put(
        &cluster,
        "?confirm_within=3s",
        &document("", &["ada"]).replace("address:", "policies: [office], address:"),
    );
    put(&cluster, "/parts/blog", &page("blog", 200));
    assert_eq!(await_verdict(&cluster, locked), "reverted");
}

/// Has a route `admin` with a token, a public route below it, and a UDP listener.
fn varied_document() -> String {
    format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  internal: {{ address: '127.0.0.2:0' }}
  dns: {{ address: '127.0.0.1:0', protocol: udp, service: dns }}
services: {{ dns: {{}} }}
policies:
  office: {{ ip_allow: [192.0.2.1] }}
  staff: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}', require: {{ group: [staff, guests] }} }} }}
  visitors: {{ jwt: {{ algorithms: [HS256], secret: 'leaked-{SECRET}', optional: true }} }}
routes:
  - {{ name: admin, match: {{ path_prefix: /admin }}, respond: {{}}, policies: [staff, office] }}
  - {{ name: export, match: {{ path: /admin/export }}, respond: {{}} }}
  - {{ name: store, match: {{ path_regex: '/(shop|cart)' }}, respond: {{}} }}
  - {{ name: blog, match: {{ path: /blog }}, respond: {{}}, policies: [visitors] }}
"
    )
}

#[test]
fn an_intended_opening_in_a_file_neither_hides_another_opening_nor_waits_needlessly() {
    const ACTIVATED: (&str, usize) = ("gateway file activated", 2);
    let (comment, other_route) = (
        ("routes:", "routes: # edited"),
        ("routes:", "routes:\n  - { name: ping, match: { path: /admin/ping }, respond: {} }"),
    );
    let cases = [
        ((", guests", ""), ("guests", "guests, support"), (WAITS, 1)),
        (("  - { name: export", "#"), other_route, (WAITS, 1)),
        (("name: blog", "name: blog, listeners: [internal]"), comment, (WAITS, 1)),
        (("name: blog", "name: intranet, listeners: [internal]"), comment, (WAITS, 1)),
        (("name: blog", "name: blog, listeners: [internal]"), ("name: blog", "name: news"), (WAITS, 1)),
        (("path: /blog", "path: /blog, methods: [GET]"), ("name: blog", "name: news"), (WAITS, 1)),
        (("name: blog, match: {", "name: news, match: { methods: [GET],"), comment, (WAITS, 1)),
        (
            ("path: /blog", "path: /blog, headers: { x-origin: a }"),
            ("path: /blog", "path: /blog, host: blog.test"),
            (WAITS, 1),
        ),
        (
            ("routes:", "routes:\n  - { name: early, match: { path: /soon }, respond: { status: 403 } }"),
            comment,
            (WAITS, 1),
        ),
        (("shop|cart", "shop"), ("  - { name: store", "#"), (WAITS, 1)),
        (
            ("shop|cart", "shop"),
            ("name: store,", "name: store, match: { path: /shop }, respond: {} }\n  - { name: rest,"),
            (WAITS, 1),
        ),
        (("shop|cart", "shop"), comment, (WAITS, 1)),
        (
            ("routes:", "routes:\n  - { name: block, match: { host: old.test }, respond: { status: 404 } }"),
            comment,
            (WAITS, 1),
        ),
        (("name: blog", "name: news"), comment, ACTIVATED),
        (
            (
                "cart)' }",
                "cart)', not: [{ path: /cart }] }, respond: {} }\n  - { name: cart, match: { path: /cart }",
            ),
            comment,
            ACTIVATED,
        ),
        (("path: /blog", "path: /blog, host: blog.internal"), comment, (WAITS, 1)),
        (("/export }, respond: {", "/export }, respond: { status: 410 "), comment, (WAITS, 1)),
        (
            ("routes:", "routes:\n  - { name: new, match: { path: /new }, respond: {}, policies: [office] }"),
            comment,
            (WAITS, 1),
        ),
        (("/export }, respond: {}", "/export }, split: [{ status: 403, weight: 1 }]"), comment, (WAITS, 1)),
        (
            ("name: store,", "name: store, policies: [office],"),
            ("cart)' }, respond: {", "cart)' }, respond: { status: 403 "),
            (WAITS, 1),
        ),
        (("leaked", "rotated"), comment, (WAITS, 1)),
        (("protocol: udp", "protocol: udp, policies: [office]"), comment, (WAITS, 1)),
        (("[visitors]", "[staff]"), ("  - { name: blog", "#"), (WAITS, 1)),
        (("192.0.2.1", "192.0.2.1, 192.0.2.2"), ("192.0.2.1", "192.0.2.0/24"), ACTIVATED),
        (comment, other_route, ACTIVATED),
    ];
    std::thread::scope(|threads| {
        for (applied, edited, (line, times)) in cases {
            threads.spawn(move || {
                let (cluster, file) = start_with_file(&varied_document());
                put(&cluster, "", &varied_document().replace(applied.0, applied.1));
                fs::write(file, varied_document().replace(edited.0, edited.1)).unwrap();
                cluster.await_log(0, &[line], times);
            });
        }
    });
}

#[test]
fn a_file_may_widen_its_own_policy_but_not_open_another_parts_protected_route() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    put(&cluster, "/parts/shop", &page("shop", 200).replace("respond", "policies: [office], respond"));
    let widened = document("", &["ada"]).replace("/24", "/23");
    fs::write(&file, &widened).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
    fs::write(&file, widened.replace("ip_allow: [192.0.2.0/23]", "compress: {}")).unwrap();
    cluster.await_log(0, &[WAITS, "route `shop` is public"], 1);
    fs::write(&file, widened + "  - { name: www, match: { host: www.test }, respond: {} }\n").unwrap();
    cluster.await_log(0, &[WAITS, "from route `shop`"], 1);
}

#[test]
fn a_file_that_adopts_an_applied_route_must_keep_its_protection() {
    let own = varied_document().replace("127.0.0.2:0'", "127.0.0.2:0', policies: [office]");
    let with_route = |keys: &str| {
        format!(
            "{own}  - {{ name: new, listeners: [web], respond: {{}}, match: {{ path_prefix: /new{keys} }}\n"
        )
    };
    for protection in [" }, policies: [office]", ", not: [{ path: /new/admin }] }"] {
        let (cluster, file) = start_with_file(&own);
        put(&cluster, "", &with_route(protection));
        fs::write(file, with_route(" }")).unwrap();
        cluster.await_log(0, &[WAITS, "route `new`"], 1);
    }
}

#[test]
fn a_deleted_route_returns_only_with_the_protection_that_it_had_last() {
    let with_keys = |keys: &str| varied_document().replace("name: store,", keys);
    let (office, deleted) =
        (with_keys("name: store, policies: [office],"), varied_document().replace("  - { name: store", "#"));
    let (edited, activated) = (varied_document() + "forwarded: true\n", ("gateway file activated", 2));
    let cases = [
        (vec![office.clone()], &edited, ("route `store` is public, without `office`", 1)),
        (vec![with_keys("name: renamed, policies: [office],")], &edited, (WAITS, 1)),
        (vec![with_keys("name: store, listeners: [internal],")], &edited, (WAITS, 1)),
        (vec![office.clone()], &(office.clone() + "forwarded: true\n"), activated),
        (vec![office, varied_document()], &edited, activated),
        (vec![], &edited, activated),
    ];
    for (applied, content, (line, times)) in cases {
        let (cluster, file) = start_with_file(&varied_document());
        for text in applied.iter().chain([&deleted]) {
            put(&cluster, "", text);
        }
        put(&cluster, "/parts/news", &page("news", 200));
        fs::write(file, content).unwrap();
        cluster.await_log(0, &[line], times);
    }
}

#[test]
fn a_returning_route_keeps_a_later_restriction_even_if_the_file_has_dropped_the_route_too() {
    let without_route = |text: String| text.replace("routes:\n  - ", "# ");
    let (cluster, file) = start_with_file(&document("office", &["ada"]));
    put(&cluster, "", &without_route(document("", &["ada"])).replace("/24", "/25"));
    fs::write(&file, document("office", &["ada"]) + "# edited\n").unwrap();
    cluster.await_log(0, &[WAITS, "accepts addresses"], 1);
    fs::write(&file, without_route(document("", &["ada", "bob"])).replace("/24", "/25")).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
    fs::write(&file, document("", &["ada"]).replace("/24", "/25")).unwrap();
    cluster.await_log(0, &[WAITS, "route `admin` is public"], 1);
}

#[test]
fn a_deleted_route_does_not_return_once_its_last_version_has_left_the_history() {
    let (cluster, file) = start_with_file(&document("keys", &["ada"]));
    for number in 0..=gogate_cluster::state::HISTORY {
        put(&cluster, "", &format!("{LISTENERS}# {number}\n"));
    }
    fs::write(file, document("keys", &["bob"]) + "# edited\n").unwrap();
    cluster.await_log(0, &[WAITS, "route `admin` was deleted"], 1);
}

#[test]
fn a_generated_file_owns_neither_manual_edits_nor_applied_restrictions() {
    let generated = document("", &["ada"]);
    let (mut cluster, file) = start_with_file(&generated);
    let data_dir = cluster.data_dir(0);
    // A running node could be writing the same copy of the file.
    cluster.stop(0);
    disown_manual_edits(&data_dir, &generated).unwrap();
    cluster.start_node(0);
    cluster.await_log(0, &["gateway file matches the active configuration"], 1);
    fs::write(&file, generated.replace("/admin", "/admin, methods: [GET]")).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
    cluster.stop(0);
    let changed = generated + "forwarded: true\n";
    disown_manual_edits(&data_dir, &changed).unwrap();
    fs::write(file, changed).unwrap();
    cluster.start_node(0);
    cluster.await_log(0, &[WAITS, "restricted by its `match`"], 1);
}

#[test]
fn a_file_is_reported_if_a_revert_removes_a_protection_that_it_has_adopted() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    put(&cluster, "?confirm_within=6s", &document("office", &["ada"]));
    fs::write(file, document("office", &["ada"])).unwrap();
    cluster.await_log(0, &["is not applied", "route `admin` is public"], 1);
}

#[test]
fn a_file_is_reported_if_a_restore_brings_back_a_key_that_it_has_replaced() {
    let (old, _) = start_with_file(&document("keys", &["ada"]));
    let backup = save(&old, "backup", "");
    run(&old, 0, &["cluster", "backup", &backup]);
    let (rebuilt, file) = start_with_file(&document("keys", &["bob"]));
    run(&rebuilt, 0, &["cluster", "restore", &backup, "--force"]);
    rebuilt.await_log(0, &["a restore has replaced it", "ada"], 1);

    run(&rebuilt, 0, &["config", "apply", &file]);
    assert_eq!(["ada", "bob"].map(|key| status(&rebuilt, "/admin", key)), [401, 200]);
}

#[test]
fn a_skipped_file_is_reported_if_its_protection_is_not_active() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    cluster.apply(0, &document("office", &["ada"]));
    run(&cluster, 0, &["config", "rollback", "1"]);
    fs::write(&file, document("office", &["ada"])).unwrap();
    cluster.await_log(0, &["equals the earlier version 2, and so route `admin` is public"], 1);
}

#[test]
fn a_revert_undoes_a_lockout_or_a_deletion_but_not_the_withdrawal_of_a_key() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document("keys", &["ada", "eve"]));
    for (text, verdict, expected) in [
        (document("keys, office", &["ada", "eve"]), "reverted", 200),
        (LISTENERS.to_owned(), "reverted", 200),
        (document("keys", &["ada"]), "revert_failed", 401),
        (document("office", &["bob"]), "revert_failed", 403),
    ] {
        assert_eq!(await_verdict(&cluster, put(&cluster, "?confirm_within=1s", &text)), verdict);
        assert_eq!(status(&cluster, "/admin", "eve"), expected);
    }
    assert!(run(&cluster, 0, &["config", "status"]).contains("the key `ada`"));
}

#[test]
fn a_revert_does_not_bring_back_the_revoked_key_of_a_consumer() {
    const PLANS: &str = "plans: { free: {} }\n";
    let cluster = TestCluster::start(1);
    cluster.apply(0, &(document("keys", &["eve"]) + PLANS));
    let keys = save(&cluster, "keys", &format!("eve:{}\n", sha256("eve")));
    run(&cluster, 0, &["consumer", "import", &keys, "--plan", "free"]);
    run(&cluster, 0, &["consumer", "key", "revoke", "eve", "--sha256", &sha256("eve")]);
    let deletion = put(&cluster, "?confirm_within=1s", &format!("{LISTENERS}{PLANS}"));
    assert_eq!(await_verdict(&cluster, deletion), "revert_failed");
}

#[test]
fn a_skipped_or_waiting_file_names_the_key_whose_removal_it_delays() {
    let (both, only_ada) = (document("", &["ada", "bob"]), document("", &["ada"]));
    let (cluster, file) = start_with_file(&both);
    cluster.apply(0, &only_ada);
    run(&cluster, 0, &["config", "rollback", "1"]);
    fs::write(&file, &only_ada).unwrap();
    cluster.await_log(0, &["equals the earlier version 2", "accepts the key `bob`"], 1);
    cluster.apply(0, &document("office", &["ada", "bob"]));
    fs::write(&file, only_ada + "# A second attempt\n").unwrap();
    cluster.await_log(0, &[WAITS, "until then", "accepts the key `bob`"], 1);
}

#[test]
fn a_node_that_has_missed_a_version_of_the_file_does_not_undo_the_repair_of_that_version() {
    let mut cluster = TestCluster::prepare(2);
    let files = [0, 1].map(|node| {
        let file = save(&cluster, &format!("watched-{node}.yaml"), &document("office", &["ada"]));
        let settings = fs::read_to_string(cluster.file(node)).unwrap();
        fs::write(cluster.file(node), format!("{settings}gateway: {{ file: '{file}' }}\n")).unwrap();
        cluster.start_node(node);
        file
    });
    cluster.wait_until_ready();
    // Versions record their source only in the current storage format.
    eventually(Duration::from_secs(60), "the storage format is current", || {
        cluster.status(0).ok().filter(|status| status["format"] == FORMAT).map(drop).ok_or_else(String::new)
    });
    // A node that still retries its first submission would submit the changed file instead.
    for node in 0..2 {
        eventually(Duration::from_secs(60), "the node has submitted its file", || {
            let log = cluster.log(node);
            let is_submitted = log.contains("gateway file activated") || log.contains("nothing to do");
            is_submitted.then_some(()).ok_or(log)
        });
    }
    fs::write(&files[0], document("", &["ada"])).unwrap();
    cluster.await_log(0, &["gateway file activated", "the file changed"], 1);
    cluster.apply(0, &(document("office", &["ada"]) + "# The repair\n"));
    fs::write(&files[1], document("", &["ada"]) + "# The next deployment\n").unwrap();
    cluster.await_log(1, &[WAITS, "route `admin` is public"], 1);
}

#[test]
fn a_change_that_ends_a_trial_gets_a_warning() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document("", &["ada"]));
    put(&cluster, "?confirm_within=10m", &document("office", &["ada"]));
    let output = run(
        &cluster,
        0,
        &["config", "apply", &save(&cluster, "next.yaml", &document("office", &["ada", "bob"]))],
    );
    assert!(output.contains("version 2 was still on trial"), "{output}");
}

#[test]
fn a_route_that_was_protected_in_another_part_does_not_return_without_the_protection() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    let protected = document("office", &["ada"]);
    let (rest, route) = protected.split_at(protected.find("routes:").unwrap());
    put(&cluster, "", rest);
    put(&cluster, "/parts/shop", route);
    run(&cluster, 0, &["config", "remove", "--part", "shop"]);
    fs::write(&file, document("", &["ada", "bob"])).unwrap();
    cluster.await_log(0, &[WAITS, "route `admin` is public"], 1);
}

#[test]
fn a_file_may_delete_its_own_route_and_add_it_again_after_a_protection_was_lifted() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    put(&cluster, "", &document("office", &["ada"]));
    run(&cluster, 0, &["config", "rollback", "--previous"]);
    fs::write(&file, document("", &["ada"]).replace("admin", "other")).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
    fs::write(&file, document("", &["ada", "bob"])).unwrap();
    cluster.await_log(0, &["gateway file activated"], 3);
}

#[test]
fn a_file_may_adopt_a_protection_and_rename_its_route_in_one_edit() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    put(&cluster, "", &document("office", &["ada"]));
    fs::write(&file, document("", &["ada"]).replace("name: admin", "name: staff")).unwrap();
    cluster.await_log(0, &[WAITS], 1);
    fs::write(&file, document("office", &["ada"]).replace("name: admin", "name: staff")).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
}

#[test]
fn a_busy_part_starves_neither_a_revert_nor_a_watched_file() {
    let (cluster, file) = start_with_file(&document("", &["ada"]));
    let routes = (0..300)
        .map(|number| format!("{{ name: r{number}, match: {{ host: r{number}.test }}, respond: {{}} }}"));
    put(&cluster, "/parts/large", &format!("routes: [{}]", routes.collect::<Vec<_>>().join(", ")));
    std::thread::scope(|scope| {
        let checks = scope.spawn(|| {
            let version = put(&cluster, "/parts/shop?confirm_within=1s", &page("shop", 503));
            assert_eq!(await_verdict(&cluster, version), "reverted");
            fs::write(&file, document("office", &["ada"])).unwrap();
            cluster.await_log(0, &["gateway file activated"], 2);
        });
        for status in [200, 201].into_iter().cycle().take_while(|_| !checks.is_finished()) {
            // A fast machine reaches `admin.change_rate`.
            let reply = crate::harness::call(
                cluster.admin(0),
                "PUT",
                "/v1/config/parts/blog?timeout=60s",
                &[],
                &page("blog", status),
            )
            .unwrap();
            assert!(matches!(reply.status, 200 | 429), "{}", reply.text());
        }
    });
}

#[test]
fn a_refused_file_stays_pending_while_only_other_parts_change() {
    let (mut cluster, file) = start_with_file(&document("", &["ada"]));
    put(&cluster, "/parts/blog", &page("blog", 200));
    let route = "  - { name: blog, match: { path_prefix: /blog }, respond: {} }\n";
    fs::write(&file, document("office", &["ada"]) + route).unwrap();
    cluster.await_log(0, &["conflicts with other named parts"], 1);
    run(&cluster, 0, &["config", "remove", "--part", "blog"]);
    // A restart retries the file without the pause of a minute.
    restart(&mut cluster);
    cluster.await_log(0, &["gateway file activated"], 2);
    assert_eq!(status(&cluster, "/admin", ""), 403);

    // The earlier content was active after the refusal, but returning to it is no late arrival.
    fs::write(&file, document("", &["ada"])).unwrap();
    cluster.await_log(0, &["gateway file activated"], 3);
}

#[test]
fn a_waiting_file_with_named_parts_warns_that_applying_it_deletes_other_parts() {
    let with_part = |policies: &str| {
        document(policies, &["ada"]) + "  - { name: news, part: news, match: { path: /news }, respond: {} }\n"
    };
    let (cluster, file) = start_with_file(&with_part(""));
    put(&cluster, "", &with_part("office"));
    fs::write(&file, with_part("") + "forwarded: true\n").unwrap();
    cluster.await_log(0, &[WAITS, "deletes the parts that the file lacks"], 1);
}

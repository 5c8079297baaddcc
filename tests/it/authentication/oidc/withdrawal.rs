//! Tests that a session outlives neither a logout nor the settings that admitted it.

use serde_json::json;

use super::{await_status, console::Console, document, many_groups, start};
use crate::harness::{
    Events,
    oidc_provider::{Browser, Provider},
};

#[track_caller]
fn assert_ends_as_unauthenticated(mut watch: Events) {
    let end = watch.expect();
    assert_eq!((end.name.as_str(), &end.data["status"]), ("end", &json!(401)), "{end:?}");
}

#[test]
fn a_logout_applies_at_once_on_every_node_and_later_on_a_new_one() {
    let (mut cluster, provider, node) = start(3);
    let [copy, bystander] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    let nodes = [0, 1, 2].map(|index| cluster.web(index));
    for node in nodes {
        await_status(&copy, node, 200);
    }
    assert_eq!(copy.clone().open(nodes[1], "/oauth2/logout").status, 303);
    assert_eq!(nodes.map(|node| copy.clone().fetch(node, "/app").status), [401; 3]);
    let learner = cluster.prepare_temporary_learner();
    cluster.start_node(learner);
    await_status(&bystander, cluster.web(learner), 200);
    await_status(&copy, cluster.web(learner), 401);
}

#[test]
fn a_logout_survives_a_crash_and_prevents_a_refresh() {
    let (mut cluster, provider, node) = start(1);
    let [mut copy, bystander] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    provider.issue_expiring_tokens();
    let mut expired = Browser::logged_in(node, &provider);
    for browser in [&expired, &copy] {
        assert_eq!(browser.clone().open(node, "/oauth2/logout").status, 303);
    }
    cluster.kill(0);
    cluster.start_node(0);
    await_status(&bystander, node, 200);
    assert_eq!([copy.fetch(node, "/app").status, expired.fetch(node, "/app").status], [401, 401]);
    assert!(provider.state.lock().refreshes.is_empty());
}

#[test]
fn a_cached_session_is_refused_after_its_requirements_or_its_client_have_changed() {
    let ((cluster, provider, node), other) = (start(1), Provider::start());
    let (original, issuer) =
        (document(&provider), |provider: &Provider| format!("http://{}", provider.address));
    let small = Browser::logged_in(node, &provider);
    provider.state.lock().userinfo["groups"] = json!(many_groups());
    let large = Browser::logged_in(node, &provider);
    let statuses = || [&small, &large].map(|browser| browser.clone().fetch(node, "/app").status);
    for (changed, expected) in [
        (original.replace("groups: staff", "groups: staff, team: red"), [403, 401]),
        (original.replace("client_id: gateway", "client_id: other"), [401, 401]),
        (original.replace("hush", "hush, scopes: [email]"), [401, 401]),
        (original.replace(&issuer(&provider), &issuer(&other)), [401, 401]),
    ] {
        cluster.apply(0, &original);
        assert_eq!(statuses(), [200, 200]);
        cluster.apply(0, &changed);
        assert_eq!(statuses(), expected, "{changed}");
    }
}

#[test]
fn a_console_session_follows_changed_roles_and_ends_with_a_changed_client() {
    let provider = Provider::start();
    let mut console = Console::start(&provider, &[("ROLES_ADMIN", "staff")]);
    let token = console.token(&provider);
    assert_eq!(console.caller(&token).json()["role"], "admin");
    console.restart(&provider, &[("ROLES_READ", "staff")]);
    assert_eq!(console.caller(&token).json()["role"], "read");
    console.restart(&provider, &[("ROLES_ADMIN", "board")]);
    assert_eq!(console.caller(&token).status, 403);
    console.restart(&provider, &[("ROLES_ADMIN", "staff"), ("CLIENT_ID", "other")]);
    assert_eq!(console.caller(&token).status, 401);
}

#[test]
fn a_console_logout_works_on_a_node_with_other_roles_and_survives_a_restart() {
    let provider = Provider::start();
    provider.state.lock().userinfo["groups"] = json!(many_groups());
    let mut console = Console::start(&provider, &[("ROLES_ADMIN", "staff")]);
    let [token, bystander] = [(); 2].map(|()| console.token(&provider));
    console.restart(&provider, &[("ROLES_ADMIN", "board")]);
    assert_eq!(console.post("/end", &json!({ "token": token })).status, 204);
    console.restart(&provider, &[("ROLES_ADMIN", "staff")]);
    assert_eq!([console.caller(&token).status, console.caller(&bystander).status], [401, 200]);
}

#[test]
fn a_console_watch_ends_with_a_logout_and_when_its_tokens_expire() {
    let provider = Provider::start();
    let console = Console::start(&provider, &[("ROLES_READ", "staff")]);
    let token = console.token(&provider);
    let watch = console.watch(&token);
    assert_eq!(console.post("/end", &json!({ "token": token })).status, 204);
    assert_ends_as_unauthenticated(watch);
    provider.issue_tokens_valid_for(3.0);
    assert_ends_as_unauthenticated(console.watch(&console.token(&provider)));
}

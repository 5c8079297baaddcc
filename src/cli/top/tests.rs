//! Tests of the rendering and key handling of `gogate top`.

use serde_json::{Value, json};

use super::{
    draw::draw,
    line::Styles,
    lists::Snapshot,
    state::{RefreshError, TopState},
    terminal::Key,
};

const STYLES: Styles = Styles { has_colours: true };

/// Renders the screen at the given size as plain text.
fn render_screen(state: &TopState, width: u16, height: u16) -> String {
    let mut text = String::new();
    for line in draw((width, height), state, STYLES) {
        // Strip the style sequences, which run from `ESC [` to the next `m`.
        let mut parts = line.split("\x1b[");
        text.push_str(parts.next().unwrap_or_default());
        parts.for_each(|part| text.push_str(part.split_once('m').unwrap().1));
        text.push('\n');
    }
    text
}

fn press_keys(state: &mut TopState, keys: &str) {
    for key in keys.chars() {
        let code = match key {
            '\n' => Key::Enter,
            '\x1b' => Key::Escape,
            '\t' => Key::Tab,
            '↓' => Key::Down,
            other => Key::Character(other),
        };
        assert!(state.handle_key(code), "{key:?} quit unexpectedly");
    }
}

fn traffic_totals_json(name: &str, rate: f64, errors: f64, p99: f64) -> Value {
    let latency = json!({ "p50": 1.2, "p95": 4, "p99": p99 });
    json!({ "name": name, "address": name, "requests": 1234, "rate": rate, "error_rate": errors, "latency_ms": latency })
}

fn with_field(mut object: Value, key: &str, value: Value) -> Value {
    object[key] = value;
    object
}

/// Returns a snapshot of three nodes in which n3 is unreachable and n2 reports an unhealthy endpoint.
fn degraded_cluster() -> Snapshot {
    let service = with_field(
        traffic_totals_json("api", 90.0, 0.5, 9.1),
        "endpoints",
        json!([
            traffic_totals_json("10.0.0.1:9000", 45.0, 0.5, 9.1),
            traffic_totals_json("10.0.0.2:9000", 45.0, 0.0, 8.0)
        ]),
    );
    let canary = traffic_totals_json("api-canary", 10.0, 0.0, 1200.0);
    let stats = json!({
        "nodes": [traffic_totals_json("n1", 60.0, 0.5, 9.1), with_field(traffic_totals_json("n2", 40.0, 0.0, 1200.0), "rejections", json!({ "no_route": 3 }))],
        "routes": [with_field(traffic_totals_json("api", 100.0, 0.5, 9.1), "services", json!([service, canary])), traffic_totals_json("", 2.0, 0.0, 0.2)],
        "services": [service, canary],
        "missing": ["n3"],
    });
    let node = |id: u64, name: &str, state: &str| json!({ "id": id, "name": name, "state": state, "lag": 0 });
    let cluster = json!({
        "leader": 2,
        "nodes": [node(1, "n1", "follower"), node(2, "n2", "leader"), node(3, "n3", "unreachable")],
    });
    let healthy = json!({ "health": "healthy", "breaker": "closed" });
    let unhealthy = json!({ "health": "unhealthy", "breaker": "closed", "last_error": "connection refused" });
    let endpoints = json!([
        { "address": "10.0.0.1:9000", "nodes": { "n1": healthy, "n2": unhealthy } },
        { "address": "10.0.0.2:9000", "nodes": { "n1": healthy, "n2": healthy } },
    ]);
    let failure = json!({
        "at": "2026-12-20T22:01:02.123Z", "node": "n1", "request_id": "id-7", "method": "GET", "path": "/v1/x",
        "status": 503, "reason": "no_healthy_endpoint", "route": "api",
    });
    Snapshot {
        at: "22:01:05Z".into(),
        rollouts: gogate_api::Rollouts::default(),
        stats: serde_json::from_value(stats).unwrap(),
        cluster: serde_json::from_value(cluster).unwrap(),
        backends: serde_json::from_value(json!({ "services": [{ "name": "api", "endpoints": endpoints }] }))
            .unwrap(),
        failures: Some(serde_json::from_value(json!({ "failures": [failure] })).unwrap()),
    }
}

fn state_with(snapshot: Snapshot) -> TopState {
    let mut state = TopState::new();
    state.update(Ok(snapshot));
    state
}

#[track_caller]
fn assert_shows(state: &TopState, texts: &[&str]) {
    let screen = render_screen(state, 80, 24);
    for text in texts {
        assert!(screen.contains(text), "`{text}` is missing:\n{screen}");
    }
}

#[test]
fn the_first_line_summarizes_cluster_health() {
    let mut snapshot = degraded_cluster();
    assert_shows(
        &state_with(snapshot.clone()),
        &["PROBLEM  2/3 nodes  1/2 endpoints  leader n2  100 req/s  0.5% 5xx  p99 1.2 s"],
    );
    snapshot.stats.missing.clear();
    snapshot.cluster.nodes.pop();
    snapshot.backends.services.clear();
    assert_shows(&state_with(snapshot.clone()), &["OK  2/2 nodes  leader n2"]);
    snapshot.cluster.leader = None;
    assert_shows(&state_with(snapshot), &["PROBLEM  no leader  2/2 nodes"]);
    assert_shows(&state_with(Snapshot::default()), &["no requests yet"]);
    assert_shows(&TopState::new(), &["connecting"]);
}

#[test]
fn the_summary_counts_omitted_endpoints_and_services_without_endpoints() {
    let with_services = |services: Value| {
        let mut snapshot = degraded_cluster();
        snapshot.stats.missing.clear();
        snapshot.cluster.nodes.pop();
        snapshot.backends = serde_json::from_value(json!({ "services": services })).unwrap();
        state_with(snapshot)
    };
    assert_shows(&with_services(json!([{ "name": "api" }])), &["OK  2/2 nodes"]);
    let routed = with_services(json!([{ "name": "api", "routed": true }]));
    assert_shows(&routed, &["PROBLEM  1 service without endpoints"]);
    let mut cut = with_services(json!([{ "name": "api", "total": 30, "failing": 2 }]));
    press_keys(&mut cut, "2");
    assert_shows(&cut, &["PROBLEM  28/30 endpoints", "28/30  "]);
    press_keys(&mut cut, "\n");
    assert_shows(&cut, &["30 more endpoints are not listed", "10.0.0.1:9000  not listed"]);
}

#[test]
fn enter_opens_the_detail_view_and_escape_returns() {
    let mut state = state_with(degraded_cluster());
    press_keys(&mut state, "2\n");
    assert_shows(&state, &["Services > api", "10.0.0.1:9000", "n2: unhealthy", "10.0.0.2:9000"]);
    press_keys(&mut state, "\n");
    assert_shows(&state, &["> 10.0.0.1:9000", "connection refused"]);
    press_keys(&mut state, "\x1b\x1b3");
    assert_shows(&state, &["no response", "leader"]);
    press_keys(&mut state, "↓\n");
    assert_shows(&state, &["Nodes > n2", "no_route"]);
    press_keys(&mut state, "\t");
    assert_shows(&state, &["no_healthy_endpoint", "GET /v1/x"]);
    press_keys(&mut state, "\n");
    assert_shows(&state, &["request id", "id-7"]);
    press_keys(&mut state, "1\n\n");
    assert_shows(&state, &["Routes > api > api", "10.0.0.2:9000"]);
}

#[test]
fn rows_are_sorted_and_filtered_and_the_selection_stays_with_its_row() {
    let mut state = state_with(degraded_cluster());
    let first = |state: &TopState| {
        let (list, selected) = state.visible_rows_and_selection();
        (list.rows[0].id.clone(), list.rows[selected].id.clone())
    };
    let both = |a: &str, b: &str| (a.to_owned(), b.to_owned());
    press_keys(&mut state, "2");
    assert_eq!(first(&state), both("api", "api"));
    press_keys(&mut state, "↓ss");
    assert_eq!(first(&state), both("api-canary", "api-canary"), "the slowest");
    press_keys(&mut state, "s");
    assert_eq!(first(&state), both("api", "api-canary"), "by name");
    press_keys(&mut state, "/CANq");
    assert_shows(&state, &["no rows match `CANq`", "/CANq_"]);
    press_keys(&mut state, "\x1b/CAN\n");
    assert_eq!(state.visible_rows_and_selection().0.rows.len(), 1);
    press_keys(&mut state, "\x1b");
    assert_eq!(state.visible_rows_and_selection().0.rows.len(), 2);
}

#[test]
fn the_last_snapshot_stays_visible_while_refreshes_fail() {
    let mut state = state_with(degraded_cluster());
    let lost = |is_refusal| Err(RefreshError { is_refusal, message: "no gogate node responds\nat b".into() });
    state.update(lost(false));
    assert_shows(&state, &["NO CONNECTION, trying again; last seen at 22:01:05Z", "no gogate node", "100"]);
    state.update(lost(true));
    assert_shows(&state, &["REFUSED"]);
    state.update(Ok(degraded_cluster()));
    assert_shows(&state, &["PROBLEM  2/3"]);
    let mut state = TopState::new();
    state.update(lost(false));
    assert_shows(&state, &["NO CONNECTION", "at b"]);
    state.update(Err(RefreshError { is_refusal: true, message: format!("{} use --token", "x".repeat(80)) }));
    assert_shows(&state, &["REFUSED", "use --token"]);
}

#[test]
fn control_characters_are_escaped_and_every_terminal_size_renders() {
    let name = format!("\x1b[2J\n\u{202e}{}", "界".repeat(200));
    let mut snapshot = degraded_cluster();
    snapshot.stats.routes[0].name.clone_from(&name);
    snapshot.stats.services[0].name.clone_from(&name);
    snapshot.cluster.nodes[0].name.clone_from(&name);
    let mut state = state_with(snapshot);
    let shown = render_screen(&state, 80, 24);
    assert!(shown.contains("\\u{1b}[2J\\n\\u{202e}界") && !shown.contains('\x1b'), "{shown}");
    for keys in ["1", "\n", "2", "\n", "\n", "3", "4", "\n", "?", "?/x", "\n"] {
        press_keys(&mut state, keys);
        for (width, height) in [(0, 0), (1, 1), (3, 2), (10, 3), (40, 10), (80, 24), (300, 100)] {
            let lines = draw((width, height), &state, STYLES);
            assert!(lines.len() <= height.into(), "{lines:?}");
        }
    }
}

#[test]
fn a_small_terminal_shows_the_most_important_columns() {
    let shown = render_screen(&state_with(degraded_cluster()), 40, 10);
    assert!(shown.contains("REQ/S") && shown.contains("P99") && !shown.contains("TOTAL"), "{shown}");
}

#[test]
fn colours_can_be_disabled() {
    let coloured = |has_colours| {
        let lines = draw((80, 24), &state_with(degraded_cluster()), Styles { has_colours });
        lines.iter().any(|line| line.contains("31m"))
    };
    assert!(coloured(true) && !coloured(false));
}

#[test]
fn q_and_control_c_quit_but_q_in_the_filter_does_not() {
    let mut state = TopState::new();
    press_keys(&mut state, "/q");
    assert!(!state.handle_key(Key::Control('c')));
    press_keys(&mut state, "\n");
    assert!(!state.handle_key(Key::Character('q')));
}

#[test]
fn a_regression_is_shown_with_the_command_that_undoes_it() {
    let mut snapshot = degraded_cluster();
    let regression = json!({ "version": 7, "previous": 6, "reason": "route `api`: 404 rose" });
    snapshot.rollouts.regressions.push(serde_json::from_value(regression).unwrap());
    assert_shows(
        &state_with(snapshot),
        &["PROBLEM  errors since version 7", "404 rose", "config rollback 6", "4XX/S"],
    );
}

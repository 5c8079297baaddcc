//! Merging the controller's status with the status that an object already has.

use gogate_kubernetes::resources::{Change, Kind};
use serde_json::{Value, json};

use crate::harness::{Cluster, id};

fn cluster_with_route() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.route("shop/all", "[{ backendRefs: [{ name: old, port: 80 }] }]");
    cluster
}

fn route_patch(cluster: &Cluster, current: &Value) -> Option<Value> {
    cluster.translate().feedback.statuses[&id(Kind::HttpRoute, "shop/all")].patch(current, "later")
}

#[test]
fn an_unchanged_status_is_not_written() {
    let statuses = cluster_with_route().translate().feedback.statuses;
    assert_eq!(statuses.len(), 3);
    for (id, status) in statuses {
        assert_eq!(status.patch(&status.patch(&Value::Null, "now").unwrap(), "later"), None, "{id}");
    }
}

#[test]
fn only_a_changed_condition_gets_a_new_time() {
    let mut cluster = cluster_with_route();
    let before = cluster.status(Kind::HttpRoute, "shop/all");
    cluster.snapshot.remove(&id(Kind::Service, "shop/old"));
    let after = route_patch(&cluster, &before).unwrap();
    let changed = after["parents"][0]["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|condition| condition["lastTransitionTime"] == "later");
    assert_eq!(changed.map(|condition| &condition["type"]).collect::<Vec<_>>(), ["ResolvedRefs"]);
}

#[test]
fn the_entries_of_other_controllers_are_preserved() {
    let mut cluster = cluster_with_route();
    let foreign = json!({ "parents": [{ "controllerName": "other.test/controller", "parentRef": { "name": "edge", "namespace": "shop" } }] });
    let shared = route_patch(&cluster, &foreign).unwrap();
    assert_eq!(shared["parents"][0], foreign["parents"][0]);
    assert_eq!(shared["parents"][1]["controllerName"], "gogate.dev/gateway-controller");
    cluster.snapshot.remove(&id(Kind::Gateway, "shop/edge"));
    assert_eq!(route_patch(&cluster, &foreign), None);
    assert_eq!(route_patch(&cluster, &shared), Some(foreign));
}

#[test]
fn a_written_status_causes_no_translation() {
    let (mut cluster, route) =
        (Cluster::new(), "metadata: { creationTimestamp: '2020-01-01T00:00:00Z' }\nspec: {}");
    assert_eq!(cluster.add(Kind::HttpRoute, "shop/all", route), Change::Configuration);
    assert_eq!(
        cluster.add(Kind::HttpRoute, "shop/all", &format!("{route}\nstatus: {{ parents: [] }}")),
        Change::Status
    );
}

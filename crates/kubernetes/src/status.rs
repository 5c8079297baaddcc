//! The statuses, events and Services that the controller writes to Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::resources::{GATEWAY_GROUP, Kind, ObjectId, gateway_api::Reference, object::Object};

/// The `controllerName` of the GatewayClasses that this controller implements.
pub const GATEWAY_CONTROLLER: &str = "gogate.dev/gateway-controller";

/// Everything that the controller writes to Kubernetes after the gateway has activated a translation.
#[derive(Default)]
pub struct Feedback {
    /// The desired status of each object.
    pub statuses: HashMap<ObjectId, Status>,
    /// The warnings to publish as events.
    pub warnings: Vec<Warning>,
    /// The manifest of each Gateway's Service, by Gateway.
    pub services: BTreeMap<ObjectId, Value>,
    /// Whether a Gateway uses each of this installation's GatewayClasses, so that the class needs a finalizer.
    pub class_is_used: BTreeMap<ObjectId, bool>,
    /// The Gateways and ListenerSets of other gogate installations, whose status entries have the same `controllerName`.
    pub(crate) other_parents: Arc<BTreeSet<ObjectId>>,
}

impl Feedback {
    pub(crate) fn set_status<S>(&mut self, object: &Object<S>, details: StatusDetails) {
        let other_parents = (!self.other_parents.is_empty()).then(|| OtherParents {
            ids: Arc::clone(&self.other_parents),
            default_namespace: object.namespace().to_owned(),
        });
        self.statuses.insert(
            object.id.clone(),
            Status { uid: object.uid.clone(), generation: object.generation, details, other_parents },
        );
    }

    /// Reports that some of an object's hosts or paths are not served yet. A route also reports that in its status.
    pub(crate) fn report_postponed(&mut self, object: ObjectId, message: String) {
        if let Some(Status { details: StatusDetails::Route { parents }, .. }) = self.statuses.get_mut(&object)
        {
            let conditions = Arc::make_mut(parents).iter_mut().flat_map(|parent| &mut parent.conditions);
            for condition in conditions.filter(|own| own.r#type == "Programmed" && own.is_true) {
                *condition = Condition::unless("Programmed", Some(&Failure::new("Pending", &message)));
            }
        }
        self.warnings.push(Warning { object, reason: "Denied", message });
    }
}

/// A problem that is published as a Kubernetes event.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Warning {
    /// The object that has the problem.
    pub object: ObjectId,
    /// The category of the problem, in camel case.
    pub reason: &'static str,
    /// The explanation for the object's owner.
    pub message: String,
}

/// The reason and message of a condition that does not hold.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Failure {
    pub reason: &'static str,
    pub message: String,
}

impl Failure {
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Clone, PartialEq)]
pub(crate) struct Condition {
    pub r#type: &'static str,
    pub is_true: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    /// Returns a condition that is true unless there is a failure.
    pub fn unless(r#type: &'static str, failure: Option<&Failure>) -> Self {
        match failure {
            Some(failure) => Self { is_true: false, ..Self::because(r#type, failure) },
            None => Self { r#type, is_true: true, reason: r#type, message: String::new() },
        }
    }

    /// Returns a condition such as `Conflicted`, which is true because of a failure.
    pub fn because(r#type: &'static str, failure: &Failure) -> Self {
        Self { r#type, is_true: true, reason: failure.reason, message: failure.message.clone() }
    }
}

#[derive(Clone, PartialEq)]
pub(crate) struct ListenerStatus {
    pub name: String,
    pub supported_kinds: Vec<Kind>,
    pub attached_routes: usize,
    pub conditions: Vec<Condition>,
}

/// The conditions of a route or policy with respect to one Gateway or ListenerSet.
#[derive(Clone, PartialEq)]
pub(crate) struct ParentStatus {
    pub parent: Reference,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, PartialEq)]
pub(crate) enum StatusDetails {
    GatewayClass {
        conditions: Vec<Condition>,
        features: &'static [&'static str],
    },
    Gateway {
        conditions: Vec<Condition>,
        listeners: Vec<ListenerStatus>,
        addresses: Vec<String>,
        listener_sets: usize,
    },
    ListenerSet {
        conditions: Vec<Condition>,
        listeners: Vec<ListenerStatus>,
    },
    Route {
        parents: Arc<[ParentStatus]>,
    },
    Policy {
        ancestors: Vec<ParentStatus>,
    },
    Ingress {
        addresses: Arc<[String]>,
    },
}

/// The fields of an object's status that this controller owns.
#[derive(Clone, PartialEq)]
pub struct Status {
    /// Distinguishes the translated object from a later object of the same name.
    pub(crate) uid: String,
    generation: i64,
    details: StatusDetails,
    other_parents: Option<OtherParents>,
}

/// The parents whose entries in a status belong to another gogate installation.
#[derive(Clone, PartialEq)]
struct OtherParents {
    ids: Arc<BTreeSet<ObjectId>>,
    default_namespace: String,
}

impl OtherParents {
    fn contains(&self, reference: &Value) -> bool {
        let target = Reference::deserialize(reference)
            .ok()
            .and_then(|own| own.target(Kind::Gateway, &self.default_namespace));
        target.is_some_and(|id| self.ids.contains(&id))
    }
}

impl Status {
    /// Returns the status of a Gateway whose Service the API server has refused with this message.
    pub(crate) fn with_refused_service(&self, message: &str) -> Self {
        let mut status = self.clone();
        if let StatusDetails::Gateway { conditions, .. } = &mut status.details {
            let failure =
                Failure::new("NoResources", format!("the Gateway's Service cannot be written: {message}"));
            for condition in conditions.iter_mut().filter(|condition| condition.r#type == "Programmed") {
                *condition = Condition::unless("Programmed", Some(&failure));
            }
        }
        status
    }

    /// Returns the JSON merge patch for an object's `current` status, or `None` if that status is up to date.
    /// The entries of other controllers are preserved. Conditions that change get the time `now`.
    #[must_use]
    pub fn patch(&self, current: &Value, now: &str) -> Option<Value> {
        let writer =
            ConditionWriter { generation: self.generation, now, other_parents: self.other_parents.as_ref() };
        let patch = match &self.details {
            StatusDetails::GatewayClass { conditions, features } => json!({
                "conditions": writer.conditions(conditions, current),
                "supportedFeatures": Value::from_iter(features.iter().map(|name| json!({ "name": name }))),
            }),
            StatusDetails::Gateway { conditions, listeners, addresses, listener_sets } => {
                let entry = |address: &String| json!({ "type": if is_ip(address) { "IPAddress" } else { "Hostname" }, "value": address });
                json!({
                    "conditions": writer.conditions(conditions, current),
                    "listeners": writer.listeners(listeners, current),
                    "addresses": Value::from_iter(addresses.iter().map(entry)),
                    "attachedListenerSets": listener_sets,
                })
            }
            StatusDetails::ListenerSet { conditions, listeners } => json!({
                "conditions": writer.conditions(conditions, current),
                "listeners": writer.listeners(listeners, current),
            }),
            StatusDetails::Route { parents } => {
                json!({ "parents": writer.parents("parentRef", parents, &current["parents"]) })
            }
            StatusDetails::Policy { ancestors } => {
                json!({ "ancestors": writer.parents("ancestorRef", ancestors, &current["ancestors"]) })
            }
            StatusDetails::Ingress { addresses } => {
                let entry = |address: &String| {
                    if is_ip(address) { json!({ "ip": address }) } else { json!({ "hostname": address }) }
                };
                json!({ "loadBalancer": { "ingress": Value::from_iter(addresses.iter().map(entry)) } })
            }
        };
        changes(&patch, current).then_some(patch)
    }
}

fn is_ip(address: &str) -> bool {
    address.parse::<IpAddr>().is_ok()
}

/// Returns whether a merge patch would change `current`. An empty list equals an absent list.
fn changes(patch: &Value, current: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields.iter().any(|(key, value)| changes(value, &current[key])),
        Value::Array(list) => list != items(current),
        scalar => scalar != current,
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

struct ConditionWriter<'a> {
    generation: i64,
    now: &'a str,
    other_parents: Option<&'a OtherParents>,
}

impl ConditionWriter<'_> {
    /// The conditions that this controller sets only while they are true, and must therefore also remove.
    const TRANSIENT_TYPES: [&'static str; 3] =
        ["PartiallyInvalid", "OverlappingTLSConfig", "InsecureFrontendValidationMode"];

    fn conditions(&self, conditions: &[Condition], current: &Value) -> Value {
        let mut list = items(&current["conditions"]).to_vec();
        list.retain(|old| {
            conditions.iter().any(|new| old["type"] == new.r#type)
                || Self::TRANSIENT_TYPES.iter().all(|name| old["type"] != *name)
        });
        for condition in conditions {
            let status = if condition.is_true { "True" } else { "False" };
            upsert(
                &mut list,
                |old| old["type"] == condition.r#type,
                |old| {
                    let since = old["lastTransitionTime"].as_str().filter(|_| old["status"] == status);
                    json!({
                        "type": condition.r#type,
                        "status": status,
                        "reason": condition.reason,
                        "message": condition.message,
                        "observedGeneration": self.generation,
                        "lastTransitionTime": since.unwrap_or(self.now),
                    })
                },
            );
        }
        list.into()
    }

    fn listeners(&self, listeners: &[ListenerStatus], current: &Value) -> Value {
        let entry = |listener: &ListenerStatus| {
            let old = items(&current["listeners"]).iter().find(|old| old["name"] == listener.name);
            let kinds = listener
                .supported_kinds
                .iter()
                .map(|kind| json!({ "group": GATEWAY_GROUP, "kind": kind.name() }));
            json!({
                "name": listener.name,
                "supportedKinds": Value::from_iter(kinds),
                "attachedRoutes": listener.attached_routes,
                "conditions": self.conditions(&listener.conditions, old.unwrap_or(&Value::Null)),
            })
        };
        listeners.iter().map(entry).collect()
    }

    fn parents(&self, key: &str, parents: &[ParentStatus], current: &Value) -> Value {
        let references: Vec<Value> = parents.iter().map(|status| json!(status.parent)).collect();
        let is_ours = |entry: &Value| {
            entry["controllerName"] == GATEWAY_CONTROLLER
                && !self.other_parents.is_some_and(|others| others.contains(&entry[key]))
        };
        let mut list = items(current).to_vec();
        list.retain(|old| !is_ours(old) || references.contains(&old[key]));
        for (status, reference) in parents.iter().zip(&references) {
            upsert(
                &mut list,
                |old| is_ours(old) && old[key] == *reference,
                |old| {
                    let conditions = self.conditions(&status.conditions, old);
                    json!({ key: reference, "controllerName": GATEWAY_CONTROLLER, "conditions": conditions })
                },
            );
        }
        list.into()
    }
}

/// Replaces an entry in place, or appends it. If the order changed, two controllers could reorder a shared list
/// forever.
fn upsert(list: &mut Vec<Value>, is_entry: impl Fn(&Value) -> bool, build: impl FnOnce(&Value) -> Value) {
    match list.iter_mut().find(|old| is_entry(old)) {
        Some(old) => *old = build(old),
        None => list.push(build(&Value::Null)),
    }
}

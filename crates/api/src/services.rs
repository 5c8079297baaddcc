//! Registered instances and their changes: `/v1/services`, `/v1/watch` and `/v1/events`.

use std::{borrow::Cow, collections::BTreeMap};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::{
    macros::{requests, responses},
    problem::Problem,
    schema::{DURATION_PATTERN, Duration, NAME_PATTERN},
};

pub mod operations {
    use super::{Event, Heartbeat, Instance, PastEvent, SetReplacement};
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<Instance<'static>>> = Operation::new("GET", "/v1/services");
    pub const REGISTER: Operation<Instance<'static>> = Operation::new("POST", "/v1/services");
    pub const GET: Operation<Instance<'static>, 1> = Operation::new("GET", "/v1/services/{id}");
    pub const DEREGISTER: Operation<(), 1> = Operation::new("DELETE", "/v1/services/{id}");
    pub const REPLACE_SET: Operation<SetReplacement, 1> =
        Operation::new("PUT", "/v1/services/{name}/instances");
    pub const HEARTBEAT: Operation<Heartbeat, 1> = Operation::new("PUT", "/v1/services/{id}/heartbeat");
    pub const DISABLE: Operation<(), 1> = Operation::new("PUT", "/v1/services/{id}/disabled");
    pub const ENABLE: Operation<(), 1> = Operation::new("DELETE", "/v1/services/{id}/disabled");
    pub const EVENTS: Operation<Vec<PastEvent>> = Operation::new("GET", "/v1/events");
    pub const WATCH: Operation<Event> = Operation::new("GET", "/v1/watch");
}

/// Maximum number of instances in an [`InstanceSet`].
pub const SET_INSTANCES_MAX: usize = 10_000;

requests! {
    /// An instance to register.
    #[schemars(extend("examples" = [{ "name": "api", "address": "10.0.0.5:9000", "id": "api-1", "ttl": "10s" }]))]
    pub struct Registration <= v1::RegisterRequest {
        /// The name of the service.
        #[schemars(extend("pattern" = NAME_PATTERN))]
        pub name: String,
        /// The address, as `host:port`.
        pub address: String,
        /// The instance's id. By default an id is generated, so a repeated call registers another instance.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 1, max = 255))]
        pub id: Option<String>,
        /// The instance expires after this time without a heartbeat: 1s to 24h, 30s by default. `0s` disables expiry.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("pattern" = DURATION_PATTERN))]
        pub ttl: Option<String> => ttl_ms,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(range(min = 1, max = 65535))]
        pub weight: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("maxProperties" = 64))]
        pub metadata: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(length(max = 64))]
        pub tags: Option<Vec<String>>,
        /// The zone in which the instance runs. It is stored as the metadata `zone`.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("pattern" = NAME_PATTERN))]
        pub zone: Option<String>,
    }

    /// All instances of a service's set. An empty list removes the set.
    #[schemars(extend("examples" = [{ "instances": [{ "address": "10.0.0.5:9000" }] }]))]
    pub struct InstanceSet <= v1::ReplaceInstancesRequest(name) {
        #[schemars(length(max = SET_INSTANCES_MAX))]
        pub instances: Vec<SetMember>,
    }

    /// An instance of a set. Its id is `set:NAME:ADDRESS`, and it never expires.
    pub struct SetMember <= v1::SetMember {
        /// The address, as `host:port`.
        pub address: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(range(min = 1, max = 65535))]
        pub weight: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("maxProperties" = 64))]
        pub metadata: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(length(max = 64))]
        pub tags: Option<Vec<String>>,
        /// The zone in which the instance runs. It is stored as the metadata `zone`.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("pattern" = NAME_PATTERN))]
        pub zone: Option<String>,
    }

    /// A request to disable an instance.
    pub struct Disabled {
        /// How long the instance stays disabled; by default until it is enabled again.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "Duration")]
        pub r#for: Option<String> as "for",
    }
}

responses! {
    /// A registered instance of a service.
    pub struct Instance<'a> {
        pub id: Cow<'a, str>,
        /// The name of the service.
        pub name: Cow<'a, str>,
        pub address: Cow<'a, str>,
        #[schemars(with = "Duration")]
        pub ttl: String,
        pub weight: u32,
        pub metadata: Cow<'a, BTreeMap<String, String>>,
        pub tags: Cow<'a, [String]>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub zone: Option<Cow<'a, str>>,
        /// The log index at which the instance was registered.
        pub epoch: u64,
        /// The time until the instance expires unless it sends a heartbeat. Null if it never expires.
        pub expires_in_ms: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub held_back: Option<HeldBack>,
        /// The Raft log index of the registry change that this response reports.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub index: Option<u64>,
        /// Set if the gateway document does not use the instance's service. Lists and events omit the warning.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub warning: Option<String>,
    }

    /// The reason why an instance receives no new requests.
    #[schemars(inline)]
    pub struct HeldBack {
        #[schemars(extend("enum" = ["disabled", "address taken", "check failed"]))]
        pub reason: String,
        /// The time at which the instance receives requests again. Null if no end is set.
        #[schemars(extend("format" = "date-time"))]
        pub until: Option<String>,
    }

    /// The result of replacing a service's instance set.
    pub struct SetReplacement => v1::ReplaceInstancesReply {
        /// The number of new or changed instances.
        pub registered: u64,
        /// The number of removed instances.
        pub removed: u64,
        pub index: u64,
    }

    /// The acknowledgement of a heartbeat.
    pub struct Heartbeat {
        /// The log index at which the instance was registered.
        pub epoch: u64,
        /// The time until the instance expires unless it sends another heartbeat. Null if it never expires.
        pub expires_in_ms: Option<u64>,
        /// Reserved. Nodes do not send this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub held_back: Option<HeldBack>,
        pub index: u64,
    }

    /// All instances of the watched services, as of one Raft log index.
    pub struct Snapshot<'a> {
        pub index: u64,
        /// The current version of the document, if all services are watched.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub config_version: Option<u64>,
        pub instances: Vec<Instance<'a>>,
    }

    /// The activation of a version of the document.
    pub struct ConfigChange {
        pub version: u64,
        pub index: u64,
    }

    /// A recent change of the registry, the document, or the health of an endpoint or a node as this node sees it.
    pub struct PastEvent {
        /// The index of the change. A change of health has the index of the change before it.
        pub index: u64,
        /// The time at which this node applied the change.
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        #[schemars(extend("enum" = ["registered", "updated", "deregistered", "expired", "config", "decision", "down", "up", "unreachable", "stopped", "reachable"]))]
        pub event: String,
        /// The version of the document, if the event is `config`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub version: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub instance: Option<InstanceSummary>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub decision: Option<crate::rollouts::Decision>,
        /// The endpoint, if the event is `down` or `up`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub endpoint: Option<EndpointChange>,
        /// The name of the other node, if the event is `unreachable`, `stopped` or `reachable`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub node: Option<String>,
    }

    #[schemars(inline)]
    #[non_exhaustive]
    pub struct EndpointChange {
        pub service: String,
        pub address: String,
        /// The reason why the endpoint is down.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
    }

    #[schemars(inline)]
    pub struct InstanceSummary {
        pub id: String,
        pub name: String,
        pub address: String,
    }
}

/// A server-sent event of `/v1/watch`.
#[derive(JsonSchema)]
pub struct Event {
    /// The index of the event, after which a watcher can resume.
    #[schemars(with = "String", skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[schemars(extend("enum" = ["snapshot", "registered", "updated", "deregistered", "expired", "config", "end"]))]
    pub event: String,
    /// The event's JSON payload, which depends on the event type: a `Snapshot` for `snapshot`, a
    /// `ConfigChange` for `config`, a `Problem` for `end`, and otherwise an `Instance`.
    #[schemars(schema_with = "event_data")]
    pub data: String,
}

fn event_data(generator: &mut SchemaGenerator) -> Schema {
    let kinds = [
        generator.subschema_for::<Snapshot<'_>>(),
        generator.subschema_for::<Instance<'_>>(),
        generator.subschema_for::<ConfigChange>(),
        generator.subschema_for::<Problem>(),
    ];
    json_schema!({ "type": "string", "contentMediaType": "application/json", "contentSchema": { "anyOf": kinds } })
}

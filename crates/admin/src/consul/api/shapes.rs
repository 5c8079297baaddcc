//! Renders instances, checks and nodes in Consul's JSON format.
//!
//! An instance's Consul node is its host, so that every gogate node gives the same response. Only
//! `catalog/register` names another node. Probe requests are never rendered, because their headers may contain secrets.

use gogate_cluster::{
    Member,
    state::{Agent, CheckKind, CheckStatus, HoldReason, Instance, InstanceHealth, ProbeProtocol},
};
use serde_json::{Value, json};

use crate::consul::{DATACENTER, host_and_port};

const ALL_CHECK_STATUSES: [CheckStatus; 3] =
    [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical];

/// The Consul version that the agent reports. Clients use it to decide which calls are available.
const REPORTED_CONSUL_VERSION: &str = "1.15.0";

/// The fields that describe a health check in a Consul response, apart from those about its node and service.
struct CheckView<'a> {
    id: &'a str,
    name: &'a str,
    kind: &'a str,
    status: CheckStatus,
    notes: &'a str,
    output: &'a str,
}

pub(super) fn status_name(status: CheckStatus) -> &'static str {
    match status {
        CheckStatus::Passing => "passing",
        CheckStatus::Warning => "warning",
        CheckStatus::Critical => "critical",
    }
}

pub(super) fn parse_status(text: &str) -> Option<CheckStatus> {
    ALL_CHECK_STATUSES.into_iter().find(|status| status_name(*status) == text)
}

/// Returns the id of the synthetic check that represents the TTL of an instance registered by gogate's own
/// API.
pub(super) fn implied_ttl_check_id(listed: &InstanceHealth) -> Option<String> {
    (listed.checks().is_empty() && listed.instance.ttl_ms > 0)
        .then(|| format!("service:{}", listed.instance.id))
}

pub(super) fn node_json(name: &str, host: &str) -> Value {
    json!({
        "ID": "", "Node": name, "Address": host, "Datacenter": DATACENTER,
        "TaggedAddresses": { "lan": host, "wan": host }, "Meta": {}, "CreateIndex": 1, "ModifyIndex": 1,
    })
}

/// Returns the name of the Consul node that has the instance.
pub(super) fn node_name(listed: &InstanceHealth) -> &str {
    match listed.consul().and_then(|details| details.agent.as_ref()) {
        Some(Agent::External { name, .. }) => name,
        _ => host_and_port(&listed.instance.address).0,
    }
}

pub(super) fn instance_node_json(listed: &InstanceHealth) -> Value {
    let Some(Agent::External { name, address, metadata }) =
        listed.consul().and_then(|details| details.agent.as_ref())
    else {
        return node_json(node_name(listed), node_name(listed));
    };
    let mut node = node_json(name, address);
    node["Meta"] = json!(metadata);
    if let Some(details) = listed.consul().filter(|details| !details.tagged_addresses.node.is_empty()) {
        node["TaggedAddresses"] = json!(details.tagged_addresses.node);
    }
    node
}

fn service_addresses_json(listed: &InstanceHealth) -> Value {
    let addresses = listed.consul().into_iter().flat_map(|details| &details.tagged_addresses.service);
    Value::Object(
        addresses
            .map(|(tag, (host, port))| (tag.clone(), json!({ "Address": host, "Port": port })))
            .collect(),
    )
}

/// Renders the check `serfHealth` of a node, which always passes.
pub(super) fn node_check_json(node: &str) -> Value {
    json!({
        "Node": node, "CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "passing", "Notes": "", "Output": "",
        "ServiceID": "", "ServiceName": "", "ServiceTags": [], "Type": "", "Definition": {}, "CreateIndex": 1, "ModifyIndex": 1,
    })
}

/// Renders an instance for `agent/health`.
pub(super) fn agent_health_json(listed: &InstanceHealth) -> Value {
    json!({ "AggregatedStatus": status_name(listed.status()), "Service": service_json(listed), "Checks": checks_json(listed) })
}

pub(super) fn member_json(member: &Member) -> Value {
    let (host, port) = host_and_port(&member.peer);
    json!({ "Name": member.name, "Addr": host, "Port": port, "Tags": { "dc": DATACENTER, "role": "consul" }, "Status": 1 })
}

pub(super) fn agent_json(own: &Member, build: &str) -> Value {
    json!({
        "Config": {
            "Datacenter": DATACENTER, "PrimaryDatacenter": DATACENTER, "NodeName": own.name, "NodeID": own.id.to_string(),
            "Server": true, "Version": REPORTED_CONSUL_VERSION, "Revision": format!("gogate {build}"),
        },
        "DebugConfig": {}, "Member": member_json(own), "Meta": {}, "Stats": {},
    })
}

/// Renders an instance for the agent and health APIs.
pub(super) fn service_json(listed: &InstanceHealth) -> Value {
    let Instance { id, name, address, weight, metadata, tags, epoch, .. } = &*listed.instance;
    let (host, port) = host_and_port(address);
    json!({
        "ID": listed.plain_id(id), "Service": name, "Tags": tags, "Meta": metadata, "Address": host, "Port": port,
        "Weights": { "Passing": weight, "Warning": listed.warning_weight() }, "EnableTagOverride": false, "Kind": "",
        "TaggedAddresses": service_addresses_json(listed), "Datacenter": DATACENTER, "CreateIndex": epoch, "ModifyIndex": epoch,
    })
}

/// Renders an instance for the catalog API.
pub(super) fn catalog_service_json(listed: &InstanceHealth) -> Value {
    let Instance { id, name, address, weight, metadata, tags, epoch, .. } = &*listed.instance;
    let (host, port) = host_and_port(address);
    let node = instance_node_json(listed);
    json!({
        "ID": "", "Node": node["Node"], "Address": node["Address"], "Datacenter": DATACENTER,
        "TaggedAddresses": node["TaggedAddresses"], "NodeMeta": node["Meta"], "ServiceTaggedAddresses": service_addresses_json(listed),
        "ServiceKind": "", "ServiceID": listed.plain_id(id), "ServiceName": name, "ServiceTags": tags, "ServiceMeta": metadata,
        "ServiceAddress": host, "ServicePort": port, "ServiceWeights": { "Passing": weight, "Warning": listed.warning_weight() },
        "ServiceEnableTagOverride": false, "CreateIndex": epoch, "ModifyIndex": epoch,
    })
}

/// Renders an instance with its node and checks. The first check is always the node's `serfHealth`.
pub(super) fn health_json(listed: &InstanceHealth) -> Value {
    let mut of_node = node_check_json(node_name(listed));
    (of_node["CreateIndex"], of_node["ModifyIndex"]) =
        (json!(listed.instance.epoch), json!(listed.instance.epoch));
    let checks: Vec<Value> = [of_node].into_iter().chain(checks_json(listed)).collect();
    json!({ "Node": instance_node_json(listed), "Service": service_json(listed), "Checks": checks })
}

/// Renders an instance's registered health checks, plus synthetic checks for its TTL and for any reason, such
/// as maintenance, why it receives no new requests.
pub(super) fn checks_json(listed: &InstanceHealth) -> Vec<Value> {
    let mut all = Vec::new();
    for check in listed.checks() {
        let definition = &check.definition;
        let kind = match &definition.kind {
            CheckKind::Ttl(_) => "ttl",
            CheckKind::Probe(probe) => match probe.protocol {
                ProbeProtocol::Tcp => "tcp",
                ProbeProtocol::Http { .. } => "http",
                ProbeProtocol::Grpc { .. } => "grpc",
            },
        };
        let view = CheckView::new(&definition.id, &definition.name, kind, check.status);
        all.push(CheckView { notes: &definition.notes, output: &check.output, ..view }.render(listed));
    }
    let Instance { id, name, .. } = &*listed.instance;
    if let Some(id) = implied_ttl_check_id(listed) {
        all.push(
            CheckView::new(&id, &format!("Service '{name}' check"), "ttl", CheckStatus::Passing)
                .render(listed),
        );
    }
    match listed.other_hold() {
        None => {}
        // Clients recognize maintenance mode by this check id and name.
        Some(HoldReason::Disabled) => {
            let id = format!("_service_maintenance:{id}");
            let view = CheckView::new(&id, "Service Maintenance Mode", "maintenance", CheckStatus::Critical);
            all.push(CheckView { notes: listed.note.as_deref().unwrap_or_default(), ..view }.render(listed));
        }
        Some(reason) => {
            let id = format!("_held_back:{id}");
            let view = CheckView::new(&id, "Held back", "", CheckStatus::Critical);
            all.push(CheckView { output: reason.word(), ..view }.render(listed));
        }
    }
    all
}

impl<'a> CheckView<'a> {
    fn new(id: &'a str, name: &'a str, kind: &'a str, status: CheckStatus) -> Self {
        Self { id, name, kind, status, notes: "", output: "" }
    }

    fn render(&self, listed: &InstanceHealth) -> Value {
        let Instance { id, name, tags, epoch, .. } = &*listed.instance;
        json!({
            "Node": node_name(listed), "CheckID": listed.plain_id(self.id), "Name": self.name, "Status": status_name(self.status),
            "Notes": self.notes, "Output": self.output, "ServiceID": listed.plain_id(id), "ServiceName": name, "ServiceTags": tags,
            "Type": self.kind, "Definition": {}, "CreateIndex": epoch, "ModifyIndex": epoch,
        })
    }
}

//! Instances, checks and nodes in the JSON of Consul.
//!
//! The node of an instance is its host, so that it is the same whichever gogate node is asked. Invariant: nothing of a probe's
//! request is shown, for its headers may be secrets.

use gogate_cluster::{
    Member,
    state::{CheckKind, CheckStatus, HoldReason, Instance, Listed, ProbeProtocol},
};
use serde_json::{Value, json};

use crate::control::consul::{DATACENTER, host_and_port};

const STATUSES: [CheckStatus; 3] = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical];

/// The release of Consul whose API this follows: clients choose their calls by it.
const VERSION: &str = "1.15.0";

/// What a check shows beside its instance.
struct Shown<'a> {
    id: &'a str,
    name: &'a str,
    kind: &'a str,
    status: CheckStatus,
    notes: &'a str,
    output: &'a str,
}

pub(super) fn word(status: CheckStatus) -> &'static str {
    match status {
        CheckStatus::Passing => "passing",
        CheckStatus::Warning => "warning",
        CheckStatus::Critical => "critical",
    }
}

pub(super) fn status_of(text: &str) -> Option<CheckStatus> {
    STATUSES.into_iter().find(|status| word(*status) == text)
}

/// The id of the check that stands for the TTL of an instance which was registered by gogate's own API.
pub(super) fn implied_check(listed: &Listed) -> Option<String> {
    (listed.checks().is_empty() && listed.instance.ttl_ms > 0)
        .then(|| format!("service:{}", listed.instance.id))
}

pub(super) fn node(name: &str, host: &str) -> Value {
    json!({
        "ID": "", "Node": name, "Address": host, "Datacenter": DATACENTER,
        "TaggedAddresses": { "lan": host, "wan": host }, "Meta": {}, "CreateIndex": 1, "ModifyIndex": 1,
    })
}

pub(super) fn member(member: &Member) -> Value {
    let (host, port) = host_and_port(&member.peer);
    json!({ "Name": member.name, "Addr": host, "Port": port, "Tags": { "dc": DATACENTER, "role": "consul" }, "Status": 1 })
}

pub(super) fn agent(own: &Member, build: &str) -> Value {
    json!({
        "Config": {
            "Datacenter": DATACENTER, "PrimaryDatacenter": DATACENTER, "NodeName": own.name, "NodeID": own.id.to_string(),
            "Server": true, "Version": VERSION, "Revision": format!("gogate {build}"),
        },
        "DebugConfig": {}, "Member": member(own), "Meta": {}, "Stats": {},
    })
}

/// As the agent and the health of a service have it.
pub(super) fn service(listed: &Listed) -> Value {
    let Instance { id, name, address, weight, metadata, tags, epoch, .. } = &*listed.instance;
    let (host, port) = host_and_port(address);
    json!({
        "ID": id, "Service": name, "Tags": tags, "Meta": metadata, "Address": host, "Port": port,
        "Weights": { "Passing": weight, "Warning": 1 }, "EnableTagOverride": false, "Kind": "", "TaggedAddresses": {},
        "Datacenter": DATACENTER, "CreateIndex": epoch, "ModifyIndex": epoch,
    })
}

/// As the catalog has it.
pub(super) fn catalog_service(listed: &Listed) -> Value {
    let Instance { id, name, address, weight, metadata, tags, epoch, .. } = &*listed.instance;
    let (host, port) = host_and_port(address);
    json!({
        "ID": "", "Node": host, "Address": host, "Datacenter": DATACENTER,
        "TaggedAddresses": { "lan": host, "wan": host }, "NodeMeta": {},
        "ServiceKind": "", "ServiceID": id, "ServiceName": name, "ServiceTags": tags, "ServiceMeta": metadata,
        "ServiceAddress": host, "ServicePort": port, "ServiceWeights": { "Passing": weight, "Warning": 1 },
        "ServiceEnableTagOverride": false, "CreateIndex": epoch, "ModifyIndex": epoch,
    })
}

/// With its node and all checks, of which the first is always the node's.
pub(super) fn health(listed: &Listed) -> Value {
    let (host, _) = host_and_port(&listed.instance.address);
    let mut of_node = Shown::new("serfHealth", "Serf Health Status", "", CheckStatus::Passing).of(listed);
    (of_node["ServiceID"], of_node["ServiceName"], of_node["ServiceTags"]) =
        (json!(""), json!(""), json!([]));
    let checks: Vec<Value> = [of_node].into_iter().chain(checks(listed)).collect();
    json!({ "Node": node(host, host), "Service": service(listed), "Checks": checks })
}

/// Its own checks, and those that stand for its TTL and for why it is held back.
pub(super) fn checks(listed: &Listed) -> Vec<Value> {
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
        let shown = Shown::new(&definition.id, &definition.name, kind, check.status);
        all.push(Shown { notes: &definition.notes, output: &check.output, ..shown }.of(listed));
    }
    let Instance { id, name, .. } = &*listed.instance;
    if let Some(id) = implied_check(listed) {
        all.push(Shown::new(&id, &format!("Service '{name}' check"), "ttl", CheckStatus::Passing).of(listed));
    }
    match listed.other_hold() {
        None => {}
        // Clients know maintenance by this id and this name.
        Some(HoldReason::Disabled) => {
            let id = format!("_service_maintenance:{id}");
            let shown = Shown::new(&id, "Service Maintenance Mode", "maintenance", CheckStatus::Critical);
            all.push(Shown { notes: listed.note.as_deref().unwrap_or_default(), ..shown }.of(listed));
        }
        Some(reason) => {
            let id = format!("_held_back:{id}");
            let shown = Shown::new(&id, "Held back", "", CheckStatus::Critical);
            all.push(Shown { output: reason.word(), ..shown }.of(listed));
        }
    }
    all
}

// === impl Shown ===

impl<'a> Shown<'a> {
    fn new(id: &'a str, name: &'a str, kind: &'a str, status: CheckStatus) -> Self {
        Self { id, name, kind, status, notes: "", output: "" }
    }

    fn of(&self, listed: &Listed) -> Value {
        let Instance { id, name, address, tags, epoch, .. } = &*listed.instance;
        json!({
            "Node": host_and_port(address).0, "CheckID": self.id, "Name": self.name, "Status": word(self.status),
            "Notes": self.notes, "Output": self.output, "ServiceID": id, "ServiceName": name, "ServiceTags": tags,
            "Type": self.kind, "Definition": {}, "CreateIndex": epoch, "ModifyIndex": epoch,
        })
    }
}

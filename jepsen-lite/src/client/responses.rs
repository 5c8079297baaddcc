//! Parses the responses and events of the admin API into the observations that the history records.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{events::ServerEvent, http::Response};
use crate::history::{Member, Observation, WatchEvent, content_hash};

/// Returns the id and content hash of an instance in the API's JSON format.
pub fn parse_instance(value: &Value) -> Option<(String, String)> {
    let text = |key: &str| value.get(key)?.as_str();
    let (id, name, address) = (text("id")?, text("name")?, text("address")?);
    let metadata: BTreeMap<&String, &Value> = value.get("metadata")?.as_object()?.iter().collect();
    let payload = metadata.values().map(|chunk| chunk.as_str()).collect::<Option<String>>()?;
    Some((id.to_owned(), content_hash([id, name, address, &payload])))
}

/// Parses the index and the instances of a list response.
pub fn parse_list_response(response: &Response) -> Option<Observation> {
    let index = response.header("x-gogate-index")?.parse().ok()?;
    Some(Observation::Instances { index, instances: parse_instances(&response.json()?)? })
}

/// Returns the content hashes by id from a JSON array of instances, or from an object that contains such an
/// array.
pub fn parse_instances(value: &Value) -> Option<BTreeMap<String, String>> {
    let list = match value {
        Value::Array(list) => list,
        Value::Object(object) => object.values().find_map(Value::as_array)?,
        _ => return None,
    };
    list.iter().map(parse_instance).collect()
}

/// Parses a server-sent event about instances. Returns `None` for other events.
pub fn parse_watch_event(event: &ServerEvent) -> Option<WatchEvent> {
    let data: Value = serde_json::from_str(&event.data).ok()?;
    match &*event.name {
        "snapshot" => Some(WatchEvent::Snapshot { instances: parse_instances(&data)? }),
        "registered" | "updated" => {
            let (id, content) = parse_instance(&data)?;
            Some(WatchEvent::Change { id, content: Some(content) })
        }
        "deregistered" | "expired" => {
            Some(WatchEvent::Change { id: parse_instance(&data)?.0, content: None })
        }
        _ => None,
    }
}

pub fn parse_leader(value: &Value) -> Option<Observation> {
    let nodes = value.get("nodes")?.as_array()?;
    let leader = value.get("leader")?;
    let name = nodes
        .iter()
        .find(|node| !leader.is_null() && node.get("id") == Some(leader))
        .and_then(|node| node.get("name")?.as_str())
        .map(str::to_owned);
    let id = leader.as_u64();
    Some(Observation::Leader {
        // Fall back to the id if the leader is missing from the member list.
        leader: name.or_else(|| id.map(|id| format!("#{id}"))),
        id,
        term: value.get("term")?.as_u64()?,
        applied: value.get("applied")?.as_u64()?,
    })
}

pub fn parse_members(value: &Value) -> Option<BTreeMap<u64, Member>> {
    let member = |node: &Value| {
        let text = |key: &str| node.get(key)?.as_str();
        let member = Member { name: text("name")?.to_owned(), voter: text("role")? == "voter" };
        Some((node.get("id")?.as_u64()?, member))
    };
    value.get("nodes")?.as_array()?.iter().map(member).collect()
}

/// Returns the first word in `document` that starts with [`DOCUMENT_MARKER_PREFIX`].
pub fn find_marker(document: &str) -> Option<String> {
    let rest = &document[document.find(DOCUMENT_MARKER_PREFIX)?..];
    let end = rest.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    Some(rest[..end.unwrap_or(rest.len())].to_owned())
}

/// The prefix of every marker. A marker is a unique string that identifies one gateway document.
pub const DOCUMENT_MARKER_PREFIX: &str = "marker-";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_marker_is_found_in_yaml_and_in_json() {
        assert_eq!(find_marker("{\"marker-c1-2\":{}}").as_deref(), Some("marker-c1-2"));
        assert_eq!(find_marker("services:\n  marker-c1-2: {}").as_deref(), Some("marker-c1-2"));
        assert_eq!(find_marker("services: {}"), None);
    }

    #[test]
    fn leader_id_is_resolved_to_its_name() {
        let status = json!({ "leader": 2, "term": 3, "applied": 4, "nodes": [{ "id": 2, "name": "n2" }] });
        let seen = Observation::Leader { leader: Some("n2".to_owned()), id: Some(2), term: 3, applied: 4 };
        assert_eq!(parse_leader(&status), Some(seen));
        let nobody = json!({ "leader": null, "term": 3, "applied": 4, "nodes": [{ "id": 2, "name": "n2" }] });
        assert_eq!(
            parse_leader(&nobody),
            Some(Observation::Leader { leader: None, id: None, term: 3, applied: 4 })
        );
    }
}

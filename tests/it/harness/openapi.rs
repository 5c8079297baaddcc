//! Validates the admin API responses that tests receive against the OpenAPI document.
//!
//! An undocumented property fails the test, although real clients must ignore unknown properties.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{LazyLock, Mutex},
};

use gogate::control::admin::{calls::CALLS, openapi::describe};
use serde_json::{Map, Value};

use super::Response;
use crate::json_schema::Schema;

/// The OpenAPI document, with `additionalProperties: false` as the default for object schemas.
pub static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document = describe(CALLS, "");
    forbid_additional_properties(&mut document);
    document
});

static SCHEMAS: LazyLock<Schema> = LazyLock::new(|| Schema::new(DOCUMENT.clone()));

/// The addresses of the admin APIs whose responses are validated.
static VALIDATED_ADMIN_ADDRESSES: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());

fn forbid_additional_properties(schema: &mut Value) {
    match schema {
        Value::Object(rules) => {
            rules.values_mut().for_each(forbid_additional_properties);
            if rules.contains_key("properties") {
                rules.entry("additionalProperties").or_insert(false.into());
            }
        }
        Value::Array(items) => items.iter_mut().for_each(forbid_additional_properties),
        _ => {}
    }
}

/// Returns the target of the value's `$ref`, or the value itself if it has none.
pub fn resolved(value: &Value) -> &Value {
    match value["$ref"].as_str() {
        Some(reference) => {
            DOCUMENT.pointer(&reference[1..]).unwrap_or_else(|| panic!("{reference} is not there"))
        }
        None => value,
    }
}

/// Returns the operations for a request path, or `None` if the path is undocumented.
fn operations_for_path(path: &str) -> Option<&'static Map<String, Value>> {
    let fits = |template: &str| {
        let parts = template.split('/').zip(path.split('/'));
        template.split('/').count() == path.split('/').count()
            && parts.into_iter().all(|(own, part)| own.starts_with('{') || own == part)
    };
    let paths = DOCUMENT["paths"].as_object().unwrap();
    // A literal path takes precedence over a template.
    let found = paths.get(path).or_else(|| paths.iter().find(|(own, _)| fits(own)).map(|(_, found)| found));
    found.and_then(Value::as_object)
}

/// Enables OpenAPI validation for responses from `admin`.
pub fn enable_validation_for(admin: SocketAddr) {
    VALIDATED_ADMIN_ADDRESSES.lock().unwrap().insert(admin);
}

/// Panics if the response to a documented operation does not conform to the OpenAPI document.
#[track_caller]
pub fn check(address: SocketAddr, method: &str, target: &str, sent: &str, response: &Response) {
    if !VALIDATED_ADMIN_ADDRESSES.lock().unwrap().contains(&address) {
        return;
    }
    if let Some(why) = find_openapi_violation(method, target, sent, response) {
        panic!("{method} {target}: {} {}\nby openapi.json: {why}", response.status, response.text());
    }
}

fn find_openapi_violation(method: &str, target: &str, sent: &str, response: &Response) -> Option<String> {
    let call = operations_for_path(target.split('?').next().unwrap())?.get(&method.to_ascii_lowercase())?;
    let Some(documented) = call["responses"].get(response.status.to_string()).map(resolved) else {
        return Some("undocumented status".into());
    };
    let headers = documented["headers"].as_object().into_iter().flatten();
    let mut headers = headers.filter(|(_, header)| resolved(header)["required"] == true);
    if let Some((name, _)) = headers.find(|(name, _)| response.header(&name.to_ascii_lowercase()).is_none()) {
        return Some(format!("there is no {name}"));
    }
    let kind = response.header("content-type").unwrap_or_default().split(';').next().unwrap();
    let wrong = match documented["content"].as_object() {
        None => (!response.body.is_empty()).then(|| "undocumented body".to_owned()),
        Some(kinds) if !kinds.contains_key(kind) => Some(format!("undocumented content type `{kind}`")),
        Some(kinds) if kind.ends_with("json") => {
            SCHEMAS.refusal_at("", &kinds[kind]["schema"], &response.json())
        }
        Some(_) => None,
    };
    // A request body that the server accepted must also conform to the document.
    wrong.or_else(|| {
        let schema = resolved(&call["requestBody"])["content"]["application/json"].get("schema")?;
        let sent = serde_json::from_str(sent).ok().filter(|_| response.status < 300)?;
        SCHEMAS.refusal_at("the request", schema, &sent)
    })
}

/// Panics unless a `/v1/watch` event conforms to its OpenAPI schema.
#[track_caller]
pub fn check_event(name: &str, data: &Value) {
    let schema = match name {
        "snapshot" => "Snapshot",
        "config" => "ConfigChange",
        "end" => "Problem",
        _ => "Instance",
    };
    let violation = SCHEMAS.refusal_at("", &DOCUMENT["components"]["schemas"][schema], data);
    assert_eq!(violation, None, "{name}: {data}");
}

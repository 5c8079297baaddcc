//! The JSON Schema generator for the OpenAPI document, and types that exist only for their schema.

use std::collections::BTreeMap;

use schemars::{
    JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings, transform::RecursiveTransform,
};
use serde_json::Value;

pub(crate) const NAME_PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$";
pub(crate) const DURATION_PATTERN: &str = r"^([0-9]+(\.[0-9]{1,9})?(ms|s|m|h))+$";

/// The id of a node.
#[derive(JsonSchema)]
pub struct Id(#[schemars(range(min = 1))] pub u64);

#[derive(JsonSchema)]
#[schemars(extend("pattern" = DURATION_PATTERN, "examples" = ["250ms", "5s"]))]
pub struct Duration(pub String);

/// The number of responses by status code.
#[derive(JsonSchema)]
pub struct Codes(pub BTreeMap<String, u64>);

#[derive(JsonSchema)]
#[schemars(inline, extend("format" = "binary"))]
pub struct Binary(pub String);

#[derive(JsonSchema)]
#[schemars(inline)]
pub struct AnyObject {}

/// Returns a generator whose definitions belong under `components.schemas` of an OpenAPI 3.1 document.
#[must_use]
pub fn generator() -> SchemaGenerator {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    settings.with_transform(RecursiveTransform(use_openapi_formats)).into_generator()
}

/// Replaces Rust's number formats, because OpenAPI 3.1 defines no unsigned formats.
fn use_openapi_formats(schema: &mut Schema) {
    match schema.get("format").and_then(Value::as_str) {
        Some("uint" | "uint64") => schema.insert("format".into(), "int64".into()),
        Some("uint8" | "uint16" | "uint32" | "double") => schema.remove("format"),
        _ => None,
    };
}

/// Removes `null` from the type of each field that a response omits when the field is `None`.
pub(crate) fn forbid_null_in_optional_fields(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        if field["type"][1] == "null" && !required.iter().any(|required| required == name) {
            field["type"] = field["type"][0].take();
        }
    }
}

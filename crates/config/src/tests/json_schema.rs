//! A minimal JSON Schema (draft 2020-12) validator for testing the document schema and the OpenAPI
//! description. It panics on unsupported keywords.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde_json::{Map, Value};

/// A JSON Schema with a cache of its compiled patterns.
pub struct Schema {
    root: Value,
    patterns: Mutex<BTreeMap<String, regex::Regex>>,
}

impl Schema {
    pub fn new(root: Value) -> Self {
        Self { root, patterns: Mutex::default() }
    }

    /// Describes the first schema violation in `value`, or returns `None` if it is valid.
    pub fn refusal(&self, value: &Value) -> Option<String> {
        self.refusal_at("", &self.root, value)
    }

    /// Validates `value` against a subschema. `path` locates the value in error messages.
    pub fn refusal_at(&self, path: &str, schema: &Value, value: &Value) -> Option<String> {
        let rules = match schema {
            Value::Object(rules) => rules,
            other => return (*other != Value::Bool(true)).then(|| format!("{path}: nothing may be here")),
        };
        rules.iter().find_map(|(keyword, rule)| {
            let inner = match (keyword.as_str(), value) {
                ("$ref", _) => {
                    let place = rule.as_str().and_then(|rule| rule.strip_prefix('#')).unwrap();
                    self.refusal_at(path, self.root.pointer(place).unwrap(), value)
                }
                ("items", Value::Array(items)) => items
                    .iter()
                    .enumerate()
                    .find_map(|(index, item)| self.refusal_at(&format!("{path}[{index}]"), rule, item)),
                ("properties", Value::Object(fields)) => {
                    let mut known =
                        fields.iter().filter_map(|(key, value)| Some((key, value, rule.get(key)?)));
                    known
                        .find_map(|(key, value, rule)| self.refusal_at(&format!("{path}.{key}"), rule, value))
                }
                ("additionalProperties", Value::Object(fields)) => {
                    let known = rules.get("properties").and_then(Value::as_object);
                    let is_other = |key: &String| known.is_none_or(|known| !known.contains_key(key));
                    let mut others = fields.iter().filter(|(key, _)| is_other(key));
                    others.find_map(|(key, value)| self.refusal_at(&format!("{path}.{key}"), rule, value))
                }
                ("propertyNames", Value::Object(fields)) => fields.keys().find_map(|key| {
                    self.refusal_at(&format!("{path}: the key {key}"), rule, &Value::from(key.as_str()))
                }),
                _ => None,
            };
            inner.or_else(|| {
                let fits = self.satisfies_keyword(keyword, rule, value);
                (!fits).then(|| format!("{path}: {value} does not fit {keyword}: {rule}"))
            })
        })
    }

    fn satisfies_keyword(&self, keyword: &str, rule: &Value, value: &Value) -> bool {
        let is = |kind: &Value| match kind.as_str().unwrap() {
            "null" => value.is_null(),
            "boolean" => value.is_boolean(),
            "number" => value.is_number(),
            "integer" => value.is_i64() || value.is_u64(),
            "string" => value.is_string(),
            "array" => value.is_array(),
            "object" => value.is_object(),
            other => panic!("there is no type `{other}`"),
        };
        match (keyword, value) {
            ("type", _) => rule.as_array().map_or_else(|| is(rule), |kinds| kinds.iter().any(is)),
            ("enum", _) => rule.as_array().unwrap().contains(value),
            ("minimum", Value::Number(_)) => value.as_f64() >= rule.as_f64(),
            ("maximum", Value::Number(_)) => value.as_f64() <= rule.as_f64(),
            ("minItems", Value::Array(items)) => items.len() as u64 >= rule.as_u64().unwrap(),
            ("maxItems", Value::Array(items)) => items.len() as u64 <= rule.as_u64().unwrap(),
            ("maxProperties", Value::Object(fields)) => fields.len() as u64 <= rule.as_u64().unwrap(),
            ("minLength", Value::String(text)) => text.chars().count() as u64 >= rule.as_u64().unwrap(),
            ("maxLength", Value::String(text)) => text.chars().count() as u64 <= rule.as_u64().unwrap(),
            ("required", Value::Object(fields)) => has_all_keys(fields, rule),
            ("pattern", Value::String(text)) => {
                let pattern = rule.as_str().unwrap();
                let mut patterns = self.patterns.lock();
                let built = patterns.entry(pattern.to_owned()).or_insert_with(|| pattern.parse().unwrap());
                built.is_match(text)
            }
            ("$schema" | "title" | "additionalProperties" | "items" | "properties" | "propertyNames", _) => {
                true
            }
            ("$ref" | "default" | "description" | "format" | "examples", _) => true,
            ("minimum" | "maximum" | "minItems" | "required" | "pattern", _) => true,
            ("maxItems" | "maxProperties" | "minLength" | "maxLength", _) => true,
            (other, _) => panic!("unsupported schema keyword `{other}`"),
        }
    }
}

fn has_all_keys(fields: &Map<String, Value>, keys: &Value) -> bool {
    keys.as_array().unwrap().iter().all(|key| fields.contains_key(key.as_str().unwrap()))
}

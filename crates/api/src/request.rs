//! The traits through which a node parses the JSON body of a request. `requests!` implements [`Request`] for each type.

use std::collections::BTreeMap;

use serde_json::Value;

/// The body of a request.
pub trait Request: Sized {
    /// The keys that the JSON object may have.
    const KEYS: &[&str];

    /// Reads all fields. A field that is missing or invalid gets its default, and `source` records the problem.
    fn read(source: &mut impl FieldSource) -> Self;

    /// Returns the keys of required strings that are empty, which is how a gRPC message represents a missing string.
    fn empty_required_strings(&self) -> impl Iterator<Item = &'static str>;
}

/// A JSON object that is being parsed, and that collects the problems of its fields.
pub trait FieldSource {
    /// Records a problem if the field `key` is missing or null.
    fn require(&mut self, key: &str);

    /// Removes the field `key` and converts it. Returns `None` if the field is missing or null. If `convert` rejects a
    /// value by returning it, this records a problem that names the `expected` type, and returns `None`.
    fn take<T>(&mut self, key: &str, expected: &str, convert: fn(Value) -> Result<T, Value>) -> Option<T>;

    /// Parses an item of the list `key`, and records its problems below the item's path.
    fn read_item<R: Request>(&mut self, key: &str, index: usize, item: Value) -> R;
}

/// The type of a field, which determines whether the field is required.
pub(crate) trait Field {
    fn read(source: &mut impl FieldSource, key: &str) -> Self;

    fn is_empty_string(&self) -> bool;
}

/// The type of a field's value.
pub(crate) trait FieldValue: Default {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self>;

    fn is_empty_string(&self) -> bool {
        false
    }
}

impl<T: FieldValue> Field for T {
    fn read(source: &mut impl FieldSource, key: &str) -> Self {
        source.require(key);
        T::take(source, key).unwrap_or_default()
    }

    fn is_empty_string(&self) -> bool {
        FieldValue::is_empty_string(self)
    }
}

impl<T: FieldValue> Field for Option<T> {
    fn read(source: &mut impl FieldSource, key: &str) -> Self {
        T::take(source, key)
    }

    fn is_empty_string(&self) -> bool {
        false
    }
}

impl FieldValue for String {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        source.take(key, "a string", into_string)
    }

    fn is_empty_string(&self) -> bool {
        self.is_empty()
    }
}

impl FieldValue for bool {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        source.take(key, "true or false", |value| value.as_bool().ok_or(value))
    }
}

impl FieldValue for u64 {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        source.take(key, "a whole number", |value| value.as_u64().ok_or(value))
    }
}

/// A larger number saturates, so that the handler's range check reports it.
impl FieldValue for u32 {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        u64::take(source, key).map(|number| number.try_into().unwrap_or(Self::MAX))
    }
}

impl FieldValue for Vec<String> {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        source
            .take(key, "a list of strings", |value| into_list(value)?.into_iter().map(into_string).collect())
    }
}

impl FieldValue for BTreeMap<String, String> {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        source.take(key, "an object of strings", |value| match value {
            Value::Object(map) => {
                map.into_iter().map(|(key, value)| Ok((key, into_string(value)?))).collect()
            }
            other => Err(other),
        })
    }
}

impl<R: Request> FieldValue for Vec<R> {
    fn take(source: &mut impl FieldSource, key: &str) -> Option<Self> {
        let items = source.take(key, "a list", into_list)?;
        Some(items.into_iter().enumerate().map(|(index, item)| source.read_item(key, index, item)).collect())
    }
}

fn into_string(value: Value) -> Result<String, Value> {
    match value {
        Value::String(text) => Ok(text),
        other => Err(other),
    }
}

fn into_list(value: Value) -> Result<Vec<Value>, Value> {
    match value {
        Value::Array(items) => Ok(items),
        other => Err(other),
    }
}

//! Builds and reads the metadata that accompanies an extension's messages.

use gogate_consumers::Consumer;
use gogate_proto::extensions::common::Metadata;
use prost_types::{ListValue, Struct, Value, value::Kind};
use serde_json::Map;

/// The namespace of the caller's identity.
const IDENTITY_NAMESPACE: &str = "gogate";

/// The namespace of the Endpoint Picker Protocol.
pub(super) const BALANCER_NAMESPACE: &str = "envoy.lb";
/// The name of the header and of the metadata in which a picker lists its endpoints.
pub(crate) const DESTINATION_KEY: &str = "x-gateway-destination-endpoint";
const SERVED_KEY: &str = "x-gateway-destination-endpoint-served";

/// What the earlier authentication policies have verified about the caller.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VerifiedIdentity<'a> {
    /// The name of an API key or a user.
    pub(crate) user: Option<&'a [u8]>,
    pub(crate) claims: Option<&'a Map<String, serde_json::Value>>,
    pub(crate) consumer: Option<&'a Consumer>,
}

impl VerifiedIdentity<'_> {
    /// Returns `None` if nothing is known about the caller.
    pub(crate) fn to_metadata(self) -> Option<Metadata> {
        let fields = [
            ("user", self.user.map(|user| String::from_utf8_lossy(user).as_ref().into())),
            ("claims", self.claims.map(|claims| Kind::StructValue(to_struct(claims)).into())),
            ("consumer", self.consumer.map(|consumer| Value::from(&*consumer.name))),
            ("plan", self.consumer.map(|consumer| Value::from(&*consumer.plan))),
        ];
        let fields =
            fields.into_iter().filter_map(|(name, value)| value.map(|value| (name.to_owned(), value)));
        let identity = Struct { fields: fields.collect() };
        (!identity.fields.is_empty()).then(|| in_namespace(IDENTITY_NAMESPACE, identity))
    }
}

/// Returns the comma-separated addresses that an endpoint picker has chosen.
pub(crate) fn picked_endpoints(metadata: &Struct) -> Option<&str> {
    let Some(Kind::StructValue(balancer)) = &metadata.fields.get(BALANCER_NAMESPACE)?.kind else {
        return None;
    };
    let Some(Kind::StringValue(addresses)) = &balancer.fields.get(DESTINATION_KEY)?.kind else { return None };
    Some(addresses)
}

/// Returns the metadata that reports to an endpoint picker which endpoint has responded.
pub(crate) fn served_by(address: &str) -> Metadata {
    in_namespace(BALANCER_NAMESPACE, Struct { fields: [(SERVED_KEY.to_owned(), address.into())].into() })
}

fn in_namespace(namespace: &str, fields: Struct) -> Metadata {
    Metadata { filter_metadata: [(namespace.to_owned(), fields)].into() }
}

fn to_struct(object: &Map<String, serde_json::Value>) -> Struct {
    Struct { fields: object.iter().map(|(name, value)| (name.clone(), to_value(value))).collect() }
}

/// The recursion is bounded, because `serde_json` limits the depth of what it parses.
fn to_value(value: &serde_json::Value) -> Value {
    Value::from(match value {
        serde_json::Value::Null => Kind::NullValue(0),
        serde_json::Value::Bool(value) => Kind::BoolValue(*value),
        serde_json::Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        serde_json::Value::String(text) => Kind::StringValue(text.clone()),
        serde_json::Value::Array(items) => {
            Kind::ListValue(ListValue { values: items.iter().map(to_value).collect() })
        }
        serde_json::Value::Object(object) => Kind::StructValue(to_struct(object)),
    })
}

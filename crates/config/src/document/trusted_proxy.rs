//! `trusted_proxies`: whose word about a client is believed, and in which header fields.

use http::{HeaderName, header};

use super::{
    super::{
        address::IpNetwork,
        field::Field,
        kind::{By, Kind, Shape, by, either, list, text_schema},
        table::{Table, open, section},
        yaml,
    },
    values::{HEADER, NETWORK},
};

section! {
    /// Proxies in front of the gateway.
    pub struct TrustedProxy => TrustedProxySpec {
        /// Their address, or a range of addresses.
        address: IpNetwork as Option<String> = open(NETWORK).required("add address: 10.0.0.0/8"),
        /// The `X-Forwarded-*` and `Forwarded` fields that they set beside `X-Forwarded-For`; by default all are believed.
        sets: Option<Vec<HeaderName>> = open(list("names of header fields", by(set_field, text_schema))),
    }
}

/// An address or a range, alone or with what the proxies there set.
pub(super) const TRUSTED_PROXY: By<TrustedProxy> =
    by(trusted_proxy, || either(NETWORK.schema(), TrustedProxy::schema())).or_section::<TrustedProxy>();

impl From<IpNetwork> for TrustedProxy {
    fn from(address: IpNetwork) -> Self {
        Self { address, sets: None }
    }
}

fn trusted_proxy(field: &Field<'_>) -> Option<TrustedProxy> {
    match field.node.value {
        yaml::Value::Map(_) => {
            if let Some(sets) = field.exactly("sets").filter(Field::is_null) {
                sets.warning(
                    "without a value all fields are believed",
                    Some("write [] for none, or remove the key".into()),
                );
            }
            TrustedProxy::of(field)
        }
        yaml::Value::Scalar { .. } | yaml::Value::List(_) => NETWORK.read(field).map(TrustedProxy::from),
    }
}

fn set_field(field: &Field<'_>) -> Option<HeaderName> {
    let name = HEADER.read(field)?;
    if name == header::FORWARDED || name.as_str().starts_with("x-forwarded-") {
        return Some(name);
    }
    let suggestion = match name.as_str() {
        "x-real-ip" => "remove it: the gateway makes it from X-Forwarded-For",
        _ => "name `Forwarded` and fields that begin with `X-Forwarded-`",
    };
    field.problem(format!("`{name}` is not a field in which proxies are believed"), Some(suggestion.into()));
    None
}

//! The `trusted_proxies` section, which specifies whose forwarding headers are trusted.

use http::{HeaderName, header};

use super::{
    super::{
        address::IpNetwork,
        field::Field,
        kind::{FnParser, ValueParser, ValueSchema, fn_parser, list, text_schema, union_schema},
        table::{Table, open, section},
        yaml,
    },
    values::{HEADER, NETWORK},
};

section! {
    /// Proxies in front of the gateway.
    pub struct TrustedProxy => TrustedProxySpec {
        /// The proxy's IP address, or a CIDR range.
        address: IpNetwork as Option<String> = open(NETWORK).required("add address: 10.0.0.0/8"),
        /// The `X-Forwarded-*` and `Forwarded` headers to trust in addition to `X-Forwarded-For`; by default
        /// all.
        sets: Option<Vec<HeaderName>> = open(list("names of header fields", fn_parser(parse_forwarding_header, text_schema))),
    }
}

/// Parses a trusted proxy, either a bare address or range, or a mapping with `address` and `sets`.
pub(super) const TRUSTED_PROXY: FnParser<TrustedProxy> =
    fn_parser(parse_trusted_proxy, || union_schema(NETWORK.schema(), TrustedProxy::schema()))
        .with_nested_section::<TrustedProxy>();

impl From<IpNetwork> for TrustedProxy {
    fn from(address: IpNetwork) -> Self {
        Self { address, sets: None }
    }
}

fn parse_trusted_proxy(field: &Field<'_>) -> Option<TrustedProxy> {
    match field.node.value {
        yaml::Value::Map(_) => {
            if let Some(sets) = field.child_exact("sets").filter(Field::is_null) {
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

fn parse_forwarding_header(field: &Field<'_>) -> Option<HeaderName> {
    let name = HEADER.read(field)?;
    if name == header::FORWARDED || name.as_str().starts_with("x-forwarded-") {
        return Some(name);
    }
    let suggestion = match name.as_str() {
        "x-real-ip" => "remove it: the gateway makes it from X-Forwarded-For",
        _ => "name `Forwarded` and fields that begin with `X-Forwarded-`",
    };
    field
        .problem(format!("`{name}` is not a forwarding header that can be trusted"), Some(suggestion.into()));
    None
}

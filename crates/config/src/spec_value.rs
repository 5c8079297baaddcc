//! The field types of the `*Spec` structs, from which programs build a gateway document, and their conversion
//! to a YAML tree for validation.
//!
//! Strings become quoted scalars, so their content is never interpreted as a number, a null or YAML syntax.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use http::{HeaderName, HeaderValue, Method};

use super::{
    problem::Place,
    yaml::{Node, Style, Value},
};

/// A mapping with string keys, in insertion order.
pub type Map<T> = indexmap::IndexMap<String, T>;

/// A value that is either a scalar or a whole section, such as an endpoint with or without a weight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shorthand<S, F> {
    /// The short form, a single scalar such as an address.
    Short(S),
    /// The full form, a mapping with individual settings.
    Full(F),
}

/// A size in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Size {
    /// A plain number of bytes.
    Bytes(u64),
    /// A number with an optional unit, such as `32KiB`.
    Text(String),
}

/// Maps a validated configuration type to its unvalidated counterpart in the `*Spec` builder structs.
pub trait HasSpec {
    /// The builder type for this value as an element of a list, a mapping or an `Option`.
    type Item;
    /// The builder type for this value as a struct field, which must be able to express an omitted key.
    type Field;
}

macro_rules! has_spec {
    ($Item:ty: $($Parsed:ty),+) => {$(
        impl HasSpec for $Parsed {
            type Item = $Item;
            type Field = Option<$Item>;
        }
    )+};
}

has_spec!(String: String, PathBuf, Duration, SocketAddr, HeaderName, HeaderValue, Method);
has_spec!(u64: u32, u64, usize);
has_spec!(u16: u16);
has_spec!(bool: bool);

impl<T: HasSpec> HasSpec for Option<T> {
    type Item = T::Item;
    type Field = Option<T::Item>;
}

impl<T: HasSpec> HasSpec for Vec<T> {
    type Item = Vec<T::Item>;
    type Field = Self::Item;
}

impl<K, T: HasSpec> HasSpec for Vec<(K, T)> {
    type Item = Map<T::Item>;
    type Field = Self::Item;
}

impl<T: HasSpec> HasSpec for BTreeMap<String, T> {
    type Item = Map<T::Item>;
    type Field = Self::Item;
}

/// Converts a spec, or a value inside a spec, to a YAML tree without source positions.
pub trait ToYaml {
    fn to_value(&self) -> Value;

    /// Returns whether this value is unset or empty, so that its key is left out of the YAML output.
    fn is_omitted(&self) -> bool {
        false
    }

    fn to_node(&self) -> Node {
        Node { place: Place::default(), value: self.to_value() }
    }
}

/// Builds the mapping of a section from the names and values of its fields.
pub fn section_value(fields: &[(&str, &dyn ToYaml)]) -> Value {
    let present = fields.iter().filter(|(_, value)| !value.is_omitted());
    Value::Map(
        present.map(|(key, value)| (key.trim_start_matches("r#").to_node(), value.to_node())).collect(),
    )
}

macro_rules! scalars {
    ($style:ident: $($Type:ty),+) => {$(
        impl ToYaml for $Type {
            fn to_value(&self) -> Value {
                Value::Scalar { text: self.to_string(), style: Style::$style }
            }
        }
    )+};
}

/// Specs are built from untrusted input such as container labels, so their text is never a reference to a secret.
impl ToYaml for str {
    fn to_value(&self) -> Value {
        Value::Scalar { text: crate::reference_syntax::escape(self), style: Style::Quoted }
    }
}

impl ToYaml for String {
    fn to_value(&self) -> Value {
        self.as_str().to_value()
    }
}

scalars!(Plain: bool, u16, u64);

impl<T: ToYaml> ToYaml for Option<T> {
    fn to_value(&self) -> Value {
        self.as_ref().map_or(Value::Scalar { text: String::new(), style: Style::Plain }, T::to_value)
    }

    fn is_omitted(&self) -> bool {
        self.is_none()
    }
}

impl<T: ToYaml> ToYaml for Vec<T> {
    fn to_value(&self) -> Value {
        Value::List(self.iter().map(T::to_node).collect())
    }

    fn is_omitted(&self) -> bool {
        self.is_empty()
    }
}

impl<T: ToYaml> ToYaml for Map<T> {
    fn to_value(&self) -> Value {
        Value::Map(self.iter().map(|(key, value)| (key.to_node(), value.to_node())).collect())
    }

    fn is_omitted(&self) -> bool {
        self.is_empty()
    }
}

impl<S: ToYaml, F: ToYaml> ToYaml for Shorthand<S, F> {
    fn to_value(&self) -> Value {
        match self {
            Self::Short(value) => value.to_value(),
            Self::Full(section) => section.to_value(),
        }
    }
}

impl ToYaml for Size {
    fn to_value(&self) -> Value {
        match self {
            Self::Bytes(bytes) => bytes.to_value(),
            Self::Text(text) => text.to_value(),
        }
    }
}

/// A credential in a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// The value itself.
    Text(String),
    /// The name of a secret that the cluster stores.
    Stored(String),
}

impl ToYaml for Credential {
    fn to_value(&self) -> Value {
        match self {
            Self::Text(text) => text.to_value(),
            Self::Stored(name) => Value::Scalar { text: format!("${{secret:{name}}}"), style: Style::Quoted },
        }
    }
}

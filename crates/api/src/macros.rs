//! The macros that declare request and response types.

/// Declares response types.
///
/// `pub struct Name => v1::Message` also implements the conversion to that gRPC message. The conversion matches fields
/// by name, so a field that only one of the two types has is a compile error.
macro_rules! responses {
    (@proto $name:ident [] $($field:ident)*) => {};
    (@proto $name:ident [$message:ident] $($field:ident)*) => {
        impl $crate::proto::IntoProto<gogate_proto::v1::$message> for $name {
            fn into_proto(self) -> gogate_proto::v1::$message {
                gogate_proto::v1::$message { $($field: $crate::proto::IntoProto::into_proto(self.$field)),* }
            }
        }
    };
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident $(<$lifetime:lifetime>)? $(=> v1::$message:ident)? {
            $($(#[$field_attribute:meta])* pub $field:ident: $type:ty,)*
        }
    )*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(default)]
        #[schemars(!default, transform = crate::schema::forbid_null_in_optional_fields)]
        $(#[$attribute])*
        pub struct $name $(<$lifetime>)? {
            $($(#[$field_attribute])* pub $field: $type,)*
        }

        responses!(@proto $name [$($message)?] $($field)*);
    )*};
}

/// Declares request types, and implements their parser for JSON bodies. They do not implement `Deserialize`, because
/// serde stops at the first invalid field, while a node reports all of them.
///
/// A field is required unless its type is an `Option` or it is followed by `= default`. `as "key"` gives a field another
/// name in JSON.
///
/// `pub struct Name <= v1::Message` also implements the conversion from that gRPC message. The conversion matches fields
/// by name, so a field that only one of the two types has is a compile error. `=> name` after a field gives its name in
/// the message, and `v1::Message(a, b)` lists the fields that HTTP sends outside the body, which the adapter reads.
macro_rules! requests {
    (@key $field:ident) => { stringify!($field) };
    (@key $field:ident $key:literal) => { $key };
    (@read $source:ident $key:expr) => { $crate::request::Field::read($source, $key) };
    (@read $source:ident $key:expr, default) => {
        $crate::request::FieldValue::take($source, $key).unwrap_or_default()
    };
    (@proto $name:ident [] $($fields:tt)*) => {};
    (@proto $name:ident [$message:ident $($other:ident)*] $($field:ident $(: $proto_field:ident)?,)*) => {
        impl $crate::proto::FromProto<gogate_proto::v1::$message> for $name {
            fn from_proto(message: gogate_proto::v1::$message) -> Self {
                let gogate_proto::v1::$message { $($($proto_field:)? $field,)* $($other: _,)* } = message;
                Self { $($field: $crate::proto::FromProto::from_proto($field)),* }
            }
        }
    };
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident $(<= v1::$message:ident $(($($other:ident),*))?)? {
            $(
                $(#[$field_attribute:meta])*
                pub $field:ident: $type:ty $(as $key:literal)? $(= $default:ident)? $(=> $proto_field:ident)?,
            )*
        }
    )*) => {$(
        #[derive(Clone, Default, serde::Serialize, schemars::JsonSchema)]
        #[schemars(deny_unknown_fields)]
        $(#[$attribute])*
        pub struct $name {
            $($(#[$field_attribute])* $(#[serde(rename = $key)])? $(#[serde($default)])? pub $field: $type,)*
        }

        impl $crate::request::Request for $name {
            const KEYS: &[&str] = &[$(requests!(@key $field $($key)?)),*];

            fn read(source: &mut impl $crate::request::FieldSource) -> Self {
                Self { $($field: requests!(@read source requests!(@key $field $($key)?) $(, $default)?)),* }
            }

            fn empty_required_strings(&self) -> impl Iterator<Item = &'static str> {
                let is_empty = [$($crate::request::Field::is_empty_string(&self.$field)),*];
                Self::KEYS.iter().zip(is_empty).filter_map(|(key, is_empty)| is_empty.then_some(*key))
            }
        }

        requests!(@proto $name [$($message $($($other)*)?)?] $($field $(: $proto_field)?,)*);
    )*};
}

pub(crate) use requests;
pub(crate) use responses;

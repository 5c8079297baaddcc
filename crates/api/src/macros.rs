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

/// Declares request types. They do not implement `Deserialize`, because serde stops at the first invalid field, while
/// a node reports all of them.
macro_rules! requests {
    ($($item:item)*) => {$(
        #[derive(Clone, Default, serde::Serialize, schemars::JsonSchema)]
        #[schemars(deny_unknown_fields)]
        $item
    )*};
}

pub(crate) use requests;
pub(crate) use responses;

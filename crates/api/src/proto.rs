//! Conversion of responses to the messages of `control.proto`.

use std::collections::{BTreeMap, HashMap};

/// Converts a response, or one of its fields, to the type that protobuf uses for it.
pub trait IntoProto<T> {
    fn into_proto(self) -> T;
}

macro_rules! scalars {
    ($($from:ty => $to:ty: $convert:expr,)*) => {$(
        impl IntoProto<$to> for $from {
            fn into_proto(self) -> $to {
                $convert(self)
            }
        }
    )*};
}

scalars! {
    bool => bool: From::from,
    u8 => u32: From::from,
    u32 => u32: From::from,
    u64 => u64: From::from,
    f64 => f64: From::from,
    String => String: From::from,
    Option<String> => String: Option::unwrap_or_default,
}

impl<T, F: IntoProto<T>> IntoProto<Option<T>> for Option<F> {
    fn into_proto(self) -> Option<T> {
        self.map(F::into_proto)
    }
}

impl<T, F: IntoProto<T>> IntoProto<Vec<T>> for Vec<F> {
    fn into_proto(self) -> Vec<T> {
        self.into_iter().map(F::into_proto).collect()
    }
}

impl<T, F: IntoProto<T>> IntoProto<HashMap<String, T>> for BTreeMap<String, F> {
    fn into_proto(self) -> HashMap<String, T> {
        self.into_iter().map(|(key, value)| (key, value.into_proto())).collect()
    }
}

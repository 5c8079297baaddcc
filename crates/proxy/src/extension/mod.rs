//! What the policies `ext_authz` and `ext_proc` share: their settings, the framing of gRPC messages, and the validation of
//! what an extension returns. The calls themselves are stages of `exchange::pipeline`.

pub(crate) mod call;
pub(crate) mod encoding;
pub(crate) mod envoy_headers;
pub(crate) mod framing;
pub(crate) mod grpc_refusal;
pub(crate) mod header_edits;
pub(crate) mod ignored_fields;
mod message_decoder;
pub(crate) mod metadata;
mod opaque_labels;

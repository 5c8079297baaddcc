//! gogate's gRPC messages, clients and servers, generated from `gogate/v1/*.proto`.
//!
//! `control.proto` defines the admin API for services and operators, and `peer.proto` the internal protocol
//! between nodes. Both are documented in those files.

#![forbid(unsafe_code)]

/// The generated code of the protobuf package `gogate.v1`.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    tonic::include_proto!("gogate.v1");
}

/// `control.proto` as an encoded `FileDescriptorSet`, for reflection.
pub const CONTROL_DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("control");

/// The messages of Envoy's protocols `ext_authz` and `ext_proc`, as far as the data plane uses them. They are not a stable
/// interface of gogate.
#[doc(hidden)]
#[allow(missing_docs, clippy::all)]
pub mod extensions {
    include!(concat!(env!("OUT_DIR"), "/envoy_messages.rs"));

    pub use self::envoy::{
        config::core::v3 as common,
        extensions::filters::http::ext_proc::v3::{
            ProcessingMode,
            processing_mode::{BodySendMode, HeaderSendMode},
        },
        service::{auth::v3 as ext_authz, ext_proc::v3 as ext_proc},
        r#type::v3::HttpStatus,
    };
}

//! The gRPC interfaces of gogate: messages and stubs generated from `gogate/v1/*.proto`.
//!
//! Nothing is written by hand here; the comments are in the `.proto` files.

#![forbid(unsafe_code)]

/// `gogate.v1`: node to node (`peer.proto`); services and operators to a node (`control.proto`).
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    tonic::include_proto!("gogate.v1");
}

/// `control.proto` as an encoded `FileDescriptorSet`, for reflection.
pub const CONTROL_DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("control");

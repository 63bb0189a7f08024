//! The wire protocol: generated messages and services, and their conversion to and from our types.

pub mod audit;
pub mod convert;
pub mod footprint;
pub mod json;
pub mod rules;
pub mod transport;
mod wire;

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

/// `dagmar.v1`, the API for clients.
pub mod v1 {
    #![allow(clippy::all, clippy::unwrap_used, missing_docs)]
    tonic::include_proto!("dagmar.v1");
}

/// The largest message that a coordinator accepts, in Protocol Buffers or in JSON. The bulk of a
/// larger submission travels as a blob.
pub const REQUEST_MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The `google.protobuf.FileDescriptorSet` of the API, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

static DECODED_DESCRIPTORS: LazyLock<Option<DescriptorPool>> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).ok());

//! The messages that prost generates from `proto/dagmar/v1/graph.proto`.

#![allow(clippy::doc_markdown, clippy::all)]

/// The version of the format, which every encoded graph records.
pub(super) const VERSION: u32 = 2;

include!(concat!(env!("OUT_DIR"), "/graph/dagmar.v1.rs"));

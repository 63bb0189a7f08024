//! Log segments: the stored form of task output, which workers write and others read.

pub mod chunk;
mod read;

pub use dagmar_common::record::follow::{LogText, Stream};

pub use chunk::whole_chunks;
pub use read::{
    LogError, chunks_in, holds, locate, read, redact, search, segment_path, segments_in,
    visit_chunks,
};

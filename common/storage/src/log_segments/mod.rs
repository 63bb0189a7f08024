//! Log segments: the stored form of task output, which workers write and others read.

pub mod chunk;
mod read;

pub use chunk::complete_chunks;
pub use dagmar_common::record::watch::{LogStream, LogText};
pub use read::{
    LogSegmentError, chunks_in, contains, locate, read, redact, search, segment_path, segments_in,
    visit_chunks,
};

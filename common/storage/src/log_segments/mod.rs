//! Log segments: the stored form of task output, which workers write and others read.
//!
//! A segment is a numbered file, such as `00000003.log`, in which the chunks of many attempts are
//! interleaved. Each chunk names its attempt by its namespace and the fence of its lease.

pub mod chunk;
mod read;
mod recovery;

pub use chunk::{LogOwner, complete_chunks};
pub use dagmar_types::log_text::{LogStream, LogText};
pub use read::{
    LogSegmentError, chunks_in, contains, locate, read, redact, search, segment_path, segments_in,
    visit_chunks,
};
pub use recovery::recover;

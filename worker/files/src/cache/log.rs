//! Saves the log of a cached step as a blob, and replays it on a cache hit.
//!
//! The blob has the usual format of log chunks, but without the attempt's id (its fence) and
//! without timestamps, so that equal output is stored once. The middle of a long output is dropped,
//! whereas metrics are kept completely.

use std::collections::VecDeque;

use dagmar_daemon::clock;
use dagmar_environment::local::attached;
use dagmar_storage::log_segments::chunk::{self, ChunkBuilder, LogOwner};
use dagmar_storage::log_segments::{self, LogStream, LogText};
use dagmar_storage::{BlobSource, regular_file};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Task;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::LogRange;
use dagmar_types::limits::METRICS_BYTES_MAX;
use dagmar_types::namespace::Namespace;

use crate::logs::segments::LogStore;

/// This much is kept of the start of a log, and as much of its end. The middle is omitted.
const PART_BYTES_MAX: usize = 2 << 20;
/// About the size of the header that a text has in the blob.
const TEXT_OVERHEAD_BYTES: usize = 8;
/// More than the metrics and both parts of the output can take.
const BLOB_BYTES_MAX: u64 = 2 * METRICS_BYTES_MAX;

/// Whether [`capture`] keeps every byte that an attached command has written.
pub fn is_kept_whole(logs: &LogStore, range: &LogRange) -> bool {
    if range.dropped_bytes > 0 || range.is_truncated() {
        return false;
    }
    let mut output_bytes = 0;
    let read = log_segments::read(&logs.directory(), range.fence, range, &mut |text| {
        output_bytes += stored_output_bytes(&text);
    });
    read.is_ok() && output_bytes <= attached::OUTPUT_BYTES_MAX
}

/// How much a text counts towards the limit on the start of a log.
fn stored_output_bytes(text: &LogText<&[u8]>) -> usize {
    if !text.stream.is_output() {
        return 0;
    }
    TEXT_OVERHEAD_BYTES + text.bytes.len()
}

/// The blob for the output of an attempt of `task`.
pub fn capture(logs: &LogStore, range: &LogRange, task: &Task) -> Result<Vec<u8>, Error> {
    // The output of `dagmar run --cache -- COMMAND` may be its result, so more of it is kept.
    let head_bytes_max = match task.attached_streams {
        Some(_) => attached::OUTPUT_BYTES_MAX,
        None => PART_BYTES_MAX,
    };
    let mut head_bytes = 0;
    let mut body = ChunkBuilder::new(&LogOwner::NOBODY);
    let mut tail = VecDeque::<LogText<Vec<u8>>>::new();
    let mut tail_bytes = 0;
    let mut omitted = 0;
    let read = log_segments::read(&logs.directory(), range.fence, range, &mut |text| {
        // A cache hit uses nothing.
        if text.stream == LogStream::Usage {
            return;
        }
        let text = LogText { at: None, ..text };
        if text.stream == LogStream::Metrics || head_bytes < head_bytes_max {
            head_bytes += stored_output_bytes(&text);
            body.push(text);
            return;
        }

        // The start is full. Of the remaining output, `tail` keeps only the newest part.
        tail_bytes += text.bytes.len();
        tail.push_back(text.to_vec());
        while tail_bytes > PART_BYTES_MAX
            && let Some(first) = tail.pop_front()
        {
            tail_bytes -= first.bytes.len();
            omitted += first.omitted_bytes + first.bytes.len() as u64;
        }
    });
    read.map_err(|error| Error::from_cause(Code::Storage, error))?;

    // The first text of the tail reports the size of the gap before it.
    for text in tail {
        let mut kept = LogText::new(text.stream, text.at, &text.bytes);
        kept.omitted_bytes = text.omitted_bytes + std::mem::take(&mut omitted);
        body.push(kept);
    }

    let mut blob = Vec::new();
    body.seal_into(&mut blob);
    Ok(blob)
}

pub fn load(store: &dyn BlobSource, blob: Digest) -> Result<Vec<u8>, Error> {
    regular_file::read(store.open_blob(blob)?, BLOB_BYTES_MAX)
        .map_err(|error| Error::wrap(Code::Storage, "cannot read the stored log", error))
}

/// Writes the output in a blob to the log of the attempt with this fence.
pub fn replay(
    logs: &LogStore,
    namespace: &Namespace,
    fence: Fence,
    blob: &[u8],
) -> Result<Option<LogRange>, Error> {
    let opened = chunk::open_first(blob);
    let (_, texts, _) =
        opened.map_err(|error| Error::new(Code::Damaged, format!("the stored log {error}")))?;
    let at = Some(clock::wall());
    logs.start(namespace, fence);
    for text in texts {
        logs.append(fence, LogText { at, ..text });
    }
    let dropped_bytes = 0;
    let with_last_lines = false;
    let range = logs.finish(fence, dropped_bytes, with_last_lines).location;
    logs.flush_sealed();
    Ok(range)
}

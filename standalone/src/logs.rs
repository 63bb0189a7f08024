//! Stored output of tasks: converts the worker's segments to the types of the run service.
//!
//! The worker appends the output of all attempts to segment files, tagged with the attempt's fence.
//! An outcome records the byte range. After a crash that range can be missing or too long, and the
//! segments are searched for the fence instead.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use dagmar_api::RunLogEntries;
use dagmar_run_log::{AttemptRecord, RunLogEntry};
use dagmar_storage::log_segments::{self, LogSegmentError};
use dagmar_types::collections::SortedMap;
use dagmar_types::envelope::EnvelopeError;
use dagmar_types::error::{Code, Error};
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::{LogStream, LogText};

use super::{corruption, private_files};

/// Bytes read from a running attempt at a time.
pub const READ_CHUNK_BYTES: usize = 64 << 10;

/// Streams the output at `location` from the logs in `directory`, until `consume` returns false.
pub fn read(
    directory: &Path,
    location: &LogRange,
    consume: &mut dyn FnMut(LogText<&[u8]>) -> bool,
) -> Result<(), Error> {
    let mut wants_more = true;
    let visit = &mut |text: LogText<&[u8]>| {
        if wants_more {
            wants_more = consume(text);
        }
    };
    let read = if location.is_truncated() {
        log_segments::search(directory, location.fence, visit)
    } else {
        log_segments::read(directory, location.fence, location, visit)
    };
    match read {
        Err(LogSegmentError::Damaged(_, EnvelopeError::Torn { .. }))
            if reboot_marker(directory).exists() =>
        {
            visit(LogText {
                stream: LogStream::Stderr,
                at: None,
                omitted_bytes: 0,
                bytes: b"dagmar: the rest of this output was lost when the machine rebooted\n",
            });
            Ok(())
        }
        read => read.map_err(|error| read_error(directory, &error)),
    }
}

/// Repairs the segments of a live run after a reboot. From now on, a segment that ends too early is
/// not reported as corrupt. An archive needs no such exception: see [`with_locations`].
pub fn recover_after_reboot(directory: &Path) -> io::Result<()> {
    log_segments::recover(directory)?;
    private_files::open(&reboot_marker(directory))?;
    Ok(())
}

fn reboot_marker(directory: &Path) -> PathBuf {
    directory.with_extension("rebooted")
}

/// Repairs the log locations of attempts after a crash, as the entries are iterated.
///
/// A location that was never recorded is searched for. One that reaches beyond the end of its
/// segment is shortened, and the rest counts as dropped output. `incomplete_logs` counts the
/// shortened locations, so it is final only when all entries have been consumed.
pub fn with_locations(
    entries: RunLogEntries,
    directory: PathBuf,
    incomplete_logs: Arc<AtomicU64>,
) -> RunLogEntries {
    let mut segment_sizes = SortedMap::new();
    Box::new(entries.map(move |entry| {
        let mut entry = entry?;
        let nodes = match &mut entry {
            RunLogEntry::Node(node) => std::slice::from_mut(node),
            RunLogEntry::Repeated(repeated) => &mut repeated.nodes[..],
            RunLogEntry::Frame(_) => &mut [],
        };

        let attempts = nodes.iter_mut().flat_map(|node| &mut node.attempts);
        for log in attempts.flat_map(AttemptRecord::logs_mut) {
            if let Some(location) = log.filter(LogRange::is_truncated) {
                let located = log_segments::locate(&directory, location.fence);
                // Corrupt segments are reported when the output is read.
                *log = located.unwrap_or(Some(location));
            }

            let Some(location) = log else {
                continue;
            };
            let missing = missing_bytes(&directory, location, &mut segment_sizes);
            if missing > 0 {
                incomplete_logs.fetch_add(1, Ordering::Relaxed);
                // A search reads all segments, and a power failure can lose thousands of logs.
                let found = if missing < location.length {
                    log_segments::locate(&directory, location.fence).unwrap_or(None)
                } else {
                    None
                };
                location.length = found.map_or(0, |found| found.length);
                location.dropped_bytes += missing;
            }
        }
        Ok(entry)
    }))
}

/// How much of a range lies beyond the end of its segment. `segment_sizes` is a cache.
fn missing_bytes(
    directory: &Path,
    location: &LogRange,
    segment_sizes: &mut SortedMap<u32, u64>,
) -> u64 {
    let path = log_segments::segment_path(directory, location.segment);
    let segment_size = segment_sizes
        .entry(location.segment)
        .or_insert_with(|| fs::metadata(path).map_or(0, |segment| segment.len()));
    location
        .offset
        .saturating_add(location.length)
        .saturating_sub(*segment_size)
        .min(location.length)
}

pub fn read_error(directory: &Path, error: &LogSegmentError) -> Error {
    let code = match error {
        LogSegmentError::Read(_) => Code::Storage,
        LogSegmentError::Damaged(_, EnvelopeError::UnsupportedVersion(mismatch)) => mismatch.code(),
        LogSegmentError::Missing(_)
        | LogSegmentError::Damaged(..)
        | LogSegmentError::TooLong(..) => Code::Damaged,
    };
    corruption::output_error(&error.path(directory), code, error)
}

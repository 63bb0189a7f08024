//! Stored output of tasks: converts the worker's segments to the types of the run service.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_api::Entries;
use dagmar_common::envelope::EnvelopeError;
use dagmar_common::error::{Code, Error};
use dagmar_common::lease::LogPlace;
use dagmar_common::record::RunLogEntry;
use dagmar_common::record::follow::LogText;
use dagmar_storage::segments::LogError;

use super::damage;

/// Bytes read from a running attempt at a time.
pub const PIECE_BYTES: usize = 64 << 10;

/// Streams the output at one location of the segments in `directory`, until `take` returns false.
pub fn read(
    directory: &Path,
    place: &LogPlace,
    take: &mut dyn FnMut(LogText<&[u8]>) -> bool,
) -> Result<(), Error> {
    let mut wanted = true;
    let visit = &mut |text: LogText<&[u8]>| wanted = wanted && take(text);
    let read = match place.is_cut() {
        // The attempt was interrupted before it recorded its location, so search all segments.
        true => dagmar_storage::segments::search(directory, place.fence, visit),
        false => dagmar_storage::segments::read(directory, place.fence, place, visit),
    };
    read.map_err(|error| unreadable(directory, &error))
}

/// Fills in the log locations of attempts that died before recording them. `lost` counts the
/// attempts whose process exited before all output was on disk. Their locations cover what was
/// written, and the rest counts as dropped.
pub fn located(entries: Entries, directory: PathBuf, lost: Arc<AtomicU64>) -> Entries {
    let mut lengths = BTreeMap::new();
    let mut missing = move |directory: &Path, place: &LogPlace| {
        let path = dagmar_storage::segments::segment_path(directory, place.segment);
        let length = lengths
            .entry(place.segment)
            .or_insert_with(|| fs::metadata(path).map_or(0, |segment| segment.len()));
        place.offset.saturating_add(place.length).saturating_sub(*length).min(place.length)
    };
    Box::new(entries.map(move |entry| {
        let mut entry = entry?;
        let nodes = match &mut entry {
            RunLogEntry::Node(node) => std::slice::from_mut(node),
            RunLogEntry::Alike(alike) => &mut alike.nodes[..],
            RunLogEntry::Frame(_) => &mut [],
        };
        for attempt in nodes.iter_mut().flat_map(|node| &mut node.attempts) {
            if let Some(place) = attempt.log.filter(LogPlace::is_cut) {
                let located = dagmar_storage::segments::locate(&directory, place.fence);
                // Damaged segments are reported when the output is read.
                attempt.log = located.unwrap_or(Some(place));
            }
            let Some(place) = &mut attempt.log else { continue };
            let missing = missing(&directory, place);
            if missing > 0 {
                lost.fetch_add(1, Ordering::Relaxed);
                let found =
                    dagmar_storage::segments::locate(&directory, place.fence).unwrap_or(None);
                place.length = found.map_or(0, |found| found.length);
                place.dropped += missing;
            }
        }
        Ok(entry)
    }))
}

pub fn unreadable(directory: &Path, error: &LogError) -> Error {
    let code = match error {
        LogError::Read(_) => Code::Storage,
        LogError::Damaged(_, EnvelopeError::Newer { .. }) => Code::Newer,
        LogError::Gone(_) | LogError::Damaged(..) | LogError::TooLong(..) => Code::Damaged,
    };
    damage::of_output(&error.place(directory), code, error)
}

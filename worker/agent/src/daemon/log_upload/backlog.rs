//! Tracks how much of each log segment has reached the cluster's store, and deletes the segments
//! that are fully stored. A segment consists of chunks, each with the fence of one attempt.
//!
//! This is known only in memory. The next daemon sends the remaining segments again, and readers
//! skip what is then stored twice.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use dagmar_files::logs::segments::LogStore;
use dagmar_storage::files::if_exists;
use dagmar_storage::log_segments::{chunk, chunks_in, segment_path, segments_in};
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::envelope::EnvelopeError;
use dagmar_types::ids::Fence;
use dagmar_types::limits::LOG_UPLOAD_BYTES_MAX;
use tokio::sync::watch;

/// The segment for new attempts is deleted only after this long without output, because starting
/// another one costs a durable write.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// How many deleted segments are remembered, to tell coordinators that were unreachable.
const DELETED_SEGMENTS_MAX: usize = 1_024;

/// Shared by the uploads to all coordinators.
pub struct LogBacklog {
    segments: Arc<LogStore>,
    directory: PathBuf,
    /// Those before it were started by earlier daemons.
    pub(super) first_own_segment: u32,
    stored_lengths: Mutex<SortedMap<u32, u64>>,
    /// Segments that cannot be read to their end. They are reported once, and never deleted.
    corrupt: Mutex<SortedSet<u32>>,
    /// Segments in which a corrupt chunk was skipped. They are reported once.
    with_gaps: Mutex<SortedSet<u32>>,
    /// Held while files are read, redacted or deleted, so that a reader never sees half a change.
    files: Mutex<()>,
    is_exiting: AtomicBool,
    changed: watch::Sender<()>,
}

/// A segment of which the store has everything.
pub struct DeletableSegment {
    length: u64,
    attempts: SortedSet<Fence>,
}

pub type DeletableSegments = SortedMap<u32, DeletableSegment>;

impl LogBacklog {
    pub fn new(segments: Arc<LogStore>) -> LogBacklog {
        LogBacklog {
            directory: segments.directory(),
            first_own_segment: segments.current(),
            segments,
            stored_lengths: Mutex::default(),
            corrupt: Mutex::default(),
            with_gaps: Mutex::default(),
            files: Mutex::default(),
            is_exiting: AtomicBool::new(false),
            changed: watch::Sender::new(()),
        }
    }

    /// Makes the uploads look for new output.
    pub fn announce_change(&self) {
        self.changed.send_replace(());
    }

    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub fn segments(&self) -> &LogStore {
        &self.segments
    }

    pub fn lock_files(&self) -> MutexGuard<'_, ()> {
        lock(&self.files)
    }

    pub fn stored_length(&self, segment: u32) -> u64 {
        let lengths = lock(&self.stored_lengths);
        lengths.get(&segment).copied().unwrap_or(0)
    }

    /// Coordinators answer in any order, so a lower length is ignored.
    pub fn set_stored(&self, segment: u32, length: u64) {
        let mut lengths = lock(&self.stored_lengths);
        let known = lengths.entry(segment).or_default();
        *known = length.max(*known);
    }

    /// Asks the leader to store all output at once. Returns whether it has.
    pub fn prepare_exit(&self) -> bool {
        self.is_exiting.store(true, Ordering::Relaxed);
        self.segments.flush();
        // Files that cannot be read cannot be uploaded either, so waiting would not help.
        let unstored = self.segments_beyond(|segment| self.stored_length(segment));
        unstored.unwrap_or_default().is_empty()
    }

    pub fn is_exiting(&self) -> bool {
        self.is_exiting.load(Ordering::Relaxed)
    }

    /// The segments that have a chunk at the offset that `offset_of` returns for them.
    pub fn segments_beyond(&self, offset_of: impl Fn(u32) -> u64) -> io::Result<Vec<u32>> {
        let _files = self.lock_files();
        let mut found = Vec::new();
        for segment in segments_in(&self.directory)? {
            let offset = offset_of(segment);
            let unread_bytes = self.length_of(segment)?.saturating_sub(offset);
            // A short remainder may be an incomplete chunk that a killed daemon has left, so it has
            // to be read. One that fills a whole message is taken to hold a chunk without reading.
            let is_certain = unread_bytes >= LOG_UPLOAD_BYTES_MAX as u64
                && !lock(&self.corrupt).contains(&segment);
            if is_certain || !self.read_chunks(segment, offset)?.is_empty() {
                found.push(segment);
            }
        }
        Ok(found)
    }

    /// The whole chunks from `offset` on that fit into one message.
    pub fn read(&self, segment: u32, offset: u64) -> io::Result<Vec<u8>> {
        let _files = self.lock_files();
        // The segment may just have been stored through another coordinator, and deleted.
        Ok(if_exists(self.read_chunks(segment, offset))?.unwrap_or_default())
    }

    /// Adds the segments that are completely stored to `found`. Those that it has already are not
    /// read again.
    pub fn find_stored(&self, found: &mut DeletableSegments) -> io::Result<()> {
        for segment in segments_in(&self.directory)? {
            let metadata = fs::metadata(segment_path(&self.directory, segment))?;
            // The length is taken first, so that output that is appended later prevents deletion.
            let length = metadata.len();
            let age = metadata.modified()?.elapsed().unwrap_or(IDLE_PERIOD);
            let is_active = segment == self.segments.current() && age < IDLE_PERIOD;
            let is_known = found.get(&segment).map(|known| known.length) == Some(length);
            if is_active || is_known || self.segments.is_in_use(segment) {
                continue;
            }

            let is_stored = self.read(segment, self.stored_length(segment))?.is_empty();
            if is_stored && !lock(&self.corrupt).contains(&segment) {
                // If the segment cannot be read any more, it is of no use to its attempts either.
                let chunks = chunks_in(&self.directory, segment).unwrap_or_default();
                let attempts = chunks.into_iter().map(|(owner, _)| owner.fence).collect();
                found.insert(segment, DeletableSegment { length, attempts });
            }
        }
        Ok(())
    }

    /// Deletes the segments in `found`, except those with attempts that the worker still holds: a
    /// cached step reads its own output after its process has exited.
    pub fn delete_stored(
        &self,
        found: &mut DeletableSegments,
        held: &SortedSet<Fence>,
    ) -> io::Result<()> {
        let _files = self.lock_files();
        for (number, segment) in std::mem::take(found) {
            if segment.attempts.is_disjoint(held) {
                self.segments.remove_if_unchanged(number, segment.length)?;
            } else {
                found.insert(number, segment);
            }
        }

        let existing = segments_in(&self.directory)?;
        let mut lengths = lock(&self.stored_lengths);
        if let Some(&cutoff) = lengths.keys().nth_back(DELETED_SEGMENTS_MAX) {
            lengths.retain(|number, _| *number > cutoff || existing.contains(number));
        }
        Ok(())
    }

    fn length_of(&self, segment: u32) -> io::Result<u64> {
        Ok(fs::metadata(segment_path(&self.directory, segment))?.len())
    }

    fn read_chunks(&self, segment: u32, offset: u64) -> io::Result<Vec<u8>> {
        let path = segment_path(&self.directory, segment);
        // After a power failure, a segment can be shorter than what was sent of it.
        let unread_bytes = self.length_of(segment)?.saturating_sub(offset);
        let mut data = vec![0; unread_bytes.min(LOG_UPLOAD_BYTES_MAX as u64) as usize];
        File::open(&path)?.read_exact_at(&mut data, offset)?;

        let mut whole_bytes = 0;
        while whole_bytes < data.len() {
            let rest = &data[whole_bytes..];
            match chunk::open_first(rest) {
                Ok((_, _, remainder)) => whole_bytes = data.len() - remainder.len(),
                // The read ends within this chunk, which is left for the next message.
                Err(EnvelopeError::Torn { expected_len, .. })
                    if expected_len <= LOG_UPLOAD_BYTES_MAX =>
                {
                    break;
                }
                Err(error) => {
                    // Overwrite a corrupt chunk in the buffer with a placeholder, so that the
                    // chunks after it keep their offsets and can still be uploaded.
                    if matches!(error, EnvelopeError::Corrupt { .. })
                        && let Some(placeholder) = chunk::placeholder_for(rest)
                    {
                        if lock(&self.with_gaps).insert(segment) {
                            tracing::error!("skipping a chunk of {} that {error}", path.display());
                        }
                        data[whole_bytes..][..placeholder.len()].copy_from_slice(&placeholder);
                        whole_bytes += placeholder.len();
                        continue;
                    }
                    if lock(&self.corrupt).insert(segment) {
                        let path = path.display();
                        tracing::error!("cannot upload the rest of {path}: a chunk {error}");
                    }
                    break;
                }
            }
        }
        data.truncate(whole_bytes);
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use dagmar_files::logs::{LogStream, LogText};
    use dagmar_types::namespace::Namespace;

    use super::*;

    #[test]
    fn a_segment_is_deleted_only_when_it_is_stored_and_its_attempts_are_reported() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("logs");
        let open = || LogStore::open(&directory).unwrap();
        let earlier = open();
        let text = LogText {
            stream: LogStream::Stdout,
            at: None,
            omitted_bytes: 0,
            bytes: &b"text"[..],
        };
        earlier.start(&Namespace::DEFAULT, Fence(1));
        earlier.append(Fence(1), text);
        let location = earlier.finish(Fence(1), 0, false).location.unwrap();
        earlier.flush();

        let backlog = LogBacklog::new(Arc::new(open()));
        let mut found = DeletableSegments::new();
        let mut is_deleted_with = |held: &[Fence]| {
            backlog.find_stored(&mut found).unwrap();
            let held = held.iter().copied().collect();
            backlog.delete_stored(&mut found, &held).unwrap();
            !segment_path(&directory, location.segment).exists()
        };
        assert!(!backlog.prepare_exit());
        assert!(!is_deleted_with(&[]));

        backlog.set_stored(location.segment, location.length);
        assert!(backlog.prepare_exit());
        assert!(!is_deleted_with(&[Fence(1)]));
        assert!(is_deleted_with(&[Fence(2)]));
    }
}

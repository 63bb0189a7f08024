//! Records of started and ended trials: appended to a file, and read after a crash.
//!
//! The records survive the death of every process, so a trial whose outcome was recorded does not
//! run again. After the death of the host only the starts of trials that must not run twice
//! matter, so only those are fsynced.

mod format;
mod leftovers;
mod watermark;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};
use dagmar_storage::files::{self, AtomicFile, Durability};
use dagmar_storage::older_formats::FormatSample;
use dagmar_storage::unsynced::boot_id;
use dagmar_supervisor::protocol::Started;
use dagmar_types::collections::SortedMap;
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::ids::Fence;
use dagmar_types::lease::Outcome;
use format::Record;
pub use format::RecordedTrial;
pub use leftovers::Leftovers;
use leftovers::kill_groups;
use watermark::Watermark;
pub use watermark::{DamagedWatermark, synced_length, watermark_path};

use crate::host::supervisor::SupervisorMark;

/// A longer file is compacted to the records of open trials, once it has doubled.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// The name of the file in a worker's directory.
pub const FILE: &str = "records";

/// The identity of a process, valid until its host restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RecordedProcess {
    pub(crate) fence: Fence,
    pub pid: u32,
    pub boot_us: u64,
}

impl From<&Started> for RecordedProcess {
    fn from(started: &Started) -> Self {
        RecordedProcess {
            fence: Fence(started.fence),
            pid: started.pid,
            boot_us: started.boot_us,
        }
    }
}

/// A trial that the leader has not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenTrial {
    pub trial: RecordedTrial,
    /// The process, if it may still run.
    pub process: Option<RecordedProcess>,
    pub outcome: Option<Outcome>,
}

impl OpenTrial {
    fn new(trial: RecordedTrial) -> Self {
        OpenTrial {
            trial,
            process: None,
            outcome: None,
        }
    }
}

/// The writer of records.
pub struct TrialRecords {
    path: PathBuf,
    file: File,
    length: u64,
    /// The length when the file was last written whole.
    compacted_length: u64,
    /// The directory was fsynced since the file was created.
    is_directory_synced: bool,
    /// Records that are not written yet. `open` already reflects them.
    buffer: Vec<u8>,
    /// `buffer` has more than acknowledgements, so the next `write` must not skip it.
    is_urgent: bool,
    /// The file has records of trials that the leader has acknowledged.
    has_acknowledged: bool,
    /// The `Opened` record, with which every version of the file starts.
    header: Vec<u8>,
    watermark: Watermark,
    open: SortedMap<Fence, OpenTrial>,
}

/// Lets a directory be refused as a whole if its records are those of an older version.
pub fn format_sample(directory: &Path) -> FormatSample {
    FormatSample {
        file: directory.join(FILE),
        kind: EnvelopeKind::WorkerRecord,
        version: format::VERSION,
    }
}

/// Replaces damaged records of an earlier daemon. The fences in `leftovers` count as started.
pub fn recreate(path: &Path, leftovers: &[Fence]) -> io::Result<()> {
    let leftovers = leftovers
        .iter()
        .map(|fence| (*fence, OpenTrial::default()))
        .collect();
    TrialRecords::create(path, &SupervisorMark::random()?, leftovers).map(|_| ())
}

impl TrialRecords {
    /// Creates a new file that starts with the open trials of an earlier daemon. Its processes must
    /// have been swept.
    pub fn create(
        path: &Path,
        mark: &SupervisorMark,
        mut leftovers: SortedMap<Fence, OpenTrial>,
    ) -> io::Result<Self> {
        for trial in leftovers.values_mut() {
            trial.process = None;
        }
        TrialRecords::resume(path, mark, leftovers)
    }

    /// Creates a new file that starts with the open trials of an earlier daemon, whose supervisor
    /// still runs them.
    pub fn resume(
        path: &Path,
        mark: &SupervisorMark,
        leftovers: SortedMap<Fence, OpenTrial>,
    ) -> io::Result<Self> {
        let mut header = Vec::new();
        Record::Opened {
            boot: boot_id().to_owned(),
            mark: mark.0.clone(),
        }
        .seal_into(&mut header);
        let mut bytes = header.clone();
        seal_all(&leftovers, &mut bytes);
        let has_leftovers = !leftovers.is_empty();
        let mut watermark = Watermark::new(path);
        watermark.reset()?;

        // Open trials of an earlier daemon must survive a power failure.
        let durability = if has_leftovers {
            Durability::Full
        } else {
            Durability::None
        };

        let file = AtomicFile::write(path, &bytes, durability)?;
        if has_leftovers {
            watermark.record(bytes.len() as u64)?;
        }
        Ok(TrialRecords {
            path: path.to_owned(),
            file,
            length: bytes.len() as u64,
            compacted_length: bytes.len() as u64,
            // `Durability::Full` includes the directory.
            is_directory_synced: has_leftovers,
            buffer: Vec::new(),
            is_urgent: false,
            has_acknowledged: false,
            header,
            watermark,
            open: leftovers,
        })
    }

    pub fn requested(&mut self, fence: Fence, trial: RecordedTrial) {
        self.open.insert(fence, OpenTrial::new(trial.clone()));
        Record::Requested { fence, trial }.seal_into(&mut self.buffer);
        self.is_urgent = true;
    }

    pub fn started(&mut self, process: RecordedProcess) {
        Record::Started(process).seal_into(&mut self.buffer);
        self.is_urgent = true;
        self.open.entry(process.fence).or_default().process = Some(process);
    }

    /// Records that no process of the trial is left, while the leader has not acknowledged it.
    pub fn process_gone(&mut self, fence: Fence) {
        if let Some(trial) = self.open.get_mut(&fence) {
            trial.process = None;
        }
    }

    pub fn finished(&mut self, outcome: &Outcome) {
        Record::Finished(outcome.clone()).seal_into(&mut self.buffer);
        self.is_urgent = true;
        self.open.entry(outcome.fence).or_default().outcome = Some(outcome.clone());
    }

    /// Records the leader's acknowledgement, after which the trial's records can be dropped. This
    /// write is not urgent: if it is lost, a later daemon just reports the trial again.
    pub fn acknowledged(&mut self, fence: Fence) {
        Record::Acknowledged { fence }.seal_into(&mut self.buffer);
        self.has_acknowledged = true;
        self.open.remove(&fence);
    }

    /// Kills all processes that have started and not ended, by their identity. After the death of a
    /// supervisor this is the only way to find processes that cleared their environment.
    pub fn kill_open(&self) {
        kill_groups(
            self.open
                .values()
                .filter_map(|trial| trial.process.as_ref()),
        );
    }

    /// Writes the buffered records if a later daemon needs one of them, without an fsync.
    pub fn write(&mut self) -> io::Result<()> {
        if !self.is_urgent {
            return Ok(());
        }
        // Leave room to grow, or a large set of open trials would be rewritten at every write.
        if self.length > FILE_BYTES_MAX.max(2 * self.compacted_length) {
            self.compact()?;
        } else {
            // Write at an explicit offset, so that a retry overwrites a partial write.
            self.file.write_all_at(&self.buffer, self.length)?;
            self.length += self.buffer.len() as u64;
        }

        self.buffer.clear();
        self.is_urgent = false;
        Ok(())
    }

    /// Makes the records durable before the start of a trial that must not run twice, so that the
    /// start is known after a loss of power.
    pub fn sync(&mut self, needs_fsync: bool) -> io::Result<()> {
        if !needs_fsync {
            return Ok(());
        }
        self.file.sync_data()?;
        if !self.is_directory_synced {
            files::sync_parent(&self.path)?;
            self.is_directory_synced = true;
        }
        self.watermark.record(self.length)
    }

    /// Compacts the file, dropping acknowledged trials.
    pub fn compact_if_needed(&mut self) -> io::Result<()> {
        if self.has_acknowledged {
            self.compact()?;
            self.has_acknowledged = false;
            self.buffer.clear();
            self.is_urgent = false;
        }
        Ok(())
    }

    /// Rewrites the file from `open`, which makes the records in `buffer` redundant.
    fn compact(&mut self) -> io::Result<()> {
        let mut bytes = self.header.clone();
        seal_all(&self.open, &mut bytes);
        // Reset first: after a crash, a shorter file with the old watermark would look truncated.
        self.watermark.reset()?;
        self.file = AtomicFile::write(&self.path, &bytes, Durability::Full)?;
        self.is_directory_synced = true;
        self.length = bytes.len() as u64;
        self.compacted_length = self.length;
        self.watermark.record(self.length)
    }
}

fn seal_all(open: &SortedMap<Fence, OpenTrial>, out: &mut Vec<u8>) {
    for (&fence, open_trial) in open {
        let trial = open_trial.trial.clone();
        Record::Requested { fence, trial }.seal_into(out);
        if let Some(process) = open_trial.process {
            Record::Started(process).seal_into(out);
        }
        if let Some(outcome) = &open_trial.outcome {
            Record::Finished(outcome.clone()).seal_into(out);
        }
    }
}

/// Adds a path to the message of an I/O error.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests;

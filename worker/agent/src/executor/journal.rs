//! The journal of running trials: their start messages, in a file for the next daemon.
//!
//! As on a lease stream, tasks and parameters are written once, and later messages refer back to
//! them. A record can thus be decoded only after all earlier ones.

use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{io, iter};

use bincode::{Decode, Encode};
use dagmar_proto::convert::{StartDecoder, StartEncoder};
use dagmar_storage::files::{AtomicFile, Durability, if_exists};
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::ids::Fence;
use dagmar_types::lease::StartTrial;
use tracing::warn;

/// The name of the file in a worker's directory.
pub const FILE: &str = "running";
const VERSION: u16 = 3;
/// A larger file is compacted to the trials that are not acknowledged yet.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// A requested trial.
#[derive(Clone, Debug)]
pub struct JournalEntry {
    pub(crate) start: StartTrial,
    pub(crate) allocation: Allocation,
}

/// What this worker has given to a trial.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Allocation {
    /// The first log segment that can hold its output.
    pub(crate) segment: u32,
    pub(crate) gpus: Vec<String>,
    /// The process set in whose directory it runs.
    pub(crate) process_set: Option<u64>,
}

/// The trials that were requested together.
#[derive(Encode, Decode)]
struct Record {
    /// A `dagmar.v1.StartTrials` message.
    starts: Vec<u8>,
    /// One for each start.
    allocations: Vec<Allocation>,
}

/// The writer of the journal. It is not fsynced: no process outlives its host.
pub struct Journal {
    path: PathBuf,
    file: File,
    length: u64,
    /// The length at which the file is compacted.
    compact_at: u64,
    encoder: StartEncoder,
    running: SortedMap<Fence, JournalEntry>,
}

/// Reads the trials of an earlier daemon. Entries after a damaged one are lost.
pub fn read(path: &Path) -> io::Result<SortedMap<Fence, JournalEntry>> {
    let bytes = if_exists(fs::read(path))?.unwrap_or_default();

    let mut entries = SortedMap::new();
    let mut decoder = StartDecoder::default();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let (body, remainder) =
            match envelope::open_first(EnvelopeKind::PersistedStart, VERSION, rest) {
                Ok(opened) => opened,
                // The daemon died during this write, before it requested these processes.
                Err(EnvelopeError::Torn { .. }) => break,
                Err(error) => {
                    warn!("the journal of running steps {error}");
                    break;
                }
            };

        rest = remainder;
        match decode_record(&mut decoder, body) {
            Ok(decoded) => {
                for entry in decoded {
                    entries.insert(entry.start.fence, entry);
                }
            }
            Err(error) => {
                warn!("cannot read the journal of running steps: {error}");
                break;
            }
        }
    }
    Ok(entries)
}

impl Journal {
    /// Replaces the journal of an earlier daemon. `running` holds the adopted trials.
    pub fn create(path: &Path, running: SortedMap<Fence, JournalEntry>) -> io::Result<Journal> {
        let mut encoder = StartEncoder::default();
        let mut bytes = Vec::new();
        for entry in running.values() {
            encode_record(&mut encoder, std::slice::from_ref(entry), &mut bytes);
        }

        let file = AtomicFile::write(path, &bytes, Durability::None)?;
        let length = bytes.len() as u64;
        // Leave room to grow, or a large set of running trials would be rewritten at every start.
        let compact_at = FILE_BYTES_MAX.max(2 * length);
        Ok(Journal {
            path: path.to_owned(),
            file,
            length,
            compact_at,
            encoder,
            running,
        })
    }

    /// Records trials before the supervisor is asked to start them.
    pub fn add(&mut self, starts: Vec<JournalEntry>) -> io::Result<()> {
        let mut bytes = Vec::new();
        encode_record(&mut self.encoder, &starts, &mut bytes);
        self.running
            .extend(starts.into_iter().map(|entry| (entry.start.fence, entry)));
        let end = self.length + bytes.len() as u64;
        if end > self.compact_at || self.file.write_all_at(&bytes, self.length).is_err() {
            // This record is not in the file, but the encoder would let later ones refer to it. If
            // the compaction fails, a limit of 0 makes the next call compact instead of append.
            self.compact_at = 0;
            return self.compact();
        }
        self.length = end;
        Ok(())
    }

    /// Compacts the file to the trials that are still running.
    pub fn compact(&mut self) -> io::Result<()> {
        *self = Journal::create(&self.path, self.running.clone())?;
        Ok(())
    }

    pub fn remove(&mut self, fence: Fence) {
        self.running.remove(&fence);
    }
}

fn encode_record(encoder: &mut StartEncoder, entries: &[JournalEntry], out: &mut Vec<u8>) {
    if entries.is_empty() {
        return;
    }
    let starts = Vec::from_iter(entries.iter().map(|entry| entry.start.clone()));
    let record = Record {
        starts: encoder.encode_bytes(&starts),
        allocations: Vec::from_iter(entries.iter().map(|entry| entry.allocation.clone())),
    };
    let body = encoding::encode(&record);
    envelope::seal_into(EnvelopeKind::PersistedStart, VERSION, &body, out);
}

fn decode_record(
    decoder: &mut StartDecoder,
    body: &[u8],
) -> Result<Vec<JournalEntry>, Box<dyn Error>> {
    let record: Record = encoding::decode(body)?;
    let starts = decoder.decode_bytes(&record.starts)?;
    let entries = iter::zip(starts, record.allocations)
        .map(|(start, allocation)| JournalEntry { start, allocation });
    Ok(entries.collect())
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::trials;
    use tempfile::TempDir;

    use super::*;

    fn entry(fence: u64, segment: u32) -> JournalEntry {
        JournalEntry {
            start: trials::start(fence, "true"),
            allocation: Allocation {
                segment,
                ..Allocation::default()
            },
        }
    }

    fn full_allocation() -> Allocation {
        Allocation {
            segment: 3,
            gpus: vec!["0".to_owned(), "GPU-7".to_owned()],
            process_set: Some(9),
        }
    }

    fn fences(path: &Path) -> Vec<(u64, u32)> {
        let entries = read(path).unwrap();
        entries
            .values()
            .map(|entry| (entry.start.fence.0, entry.allocation.segment))
            .collect()
    }

    #[test]
    fn a_truncated_journal_yields_its_complete_records() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join(FILE);
        assert_eq!(fences(&path), []);

        let first = entry(1, 1);
        let task = first.start.task.clone();
        let start = StartTrial {
            fence: Fence(2),
            ..first.start.clone()
        };
        let allocation = full_allocation();
        let mut journal = Journal::create(&path, SortedMap::new()).unwrap();
        journal.add(vec![first]).unwrap();
        let first_length = journal.length as usize;
        journal
            .add(vec![JournalEntry { start, allocation }])
            .unwrap();
        let bytes = fs::read(&path).unwrap();
        for end in 0..=bytes.len() {
            fs::write(&path, &bytes[..end]).unwrap();
            let expected = [(1, 1), (2, 3)];
            let count = usize::from(end >= first_length) + usize::from(end == bytes.len());
            assert_eq!(fences(&path), expected[..count], "cut at {end}");
        }

        let read = read(&path).unwrap();
        assert_eq!(read[&Fence(1)].start.task, task);
        assert_eq!(read[&Fence(1)].allocation, entry(1, 1).allocation);
        assert_eq!(read[&Fence(2)].allocation, full_allocation());
    }

    #[test]
    fn a_long_journal_is_compacted_to_running_trials() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join(FILE);
        let mut journal = Journal::create(&path, SortedMap::new()).unwrap();
        for fence in 1..=3 {
            journal.add(vec![entry(fence, 1)]).unwrap();
        }
        journal.remove(Fence(2));
        journal.compact_at = journal.length;
        journal.add(vec![entry(4, 4)]).unwrap();
        assert_eq!(fences(&path), [(1, 1), (3, 1), (4, 4)]);
        journal.add(vec![entry(5, 4)]).unwrap();
        assert_eq!(fences(&path), [(1, 1), (3, 1), (4, 4), (5, 4)]);
    }

    #[test]
    fn a_journal_matches_the_golden_file() {
        let mut written = JournalEntry {
            allocation: full_allocation(),
            ..entry(2, 3)
        };
        written.start.name.namespace = "ml".parse().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut bytes = Vec::new();
        encode_record(
            &mut StartEncoder::default(),
            std::slice::from_ref(&written),
            &mut bytes,
        );
        fs::write(
            &file,
            dagmar_support::golden::frozen("worker-journal-v3.bin", &bytes),
        )
        .unwrap();
        let found = read(file.path()).unwrap().remove(&Fence(2)).unwrap();
        assert_eq!(found.allocation, written.allocation);
        assert_eq!(found.start.name.namespace, written.start.name.namespace);
        assert_eq!(found.start.task, written.start.task);
    }

    #[test]
    fn nothing_is_appended_after_a_record_that_could_not_be_written() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join(FILE);
        let mut journal = Journal::create(&path, SortedMap::new()).unwrap();
        let first = entry(1, 1);
        let mut second = first.clone();
        second.start.fence = Fence(2);

        // Both the append and the compaction fail, as on a full disk.
        let writable = std::mem::replace(&mut journal.file, File::open(&path).unwrap());
        journal.path = path.join("not-a-directory");
        journal.add(vec![first]).unwrap_err();

        journal.file = writable;
        journal.path.clone_from(&path);
        journal.add(vec![second]).unwrap();
        assert_eq!(fences(&path), [(1, 1), (2, 1)]);
    }
}

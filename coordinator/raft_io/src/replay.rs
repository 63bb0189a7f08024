//! The two inputs from which the replicated state is rebuilt: [`restore`] loads a snapshot, and
//! [`decode_batches`] yields the commands of the log entries after it, for the caller to apply.

use std::io;
use std::panic::resume_unwind;
use std::path::Path;

use crossbeam_channel::bounded;
use dagmar_raft::replica::{EntryKind, LogEntry, SnapshotMeta};
use dagmar_state_machine::command::{CommandBatch, LogPosition};
use dagmar_state_machine::{State, stored};
use dagmar_state_types::stored::{RestoreError, StoredError};
use dagmar_types::ids::LogIndex;
use thiserror::Error;

use crate::store::{SnapshotStore, StoreError, read_file};

/// Chunks that are read from a snapshot's file and wait to be restored.
const CHUNKS_AHEAD_MAX: usize = 4;

/// Decodes the batches of `log` after `base`, skipping Raft's empty entries.
pub fn decode_batches(
    log: &[LogEntry],
    base: LogIndex,
) -> impl Iterator<Item = (LogPosition, Result<CommandBatch, StoredError>)> {
    log.iter()
        .filter(move |entry| {
            entry.index > base && entry.kind == EntryKind::Data && !entry.data.is_empty()
        })
        .map(|entry| {
            let position = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            (position, stored::decode_batch(&entry.data))
        })
}

/// The reason why a snapshot cannot be restored.
#[derive(Debug, Error)]
pub enum RestoreFailure {
    #[error("{0}")]
    Store(StoreError),
    /// The file is intact, but its contents are not a valid state.
    #[error("{0}")]
    State(RestoreError),
}

/// Restores the state from a snapshot, in parallel with reading and verifying its file.
pub fn restore(
    snapshots: &dyn SnapshotStore,
    meta: &SnapshotMeta,
) -> Result<State, RestoreFailure> {
    restore_with(|visit| snapshots.load(meta, visit))
}

/// Restores the state from the file of a snapshot, such as a backup.
pub fn restore_file(path: &Path) -> Result<State, RestoreFailure> {
    restore_with(|visit| read_file(path, visit))
}

type ChunkVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

fn restore_with(
    load: impl FnOnce(ChunkVisitor<'_>) -> Result<(), StoreError>,
) -> Result<State, RestoreFailure> {
    let (sender, chunks) = bounded::<Vec<u8>>(CHUNKS_AHEAD_MAX);
    std::thread::scope(|scope| {
        let restored = scope.spawn(move || State::restore(chunks));
        let loaded = load(&mut |chunk| {
            // A receiver that stopped reports its own error. The file is read to its end even so,
            // since only that shows whether it is intact.
            let _ = sender.send(chunk.to_vec());
            Ok(())
        });
        drop(sender);
        let restored = restored.join().unwrap_or_else(|panic| resume_unwind(panic));
        // Report a damaged file first, since that would be the cause of an invalid state too.
        loaded.map_err(RestoreFailure::Store)?;
        restored.map_err(RestoreFailure::State)
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dagmar_state_machine::command::Command;
    use dagmar_types::ids::Term;
    use dagmar_types::time::{LogTime, WallTime};

    use super::*;

    #[test]
    fn batches_are_decoded_in_order_and_a_damaged_one_yields_an_error() {
        let term = Term(1);
        let commands = vec![Command::Continue];
        let batch = CommandBatch {
            term,
            at: LogTime(5),
            wall: WallTime(0),
            commands,
        };
        let mut data = Vec::new();
        stored::encode_batch(&batch, &mut data);
        let entry = |index: u64| {
            let data = match index {
                3 => Bytes::new(),
                40 => Bytes::from_static(b"damaged"),
                _ => Bytes::from(data.clone()),
            };
            LogEntry {
                index: LogIndex(index),
                term,
                kind: EntryKind::Data,
                data,
            }
        };

        let log: Vec<_> = (1..=50).map(entry).collect();
        let decoded: Vec<_> = decode_batches(&log, LogIndex(1)).collect();
        let indices = decoded.iter().map(|(position, _)| position.index.0);
        assert!(
            indices.eq((2..=50).filter(|index| *index != 3)),
            "empty entries are skipped"
        );

        for (position, batch_read) in decoded {
            assert_eq!(
                batch_read.ok(),
                (position.index.0 != 40).then(|| batch.clone())
            );
        }
    }
}

//! Writes a Raft snapshot in the background, so that the Raft thread can continue.
//!
//! The driver hands over a frozen view of the state. One thread serializes it into chunks, and
//! another writes those to disk and sends [`DriverInput::SnapshotSaved`] back.

use std::io;

use crossbeam_channel::{Receiver, bounded};
use dagmar_raft::replica::SnapshotMeta;
use dagmar_state_machine::stored::FrozenState;
use dagmar_types::ids::Digest;

use crate::handle::{DriverHandle, DriverInput, SavedSnapshot};
use crate::store::{SnapshotStore, StoreError};

/// Packed chunks that wait to be written.
const CHUNKS_MAX: usize = 2;

pub struct SnapshotWriter {
    /// The snapshot store; None while a snapshot is being written.
    store: Option<Box<dyn SnapshotStore>>,
    driver: DriverHandle,
}

impl SnapshotWriter {
    pub fn new(store: Box<dyn SnapshotStore>, driver: DriverHandle) -> Self {
        SnapshotWriter {
            store: Some(store),
            driver,
        }
    }

    /// Starts a thread that serializes and writes the snapshot.
    pub fn start(&mut self, frozen: FrozenState, meta: SnapshotMeta) {
        let Some(store) = self.store.take() else {
            return;
        };
        let driver = self.driver.clone();
        let work = move || {
            let input = match write(frozen, meta, store) {
                Ok(saved) => DriverInput::SnapshotSaved(saved),
                Err(error) => DriverInput::DiskFailed(format!("cannot write a snapshot: {error}")),
            };
            // A driver that stopped meanwhile finds the snapshot at its next start.
            let _ = driver.send(input);
        };

        if let Err(error) = std::thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn(work)
        {
            // The store was dropped with the closure, so this process takes no more snapshots and
            // its log grows until the next start.
            tracing::error!("cannot start the snapshot thread: {error}");
        }
    }

    /// Takes the store back for the next snapshot. Returns the saved one and its size in bytes.
    pub fn finish(&mut self, saved: SavedSnapshot) -> (SnapshotMeta, u64) {
        let SavedSnapshot { meta, bytes, store } = saved;
        self.store = Some(store);
        (meta, bytes)
    }
}

/// Serializes on one thread and writes on another, so that neither the state nor the snapshot is
/// ever in memory twice.
pub fn write(
    frozen: FrozenState,
    meta: SnapshotMeta,
    store: Box<dyn SnapshotStore>,
) -> Result<SavedSnapshot, StoreError> {
    write_chunks(move |sink| frozen.write(sink), meta, store)
}

type ChunkSink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

fn write_chunks(
    pack: impl FnOnce(ChunkSink<'_>) -> io::Result<Digest> + Send,
    meta: SnapshotMeta,
    mut store: Box<dyn SnapshotStore>,
) -> Result<SavedSnapshot, StoreError> {
    // `None` marks the end, to tell a complete snapshot from a serializing thread that has died.
    let (sender, packed) = bounded::<Option<Vec<u8>>>(CHUNKS_MAX);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let send = |chunk| sender.send(chunk).map_err(io::Error::other);
            let result = pack(&mut |chunk| send(Some(chunk.to_vec())));
            // Packing fails only when writing has failed, and that error is returned below.
            let _ = result.and_then(|_| send(None));
        });

        // The receiver must be dropped before the scope waits for the packing thread, which would
        // otherwise block on the full channel after a failed write.
        let mut chunks = Chunks { packed, bytes: 0 };
        store.save(&meta, &mut chunks)?;
        Ok(SavedSnapshot {
            meta,
            bytes: chunks.bytes,
            store,
        })
    })
}

struct Chunks {
    packed: Receiver<Option<Vec<u8>>>,
    bytes: u64,
}

impl Iterator for Chunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        match self.packed.recv() {
            Ok(Some(chunk)) => {
                self.bytes += chunk.len() as u64;
                Some(chunk)
            }
            Ok(None) => None,
            // A partial snapshot must never be mistaken for a complete one.
            Err(_) => panic!("cannot serialise the snapshot"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct BrokenDisk;

    impl SnapshotStore for BrokenDisk {
        fn save(
            &mut self,
            _: &SnapshotMeta,
            _: &mut dyn Iterator<Item = Vec<u8>>,
        ) -> Result<(), StoreError> {
            Err(StoreError::NoLog { path: "log".into() })
        }

        fn load(&self, _: &SnapshotMeta, _: ChunkSink<'_>) -> Result<(), StoreError> {
            Ok(())
        }

        fn list(&self) -> Result<Vec<SnapshotMeta>, StoreError> {
            Ok(Vec::new())
        }
    }

    #[test]
    fn a_failed_write_is_reported_while_chunks_are_left() {
        let endless = |sink: ChunkSink<'_>| loop {
            sink(b"chunk")?;
        };
        assert!(write_chunks(endless, SnapshotMeta::default(), Box::new(BrokenDisk)).is_err());
    }
}

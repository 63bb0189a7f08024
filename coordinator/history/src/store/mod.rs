//! The history of finished runs: their archives, and an index that is a cache of them.
//!
//! A project keeps a [`directory`] for each archive. A cluster keeps many archives in each
//! [`segment`] of its store.

mod database;
pub mod directory;
pub mod index;
pub mod lineage_index;
pub mod parameters;
mod reconciled;
pub mod segment;
pub mod segment_index;

use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

use self::index::RunIndex;
use crate::Archive;

/// Read access to finished runs, wherever they are stored.
pub trait RunHistory: Send + Sync {
    /// The archived generations of a run, in ascending order.
    fn generations(&self, run: &RunId) -> Result<Vec<u32>, Error>;

    fn open(&self, run: &RunId, generation: u32) -> Result<Archive, Error>;

    /// The size of all archives of a run.
    fn bytes_of(&self, run: &RunId) -> Result<u64, Error>;

    fn indexed(&self) -> Result<IndexedHistory, Error>;

    /// Charges bytes that were loaded from an archive to the memory allowance of the current
    /// request, and fails if they do not fit. Only a cluster has such allowances.
    fn reserve(&self, _bytes: u64) -> Result<(), Error> {
        Ok(())
    }
}

/// Runs queries on the index, and again on a rebuilt one if they find it corrupt.
pub fn query_index<T>(
    history: &dyn RunHistory,
    query: impl Fn(IndexedHistory) -> Result<T, Error>,
) -> Result<T, Error> {
    let indexed = history.indexed()?;
    let index = indexed.index.clone();
    match query(indexed) {
        Err(_) if index.database.is_corrupt() => {
            // A corrupt database empties itself when its last handle is dropped. For a project
            // directory this is the last one, so the next `indexed` rebuilds the index.
            drop(index);
            query(history.indexed()?)
        }
        result => result,
    }
}

pub struct IndexedHistory {
    pub index: RunIndex,
    /// The archives that are missing from the index because they cannot be read.
    pub unreadable: Vec<UnreadableArchive>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableArchive {
    /// None if it is unknown which runs are affected, as with an unreadable segment.
    pub run: Option<RunId>,
    pub message: String,
}

/// A directory of immutable files, which say what removed runs were built from.
pub trait LineageFiles {
    fn lineage_file_names(&self) -> Result<Vec<String>, Error>;

    /// None if the file does not exist.
    fn read_lineage_file(&self, name: &str) -> Result<Option<Vec<u8>>, Error>;

    /// Returns when the file is durable.
    fn write_lineage_file(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error>;

    fn remove_lineage_file(&self, name: &str) -> Result<(), Error>;
}

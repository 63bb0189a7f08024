//! Opening a replica's log: a new one, an existing one, or one that is only read.
//!
//! The result is the state as of the newest snapshot, and the entries that have yet to be applied
//! on top. A new log is not created on disk until its first write.

use std::io;
use std::path::Path;

use dagmar_raft::replica::{PersistRequest, RecoveredLog};
use dagmar_state_machine::State;
use dagmar_state_types::stored::RestoreError;
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId, StorageId};

use crate::disk::LogTarget;
use crate::replay::{self, RestoreFailure};
use crate::store::{
    LocalLogStore, LocalSnapshots, LogOwner, OpenedStore, RaftLogStore, StoreContents, StoreError,
};

/// The replica of a coordinator that is alone.
pub const SINGLE_REPLICA: ReplicaId = ReplicaId(1);

/// Everything a driver starts with: a log that its first write creates, or an existing one.
pub struct OpenLog {
    pub log: LogTarget,
    pub snapshots: LocalSnapshots,
    pub owner: LogOwner,
    pub recovered: RecoveredLog,
    pub state: State,
    /// True for a new log. A local run then delays the first write until its submission arrives.
    pub starts_with_command: bool,
}

/// The reason why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("cannot read the snapshot at entry {at}: {error}")]
    Snapshot { at: LogIndex, error: RestoreError },
    #[error("cannot generate a random number: {0}")]
    Random(io::Error),
}

impl OpenLog {
    /// A new log in `directory`, which its first write creates.
    pub fn create(directory: &Path) -> Result<OpenLog, OpenError> {
        let cluster = ClusterId(random_u128()?);
        let storage = StorageId(random_u128()?);
        let owner = LogOwner {
            cluster,
            replica: SINGLE_REPLICA,
            storage,
        };
        Ok(OpenLog::create_from(
            directory,
            owner,
            RecoveredLog::bootstrap(&[SINGLE_REPLICA]),
        ))
    }

    /// A new log of a member, which its first write creates.
    pub fn create_from(directory: &Path, owner: LogOwner, recovered: RecoveredLog) -> OpenLog {
        let directory = directory.to_owned();
        let base = recovered.base.clone();
        let snapshots = LocalSnapshots::new(&directory, owner.cluster);
        let create = move |first: &PersistRequest| {
            let (store, _) = LocalLogStore::create(&directory, owner, &base, first)?;
            Ok(Box::new(store) as Box<dyn RaftLogStore>)
        };
        let log = LogTarget::New(Box::new(create));
        let state = State::new();
        OpenLog {
            log,
            snapshots,
            owner,
            recovered,
            state,
            starts_with_command: true,
        }
    }

    /// The existing log in `directory`.
    pub fn open(directory: &Path) -> Result<OpenLog, OpenError> {
        let OpenedStore {
            store,
            snapshots,
            owner,
            recovered,
            has_snapshot,
        } = LocalLogStore::open(directory)?;
        let state = restore_state(&snapshots, &recovered, has_snapshot)?;
        let log = LogTarget::Open(Box::new(store));
        Ok(OpenLog {
            log,
            snapshots,
            owner,
            recovered,
            state,
            starts_with_command: false,
        })
    }

    /// The log in `directory`, or a new one if nothing was ever acknowledged there.
    pub fn open_or_create(directory: &Path) -> Result<OpenLog, OpenError> {
        if LocalLogStore::is_uninitialized(directory) {
            OpenLog::create(directory)
        } else {
            OpenLog::open(directory)
        }
    }
}

/// Reads a log without changing it.
pub fn read_only(directory: &Path) -> Result<(RecoveredLog, State), OpenError> {
    let StoreContents {
        snapshots,
        recovered,
        has_snapshot,
    } = LocalLogStore::read_only(directory)?;
    let state = restore_state(&snapshots, &recovered, has_snapshot)?;
    Ok((recovered, state))
}

/// Restores the newest snapshot; entries in `recovered` are applied on top.
fn restore_state(
    snapshots: &LocalSnapshots,
    recovered: &RecoveredLog,
    has_snapshot: bool,
) -> Result<State, OpenError> {
    if !has_snapshot {
        return Ok(State::new());
    }
    replay::restore(snapshots, &recovered.base).map_err(|failure| match failure {
        RestoreFailure::Store(error) => OpenError::Store(error),
        RestoreFailure::State(error) => OpenError::Snapshot {
            at: recovered.base.index,
            error,
        },
    })
}

pub fn random_u128() -> Result<u128, OpenError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| OpenError::Random(io::Error::other(error.to_string())))?;
    Ok(u128::from_le_bytes(bytes))
}

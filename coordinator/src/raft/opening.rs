//! Opening a replica's log: a new one, an existing one, or one that is only read.

use std::io;
use std::path::Path;

use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId, StorageId};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::stored::RestoreError;
use dagmar_replica::{Persist, Recovered};
use thiserror::Error;

use crate::raft::disk::Log;
use crate::raft::replay::{self, RestoreFailure};
use crate::raft::store::{
    LocalSnapshots, LocalStore, Opened, Owner, Store, StoreContents, StoreError,
};

/// The replica of a coordinator that is alone.
pub const REPLICA: ReplicaId = ReplicaId(1);

/// Everything a driver starts with: a log that its first write creates, or an existing one.
pub struct OpenLog {
    pub log: Log,
    pub snapshots: LocalSnapshots,
    pub owner: Owner,
    pub recovered: Recovered,
    pub state: State,
    /// Whether the first entry waits for a command. A new log starts with its submission.
    pub begins_with_command: bool,
}

/// The reason why a log cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("the snapshot at entry {at} cannot be read: {error}")]
    Snapshot { at: LogIndex, error: RestoreError },
    #[error("this process cannot draw a random number: {0}")]
    Random(io::Error),
}

impl OpenLog {
    /// A new log in `directory`, which its first write creates.
    pub fn begin(directory: &Path) -> Result<OpenLog, OpenError> {
        let (cluster, storage) = (ClusterId(random()?), StorageId(random()?));
        let owner = Owner { cluster, replica: REPLICA, storage };
        Ok(OpenLog::begin_from(directory, owner, Recovered::bootstrap(&[REPLICA])))
    }

    /// A new log of a member, which its first write creates.
    pub fn begin_from(directory: &Path, owner: Owner, recovered: Recovered) -> OpenLog {
        let (directory, base) = (directory.to_owned(), recovered.base.clone());
        let snapshots = LocalSnapshots::new(&directory, owner.cluster);
        let make = move |first: &Persist| {
            let (store, _) = LocalStore::create(&directory, owner, &base, first)?;
            Ok(Box::new(store) as Box<dyn Store>)
        };
        let log = Log::New(Box::new(make));
        let state = State::new();
        OpenLog { log, snapshots, owner, recovered, state, begins_with_command: true }
    }

    /// The existing log in `directory`.
    pub fn open(directory: &Path) -> Result<OpenLog, OpenError> {
        let Opened { store, snapshots, owner, recovered, has_snapshot } =
            LocalStore::open(directory)?;
        let state = restored(&snapshots, &recovered, has_snapshot)?;
        let log = Log::Open(Box::new(store));
        Ok(OpenLog { log, snapshots, owner, recovered, state, begins_with_command: false })
    }

    /// The log in `directory`, or a new one if nothing was ever acknowledged there.
    pub fn open_or_create(directory: &Path) -> Result<OpenLog, OpenError> {
        match LocalStore::never_began(directory) {
            true => OpenLog::begin(directory),
            false => OpenLog::open(directory),
        }
    }
}

/// Reads a log without changing it.
pub fn look(directory: &Path) -> Result<(Recovered, State), OpenError> {
    let StoreContents { snapshots, recovered, has_snapshot } = LocalStore::look(directory)?;
    let state = restored(&snapshots, &recovered, has_snapshot)?;
    Ok((recovered, state))
}

/// Restores the newest snapshot; entries in `recovered` are applied on top.
fn restored(
    snapshots: &LocalSnapshots,
    recovered: &Recovered,
    has_snapshot: bool,
) -> Result<State, OpenError> {
    if !has_snapshot {
        return Ok(State::new());
    }
    replay::restore(snapshots, &recovered.base).map_err(|failure| match failure {
        RestoreFailure::Store(error) => OpenError::Store(error),
        RestoreFailure::State(error) => OpenError::Snapshot { at: recovered.base.index, error },
    })
}

pub(crate) fn random() -> Result<u128, OpenError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| OpenError::Random(io::Error::other(error.to_string())))?;
    Ok(u128::from_le_bytes(bytes))
}

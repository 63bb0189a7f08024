//! The step cache, which skips a step whose inputs have not changed.
//!
//! The trace of an attempt has its cache key, the files that the tracer saw it read and write, and
//! its result. Before a step with `cache: true` starts, [`lookup`] searches for a trace that has
//! its [`key`] and whose inputs are unchanged, and restores that result. After any traced step,
//! [`record`] stores its trace, and adds it to the cache unless it may be incomplete.
//!
//! `docs/design/cache.md` gives the reasons for this design.

mod clues;
mod contents;
mod data_amount;
mod forecast;
mod ignore;
mod key;
mod latest;
mod log;
mod lookup;
mod memo;
mod miss_reason;
mod other_steps;
mod put_inputs;
mod races;
mod record;
mod session_variables;
#[cfg(test)]
mod tests;
mod view;
mod worker_paths;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread;

pub(super) use contents::TracedFile;
use dagmar_cache::{CacheEntry, ResultCache};
use dagmar_environment::host::run_as;
use dagmar_environment::task::pass_env::PassEnvRules;
use dagmar_storage::trace::{FileHashes, Salt};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::ids::Digest;
use dagmar_types::lease::Outcome;
use dagmar_types::limits::OUTCOME_BYTES_MAX;
use dagmar_types::metadata::MetadataFields;
pub use forecast::{CacheForecaster, CachePrediction};
pub(super) use lookup::Miss;
use memo::Memos;
use races::Races;
pub use races::RunSteps;
use tracing::Span;
use worker_paths::WorkerPaths;

use super::STEP_DIRS;
use super::workspaces::Workspaces;
use crate::logs::segments::LogStore;

/// The room that the outcome of a traced step keeps for its trace and its cache status.
pub(super) const OUTCOME_RESERVE_BYTES: usize = 1 << 10;

/// What the cache needs to know about the executor.
#[derive(Clone, Default)]
pub struct ExecutorLink {
    /// The variables that steps inherit.
    pub inherited: Vec<(OsString, OsString)>,
    pub pass_env: PassEnvRules,
    pub logs: Option<Arc<LogStore>>,
    /// Steps run on a terminal, where a debugger may need ptrace, and are therefore not traced.
    pub has_terminal: bool,
    /// The directory of the Python SDK, if it is outside of the worker's.
    pub shared_python: Option<PathBuf>,
}

/// The cache's part of a worker.
#[derive(Default)]
pub struct CacheState {
    pub(super) executor: OnceLock<ExecutorLink>,
    pub(super) memos: Arc<Memos>,
    races: Races,
    salt: OnceLock<Salt>,
    /// The salted hashes of the inherited variables that can be part of a key.
    variables: OnceLock<SortedMap<String, Digest>>,
    hashes: OnceLock<FileHashes>,
    /// Whether the local cache existed when the first step without `cache` started.
    has_entries: OnceLock<bool>,
    worker_paths: OnceLock<WorkerPaths>,
}

impl CacheState {
    /// See [`ExecutorLink::inherited`].
    fn inherited(&self) -> &[(OsString, OsString)] {
        match self.executor.get() {
            Some(executor) => &executor.inherited,
            None => &[],
        }
    }
}

impl Workspaces {
    /// See [`PassEnvRules::is_inherited`].
    pub(super) fn is_inherited(&self, task: &Task, variable: &OsStr) -> bool {
        let executor = self.cache.executor.get();
        executor.is_none_or(|executor| executor.pass_env.is_inherited(task, variable))
    }

    fn read_entry(&self, key: Digest) -> Result<CacheEntry, Error> {
        match &self.remote {
            Some(remote) => remote
                .cache_entry(key)
                .map_err(|error| self.store_waits.note_read_error(error)),
            None => ResultCache::next_to(&self.blobs).read(key),
        }
    }

    /// The salt for the hashes of secrets and variables: the cluster's, or else that of this host.
    fn salt(&self) -> Result<Salt, Error> {
        if let Some(salt) = self.cache.salt.get() {
            return Ok(*salt);
        }
        let shared = match &self.remote {
            Some(remote) => remote.cache_salt()?,
            None => None,
        };
        let salt = match shared {
            Some(salt) => salt,
            None => ResultCache::next_to(&self.blobs).salt()?,
        };
        Ok(*self.cache.salt.get_or_init(|| salt))
    }

    /// The remembered hashes of files. The first call loads them from the worker's directory, so it
    /// must be outside of `run_as::impersonate`. Hashing a step's file must be inside.
    fn file_hashes(&self) -> &FileHashes {
        self.cache
            .hashes
            .get_or_init(|| FileHashes::loaded_from(&FileHashes::directory_next_to(&self.blobs)))
    }

    fn worker_paths(&self) -> &WorkerPaths {
        let find = || match (&self.remote, self.directory.parent()) {
            (Some(_), Some(data_dir)) => WorkerPaths::new(data_dir, self.cache.inherited()),
            _ => WorkerPaths::default(),
        };
        self.cache.worker_paths.get_or_init(find)
    }

    fn logs(&self) -> Option<&LogStore> {
        self.cache.executor.get()?.logs.as_deref()
    }

    /// The canonical directories of this worker. What a step finds in them belongs to one attempt.
    ///
    /// They are not traced. The parameters and data in them count through the key, and guarantee
    /// C23 names the rest: the SDK, and the home of a run.
    fn private_dirs(&self) -> Vec<PathBuf> {
        let Some(own) = self.directory.parent() else {
            return Vec::new();
        };
        let own = canonical(own);
        if self.remote.is_none() {
            let python = self
                .cache
                .executor
                .get()
                .and_then(|executor| executor.shared_python.clone());
            return std::iter::once(own).chain(python).collect();
        }

        // A daemon's directory also holds the home of the task user, which outlives attempts.
        STEP_DIRS.map(|name| own.join(name)).into()
    }
}

/// Runs `work` while another thread makes a `request`, which saves a round trip to the store.
/// The result of the request is None if it could not be made.
fn side_by_side<W, R: Send>(
    work: impl FnOnce() -> W,
    request: impl FnOnce() -> R + Send,
) -> (W, Option<R>) {
    let span = Span::current();
    let request = move || span.in_scope(request);
    thread::scope(|scope| {
        let helper = thread::Builder::new().spawn_scoped(scope, run_as::inherit(request));
        let worked = work();
        (worked, helper.ok().and_then(|helper| helper.join().ok()))
    })
}

fn canonical(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Changes the metadata of an outcome. Returns false, and changes nothing, if it has no room.
pub(super) fn add_metadata(outcome: &mut Outcome, add: impl FnOnce(&mut MetadataFields)) -> bool {
    let before = outcome.metadata.clone();
    add(&mut outcome.metadata);
    let fits = outcome.bytes() <= OUTCOME_BYTES_MAX;
    if !fits {
        outcome.metadata = before;
    }
    fits
}

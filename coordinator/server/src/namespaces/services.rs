//! Everything that a coordinator runs for one namespace.
//!
//! The registry calls `ClusterResources::open` once for each namespace. It builds the parts from
//! the bottom up: history and blobs, the run service on them, then deployed pipelines and threads.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use axum::Router;
use dagmar_api::RunService;
use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_history::cluster::blobs::{ClusterBlobs, NamedStore};
use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_history::cluster::history::{ClusterHistory, HistoryConfig};
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_pipelines::{Launcher, Pipelines, SharedReconciler};
use dagmar_raft_io::backup::Backups;
use dagmar_raft_io::backup_files::BackupFiles;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::peers::{Roster, is_leader};
use dagmar_runs::engine::background::leader_tasks::TaskThreads;
use dagmar_runs::engine::background::run_results;
use dagmar_runs::engine::background::run_sinks::RunSinks;
use dagmar_runs::engine::background::spawn_error;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_storage::bucket::{AllowedPrefixes, WatchedPrefix};
use dagmar_storage::files;
use dagmar_types::error::Error;
use dagmar_types::namespace::{Granted, Namespace};
use tokio::runtime::Handle;

use crate::backend::ClusterBackend;

/// What the namespaces of a coordinator share, and from which each gets its part.
pub struct ClusterResources {
    pub(crate) data_dir: PathBuf,
    pub(crate) disk: DiskBudget,
    pub(crate) store: Option<NamedStore>,
    pub(crate) runtime: Handle,
    pub(crate) live: LiveRuns,
    /// None for a coordinator without peers.
    pub(crate) roster: Option<Arc<Roster>>,
    pub(crate) output: Arc<WorkerLogs>,
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) backup_files: BackupFiles,
    pub(crate) run_sinks: RunSinks,
    pub(crate) allowed_inputs: Vec<Granted<WatchedPrefix>>,
    /// For the default namespace only.
    pub(crate) allows_any_input: bool,
}

/// Dropping this stops the threads of the namespace.
pub struct NamespaceServices {
    pub(crate) backend: ClusterBackend,
    pub(crate) history: ClusterHistory,
    pub(crate) pipelines: Arc<Pipelines>,
    pub(crate) runs: Arc<dyn RunService>,
    pub(crate) live: LiveRuns,
    pub(crate) blobs: ClusterBlobs,
    /// Set by the transport at the first call, and kept here to be dropped with the namespace.
    pub(crate) routes: OnceLock<Router>,
    pub(super) tasks: Mutex<TaskThreads>,
    _launcher: Launcher,
}

/// Closes a `file://` store to other users. Workers mount such a store, so their steps could
/// otherwise read the files of all namespaces.
fn close_to_other_users(store_url: &str) -> std::io::Result<()> {
    const OTHERS: u32 = 0o007;
    let Some(directory) = store_url.strip_prefix("file://") else {
        return Ok(());
    };
    let mode = fs::metadata(directory)?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(directory, Permissions::from_mode(mode & !OTHERS))
}

impl ClusterResources {
    pub(super) fn open(&self, namespace: &Namespace) -> Result<NamespaceServices, Error> {
        let live = self.live.within(namespace);
        let driver = live.scoped();
        let data_dir = &namespace.directory(&self.data_dir);
        files::create_dir_all(data_dir)?;
        let shared = self.namespace_store(namespace);
        let history = self.start_history(data_dir, shared.as_ref(), &driver)?;
        let blobs = ClusterBlobs::open(&data_dir.join("blobs"), shared, &self.disk, &self.runtime)?;
        let blobs = blobs.with_driver(driver.clone());

        let run_sinks = self
            .run_sinks
            .for_namespace(namespace)
            .with_blobs(Arc::new(blobs.clone()));
        let status = Arc::new(SharedReconciler::new(self.roster.clone()));
        let backend = ClusterBackend::new(
            live.clone(),
            history.clone(),
            blobs.clone(),
            self.output.clone(),
            self.backups.clone(),
            self.backup_files.clone(),
            run_sinks.destinations().clone(),
        )
        .with_status(status.clone());
        let runs: Arc<dyn RunService> = Arc::new(dagmar_runs::Runs(backend.clone()));

        let (pipelines, _launcher) = Pipelines::open(
            driver.clone(),
            runs.clone(),
            blobs.clone(),
            run_sinks.clone(),
            self.allowed_prefixes(namespace),
            backend.removal_lock(),
            status,
        )?;
        let results = run_results::start(backend.clone(), blobs.clone(), driver.clone())
            .map_err(|error| spawn_error(&error))?;
        let tasks = TaskThreads::new(driver, Arc::new(blobs.clone()), Some(pipelines.clone()))
            .with_results(results)
            .with_archiver(history.clone(), run_sinks)
            .map_err(|error| spawn_error(&error))?;

        Ok(NamespaceServices {
            backend,
            history,
            pipelines,
            runs,
            live,
            blobs,
            routes: OnceLock::new(),
            tasks: tasks.into(),
            _launcher,
        })
    }

    /// The namespace's part of the shared store, if there is one.
    fn namespace_store(&self, namespace: &Namespace) -> Option<NamedStore> {
        let root = self.store.clone()?;
        let store = root.store.for_namespace(namespace);
        if !namespace.is_default()
            && let Err(error) = close_to_other_users(store.url())
        {
            tracing::warn!("cannot close {} to other users: {error}", store.url());
        }
        Some(NamedStore { store, ..root })
    }

    fn start_history(
        &self,
        data_dir: &Path,
        shared: Option<&NamedStore>,
        driver: &NamespaceHandle,
    ) -> Result<ClusterHistory, Error> {
        // A private store is only in the memory of this process, so it must not get the history.
        let durable = shared.filter(|shared| !shared.store.is_private());
        ClusterHistory::start(HistoryConfig {
            data_dir,
            store: open_segment_store(durable, data_dir, &self.runtime)?,
            disk: durable.map(|_| self.disk.clone()),
            logs: self.output.clone(),
            driver: driver.clone(),
            is_leader: is_leader(self.roster.clone()),
        })
    }

    fn allowed_prefixes(&self, namespace: &Namespace) -> AllowedPrefixes {
        if self.allows_any_input && namespace.is_default() {
            return AllowedPrefixes::Any;
        }
        let granted = self
            .allowed_inputs
            .iter()
            .filter_map(|prefix| prefix.to(namespace));
        AllowedPrefixes::Below(granted.cloned().collect())
    }
}

/// The store for the history: the shared store if there is one, or else the data directory. Moves
/// the segments from a time without a shared store into the shared one.
fn open_segment_store(
    shared: Option<&NamedStore>,
    data_dir: &Path,
    runtime: &Handle,
) -> Result<SegmentStore, Error> {
    let Some(shared) = shared else {
        return SegmentStore::local(data_dir, runtime.clone());
    };
    let store = SegmentStore::new(shared.store.clone(), runtime.clone());
    store.take_over(data_dir)?;
    store.take_over_lineage(&SegmentStore::local(data_dir, runtime.clone())?)?;
    Ok(store)
}

//! A separate set of services for each namespace.
//!
//! A call is routed to one set, whose handlers have only that namespace's view of the state, its
//! directory and its prefix of the store. So no handler needs to check who owns what it reads.

mod dispatcher;
mod output_writer;
mod services;
pub(crate) mod sweeper;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crossbeam_channel::Receiver;
use dagmar_daemon::spawn_thread;
use dagmar_history::cluster::worker_logs::tail::OutputTail;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::leader_queues::LeaderTask;
use dagmar_raft_io::refusals::{check_reply, namespace_error};
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::NamespaceRefusal;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;
pub use services::{ClusterResources, NamespaceServices};

type OpenNamespaces = SortedMap<Namespace, Arc<NamespaceServices>>;

/// The services of all open namespaces.
///
/// Its methods block, except for [`opened`](Self::opened) and [`find`](Self::find); call them
/// outside the async runtime.
pub struct NamespaceRegistry {
    pub(crate) resources: ClusterResources,
    open: Mutex<OpenNamespaces>,
    /// Held while a namespace opens, so that it opens only once. Holding `open` for that long would
    /// delay the calls to all other namespaces.
    opening: Mutex<()>,
}

impl NamespaceRegistry {
    /// Opens `default` at once, and the others when they appear in the state or are first needed.
    pub fn start(
        resources: ClusterResources,
        tasks: Receiver<(Namespace, LeaderTask)>,
    ) -> Result<Arc<Self>, Error> {
        let registry = Arc::new(NamespaceRegistry {
            resources,
            open: Mutex::default(),
            opening: Mutex::default(),
        });
        registry.open(&Namespace::DEFAULT)?;
        let weak = Arc::downgrade(&registry);
        spawn_thread("namespaces", move || dispatcher::serve(&weak, &tasks))?;
        let weak = Arc::downgrade(&registry);
        spawn_thread("output", move || output_writer::serve(&weak))?;
        Ok(registry)
    }

    pub fn opened(&self) -> OpenNamespaces {
        self.lock().clone()
    }

    /// Removes a namespace unless it has runs. That is checked here, because the state machine knows
    /// nothing of finished runs. The files are left to [`delete_removed`](Self::delete_removed).
    pub fn remove(&self, namespace: &Namespace) -> Result<(), Error> {
        if namespace.is_default() {
            return Err(namespace_error(namespace, NamespaceRefusal::IsDefault));
        }
        let services = self.open_if_exists(namespace)?;
        let driver = self.driver().within(namespace);
        let _blocked = services.backend.block_submissions();
        // Live runs first, so that one that ends in between is found twice rather than missed.
        if driver.read(|state| state.runs().next().is_some())? || !services.history.is_empty()? {
            return Err(namespace_error(namespace, NamespaceRefusal::NotEmpty));
        }
        let namespace = namespace.clone();
        let change = NamespaceChange::Remove;
        check_reply(
            self.driver()
                .propose(Command::Namespace { namespace, change })?,
        )
    }

    /// Stops the services of removed namespaces, and deletes their files. The local directory goes
    /// last, because a namespace without one is taken for completely deleted.
    pub fn delete_removed(&self) -> Result<(), Error> {
        let ClusterResources {
            data_dir,
            store,
            runtime,
            ..
        } = &self.resources;
        let removed = self
            .driver()
            .monotonic()
            .read(|state| state.namespaces().removed().clone())?;
        for namespace in removed {
            self.lock().remove(&namespace);
            let directory = namespace.directory(data_dir);
            if !directory.exists() {
                continue;
            }
            if let Some(shared) = store {
                runtime.block_on(shared.store.remove_namespace(&namespace))?;
            }
            std::fs::remove_dir_all(&directory)
                .map_err(|error| Error::storage("remove", &directory, &error))?;
            tracing::info!(%namespace, "deleted the files of a removed namespace");
        }
        Ok(())
    }

    /// The step output of all namespaces that is not in the store yet.
    pub fn output_tail(&self) -> &OutputTail {
        &self.resources.output.tail
    }

    fn existing(&self) -> Result<Vec<Namespace>, Error> {
        Ok(self
            .driver()
            .monotonic()
            .read(|state| state.namespaces().names().cloned().collect())?)
    }

    pub fn open_if_exists(&self, namespace: &Namespace) -> Result<Arc<NamespaceServices>, Error> {
        let name = namespace.clone();
        if self
            .driver()
            .read(move |state| state.namespaces().get(&name).is_none())?
        {
            return Err(namespace_error(namespace, NamespaceRefusal::NotFound));
        }
        self.open(namespace)
    }

    fn open(&self, namespace: &Namespace) -> Result<Arc<NamespaceServices>, Error> {
        let _guard = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(services) = self.find(namespace) {
            return Ok(services);
        }
        let services = Arc::new(self.resources.open(namespace)?);
        self.lock().insert(namespace.clone(), services.clone());
        Ok(services)
    }

    /// The live runs of the default namespace.
    pub fn live(&self) -> &LiveRuns {
        &self.resources.live
    }

    pub fn find(&self, namespace: &Namespace) -> Option<Arc<NamespaceServices>> {
        self.lock().get(namespace).cloned()
    }

    pub(crate) fn driver(&self) -> &DriverHandle {
        &self.resources.live.handle
    }

    fn lock(&self) -> MutexGuard<'_, OpenNamespaces> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! The simulated workers of a load test: how they join, are replaced, and stop.
//!
//! Each worker exchanges a join token for a certificate of its own, as a real one does, and keeps it
//! in a temporary directory.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use dagmar_agent::daemon::{JoinConfig, KnownCoordinators, LogBacklog, certified_worker_id};
use dagmar_api::client::connection::{
    self, AddressList, CERTIFICATE_FILE, Credentials, JoinToken, MemberKey,
};
use dagmar_files::logs::segments::LogStore;
use dagmar_leases::WorkerIdentity;
use dagmar_proto::convert::worker_id_bytes;
use dagmar_proto::v1;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Incarnation, WorkerId};
use dagmar_types::lease::PROTOCOL_VERSION;
use dagmar_types::namespace::NamespaceSet;
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::admin::{PATIENCE, timeout_error, with_retries};
use super::context::TestContext;
use super::worker::SimulatedWorker;
use super::workload::worker_resources;

const WORKERS_PER_TOKEN: u32 = 1_000;

pub struct Fleet {
    test: Arc<TestContext>,
    /// Holds the directories of all workers.
    directory: TempDir,
    next_number: AtomicUsize,
    tokens: tokio::sync::Mutex<Vec<JoinToken>>,
    /// A sender for each serving worker, oldest first, that tells it to retire.
    serving: Mutex<VecDeque<oneshot::Sender<()>>>,
    tasks: Mutex<JoinSet<()>>,
    /// The fault that the workers report about their hosts, which is always None.
    fault: watch::Sender<Option<String>>,
}

struct JoinedWorker {
    id: WorkerId,
    worker: SimulatedWorker,
    _directory: TempDir,
}

impl Fleet {
    pub fn new(test: Arc<TestContext>) -> Result<Fleet, Error> {
        let directory = TempDir::with_prefix(format!("dagmar-{}-", test.scope.name))
            .map_err(|error| Error::storage("write to", &std::env::temp_dir(), &error))?;
        Ok(Fleet {
            test,
            directory,
            next_number: AtomicUsize::new(0),
            tokens: Default::default(),
            serving: Mutex::default(),
            tasks: Mutex::default(),
            fault: watch::Sender::default(),
        })
    }

    /// Adds a worker, and returns once the leader has accepted it.
    pub async fn add_worker(self: Arc<Self>) -> Result<(), Error> {
        let joined = self.join().await?;
        let (retire, told_to_retire) = oneshot::channel();
        lock(&self.serving).push_back(retire);
        let test = self.test.clone();
        self.spawn(serve_then_remove(test, joined, told_to_retire));
        Ok(())
    }

    pub async fn add_removed_worker(self: Arc<Self>) -> Result<(), Error> {
        let id = self.join().await?.id;
        remove(&self.test, id).await
    }

    pub fn replace_oldest_worker(self: &Arc<Self>) {
        let Some(retire) = lock(&self.serving).pop_front() else {
            return;
        };
        // This fails only if the worker has failed, which ends the test.
        let _ = retire.send(());
        self.spawn(self.clone().add_worker());
    }

    pub async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
    }

    /// The hash of the cluster's certificate authority, by which clients verify the coordinators.
    pub async fn authority_hash(&self) -> Result<String, Error> {
        Ok(self.token_for(0).await?.authority_hash().to_owned())
    }

    fn spawn(&self, job: impl Future<Output = Result<(), Error>> + Send + 'static) {
        let test = self.test.clone();
        let mut tasks = lock(&self.tasks);
        // A task that has ended keeps its memory until it is joined.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            if let Err(error) = job.await {
                test.fail(error);
            }
        });
    }

    async fn join(&self) -> Result<JoinedWorker, Error> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let directory = TempDir::new_in(&self.directory)
            .map_err(|error| Error::storage("write to", self.directory.path(), &error))?;
        let config = self.enrol(number, directory.path()).await?;
        let id = config.worker;

        let identity = self.identity(&config);
        let connecting = SimulatedWorker::connect(self.test.clone(), identity, config);
        let worker = timeout(PATIENCE, connecting)
            .await
            .map_err(|_| timeout_error(&format!("accept worker {number}")))??;
        Ok(JoinedWorker {
            id,
            worker,
            _directory: directory,
        })
    }

    /// Obtains a certificate, and prepares what the worker's connections need.
    async fn enrol(&self, number: usize, directory: &Path) -> Result<JoinConfig, Error> {
        let endpoints = self.endpoints_for(number);
        let token = self.token_for(number).await?;
        let key = MemberKey::generate()?;
        let certificate = directory.join(CERTIFICATE_FILE);
        with_retries(|| connection::join(&endpoints, &token, &key, &certificate)).await?;

        let credentials = Credentials::Certificate(certificate);
        let worker = certified_worker_id(&credentials)?.expect("a certificate names its worker");
        let logs = LogStore::open(&directory.join("logs"))
            .map_err(|error| Error::storage("write to", directory, &error))?;
        Ok(JoinConfig {
            inspector: Arc::default(),
            coordinators: KnownCoordinators::load(
                directory,
                &endpoints.to_comma_separated(),
                &endpoints,
            ),
            endpoints,
            credentials,
            worker,
            first_started_at: Some(dagmar_daemon::clock::boot()),
            name: format!("{}-worker-{number}", self.test.scope.name),
            logs: Arc::new(LogBacklog::new(Arc::new(logs))),
            fault: self.fault.subscribe(),
        })
    }

    fn endpoints_for(&self, number: usize) -> AddressList {
        let endpoints = self.test.own_address_list();
        match &self.test.settings.source_address[..] {
            [] => endpoints,
            sources => endpoints.with_source(sources[number % sources.len()]),
        }
    }

    async fn token_for(&self, number: usize) -> Result<JoinToken, Error> {
        let index = number / WORKERS_PER_TOKEN as usize;
        let mut tokens = self.tokens.lock().await;
        while tokens.len() <= index {
            let mut request = self.test.scope.token_request(v1::Role::Worker, "workers");
            request.max_uses = WORKERS_PER_TOKEN;
            let created = self.test.admin.create_token(request).await?;
            let token = JoinToken::parse(&created.token)
                .ok_or_else(|| Error::new(Code::Newer, "cannot read the cluster's join token"))??;
            tokens.push(token);
        }
        Ok(tokens[index].clone())
    }

    fn identity(&self, config: &JoinConfig) -> WorkerIdentity {
        let TestContext {
            settings, scope, ..
        } = &*self.test;
        WorkerIdentity {
            worker: config.worker,
            incarnation: Incarnation {
                number: 1,
                nonce: 1,
            },
            name: config.name.clone(),
            cpu_millis: settings.cpus * 1_000,
            labels: vec![scope.label()],
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol_version: PROTOCOL_VERSION,
            resources: worker_resources(settings.cpus),
            namespaces: NamespaceSet::Only(scope.namespaces().iter().cloned().collect()),
            ..WorkerIdentity::default()
        }
    }
}

async fn serve_then_remove(
    test: Arc<TestContext>,
    joined: JoinedWorker,
    retire: oneshot::Receiver<()>,
) -> Result<(), Error> {
    let cpu_millis = u64::from(test.settings.cpus) * 1_000;
    test.observe().offered_cpu_millis += cpu_millis;
    joined.worker.serve(retire).await?;
    test.observe().offered_cpu_millis -= cpu_millis;

    remove(&test, joined.id).await?;
    test.observe().measurement.replaced_workers += 1;
    Ok(())
}

async fn remove(test: &TestContext, worker: WorkerId) -> Result<(), Error> {
    let admin = test.admin.clone();
    admin.ensure_worker_removed(worker_id_bytes(worker)).await
}

//! The operations on deployed pipelines. The state machine decides; see
//! [`dagmar_state_machine::deployment`].
//!
//! A deployed pipeline is stored on the cluster under a name, with versions and triggers. This
//! crate does what `apply` cannot: it compiles, reads and writes blobs, and proposes the results.
//! Start reading at [`Pipelines`] for the operations, and at [`Launcher`] for how runs start.

mod activation;
mod adoptions;
mod backfills;
mod deploy;
mod describe;
mod launch_errors;
mod launcher;
mod object_poller;
mod partitions;
mod release;
mod rollback;
mod rolled_back;
mod start;
mod status;
pub mod template;
mod version_diff;

use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_api::{RunService, new_request_id};
use dagmar_automation::deployment::{DeployedPipeline, PipelineChange};
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_integrations::destinations::Destinations;
use dagmar_proto::{convert, v1};
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::refusals::check_reply;
use dagmar_runs::engine::background::run_sinks::RunSinks;
use dagmar_runs::engine::background::spawn_error;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::query::NamespaceView;
use dagmar_state_types::reply::Reply;
use dagmar_storage::bucket::AllowedPrefixes;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::RequestId;
use launch_errors::LaunchErrors;
pub use launcher::Launcher;
use parking_lot::Mutex;
pub use status::SharedReconciler;

use crate::object_poller::ObjectPoller;

pub struct Pipelines {
    driver: NamespaceHandle,
    pub runs: Arc<dyn RunService>,
    blobs: ClusterBlobs,
    destinations: Arc<Destinations>,
    objects: ObjectPoller,
    /// Makes the launcher look for due runs.
    wake: Sender<()>,
    /// While it is held, no run is removed.
    removal_lock: Arc<Mutex<()>>,
    launch_errors: LaunchErrors,
    status: Arc<SharedReconciler>,
}

impl Pipelines {
    /// Starts the threads that poll for objects and launch due runs.
    pub fn open(
        driver: NamespaceHandle,
        runs: Arc<dyn RunService>,
        blobs: ClusterBlobs,
        run_sinks: RunSinks,
        allowed: AllowedPrefixes,
        removal_lock: Arc<Mutex<()>>,
        status: Arc<SharedReconciler>,
    ) -> Result<(Arc<Pipelines>, Launcher), Error> {
        let (wake, woken) = crossbeam_channel::bounded(1);
        let pipelines = Arc::new(Pipelines {
            objects: ObjectPoller::start(driver.clone(), status.clone(), allowed)?,
            driver,
            runs,
            blobs,
            destinations: run_sinks.destinations().clone(),
            wake,
            removal_lock,
            launch_errors: LaunchErrors::default(),
            status,
        });
        let launcher = Launcher::start(pipelines.clone(), woken, run_sinks)
            .map_err(|error| spawn_error(&error))?;
        Ok((pipelines, launcher))
    }

    /// Pauses the pipeline in the name of `by`, or resumes it if `by` is None.
    pub fn pause(&self, name: &str, by: Option<Submitter>) -> Result<v1::PipelineSummary, Error> {
        self.find(name)?;
        self.change(
            name,
            PipelineChange::Pause {
                by: by.map(|user| user.name),
            },
        )?;
        Ok(self.summary(name, &*self.find(name)?))
    }

    pub fn remove(&self, name: &str) -> Result<v1::RemovePipelineResponse, Error> {
        let pipeline = self.find(name)?;
        let downstream = self.downstream(name)?;
        self.change(name, PipelineChange::Remove)?;
        self.launch_errors.remove(name);
        let waiting = downstream
            .iter()
            .map(|other| format!("{other} still waits for {name}"));
        let active = pipeline.active_runs().map(|run| format!("{run} continues"));
        let queued = pipeline
            .queued_runs()
            .map(|run| format!("{run} was queued, and is cancelled"));
        Ok(v1::RemovePipelineResponse {
            warnings: waiting.chain(active).chain(queued).collect(),
        })
    }

    fn find(&self, name: &str) -> Result<Arc<DeployedPipeline>, Error> {
        find(&self.driver, name)
    }

    fn downstream(&self, name: &str) -> Result<Vec<String>, Error> {
        let name = name.to_owned();
        let read = move |state: NamespaceView<'_>| {
            state
                .deployments()
                .downstream(&name)
                .map(|other| other.to_string())
                .collect()
        };
        Ok(self.driver.read(read)?)
    }

    /// Proposes a change and waits until it is durable. Returns the number of the version that it
    /// has created, or 0 for any other change.
    fn change(&self, name: &str, change: PipelineChange) -> Result<u64, Error> {
        self.propose(
            &change
                .into_command(self.driver.namespace().clone(), name)
                .into(),
        )
    }

    /// The number of the version or the release that an earlier call with this id has resulted in.
    /// If that call was refused, so is this one.
    fn earlier_result(&self, id: RequestId) -> Result<Option<u32>, Error> {
        match self.driver.read(move |state| state.reply_to(id))? {
            Some(Reply::Created(number)) => Ok(u32::try_from(number).ok()),
            Some(reply) => {
                check_reply(reply)?;
                Ok(None)
            }
            None => Ok(None),
        }
    }

    /// Like [`Self::change`], for any command.
    fn propose(&self, command: &Command) -> Result<u64, Error> {
        let reply = self.driver.cluster().propose_with_retries(command)?;
        // A full channel means that the launcher will wake anyway.
        let _ = self.wake.try_send(());
        match reply {
            Reply::Created(number) => Ok(number),
            reply => {
                check_reply(reply)?;
                Ok(0)
            }
        }
    }
}

fn lookup(driver: &NamespaceHandle, name: &str) -> Result<Option<Arc<DeployedPipeline>>, Error> {
    let name = name.to_owned();
    Ok(driver.read(move |state| state.deployments().get(&name).cloned())?)
}

fn find(driver: &NamespaceHandle, name: &str) -> Result<Arc<DeployedPipeline>, Error> {
    lookup(driver, name)?.ok_or_else(|| {
        Error::new(
            Code::NotFound,
            format!("pipeline {} is not deployed", sanitize(name)),
        )
        .with_help("dagmar pipeline ls")
        .with_help("dagmar deploy FILE")
    })
}

/// Parses the request id that a client has sent, or generates one if it has sent none.
fn optional_request_id(bytes: &[u8]) -> Result<RequestId, Error> {
    if bytes.is_empty() {
        new_request_id()
    } else {
        Ok(convert::request_id(bytes)?)
    }
}

//! The operations on deployed pipelines. The state machine decides; see
//! [`dagmar_coordinator_core::deployment`].

mod backfills;
mod changes;
mod deploy;
mod describe;
mod launch_errors;
mod launcher;
mod start;
pub mod template;

use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_api::{RunService, new_request_id};
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::ids::RequestId;
use dagmar_coordinator_core::deployment::{DeployedPipeline, PipelineChange, PipelineRefusal};
use dagmar_coordinator_core::effect::Reply;
use dagmar_coordinator_core::query::NamespaceView;
use dagmar_integrations::destinations::Destinations;
use dagmar_proto::{convert, v1};
use launch_errors::LaunchErrors;
pub use launcher::Launcher;

use crate::background::object_poller::ObjectPoller;
use crate::grpc::blobs::ClusterBlobs;
use crate::grpc::handlers::malformed_error;
use crate::live_runs::check_reply;
use crate::raft::handle::NamespaceHandle;

pub struct Pipelines {
    pub driver: NamespaceHandle,
    pub runs: Arc<dyn RunService>,
    pub blobs: ClusterBlobs,
    pub destinations: Arc<Destinations>,
    pub objects: ObjectPoller,
    /// Makes the launcher look for due runs.
    pub wake: Sender<()>,
    pub launch_errors: LaunchErrors,
}

impl Pipelines {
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

    /// Returns when the change is durable, with the number of what it has created.
    fn change(&self, name: &str, change: PipelineChange) -> Result<u64, Error> {
        let reply = self
            .driver
            .cluster()
            .propose_with_retries(&change.into_command(self.driver.namespace().clone(), name))?;
        // A full channel means that the launcher will wake anyway.
        let _ = self.wake.try_send(());
        match reply {
            Reply::Created(number) => Ok(number),
            reply => check_reply(reply).map(|()| 0),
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

/// The id of a request whose client need not send one.
fn optional_request_id(bytes: &[u8]) -> Result<RequestId, Error> {
    if bytes.is_empty() {
        new_request_id()
    } else {
        convert::request_id(bytes).map_err(malformed_error)
    }
}

pub fn refusal_error(refusal: PipelineRefusal) -> Error {
    match refusal {
        PipelineRefusal::NotFound => Error::new(Code::NotFound, "the pipeline has been removed")
            .with_help("dagmar pipeline ls"),
        PipelineRefusal::ConcurrentChange => Error::new(
            Code::Busy,
            "another version of the pipeline was deployed meanwhile",
        )
        .with_help("try again"),
        PipelineRefusal::NoSuchVersion(number) => Error::new(
            Code::NotFound,
            format!("the pipeline has no version {number}"),
        )
        .with_help("dagmar pipeline show NAME    lists the versions that are kept"),
        PipelineRefusal::Cycle(names) => {
            let message = format!("the triggers would form a cycle: {}", names.join(" -> "));
            Error::new(Code::BadPipeline, message).with_help(
                "remove an `on.success` or a `type: run` step from one of these pipelines",
            )
        }
        PipelineRefusal::PeriodMismatch {
            upstream,
            downstream,
        } => {
            let message =
                format!("{downstream} waits for {upstream}, whose partitions have another length");
            Error::new(Code::BadPipeline, message)
                .with_detail("a success counts for the same partition of the downstream pipeline")
                .with_help("give both pipelines the same `every`")
        }
        PipelineRefusal::PeriodInUse => Error::new(
            Code::StillRunning,
            "cannot change the partitions while runs are pending",
        )
        .with_help("dagmar pipeline show NAME    lists the runs and backfills to wait for"),
        PipelineRefusal::NoSuchBackfill(id) => {
            Error::new(Code::NotFound, format!("backfill {id} not found"))
                .with_help("dagmar backfill ls")
        }
        PipelineRefusal::BackfillEnded(id) => {
            Error::new(Code::RunEnded, format!("backfill {id} has ended"))
        }
        PipelineRefusal::NotDue => Error::new(Code::Busy, "the run is not due now"),
    }
}

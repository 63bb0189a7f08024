//! `dagmar.v1.WorkerAdminService`: lists, drains and removes workers.

use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{LIFETIME, Placement};
use dagmar_common::ids::WorkerId;
use dagmar_common::time::{LogTime, Span};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::{Demand, WorkerView};
use dagmar_coordinator_core::command::Command;
use dagmar_proto::convert::{duration, to_status, worker_id, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::worker_admin_service_server::{WorkerAdminService, WorkerAdminServiceServer};
use tonic::{Request, Response, Status};

use crate::auth::revocations::Revocations;
use crate::live_runs::LiveRuns;

pub struct WorkerList {
    here: Arc<LiveRuns>,
    revocations: Arc<Revocations>,
}

impl WorkerList {
    pub fn server(
        here: LiveRuns,
        revocations: Arc<Revocations>,
    ) -> WorkerAdminServiceServer<WorkerList> {
        WorkerAdminServiceServer::new(WorkerList { here: Arc::new(here), revocations })
    }

    /// Runs a query on the blocking pool.
    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&LiveRuns) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Status> {
        let here = self.here.clone();
        let answer = tokio::task::spawn_blocking(move || question(&here)).await;
        let answer = answer
            .map_err(|_| to_status(&Error::new(Code::Internal, "the question ended in a panic")))?;
        answer.map_err(|error| to_status(&error))
    }

    /// Proposes a command for an existing worker, and returns its id.
    async fn command(
        &self,
        id: &[u8],
        command: impl FnOnce(WorkerId) -> Command + Send + 'static,
    ) -> Result<WorkerId, Status> {
        let worker = worker_id(id)
            .map_err(|malformed| to_status(&Error::new(Code::Usage, malformed.to_string())))?;
        let propose = move |here: &LiveRuns| {
            let is_there = move |state: &State, _| {
                state.workers().any(|known| known.id == worker && !known.is_removed)
            };
            if here.look_at_workers(is_there)? {
                here.propose(&command(worker)).map(|_| worker)
            } else {
                Err(Error::new(Code::NotFound, "there is no such worker")
                    .with_help("dagmar worker ls    lists all"))
            }
        };
        self.ask(propose).await
    }
}

impl LiveRuns {
    pub(crate) fn workers(&self) -> Result<Vec<v1::WorkerSummary>, Error> {
        self.look_at_workers(|state: &State, now| {
            let members = state.workers().filter(|worker| !worker.is_removed);
            members.map(|worker| summary(&worker, now)).collect()
        })
    }
}

#[tonic::async_trait]
impl WorkerAdminService for WorkerList {
    async fn list_workers(
        &self,
        _request: Request<v1::ListWorkersRequest>,
    ) -> Result<Response<v1::ListWorkersResponse>, Status> {
        let workers = self.ask(LiveRuns::workers).await?;
        Ok(Response::new(v1::ListWorkersResponse { workers }))
    }

    async fn get_queue(
        &self,
        request: Request<v1::GetQueueRequest>,
    ) -> Result<Response<v1::GetQueueResponse>, Status> {
        let v1::GetQueueRequest { group_by_time_limit: by_time_limit } = request.into_inner();
        let list = move |state: &State, _| {
            state.demand_by(by_time_limit).into_iter().map(waiting).collect()
        };
        let waiting = self.ask(move |here| here.look_at_workers(list)).await?;
        Ok(Response::new(v1::GetQueueResponse { groups: waiting }))
    }

    async fn drain_worker(
        &self,
        request: Request<v1::DrainWorkerRequest>,
    ) -> Result<Response<v1::DrainWorkerResponse>, Status> {
        let v1::DrainWorkerRequest { worker_id, undrain: undo } = request.into_inner();
        self.command(&worker_id, move |worker| Command::Drain { worker, is_on: !undo }).await?;
        Ok(Response::new(v1::DrainWorkerResponse {}))
    }

    async fn remove_worker(
        &self,
        request: Request<v1::RemoveWorkerRequest>,
    ) -> Result<Response<v1::RemoveWorkerResponse>, Status> {
        let id = request.into_inner().worker_id;
        let worker = self.command(&id, |worker| Command::RemoveWorker { worker }).await?;
        let revocations = self.revocations.clone();
        // The certificate of a worker has its id as its name.
        self.ask(move |_| revocations.add(&format!("{:032x}", worker.0))).await?;
        Ok(Response::new(v1::RemoveWorkerResponse {}))
    }
}

fn waiting(kind: Demand) -> v1::QueuedSteps {
    let Placement { amounts, requires, .. } = kind.placement;
    let amounts = amounts.into_iter().map(|(name, amount)| v1::ResourceAmount { name, amount });
    v1::QueuedSteps {
        step_count: kind.steps,
        cpu_millis: kind.cpu_millis,
        resources: amounts.collect(),
        labels: requires.into_iter().map(|(key, value)| v1::Label { key, value }).collect(),
        time_limit: kind.time_limit.map(duration),
        busy_worker_count: kind.workers.busy,
        undersized_worker_count: kind.workers.too_small,
        unlabeled_worker_count: kind.workers.unlabelled,
        draining_worker_count: kind.workers.draining,
        disconnected_worker_count: kind.workers.away,
        unhealthy_worker_count: kind.workers.unhealthy,
    }
}

fn summary(worker: &WorkerView<'_>, now: LogTime) -> v1::WorkerSummary {
    let status = match (worker.ready, worker.is_lost) {
        (Some(_), _) if worker.unhealthy.is_some() => v1::WorkerStatus::Unhealthy,
        (Some(_), _) => v1::WorkerStatus::Ready,
        (None, true) => v1::WorkerStatus::Lost,
        (None, false) => v1::WorkerStatus::Disconnected,
    };
    let amount = |(name, amount): (&String, &u64)| v1::ResourceAmount {
        name: name.clone(),
        amount: *amount,
    };
    let end = worker.resources.iter().find(|(name, _)| name == LIFETIME);
    v1::WorkerSummary {
        worker_id: worker_id_bytes(worker.id),
        name: worker.name.to_string(),
        status: status.into(),
        time_since_contact: worker
            .suspended_since
            .map(|since| duration(Span(now.0.saturating_sub(since.0)))),
        draining: worker.drains,
        cpu_millis: worker.cpu_millis,
        cpu_millis_used: worker.used,
        resources: worker
            .resources
            .iter()
            .filter(|(name, _)| name != LIFETIME)
            .map(|(name, all)| amount((name, all)))
            .collect(),
        resources_used: worker.taken.iter().filter(|(_, it)| **it > 0).map(amount).collect(),
        labels: (worker.labels.iter().cloned())
            .map(|(key, value)| v1::Label { key, value })
            .collect(),
        lease_count: worker.leases,
        remaining_lifetime: end.map(|(_, end)| duration(Span(end.saturating_sub(now.0)))),
        binary_version: worker.program.to_owned(),
        unhealthy_reason: worker.ready.and(worker.unhealthy).map(str::to_owned),
        lost_after: Some(duration(worker.lost_after)),
    }
}

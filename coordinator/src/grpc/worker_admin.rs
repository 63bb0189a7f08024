//! `dagmar.v1.WorkerAdminService`: lists, drains and removes workers.

use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Placement, SecretLocation, TERMINATION_TIME};
use dagmar_common::ids::WorkerId;
use dagmar_common::namespace::{Namespace, NamespaceSet};
use dagmar_common::time::{LogTime, Span};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::query::{WorkerDemand, WorkerView};
use dagmar_proto::convert::{duration, enforcement_to_wire, worker_id, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::worker_admin_service_server::{WorkerAdminService, WorkerAdminServiceServer};
use tonic::{Request, Response, Status};

use super::handlers::{blocking, malformed_status};
use crate::auth::caller::Caller;
use crate::live_runs::LiveRuns;

pub struct WorkerAdminGrpc {
    live: Arc<LiveRuns>,
}

impl WorkerAdminGrpc {
    pub fn server(live: LiveRuns) -> WorkerAdminServiceServer<WorkerAdminGrpc> {
        WorkerAdminServiceServer::new(WorkerAdminGrpc {
            live: Arc::new(live),
        })
    }

    /// Proposes a command for an existing worker.
    async fn propose_for_worker(
        &self,
        id: &[u8],
        command: impl FnOnce(WorkerId) -> Command + Send + 'static,
    ) -> Result<(), Status> {
        let worker = worker_id(id).map_err(malformed_status)?;
        let propose = move |live: &LiveRuns| {
            let exists = move |state: &State, _| {
                state
                    .workers()
                    .any(|candidate| candidate.id == worker && !candidate.is_removed)
            };
            if live.read_with_time(exists)? {
                live.propose(&command(worker))
            } else {
                Err(Error::new(Code::NotFound, "worker not found")
                    .with_help("dagmar worker ls    lists all workers"))
            }
        };
        blocking(&self.live, propose).await
    }
}

impl LiveRuns {
    fn all_workers(&self) -> Result<Vec<v1::WorkerSummary>, Error> {
        self.read_with_time(|state: &State, now| {
            let members = state.workers().filter(|worker| !worker.is_removed);
            members.map(|worker| summary(&worker, now)).collect()
        })
    }

    /// The workers of some namespaces, without anything that concerns the others.
    pub(crate) fn workers_of(
        &self,
        is_visible: impl Fn(&Namespace) -> bool + Send + 'static,
    ) -> Result<Vec<v1::WorkerSummary>, Error> {
        self.read_with_time(move |state: &State, now| {
            let visible: Vec<_> = state
                .namespaces()
                .names()
                .filter(|namespace| is_visible(namespace))
                .collect();
            let members = state.workers().filter(|worker| !worker.is_removed);
            members
                .filter_map(|worker| summary_within(&visible, state, &worker, now))
                .collect()
        })
    }
}

#[tonic::async_trait]
impl WorkerAdminService for WorkerAdminGrpc {
    async fn list_workers(
        &self,
        request: Request<v1::ListWorkersRequest>,
    ) -> Result<Response<v1::ListWorkersResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let list = move |live: &LiveRuns| match caller.cluster_role() {
            Some(_) => live.all_workers(),
            None => live.workers_of(move |namespace| caller.role_in(namespace).is_some()),
        };
        let workers = blocking(&self.live, list).await?;
        Ok(Response::new(v1::ListWorkersResponse { workers }))
    }

    async fn get_queue(
        &self,
        request: Request<v1::GetQueueRequest>,
    ) -> Result<Response<v1::GetQueueResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let v1::GetQueueRequest {
            group_by_time_limit,
        } = request.into_inner();
        let list = move |state: &State, _| {
            let demand = state.demand_by(group_by_time_limit).into_iter();
            demand
                .filter(|queued| caller.role_in(&queued.namespace).is_some())
                .map(queued_steps)
                .collect()
        };
        let groups = blocking(&self.live, move |live| live.read_with_time(list)).await?;
        Ok(Response::new(v1::GetQueueResponse { groups }))
    }

    async fn drain_worker(
        &self,
        request: Request<v1::DrainWorkerRequest>,
    ) -> Result<Response<v1::DrainWorkerResponse>, Status> {
        let v1::DrainWorkerRequest { worker_id, undrain } = request.into_inner();
        self.propose_for_worker(&worker_id, move |worker| Command::Drain {
            worker,
            enabled: !undrain,
        })
        .await?;
        Ok(Response::new(v1::DrainWorkerResponse {}))
    }

    async fn remove_worker(
        &self,
        request: Request<v1::RemoveWorkerRequest>,
    ) -> Result<Response<v1::RemoveWorkerResponse>, Status> {
        let id = request.into_inner().worker_id;
        self.propose_for_worker(&id, |worker| Command::RemoveWorker { worker })
            .await?;
        Ok(Response::new(v1::RemoveWorkerResponse {}))
    }
}

fn queued_steps(demand: WorkerDemand) -> v1::QueuedSteps {
    let Placement {
        amounts, requires, ..
    } = demand.placement;
    let amounts = amounts
        .into_iter()
        .map(|(name, amount)| v1::ResourceAmount { name, amount });
    v1::QueuedSteps {
        namespace: demand.namespace.to_field(),
        step_count: demand.steps,
        cpu_millis: demand.cpu_millis,
        resources: amounts.collect(),
        labels: requires
            .into_iter()
            .map(|(key, value)| v1::Label { key, value })
            .collect(),
        time_limit: demand.time_limit.map(duration),
        busy_worker_count: demand.workers.busy,
        undersized_worker_count: demand.workers.undersized,
        unlabeled_worker_count: demand.workers.unlabeled,
        draining_worker_count: demand.workers.draining,
        disconnected_worker_count: demand.workers.disconnected,
        unhealthy_worker_count: demand.workers.unhealthy,
    }
}

/// What these namespaces may know of a worker; None if it serves only others.
fn summary_within(
    visible: &[&Namespace],
    state: &State,
    worker: &WorkerView<'_>,
    now: LogTime,
) -> Option<v1::WorkerSummary> {
    let served: Vec<_> = visible
        .iter()
        .filter(|namespace| worker.namespaces.contains(namespace))
        .collect();
    // The label of a secret is visible only to the namespaces to which the secret is granted.
    let visible_label = |(key, value): &(String, String)| {
        let value = served
            .iter()
            .find_map(|namespace| SecretLocation::label_in(namespace, key, value))?;
        Some(v1::Label {
            key: key.clone(),
            value: value.to_owned(),
        })
    };

    let mut summary = summary(worker, now);
    summary.labels = worker.labels.iter().filter_map(visible_label).collect();
    if *worker.namespaces != NamespaceSet::All {
        summary.namespaces = served.iter().map(ToString::to_string).collect();
    }
    if let Some(reason) = &mut summary.unhealthy_reason {
        *reason = state.redact_fault(worker.namespaces, reason).to_owned();
    }
    (!served.is_empty()).then_some(summary)
}

fn summary(worker: &WorkerView<'_>, now: LogTime) -> v1::WorkerSummary {
    let status = match (worker.ready_session, worker.is_lost) {
        (Some(_), _) if worker.unhealthy_reason.is_some() => v1::WorkerStatus::Unhealthy,
        (Some(_), _) => v1::WorkerStatus::Ready,
        (None, true) => v1::WorkerStatus::Lost,
        (None, false) => v1::WorkerStatus::Disconnected,
    };

    let amount = |(name, amount): (&String, &u64)| v1::ResourceAmount {
        name: name.clone(),
        amount: *amount,
    };
    // The time at which a worker shuts down is stored as a resource, but shown separately.
    let termination = worker
        .resources
        .iter()
        .find(|(name, _)| name == TERMINATION_TIME);
    v1::WorkerSummary {
        worker_id: worker_id_bytes(worker.id),
        name: worker.name.to_string(),
        status: status.into(),
        time_since_contact: worker
            .suspended_since
            .map(|since| duration(Span(now.0.saturating_sub(since.0)))),
        draining: worker.is_draining,
        cpu_millis: worker.cpu_millis,
        cpu_millis_used: worker.used_cpu_millis,
        resources: worker
            .resources
            .iter()
            .filter(|(name, _)| name != TERMINATION_TIME)
            .map(|(name, total)| amount((name, total)))
            .collect(),
        resources_used: worker
            .used_resources
            .iter()
            .filter(|(_, used)| **used > 0)
            .map(amount)
            .collect(),
        labels: (worker.labels.iter().cloned())
            .map(|(key, value)| v1::Label { key, value })
            .collect(),
        namespaces: worker.namespaces.to_field(),
        lease_count: worker.leases,
        remaining_lifetime: termination.map(|(_, time)| duration(Span(time.saturating_sub(now.0)))),
        binary_version: worker.binary_version.to_owned(),
        enforcement: enforcement_to_wire(worker.enforcement),
        unhealthy_reason: worker
            .ready_session
            .and(worker.unhealthy_reason)
            .map(str::to_owned),
        lost_after: Some(duration(worker.lost_after)),
    }
}

//! `dagmar.v1.WorkerAdminService`: lists, drains and removes workers, and describes the steps that
//! wait for a worker, grouped by what they require.

use std::ops::ControlFlow;
use std::sync::Arc;

use dagmar_access::auth::caller::Caller;
use dagmar_proto::convert::{duration, worker_id};
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::worker_admin_service_server::WorkerAdminService;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_runs::engine::live_runs::worker_list::Audience;
use dagmar_scheduler::query::{UnavailableWorkers, WorkerDemand};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Placement;
use dagmar_types::ids::WorkerId;
use dagmar_types::namespace::Namespace;
use tonic::Request;

use crate::grpc::handlers::blocking;

pub struct WorkerAdminGrpc {
    live: Arc<LiveRuns>,
}

impl WorkerAdminGrpc {
    pub fn server(live: LiveRuns) -> RpcServer {
        WorkerAdminService::into_server(WorkerAdminGrpc {
            live: Arc::new(live),
        })
    }

    /// Proposes a command for an existing worker.
    async fn propose_for_worker(
        &self,
        id: &[u8],
        command: impl FnOnce(WorkerId) -> Command + Send + 'static,
    ) -> Result<(), Error> {
        let worker = worker_id(id)?;
        let propose = move |live: &LiveRuns| {
            let exists = move |state: &State, _| {
                let number = state.worker_no(worker);
                number.is_some_and(|number| state.worker(number).is_some())
            };
            if live.read_with_time(exists)? {
                live.handle.propose_durably(&command(worker))
            } else {
                Err(Error::new(Code::NotFound, "worker not found")
                    .with_help("dagmar worker ls    lists all workers"))
            }
        };
        blocking(&self.live, propose).await
    }
}

impl WorkerAdminService for WorkerAdminGrpc {
    async fn list_workers(
        &self,
        request: Request<v1::ListWorkersRequest>,
    ) -> Result<v1::ListWorkersResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let list = move |live: &LiveRuns| {
            let audience = match caller.cluster_role() {
                Some(_) => Audience::Cluster,
                None => Audience::Namespaces(Box::new(move |namespace: &Namespace| {
                    caller.role_in(namespace).is_some()
                })),
            };
            live.list_workers(audience, request)
        };
        blocking(&self.live, list).await
    }

    async fn get_queue(
        &self,
        request: Request<v1::GetQueueRequest>,
    ) -> Result<v1::GetQueueResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let read = move |live: &LiveRuns| read_queue(&live.handle, caller, request);
        blocking(&self.live, read).await
    }

    async fn drain_worker(
        &self,
        request: Request<v1::DrainWorkerRequest>,
    ) -> Result<v1::DrainWorkerResponse, Error> {
        let v1::DrainWorkerRequest { worker_id, undrain } = request.into_inner();
        self.propose_for_worker(&worker_id, move |worker| Command::Drain {
            worker,
            enabled: !undrain,
        })
        .await?;
        Ok(v1::DrainWorkerResponse {})
    }

    async fn remove_worker(
        &self,
        request: Request<v1::RemoveWorkerRequest>,
    ) -> Result<v1::RemoveWorkerResponse, Error> {
        let id = request.into_inner().worker_id;
        self.propose_for_worker(&id, |worker| Command::RemoveWorker { worker })
            .await?;
        Ok(v1::RemoveWorkerResponse {})
    }
}

/// The groups of the queue, while their workers are being counted.
struct QueueListing {
    remaining: std::vec::IntoIter<WorkerDemand>,
    groups: Vec<v1::QueuedSteps>,
}

impl QueueListing {
    fn describe_next(&mut self, state: &State) -> ControlFlow<()> {
        let Some(demand) = self.remaining.next() else {
            return ControlFlow::Break(());
        };
        if let Some(workers) = state.workers_for(&demand) {
            self.groups.push(queued_steps(demand, workers));
        }
        ControlFlow::Continue(())
    }
}

fn read_queue(
    driver: &DriverHandle,
    caller: Caller,
    request: v1::GetQueueRequest,
) -> Result<v1::GetQueueResponse, Error> {
    let mut demand = driver.read(move |state| {
        let is_visible = |namespace: &Namespace| caller.role_in(namespace).is_some();
        state.demand_by(request.group_by_time_limit, is_visible)
    })?;
    let group_count = demand.len() as u32;
    let step_count = demand.iter().map(|group| group.steps).sum();
    if request.page_size > 0 {
        demand.truncate(request.page_size as usize);
    }

    // Counting the workers costs more than finding the groups, so each group is a read of its own.
    let listing = QueueListing {
        remaining: demand.into_iter(),
        groups: Vec::new(),
    };
    let listing = driver
        .monotonic()
        .read_in_parts(listing, |state, listing| listing.describe_next(state))?;
    Ok(v1::GetQueueResponse {
        groups: listing.groups,
        group_count,
        step_count,
    })
}

fn queued_steps(demand: WorkerDemand, workers: UnavailableWorkers) -> v1::QueuedSteps {
    let Placement {
        amounts,
        requires,
        nodes,
        ..
    } = demand.placement;
    let amounts = amounts
        .into_iter()
        .map(|(name, amount)| v1::ResourceAmount { name, amount });
    v1::QueuedSteps {
        namespace: demand.namespace.to_field(),
        step_count: demand.steps,
        nodes,
        cpu_millis: demand.cpu_millis,
        resources: amounts.collect(),
        labels: requires
            .into_iter()
            .map(|(key, value)| v1::Label { key, value })
            .collect(),
        time_limit: demand.time_limit.map(duration),
        busy_worker_count: workers.busy,
        undersized_worker_count: workers.undersized,
        unlabeled_worker_count: workers.unlabeled,
        draining_worker_count: workers.draining,
        disconnected_worker_count: workers.disconnected,
        unhealthy_worker_count: workers.unhealthy,
    }
}

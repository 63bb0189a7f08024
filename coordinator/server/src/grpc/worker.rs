//! `dagmar.v1.WorkerService`: lease streams for the driver, and output for the log store.
//!
//! Workers append the output of steps to segment files, which `StoreLogs` brings here. With
//! `GetNextRemoval`, they learn which output and blobs to delete after a run was removed.

use std::sync::Arc;

use dagmar_access::audit::Outbox;
use dagmar_access::audit::calls::record_of;
use dagmar_access::auth::caller::Caller;
use dagmar_api::client::connection::RECONNECT_DELAY_HEADER;
use dagmar_daemon::tasks;
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_history::cluster::worker_logs::inspections::PendingQuery;
use dagmar_proto::convert::{digest_bytes, timestamp, to_status, worker_id};
use dagmar_proto::rules::MethodRule;
use dagmar_proto::transport::{ResponseStream, RpcServer, Streaming};
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_server::WorkerService;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::WorkerId;
use dagmar_types::time::Span;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::lease_responses::FindBlobs;
use super::leases::{LeaseGrpc, LeaseResponses};
use super::reconnect_delays::ReconnectDelays;
use crate::grpc::handlers::blocking;
use crate::grpc::memory::allowance_of;
use crate::namespaces::NamespaceRegistry;

const LEASE: &str = "/dagmar.v1.WorkerService/Lease";
/// Acknowledgements that wait for a worker.
const ACKNOWLEDGEMENTS_MAX: usize = 16;

pub struct WorkerGrpc {
    leases: Arc<LeaseGrpc>,
    logs: Arc<WorkerLogs>,
    audit: Outbox,
    reconnect_delays: ReconnectDelays,
    find_blobs: FindBlobs,
}

impl WorkerGrpc {
    pub fn server(
        leases: Arc<LeaseGrpc>,
        logs: Arc<WorkerLogs>,
        audit: Outbox,
        namespaces: Arc<NamespaceRegistry>,
    ) -> RpcServer {
        WorkerService::into_server(WorkerGrpc {
            leases,
            logs,
            audit,
            reconnect_delays: ReconnectDelays::default(),
            find_blobs: Arc::new(move |name| Some(namespaces.find(name)?.blobs.clone())),
        })
    }
}

impl WorkerService for WorkerGrpc {
    async fn lease(
        &self,
        request: Request<Streaming<v1::LeaseRequest>>,
    ) -> Result<Response<LeaseResponses>, Status> {
        let caller = Caller::of(request.extensions());
        let audit_record = record_of(MethodRule::find(LEASE), request.extensions());
        let allowance = allowance_of(request.extensions());
        let responses = self.leases.lease(
            caller,
            allowance,
            request.into_inner(),
            self.audit.clone(),
            audit_record,
            self.find_blobs.clone(),
        );

        let delay = self.reconnect_delays.assign();
        let delay_millis = delay.as_millis();
        let responses: LeaseResponses = Box::pin(responses.await.map(move |response| {
            // The stream owns the delay, so that no other worker gets it while the stream is open.
            let _owned = &delay;
            response
        }));
        let mut response = Response::new(responses);
        response
            .metadata_mut()
            .insert(RECONNECT_DELAY_HEADER, delay_millis.into());
        Ok(response)
    }

    async fn store_logs(
        &self,
        request: Request<Streaming<v1::StoreLogsRequest>>,
    ) -> Result<Response<ResponseStream<v1::StoreLogsResponse>>, Status> {
        let (sender, responses) = mpsc::channel(ACKNOWLEDGEMENTS_MAX);
        let caller = Caller::of(request.extensions());
        let logs = self.logs.clone();
        let requests = request.into_inner();
        tasks::spawn(async move {
            if let Err(status) = receive_logs(&logs, &caller, requests, &sender).await {
                // A worker that is gone needs no reason.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn get_next_removal(
        &self,
        request: Request<v1::GetNextRemovalRequest>,
    ) -> Result<v1::Removal, Error> {
        let caller = Caller::of(request.extensions());
        let v1::GetNextRemovalRequest {
            worker_id,
            after_sequence,
            data_age_micros,
        } = request.into_inner();
        let worker = authorized_worker_id(&caller, &worker_id)?;
        let next = blocking(&self.logs, move |logs| {
            let skipped = data_age_micros.and_then(|age| logs.last_removal_before(Span(age)));
            logs.next_removal(worker, after_sequence.max(skipped.unwrap_or(0)))
        })
        .await?;
        let removal = match next {
            None => v1::Removal::default(),
            // The worker gets only the number, so that it can skip another namespace's removal.
            Some((sequence, tombstone)) if !caller.reaches(&tombstone.namespace) => v1::Removal {
                sequence,
                ..<_>::default()
            },
            Some((sequence, tombstone)) => v1::Removal {
                sequence,
                namespace: tombstone.namespace.to_field(),
                fences: tombstone.attempts.iter().map(|fence| fence.0).collect(),
                digests: digest_bytes(tombstone.blobs),
                earliest_output_time: Some(timestamp(tombstone.since)),
            },
        };
        Ok(removal)
    }
}

/// Parses the worker id in a message, and checks that it is the caller's.
fn authorized_worker_id(caller: &Caller, worker: &[u8]) -> Result<WorkerId, Error> {
    let worker = worker_id(worker)?;
    if caller.is_worker(worker) {
        Ok(worker)
    } else {
        Err(Error::new(
            Code::Forbidden,
            "this certificate belongs to another worker",
        ))
    }
}

/// Answers each message of one worker, until it stops. The first message identifies the worker. The
/// same stream carries faults of its host, notices of removed runs, and queries about its attempts.
async fn receive_logs(
    logs: &WorkerLogs,
    caller: &Caller,
    mut requests: Streaming<v1::StoreLogsRequest>,
    responses: &mpsc::Sender<Result<v1::StoreLogsResponse, Status>>,
) -> Result<(), Status> {
    let Some(first) = requests.message().await? else {
        return Ok(());
    };
    let worker =
        authorized_worker_id(caller, &first.worker_id).map_err(|error| to_status(&error))?;
    let mut tombstone_changes = logs.tombstones.subscribe();
    // Declared first, so that it is dropped after the connection has ended.
    let _fault_guard = logs.fault_guard(worker);
    let connection = logs.tail.connect(worker.short());
    let answer = |mut request: v1::StoreLogsRequest| {
        if let Some(reason) = request.host_error.take() {
            logs.set_fault(worker, reason);
        }
        let response = connection.receive(&request);
        response.map_err(|error| to_status(&error))
    };

    let mut queries = logs.inspections.connect(worker.short());
    let mut unanswered = None::<PendingQuery>;
    let mut response = answer(first)?;
    while responses.send(Ok(response)).await.is_ok() {
        response = tokio::select! {
            request = requests.message() => {
                let Some(mut request) = request? else { break };
                if let Some(inspection) = request.inspection.take()
                    && let Some(pending) = unanswered.take()
                {
                    pending.answer(inspection);
                }
                answer(request)?
            }
            Some(pending) = queries.next(), if unanswered.is_none() => {
                let query = Some(unanswered.insert(pending).query.clone());
                v1::StoreLogsResponse { query, ..<_>::default() }
            }
            Ok(()) = tombstone_changes.changed() => {
                v1::StoreLogsResponse { has_removals: true, ..<_>::default() }
            }
        };
    }
    Ok(())
}

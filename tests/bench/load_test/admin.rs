//! The calls that a load test makes with the credentials of the admin who has started it.
//!
//! A load test overloads the cluster on purpose, and must survive a change of leader. So every call
//! is repeated for a while if the cluster is busy or unreachable.

use std::time::{Duration, Instant};

use dagmar_api::client::connection::Connection;
use dagmar_proto::convert::{from_status, is_transport_error};
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_client::AccessServiceClient;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::namespace_service_client::NamespaceServiceClient;
use dagmar_proto::v1::pipeline_service_client::PipelineServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::worker_admin_service_client::WorkerAdminServiceClient;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// How long the cluster may fail to do something before the load test gives up.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How many workers join, or how many runs are submitted, at the same time.
const CONCURRENT_CALLS: usize = 32;

#[derive(Clone)]
pub struct Admin(pub Connection);

/// Defines methods of [`Admin`] that make the gRPC call of the same name, with retries.
macro_rules! calls {
    ($($client:ident::$method:ident($request:ident) -> $response:ident;)*) => {$(
        pub async fn $method(&self, request: v1::$request) -> Result<v1::$response, Error> {
            with_retries(|| {
                let mut client = $client::new(self.0.clone());
                let request = Clone::clone(&request);
                async move {
                    let response = client.$method(request).await;
                    Ok(response.map_err(|status| to_error(&status))?.into_inner())
                }
            })
            .await
        }
    )*};
}

impl Admin {
    calls! {
        AccessServiceClient::create_token(CreateTokenRequest) -> CreateTokenResponse;
        AccessServiceClient::list_identities(ListIdentitiesRequest) -> ListIdentitiesResponse;
        AccessServiceClient::revoke(RevokeRequest) -> RevokeResponse;
        AccessServiceClient::remove_member(RemoveMemberRequest) -> RemoveMemberResponse;
        ClusterServiceClient::list_members(ListMembersRequest) -> ListMembersResponse;
        NamespaceServiceClient::create_namespace(CreateNamespaceRequest) -> CreateNamespaceResponse;
        NamespaceServiceClient::list_namespaces(ListNamespacesRequest) -> ListNamespacesResponse;
        NamespaceServiceClient::remove_namespace(RemoveNamespaceRequest) -> RemoveNamespaceResponse;
        PipelineServiceClient::list_pipelines(ListPipelinesRequest) -> ListPipelinesResponse;
        RunServiceClient::submit_run(SubmitRunRequest) -> SubmitRunResponse;
        RunServiceClient::list_runs(ListRunsRequest) -> ListRunsResponse;
        RunServiceClient::cancel_run(CancelRunRequest) -> CancelRunResponse;
        RunServiceClient::remove_runs(RemoveRunsRequest) -> RemoveRunsResponse;
        WorkerAdminServiceClient::list_workers(ListWorkersRequest) -> ListWorkersResponse;
        WorkerAdminServiceClient::remove_worker(RemoveWorkerRequest) -> RemoveWorkerResponse;
    }

    pub fn within(&self, namespace: &Namespace) -> Admin {
        Admin(self.0.clone().in_namespace(namespace))
    }

    pub async fn namespaces(&self) -> Result<Vec<v1::NamespaceSummary>, Error> {
        let response = self.list_namespaces(v1::ListNamespacesRequest {}).await?;
        Ok(response.namespaces)
    }

    /// The id of the leader. None during an election, and for a single coordinator.
    pub async fn leader(&self) -> Result<Option<u64>, Error> {
        let response = self.list_members(v1::ListMembersRequest {}).await?;
        let leader = response.members.iter().find(|member| member.is_leader);
        Ok(leader.map(|leader| leader.replica_id))
    }

    pub async fn ensure_worker_removed(self, worker_id: Vec<u8>) -> Result<(), Error> {
        let request = v1::RemoveWorkerRequest { worker_id };
        ignore_not_found(self.remove_worker(request).await)
    }
}

/// A removal that is repeated because its response was lost finds nothing to remove.
pub fn ignore_not_found<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.code != Code::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub fn open_run_count(namespace: &v1::NamespaceSummary) -> u64 {
    let usage = namespace.usage.unwrap_or_default();
    usage.runs + usage.queued_runs
}

fn to_error(status: &Status) -> Error {
    if is_transport_error(status) {
        return Error::new(Code::Unreachable, "lost the connection to the cluster");
    }
    from_status(status)
}

pub async fn with_retries<T, F>(attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        match timeout(PATIENCE, attempt()).await {
            Ok(Err(error)) if is_transient(&error) && Instant::now() < deadline => {}
            Ok(result) => return result,
            Err(_elapsed) => return Err(timeout_error("answer a request")),
        }
        sleep(RETRY_DELAY).await;
    }
}

fn is_transient(error: &Error) -> bool {
    // A run that has ended is still running, for a removal, until it is archived.
    matches!(
        error.code,
        Code::Unreachable | Code::Busy | Code::Interrupted | Code::StillRunning
    )
}

pub fn timeout_error(action: &str) -> Error {
    let seconds = PATIENCE.as_secs();
    let message = format!("the cluster did not {action} within {seconds} seconds");
    Error::new(Code::Unreachable, message)
        .with_help("dagmar doctor    with the same --on, shows whether it has reached a limit")
}

/// Runs several jobs at a time, and stops at the first error.
pub async fn concurrently<F>(jobs: impl Iterator<Item = F>) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let mut jobs = jobs.fuse();
    let mut running = JoinSet::new();
    loop {
        for job in jobs.by_ref().take(CONCURRENT_CALLS - running.len()) {
            running.spawn(job);
        }
        let Some(ended) = running.join_next().await else {
            return Ok(());
        };
        ended.map_err(|error| Error::new(Code::Internal, error.to_string()))??;
    }
}

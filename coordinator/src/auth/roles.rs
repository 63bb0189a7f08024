//! The roles that may call each method. A method without an entry is denied to everybody.

use dagmar_common::member::Role::{self, Admin, Operator, Peer, Submitter, Viewer, Worker};

use crate::web;

const VIEWERS: &[Role] = &[Viewer, Submitter, Operator, Admin];
const SUBMITTERS: &[Role] = &[Submitter, Operator, Admin];
const SUBMITTERS_AND_WORKERS: &[Role] = &[Submitter, Operator, Admin, Worker];
const OPERATORS: &[Role] = &[Operator, Admin];
const ADMINS: &[Role] = &[Admin];
const WORKERS: &[Role] = &[Worker];
const PEERS: &[Role] = &[Peer];
const VIEWERS_AND_PEERS: &[Role] = &[Viewer, Submitter, Operator, Admin, Peer];
const VIEWERS_AND_WORKERS: &[Role] = &[Viewer, Submitter, Operator, Admin, Worker];

/// Who may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodAccess {
    /// Needs neither a certificate nor a token.
    Public,
    Roles(&'static [Role]),
}

use MethodAccess::{Public, Roles};

pub const RENEW: &str = "/dagmar.v1.AccessService/RenewCertificate";
pub const STORE_LOGS: &str = "/dagmar.v1.WorkerService/StoreLogs";
const READ_ARTIFACT: &str = "/dagmar.v1.RunService/ReadArtifact";
const GET_HEALTH: &str = "/dagmar.v1.ClusterService/GetHealth";
const METRICS: &str = "/metrics";
/// The methods that need the shared store.
pub const BLOB_SERVICE: &str = "/dagmar.v1.BlobService/";

/// Keyed by gRPC method or HTTP path.
const METHOD_ACCESS: &[(&str, MethodAccess)] = &[
    ("/dagmar.v1.RunService/SubmitRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/ListRuns", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetRun", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetProgress", Roles(VIEWERS)),
    ("/dagmar.v1.DiagramService/GetTimeline", Roles(VIEWERS)),
    ("/dagmar.v1.DiagramService/GetDiagram", Roles(VIEWERS)),
    ("/dagmar.v1.StepService/GetStep", Roles(VIEWERS)),
    ("/dagmar.v1.StepService/ListFailures", Roles(VIEWERS)),
    ("/dagmar.v1.StepService/ListItems", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/WatchRun", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/ReadLogs", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/CancelRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/PauseRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/ResumeRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/ResolveRun", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/RetryRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/ReproduceRun", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/PlanRun", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/RemoveRuns", Roles(OPERATORS)),
    ("/dagmar.v1.RunService/CollectGarbage", Roles(OPERATORS)),
    ("/dagmar.v1.RunService/GetReproductionReport", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/DiffRuns", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/ListArtifacts", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetArtifact", Roles(VIEWERS)),
    (READ_ARTIFACT, Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetLineage", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetMetrics", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetRunLog", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/ApproveStep", Roles(SUBMITTERS)),
    ("/dagmar.v1.RunService/ExplainRun", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/EstimateEndTime", Roles(VIEWERS)),
    ("/dagmar.v1.RunService/GetCaller", Roles(VIEWERS)),
    ("/dagmar.v1.BlobService/GetStore", Roles(SUBMITTERS_AND_WORKERS)),
    ("/dagmar.v1.BlobService/FindMissingBlobs", Roles(SUBMITTERS_AND_WORKERS)),
    ("/dagmar.v1.BlobService/PutBlobs", Roles(SUBMITTERS_AND_WORKERS)),
    ("/dagmar.v1.BlobService/GetUploadOffset", Roles(SUBMITTERS)),
    ("/dagmar.v1.BlobService/PutBlobParts", Roles(SUBMITTERS)),
    ("/dagmar.v1.BlobService/GetBlobs", Roles(VIEWERS_AND_WORKERS)),
    ("/dagmar.v1.BlobService/PutCheckpoint", Roles(WORKERS)),
    ("/dagmar.v1.BlobService/GetCheckpoint", Roles(WORKERS)),
    ("/dagmar.v1.BlobService/PutCacheEntries", Roles(WORKERS)),
    ("/dagmar.v1.BlobService/GetCacheSalt", Roles(WORKERS)),
    ("/dagmar.v1.BlobService/GetCacheEntry", Roles(WORKERS)),
    ("/dagmar.v1.OverviewService/ListAttentionItems", Roles(VIEWERS)),
    ("/dagmar.v1.OverviewService/ListPipelineOverviews", Roles(VIEWERS)),
    ("/dagmar.v1.PipelineService/CreateBackfill", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/DeployPipeline", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/DiffPipelineVersions", Roles(VIEWERS)),
    ("/dagmar.v1.PipelineService/GetPipeline", Roles(VIEWERS)),
    ("/dagmar.v1.PipelineService/ListBackfills", Roles(VIEWERS)),
    ("/dagmar.v1.PipelineService/ListPipelines", Roles(VIEWERS)),
    ("/dagmar.v1.PipelineService/PausePipeline", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/RemovePipeline", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/RollBackPipeline", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/StartPipeline", Roles(SUBMITTERS)),
    ("/dagmar.v1.PipelineService/UpdateBackfill", Roles(SUBMITTERS)),
    ("/dagmar.v1.NamespaceService/CreateNamespace", Roles(&[Admin])),
    ("/dagmar.v1.NamespaceService/UpdateNamespace", Roles(&[Admin])),
    ("/dagmar.v1.NamespaceService/RemoveNamespace", Roles(&[Admin])),
    ("/dagmar.v1.NamespaceService/ListNamespaces", Roles(VIEWERS)),
    ("/dagmar.v1.PoolService/SetPool", Roles(OPERATORS)),
    ("/dagmar.v1.PoolService/ListPools", Roles(VIEWERS)),
    ("/dagmar.v1.PoolService/RemovePool", Roles(OPERATORS)),
    ("/dagmar.v1.WebService/GetSession", Roles(VIEWERS)),
    ("/dagmar.v1.WebService/CreateArtifactUrl", Roles(VIEWERS)),
    ("/dagmar.v1.WorkerAdminService/ListWorkers", Roles(VIEWERS)),
    ("/dagmar.v1.WorkerAdminService/GetQueue", Roles(VIEWERS)),
    ("/dagmar.v1.WorkerAdminService/DrainWorker", Roles(OPERATORS)),
    ("/dagmar.v1.WorkerAdminService/RemoveWorker", Roles(OPERATORS)),
    ("/dagmar.v1.WorkerService/Lease", Roles(WORKERS)),
    (STORE_LOGS, Roles(WORKERS)),
    ("/dagmar.v1.WorkerService/GetNextRemoval", Roles(WORKERS)),
    // The method itself verifies the join token in the request.
    ("/dagmar.v1.AccessService/Join", Public),
    (RENEW, Roles(&Role::ALL)),
    ("/dagmar.v1.AccessService/CreateToken", Roles(ADMINS)),
    ("/dagmar.v1.AccessService/RemoveMember", Roles(ADMINS)),
    ("/dagmar.v1.ClusterService/GetStatus", Roles(VIEWERS)),
    (GET_HEALTH, Roles(VIEWERS_AND_PEERS)),
    ("/dagmar.v1.ClusterService/ListMembers", Roles(VIEWERS_AND_WORKERS)),
    ("/dagmar.v1.ClusterService/TransferLeadership", Roles(OPERATORS)),
    ("/dagmar.v1.ClusterService/RemoveCoordinator", Roles(ADMINS)),
    // A backup contains the parameters of all runs.
    ("/dagmar.v1.ClusterService/GetBackup", Roles(ADMINS)),
    ("/dagmar.v1.PeerService/Handshake", Roles(PEERS)),
    ("/dagmar.v1.PeerService/AddLearner", Roles(PEERS)),
    ("/dagmar.v1.PeerService/ReportFailure", Roles(PEERS)),
    ("/dagmar.v1.PeerService/SendRaftMessages", Roles(PEERS)),
    ("/dagmar.v1.PeerService/InstallSnapshot", Roles(PEERS)),
    ("/grpc.health.v1.Health/Check", Roles(VIEWERS_AND_WORKERS)),
    ("/grpc.health.v1.Health/Watch", Roles(VIEWERS_AND_WORKERS)),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Roles(VIEWERS)),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Roles(VIEWERS)),
    // Health checks reveal nothing but the names of the checks that fail.
    ("/livez", Public),
    ("/healthz", Public),
    ("/readyz", Public),
    (METRICS, Roles(VIEWERS)),
];

/// None if there is no such path.
pub fn required_access(path: &str) -> Option<MethodAccess> {
    if web::is_static_asset(path) {
        return Some(Public);
    }
    let path = if serves_artifact(path) { READ_ARTIFACT } else { path };
    METHOD_ACCESS.iter().find(|(method, _)| *method == path).map(|(_, access)| *access)
}

/// The path as a constant, if it is that of a method.
pub fn known_path(path: &str) -> Option<&'static str> {
    METHOD_ACCESS.iter().map(|(method, _)| *method).find(|method| *method == path)
}

/// Whether this is how an operator finds out why a coordinator has no leader.
pub fn is_diagnostic(path: &str) -> bool {
    [GET_HEALTH, METRICS].contains(&path)
}

/// Methods that only the leader can serve, by service or by name. All coordinators serve the
/// others.
const LEADER_ONLY: &[&str] = &[
    "/dagmar.v1.DiagramService/",
    "/dagmar.v1.StepService/",
    "/dagmar.v1.RunService/",
    "/dagmar.v1.PipelineService/",
    "/dagmar.v1.OverviewService/",
    // Output goes to every coordinator.
    "/dagmar.v1.WorkerService/Lease",
    "/dagmar.v1.WorkerAdminService/",
    "/dagmar.v1.PoolService/",
    "/dagmar.v1.NamespaceService/",
    "/dagmar.v1.AccessService/",
    "/dagmar.v1.ClusterService/GetStatus",
    "/dagmar.v1.ClusterService/TransferLeadership",
    "/dagmar.v1.ClusterService/RemoveCoordinator",
    "/dagmar.v1.ClusterService/GetBackup",
    "/dagmar.v1.PeerService/AddLearner",
];

pub fn is_leader_only(path: &str) -> bool {
    LEADER_ONLY.iter().any(|prefix| path.starts_with(prefix))
}

/// Streams on which a healthy client may send nothing for hours.
const IDLE_STREAMS: [&str; 2] = ["/dagmar.v1.WorkerService/Lease", STORE_LOGS];
/// All other streaming methods, except those of peers.
const STREAMS: [&str; 14] = [
    "/dagmar.v1.RunService/GetMetrics",
    "/dagmar.v1.RunService/ListArtifacts",
    READ_ARTIFACT,
    "/dagmar.v1.RunService/GetRun",
    "/dagmar.v1.RunService/GetRunLog",
    "/dagmar.v1.RunService/WatchRun",
    "/dagmar.v1.RunService/ReadLogs",
    "/dagmar.v1.BlobService/PutBlobs",
    "/dagmar.v1.BlobService/PutBlobParts",
    "/dagmar.v1.BlobService/GetBlobs",
    "/dagmar.v1.ClusterService/GetBackup",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

pub fn may_idle(path: &str) -> bool {
    IDLE_STREAMS.contains(&path)
}

pub fn is_stream(path: &str) -> bool {
    may_idle(path) || STREAMS.contains(&path) || serves_artifact(path)
}

fn serves_artifact(path: &str) -> bool {
    web::is_download(path) || web::is_signed_url(path)
}

impl MethodAccess {
    pub fn allows(self, role: Role) -> bool {
        match self {
            Public => true,
            Roles(roles) => roles.contains(&role),
        }
    }

    /// The least privileged of the roles, for error messages.
    pub fn min_role(self) -> Option<Role> {
        match self {
            Public => None,
            Roles(roles) => roles.first().copied(),
        }
    }
}

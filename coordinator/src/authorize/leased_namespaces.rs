//! Limits a worker to the namespaces in which it holds a lease. Those are the only ones whose
//! blobs, cache entries and checkpoints it needs.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::WorkerId;
use dagmar_common::namespace::Namespace;
use dagmar_proto::convert::to_status;
use dagmar_proto::rules::{MethodRule, Scope};
use tokio::time::timeout;

use crate::auth::caller::Caller;
use crate::raft::handle::{DriverHandle, LEADER_TIMEOUT};

pub fn restrict_workers(methods: Router, driver: DriverHandle) -> Router {
    methods.layer(from_fn_with_state(driver, middleware))
}

async fn middleware(State(driver): State<DriverHandle>, request: Request, next: Next) -> Response {
    if let Some(worker) = Caller::of(request.extensions()).worker_id()
        && MethodRule::find(request.uri().path()).is_some_and(|rule| rule.scope == Scope::Namespace)
    {
        let namespace = request.extensions().get().cloned().unwrap_or_default();
        if let Err(error) = check(&driver, worker, &namespace).await {
            return to_status(&error).into_http();
        }
    }
    next.run(request).await
}

async fn check(
    driver: &DriverHandle,
    worker: WorkerId,
    namespace: &Namespace,
) -> Result<(), Error> {
    // A follower may not have applied the grant yet, so only a linearizable read can refuse.
    for driver in [&driver.monotonic(), driver] {
        let namespace = namespace.clone();
        let has_lease = driver.read_async(move |state| {
            let worker = state.worker_no(state.scoped_worker_id(worker));
            worker.is_some_and(|worker| state.has_lease_in(worker, &namespace))
        });
        let no_leader = |_| Error::new(Code::Unreachable, "the cluster has no leader");
        if timeout(LEADER_TIMEOUT, has_lease)
            .await
            .map_err(no_leader)??
        {
            return Ok(());
        }
    }
    Err(Error::new(
        Code::Forbidden,
        format!("this worker has no lease in namespace {namespace}"),
    ))
}

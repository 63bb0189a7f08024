//! Limits a worker to the namespaces in which it holds a lease. Those are the only ones whose
//! blobs, cache entries and checkpoints it needs.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use dagmar_access::auth::caller::Caller;
use dagmar_proto::convert::to_status;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_raft_io::handle::{DriverHandle, LEADER_TIMEOUT};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::WorkerId;
use dagmar_types::namespace::Namespace;
use tokio::time::timeout;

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
    // Try the cheap read of this coordinator's own state first. A follower may not have applied the
    // lease yet, so confirm with a linearizable read before refusing.
    let local = driver.monotonic();
    if has_lease(&local, worker, namespace).await? || has_lease(driver, worker, namespace).await? {
        return Ok(());
    }
    Err(Error::new(
        Code::Forbidden,
        format!("this worker has no lease in namespace {namespace}"),
    ))
}

async fn has_lease(
    driver: &DriverHandle,
    worker: WorkerId,
    namespace: &Namespace,
) -> Result<bool, Error> {
    let namespace = namespace.clone();
    let read = driver.read_async(move |state| {
        let number = state.worker_no(state.scoped_worker_id(worker));
        number.is_some_and(|number| state.has_lease_in(number, &namespace))
    });
    let no_leader = |_| Error::new(Code::Unreachable, "the cluster has no leader");
    let answer = timeout(LEADER_TIMEOUT, read).await.map_err(no_leader)?;
    Ok(answer?)
}

//! Checks that a caller of the blob service holds the lease that it names.
//!
//! Writing a cache entry or a checkpoint requires a lease, so that a worker cannot write for a step
//! that it does not run.

use dagmar_access::auth::caller::Caller;
use dagmar_raft_io::handle::LEADER_TIMEOUT;
use dagmar_scheduler::query::LeasedStep;
use dagmar_state_machine::State;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Fence;
use tokio::time::timeout;

use super::BlobGrpc;

impl BlobGrpc {
    /// The step of this namespace for which the caller holds the lease.
    pub(super) async fn leased_step(
        &self,
        caller: Caller,
        fence: Fence,
    ) -> Result<LeasedStep, Error> {
        let not_held = || {
            Error::new(
                Code::Usage,
                format!("this worker does not hold lease {fence}"),
            )
        };
        let driver = self.driver.as_ref().ok_or_else(not_held)?;
        let namespace = driver.namespace().clone();

        let find_step = move |state: &State| {
            let run = match caller {
                // The local token does not say which worker calls.
                Caller::Local => state.run_of_lease(fence)?,
                _ => {
                    let worker = state.scoped_worker_id(caller.worker_id()?);
                    state.run_leased_to(state.worker_no(worker)?, fence)?
                }
            };
            if *run.namespace() != namespace {
                return None;
            }
            state.step_of_lease(fence)
        };

        let no_leader = |_| Error::new(Code::Unreachable, "the cluster has no leader");
        let found = timeout(LEADER_TIMEOUT, driver.cluster().read_async(find_step)).await;
        found.map_err(no_leader)??.ok_or_else(not_held)
    }
}

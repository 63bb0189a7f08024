//! The leader's read access to the state, which it changes only through commands.

use dagmar_scheduler::query::WorkerView;
use dagmar_types::ids::{Fence, Incarnation, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{Hello, ProgressQuery, ResidentFunction, StartTrial, StepProgress};
use dagmar_types::time::LogTime;

use crate::State;

/// The state as a leader sees it: workers and their leases.
pub trait StateView {
    fn worker(&self, id: WorkerId) -> Option<WorkerInfo>;

    fn worker_id(&self, number: WorkerNo) -> Option<WorkerId>;

    /// All workers that have not been removed, in a fixed order.
    fn workers(&self) -> impl Iterator<Item = WorkerInfo>;

    /// Whether the state already describes the worker as this hello does, with the same name,
    /// capacity, labels, health and so on. The incarnation and the held leases are not compared.
    fn matches_hello(&self, hello: &Hello) -> bool;

    /// The live lease of this fence.
    fn lease(&self, fence: Fence) -> Option<LeaseInfo>;

    /// Whether the lease was taken from this worker and its trial still waits under that fence.
    fn can_reacquire(&self, worker: WorkerNo, fence: Fence) -> bool;

    /// The live leases of this worker, in order of fences.
    fn leases_of(&self, worker: WorkerNo) -> Vec<Fence>;

    /// The message that starts a lease; None if this worker no longer holds it.
    fn start_message(&self, worker: WorkerNo, fence: Fence) -> Option<StartTrial>;

    /// How the work that an attempt has added is going. None if the lease is not this worker's.
    fn progress_for(&self, worker: WorkerId, query: ProgressQuery) -> Option<StepProgress>;

    /// Whether this worker may still be granted a trial of the function.
    fn needs_residents(&self, worker: WorkerId, function: &ResidentFunction) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerInfo {
    pub id: WorkerId,
    pub(crate) number: WorkerNo,
    pub(crate) incarnation: Incarnation,
    /// The session under which the worker gets grants; None while it is suspended or lost.
    pub ready_session: Option<Session>,
    /// The worker was removed: its id is never accepted again, and its incarnation is forgotten.
    pub(crate) is_removed: bool,
    /// When the worker's leases may first be taken away; None while it is ready or holds none.
    pub(crate) lost_at: Option<LogTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    pub(crate) worker: WorkerNo,
    /// The run was cancelled and waits for this trial to end.
    pub(crate) is_cancelled: bool,
}

impl StateView for State {
    fn worker(&self, id: WorkerId) -> Option<WorkerInfo> {
        let number = self.worker_no(id)?;
        Some(match self.scheduler.worker(number) {
            Some(worker) => worker_info(&worker),
            None => WorkerInfo {
                id,
                number,
                incarnation: Incarnation::default(),
                ready_session: None,
                is_removed: true,
                lost_at: None,
            },
        })
    }

    fn worker_id(&self, number: WorkerNo) -> Option<WorkerId> {
        (number < self.workers.next_number()).then(|| self.workers.id(number))
    }

    fn workers(&self) -> impl Iterator<Item = WorkerInfo> {
        self.scheduler.workers().map(|worker| worker_info(&worker))
    }

    fn matches_hello(&self, hello: &Hello) -> bool {
        self.scheduler.matches_hello(hello)
    }

    fn lease(&self, fence: Fence) -> Option<LeaseInfo> {
        let lease = self.scheduler.lease(fence)?;
        Some(LeaseInfo {
            worker: lease.worker,
            is_cancelled: lease.is_cancelled,
        })
    }

    fn can_reacquire(&self, worker: WorkerNo, fence: Fence) -> bool {
        self.scheduler.can_reacquire(worker, fence)
    }

    fn leases_of(&self, worker: WorkerNo) -> Vec<Fence> {
        self.scheduler.leases_of(worker).collect()
    }

    fn start_message(&self, worker: WorkerNo, fence: Fence) -> Option<StartTrial> {
        State::start_message(self, worker, fence)
    }

    fn progress_for(&self, worker: WorkerId, query: ProgressQuery) -> Option<StepProgress> {
        self.scheduler.progress_for(worker, query)
    }

    fn needs_residents(&self, worker: WorkerId, function: &ResidentFunction) -> bool {
        self.scheduler.needs_residents(worker, function)
    }
}

fn worker_info(worker: &WorkerView<'_>) -> WorkerInfo {
    WorkerInfo {
        id: worker.id,
        number: worker.number,
        incarnation: worker.incarnation,
        ready_session: worker.ready_session,
        is_removed: false,
        lost_at: worker.lost_at,
    }
}

//! The operator: replaces replicas, and drains and removes workers, through the current leader.

use dagmar_raft::replica::{MembershipChange, MembershipChangeError};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::ids::{ReplicaId, WorkerId};
use dagmar_types::time::{BootTime, Span};

use super::environment::SimEnvironment;
use super::node::Node;

/// Interval for polling progress.
const POLL_INTERVAL: Span = Span::from_millis(500);

/// An operation on a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerOperation {
    SetDraining(bool),
    Remove,
}

#[derive(Debug)]
pub struct Operator {
    /// The index of the replica that is being replaced, and its successor.
    replacing: Option<(usize, ReplicaId)>,
    pending: Vec<(WorkerId, WorkerOperation)>,
    next_poll: BootTime,
    last_replica_id: ReplicaId,
    pub replaced: u64,
    pub drained: u64,
    pub removed: u64,
    /// True in the fault-free phase, when all drained workers must be undrained.
    faults_stopped: bool,
}

impl Operator {
    pub fn new(replicas: u64) -> Self {
        Operator {
            replacing: None,
            pending: Vec::new(),
            next_poll: BootTime(u64::MAX),
            last_replica_id: ReplicaId(replicas),
            replaced: 0,
            drained: 0,
            removed: 0,
            faults_stopped: false,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.replacing.is_none() && self.pending.is_empty()
    }

    pub fn wakes_at(&self) -> BootTime {
        self.next_poll
    }

    pub fn replace(&mut self, index: usize, now: BootTime) {
        if self.replacing.is_none() {
            self.last_replica_id.0 += 1;
            self.replacing = Some((index, self.last_replica_id));
            self.next_poll = now;
        }
    }

    /// Requests an operation on a worker. A later request replaces an earlier one.
    pub fn request(&mut self, worker: WorkerId, operation: WorkerOperation, now: BootTime) {
        self.pending.retain(|(other, _)| *other != worker);
        self.pending.push((worker, operation));
        self.next_poll = now;
    }

    pub fn end_faults(&mut self, now: BootTime) {
        self.faults_stopped = true;
        self.next_poll = now;
    }

    /// Takes the next step if there is a leader.
    pub fn step(&mut self, nodes: &mut [Node], env: &mut SimEnvironment) {
        if self.next_poll > env.now {
            return;
        }
        self.reconcile_workers(&env.replication_checker.state);
        let is_idle = self.is_idle() && !self.faults_stopped;
        self.next_poll = if is_idle {
            BootTime(u64::MAX)
        } else {
            env.now + POLL_INTERVAL
        };
        let Some(leader) = find_leader(nodes, env) else {
            return;
        };
        let Some(process) = &mut leader.process else {
            return;
        };

        for (worker, operation) in self.pending.iter().copied() {
            process.propose(match operation {
                WorkerOperation::SetDraining(is_on) => Command::Drain {
                    worker,
                    enabled: is_on,
                },
                WorkerOperation::Remove => Command::RemoveWorker { worker },
            });
        }

        leader.next_wake = env.now;
        if let Some((index, successor)) = self.replacing {
            self.advance_replacement(index, successor, nodes, env);
        }
    }

    /// Drops operations that the state shows as done, and those on unknown workers.
    fn reconcile_workers(&mut self, state: &State) {
        let drained = &mut self.drained;
        let removed = &mut self.removed;
        self.pending.retain(|(id, operation)| {
            let Some(worker) = state.workers().find(|worker| worker.id == *id) else {
                // A worker that has a number but no row has been removed.
                let is_removed = state.worker_no(*id).is_some();
                *removed += u64::from(is_removed && *operation == WorkerOperation::Remove);
                return false;
            };
            let is_done = *operation == WorkerOperation::SetDraining(worker.is_draining);
            *drained += u64::from(is_done && *operation == WorkerOperation::SetDraining(true));
            !is_done
        });
        if self.faults_stopped {
            self.pending
                .retain(|(_, operation)| *operation != WorkerOperation::SetDraining(true));
            let draining = state.workers().filter(|worker| worker.is_draining);
            for worker in draining.map(|worker| worker.id) {
                if !self
                    .pending
                    .contains(&(worker, WorkerOperation::SetDraining(false)))
                {
                    self.pending
                        .push((worker, WorkerOperation::SetDraining(false)));
                }
            }
        }
    }

    fn advance_replacement(
        &mut self,
        index: usize,
        successor: ReplicaId,
        nodes: &mut [Node],
        env: &mut SimEnvironment,
    ) {
        let Some(process) = find_leader(nodes, env).and_then(|leader| leader.process.as_mut())
        else {
            return;
        };
        let old = env.members[index];
        let members = process.membership().clone();
        if members.voters.contains(&successor) {
            self.replacing = None;
            self.replaced += 1;
        } else if old == successor {
            let is_learner = members.learners.contains(&successor);
            let add_learner = MembershipChange::AddLearner(successor);
            // The leader refuses while another change is in progress or the learner is behind. The
            // next poll tries again.
            let _ = process.change_membership(if is_learner {
                MembershipChange::Promote(successor)
            } else {
                add_learner
            });
        } else if members.contains(old) {
            if let Err(MembershipChangeError::IsLeader(_)) =
                process.change_membership(MembershipChange::Remove(old))
            {
                let other = members.voters.iter().find(|voter| **voter != old);
                if let Some(other) = other {
                    process.transfer_leadership(*other);
                }
            }
        } else {
            env.members[index] = successor;
            nodes[index].replace_with(successor, env);
        }
    }
}

fn find_leader<'a>(nodes: &'a mut [Node], env: &SimEnvironment) -> Option<&'a mut Node> {
    nodes
        .iter_mut()
        .find(|node| !node.is_paused(env.now) && node.is_up())
}

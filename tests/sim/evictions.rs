//! Tells from the log which leases a drain has evicted.
//!
//! An eviction looks like any cancellation to the worker. But it ends only the lease, so the attempt
//! gets another outcome later.

use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, RunId, WorkerId};
use dagmar_types::lease::{AddedWork, StartTrial, StepRequest};

#[derive(Debug, Default)]
pub struct Evictions {
    draining: SortedSet<WorkerId>,
    /// The idempotent functions that have had no reason to stop so far.
    candidates: SortedMap<Fence, Candidate>,
    evicted: SortedSet<Fence>,
}

#[derive(Debug)]
struct Candidate {
    run: RunId,
    /// Its worker, once it has waited for a call.
    waited_on: Option<WorkerId>,
}

impl Evictions {
    pub fn contains(&self, fence: Fence) -> bool {
        self.evicted.contains(&fence)
    }

    pub fn on_grant(&mut self, start: &StartTrial) {
        let is_function = matches!(start.added_work, Some(AddedWork::Calls { .. }));
        if is_function && !start.task.guarantees.at_most_once {
            self.candidates.entry(start.fence).or_insert(Candidate {
                run: start.name.run_id.clone(),
                waited_on: None,
            });
        }
    }

    pub fn on_command(&mut self, command: &Command, reply: &Reply) {
        match (command, reply) {
            (Command::Drain { worker, enabled }, Reply::Done) => {
                if *enabled {
                    self.draining.insert(*worker);
                } else {
                    self.draining.remove(worker);
                }
            }
            (Command::Cancel { run, .. }, Reply::Done) => {
                self.candidates.retain(|_, function| function.run != *run);
            }
            (Command::StepRequests { worker, requests }, _) => {
                if let Some(function) = self.candidates.get_mut(&requests.fence)
                    && requests.requests.contains(&StepRequest::Wait)
                {
                    function.waited_on = Some(*worker);
                }
            }
            _ => {}
        }
    }

    /// Records that a worker is told to stop a trial. A lease is evicted only once, so a second such
    /// request cancels its step.
    pub fn on_cancel(&mut self, fence: Fence) {
        let candidate = self.candidates.remove(&fence);
        let worker = candidate.and_then(|function| function.waited_on);
        if worker.is_some_and(|worker| self.draining.contains(&worker)) {
            self.evicted.insert(fence);
        } else {
            self.evicted.remove(&fence);
        }
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::ExecutionGuarantees;
    use dagmar_types::ids::RequestId;
    use dagmar_types::lease::StepRequests;
    use dagmar_types::namespace::Namespace;

    use super::*;
    use crate::scenario::agents::start_message;
    use crate::worker::Worker;

    #[test]
    fn only_the_stop_of_a_waiting_function_during_a_drain_is_an_eviction() {
        let mut start = start_message(ExecutionGuarantees::default());
        start.added_work = Some(AddedWork::Calls {
            has_earlier_calls: false,
        });
        let fence = start.fence;
        let worker = Worker::new(0, 1_000).id;

        let drain = |enabled| Command::Drain { worker, enabled };
        let wait = || Command::StepRequests {
            worker,
            requests: StepRequests {
                fence,
                first: 0,
                requests: vec![StepRequest::Wait],
            },
        };
        let cancel_run = Command::Cancel {
            namespace: Namespace::DEFAULT,
            request: RequestId(1),
            run: start.name.run_id.clone(),
            reason: String::new(),
        };
        let is_evicted = |commands: &[Command], stops: u32| {
            let mut evictions = Evictions::default();
            evictions.on_grant(&start);
            for command in commands {
                evictions.on_command(command, &Reply::Done);
            }
            for _ in 0..stops {
                evictions.on_cancel(fence);
            }
            evictions.contains(fence)
        };

        assert!(is_evicted(&[wait(), drain(true)], 1));
        assert!(!is_evicted(&[wait(), drain(true)], 0));
        assert!(!is_evicted(&[wait(), drain(true)], 2));
        assert!(!is_evicted(&[drain(true)], 1));
        assert!(!is_evicted(&[wait(), drain(true), drain(false)], 1));
        assert!(!is_evicted(&[wait(), drain(true), cancel_run], 1));
    }
}

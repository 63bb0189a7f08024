//! The stand-in for a worker's executor and supervisor. It waits instead of starting processes.
//!
//! Like the real supervisor, it starts steps in order as CPUs become free, and stops exclusive steps
//! when the worker has been out of contact for too long.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use dagmar_leases::AgentInput;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Outcome, StartTrial, TrialName, TrialStatus};
use dagmar_types::time::{BootTime, Now, Span, WallTime};

use super::context::TestContext;
use super::scope::other_work_error;
use super::workload::{fraction, sleep_time};

pub struct SimulatedExecutor {
    test: Arc<TestContext>,
    free_cpu_millis: u32,
    waiting: VecDeque<WaitingStep>,
    running: SortedMap<Fence, RunningStep>,
    accepted_count: u64,
    pub exclusive_deadline: Option<BootTime>,
}

struct WaitingStep {
    fence: Fence,
    name: TrialName,
    cpu_millis: u32,
    is_exclusive: bool,
    duration: Span,
}

struct RunningStep {
    cpu_millis: u32,
    is_exclusive: bool,
    started_at: WallTime,
    ends_at: BootTime,
}

impl SimulatedExecutor {
    pub fn new(test: Arc<TestContext>) -> SimulatedExecutor {
        SimulatedExecutor {
            free_cpu_millis: test.settings.cpus * 1_000,
            test,
            waiting: VecDeque::new(),
            running: SortedMap::new(),
            accepted_count: 0,
            exclusive_deadline: None,
        }
    }

    /// Queues a step of the load test. Any other step is returned unstarted, and ends the test.
    pub fn accept(&mut self, start: StartTrial, inputs: &mut Vec<AgentInput>) {
        let fence = start.fence;
        let Some(mean) = sleep_time(&self.test.scope, &start) else {
            let work = format!("the run {}", start.name.run_id);
            self.test
                .fail(other_work_error(&start.name.namespace, &work));
            inputs.push(AgentInput::ProcessNotStarted { fence });
            // Otherwise the leader would offer the step to this worker again at once.
            inputs.push(AgentInput::Drain);
            return;
        };
        self.waiting.push_back(WaitingStep {
            fence,
            cpu_millis: start.task.resources.cpu_millis,
            is_exclusive: start.task.guarantees.exclusive,
            duration: self.vary(mean, fence).into(),
            name: start.name,
        });
        self.accepted_count += 1;
    }

    fn vary(&self, mean: Duration, fence: Fence) -> Duration {
        let settings = &self.test.settings;
        let random = fraction(fence.0);
        // The first steps act as if they had been running for a while. So steps end at a steady rate
        // from the start, even if each takes minutes.
        if settings.spread > 0 && self.accepted_count < u64::from(settings.cpus) {
            return mean.mul_f64(random);
        }
        let spread = f64::from(settings.spread) / 100.0;
        mean.mul_f64(1.0 - spread + 2.0 * spread * random)
    }

    /// Returns a step if it has not started.
    pub fn recall(&mut self, fence: Fence, inputs: &mut Vec<AgentInput>) {
        if let Some(index) = self.waiting.iter().position(|step| step.fence == fence) {
            self.waiting.remove(index);
            inputs.push(AgentInput::ProcessNotStarted { fence });
        }
    }

    pub fn stop(&mut self, fence: Fence, now: Now, inputs: &mut Vec<AgentInput>) {
        self.recall(fence, inputs);
        if let Some(step) = self.release(fence) {
            inputs.push(step.ended(fence, TrialStatus::Cancelled, now));
        }
    }

    /// Ends the steps whose time has come, and starts those that then fit.
    pub fn advance(&mut self, now: Now, inputs: &mut Vec<AgentInput>) {
        while let Some(fence) = self.first_due(now.boot)
            && let Some(step) = self.release(fence)
        {
            if step.ends_at <= now.boot {
                self.test.observe().measurement.finished_steps += 1;
                inputs.push(step.ended(fence, TrialStatus::Succeeded, now));
            } else {
                // This is an exclusive step that has reached its deadline.
                inputs.push(AgentInput::ProcessStopped { fence });
            }
        }

        while let Some(step) = self
            .waiting
            .pop_front_if(|step| step.cpu_millis <= self.free_cpu_millis)
        {
            self.free_cpu_millis -= step.cpu_millis;
            self.test
                .observe()
                .step_started(&step.name, step.cpu_millis);
            let running = RunningStep {
                cpu_millis: step.cpu_millis,
                is_exclusive: step.is_exclusive,
                started_at: now.wall,
                ends_at: now.boot + step.duration,
            };
            self.running.insert(step.fence, running);
            inputs.push(AgentInput::ProcessStarted {
                fence: step.fence,
                at: now.wall,
            });
        }
    }

    pub fn next_wakeup(&self) -> Option<BootTime> {
        self.running.values().map(|step| self.due_at(step)).min()
    }

    pub fn has_exclusive_step(&self) -> bool {
        self.running.values().any(|step| step.is_exclusive)
    }

    fn first_due(&self, now: BootTime) -> Option<Fence> {
        let mut running = self.running.iter();
        let (fence, _) = running.find(|(_, step)| self.due_at(step) <= now)?;
        Some(*fence)
    }

    fn due_at(&self, step: &RunningStep) -> BootTime {
        match self.exclusive_deadline {
            Some(deadline) if step.is_exclusive => deadline.min(step.ends_at),
            _ => step.ends_at,
        }
    }

    fn release(&mut self, fence: Fence) -> Option<RunningStep> {
        let step = self.running.remove(&fence)?;
        self.free_cpu_millis += step.cpu_millis;
        self.test.observe().step_ended(step.cpu_millis);
        Some(step)
    }
}

impl Drop for SimulatedExecutor {
    fn drop(&mut self) {
        for step in self.running.values() {
            self.test.observe().step_ended(step.cpu_millis);
        }
    }
}

impl RunningStep {
    fn ended(&self, fence: Fence, status: TrialStatus, now: Now) -> AgentInput {
        AgentInput::ProcessEnded(Outcome {
            fence,
            status,
            started_at: self.started_at,
            duration: now.wall.since(self.started_at),
            outputs: Vec::new(),
            artifacts: Vec::new(),
            metadata: Default::default(),
            log: None,
            last_lines: Arc::default(),
            usage: None,
        })
    }
}

//! Forwards the requests of a running step, such as calls and yielded items (lease rule L27).
//!
//! The step's process numbers its requests. The agent, which is the worker's lease state machine,
//! keeps them until the leader has accepted them. After a reconnect it sends them again, together
//! with the step's pending progress query. They are dropped when the process ends, because a
//! process succeeds only after all have been accepted.

use std::collections::VecDeque;

use dagmar_types::ids::Fence;
use dagmar_types::lease::{FromWorker, ProgressAnswer, ProgressQuery, StepRequests};

use super::Agent;
use crate::fence_table::{Lease, LeasePhase};
use crate::io::{AgentOutput, StopCause};

/// The messages of one process that the leader has not answered. The driver limits their size.
#[derive(Debug, Default)]
pub(super) struct UnansweredMessages {
    requests: VecDeque<StepRequests>,
    query: Option<ProgressQuery>,
    /// What the leader's last answer has said.
    may_clean_up: bool,
}

impl Agent {
    pub(super) fn on_step_requests(
        &mut self,
        mut requests: StepRequests,
        out: &mut Vec<AgentOutput>,
    ) {
        // A step that this worker gives up starts again, even if its time limit passes meanwhile.
        if self.is_giving_up(requests.fence) {
            for has_timed_out in requests.timeouts_mut() {
                *has_timed_out = false;
            }
        }

        let Some(unanswered) = self.unanswered_of(requests.fence) else {
            return;
        };
        unanswered.requests.push_back(requests.clone());
        if let Some(is_waiting) = requests.leaves_waiting() {
            self.set_waiting(requests.fence, is_waiting);
        }
        self.send_in_session(FromWorker::Requests(requests), out);
    }

    pub(super) fn on_progress_query(&mut self, query: ProgressQuery, out: &mut Vec<AgentOutput>) {
        let Some(unanswered) = self.unanswered_of(query.fence) else {
            return;
        };
        unanswered.query = Some(query);
        self.send_in_session(FromWorker::QueryProgress(query), out);
    }

    pub(super) fn on_progress(&mut self, answer: ProgressAnswer, out: &mut Vec<AgentOutput>) {
        let Some(unanswered) = self.unanswered.get_mut(&answer.query.fence) else {
            return;
        };
        let accepted = answer.progress.accepted;
        let count = unanswered
            .requests
            .partition_point(|requests| requests.end() <= accepted);
        unanswered.requests.drain(..count);

        if unanswered.query == Some(answer.query) {
            unanswered.query = None;
            if unanswered.may_clean_up != answer.progress.may_clean_up {
                unanswered.may_clean_up = answer.progress.may_clean_up;
                out.push(AgentOutput::SetCleaningUp {
                    fence: answer.query.fence,
                    is_cleaning_up: unanswered.may_clean_up,
                });
            }
            out.push(AgentOutput::Progress(answer));
        }
    }

    pub(super) fn is_cleaning_up(&self, fence: Fence) -> bool {
        let unanswered = self.unanswered.get(&fence);
        unanswered.is_some_and(|unanswered| unanswered.may_clean_up)
    }

    fn is_giving_up(&self, fence: Fence) -> bool {
        matches!(
            self.fences.get(fence).map(|lease| &lease.phase),
            Some(LeasePhase::Running {
                stopping: Some(StopCause::Evicted { .. } | StopCause::NotLeased),
                ..
            })
        )
    }

    /// Call this when a session begins. The last stream may have lost any of these messages.
    pub(super) fn resend_unanswered(&mut self, out: &mut Vec<AgentOutput>) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        for unanswered in self.unanswered.values() {
            if let Some(query) = unanswered.query {
                stream.send(FromWorker::QueryProgress(query), out);
            }
            for requests in &unanswered.requests {
                stream.send(FromWorker::Requests(requests.clone()), out);
            }
        }
    }

    /// A worker that a newer incarnation has replaced lets its trials finish. Those that add work
    /// would wait forever, because the leader no longer answers them.
    pub(super) fn stop_unanswerable(&mut self, out: &mut Vec<AgentOutput>) {
        if self.is_stale {
            for fence in std::mem::take(&mut self.unanswered).into_keys() {
                self.stop(fence, StopCause::NotLeased, out);
            }
        }
    }

    /// None if the process has ended, which the agent can learn before its last messages arrive.
    fn unanswered_of(&mut self, fence: Fence) -> Option<&mut UnansweredMessages> {
        if !self.fences.get(fence).is_some_and(Lease::is_running) {
            return None;
        }
        Some(self.unanswered.entry(fence).or_default())
    }

    fn send_in_session(&mut self, message: FromWorker, out: &mut Vec<AgentOutput>) {
        if let Some(stream) = &mut self.stream
            && stream.is_established()
        {
            stream.send(message, out);
        }
    }

    /// A process that resumes takes its CPUs back even if others use them by now. Further trials of
    /// its tenant then wait until the worker is within its capacity again.
    fn set_waiting(&mut self, fence: Fence, is_waiting: bool) {
        let Some(lease) = self.fences.get_mut(fence) else {
            return;
        };
        if is_waiting {
            self.admission.free_cpus(lease);
            lease.released_millis += std::mem::take(&mut lease.cpu_millis);
            lease.released_millis += std::mem::take(&mut lease.resumed_millis);
        } else {
            let released_millis = std::mem::take(&mut lease.released_millis);
            lease.resumed_millis += released_millis;
            self.admission
                .charge_resumed(lease.tenant.clone(), released_millis);
        }
    }
}

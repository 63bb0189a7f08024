//! Makes the steps of a local run that have `idempotent: false` wait until all files are on disk.
//!
//! After a power failure, a local run repeats the steps whose files were not synced, and the steps
//! that depend on them. That must never include a step that may run only once. So such a step waits
//! for one sync before it starts, which covers the steps before it, and for another before its
//! outcome is reported. Another thread syncs, so other steps continue meanwhile.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_leases::AgentInput;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{StartTrial, TrialStatus};

use super::mailbox::Mailbox;
use crate::executor::process::SyncRequest;

pub(super) struct SyncGate {
    /// None on a cluster, where an outcome refers only to files that are in the store.
    requests: Option<Sender<SyncRequest>>,
    mailbox: Arc<Mailbox>,
    phases: SortedMap<Fence, Phase>,
    answer_sender: Sender<Answer>,
    answers: Receiver<Answer>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitsFirstSync,
    MayStart,
}

enum Answer {
    MayStart(Fence),
    Event(GateEvent),
}

pub(super) enum GateEvent {
    /// The sync before the start of this trial has failed.
    CannotStart { fence: Fence, error: Error },
    /// The outcome that [`SyncGate::pass`] has held back can be reported now.
    Released(AgentInput),
}

impl SyncGate {
    pub fn new(requests: Option<Sender<SyncRequest>>, mailbox: Arc<Mailbox>) -> SyncGate {
        let (answer_sender, answers) = unbounded();
        SyncGate {
            requests,
            mailbox,
            phases: SortedMap::new(),
            answer_sender,
            answers,
        }
    }

    /// Whether the trial cannot start yet. The first call for a trial requests its sync.
    pub fn must_wait(&mut self, start: &StartTrial) -> bool {
        if self.requests.is_none() || !start.task.guarantees.at_most_once {
            return false;
        }
        let fence = start.fence;
        if let Some(phase) = self.phases.get(&fence) {
            return *phase == Phase::AwaitsFirstSync;
        }

        self.phases.insert(fence, Phase::AwaitsFirstSync);
        self.request(move |result| match result {
            Ok(()) => Answer::MayStart(fence),
            Err(error) => Answer::Event(GateEvent::CannotStart { fence, error }),
        });
        true
    }

    /// Returns the input, unless it is an outcome that has to wait for a sync.
    pub fn pass(&mut self, input: AgentInput) -> Option<AgentInput> {
        let phase = input
            .ended_trial()
            .and_then(|fence| self.phases.remove(&fence));
        let (Some(Phase::MayStart), AgentInput::ProcessEnded(outcome)) = (phase, &input) else {
            return Some(input);
        };

        // A cancelled step has no result that others could use, and the user is waiting.
        if outcome.status == TrialStatus::Cancelled {
            return Some(input);
        }

        let fence = outcome.fence;
        self.request(move |result| {
            let input = match result {
                Ok(()) => input,
                // Its files may be lost. Without an outcome, the step fails and is not repeated.
                Err(_) => AgentInput::ProcessStopped { fence },
            };
            Answer::Event(GateEvent::Released(input))
        });
        None
    }

    /// The next consequence of a sync that has ended.
    pub fn poll(&mut self) -> Option<GateEvent> {
        loop {
            match self.answers.try_recv().ok()? {
                Answer::Event(event) => return Some(event),
                Answer::MayStart(fence) => {
                    // The trial has no phase if it was cancelled meanwhile.
                    if let Some(phase) = self.phases.get_mut(&fence) {
                        *phase = Phase::MayStart;
                    }
                }
            }
        }
    }

    fn request(&self, answer: impl FnOnce(Result<(), Error>) -> Answer + Send + 'static) {
        let Some(requests) = &self.requests else {
            return;
        };
        let answers = self.answer_sender.clone();
        let mailbox = self.mailbox.clone();
        // Sending on either channel fails only while the run shuts down.
        let _ = requests.send(Box::new(move |result| {
            let _ = answers.send(answer(result));
            mailbox.ring();
        }));
    }
}

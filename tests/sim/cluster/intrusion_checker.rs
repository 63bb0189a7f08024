//! The intrusion checker: nothing that the intruder says about a lease may change anything.
//!
//! It applies the log to a second state, in which the intruder has only ever named a fence that
//! nobody is granted. That state must stay equal to the real one. The checker therefore needs to
//! know no rule about who may report what.

use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_types::ids::{Fence, WorkerNo};

use super::intruder::INTRUDER;
use super::replication_checker::state_hash;

const NEVER_GRANTED: Fence = Fence(0);

#[derive(Default)]
pub struct IntrusionChecker {
    undisturbed: State,
    /// Forged outcomes that named a lease which was live when their entry was applied.
    pub forged_outcomes: u64,
}

impl IntrusionChecker {
    /// Compares the effects that an entry had on `state`. Returns the entry and its effects without
    /// the intruder's part, for the checkers that expect honest workers.
    pub fn on_applied(
        &mut self,
        position: LogPosition,
        batch: &CommandBatch,
        effects: &[Effect],
        state: &State,
    ) -> (CommandBatch, Vec<Effect>) {
        let mut harmless = batch.clone();
        for command in &mut harmless.commands {
            self.disarm(command);
        }
        let mut expected = ApplyOutput::default();
        self.undisturbed
            .apply(position, harmless.clone(), &mut expected);

        let intruder = state.worker_no(INTRUDER);
        let effects = without_answers_to(intruder, effects);
        assert_eq!(
            effects,
            without_answers_to(intruder, &expected.effects),
            "the intruder has changed the effects of entry {}",
            position.index
        );
        (harmless, effects)
    }

    pub fn finish(&mut self, state: &mut State) {
        let expected = state_hash(&self.undisturbed.freeze());
        assert_eq!(
            state_hash(&state.freeze()),
            expected,
            "the intruder has changed the state"
        );
    }

    /// Keeps the length of each list, because that counts towards the budget of the entry.
    fn disarm(&mut self, command: &mut Command) {
        match command {
            Command::Hello(hello) if hello.worker == INTRUDER => hello.held.clear(),
            Command::WorkerReady {
                worker: INTRUDER,
                reacquire,
                ..
            } => reacquire.fill(NEVER_GRANTED),
            Command::WorkerLost {
                worker: INTRUDER,
                started,
                ..
            } => started.clear(),
            Command::Outcomes {
                worker: INTRUDER,
                outcomes,
            } => {
                for outcome in outcomes {
                    self.forged_outcomes +=
                        u64::from(self.undisturbed.lease(outcome.fence).is_some());
                    outcome.fence = NEVER_GRANTED;
                }
            }
            Command::Returned {
                worker: INTRUDER,
                returned,
                ..
            } => {
                for lease in returned {
                    lease.fence = NEVER_GRANTED;
                }
            }
            _ => {}
        }
    }
}

fn without_answers_to(intruder: Option<WorkerNo>, effects: &[Effect]) -> Vec<Effect> {
    let is_answer = |effect: &Effect| match effect {
        Effect::Recorded { worker, .. } | Effect::Refused { worker, .. } => {
            Some(*worker) == intruder
        }
        _ => false,
    };
    effects
        .iter()
        .filter(|effect| !is_answer(effect))
        .cloned()
        .collect()
}

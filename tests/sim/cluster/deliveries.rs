//! A model of the leader's deliveries to a destination that often fails.
//!
//! Attempts are made from the ledger of any node that believes it leads, and their reports are
//! delayed, duplicated or lost. The destination must end up with every run that has ended.

use dagmar_automation::command::AutomationCommand;
use dagmar_run_log::delivery::{DeliveryChange, DeliveryFailure};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{RunContext, StoreConfig};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;

use crate::random::Random;

pub struct DestinationModel {
    random: Random,
    /// The runs that a leader has had, and that select the destination.
    expected: SortedSet<RunId>,
    received: SortedSet<RunId>,
}

impl DestinationModel {
    pub fn new(seed: u64) -> Self {
        DestinationModel {
            random: Random::new(seed.rotate_left(16) ^ 2),
            expected: SortedSet::new(),
            received: SortedSet::new(),
        }
    }

    /// The context of a run that selects the destination.
    pub fn context() -> RunContext {
        RunContext {
            catalog: Some(StoreConfig {
                location: Some("s3://copies".to_owned()),
                ..StoreConfig::default()
            }),
            ..RunContext::default()
        }
    }

    /// Makes an attempt at each delivery, and returns the reports.
    pub fn poll(&mut self, state: &State, faults_stopped: bool) -> Vec<Command> {
        let state = state.within_default();
        for run in state.runs() {
            if run.record().context.catalog.is_some() {
                self.expected.insert(run.run_id().clone());
            }
        }

        let mut commands = Vec::new();
        for owed in state.deliveries().iter() {
            let run = owed.key.run.clone();
            let change = if !owed.is_pending() {
                // A user runs `dagmar deliver`.
                DeliveryChange::Repeat(Some(run))
            } else if faults_stopped || self.random.chance(1, 4) {
                self.received.insert(run);
                owed.attempted(None)
            } else {
                owed.attempted(Some(DeliveryFailure {
                    message: "down".to_owned(),
                    is_final: self.random.chance(1, 8),
                }))
            };
            commands.push(Command::Automation(AutomationCommand::Delivery {
                namespace: Namespace::DEFAULT,
                change: Box::new(change),
            }));
        }
        commands
    }

    /// Called once the cluster has come to rest.
    pub fn finish(&self) {
        assert!(!self.expected.is_empty(), "no run had a destination");
        let lost = Vec::from_iter(self.expected.difference(&self.received));
        assert!(lost.is_empty(), "never delivered: {lost:?}");
    }
}

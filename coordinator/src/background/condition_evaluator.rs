//! The evaluator: evaluates step conditions, compiles generated sections, reads large lists, and
//! proposes the results.

use std::io;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::graph::{self, Graph};
use dagmar_common::large_value;
use dagmar_common::limits::DYNAMIC_SECTION_BYTES_MAX;
use dagmar_compiler::{
    CONDITION_THREAD_STACK_BYTES, ConditionBindings, ConditionEvaluator, compile_section,
};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, NodeDecision, Payload, StagedPart};
use dagmar_coordinator_core::effect::Refusal;
use dagmar_coordinator_core::query::{DecisionKind, DecisionRequest, pending_approvals};
use dagmar_daemon::panics::isolate;
use dagmar_integrations::sinks::notifier;
use serde_json::Value as Json;

use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::stage;
use crate::raft::handle::{DriverHandle, DriverStopped};

/// Key prefix of the leader note which records that an approval notification was sent. The run and
/// the ticket follow.
const APPROVAL_NOTIFIED_PREFIX: &str = "asked ";

/// A queue of pending evaluations. Its thread starts lazily, because few runs have any.
pub struct Evaluator {
    driver: DriverHandle,
    read_large: large_value::LargeValueReader,
    run_sinks: RunSinks,
    queue: Option<Sender<Box<DecisionRequest>>>,
}

impl Evaluator {
    pub fn new(
        driver: DriverHandle,
        read_large: large_value::LargeValueReader,
        run_sinks: RunSinks,
    ) -> Self {
        Evaluator { driver, read_large, run_sinks, queue: None }
    }

    pub fn enqueue(&mut self, request: Box<DecisionRequest>) -> io::Result<()> {
        let queue = match &self.queue {
            Some(queue) => queue,
            None => {
                let (queue, requests) = unbounded();
                let (driver, read_large) = (self.driver.clone(), self.read_large.clone());
                let (run_sinks, conditions) =
                    (self.run_sinks.clone(), ConditionEvaluator::default());
                let mut work = EvaluatorThread { driver, read_large, run_sinks, conditions };
                let work = move || work.serve(&requests).unwrap_or_default();
                let thread = std::thread::Builder::new().name("evaluator".to_owned());
                thread.stack_size(CONDITION_THREAD_STACK_BYTES).spawn(work)?;
                self.queue.insert(queue)
            }
        };
        // The thread ends only with the driver.
        let _ = queue.send(request);
        Ok(())
    }
}

struct EvaluatorThread {
    driver: DriverHandle,
    read_large: large_value::LargeValueReader,
    run_sinks: RunSinks,
    conditions: ConditionEvaluator,
}

impl EvaluatorThread {
    /// Evaluates all pending requests as a batch, so that their results share a log entry.
    fn serve(&mut self, requests: &Receiver<Box<DecisionRequest>>) -> Result<(), DriverStopped> {
        while let Ok(first) = requests.recv() {
            let batch = std::iter::once(first).chain(requests.try_iter());
            let mut commands = Vec::new();
            for request in batch {
                if let DecisionKind::Approval { message } = &request.kind {
                    let message = message.clone();
                    // The step still waits for its approval if the notification fails.
                    isolate(|| self.notify_approval(request, message)).unwrap_or(Ok(()))?;
                } else {
                    commands.extend(self.evaluate(&request)?);
                }
            }
            self.driver.propose_all(commands)?;
        }
        Ok(())
    }

    /// Notifies the run's and the coordinator's notifiers that a step is waiting for approval,
    /// unless an earlier leader has done so.
    fn notify_approval(
        &self,
        request: Box<DecisionRequest>,
        message: String,
    ) -> Result<(), DriverStopped> {
        let read = move |state: &State| {
            let key = format!("{APPROVAL_NOTIFIED_PREFIX}{} {}", request.run.0, request.ticket);
            if leader_state::notes(state).any(|(existing, _)| existing == key) {
                return None;
            }
            let record = state.run(request.run)?.record();
            let pending = pending_approvals(state, request.run);
            let path = pending.into_iter().find(|approval| approval.matches(&request))?.path;
            Some((record, path, key))
        };
        let Some((record, path, key)) = self.driver.read(read)? else { return Ok(()) };
        let notifiers = self.run_sinks.notifiers(&record.run_id, &record.context);
        if notifiers.is_empty() {
            return Ok(());
        }
        self.driver.propose_all(
            self.driver
                .read(|state| leader_state::cleanup_commands(state, APPROVAL_NOTIFIED_PREFIX))?,
        )?;
        let message = notifier::approval_message(&record.run_id, &path, &message);
        let driver = self.driver.clone();
        self.run_sinks.notify(&record.run_id, notifiers, message, move || {
            if let Err(error) = leader_state::write(&driver, &key, &Json::Null) {
                tracing::debug!("the next leader may repeat the notification for {path}: {error}");
            }
        });
        Ok(())
    }

    /// The command that records the result of a request.
    fn evaluate(&mut self, request: &DecisionRequest) -> Result<Option<Command>, DriverStopped> {
        let command = evaluate(request, &mut self.conditions, &self.read_large);
        let Some(Command::Decided {
            run,
            node,
            ticket,
            decision: NodeDecision::List(Payload::Inline(list)),
        }) = command
        else {
            return Ok(command);
        };
        let decision = loop {
            match stage(&self.driver, StagedPart::List, &list)? {
                Ok(payload) => break NodeDecision::List(payload),
                Err(Refusal::NotStaged) => {}
                Err(refusal) => {
                    break NodeDecision::Error(
                        format!("cannot store the list: {refusal:?}").into(),
                    );
                }
            }
        };
        Ok(Some(Command::Decided { run, node, ticket, decision }))
    }
}

/// Evaluates a request; `None` if it needs a human. Lists are inlined, whatever their length. A
/// panic fails the step: an unresolved request would go to the next leader and panic there too.
pub fn evaluate(
    request: &DecisionRequest,
    conditions: &mut ConditionEvaluator,
    read_large: &large_value::LargeValueReader,
) -> Option<Command> {
    let DecisionRequest { run, node, ticket, kind, .. } = request;
    let decision =
        isolate(|| compute_decision(kind, conditions, read_large)).unwrap_or_else(|panicked| {
            *conditions = ConditionEvaluator::default();
            Some(NodeDecision::Error(panicked.to_string().into()))
        })?;
    Some(Command::Decided { run: *run, node: *node, ticket: *ticket, decision })
}

fn compute_decision(
    kind: &DecisionKind,
    conditions: &mut ConditionEvaluator,
    read_large: &large_value::LargeValueReader,
) -> Option<NodeDecision> {
    let read_large = |text| read_large(text).map_err(|error| error.to_string());
    let read = &mut |text| read_large(text);
    let decision = match kind {
        DecisionKind::Approval { .. } => return None,
        DecisionKind::Condition { when, parameters, states, has_failed } => {
            // Load only the large values that the condition mentions.
            let parameters =
                large_value::resolve_scope(parameters, |name| when.contains(name), read);
            parameters.and_then(|parameters| {
                let bindings =
                    ConditionBindings { parameters: &parameters, states, has_failure: *has_failed };
                conditions
                    .evaluate(when, &bindings)
                    .map(|value| if value { NodeDecision::True } else { NodeDecision::False })
            })
        }
        DecisionKind::Section { value, secrets, data_folder, executor } => {
            large_value::resolve(value, read)
                .and_then(|value| {
                    compile_section(&value, secrets.clone(), data_folder.clone(), executor.clone())
                })
                .and_then(|graph| section_decision(&graph))
        }
        DecisionKind::List { text } => {
            read_large(*text).map(|list| NodeDecision::List(Payload::Inline(list.into_bytes())))
        }
    };
    Some(decision.unwrap_or_else(|reason| NodeDecision::Error(reason.into())))
}

fn section_decision(graph: &Graph) -> Result<NodeDecision, String> {
    let graph = graph::encode(graph);
    match graph.len() {
        ..=DYNAMIC_SECTION_BYTES_MAX => Ok(NodeDecision::Section(graph)),
        bytes => Err(format!(
            "the section must be at most {DYNAMIC_SECTION_BYTES_MAX} bytes (got {bytes})"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dagmar_common::graph::SecretSource;
    use dagmar_common::ids::{Digest, RunNo};
    use dagmar_common::scope::Scope;

    use super::*;

    #[test]
    fn a_panic_fails_only_the_step_being_evaluated() {
        let read_large: large_value::LargeValueReader = Arc::new(|_| panic!("a bug"));
        let mut conditions = ConditionEvaluator::default();
        let mut decision_of = |kind| {
            let request = DecisionRequest { run: RunNo(1), node: 0, ticket: 1, kind };
            match evaluate(&request, &mut conditions, &read_large) {
                Some(Command::Decided { decision, .. }) => decision,
                other => panic!("{other:?}"),
            }
        };
        let text = Digest::of(b"a large value");
        let value = large_value::reference(text, 1 << 20);
        let mut parameters = Scope::default();
        parameters.overlay = parameters.overlay.with(&"large".into(), 0, value.clone());
        let condition = |when: &str| DecisionKind::Condition {
            when: when.to_owned(),
            parameters: parameters.clone(),
            states: Vec::new(),
            has_failed: false,
        };
        let section = DecisionKind::Section {
            value,
            secrets: SecretSource::default(),
            data_folder: None,
            executor: None,
        };
        for kind in [condition("params.large == 1"), section, DecisionKind::List { text }] {
            assert_eq!(decision_of(kind), NodeDecision::Error("internal error: a bug".into()));
            assert_eq!(decision_of(condition("1 < 2")), NodeDecision::True);
        }
    }
}

//! The evaluator: evaluates step conditions, compiles generated sections, computes the items of
//! maps, and proposes the results.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::large_value;
use dagmar_common::limits::DYNAMIC_SECTION_BYTES_MAX;
use dagmar_common::map_items::ItemCatalog;
use dagmar_compiler::{
    CONDITION_THREAD_STACK_BYTES, ConditionBindings, ConditionEvaluator, compile_section,
};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, NodeDecision, Payload, StagedPart};
use dagmar_coordinator_core::effect::Refusal;
use dagmar_coordinator_core::query::{DecisionKind, DecisionRequest, pending_approvals};
use dagmar_daemon::panics::isolate;
use dagmar_integrations::sinks::notifier;
use dagmar_storage::{BlobSource, StoredItems};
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
    blobs: Arc<dyn BlobSource + Send + Sync>,
    run_sinks: RunSinks,
    queue: Option<Sender<Box<DecisionRequest>>>,
}

impl Evaluator {
    pub fn new(
        driver: DriverHandle,
        blobs: Arc<dyn BlobSource + Send + Sync>,
        run_sinks: RunSinks,
    ) -> Self {
        Evaluator { driver, blobs, run_sinks, queue: None }
    }

    pub fn enqueue(&mut self, request: Box<DecisionRequest>) -> io::Result<()> {
        let queue = match &self.queue {
            Some(queue) => queue,
            None => {
                let (queue, requests) = unbounded();
                let (driver, blobs) = (self.driver.clone(), self.blobs.clone());
                let (run_sinks, conditions) =
                    (self.run_sinks.clone(), ConditionEvaluator::default());
                let mut work = EvaluatorThread { driver, blobs, run_sinks, conditions };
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
    blobs: Arc<dyn BlobSource + Send + Sync>,
    run_sinks: RunSinks,
    conditions: ConditionEvaluator,
}

impl EvaluatorThread {
    /// Evaluates all pending requests as a batch, so that their results share a log entry.
    fn serve(&mut self, requests: &Receiver<Box<DecisionRequest>>) -> Result<(), DriverStopped> {
        while let Ok(first) = requests.recv() {
            let batch = std::iter::once(first).chain(requests.try_iter());
            let (mut commands, mut sent_items) = (Vec::new(), HashSet::new());
            for request in batch {
                if let DecisionKind::Approval { message } = &request.kind {
                    let message = message.clone();
                    // The step still waits for its approval if the notification fails.
                    isolate(|| self.notify_approval(request, message)).unwrap_or(Ok(()))?;
                } else {
                    commands.extend(self.evaluate(&request, &mut sent_items)?);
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

    /// The command that records the result of a request, unless it was proposed already.
    /// `sent_items` has the lists that are ahead of it in the log.
    fn evaluate(
        &mut self,
        request: &DecisionRequest,
        sent_items: &mut HashSet<(RunNo, Digest)>,
    ) -> Result<Option<Command>, DriverStopped> {
        let DecisionRequest { run, node, ticket, .. } = *request;
        let decided = |decision| Command::Decided { run, node, ticket, decision };
        let DecisionKind::Items(items) = &request.kind else {
            return Ok(evaluate(request, &mut self.conditions, &*self.blobs));
        };
        // The items of an outer map often ask for the same list. A map that does not find it after
        // all asks again.
        let key = (run, items.digest());
        if sent_items.contains(&key) {
            return Ok(Some(decided(NodeDecision::True)));
        }
        let command = evaluate(request, &mut self.conditions, &*self.blobs);
        let Some(Command::Decided { decision: NodeDecision::Items(Payload::Inline(list)), .. }) =
            command
        else {
            return Ok(command);
        };
        let payload = loop {
            match stage(&self.driver, StagedPart::List, &list)? {
                Ok(payload) => break payload,
                Err(Refusal::NotStaged) => {}
                Err(refusal) => {
                    let reason = format!("cannot store the list: {refusal:?}");
                    return Ok(Some(decided(NodeDecision::Error(reason.into()))));
                }
            }
        };
        sent_items.insert(key);
        let is_staged = matches!(payload, Payload::Staged(_));
        let command = decided(NodeDecision::Items(payload));
        if is_staged {
            // A staged list is taken once, and another run may stage the same one next.
            return self.driver.propose_all(vec![command]).map(|_| None);
        }
        Ok(Some(command))
    }
}

/// Evaluates a request; `None` if it needs a human. Lists are inlined, whatever their length. A
/// panic fails the step: an unresolved request would go to the next leader and panic there too.
pub fn evaluate(
    request: &DecisionRequest,
    conditions: &mut ConditionEvaluator,
    blobs: &dyn BlobSource,
) -> Option<Command> {
    let DecisionRequest { run, node, ticket, kind, .. } = request;
    let decision =
        isolate(|| compute_decision(kind, conditions, blobs)).unwrap_or_else(|panicked| {
            *conditions = ConditionEvaluator::default();
            Some(NodeDecision::Error(panicked.to_string().into()))
        })?;
    Some(Command::Decided { run: *run, node: *node, ticket: *ticket, decision })
}

fn compute_decision(
    kind: &DecisionKind,
    conditions: &mut ConditionEvaluator,
    blobs: &dyn BlobSource,
) -> Option<NodeDecision> {
    let catalog = StoredItems(blobs);
    let read = &mut |text| catalog.large_value(text).map_err(|error| error.to_string());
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
        DecisionKind::Section {
            value,
            secrets,
            data_folder,
            executor,
            cache_defaults,
            value_defaults,
        } => large_value::resolve(value, read)
            .and_then(|value| {
                compile_section(
                    &value,
                    secrets.clone(),
                    data_folder.clone(),
                    executor.clone(),
                    cache_defaults.clone(),
                    value_defaults.clone(),
                )
            })
            .and_then(|graph| section_decision(&graph)),
        DecisionKind::Items(request) => match request.compute(&catalog) {
            Ok(list) => Ok(NodeDecision::Items(Payload::Inline(list.into_bytes()))),
            Err(error) => Err(error.to_string()),
        },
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
    use dagmar_common::error::Error;
    use dagmar_common::graph::{MapItems, SecretSource};
    use dagmar_common::map_items::ItemsRequest;
    use dagmar_common::scope::Scope;

    use super::*;

    struct Buggy;

    impl BlobSource for Buggy {
        fn open_blob(&self, _: Digest) -> Result<std::fs::File, Error> {
            panic!("a bug")
        }
    }

    #[test]
    fn a_panic_fails_only_the_step_being_evaluated() {
        let mut conditions = ConditionEvaluator::default();
        let mut decision_of = |kind| {
            let request = DecisionRequest { run: RunNo(1), node: 0, ticket: 1, kind };
            match evaluate(&request, &mut conditions, &Buggy) {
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
        let items =
            ItemsRequest::new(&MapItems::of("large", "x"), |_| Some(value.clone())).unwrap();
        let section = DecisionKind::Section {
            value,
            secrets: SecretSource::default(),
            data_folder: None,
            executor: None,
            cache_defaults: Default::default(),
            value_defaults: Default::default(),
        };
        for kind in [condition("params.large == 1"), section, DecisionKind::Items(items)] {
            assert_eq!(decision_of(kind), NodeDecision::Error("internal error: a bug".into()));
            assert_eq!(decision_of(condition("1 < 2")), NodeDecision::True);
        }
    }
}

//! The evaluator: evaluates step conditions, compiles generated sections, computes the items of
//! maps, and proposes the results.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::large_value;
use dagmar_common::lease::truncate_reason;
use dagmar_common::limits::{DYNAMIC_SECTIONS_BYTES_MAX, PIPELINE_FILE_BYTES_MAX};
use dagmar_common::map_items::ItemCatalog;
use dagmar_common::value::Value;
use dagmar_compiler::{
    CONDITION_THREAD_STACK_BYTES, ConditionBindings, ConditionEvaluator, compile_section,
};
use dagmar_coordinator_core::command::{Command, NodeDecision, Payload, StagedPart};
use dagmar_coordinator_core::effect::Refusal;
use dagmar_coordinator_core::query::{DecisionKind, DecisionRequest};
use dagmar_daemon::panics::isolate;
use dagmar_storage::{BlobSource, StoredItems};

use crate::live_runs::{refusal_error, stage};
use crate::raft::handle::{DriverStopped, NamespaceHandle};

/// Queues of pending evaluations. Their threads start lazily, because few runs have any.
pub struct Evaluator {
    driver: NamespaceHandle,
    blobs: Arc<dyn BlobSource + Send + Sync>,
    queue: Option<Sender<Box<DecisionRequest>>>,
    /// A section can take seconds to compile, which must not delay the conditions of other runs.
    section_queue: Option<Sender<Box<DecisionRequest>>>,
}

impl Evaluator {
    pub fn new(driver: NamespaceHandle, blobs: Arc<dyn BlobSource + Send + Sync>) -> Self {
        Evaluator { driver, blobs, queue: None, section_queue: None }
    }

    pub fn enqueue(&mut self, request: Box<DecisionRequest>) -> io::Result<()> {
        let queue = match request.kind {
            DecisionKind::Section { .. } => &mut self.section_queue,
            _ => &mut self.queue,
        };
        let sender = match queue {
            Some(sender) => sender,
            None => {
                let (sender, requests) = unbounded();
                let (driver, blobs) = (self.driver.clone(), self.blobs.clone());
                let conditions = ConditionEvaluator::default();
                let mut work = EvaluatorThread { driver, blobs, conditions };
                let work = move || work.serve(&requests).unwrap_or_default();
                let thread = std::thread::Builder::new().name("evaluator".to_owned());
                thread.stack_size(CONDITION_THREAD_STACK_BYTES).spawn(work)?;
                queue.insert(sender)
            }
        };
        // The thread ends only with the driver.
        let _ = sender.send(request);
        Ok(())
    }
}

struct EvaluatorThread {
    driver: NamespaceHandle,
    blobs: Arc<dyn BlobSource + Send + Sync>,
    conditions: ConditionEvaluator,
}

impl EvaluatorThread {
    /// Evaluates all pending requests as a batch, so that their results share a log entry.
    fn serve(&mut self, requests: &Receiver<Box<DecisionRequest>>) -> Result<(), DriverStopped> {
        while let Ok(first) = requests.recv() {
            let batch = std::iter::once(first).chain(requests.try_iter());
            let (mut commands, mut sent) = (Vec::new(), HashSet::new());
            for request in batch {
                commands.extend(self.evaluate(&request, &mut sent)?);
            }
            self.driver.cluster().propose_all(commands)?;
        }
        Ok(())
    }

    /// The command that records the result of a request, unless it was proposed already.
    /// `sent` has the lists and sections that are ahead of it in the log.
    fn evaluate(
        &mut self,
        request: &DecisionRequest,
        sent: &mut HashSet<(RunNo, Digest)>,
    ) -> Result<Option<Command>, DriverStopped> {
        let DecisionRequest { run, node, ticket, .. } = *request;
        let decided = |decision| Command::Decided { run, node, ticket, decision };
        let content = match &request.kind {
            DecisionKind::Items(items) => items.digest(),
            DecisionKind::Section { value, .. } => Digest::of(value.raw_json().as_bytes()),
            _ => return Ok(evaluate(request, &mut self.conditions, &*self.blobs)),
        };
        // The items of an outer map often ask for the same content. A node that does not find it
        // after all asks again.
        if sent.contains(&(run, content)) {
            return Ok(Some(decided(NodeDecision::True)));
        }
        let (part, bytes) = match evaluate(request, &mut self.conditions, &*self.blobs) {
            Some(Command::Decided { decision, .. }) => match decision {
                NodeDecision::Items(Payload::Inline(list)) => (StagedPart::List, list),
                NodeDecision::Section(Payload::Inline(graph)) => (StagedPart::Graph, graph),
                other => return Ok(Some(decided(other))),
            },
            other => return Ok(other),
        };
        let payload = match stage(&self.driver, part, &bytes)? {
            Ok(payload) => payload,
            Err(Refusal::NotStaged) => return Ok(Some(decided(NodeDecision::True))),
            Err(refusal) => {
                let reason = format!("cannot store it: {}", refusal_error(refusal).message);
                return Ok(Some(decided(NodeDecision::Error(reason.into()))));
            }
        };
        sent.insert((run, content));
        let is_staged = matches!(payload, Payload::Staged(_));
        let command = decided(match part {
            StagedPart::Graph => NodeDecision::Section(payload),
            _ => NodeDecision::Items(payload),
        });
        if is_staged {
            // A staged payload is taken once, and another run may stage the same one next.
            return self.driver.cluster().propose_with_retries(&command).map(|_| None);
        }
        Ok(Some(command))
    }
}

/// Evaluates a request; `None` if it needs a human or a run. Payloads are inlined, whatever their size. A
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
        DecisionKind::Child(_) => return None,
        DecisionKind::Time(text) => graph::Wait::parse_time(text)
            .map(NodeDecision::WaitUntil)
            .map_err(|error| truncate_reason(&error.to_string()).to_owned()),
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
        } => load_section(value, &catalog)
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
            .and_then(|graph| section_decision(graph::encode(&graph)))
            .map_err(|reason| truncate_reason(&reason).to_owned()),
        DecisionKind::Items(request) => match request.compute(&catalog) {
            Ok(list) => Ok(NodeDecision::Items(Payload::Inline(list.into_bytes()))),
            Err(error) => Err(error.to_string()),
        },
    };
    Some(decision.unwrap_or_else(|reason| NodeDecision::Error(reason.into())))
}

/// Resolves the large values in a section, up to the size of a pipeline file.
fn load_section(value: &Value, catalog: &impl ItemCatalog) -> Result<Value, String> {
    let mut remaining = PIPELINE_FILE_BYTES_MAX;
    large_value::resolve(value, &mut |blob| {
        let text = catalog.large_value(blob).map_err(|error| error.to_string())?;
        remaining = remaining.checked_sub(text.len()).ok_or_else(|| {
            format!("the section is larger than {} MiB", PIPELINE_FILE_BYTES_MAX >> 20)
        })?;
        Ok(text)
    })
}

fn section_decision(graph: Vec<u8>) -> Result<NodeDecision, String> {
    if graph.len() > DYNAMIC_SECTIONS_BYTES_MAX {
        let limit = DYNAMIC_SECTIONS_BYTES_MAX >> 20;
        return Err(format!("the compiled section is larger than {limit} MiB"));
    }
    Ok(NodeDecision::Section(Payload::Inline(graph)))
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

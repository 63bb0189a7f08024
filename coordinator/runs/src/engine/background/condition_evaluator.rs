//! Computes what the state machine cannot compute itself: conditions, generated sections and the
//! items of maps. The leader has the evaluator answer each such request, and proposes the result.
//!
//! A namespace has two threads, so that an expensive request does not delay the cheap ones: see
//! `Lane`. In both threads, the runs take turns.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_interpreter::query::{DecisionKind, DecisionRequest};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_raft_io::handle::{DriverStopped, NamespaceHandle};
use dagmar_raft_io::refusals::refusal_error;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, StagedPart};
use dagmar_storage::BlobSource;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::graph;
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::lease::truncate_reason;
use dagmar_types::limits::MAP_FRAMES_OPEN_MIN;

use super::{failure_reason, run_span};
use crate::engine::live_runs::{StageOutcome, stage};
use crate::evaluator::Evaluator;
use crate::evaluator::jobs::{
    CompileSection, Condition, ConditionResult, EvaluateConditions, FindUsedParameters, ListItems,
};

/// The most conditions, all of one run, that go to the evaluator in one job.
const BATCH_CONDITIONS_MAX: usize = MAP_FRAMES_OPEN_MIN as usize;
/// Results are collected for this long while there is more to do, so that they share a log entry.
const COLLECTION_TIME: Duration = Duration::from_millis(100);
/// How often a backlog is searched for requests that nobody needs any more.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The decision for a list or a section that tells the node to use the copy that its run already
/// has. If the run has no copy, the node asks again.
const REUSE_OR_ASK_AGAIN: NodeDecision = NodeDecision::True;

type Request = Box<DecisionRequest>;

/// Which of the two threads of a namespace this is.
enum Lane {
    /// Gets every request first, and tries it within the limits of the evaluator's small processes.
    /// Evaluates conditions in batches. Requests that get no result go to `slow_queue`.
    Quick { slow_queue: Sender<Request> },
    /// Takes one request at a time, and waits as long as necessary.
    Slow,
}

/// Equal for the requests of a run that give the same list or section.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ContentKey {
    run: RunNo,
    digest: Digest,
}

/// The queue of a namespace. Its threads start lazily, because few runs need a decision.
pub struct Decisions {
    driver: NamespaceHandle,
    blobs: Arc<dyn BlobSource + Send + Sync>,
    queue: Option<Sender<Request>>,
}

impl Decisions {
    pub fn new(driver: NamespaceHandle, blobs: Arc<dyn BlobSource + Send + Sync>) -> Self {
        Decisions {
            driver,
            blobs,
            queue: None,
        }
    }

    pub fn enqueue(&mut self, request: Request) -> io::Result<()> {
        // A person decides an approval, through the API.
        if matches!(request.kind, DecisionKind::Approval { .. }) {
            return Ok(());
        }
        let queue = match &self.queue {
            Some(queue) => queue,
            None => {
                let slow_queue = self.start_thread(Lane::Slow)?;
                let queue = self.start_thread(Lane::Quick { slow_queue })?;
                self.queue.insert(queue)
            }
        };

        // The thread ends only with the driver.
        let _ = queue.send(request);
        Ok(())
    }

    fn start_thread(&self, lane: Lane) -> io::Result<Sender<Request>> {
        let (sender, requests) = unbounded();
        let mut thread = DecisionThread {
            driver: self.driver.clone(),
            blobs: self.blobs.clone(),
            lane,
            backlog: Backlog::default(),
            commands: Vec::new(),
            sent_content: HashSet::new(),
        };
        let work = move || {
            // The only error is that the driver has stopped, which leaves nothing to do.
            let _ = thread.serve(&requests);
        };
        std::thread::Builder::new()
            .name("decisions".to_owned())
            .spawn(work)?;
        Ok(sender)
    }
}

/// The requests that wait, by run.
#[derive(Default)]
struct Backlog {
    /// No queue in this map is empty.
    by_run: SortedMap<RunNo, VecDeque<Request>>,
    /// The run that had the last turn.
    last_run: Option<RunNo>,
}

impl Backlog {
    fn push(&mut self, request: Request) {
        self.by_run
            .entry(request.run)
            .or_default()
            .push_back(request);
    }

    /// From the run whose turn it is: up to `conditions_max` conditions, or one other request.
    fn next_batch(&mut self, conditions_max: usize) -> Option<Vec<DecisionRequest>> {
        // The turn goes to the run with the next higher number, and then back to the lowest.
        let next = self
            .last_run
            .and_then(|last| self.by_run.range(last..).find(|(run, _)| **run != last));
        let (&run, _) = next.or_else(|| self.by_run.first_key_value())?;
        self.last_run = Some(run);

        let mut queue = self.by_run.remove(&run)?;
        let conditions = queue
            .iter()
            .take(conditions_max)
            .take_while(|next| is_condition(next));
        let count = conditions.count().max(1);
        let batch = queue.drain(..count).map(|request| *request).collect();
        if !queue.is_empty() {
            self.by_run.insert(run, queue);
        }
        Some(batch)
    }

    /// Drops the requests of steps that were cancelled, or that another leader has decided.
    fn prune(&mut self, driver: &NamespaceHandle) -> Result<(), DriverStopped> {
        let key = |request: &Request| (request.run, request.node, request.ticket);
        let mut keys: SortedSet<_> = self.by_run.values().flatten().map(key).collect();
        let mut needed = driver.cluster().monotonic().read(move |state| {
            keys.retain(|(run, node, ticket)| state.awaits_decision(*run, *node, *ticket));
            keys
        })?;

        for request in std::mem::take(&mut self.by_run).into_values().flatten() {
            // A new Raft term repeats the requests that still wait here. Removing the key keeps
            // only the first copy of each.
            if needed.remove(&key(&request)) {
                self.push(request);
            }
        }
        Ok(())
    }
}

struct DecisionThread {
    driver: NamespaceHandle,
    blobs: Arc<dyn BlobSource + Send + Sync>,
    lane: Lane,
    backlog: Backlog,
    /// The results that are not proposed yet.
    commands: Vec<Command>,
    /// The lists and sections that the current round of `decide_and_propose` has proposed or put
    /// into `commands`. Later decisions follow them in the log, and so can refer to them.
    sent_content: HashSet<ContentKey>,
}

impl DecisionThread {
    fn serve(&mut self, requests: &Receiver<Request>) -> Result<(), DriverStopped> {
        while let Ok(first) = requests.recv() {
            self.backlog.push(first);
            let mut pruned_at = Instant::now();
            while !self.backlog.by_run.is_empty() {
                for request in requests.try_iter() {
                    self.backlog.push(request);
                }
                if pruned_at.elapsed() >= PRUNE_INTERVAL {
                    self.backlog.prune(&self.driver)?;
                    pruned_at = Instant::now();
                }
                self.decide_and_propose()?;
            }
        }
        Ok(())
    }

    fn decide_and_propose(&mut self) -> Result<(), DriverStopped> {
        let conditions_max = match self.lane {
            Lane::Quick { .. } => BATCH_CONDITIONS_MAX,
            Lane::Slow => 1,
        };

        let started_at = Instant::now();
        while started_at.elapsed() < COLLECTION_TIME
            && let Some(batch) = self.backlog.next_batch(conditions_max)
        {
            self.decide(batch)?;
        }

        self.sent_content.clear();
        if !self.commands.is_empty() {
            self.driver
                .cluster()
                .propose_all(std::mem::take(&mut self.commands))?;
        }
        Ok(())
    }

    /// `batch` is one request of any kind, or several conditions. It is never empty.
    fn decide(&mut self, batch: Vec<DecisionRequest>) -> Result<(), DriverStopped> {
        let first = &batch[0];
        // The items of an outer map often need the same list or section, which is sent only once.
        let content = content_key(first);
        if content.is_some_and(|content| self.sent_content.contains(&content)) {
            self.commands.push(decided(first, REUSE_OR_ASK_AGAIN));
            return Ok(());
        }

        let evaluator = match self.lane {
            Lane::Quick { .. } => Evaluator::quick_lane_only(self.driver.namespace()),
            Lane::Slow => Evaluator::for_background(self.driver.namespace()),
        };
        match evaluate_batch(&batch, &evaluator, &*self.blobs) {
            Ok(decisions) => {
                for (request, decision) in batch.iter().zip(decisions) {
                    self.record(request, decision, content)?;
                }
            }
            Err(error) => {
                // Other evaluators may be waiting for this one to be dropped, and `postpone` may
                // sleep.
                drop(evaluator);
                self.postpone(batch, &error);
            }
        }
        Ok(())
    }

    /// Has requests tried again whose error cannot be blamed on one step. The quick thread passes
    /// them to the slow one, and the slow thread retries them after a delay.
    fn postpone(&mut self, batch: Vec<DecisionRequest>, error: &Error) {
        let run = batch[0].run;
        let requests = batch.into_iter().map(Box::new);
        if let Lane::Quick { slow_queue } = &self.lane {
            for request in requests {
                // That thread ends only with the driver.
                let _ = slow_queue.send(request);
            }
            return;
        }

        // Only here, because a run may need a decision for each of its steps.
        let _span = run_span(&self.driver, run).entered();
        tracing::warn!("cannot decide about a step, will retry: {error}");
        for request in requests {
            self.backlog.push(request);
        }
        std::thread::sleep(RETRY_DELAY);
    }

    /// Adds a decision to `commands`. A list or a section that is too large for one command is
    /// first written to the log in chunks. Its decision is proposed at once.
    fn record(
        &mut self,
        request: &DecisionRequest,
        decision: NodeDecision,
        content: Option<ContentKey>,
    ) -> Result<(), DriverStopped> {
        let (part, bytes) = match decision {
            NodeDecision::Items(Payload::Inline(list)) => (StagedPart::List, list),
            NodeDecision::Section(Payload::Inline(graph)) => (StagedPart::Graph, graph),
            other => {
                self.commands.push(decided(request, other));
                return Ok(());
            }
        };

        let payload = match stage(&self.driver, part, &bytes)? {
            StageOutcome::Ready(payload) => payload,
            StageOutcome::ChunkLost => {
                self.commands.push(decided(request, REUSE_OR_ASK_AGAIN));
                return Ok(());
            }
            StageOutcome::Refused(refusal) => {
                let reason = format!("cannot store it: {}", refusal_error(refusal).message);
                self.commands
                    .push(decided(request, NodeDecision::Error(reason.into())));
                return Ok(());
            }
        };
        self.sent_content.extend(content);

        let is_staged = matches!(payload, Payload::Staged(_));
        let decision = match part {
            StagedPart::Graph => NodeDecision::Section(payload),
            _ => NodeDecision::Items(payload),
        };
        if is_staged {
            // Propose at once instead of batching: a decision consumes its staged payload, and the
            // next request may stage identical bytes for another run.
            self.driver
                .cluster()
                .propose_with_retries(&decided(request, decision))?;
        } else {
            self.commands.push(decided(request, decision));
        }
        Ok(())
    }
}

fn is_condition(request: &DecisionRequest) -> bool {
    matches!(request.kind, DecisionKind::Condition { .. })
}

fn content_key(request: &DecisionRequest) -> Option<ContentKey> {
    let digest = match &request.kind {
        DecisionKind::Items(items) => items.digest(),
        DecisionKind::Section { value, .. } => Digest::of(value.raw_json().as_bytes()),
        _ => return None,
    };
    Some(ContentKey {
        run: request.run,
        digest,
    })
}

fn decided(request: &DecisionRequest, decision: NodeDecision) -> Command {
    let DecisionRequest {
        run, node, ticket, ..
    } = *request;
    Command::Decided {
        run,
        node,
        ticket,
        decision,
    }
}

/// Evaluates a request; `None` if it needs a human or a run. Payloads are inlined, whatever their
/// size. Fails only if the request has to be tried again.
pub fn evaluate(
    request: &DecisionRequest,
    evaluator: &Evaluator,
    blobs: &dyn BlobSource,
) -> Result<Option<Command>, Error> {
    let mut decisions = evaluate_batch(std::slice::from_ref(request), evaluator, blobs)?;
    Ok(decisions.pop().map(|decision| decided(request, decision)))
}

/// The decisions for conditions, or for one other request. Fails if an error cannot be blamed on
/// one step: it is transient, or any of several conditions may have caused it.
fn evaluate_batch(
    batch: &[DecisionRequest],
    evaluator: &Evaluator,
    blobs: &dyn BlobSource,
) -> Result<Vec<NodeDecision>, Error> {
    let result = match &batch[0].kind {
        DecisionKind::Approval { .. }
        | DecisionKind::Child(_)
        | DecisionKind::ChildResult { .. } => Ok(Vec::new()),
        DecisionKind::Time(text) => Ok(vec![match graph::Wait::parse_time(text) {
            Ok(time) => NodeDecision::WaitUntil(time),
            Err(error) => NodeDecision::Error(truncate_reason(&error.to_string()).into()),
        }]),
        DecisionKind::Condition { .. } => evaluate_conditions(batch, evaluator, blobs),
        DecisionKind::Items(request) => evaluator
            .run(&ListItems(request.clone()), blobs)
            .map(|list| vec![NodeDecision::Items(Payload::Inline(list.into_bytes()))]),
        DecisionKind::Section { value, defaults } => {
            let job = CompileSection {
                value: value.clone(),
                defaults: defaults.as_ref().clone(),
            };
            let graph = evaluator.run(&job, blobs);
            graph.map(|graph| vec![NodeDecision::Section(Payload::Inline(graph))])
        }
    };
    match result {
        Err(error) if batch.len() == 1 => Ok(vec![fail_unless_transient(error)?]),
        result => result,
    }
}

fn evaluate_conditions(
    batch: &[DecisionRequest],
    evaluator: &Evaluator,
    blobs: &dyn BlobSource,
) -> Result<Vec<NodeDecision>, Error> {
    // First ask which parameters each expression reads, so that only those have to be sent to the
    // evaluator's process.
    let expressions: SortedSet<&String> = batch
        .iter()
        .filter_map(|request| match &request.kind {
            DecisionKind::Condition { when, .. } => Some(when),
            _ => None,
        })
        .collect();
    let job = FindUsedParameters(expressions.iter().copied().cloned().collect());
    let used: SortedMap<_, _> = expressions
        .into_iter()
        .zip(evaluator.run(&job, blobs)?)
        .collect();

    let mut conditions = Vec::new();
    for request in batch {
        if let DecisionKind::Condition {
            when,
            parameters,
            states,
            has_failed,
        } = &request.kind
        {
            conditions.push(Condition {
                when: when.clone(),
                parameters: used[when].select(parameters),
                states: states.clone(),
                has_failure: *has_failed,
            });
        }
    }

    let results = evaluator.run(&EvaluateConditions(conditions), blobs)?;
    results
        .into_iter()
        .map(|result| match result {
            Ok(ConditionResult::True) => Ok(NodeDecision::True),
            Ok(ConditionResult::False) => Ok(NodeDecision::False),
            Ok(ConditionResult::Blocked) => Ok(NodeDecision::Blocked),
            Err(error) => fail_unless_transient(error),
        })
        .collect()
}

/// Turns a permanent error into the decision that fails the step, and passes a transient one on.
/// Without that decision, every later leader would repeat the evaluation that failed.
fn fail_unless_transient(error: Error) -> Result<NodeDecision, Error> {
    if error.code.is_transient() {
        return Err(error);
    }
    Ok(NodeDecision::Error(failure_reason(&error).into()))
}

#[cfg(test)]
mod tests {
    use dagmar_types::error::Code;
    use dagmar_types::graph::MapItems;
    use dagmar_types::large_value;
    use dagmar_types::map_items::ItemsRequest;
    use dagmar_types::scope::Scope;
    use dagmar_types::value::Value;

    use super::*;

    /// Fails to open any blob, in the way that the function does.
    struct Broken(fn() -> Error);

    impl BlobSource for Broken {
        fn open_blob(&self, _: Digest) -> Result<std::fs::File, Error> {
            Err(self.0())
        }
    }

    fn large_value() -> Value {
        large_value::reference(Digest::of(b"a large value"), 1 << 20)
    }

    fn request(run: u64, kind: DecisionKind) -> DecisionRequest {
        DecisionRequest {
            run: RunNo(run),
            node: 0,
            ticket: 1,
            kind,
        }
    }

    fn condition(when: &str) -> DecisionKind {
        let mut parameters = Scope::default();
        parameters.overlay = parameters.overlay.with(&"large".into(), 0, large_value());
        let when = when.to_owned();
        DecisionKind::Condition {
            when,
            parameters,
            states: Vec::new(),
            has_failed: false,
        }
    }

    fn kinds_that_read_a_blob() -> [DecisionKind; 3] {
        let items = ItemsRequest::new(&MapItems::of("large", "x"), |_| Some(large_value()));
        let section = DecisionKind::Section {
            value: large_value(),
            defaults: Box::default(),
        };
        [
            condition("params.large == 1"),
            section,
            DecisionKind::Items(items.unwrap()),
        ]
    }

    fn decide(kinds: Vec<DecisionKind>, blobs: &Broken) -> Result<Vec<NodeDecision>, Error> {
        let batch: Vec<_> = kinds.into_iter().map(|kind| request(1, kind)).collect();
        evaluate_batch(&batch, &Evaluator::unlimited_for_tests(), blobs)
    }

    #[test]
    fn a_panic_fails_only_the_step_being_evaluated() {
        let buggy = Broken(|| panic!("a bug"));
        for kind in kinds_that_read_a_blob() {
            let decisions = decide(vec![kind], &buggy).unwrap();
            let [NodeDecision::Error(reason)] = &decisions[..] else {
                panic!("{decisions:?}")
            };
            assert!(reason.starts_with("internal error: a bug"), "{reason}");
        }

        assert!(
            decide(
                vec![condition("1 < 2"), condition("params.large == 1")],
                &buggy
            )
            .is_err()
        );
        assert_eq!(
            decide(vec![condition("1 < 2")], &buggy),
            Ok(vec![NodeDecision::True])
        );
    }

    #[test]
    fn an_outage_decides_nothing() {
        let unreachable = Broken(|| Error::new(Code::Unreachable, "the store is down"));
        for kind in kinds_that_read_a_blob() {
            assert_eq!(
                decide(vec![kind], &unreachable).unwrap_err().code,
                Code::Unreachable
            );
        }
    }

    #[test]
    fn runs_take_turns_and_only_conditions_share_a_batch() {
        let mut backlog = Backlog::default();
        for run in [1, 1, 1, 1, 1, 2] {
            backlog.push(Box::new(request(run, condition("true"))));
        }
        backlog.push(Box::new(request(2, DecisionKind::Time(String::new()))));
        let batches = std::iter::from_fn(|| backlog.next_batch(2));
        let batches: Vec<_> = batches.map(|batch| (batch[0].run.0, batch.len())).collect();
        assert_eq!(batches, [(1, 2), (2, 1), (1, 2), (2, 1), (1, 1)]);
    }
}

//! Checks the guarantees to clients: a response never changes, and an accepted run ends.

use dagmar_run_log::{AttemptRecord, AttemptStatus, NodeRecord, RunStatus};
use dagmar_state_machine::State;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{RequestId, RunId, RunNo};
use dagmar_types::lease::TrialStatus;

use crate::lease_checker::LeaseChecker;

/// An acknowledged run.
#[derive(Debug)]
struct AcceptedRun {
    number: RunNo,
    /// The record, once the run has ended.
    record: Option<String>,
}

#[derive(Debug, Default)]
pub struct GuaranteeChecker {
    responses: SortedMap<RequestId, Reply>,
    runs: SortedMap<RunId, AcceptedRun>,
    /// Runs whose client got an answer.
    accepted: Vec<RunId>,
    pub records: u64,
}

impl GuaranteeChecker {
    /// Records a response to a client. The same request must never get a different one.
    pub fn on_response(&mut self, request: RequestId, reply: &Reply) {
        if let Reply::Submitted { run, number } = reply {
            let accepted = || AcceptedRun {
                number: *number,
                record: None,
            };
            let known = self.runs.entry(run.clone()).or_insert_with(accepted);
            assert_eq!(known.number, *number, "two runs have the id {run}");
        }

        let previous = self.responses.insert(request, reply.clone());
        if let (Reply::Submitted { run, .. }, None) = (reply, &previous) {
            self.accepted.push(run.clone());
        }
        let first = previous.as_ref().unwrap_or(reply);
        assert_eq!(
            first, reply,
            "request {} got conflicting responses",
            request.0
        );
    }

    /// An acknowledged run by its number.
    pub fn accepted_run(&self, index: usize) -> Option<&RunId> {
        self.accepted.get(index)
    }

    pub fn accepted_count(&self) -> usize {
        self.accepted.len()
    }

    /// Checks the record of an ended run before the run leaves the state.
    pub fn check_record(&mut self, state: &State, run: RunNo, lease_checker: &LeaseChecker) {
        let Some(view) = state.run(run) else { return };
        assert_ne!(
            view.status(),
            RunStatus::Running,
            "run {run} is archived while running"
        );

        let nodes = node_records(state, run);
        let has_ended = |node: &NodeRecord| node.status.has_ended();
        assert!(
            nodes.iter().all(has_ended),
            "run {run} has ended with unfinished nodes"
        );
        assert_outcomes_recorded(run, &nodes, lease_checker);

        let record = format!("{:?} {nodes:?}", view.record());
        let accepted = AcceptedRun {
            number: run,
            record: None,
        };
        let known = self.runs.entry(view.run_id().clone()).or_insert(accepted);
        let previous = known.record.get_or_insert_with(|| record.clone());
        assert!(
            *previous == record,
            "run {run} has two different records:\n{previous}\n{record}"
        );
        self.records += 1;
    }

    /// Asserts after the fault-free phase that every accepted run has ended, and no lease is left.
    pub fn finish(&mut self, state: &State) {
        for (run, accepted) in &self.runs {
            assert!(
                accepted.record.is_some(),
                "run {run} was accepted and has no record"
            );

            let summary = state
                .namespaces()
                .names()
                .find_map(|namespace| state.within(namespace).find_summary(run));
            let number = summary.map(|summary| summary.number);
            assert_eq!(
                number,
                Some(accepted.number),
                "run {run} has left no summary"
            );
        }
        for worker in state.workers() {
            assert_eq!(
                (worker.leases, worker.used_cpu_millis),
                (0, 0),
                "a worker's capacity has leaked"
            );
        }
    }
}

pub fn node_records(state: &State, run: RunNo) -> Vec<NodeRecord> {
    let mut nodes = Vec::new();
    for entry in state.node_records(run).into_iter().flatten() {
        let result = dagmar_run_log::unfold::<()>(entry, &mut |entry| {
            if let dagmar_run_log::RunLogEntry::Node(node) = entry {
                nodes.push(node);
            }
            Ok(())
        });
        assert_eq!(result, Ok(()));
    }
    nodes
}

/// Asserts that the record has every outcome that was acknowledged to a worker, and no attempt
/// twice.
pub fn assert_outcomes_recorded(run: RunNo, nodes: &[NodeRecord], lease_checker: &LeaseChecker) {
    for node in nodes {
        let is_lost = |attempt: &&AttemptRecord| attempt.status == AttemptStatus::Lost;
        let reported = node.attempts.iter().filter(|attempt| !is_lost(attempt));
        let numbers: Vec<u32> = reported.map(|attempt| attempt.number).collect();
        let is_unique = numbers.windows(2).all(|pair| pair[0] < pair[1]);
        assert!(
            is_unique,
            "an attempt at {} of run {run} has two outcomes: {numbers:?}",
            node.path
        );
    }

    let nodes: SortedMap<&str, &NodeRecord> =
        nodes.iter().map(|node| (&*node.path, node)).collect();
    for (path, attempt, outcome) in lease_checker.outcomes_of(run) {
        let status = match outcome.status {
            TrialStatus::Succeeded => AttemptStatus::Succeeded,
            TrialStatus::Failed(_) => AttemptStatus::Failed,
            TrialStatus::Cancelled => AttemptStatus::Cancelled,
        };

        let attempts = nodes.get(&**path).map_or(&[][..], |node| &node.attempts);
        let found = attempts
            .iter()
            .filter(|record| (record.number, record.status) == (attempt, status));
        assert_eq!(
            found.count(),
            1,
            "attempt {attempt} at {path} of run {run} was recorded as {status:?}: {attempts:?}"
        );
    }
}

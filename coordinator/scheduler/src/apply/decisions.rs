//! Applies the leader's decisions, including generated sections, which extend the run's graph, and
//! the items of maps.
//!
//! A node that needs something computed outside `apply`, such as its condition, asks the leader for
//! a decision. The decision `True` starts the node. Items and sections are stored in the run, and
//! the node is then started so that it finds them there.

use dagmar_interpreter::rules::{NodeDecision, RunTurn};
use dagmar_interpreter::state::budget::Threshold;
use dagmar_interpreter::state::footprint;
use dagmar_interpreter::state::graph::{DecodedGraph, ExtendError};
use dagmar_interpreter::state::staging::GraphError;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::exceeded::LimitExceeded;
use dagmar_state_types::payload::{Payload, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::graph::SectionRole;
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::namespace::Namespace;
use thiserror::Error;

use crate::state::SchedulerState;

/// Why a composite fails instead of getting its items or its generated section.
#[derive(Debug, Error)]
enum ContentError {
    #[error("this step does not expect items")]
    UnexpectedItems,
    #[error("the list is not valid UTF-8")]
    InvalidList,
    #[error("this step does not expect a section")]
    UnexpectedSection,
    #[error(transparent)]
    InvalidSection(#[from] GraphError),
    #[error(transparent)]
    Limit(#[from] LimitExceeded),
    #[error(transparent)]
    Extend(#[from] ExtendError),
}

/// The request that a decision answers. Rows are reused, so its number has to match too.
pub struct DecidedNode {
    pub run: RunNo,
    pub row: u32,
    pub ticket: u64,
}

impl SchedulerState {
    /// Applies the decision for the node at `row`; dropped if its request is no longer pending.
    pub fn on_decided(
        &mut self,
        entry: EntryContext,
        DecidedNode { run, row, ticket }: DecidedNode,
        decision: NodeDecision,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let pending = self
            .runs
            .index_of(run)
            .filter(|index| self.runs.get(*index).awaits_decision(row, ticket));
        let Some(run_index) = pending else {
            self.discard_staged_content(run, &decision);
            return match decision {
                // A user must be able to tell this from a reply that a change of leader has lost.
                NodeDecision::Approval(_) => Reply::Refused(Refusal::NotAwaitingApproval),
                _ => Reply::Dropped,
            };
        };

        if matches!(decision, NodeDecision::True) {
            let start_units = self.runs.get(run_index).binding_units(row, &self.ruleset);
            if start_units > self.ruleset.turn_units && *units > self.ruleset.entry_units {
                // This node is costly to start, and the entry has used up its units of work. Asking
                // for the decision again moves the start to a later entry.
                self.turn(run_index, entry, out).request_decision(row);
                return Reply::Done;
            }
            *units += start_units;
        }

        // Payloads are staged by digest, so another run with the same content may have taken this
        // one. That is no error: the node starts, misses its content, and asks for it again.
        let namespace = self.runs.get(run_index).namespace.clone();
        let decision = match decision {
            NodeDecision::Items(payload) => match self.take_payload(&namespace, payload) {
                Ok(text) => {
                    start_or_fail(add_items(&mut self.turn(run_index, entry, out), row, text))
                }
                Err(_) => NodeDecision::True,
            },
            NodeDecision::Section(payload) if self.staging[&namespace].is_validating(&payload) => {
                return Reply::RetryLater;
            }
            NodeDecision::Section(payload) => match self.take_section(&namespace, payload) {
                Some(Ok(section)) => {
                    start_or_fail(self.add_section(entry, run_index, row, section, out))
                }
                Some(Err(error)) => start_or_fail(Err(ContentError::InvalidSection(error))),
                None => NodeDecision::True,
            },
            NodeDecision::ChildResult(payload) => match self.take_payload(&namespace, payload) {
                Ok(json) => NodeDecision::ChildResult(Payload::Inline(json)),
                Err(refusal) => return Reply::Refused(refusal),
            },
            other => other,
        };

        self.turn(run_index, entry, out)
            .apply_decision(row, decision);
        self.enqueue_run(run_index);
        Reply::Done
    }

    /// Frees the payload of an obsolete decision, which would take up space until it expires.
    fn discard_staged_content(&mut self, run: RunNo, decision: &NodeDecision) {
        if let NodeDecision::Section(payload)
        | NodeDecision::Items(payload)
        | NodeDecision::ChildResult(payload) = decision
            && let Some(digest) = payload.staged()
            && let Some(run_index) = self.runs.index_of(run)
        {
            let namespace = &self.runs.get(run_index).namespace;
            self.staging[namespace].discard(digest);
        }
    }

    /// The section in a payload, or why it is invalid; None if the payload is missing from the
    /// staging. A staged section has been checked by `validate_staged` already.
    fn take_section(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
    ) -> Option<Result<DecodedGraph, GraphError>> {
        match payload {
            Payload::Inline(bytes) => {
                let section = DecodedGraph::decode(&bytes, self.ruleset.level);
                Some(section.map_err(GraphError::Decode))
            }
            Payload::Staged(digest)
                if self.staging[namespace].is_ready(digest, StagedPart::Graph) =>
            {
                self.staging[namespace].take_graph(digest)
            }
            Payload::Staged(_) => None,
        }
    }

    /// Extends the run's graph with the section for the composite at `row`.
    fn add_section(
        &mut self,
        entry: EntryContext,
        run_index: u32,
        row: u32,
        section: DecodedGraph,
        out: &mut ApplyOutput,
    ) -> Result<(), ContentError> {
        let run = self.runs.get(run_index);
        let source = run
            .section_source(row)
            .map(|value| Digest::of(value.raw_json().as_bytes()))
            .ok_or(ContentError::UnexpectedSection)?;
        let role = match run.group_with_calls(row) {
            Some(_) => SectionRole::Definition,
            None => SectionRole::Generated,
        };
        let composite = run
            .composite_at(row)
            .ok_or(ContentError::UnexpectedSection)?;
        if composite.find_compiled(source, role).is_some() {
            // Another item has asked for the same section.
            return Ok(());
        }

        let namespace = run.namespace.clone();
        let node = run.locate(row);
        let generated_before = run.graph.generated_bytes;
        let depth = run.frames.get(run.nodes.get(row).frame).indices.len();
        let bytes = section.footprint + footprint::of_derived_tables(&section.graph, depth);
        self.check_room(&namespace, bytes, Threshold::RefuseAll)?;
        let classes =
            self.intern_classes(&namespace, &section.graph, depth as u32 + 1, entry.now)?;

        self.runs.change_graph(run_index, |graph| {
            graph.extend(node, source, role, section, &self.ruleset)
        })?;
        let mut turn = self.turn(run_index, entry, out);
        turn.run.add_queues(&classes);

        // The growth includes the secrets that tasks now have to mask. It counts twice, because a
        // `SharedGraph` holds two copies of each task.
        let generated = turn.run.graph.generated_bytes - generated_before;
        turn.charge(bytes + 2 * generated);
        self.add_to_classes(run_index);
        Ok(())
    }
}

/// The decision that starts a node whose content was stored, or fails it with the error.
fn start_or_fail(stored: Result<(), ContentError>) -> NodeDecision {
    match stored {
        Ok(()) => NodeDecision::True,
        Err(error) => NodeDecision::Error(error.to_string().into()),
    }
}

fn add_items(turn: &mut RunTurn<'_>, row: u32, text: Vec<u8>) -> Result<(), ContentError> {
    let request = turn
        .run
        .items_request(row)
        .ok_or(ContentError::UnexpectedItems)?;
    let text = String::from_utf8(text).map_err(|_| ContentError::InvalidList)?;
    turn.add_list(request.digest(), text);
    Ok(())
}

//! Applies the leader's decisions, including generated sections, which extend the run's graph, and
//! the items of maps.

use std::collections::btree_map::Entry;

use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::value::Value;
use thiserror::Error;

use crate::command::{NodeDecision, Payload, StagedPart};
use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::exceeded::LimitExceeded;
use crate::rules::{EntryContext, RunTurn};
use crate::state::budget::Threshold;
use crate::state::graph::{DecodedGraph, ExtendError};
use crate::state::staging::GraphError;
use crate::state::{State, footprint};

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

/// The request that a decision answers. Rows are reused, so the ticket has to match too.
pub(super) struct DecidedNode {
    pub run: RunNo,
    pub row: u32,
    pub ticket: u64,
}

impl State {
    /// Applies the decision for the node at `row`; dropped if its request is no longer pending.
    pub(super) fn on_decided(
        &mut self,
        entry: EntryContext,
        DecidedNode { run, row, ticket }: DecidedNode,
        decision: NodeDecision,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let slot = self.runs.slot(run);
        let namespace = slot.map(|slot| self.runs.get(slot).namespace.clone());
        let pending_slot = slot.filter(|slot| {
            let run = self.runs.get(*slot);
            run.deciding.contains(&row) && run.nodes.get(row).at == ticket
        });
        let Some((slot, namespace)) = pending_slot.zip(namespace.as_ref()) else {
            if let NodeDecision::Section(Payload::Staged(digest))
            | NodeDecision::Items(Payload::Staged(digest)) = &decision
                && let Some(namespace) = &namespace
            {
                // Otherwise the unused payload would take up space until it expires.
                self.staging[namespace].payloads.remove(digest);
            }
            return match decision {
                // A user must be able to tell this from a reply that a change of leader has lost.
                NodeDecision::Approval(_) => Reply::Refused(Refusal::NotAwaitingApproval),
                _ => Reply::Dropped,
            };
        };

        if matches!(decision, NodeDecision::True) {
            let binding = self.runs.get(slot).binding_units(row, &self.ruleset);
            if binding > self.ruleset.turn_units && *units > self.ruleset.entry_units {
                // An entry can have any number of decisions, so a costly node asks again.
                self.turn(slot, entry, out).request_decision(row);
                return Reply::Done;
            }
            *units += binding;
        }

        // Another run may have taken a staged payload. With `True`, the node then asks again.
        let result = match decision {
            NodeDecision::Items(payload) => match self.take_payload(namespace, payload) {
                Ok(text) => self.turn(slot, entry, out).add_items(row, text),
                Err(_) => Ok(NodeDecision::True),
            },
            NodeDecision::Section(payload) if self.staging[namespace].is_validating(&payload) => {
                return Reply::RetryLater;
            }
            NodeDecision::Section(payload) => match self.take_section(namespace, payload) {
                Some(Ok(section)) => self.add_section(entry, slot, row, section, out),
                Some(Err(error)) => Err(ContentError::InvalidSection(error)),
                None => Ok(NodeDecision::True),
            },
            other => Ok(other),
        };

        let decision = result.unwrap_or_else(|error| NodeDecision::Error(error.to_string().into()));
        self.turn(slot, entry, out).apply_decision(row, decision);
        self.enqueue_run(slot);
        Reply::Done
    }

    /// The section in a payload, or why it is invalid; None if it is not staged. Like a submitted
    /// graph, a staged one was verified in turns.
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
        slot: u32,
        row: u32,
        section: DecodedGraph,
        out: &mut ApplyOutput,
    ) -> Result<NodeDecision, ContentError> {
        let run = self.runs.get(slot);
        let source = run
            .section_source(row)
            .map(|value| Digest::of(value.raw_json().as_bytes()))
            .ok_or(ContentError::UnexpectedSection)?;
        if run.dynamic_frame(row, source).is_some() {
            // Another item has asked for the same section.
            return Ok(NodeDecision::True);
        }

        let namespace = run.namespace.clone();
        let node = run.locate(row);
        let generated_before = run.graph.generated_bytes;
        let depth = run.frames.get(run.nodes.get(row).frame).indices.len();
        let bytes = section.footprint + footprint::of_derived_tables(&section.graph, depth);
        self.check_room(&namespace, bytes, Threshold::RefuseAll)?;
        let classes = self.intern_classes(&namespace, &section.graph.tasks, entry.now)?;

        self.runs.change_graph(slot, |graph| {
            graph.extend(node, source, section, &self.ruleset)
        })?;
        let mut turn = self.turn(slot, entry, out);
        turn.run.add_queues(&classes);

        // This includes the secrets that both copies of each task now mask.
        let generated = turn.run.graph.generated_bytes - generated_before;
        turn.charge(bytes + 2 * generated);
        Ok(NodeDecision::True)
    }
}

impl RunTurn<'_> {
    fn add_items(&mut self, row: u32, text: Vec<u8>) -> Result<NodeDecision, ContentError> {
        let request = self
            .run
            .items_request(row)
            .ok_or(ContentError::UnexpectedItems)?;
        let text = String::from_utf8(text).map_err(|_| ContentError::InvalidList)?;
        if let Entry::Vacant(list) = self.run.lists.entry(request.digest()) {
            let bytes = footprint::ENTRY + text.len() as u64;
            list.insert(Value::from_raw_json(text));
            self.charge(bytes);
        }
        Ok(NodeDecision::True)
    }
}

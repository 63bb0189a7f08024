//! Applies the leader's decisions, including generated sections, which extend the run's graph, and
//! the items of maps.

use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::value::Value;

use crate::command::{NodeDecision, Payload, StagedPart};
use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::graph::GeneratedSection;

impl State {
    /// Applies the decision for the node at `row`; dropped if its request is no longer pending.
    pub(super) fn on_decided(
        &mut self,
        entry: EntryContext,
        run: RunNo,
        (row, ticket): (u32, u64),
        decision: NodeDecision,
        out: &mut ApplyOutput,
    ) -> Reply {
        let slot = self.runs.slot(run);
        let namespace = slot.map(|slot| self.runs.get(slot).namespace.clone());
        let slot = slot.filter(|slot| {
            let run = self.runs.get(*slot);
            run.deciding.contains(&row) && run.nodes.get(row).at == ticket
        });
        let Some((slot, namespace)) = slot.zip(namespace.as_ref()) else {
            if let NodeDecision::Section(Payload::Staged(digest))
            | NodeDecision::Items(Payload::Staged(digest)) = &decision
                && let Some(namespace) = &namespace
            {
                // It would take up the space for submissions until it expires.
                self.staging[namespace].payloads.remove(digest);
            }
            return match decision {
                // A user must be able to tell this from a reply that a change of leader has lost.
                NodeDecision::Approval(_) => Reply::Refused(Refusal::NotAwaitingApproval),
                _ => Reply::Dropped,
            };
        };
        // Another run may have taken a staged payload. With `True`, the node then asks again.
        let result = match decision {
            NodeDecision::Items(payload) => match self.take_payload(namespace, payload) {
                Ok(text) => self.add_items(slot, row, text),
                Err(_) => Ok(NodeDecision::True),
            },
            NodeDecision::Section(payload) if self.staging[namespace].is_validating(&payload) => {
                return Reply::RetryLater;
            }
            NodeDecision::Section(payload) => match self.take_section(namespace, payload) {
                Some(section) => section.and_then(|it| self.add_section(entry, slot, row, it)),
                None => Ok(NodeDecision::True),
            },
            other => Ok(other),
        };
        let decision = result.unwrap_or_else(|reason| NodeDecision::Error(reason.into()));
        self.turn(slot, entry, out).apply_decision(row, decision);
        self.enqueue_run(slot);
        Reply::Done
    }

    fn add_items(&mut self, slot: u32, row: u32, text: Vec<u8>) -> Result<NodeDecision, String> {
        let run = self.runs.get_mut(slot);
        let request = run.items_request(row).ok_or("this step does not expect items")?;
        let text = String::from_utf8(text).map_err(|_| "the list is not valid UTF-8")?;
        run.lists.entry(request.digest()).or_insert_with(|| Value::from_raw_json(text));
        Ok(NodeDecision::True)
    }

    /// The section in a payload, or why it is invalid; None if it is not staged. Like a submitted
    /// graph, a staged one was verified in turns.
    fn take_section(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
    ) -> Option<Result<GeneratedSection, String>> {
        let digest = payload.digest();
        let (graph, bytes) = match payload {
            Payload::Inline(bytes) => {
                let graph = graph::decode_at_level(self.ruleset.level, &bytes);
                (graph.map_err(|error| error.to_string()), bytes.len() as u64)
            }
            Payload::Staged(_) if !self.staging[namespace].is_ready(digest, StagedPart::Graph) => {
                return None;
            }
            Payload::Staged(_) => {
                let bytes = self.staging[namespace].payloads.get(&digest)?.total;
                (self.staging[namespace].take_graph(digest)?, bytes)
            }
        };
        Some(graph.map(|graph| GeneratedSection { graph, digest, bytes }))
    }

    /// Extends the run's graph with the section for the composite at `row`.
    fn add_section(
        &mut self,
        entry: EntryContext,
        slot: u32,
        row: u32,
        section: GeneratedSection,
    ) -> Result<NodeDecision, String> {
        let run = self.runs.get(slot);
        let source = run.section_source(row).map(|value| Digest::of(value.raw_json().as_bytes()));
        let source = source.ok_or("this step does not expect a section")?;
        if run.dynamic_frame(row, source).is_some() {
            // Another item has asked for the same section.
            return Ok(NodeDecision::True);
        }
        let (node, queues, known_tasks) = (run.locate(row), run.queues.clone(), run.queue_of.len());
        self.runs.change_graph(slot, |graph| graph.extend(node, source, section, &self.ruleset))?;
        let graph = self.runs.get(slot).graph.clone();
        let namespace = self.runs.get(slot).namespace.clone();
        let (queues, queue_of) =
            self.build_queues(&namespace, &graph.tasks[known_tasks..], queues, entry);
        let run = self.runs.get_mut(slot);
        (run.queues, run.queue_of) = (queues, [&*run.queue_of, &*queue_of].concat().into());
        Ok(NodeDecision::True)
    }
}

//! Applies the leader's decisions, including generated sections, which extend the run's graph, and
//! the items of maps.

use std::sync::Arc;

use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::value::Value;

use crate::command::NodeDecision;
use crate::effect::{ApplyOutput, Reply};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::run::SharedGraph;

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
        let Some(slot) = self.runs.slot(run) else { return Reply::Dropped };
        let run_row = self.runs.get(slot);
        if !run_row.deciding.contains(&row) || run_row.nodes.get(row).at != ticket {
            return Reply::Dropped;
        }
        let decision = match decision {
            NodeDecision::Items(payload) => {
                // If a leader change lost the payload, the leader sends it again.
                let Ok(text) = self.take_payload(payload) else { return Reply::Dropped };
                let run = self.runs.get_mut(slot);
                match (run.items_request(row), String::from_utf8(text)) {
                    (Some(request), Ok(text)) => {
                        let list = run.lists.entry(request.digest());
                        list.or_insert_with(|| Value::from_raw_json(text));
                        NodeDecision::True
                    }
                    (None, _) => NodeDecision::Error("this step does not expect items".into()),
                    (_, Err(_)) => NodeDecision::Error("the list is not valid UTF-8".into()),
                }
            }
            NodeDecision::Section(bytes) => match self.add_section(entry, slot, row, &bytes) {
                Ok(()) => NodeDecision::True,
                Err(reason) => NodeDecision::Error(reason.into()),
            },
            other => other,
        };
        self.turn(slot, entry, out).apply_decision(row, decision);
        self.enqueue_run(slot);
        Reply::Done
    }

    /// Extends the run's graph with the section for the composite at `row`.
    fn add_section(
        &mut self,
        entry: EntryContext,
        slot: u32,
        row: u32,
        bytes: &[u8],
    ) -> Result<(), String> {
        let section =
            graph::decode_at_level(self.ruleset.level, bytes).map_err(|error| error.to_string())?;
        let run = self.runs.get(slot);
        let source = run.section_source(row).map(|value| Digest::of(value.raw_json().as_bytes()));
        let source = source.ok_or("this step does not expect a section")?;
        if run.dynamic_frame(row, source).is_some() {
            // Another item has asked for the same section.
            return Ok(());
        }
        let extended = run.graph.graph.with_dynamic_section(run.locate(row), source, section)?;
        let digest = Digest::of(&graph::encode(&extended));
        let graph = Arc::new(SharedGraph::new(extended, digest));
        let queues = run.queues.clone();
        let (queues, queue_of) = self.build_queues(&graph, queues, entry);
        self.runs.extend_graph(slot, graph);
        let run = self.runs.get_mut(slot);
        (run.queues, run.queue_of) = (queues, queue_of);
        Ok(())
    }
}

//! Applies the leader's answers, including generated sections, which extend the run's graph, and
//! long lists.

use std::sync::Arc;

use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::value::Value;

use crate::command::Verdict;
use crate::effect::{Applied, Reply};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::run::SharedGraph;

impl State {
    /// Applies the answer to the question of the node at `row`; dropped if the question is closed.
    pub(super) fn decided(
        &mut self,
        entry: EntryContext,
        run: RunNo,
        (row, ticket): (u32, u64),
        verdict: Verdict,
        out: &mut Applied,
    ) -> Reply {
        let Some(slot) = self.runs.slot(run) else { return Reply::Dropped };
        let here = self.runs.get(slot);
        if !here.deciding.contains(&row) || here.nodes.get(row).at != ticket {
            return Reply::Dropped;
        }
        let verdict = match verdict {
            Verdict::List(payload) => {
                // If a leader change lost the payload, the leader sends it again.
                let Ok(text) = self.payload(payload) else { return Reply::Dropped };
                let digest = Digest::of(&text);
                match String::from_utf8(text) {
                    Ok(text) => {
                        let run = self.runs.get_mut(slot);
                        run.lists.insert(digest, Value::from_spelled(text));
                        Verdict::True
                    }
                    Err(_) => Verdict::Fault("its list is no text".into()),
                }
            }
            Verdict::Section(bytes) => match self.add_section(entry, slot, row, &bytes) {
                Ok(()) => Verdict::True,
                Err(why) => Verdict::Fault(why.into()),
            },
            other => other,
        };
        self.turn(slot, entry, out).decided(row, verdict);
        self.enter_round(slot);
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
            graph::decode_at(self.ruleset.level, bytes).map_err(|error| error.to_string())?;
        let run = self.runs.get(slot);
        let source = run.written_value(row).map(|value| Digest::of(value.spelled().as_bytes()));
        let source = source.ok_or("no section is wanted here")?;
        if run.written_frame(row, source).is_some() {
            // Another item has asked for the same section.
            return Ok(());
        }
        let grown = run.graph.graph.grown(run.locate(row), source, section)?;
        let digest = Digest::of(&graph::encode(&grown));
        let graph = Arc::new(SharedGraph::new(grown, digest));
        let queues = run.queues.clone();
        let (queues, queue_of) = self.queues(&graph, queues, entry);
        self.runs.grow(slot, graph);
        let run = self.runs.get_mut(slot);
        (run.queues, run.queue_of) = (queues, queue_of);
        Ok(())
    }
}

//! Snapshots: freezing the state, writing it on another thread, and restoring it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use dagmar_common::graph::{self, DecodeError, GraphAssembler};
use dagmar_common::ids::{Digest, RunId};

use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::schedule::Head;
use crate::state::column::Freeze;
use crate::state::lease::LeaseRow;
use crate::state::run::SharedGraph;
use crate::state::{RunLocation, RunTable, State};

/// A frozen copy of the state. Pages that were not written since are shared with the live state.
pub struct Frozen(Box<State>);

impl State {
    /// Freezes the state at the cost of one pointer per page, without blocking the live state.
    pub fn freeze(&mut self) -> Frozen {
        let runs = RunTable {
            slots: self.runs.slots.freeze(),
            free: self.runs.free.clone(),
            summaries: self.runs.summaries.freeze(),
            ..RunTable::default()
        };
        Frozen(Box::new(State {
            ruleset: self.ruleset.clone(),
            cluster: self.cluster,
            time: self.time,
            last_applied: self.last_applied,
            leader_epoch: self.leader_epoch,
            last_run: self.last_run,
            ready_sequence: self.ready_sequence,
            runs,
            workers: self.workers.clone(),
            leases: self.leases.freeze(),
            timers: self.timers.freeze(),
            requests: self.requests.freeze(),
            staging: self.staging.freeze(),
            schedule: self.schedule.freeze(),
            revocations: self.revocations.clone(),
            recurring: self.recurring.clone(),
            holders: self.holders.clone(),
            round: self.round.clone(),
            touched: Vec::new(),
        }))
    }

    /// Copies one run with all that its record needs, to be read on another thread. Unlike
    /// [`State::freeze`], this costs nothing for other runs. The copy has no run if this state
    /// lacks it, and must never apply an entry.
    pub fn copy_of_run(&mut self, run: &RunId) -> State {
        let mut copy = State {
            ruleset: self.ruleset.clone(),
            cluster: self.cluster,
            time: self.time,
            last_applied: self.last_applied,
            leader_epoch: self.leader_epoch,
            workers: self.workers.clone(),
            ..State::new()
        };
        let Some(&RunLocation::Live(slot)) = self.runs.by_id.get(run) else { return copy };
        let row = self.runs.get_mut(slot);
        row.freeze();
        let leases = self.leases.iter().filter(|(_, lease)| lease.slot == slot && lease.is_live);
        let leases = leases.take(row.leases as usize);
        let slot = copy.runs.add(row.clone());
        for (fence, lease) in leases {
            copy.leases.insert(fence, LeaseRow { slot, ..lease.clone() });
        }
        copy
    }

    /// Restores a state from its chunks. It then behaves exactly like the original.
    pub fn restore<'a, C: Into<Cow<'a, [u8]>>>(
        chunks: impl IntoIterator<Item = C>,
    ) -> Result<State, RestoreError> {
        let mut chunks = chunks.into_iter();
        let mut next = || chunks.next().map(|chunk| chunk.into().into_owned());
        let mut reader = Reader::new(&mut next);
        let mut state = State::unpack(&mut reader)?;
        reader.finish()?;
        if !state.has_valid_classes() {
            return Err(RestoreError::Malformed("a class that was not written"));
        }
        state.derive();
        Ok(state)
    }

    fn has_valid_classes(&self) -> bool {
        let queues = self.runs.slots.iter().flatten().flat_map(|run| &run.queues);
        let leases = self.leases.iter().map(|(_, lease)| lease.class);
        let mut classes = queues.map(|queue| queue.class).chain(leases);
        classes.all(|class| (class as usize) < self.schedule.classes.len())
    }

    /// Rebuilds everything that is derived from the stored rows.
    fn derive(&mut self) {
        self.runs.derive();
        self.workers.derive();
        for worker in &mut self.workers.rows {
            worker.recount(&self.leases, &self.schedule.classes);
        }
        self.timers.derive();
        self.requests.derive();
        for (slot, run) in self.runs.live() {
            for queue in &run.queues {
                if let Some(leases) = queue.key {
                    let class = &mut self.schedule.classes[queue.class as usize];
                    class.waiting.insert(Head { leases, run: run.number, slot });
                }
            }
        }
    }
}

impl Frozen {
    /// Writes the state in chunks of at most 1 MiB, each in its envelope, and returns the hash of
    /// them all. Replicas that know the rules of this state can read it.
    pub fn write(&self, chunk: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<Digest> {
        let mut writer = Writer::new(self.0.ruleset.level as u16, chunk);
        self.0.pack(&mut writer);
        writer.finish()
    }

    /// Index of the last entry that is applied in this copy.
    pub fn last_applied(&self) -> dagmar_common::ids::LogIndex {
        self.0.last_applied
    }
}

impl Pack for State {
    fn pack(&self, out: &mut Writer<'_>) {
        self.cluster.pack(out);
        self.time.pack(out);
        self.last_applied.pack(out);
        self.leader_epoch.pack(out);
        self.last_run.pack(out);
        self.ready_sequence.pack(out);
        pack_graphs(self, out);
        self.runs.slots.pack(out);
        self.runs.free.pack(out);
        self.runs.summaries.pack(out);
        self.workers.rows.pack(out);
        self.leases.pack(out);
        self.timers.pack(out);
        self.requests.pack(out);
        self.staging.blobs.pack(out);
        self.schedule.pack(out);
        self.round.pack(out);
        self.ruleset.pack(out);
        self.revocations.pack(out);
        self.recurring.pack(out);
        self.holders.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut state = State::new();
        state.cluster = Pack::unpack(from)?;
        state.time = Pack::unpack(from)?;
        state.last_applied = Pack::unpack(from)?;
        state.leader_epoch = Pack::unpack(from)?;
        state.last_run = Pack::unpack(from)?;
        state.ready_sequence = Pack::unpack(from)?;
        unpack_graphs(from)?;
        state.runs.slots = Pack::unpack(from)?;
        state.runs.free = Pack::unpack(from)?;
        state.runs.summaries = Pack::unpack(from)?;
        state.workers.rows = Pack::unpack(from)?;
        state.leases = Pack::unpack(from)?;
        state.timers = Pack::unpack(from)?;
        state.requests = Pack::unpack(from)?;
        state.staging.blobs = Pack::unpack(from)?;
        state.schedule = Pack::unpack(from)?;
        state.round = Pack::unpack(from)?;
        state.ruleset = Pack::unpack(from)?;
        state.revocations = Pack::unpack(from)?;
        state.recurring = Pack::unpack(from)?;
        state.holders = Pack::unpack(from)?;
        Ok(state)
    }
}

/// A run stores the digest of its graph.
impl Pack for Arc<SharedGraph> {
    fn pack(&self, out: &mut Writer<'_>) {
        self.digest.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let digest = Digest::unpack(from)?;
        let graph = from.graphs.get(&digest).cloned();
        graph.ok_or(RestoreError::Malformed("a run of a graph that was not written"))
    }
}

fn pack_graphs(state: &State, out: &mut Writer<'_>) {
    let runs = state.runs.slots.iter().flatten();
    let graphs: BTreeMap<Digest, &Arc<SharedGraph>> =
        runs.map(|run| (run.graph.digest, &run.graph)).collect();
    out.number(graphs.len() as u64);
    for (digest, graph) in graphs {
        digest.pack(out);
        out.bytes(&graph::encode(&graph.graph));
    }
}

fn unpack_graphs(from: &mut Reader<'_>) -> Result<(), RestoreError> {
    for _ in 0..from.number()? {
        let digest = Digest::unpack(from)?;
        let graph_error = |error: DecodeError| RestoreError::Graph(error.to_string());
        let mut assembly = GraphAssembler::default();
        assembly.push(&from.bytes()?).map_err(graph_error)?;
        let (graph, found) = assembly.finish().map_err(graph_error)?;
        if found != digest {
            return Err(RestoreError::Malformed("a graph under another's name"));
        }
        from.graphs.insert(digest, Arc::new(SharedGraph::new(graph, digest)));
    }
    Ok(())
}

//! The table of all runs, with its indexes.
//!
//! The index of a run in this table (`run_index`) is reused once the run is archived.

pub mod archived;
pub(crate) mod lists;
pub(crate) mod quota;

use std::sync::{Arc, Weak};

use dagmar_interpreter::state::budget::NamespaceUsage;
use dagmar_interpreter::state::graph::SharedGraph;
use dagmar_interpreter::state::run::RunRow;
use dagmar_state_types::cow_table::Column;
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Digest, RunId, RunNo};
use dagmar_types::namespace::Namespace;

use crate::run_table::archived::{ArchivedRunSummary, RecentArchives};
use crate::run_table::lists::RunLists;
use crate::run_table::quota::RunQuotas;

/// The runs in the state by index, and the summaries of those that left it last.
#[derive(Debug, Default)]
pub struct RunTable {
    pub(crate) rows: Column<Option<Box<RunRow>>, 16>,
    pub(crate) free: Vec<u32>,
    pub(crate) archived: PerNamespace<RecentArchives>,
    /// The index of each run. This and the next five fields are derived from the rows.
    pub(crate) by_number: SortedMap<RunNo, u32>,
    pub by_id: PerNamespace<SortedMap<RunId, RunLocation>>,
    pub(crate) graphs: SortedMap<Digest, Weak<SharedGraph>>,
    pub(crate) lists: RunLists,
    pub(crate) quotas: RunQuotas,
    pub(crate) usage: PerNamespace<NamespaceUsage>,
    /// The namespaces whose run quota may have room for a queued run.
    pub(crate) changed_quotas: SortedSet<Namespace>,
    /// Archived runs that are no longer part of the state. They are freed incrementally, a little
    /// per entry, to avoid a pause.
    pub(crate) pending_drop: Vec<RunRow>,
}

/// Rows of each column that one entry drops: more than it can add, or freeing would fall behind.
const ROWS_DROPPED_PER_ENTRY: usize = 32_768;
/// More than the runs that end in a typical entry, so that freeing keeps up with archiving.
const RUNS_DROPPED_PER_ENTRY: usize = 64;

/// Where a run is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunLocation {
    /// Its index in the run table, which it keeps after its end until it is archived.
    Live(u32),
    /// The row of its summary in the [`RecentArchives`] of its namespace.
    Archived(u64),
}

impl RunTable {
    pub fn index_of(&self, run: RunNo) -> Option<u32> {
        self.by_number.get(&run).copied()
    }

    pub fn get(&self, run_index: u32) -> &RunRow {
        match self.rows.get(run_index) {
            Some(run) => run,
            None => unreachable!("run index {run_index} is free"),
        }
    }

    #[inline]
    pub fn get_mut(&mut self, run_index: u32) -> &mut RunRow {
        self.get_with_usage(run_index).0
    }

    /// A run, and the sums that change with it.
    #[inline]
    pub fn get_with_usage(
        &mut self,
        run_index: u32,
    ) -> (&mut RunRow, &mut PerNamespace<NamespaceUsage>) {
        self.lists.note_change(run_index);
        match self.rows.get_mut(run_index) {
            Some(run) => (run, &mut self.usage),
            None => unreachable!("run index {run_index} is free"),
        }
    }

    pub fn add(&mut self, run: RunRow) -> u32 {
        let number = run.number;
        let namespace = run.namespace.clone();
        let id = run.id.clone();
        let digest = run.graph.digest;
        let graph = Arc::downgrade(&run.graph);
        self.usage[&namespace].add(&run);
        let run_index = match self.free.pop() {
            Some(run_index) => {
                *self.rows.get_mut(run_index) = Some(Box::new(run));
                run_index
            }
            None => self.rows.push(Some(Box::new(run))),
        };

        if let Some(run) = self.rows.get(run_index) {
            self.lists.add(run_index, run);
        }
        self.lists.note_change(run_index);
        self.by_number.insert(number, run_index);
        self.by_id[&namespace].insert(id, RunLocation::Live(run_index));
        self.graphs.insert(digest, graph);
        run_index
    }

    /// Lets `change` modify the graph of a run, which is copied first if it is shared.
    pub fn change_graph<T>(
        &mut self,
        run_index: u32,
        change: impl FnOnce(&mut SharedGraph) -> T,
    ) -> T {
        let graph = &mut self.get_mut(run_index).graph;
        let old_digest = graph.digest;
        let result = change(Arc::make_mut(graph));
        self.remove_graph_if_unused(old_digest);
        result
    }

    /// Removes the run from the state and keeps its summary.
    pub fn archive(&mut self, run_index: u32) {
        let Some(run) = self.rows.get_mut(run_index).take() else {
            return;
        };
        self.lists.note_change(run_index);
        self.free.push(run_index);
        self.by_number.remove(&run.number);
        self.lists.remove(run_index, &run);
        self.usage[&run.namespace].remove(&run);
        let archived = &mut self.archived[&run.namespace];
        let summary = ArchivedRunSummary {
            number: run.number,
            run_id: run.id.clone(),
            status: run.status,
            submitted: run.submitted,
            position: archived.position,
        };
        let row = archived.summaries.push(summary);
        self.by_id[&run.namespace].insert(run.id.clone(), RunLocation::Archived(row));
        self.pending_drop.push(*run);
    }

    /// Drops all but the newest `kept` summaries.
    pub fn forget_archived(&mut self, namespace: &Namespace, kept: u32) {
        let by_id = &mut self.by_id[namespace];
        while let Some((row, run)) = self.archived[namespace].forget_oldest(kept) {
            // A later generation may have taken the id.
            if by_id.get(&run) == Some(&RunLocation::Archived(row)) {
                by_id.remove(&run);
            }
        }
    }

    /// Frees the next part of the archived runs.
    pub fn drop_archived(&mut self) {
        for _ in 0..RUNS_DROPPED_PER_ENTRY {
            let Some(run) = self.pending_drop.last_mut() else {
                return;
            };
            let has_rows_left = run.drop_rows(ROWS_DROPPED_PER_ENTRY);
            if has_rows_left {
                // This run has used up the entry's share of the work.
                return;
            }
            let digest = run.graph.digest;
            self.pending_drop.pop();
            self.remove_graph_if_unused(digest);
        }
    }

    fn remove_graph_if_unused(&mut self, graph: Digest) {
        if self
            .graphs
            .get(&graph)
            .is_some_and(|graph| graph.strong_count() == 0)
        {
            self.graphs.remove(&graph);
        }
    }

    /// The live runs and the ended ones that await their archive, each with its index.
    pub fn unarchived(&self) -> impl DoubleEndedIterator<Item = (u32, &RunRow)> {
        self.by_number
            .values()
            .map(|run_index| (*run_index, self.get(*run_index)))
    }

    /// Rebuilds what is derived from the rows.
    pub fn rebuild_indexes(&mut self) {
        self.by_number.clear();
        self.by_id = PerNamespace::default();
        // Archived runs come first, so that a live retry with the same id overwrites their entry.
        for (namespace, archived) in self.archived.iter() {
            for (row, summary) in archived.summaries.iter() {
                self.by_id[namespace].insert(summary.run_id.clone(), RunLocation::Archived(row));
            }
        }

        for run_index in 0..self.rows.len() as u32 {
            if let Some(run) = self.rows.get_mut(run_index) {
                run.rebuild_open_frames();
                run.rebuild_item_identities();
                self.by_number.insert(run.number, run_index);
                self.by_id[&run.namespace].insert(run.id.clone(), RunLocation::Live(run_index));
                self.graphs
                    .insert(run.graph.digest, Arc::downgrade(&run.graph));
            }
        }
        self.usage = self.count_usage();
        self.lists = self.build_lists();
    }

    /// Derives the sums from the rows.
    pub fn count_usage(&self) -> PerNamespace<NamespaceUsage> {
        let mut usage = PerNamespace::<NamespaceUsage>::default();
        for (_, run) in self.unarchived() {
            usage[&run.namespace].add(run);
        }
        usage
    }

    /// The runs that wait for the run quota.
    pub fn queued_for_quota(&self, namespace: &Namespace) -> usize {
        self.quotas
            .get(namespace)
            .map_or(0, |runs| runs.queued.len())
    }
}

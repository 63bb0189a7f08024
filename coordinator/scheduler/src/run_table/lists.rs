//! The runs of each namespace, sorted in the ways in which people list them.
//!
//! A namespace can have tens of thousands of open runs, and every viewer of the web UI asks for a
//! few of them every few seconds. These lists let such a read visit only the runs that it returns.
//! They are derived from the rows of the run table, and `apply` decides nothing by them.

use std::sync::Arc;

use dagmar_interpreter::state::run::RunRow;
use dagmar_run_log::{RunState, RunSummary};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::RunTable;

/// Orders runs from oldest to newest. Lists are in descending order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey {
    pub submitted_at: WallTime,
    pub run_id: RunId,
}

impl SortKey {
    pub fn of(run: &RunSummary) -> Self {
        SortKey {
            submitted_at: run.submitted_at,
            run_id: run.run_id.clone(),
        }
    }
}

/// For each state that some run is in, the indexes of those runs.
pub(crate) type RunsByState = SortedMap<RunState, SortedMap<SortKey, u32>>;

/// The indexes of the runs of one namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NamespaceRuns {
    pub(crate) by_number: SortedMap<RunNo, u32>,
    pub(crate) by_state: RunsByState,
    pub(crate) by_pipeline: SortedMap<Arc<str>, RunsByState>,
    /// The runs that can become late.
    pub(crate) by_deadline: SortedMap<(WallTime, RunNo), u32>,
}

#[derive(Debug, Default)]
pub struct RunLists {
    /// Only the namespaces that have runs.
    namespaces: SortedMap<Namespace, NamespaceRuns>,
    /// Where the run at each index is listed now, which tells from where it must be removed.
    listed_as: SortedMap<u32, Listing>,
    /// The indexes whose rows were written since the last update, possibly with repetitions.
    pub(crate) changed: Vec<u32>,
}

/// The properties by which a run is listed and which can change while it is in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Listing {
    state: RunState,
    deadline: Option<WallTime>,
}

impl Listing {
    fn of(run: &RunRow) -> Self {
        // As with the alert, a run that somebody has paused or stopped is not late.
        let can_be_late = run.is_live() && run.stop.is_none() && run.paused_by.is_none();
        Listing {
            state: RunState::of(run.status, run.hold()),
            deadline: if can_be_late { run.deadline() } else { None },
        }
    }
}

impl RunLists {
    pub fn of(&self, namespace: &Namespace) -> &NamespaceRuns {
        static NO_RUNS: NamespaceRuns = NamespaceRuns {
            by_number: SortedMap::new(),
            by_state: SortedMap::new(),
            by_pipeline: SortedMap::new(),
            by_deadline: SortedMap::new(),
        };
        self.namespaces.get(namespace).unwrap_or(&NO_RUNS)
    }

    #[inline]
    pub fn note_change(&mut self, run_index: u32) {
        if self.changed.last() != Some(&run_index) {
            self.changed.push(run_index);
        }
    }

    pub fn add(&mut self, run_index: u32, run: &RunRow) {
        let listing = Listing::of(run);
        self.listed_as.insert(run_index, listing);

        let runs = self.namespaces.entry(run.namespace.clone()).or_default();
        runs.by_number.insert(run.number, run_index);
        if let Some(deadline) = listing.deadline {
            runs.by_deadline.insert((deadline, run.number), run_index);
        }
        let of_pipeline = runs.by_pipeline.entry(run.pipeline().into()).or_default();
        for by_state in [&mut runs.by_state, of_pipeline] {
            let list = by_state.entry(listing.state).or_default();
            list.insert(sort_key(run), run_index);
        }
    }

    pub fn remove(&mut self, run_index: u32, run: &RunRow) {
        let Some(listing) = self.listed_as.remove(&run_index) else {
            return;
        };
        let Some(runs) = self.namespaces.get_mut(&run.namespace) else {
            return;
        };

        runs.by_number.remove(&run.number);
        if let Some(deadline) = listing.deadline {
            runs.by_deadline.remove(&(deadline, run.number));
        }
        let key = sort_key(run);
        remove_from(&mut runs.by_state, listing.state, &key);
        if let Some(of_pipeline) = runs.by_pipeline.get_mut(run.pipeline()) {
            remove_from(of_pipeline, listing.state, &key);
            if of_pipeline.is_empty() {
                runs.by_pipeline.remove(run.pipeline());
            }
        }
        if runs.by_number.is_empty() {
            self.namespaces.remove(&run.namespace);
        }
    }
}

fn remove_from(by_state: &mut RunsByState, state: RunState, key: &SortKey) {
    if let Some(list) = by_state.get_mut(&state) {
        list.remove(key);
        if list.is_empty() {
            by_state.remove(&state);
        }
    }
}

impl RunTable {
    /// Moves the runs that have changed to their new lists. Every entry ends with this.
    pub fn update_lists(&mut self) {
        while let Some(run_index) = self.lists.changed.pop() {
            // A row is empty if its run was archived after the change.
            if let Some(run) = self.rows.get(run_index)
                && self.lists.listed_as.get(&run_index) != Some(&Listing::of(run))
            {
                self.lists.remove(run_index, run);
                self.lists.add(run_index, run);
            }
        }
    }

    /// Builds the lists from all rows.
    pub fn build_lists(&self) -> RunLists {
        let mut lists = RunLists::default();
        for (run_index, run) in self.unarchived() {
            lists.add(run_index, run);
        }
        lists
    }

    pub fn are_lists_consistent(&self) -> bool {
        // Restoring a backup changes runs outside of an entry. The next entry updates the lists.
        !self.lists.changed.is_empty() || self.lists.namespaces == self.build_lists().namespaces
    }
}

fn sort_key(run: &RunRow) -> SortKey {
    SortKey {
        submitted_at: run.submitted,
        run_id: run.id.clone(),
    }
}

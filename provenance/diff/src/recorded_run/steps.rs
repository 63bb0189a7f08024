//! The records of all steps of a run, in memory.
//!
//! They are sorted in causal order: each step comes after all steps that can have affected it.
//! Lineage walks this order forwards or backwards. The lookup tables are built on first use.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use dagmar_api::RunLogEntries;
use dagmar_run_log::{FrameRecord, NodeRecord, RunLogEntry, unfold};
use dagmar_types::error::Error;
use dagmar_types::graph::{Composite, Graph};

pub const STEPS_IN_MEMORY_MAX: usize = 250_000;
/// The paths of those steps. Unlike in a graph, they repeat for each item of a map.
pub(super) const PATHS_BYTES_MAX: usize = 32 << 20;

/// In causal order. A composite directly follows its steps.
pub struct Steps {
    all: Vec<NodeRecord>,
    by_path: OnceCell<HashMap<Arc<str>, usize>>,
    by_parameter: OnceCell<HashMap<Arc<str>, Vec<usize>>>,
    by_caller: OnceCell<HashMap<String, Vec<usize>>>,
}

impl Steps {
    /// None if the run exceeds [`STEPS_IN_MEMORY_MAX`] or [`PATHS_BYTES_MAX`].
    pub(super) fn read(
        graph: &Graph,
        entries: RunLogEntries,
        visit_frame: &mut dyn FnMut(FrameRecord),
    ) -> Result<Option<Steps>, Error> {
        struct TooMany;

        let mut all = Vec::new();
        let mut paths_bytes = 0;
        for entry in entries {
            let added = unfold(entry?, &mut |entry| {
                match entry {
                    RunLogEntry::Node(step) => {
                        paths_bytes += step.path.len();
                        if all.len() == STEPS_IN_MEMORY_MAX || paths_bytes > PATHS_BYTES_MAX {
                            return Err(TooMany);
                        }
                        all.push(step);
                    }
                    RunLogEntry::Frame(frame) => visit_frame(frame),
                    // `unfold` has replaced these by their steps and frames.
                    RunLogEntry::Repeated(_) => {}
                }
                Ok(())
            });
            if added.is_err() {
                return Ok(None);
            }
        }

        all.sort_by_cached_key(|step| (graph.causal_position(&step.path), step.end_index));
        Ok(Some(Steps {
            all,
            by_path: OnceCell::new(),
            by_parameter: OnceCell::new(),
            by_caller: OnceCell::new(),
        }))
    }

    /// Gives access to the records, and discards the lookup tables.
    pub(super) fn edit(&mut self) -> &mut Vec<NodeRecord> {
        self.by_path.take();
        self.by_parameter.take();
        self.by_caller.take();
        &mut self.all
    }

    /// The indices of the steps that the dynamic function at a dot path has called, in order.
    pub fn called_by(&self, graph: &Graph, function: &str) -> &[usize] {
        let by_caller = self.by_caller.get_or_init(|| {
            let mut by_caller = HashMap::<_, Vec<usize>>::new();
            if graph.composites.iter().any(Composite::has_definitions) {
                for (index, step) in self.all.iter().enumerate() {
                    if let Some(caller) = graph.caller_of(&step.path) {
                        by_caller.entry(caller).or_default().push(index);
                    }
                }
            }
            by_caller
        });
        by_caller.get(function).map_or(&[][..], Vec::as_slice)
    }

    /// The step at a dot path.
    pub fn at(&self, path: &str) -> Option<&NodeRecord> {
        self.index_of(path).map(|index| &self.all[index])
    }

    pub fn index_of(&self, path: &str) -> Option<usize> {
        let by_path = self.by_path.get_or_init(|| {
            let paths = self.all.iter().map(|step| step.path.clone());
            paths.zip(0..).collect()
        });
        by_path.get(path).copied()
    }

    /// The indices of the steps that have returned a parameter, in order.
    pub fn returning(&self, parameter: &str) -> &[usize] {
        let by_parameter = self.by_parameter.get_or_init(|| {
            let mut by_parameter = HashMap::<_, Vec<usize>>::new();
            for (index, step) in self.all.iter().enumerate() {
                for (name, _) in &step.outputs {
                    by_parameter.entry(name.clone()).or_default().push(index);
                }
            }
            by_parameter
        });
        by_parameter.get(parameter).map_or(&[][..], Vec::as_slice)
    }
}

impl Deref for Steps {
    type Target = [NodeRecord];

    fn deref(&self) -> &[NodeRecord] {
        &self.all
    }
}

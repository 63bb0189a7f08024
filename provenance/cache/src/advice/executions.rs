//! Loads the parts of a run's traces that advice about the cache needs.
//!
//! After a cache miss, a trace can have clues to the cause, such as a file that the step changed in
//! place. The cache statuses in the run log say whether there are clues, so for most runs no trace
//! is loaded.

use dagmar_run_log::{NodeRecord, RunLogEntry};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{Clues, FileState, Input, Observation, Trace, TracedPath};
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{CachePolicy, Graph};
use dagmar_types::ids::Digest;
use dagmar_types::step_path::{format_step_path, wildcard_path};

/// The items of a map behave alike, so only this many with clues, and as many without, are read.
const ITEMS_MAX: usize = 32;
/// A run that needs more traces, or more memory for its clues or their paths, gets no advice.
const TRACES_MAX: usize = 512;
const CLUE_BYTES_MAX: usize = 64 << 10;
const PATH_BYTES_MAX: usize = 4 << 20;

/// The traced steps of a run. Call `push` with each entry of the run log, and then `advice`.
#[derive(Default)]
pub struct TracedSteps {
    /// By dot path, with `*` for each item.
    by_step: SortedMap<String, Vec<TracedStep>>,
    count: usize,
}

struct TracedStep {
    path: String,
    trace: Digest,
    status: Option<CacheStatus>,
}

/// The behaviour of one step or map item. After a cache hit, it is that of the cached execution.
#[derive(Clone, Default)]
pub(super) struct Execution {
    /// A name such as `each[*].fit`.
    pub(crate) step: String,
    pub(crate) policy: Option<CachePolicy>,
    pub(crate) has_missed: bool,
    pub(crate) is_stored: bool,
    pub(crate) used_network: bool,
    pub(crate) clues: Clues,
    // These sets have only the paths that a suggestion could cover.
    pub(crate) read: SortedSet<TracedPath>,
    pub(crate) written: SortedSet<TracedPath>,
    pub(crate) deleted: SortedSet<TracedPath>,
    pub(crate) listed: SortedSet<TracedPath>,
}

impl TracedSteps {
    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Node(node) => self.add(node, &node.path),
            RunLogEntry::Repeated(items) => {
                for node in &items.nodes {
                    let path = format!("{}.{}.{}", items.composite, items.first_index, node.path);
                    self.add(node, &path);
                }
            }
            RunLogEntry::Frame(_) => {}
        }
    }

    pub fn may_need_advice(&self) -> bool {
        self.count <= TRACES_MAX && self.by_step.values().flatten().any(TracedStep::has_clues)
    }

    fn add(&mut self, node: &NodeRecord, path: &str) {
        if self.count > TRACES_MAX {
            return;
        }
        let Some(trace) = node.metadata.trace else {
            return;
        };
        let step = TracedStep {
            path: path.to_owned(),
            trace,
            status: node.metadata.cache.as_deref().cloned(),
        };
        let items = self.by_step.entry(wildcard_path(path)).or_default();
        let similar = items
            .iter()
            .filter(|item| item.has_clues() == step.has_clues());
        if similar.count() < ITEMS_MAX {
            items.push(step);
            self.count += 1;
        }
    }

    /// The executions, with those of one step next to each other. None if no advice is needed, if
    /// a trace is unavailable, or if a limit is exceeded.
    pub(super) fn load(&self, graph: &Graph, blobs: &dyn BlobSource) -> Option<Vec<Execution>> {
        if !self.may_need_advice() {
            return None;
        }
        let steps = Vec::from_iter(self.by_step.values().flatten());
        let mut executions = Vec::new();
        for step in &steps {
            executions.push(step.load(graph, blobs)?);
        }

        // Only now is it known which paths matter. Loading each trace again keeps one in memory.
        let scope = SortedSet::from_iter(executions.iter().flat_map(Execution::scope));
        let is_in_scope = |path: &TracedPath| {
            let mut ancestors = path.as_path().ancestors();
            ancestors.any(|ancestor| scope.contains(&TracedPath::new(ancestor)))
        };
        let mut path_bytes = 0;
        for (step, execution) in steps.iter().zip(&mut executions) {
            let mut trace = Trace::load(blobs, step.trace).ok()?;
            if scope.iter().any(|path| !path.is_in_project()) {
                let shared = trace.load_shared_inputs(blobs).ok()?;
                trace.inputs.extend(shared.inputs);
            }
            trace.inputs.retain(|input| is_in_scope(&input.path));
            trace.writes.retain(|write| is_in_scope(&write.path));
            execution.add_paths(trace);

            path_bytes += execution.path_bytes();
            if path_bytes > PATH_BYTES_MAX {
                return None;
            }
        }
        Some(executions)
    }
}

impl TracedStep {
    fn has_clues(&self) -> bool {
        matches!(
            self.status,
            Some(CacheStatus::Miss {
                has_clues: true,
                ..
            })
        )
    }

    fn load(&self, graph: &Graph, blobs: &dyn BlobSource) -> Option<Execution> {
        let trace = Trace::load(blobs, self.trace).ok()?;
        let encoded = dagmar_types::encoding::encode(&trace.clues);
        if encoded.len() > CLUE_BYTES_MAX {
            return None;
        }

        // A step that was generated during the run is not in the graph.
        let policy = match graph.task_at(&self.path) {
            Some(task) => task.cache.clone(),
            None => self.status.is_some().then(|| CachePolicy {
                ignored_paths: trace.ignored.declared,
                ..CachePolicy::default()
            }),
        };
        let is_stored = !matches!(
            self.status,
            Some(CacheStatus::Miss {
                not_stored: Some(_),
                ..
            })
        );
        Some(Execution {
            step: format_step_path(&wildcard_path(&self.path)),
            policy,
            has_missed: matches!(self.status, Some(CacheStatus::Miss { .. })),
            is_stored,
            used_network: !is_stored && !trace.connections.is_empty(),
            clues: trace.clues,
            ..Execution::default()
        })
    }
}

impl Execution {
    /// The paths at or below which this execution's clues can lead to a pattern.
    fn scope(&self) -> Vec<TracedPath> {
        let clues = &self.clues;
        let mut scope = clues.own_paths.clone();
        for file in &clues.files {
            // Files in a subdirectory may get a common pattern.
            let parent = file.path.as_path().parent();
            let directory = parent.filter(|parent| parent.file_name().is_some());
            scope.push(TracedPath::new(directory.unwrap_or(file.path.as_path())));
        }
        for entry in &clues.entries {
            scope.extend(entry.path.as_path().parent().map(TracedPath::new));
        }
        scope
    }

    fn add_paths(&mut self, trace: Trace) {
        for Input { path, observed } in trace.inputs {
            match observed {
                Observation::Listing(_) => self.listed.insert(path),
                Observation::State(FileState::File { .. } | FileState::Credential(_))
                | Observation::Module(_) => self.read.insert(path),
                _ => continue,
            };
        }
        for write in trace.writes {
            match write.state {
                FileState::Directory => continue,
                FileState::Absent => self.deleted.insert(write.path),
                _ => self.written.insert(write.path),
            };
        }

        // The inputs include a file that was only appended to, and lack one that others changed.
        for file in &self.clues.files {
            if file.was_read {
                self.read.insert(file.path.clone());
            } else {
                self.read.remove(&file.path);
            }
        }
    }

    fn path_bytes(&self) -> usize {
        let sets = [&self.read, &self.written, &self.deleted, &self.listed];
        let paths = sets.into_iter().flatten();
        paths.map(|path| path.as_path().as_os_str().len()).sum()
    }
}

//! The graph of a run with what is derived from it, and its extension by generated sections.
//!
//! A step can generate the body of a composite at run time. That is compiled to a graph of its own,
//! whose sections are then appended to the graph of the run.

use std::sync::{Arc, OnceLock};

use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    DeclaredSecrets, DecodeError, DynamicSectionError, Graph, GraphAssembler, NodeKind,
    ParameterKinds, PathSizeError, SectionRole, Task,
};
use dagmar_types::ids::{CompositeNo, Digest, NodeNo, SectionNo};
use thiserror::Error;

use super::call_index::CallIndex;
use super::footprint::{self, FrameCosts};
use super::step_labels::StepLabels;
use super::stream::StreamLinks;

/// A graph, shared by the runs that use it.
#[derive(Clone, Debug)]
pub struct SharedGraph {
    pub graph: Arc<Graph>,
    /// The hash of the encoded graph. Hashing an extended graph again would take too long, so its
    /// digest is derived from the previous one and from that of the new section.
    pub digest: Digest,
    /// What generated sections have added; 0 for a graph as it was submitted.
    pub generated_bytes: u64,
    /// The memory charged for the [`DecodedGraph`]. Only meaningful for a graph as submitted.
    pub footprint: u64,
    pub tasks: Vec<Arc<Task>>,
    /// Declared types of parameters.
    pub parameter_kinds: Arc<ParameterKinds>,
    /// Steps in one frame of each section.
    pub step_counts: Vec<u64>,
    /// The sum of `step_counts`.
    total_steps: u64,
    /// The length of all paths in the graph together.
    path_bytes: usize,
    frame_costs: Vec<FrameCosts>,
    /// Whether any section or composite has `fail_fast`.
    pub has_fail_fast: bool,
    /// The most trials that any task runs in one process.
    pub highest_concurrency: u32,
    /// For each map, the names that tasks in it declare in `returns`: they become lists.
    pub list_outputs: SortedMap<CompositeNo, SortedSet<Arc<str>>>,
    /// Sections with finalizers.
    pub finalizers: SortedMap<SectionNo, SectionFinalizers>,
    pub streams: StreamLinks,
    pub(crate) labels: StepLabels,
    secrets: DeclaredSecrets,
    /// Built when a worker first asks about a resident process.
    pub(crate) calls: OnceLock<CallIndex>,
}

/// The finalizers of a section: its steps with `when: failure()` or `when: always()`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SectionFinalizers {
    /// The number of steps that are not finalizers.
    pub(crate) regular_steps: u32,
    /// The finalizers without `needs`, which wait for all regular steps.
    pub(crate) nodes: Vec<NodeNo>,
}

/// A verified graph, submitted or generated, from which nothing has been derived yet.
pub struct DecodedGraph {
    pub graph: Graph,
    /// The hash and the length of its encoding.
    pub digest: Digest,
    pub(crate) bytes: u64,
    /// Its footprint as a [`SharedGraph`].
    pub footprint: u64,
}

impl DecodedGraph {
    pub fn decode(encoded: &[u8], level: u32) -> Result<Self, DecodeError> {
        let mut assembler = GraphAssembler::default();
        assembler.push(encoded)?;
        assembler.check_runnable(level)?;
        DecodedGraph::finish(assembler, encoded.len() as u64)
    }

    pub fn finish(assembler: GraphAssembler, bytes: u64) -> Result<Self, DecodeError> {
        let decoded = assembler.footprint();
        let (graph, digest) = assembler.finish()?;
        let footprint = decoded + footprint::of_derived_tables(&graph, 0);
        Ok(DecodedGraph {
            graph,
            digest,
            bytes,
            footprint,
        })
    }
}

/// Why a generated section cannot be added to a graph.
#[derive(Debug, Error)]
pub enum ExtendError {
    #[error(
        "with this section, the run has more than {limit} steps; replace repeated steps by a map"
    )]
    TooManySteps { limit: u32 },
    #[error(
        "the generated sections of this run exceed {limit_mib} MiB; pass large values as outputs \
         of steps"
    )]
    TooLarge { limit_mib: u32 },
    #[error(transparent)]
    Paths(#[from] PathSizeError),
    #[error(transparent)]
    Merge(#[from] DynamicSectionError),
}

impl SharedGraph {
    pub fn new(
        DecodedGraph {
            graph,
            digest,
            footprint,
            ..
        }: DecodedGraph,
    ) -> Self {
        let mut secrets = DeclaredSecrets::default();
        secrets.add(&graph.tasks);
        let mut shared = SharedGraph {
            digest,
            generated_bytes: 0,
            footprint,
            tasks: graph.tasks.iter().cloned().map(Arc::new).collect(),
            parameter_kinds: Arc::new(ParameterKinds::of(&graph)),
            step_counts: Vec::new(),
            total_steps: 0,
            path_bytes: graph.path_sizes().total_bytes,
            frame_costs: Vec::new(),
            has_fail_fast: has_fail_fast(&graph),
            highest_concurrency: highest_concurrency(&graph),
            list_outputs: SortedMap::new(),
            finalizers: SortedMap::new(),
            streams: StreamLinks::default(),
            labels: StepLabels::default(),
            secrets,
            calls: OnceLock::new(),
            graph: Arc::new(graph),
        };
        shared.derive_new_sections();
        shared
    }

    pub fn frame_costs(&self, section: SectionNo) -> &FrameCosts {
        &self.frame_costs[section.0 as usize]
    }

    /// What a run will be charged for its frames if it runs each section once.
    pub fn footprint_of_frames(&self) -> u64 {
        let (root, nested) = self.frame_costs.split_at(1);
        // The root frame stays open, and so never becomes a record.
        let nested_bytes: u64 = nested.iter().map(|costs| costs.rows + costs.record).sum();
        root[0].rows + nested_bytes
    }

    pub fn is_extended(&self) -> bool {
        self.generated_bytes > 0
    }

    /// Adds `generated` as the body that the composite at `node` runs for the value with the digest
    /// `source`. After an error, nothing has changed.
    ///
    /// A map can call this thousands of times, so the derived tables are extended, not rebuilt.
    pub fn extend(
        &mut self,
        node: (SectionNo, NodeNo),
        source: Digest,
        role: SectionRole,
        generated: DecodedGraph,
        ruleset: &Ruleset,
    ) -> Result<(), ExtendError> {
        let DecodedGraph {
            graph: subgraph,
            digest,
            bytes,
            ..
        } = generated;
        let steps = self.total_steps + subgraph.step_count() as u64;
        if steps > u64::from(ruleset.generated_steps) {
            return Err(ExtendError::TooManySteps {
                limit: ruleset.generated_steps,
            });
        }

        let mut paths = self.graph.path_sizes_of_generated(node, role, &subgraph);
        paths.total_bytes += self.path_bytes;
        paths.check(&subgraph)?;

        // Each task lists all secrets of the graph, to mask them in its output. So if the subgraph
        // declares a new secret, the existing tasks change too.
        let mut secrets = self.secrets.clone();
        let has_new_secrets = secrets.add(&subgraph.tasks);
        let first_changed = if has_new_secrets { 0 } else { self.tasks.len() };

        let changed_tasks = self.tasks.len() + subgraph.tasks.len() - first_changed;
        let generated_bytes =
            self.generated_bytes + bytes + changed_tasks as u64 * secrets.bytes() as u64;
        if generated_bytes > u64::from(ruleset.generated_kib) << 10 {
            return Err(ExtendError::TooLarge {
                limit_mib: ruleset.generated_kib >> 10,
            });
        }
        let kinds = ParameterKinds::of(&subgraph);
        let fails_fast = has_fail_fast(&subgraph);
        let concurrency = highest_concurrency(&subgraph);

        // Nothing has been changed up to here, and nothing can fail after `add_dynamic_section`.
        let graph = Arc::make_mut(&mut self.graph);
        graph.add_dynamic_section(node, source, role, subgraph)?;
        secrets.propagate(&mut graph.tasks[first_changed..]);
        self.tasks.truncate(first_changed);
        self.tasks
            .extend(graph.tasks[first_changed..].iter().cloned().map(Arc::new));
        if kinds.iter().next().is_some() {
            Arc::make_mut(&mut self.parameter_kinds).append(kinds);
        }

        self.has_fail_fast |= fails_fast;
        self.highest_concurrency = self.highest_concurrency.max(concurrency);
        self.secrets = secrets;
        self.generated_bytes = generated_bytes;
        self.path_bytes = paths.total_bytes;
        self.calls = OnceLock::new();
        self.derive_new_sections();

        let (section_no, node_no) = node;
        let position = [section_no.0.to_le_bytes(), node_no.0.to_le_bytes()].concat();
        // No encoded graph starts with a zero byte, so no submitted graph can have this digest.
        let parts: [&[u8]; 5] = [
            &[0, role as u8],
            &self.digest.0,
            &position,
            &source.0,
            &digest.0,
        ];
        self.digest = Digest::of(&parts.concat());
        Ok(())
    }

    /// Fills the tables for the sections that they do not cover yet.
    fn derive_new_sections(&mut self) {
        footprint::add_frame_costs(&self.graph, &mut self.frame_costs);
        let graph = &*self.graph;
        let first = self.step_counts.len();
        let numbers = (first as u32..).map(SectionNo);
        for (number, section) in numbers.zip(&graph.sections[first..]) {
            let steps = section.step_count() as u64;
            self.step_counts.push(steps);
            self.total_steps += steps;
            self.streams.add_section(graph, number);
            let names = returned_names(graph, number);
            if !names.is_empty() {
                for map in enclosing_maps(graph, number) {
                    self.list_outputs
                        .entry(map)
                        .or_default()
                        .extend(names.iter().cloned());
                }
            }
        }
        self.labels.add_sections(graph, first);
        self.derive_finalizers(first);
    }

    /// Fills `finalizers` for the sections from number `first` on.
    fn derive_finalizers(&mut self, first: usize) {
        let graph = &*self.graph;
        // Conditions are sorted by section.
        let known = graph
            .conditions
            .partition_point(|condition| (condition.section.0 as usize) < first);
        for condition in &graph.conditions[known..] {
            if condition.finalizer.is_none() {
                continue;
            }
            // The count starts with all steps of the section, and each finalizer subtracts itself.
            let regular_steps = self.step_counts[condition.section.0 as usize] as u32;
            let finalizers =
                self.finalizers
                    .entry(condition.section)
                    .or_insert(SectionFinalizers {
                        regular_steps,
                        nodes: Vec::new(),
                    });
            finalizers.regular_steps -= 1;
            if condition.ends_section {
                finalizers.nodes.push(condition.node);
            }
        }
    }
}

fn highest_concurrency(graph: &Graph) -> u32 {
    let declared = graph.tasks.iter().filter_map(Task::concurrency);
    declared.max().unwrap_or(1)
}

fn has_fail_fast(graph: &Graph) -> bool {
    !graph.fail_fast.is_empty() || graph.composites.iter().any(|composite| composite.fail_fast)
}

/// The names in the `returns` of the steps of a section other than the root, which is in no map.
fn returned_names(graph: &Graph, number: SectionNo) -> SortedSet<Arc<str>> {
    let section = graph.section(number);
    if section.parent().is_none() {
        return SortedSet::new();
    }
    let mut names = SortedSet::new();
    for node in section.nodes() {
        match section.kind(node) {
            NodeKind::Task(task) => {
                let returns = graph.task(task).returns.iter();
                names.extend(returns.map(|output| Arc::<str>::from(output.name.as_str())));
            }
            NodeKind::Wait(wait) => names.extend(graph.wait(wait).output().map(Arc::<str>::from)),
            _ => {}
        }
    }
    names
}

fn enclosing_maps(graph: &Graph, section: SectionNo) -> impl Iterator<Item = CompositeNo> {
    let parent = |section| graph.section(section).parent();
    let nodes = std::iter::successors(parent(section), move |(section, _)| parent(*section));
    nodes.filter_map(|(section, node)| match graph.section(section).kind(node) {
        NodeKind::Composite(number) if graph.composite(number).is_map() => Some(number),
        _ => None,
    })
}

//! Incremental verification of a graph, which also computes the derived columns.
//!
//! The replicated state machine verifies submitted graphs, and a large one must not stall it. So
//! the checks are passes that stop when their budget is spent, and resume at the next call. A pass
//! pays one unit of it for each node, edge or row of a table that it visits.
//!
//! The derived columns are not encoded with a graph: the in-degree and the rank of each node, and
//! the parent of each section. A chain of nodes that are linked by `next` and `on_failure` has a
//! head, which starts by its `needs` or with its section.

use std::collections::HashSet;
use std::ops::Range;

use super::duplicate_names::{BUCKET_NAMES, DuplicateNameFinder};
use super::invariants::{NodeViolation, VerifyError, verify_composite, verify_task};
use super::name_rules::check_step_name;
use super::rank::{Ranking, next_batch};
use super::{EdgeKind, Graph, NodeKind, Section};
use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use crate::limits::PIPELINE_DEPTH_MAX;
use crate::parameter;
use crate::scope::Rank;
use crate::time::Span;

/// The chain id of terminals, and of nodes that no head reaches. It is 0 because a vector of zeros
/// costs no memory until it is touched, whatever its size.
const NO_CHAIN: u32 = 0;

/// The progress of the checks of one graph.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    pass: Pass,
    /// The index of the section being checked.
    section: usize,
    /// Where the current pass resumes, if it visits nodes with their edges.
    walk: Walk,
    scratch: SectionScratch,
    tree: SectionTree,
    /// Where the current pass resumes, if it visits composites, names or tasks.
    cursor: usize,
    /// The derived columns of the sections checked so far.
    pub(crate) derived: Vec<Derived>,
}

/// The passes in order. Each assumes that the earlier ones succeeded. The passes from `Section` to
/// `Chains` repeat for each section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pass {
    /// The sections that composites run exist.
    #[default]
    Bodies,
    /// The columns of the section fit together, and it is nested properly.
    Section,
    /// Every index in the section is in range. Also counts the incoming edges of each node.
    Targets,
    /// Checks nothing, but sorts the nodes topologically.
    Ranks,
    /// Each node is valid and on no cycle. Also collects the names, the order of the nodes and the
    /// parents of nested sections for later passes.
    Rows,
    /// No two nodes of the section have the same name.
    Names,
    /// Each edge suits its target, and no node belongs to two chains.
    Chains,
    /// Each task is valid, and each composite belongs to exactly one node.
    Tasks,
    /// The rest of the graph is valid. This pass cannot pause, and costs one unit.
    Tables,
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Derived {
    pub(crate) incoming: Vec<u32>,
    pub(crate) ranks: Vec<Rank>,
    pub(crate) parent: Option<(SectionNo, NodeNo)>,
}

/// Intermediate results for the section being checked.
#[derive(Debug, Default)]
struct SectionScratch {
    incoming: Vec<u32>,
    ranking: Ranking,
    names: DuplicateNameFinder,
    /// Node numbers in order of rank.
    order: Vec<u32>,
    /// For each node, the id of its chain, or [`NO_CHAIN`].
    chains: Vec<u32>,
    success_terminals: u32,
    fail_terminals: u32,
}

/// How sections are nested.
#[derive(Debug, Default)]
struct SectionTree {
    /// For each composite, the number of nodes that refer to it.
    uses: Vec<u32>,
    /// For each section, its parent. None for the root, and until the parent node has been checked.
    parents: Vec<Option<ParentLink>>,
}

/// The composite node that runs a section.
#[derive(Clone, Copy, Debug)]
struct ParentLink {
    /// The number of enclosing sections.
    depth: usize,
    section: SectionNo,
    node: NodeNo,
}

impl Graph {
    /// Checks everything that [`super::decode`] promises beyond canonical bytes.
    pub fn verify(&self) -> Result<(), VerifyError> {
        let mut unlimited_budget = u64::MAX;
        Verifier::default().advance(self, &mut unlimited_budget)?;
        Ok(())
    }
}

impl Verifier {
    /// Spends up to `budget` units; true once everything is checked.
    ///
    /// Likewise, each `check_*` method subtracts what it spends from `budget`, which must not be 0,
    /// and returns whether its pass is done.
    pub fn advance(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        while *budget > 0 {
            let is_pass_done = match self.pass {
                Pass::Bodies => self.check_bodies(graph, budget)?,
                Pass::Section => {
                    *budget -= 1;
                    self.begin_section(graph)?;
                    true
                }
                Pass::Targets => self.check_targets(graph, budget)?,
                Pass::Ranks => {
                    let scratch = &mut self.scratch;
                    scratch.ranking.advance(
                        &graph.sections[self.section],
                        &scratch.incoming,
                        budget,
                    )
                }
                Pass::Rows => self.check_rows(graph, budget)?,
                Pass::Names => self.check_names(graph, budget)?,
                Pass::Chains => self.check_chains(graph, budget)?,
                Pass::Tasks => self.check_tasks(graph, budget)?,
                Pass::Tables => {
                    *budget -= 1;
                    verify_tables(graph)?;
                    true
                }
                Pass::Done => return Ok(true),
            };
            if is_pass_done {
                self.begin_next_pass(graph);
            }
        }
        Ok(self.pass == Pass::Done)
    }

    fn begin_next_pass(&mut self, graph: &Graph) {
        self.walk = Walk::default();
        self.cursor = 0;
        self.pass = match self.pass {
            Pass::Bodies => Pass::Section,
            Pass::Section => Pass::Targets,
            Pass::Targets => Pass::Ranks,
            Pass::Ranks => Pass::Rows,
            Pass::Rows => Pass::Names,
            Pass::Names => Pass::Chains,
            Pass::Chains => {
                self.finish_section();
                if self.section < graph.sections.len() {
                    Pass::Section
                } else {
                    Pass::Tasks
                }
            }
            Pass::Tasks => Pass::Tables,
            Pass::Tables | Pass::Done => Pass::Done,
        };
    }

    fn check_bodies(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let sections = graph.sections.len();
        if sections == 0 {
            return Err(VerifyError::NoRoot);
        }
        let is_first_call = self.cursor == 0;
        if is_first_call {
            self.tree.uses = vec![0; graph.composites.len()];
            self.tree.parents = vec![None; sections];
        }

        let batch = next_batch(&(self.cursor..graph.composites.len()), *budget);
        *budget -= (batch.len() as u64).max(1);
        for index in batch.clone() {
            let bodies = graph.composites[index].sections();
            if bodies.iter().any(|body| body.0 as usize >= sections) {
                let composite = CompositeNo(index as u32);
                return Err(VerifyError::Composite {
                    composite,
                    rule: "the body is missing",
                });
            }
        }
        self.cursor = batch.end;
        Ok(batch.end == graph.composites.len())
    }

    fn begin_section(&mut self, graph: &Graph) -> Result<(), VerifyError> {
        let rows = &graph.sections[self.section];
        let number = SectionNo(self.section as u32);
        rows.verify_columns(number)?;
        let is_root = self.section == 0;
        match self.tree.parents[self.section] {
            None if is_root => {}
            // Parents are checked before their children, so no composite runs this section.
            None => return Err(VerifyError::InvalidParent(number)),
            Some(link) if link.depth > PIPELINE_DEPTH_MAX => {
                return Err(VerifyError::TooDeep(number));
            }
            Some(_) => {}
        }

        let nodes = rows.kinds.len();
        self.scratch = SectionScratch {
            incoming: vec![0; nodes],
            ranking: Ranking::new(nodes),
            names: DuplicateNameFinder::new(nodes),
            order: vec![0; nodes],
            chains: vec![NO_CHAIN; nodes],
            ..SectionScratch::default()
        };
        Ok(())
    }

    /// Keeps the derived columns of a section that has passed all checks, and moves on to the next.
    fn finish_section(&mut self) {
        let scratch = std::mem::take(&mut self.scratch);
        let parent = self.tree.parents[self.section];
        self.derived.push(Derived {
            incoming: scratch.incoming,
            ranks: scratch.ranking.ranks,
            parent: parent.map(|link| (link.section, link.node)),
        });
        self.section += 1;
    }

    fn check_targets(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        loop {
            match self.walk.next(rows, NodeOrder::Declaration, budget) {
                WalkStep::Node(node) => {
                    // All names share one string, and slicing it within a character would panic.
                    if !rows
                        .names
                        .is_char_boundary(rows.name_ends[node.0 as usize] as usize)
                    {
                        return Err(VerifyError::Columns(section));
                    }

                    let is_valid = match rows.kind(node) {
                        NodeKind::Task(task) => (task.0 as usize) < graph.tasks.len(),
                        NodeKind::Composite(number) => (number.0 as usize) < graph.composites.len(),
                        NodeKind::Wait(number) => (number.0 as usize) < graph.waits.len(),
                        NodeKind::Stub | NodeKind::Success | NodeKind::Fail => true,
                    };

                    if !is_valid {
                        return Err(NodeViolation::Reference.at(section, node));
                    }
                }
                WalkStep::Edges(node, edges) => {
                    for target in &rows.targets[edges] {
                        match self.scratch.incoming.get_mut(target.0 as usize) {
                            Some(count) => *count += 1,
                            None => return Err(NodeViolation::Target.at(section, node)),
                        }
                    }
                }
                WalkStep::OutOfBudget => return Ok(false),
                WalkStep::End => return Ok(true),
            }
        }
    }

    fn check_rows(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        loop {
            match self.walk.next(rows, NodeOrder::Declaration, budget) {
                WalkStep::Node(node) => {
                    self.scratch
                        .add_node(rows, node)
                        .map_err(|violation| violation.at(section, node))?;
                    self.scratch.names.add(rows, node);
                    self.tree.attach(graph, section, node)?;
                }
                WalkStep::Edges(node, edges) => verify_edges(rows, node, edges)
                    .map_err(|violation| violation.at(section, node))?,
                WalkStep::OutOfBudget => return Ok(false),
                WalkStep::End
                    if self.scratch.success_terminals > 1 || self.scratch.fail_terminals > 1 =>
                {
                    return Err(VerifyError::Terminals(section));
                }
                WalkStep::End => return Ok(true),
            }
        }
    }

    /// Compares names one bucket at a time. The result is reported after the last bucket, so that
    /// it does not depend on the order of buckets.
    fn check_names(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let rows = &graph.sections[self.section];
        let batch = next_batch(&(self.cursor..rows.kinds.len()), *budget);
        *budget -= batch.len() as u64;
        self.cursor = batch.end;
        // The batch only meters the work: one more bucket is due for every `BUCKET_NAMES` units.
        let due_buckets = batch.end.div_ceil(BUCKET_NAMES);
        self.scratch.names.compare(rows, due_buckets);
        if batch.end < rows.kinds.len() {
            return Ok(false);
        }

        let section = SectionNo(self.section as u32);
        match self.scratch.names.first_duplicate() {
            Some(node) => Err(NodeViolation::DuplicateName.at(section, node)),
            None => Ok(true),
        }
    }

    /// Visits the nodes in order of rank, so that the chain of a node is known before it is passed
    /// on to its successors.
    fn check_chains(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        let scratch = &mut self.scratch;
        loop {
            let by_rank = NodeOrder::Listed(&scratch.order);
            match self.walk.next(rows, by_rank, budget) {
                WalkStep::Node(node) => {
                    if rows.is_head(node) {
                        // A chain is identified by its head. Adding 1 avoids `NO_CHAIN`.
                        scratch.chains[node.0 as usize] = node.0 + 1;
                    }
                }
                WalkStep::Edges(node, edges) => {
                    propagate_chain(rows, &mut scratch.chains, node, edges)
                        .map_err(|(target, violation)| violation.at(section, target))?
                }
                WalkStep::OutOfBudget => return Ok(false),
                WalkStep::End => return Ok(true),
            }
        }
    }

    fn check_tasks(&mut self, graph: &Graph, budget: &mut u64) -> Result<bool, VerifyError> {
        let batch = next_batch(&(self.cursor..graph.tasks.len()), *budget);
        *budget -= (batch.len() as u64).max(1);
        for index in batch.clone() {
            let task = TaskNo(index as u32);
            verify_task(&graph.tasks[index]).map_err(|rule| VerifyError::Task { task, rule })?;
        }

        self.cursor = batch.end;
        if batch.end < graph.tasks.len() {
            return Ok(false);
        }
        match self.tree.uses.iter().position(|uses| *uses != 1) {
            Some(index) => Err(VerifyError::NotUsedOnce(CompositeNo(index as u32))),
            None => Ok(true),
        }
    }
}

impl NodeViolation {
    fn at(self, section: SectionNo, node: NodeNo) -> VerifyError {
        VerifyError::Node {
            section,
            node,
            violation: self,
        }
    }
}

impl SectionScratch {
    /// Checks one node, enters it into `order`, and counts it if it is a terminal.
    fn add_node(&mut self, rows: &Section, node: NodeNo) -> Result<(), NodeViolation> {
        check_step_name(rows.name(node)).map_err(|_| NodeViolation::Name)?;
        // Ranks count from 1; a node that kept 0 lies on a cycle.
        let Some(index) = self.ranking.ranks[node.0 as usize].checked_sub(1) else {
            return Err(NodeViolation::Cycle);
        };

        self.order[index as usize] = node.0;
        let kind = rows.kind(node);
        if kind.is_terminal() && (rows.is_head(node) || !rows.edge_range(node).is_empty()) {
            return Err(NodeViolation::Terminal);
        }

        self.success_terminals += u32::from(kind == NodeKind::Success);
        self.fail_terminals += u32::from(kind == NodeKind::Fail);
        Ok(())
    }
}

impl SectionTree {
    /// If the node is a composite, counts that use and makes the node the parent of its bodies.
    /// Fails if a body already has a parent.
    fn attach(
        &mut self,
        graph: &Graph,
        parent_section: SectionNo,
        node: NodeNo,
    ) -> Result<(), VerifyError> {
        let NodeKind::Composite(composite) = graph.section(parent_section).kind(node) else {
            return Ok(());
        };
        self.uses[composite.0 as usize] += 1;
        let parent_depth = self.parents[parent_section.0 as usize].map_or(0, |link| link.depth);
        let link = ParentLink {
            depth: parent_depth + 1,
            section: parent_section,
            node,
        };
        for body in graph.composite(composite).sections() {
            let previous = self.parents[body.0 as usize].replace(link);
            // A body must come after its parent, which rules out cycles among sections.
            if previous.is_some() || body <= parent_section {
                return Err(VerifyError::InvalidParent(body));
            }
        }
        Ok(())
    }
}

/// Checks that the edges of one node are sorted, with at most one `next` and one `on_failure`.
fn verify_edges(rows: &Section, node: NodeNo, edges: Range<usize>) -> Result<(), NodeViolation> {
    let first = rows.edge_range(node).start;
    // Compare each edge with the one before it, which may be in the previous batch.
    for index in edges.start.max(first + 1)..edges.end {
        let previous_kind = rows.edge_kinds[index - 1];
        let kind = rows.edge_kinds[index];
        if (previous_kind, rows.targets[index - 1]) >= (kind, rows.targets[index]) {
            return Err(NodeViolation::EdgeOrder);
        }
        if previous_kind == kind && matches!(kind, EdgeKind::Next | EdgeKind::OnFailure) {
            return Err(NodeViolation::MultipleSuccessors);
        }
    }
    Ok(())
}

/// Checks that these edges of `node` suit their targets, and adds the targets of `next` and
/// `on_failure` to the chain of `node`. An error names the offending target.
fn propagate_chain(
    rows: &Section,
    chains: &mut [u32],
    node: NodeNo,
    edges: Range<usize>,
) -> Result<(), (NodeNo, NodeViolation)> {
    let chain = chains[node.0 as usize];
    for index in edges {
        let kind = rows.edge_kinds[index];
        let target = rows.targets[index];
        let is_head = rows.is_head(target);
        let is_terminal = rows.kind(target).is_terminal();
        match kind {
            EdgeKind::Needs if is_terminal => return Err((target, NodeViolation::Terminal)),
            EdgeKind::Needs if !is_head => return Err((target, NodeViolation::NeedsWithoutHead)),
            EdgeKind::State if is_terminal => return Err((target, NodeViolation::Terminal)),
            EdgeKind::Needs | EdgeKind::State => {}
            // The remaining arms are for `next` and `on_failure`.
            _ if is_head => return Err((target, NodeViolation::ReachedHead)),
            // Chains may share a terminal, and a node that no head reaches belongs to no chain.
            _ if is_terminal || chain == NO_CHAIN => {}
            _ => {
                let target_chain = &mut chains[target.0 as usize];
                if *target_chain != NO_CHAIN && *target_chain != chain {
                    return Err((target, NodeViolation::TwoChains));
                }
                *target_chain = chain;
            }
        }
    }
    Ok(())
}

fn verify_tables(graph: &Graph) -> Result<(), VerifyError> {
    for (index, composite) in graph.composites.iter().enumerate() {
        let composite_no = CompositeNo(index as u32);
        verify_composite(composite).map_err(|rule| VerifyError::Composite {
            composite: composite_no,
            rule,
        })?;
    }

    let fail_fast = &graph.fail_fast;
    let has_unknown_section = fail_fast
        .iter()
        .any(|section| section.0 as usize >= graph.sections.len());
    if has_unknown_section || !fail_fast.is_sorted_by(|previous, next| previous < next) {
        return Err(VerifyError::FailFast);
    }

    for (index, wait) in graph.waits.iter().enumerate() {
        wait.verify()
            .map_err(|rule| VerifyError::Wait { index, rule })?;
    }
    graph.path_sizes().check(graph)?;
    graph.verify_conditions()?;
    graph.verify_step_descriptions()?;
    verify_parameters(graph)?;

    if graph.time_limit == Some(Span(0)) {
        return Err(VerifyError::TimeLimit);
    }
    Ok(())
}

fn verify_parameters(graph: &Graph) -> Result<(), VerifyError> {
    let mut names = HashSet::new();
    for (index, parameter) in graph.parameters.iter().enumerate() {
        if !parameter::is_name(&parameter.name) {
            return Err(VerifyError::Parameter {
                index,
                rule: "has an invalid name",
            });
        }
        if !names.insert(parameter.name.as_str()) {
            return Err(VerifyError::Parameter {
                index,
                rule: "has the same name as another parameter",
            });
        }
    }
    Ok(())
}

/// An iterator over all nodes of a section, each followed by its edges.
#[derive(Debug, Default)]
struct Walk {
    visited_nodes: u32,
    /// The node that was visited last.
    node: NodeNo,
    /// The edges of `node` that are still to be visited.
    edges: Range<usize>,
}

#[derive(Clone, Copy)]
enum NodeOrder<'a> {
    Declaration,
    Listed(&'a [u32]),
}

enum WalkStep {
    Node(NodeNo),
    Edges(NodeNo, Range<usize>),
    OutOfBudget,
    End,
}

impl Walk {
    /// Returns the next node or edges and subtracts their cost from `budget`.
    fn next(&mut self, rows: &Section, order: NodeOrder<'_>, budget: &mut u64) -> WalkStep {
        if *budget == 0 {
            return WalkStep::OutOfBudget;
        }
        if !self.edges.is_empty() {
            let batch = next_batch(&self.edges, *budget);
            self.edges.start = batch.end;
            *budget -= batch.len() as u64;
            return WalkStep::Edges(self.node, batch);
        }

        if self.visited_nodes == rows.len() {
            return WalkStep::End;
        }
        *budget -= 1;
        self.node = match order {
            NodeOrder::Declaration => NodeNo(self.visited_nodes),
            NodeOrder::Listed(nodes) => NodeNo(nodes[self.visited_nodes as usize]),
        };
        self.edges = rows.edge_range(self.node);
        self.visited_nodes += 1;
        WalkStep::Node(self.node)
    }
}

//! Incremental verification of a graph, which also computes the derived columns.

use std::collections::HashSet;
use std::ops::Range;

use super::names::{BUCKET_NAMES, Names};
use super::rank::{Ranking, piece};
use super::verify::{NodeViolation, VerifyError, check_step_name, verify_composite, verify_task};
use super::{EdgeKind, Graph, NodeKind, Section};
use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use crate::limits::PIPELINE_DEPTH_MAX;
use crate::parameter;
use crate::time::Span;
use crate::view::Rank;

/// The progress of the checks of one graph. One unit is a node, an edge or a row of a table, once
/// for each pass over them.
#[derive(Debug, Default)]
pub(super) struct Checks {
    pass: Pass,
    section: usize,
    walk: Walk,
    scratch: SectionScratch,
    tree: Tree,
    table: usize,
    /// The derived columns of the sections checked so far.
    pub derived: Vec<Derived>,
}

/// The passes in order. Each assumes that the earlier ones succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pass {
    #[default]
    Bodies,
    Section,
    Targets,
    Ranks,
    Rows,
    Names,
    Chains,
    Tasks,
    Tables,
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Derived {
    pub incoming: Vec<u32>,
    pub ranks: Vec<Rank>,
    pub parent: Option<(SectionNo, NodeNo)>,
}

/// Intermediate results for the section being checked.
#[derive(Debug, Default)]
struct SectionScratch {
    incoming: Vec<u32>,
    ranking: Ranking,
    names: Names,
    /// Node numbers in order of rank.
    order: Vec<u32>,
    /// For each node, the number of its chain's head plus one; 0 for terminals and nodes that no
    /// head reaches. An array of zeros costs no memory until it is touched, whatever its size.
    chains: Vec<u32>,
    successes: u32,
    fails: u32,
}

/// How sections are nested.
#[derive(Debug, Default)]
struct Tree {
    uses: Vec<u32>,
    /// The depth and parent of each section whose node was seen.
    places: Vec<Option<(usize, SectionNo, NodeNo)>>,
}

impl Graph {
    /// Checks everything that [`super::decode`] promises beyond canonical bytes.
    pub fn verify(&self) -> Result<(), VerifyError> {
        Checks::default().work(self, &mut { u64::MAX }).map(|_| ())
    }
}

impl Checks {
    /// Spends up to `left` units; true once everything is checked.
    pub fn work(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        while *left > 0 {
            let is_through = match self.pass {
                Pass::Bodies => self.bodies(graph, left)?,
                Pass::Section => {
                    *left -= 1;
                    self.begin_section(graph)?
                }
                Pass::Targets => self.targets(graph, left)?,
                Pass::Ranks => {
                    let scratch = &mut self.scratch;
                    scratch.ranking.work(&graph.sections[self.section], &scratch.incoming, left)
                }
                Pass::Rows => self.rows(graph, left)?,
                Pass::Names => self.names(graph, left)?,
                Pass::Chains => self.chains(graph, left)?,
                Pass::Tasks => self.tasks(graph, left)?,
                Pass::Tables => {
                    *left -= 1;
                    verify_tables(graph)?;
                    true
                }
                Pass::Done => return Ok(true),
            };
            if is_through {
                self.walk = Walk::default();
                self.table = 0;
                self.pass = self.next_pass(graph);
            }
        }
        Ok(self.pass == Pass::Done)
    }

    fn next_pass(&mut self, graph: &Graph) -> Pass {
        match self.pass {
            Pass::Bodies => Pass::Section,
            Pass::Section => Pass::Targets,
            Pass::Targets => Pass::Ranks,
            Pass::Ranks => Pass::Rows,
            Pass::Rows => Pass::Names,
            Pass::Names => Pass::Chains,
            Pass::Chains => {
                let scratch = std::mem::take(&mut self.scratch);
                let parent = self.tree.places[self.section];
                self.derived.push(Derived {
                    incoming: scratch.incoming,
                    ranks: scratch.ranking.ranks,
                    parent: parent.filter(|_| self.section > 0).map(|(_, above, at)| (above, at)),
                });
                self.section += 1;
                if self.section < graph.sections.len() { Pass::Section } else { Pass::Tasks }
            }
            Pass::Tasks => Pass::Tables,
            Pass::Tables | Pass::Done => Pass::Done,
        }
    }

    /// Checks that the sections of every composite exist.
    fn bodies(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let sections = graph.sections.len();
        if sections == 0 {
            return Err(VerifyError::NoRoot);
        }
        if self.table == 0 {
            self.tree.uses = vec![0; graph.composites.len()];
            self.tree.places = vec![None; sections];
            self.tree.places[0] = Some((0, SectionNo(0), NodeNo(0)));
        }
        let scratch = piece(&(self.table..graph.composites.len()), *left);
        *left -= (scratch.len() as u64).max(1);
        for place in scratch.clone() {
            let bodies = graph.composites[place].sections();
            if bodies.iter().any(|body| body.0 as usize >= sections) {
                let composite = CompositeNo(place as u32);
                return Err(VerifyError::Composite { composite, rule: "its body is not there" });
            }
        }
        self.table = scratch.end;
        Ok(scratch.end == graph.composites.len())
    }

    fn begin_section(&mut self, graph: &Graph) -> Result<bool, VerifyError> {
        let (rows, number) = (&graph.sections[self.section], SectionNo(self.section as u32));
        rows.verify_columns(number)?;
        match self.tree.places[self.section] {
            None => return Err(VerifyError::NotOneParent(number)),
            Some((depth, ..)) if depth > PIPELINE_DEPTH_MAX => {
                return Err(VerifyError::TooDeep(number));
            }
            Some(_) => {}
        }
        let nodes = rows.kinds.len();
        self.scratch = SectionScratch {
            incoming: vec![0; nodes],
            ranking: Ranking::new(nodes),
            names: Names::new(nodes),
            order: vec![0; nodes],
            chains: vec![0; nodes],
            ..SectionScratch::default()
        };
        Ok(true)
    }

    /// Checks all references: a number out of range would be a panic later.
    fn targets(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        loop {
            let broken = |node, broken| Err(VerifyError::Node { section, node, broken });
            match self.walk.next(rows, None, left) {
                Step::Node(node) => {
                    if !rows.names.is_char_boundary(rows.name_ends[node.0 as usize] as usize) {
                        return Err(VerifyError::Columns(section));
                    }
                    let holds = match rows.kind(node) {
                        NodeKind::Task(task) => (task.0 as usize) < graph.tasks.len(),
                        NodeKind::Composite(at) => (at.0 as usize) < graph.composites.len(),
                        NodeKind::Approval(at) => (at.0 as usize) < graph.approvals.len(),
                        NodeKind::Stub | NodeKind::Success | NodeKind::Fail => true,
                    };
                    if !holds {
                        return broken(node, NodeViolation::Reference);
                    }
                }
                Step::Edges(node, edges) => {
                    for target in &rows.targets[edges] {
                        match self.scratch.incoming.get_mut(target.0 as usize) {
                            Some(count) => *count += 1,
                            None => return broken(node, NodeViolation::Target),
                        }
                    }
                }
                Step::Pause => return Ok(false),
                Step::End => return Ok(true),
            }
        }
    }

    fn rows(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        loop {
            let violation = |node| move |broken| VerifyError::Node { section, node, broken };
            match self.walk.next(rows, None, left) {
                Step::Node(node) => {
                    self.scratch.row(rows, node).map_err(violation(node))?;
                    self.scratch.names.add(rows, node);
                    self.tree.attach(graph, section, node)?;
                }
                Step::Edges(node, edges) => {
                    verify_edges(rows, node, edges).map_err(violation(node))?
                }
                Step::Pause => return Ok(false),
                Step::End if self.scratch.successes > 1 || self.scratch.fails > 1 => {
                    return Err(VerifyError::Terminals(section));
                }
                Step::End => return Ok(true),
            }
        }
    }

    /// Compares names one bucket at a time. The result is reported after the last bucket, so that
    /// it does not depend on the order of buckets.
    fn names(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let rows = &graph.sections[self.section];
        let scratch = piece(&(self.table..rows.kinds.len()), *left);
        *left -= scratch.len() as u64;
        self.table = scratch.end;
        self.scratch.names.compare(rows, scratch.end.div_ceil(BUCKET_NAMES));
        if scratch.end < rows.kinds.len() {
            return Ok(false);
        }
        let (section, broken) = (SectionNo(self.section as u32), NodeViolation::DuplicateName);
        let violation = |node| Err(VerifyError::Node { section, node, broken });
        self.scratch.names.first_duplicate().map_or(Ok(true), violation)
    }

    /// Follows the chains in order of rank, which an acyclic section has.
    fn chains(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let section = SectionNo(self.section as u32);
        let rows = &graph.sections[self.section];
        let scratch = &mut self.scratch;
        loop {
            match self.walk.next(rows, Some(&scratch.order), left) {
                Step::Node(node) => {
                    if rows.is_head(node) {
                        scratch.chains[node.0 as usize] = node.0 + 1;
                    }
                }
                Step::Edges(node, edges) => follow(rows, &mut scratch.chains, node, edges)
                    .map_err(|(node, broken)| VerifyError::Node { section, node, broken })?,
                Step::Pause => return Ok(false),
                Step::End => return Ok(true),
            }
        }
    }

    fn tasks(&mut self, graph: &Graph, left: &mut u64) -> Result<bool, VerifyError> {
        let scratch = piece(&(self.table..graph.tasks.len()), *left);
        *left -= (scratch.len() as u64).max(1);
        for place in scratch.clone() {
            let task = TaskNo(place as u32);
            verify_task(&graph.tasks[place]).map_err(|rule| VerifyError::Task { task, rule })?;
        }
        self.table = scratch.end;
        if scratch.end < graph.tasks.len() {
            return Ok(false);
        }
        match self.tree.uses.iter().position(|uses| *uses != 1) {
            Some(place) => Err(VerifyError::NotOneUse(CompositeNo(place as u32))),
            None => Ok(true),
        }
    }
}

impl SectionScratch {
    fn row(&mut self, rows: &Section, node: NodeNo) -> Result<(), NodeViolation> {
        check_step_name(rows.name(node)).map_err(|_| NodeViolation::Name)?;
        // Ranks count from 1; a node that kept 0 lies on a cycle.
        let Some(place) = self.ranking.ranks[node.0 as usize].checked_sub(1) else {
            return Err(NodeViolation::Cycle);
        };
        self.order[place as usize] = node.0;
        let kind = rows.kind(node);
        if kind.is_terminal() && (rows.is_head(node) || !rows.edge_range(node).is_empty()) {
            return Err(NodeViolation::Terminal);
        }
        self.successes += u32::from(kind == NodeKind::Success);
        self.fails += u32::from(kind == NodeKind::Fail);
        Ok(())
    }
}

impl Tree {
    /// Every section but the root has exactly one parent node, and every composite is used once.
    fn attach(&mut self, graph: &Graph, above: SectionNo, at: NodeNo) -> Result<(), VerifyError> {
        let NodeKind::Composite(composite) = graph.section(above).kind(at) else { return Ok(()) };
        self.uses[composite.0 as usize] += 1;
        let depth = self.places[above.0 as usize].map_or(0, |(depth, ..)| depth + 1);
        for body in graph.composite(composite).sections() {
            let place = self.places[body.0 as usize].replace((depth, above, at));
            if place.is_some() || body <= above {
                return Err(VerifyError::NotOneParent(body));
            }
        }
        Ok(())
    }
}

/// Checks that the edges of one node are sorted, with at most one `next` and one `on_failure`.
fn verify_edges(rows: &Section, node: NodeNo, edges: Range<usize>) -> Result<(), NodeViolation> {
    let first = rows.edge_range(node).start;
    let edge = |place: usize| (rows.edge_kinds[place], rows.targets[place]);
    for place in edges.start.max(first + 1)..edges.end {
        let (before, scratch) = (edge(place - 1), edge(place));
        if before >= scratch {
            return Err(NodeViolation::EdgeOrder);
        }
        if before.0 == scratch.0 && scratch.0 < EdgeKind::Needs {
            return Err(NodeViolation::TwoWays);
        }
    }
    Ok(())
}

/// Marks everything that `node` reaches by `next` and `on_failure` as part of its chain.
fn follow(
    rows: &Section,
    chains: &mut [u32],
    node: NodeNo,
    edges: Range<usize>,
) -> Result<(), (NodeNo, NodeViolation)> {
    let chain = chains[node.0 as usize];
    for place in edges {
        let (kind, target) = (rows.edge_kinds[place], rows.targets[place]);
        let (is_head, is_terminal) = (rows.is_head(target), rows.kind(target).is_terminal());
        match kind {
            EdgeKind::Needs if is_terminal => return Err((target, NodeViolation::Terminal)),
            EdgeKind::Needs if !is_head => return Err((target, NodeViolation::NeedsWithoutHead)),
            EdgeKind::State if is_terminal => return Err((target, NodeViolation::Terminal)),
            EdgeKind::Needs | EdgeKind::State => {}
            _ if is_head => return Err((target, NodeViolation::ReachedHead)),
            _ if is_terminal || chain == 0 => {}
            _ => {
                let known = &mut chains[target.0 as usize];
                if *known != 0 && *known != chain {
                    return Err((target, NodeViolation::TwoChains));
                }
                *known = chain;
            }
        }
    }
    Ok(())
}

fn verify_tables(graph: &Graph) -> Result<(), VerifyError> {
    for (place, composite) in graph.composites.iter().enumerate() {
        let composite_no = CompositeNo(place as u32);
        verify_composite(composite)
            .map_err(|rule| VerifyError::Composite { composite: composite_no, rule })?;
    }
    let sections = graph.fail_fast.iter().map(|section| section.0 as usize);
    if !graph.fail_fast.is_sorted_by(|one, next| one < next)
        || sections.clone().any(|section| section >= graph.sections.len())
    {
        return Err(VerifyError::FailFast);
    }
    graph.verify_conditions()?;
    let mut names = HashSet::new();
    for (place, parameter) in graph.parameters.iter().enumerate() {
        if !parameter::is_name(&parameter.name) {
            return Err(VerifyError::Parameter { place, rule: "has a name that is not allowed" });
        }
        if !names.insert(parameter.name.as_str()) {
            return Err(VerifyError::Parameter {
                place,
                rule: "has the same name as another parameter",
            });
        }
    }
    if graph.time_limit == Some(Span(0)) { Err(VerifyError::TimeLimit) } else { Ok(()) }
}

/// An iterator over all nodes of a section, each followed by its edges.
#[derive(Debug, Default)]
struct Walk {
    next: u32,
    node: NodeNo,
    edges: Range<usize>,
}

enum Step {
    Node(NodeNo),
    Edges(NodeNo, Range<usize>),
    Pause,
    End,
}

impl Walk {
    /// Returns the next node or edges and subtracts their cost from `left`. Visits nodes in the
    /// given `order`, else in order of declaration.
    fn next(&mut self, rows: &Section, order: Option<&[u32]>, left: &mut u64) -> Step {
        if *left == 0 {
            return Step::Pause;
        }
        if !self.edges.is_empty() {
            let scratch = piece(&self.edges, *left);
            self.edges.start = scratch.end;
            *left -= scratch.len() as u64;
            return Step::Edges(self.node, scratch);
        }
        if self.next == rows.len() {
            return Step::End;
        }
        *left -= 1;
        self.node = NodeNo(order.map_or(self.next, |order| order[self.next as usize]));
        self.edges = rows.edge_range(self.node);
        self.next += 1;
        Step::Node(self.node)
    }
}

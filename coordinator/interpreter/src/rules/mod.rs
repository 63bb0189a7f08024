//! The rules of a run: which node runs, how it ends and what follows, one turn at a time.
//!
//! One event can affect a million nodes, but applying a log entry must stay short. So the rules
//! push follow-up work on the run's `agenda`, a stack, and `apply` gives each run turns to process
//! it. A turn is measured in units of work rather than in time, so all replicas stop at the same
//! point.
//!
//! An agenda item that scans many edges, nodes or frames can pause: it pushes a copy of itself with
//! the position at which it continues. It pauses when its turn is over, and before it does
//! something that pushes further items, so that those are processed first.
//!
//! Most arguments are row numbers in the run: `row` is a node, `frame` an instance of a section
//! (such as one map item), and `group` a started composite with its frames.

mod added_frames;
mod attempts;
mod budget;
pub mod calls;
pub mod composites;
mod decisions;
mod fail_fast;
mod failure_causes;
mod finalizers;
pub(crate) mod frame;
mod gangs;
pub(crate) mod join;
pub mod lease_expiry;
pub mod merge;
pub mod node_end;
pub mod retry_step;
mod reuse;
mod staging_failures;
mod step_requests;
pub mod streams;
mod waits;

use dagmar_run_log::{NodeCounts, NodeStatus};
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext, RunEvent};
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_state_types::ruleset::Ruleset;
pub use decisions::NodeDecision;
pub(crate) use failure_causes::failure_causes;

use crate::state::budget::{NamespaceUsage, OtherUsage};
use crate::state::lease::Leases;
use crate::state::lost_process::LostProcesses;
use crate::state::node::{EndReason, NONE};
use crate::state::run::{AgendaItem, RunRow};
use crate::state::timer::Timers;

/// One run, borrowed together with everything outside it that its rules may change.
pub struct RunTurn<'a> {
    pub ruleset: &'a Ruleset,
    pub run: &'a mut RunRow,
    pub run_index: u32,
    pub usage: &'a mut PerNamespace<NamespaceUsage>,
    pub other_usage: OtherUsage<'a>,
    pub timers: &'a mut Timers,
    pub leases: &'a mut Leases,
    pub lost_processes: &'a LostProcesses,
    pub ready_sequence: &'a mut u64,
    /// The indexes of the runs whose queues or leases have changed in this entry.
    pub touched: &'a mut Vec<u32>,
    pub out: &'a mut ApplyOutput,
    pub entry: EntryContext,
    /// Capacity of all workers in milli-CPUs.
    pub capacity: u64,
    /// The units of work done so far. The turn is over once they reach its `unit_limit`.
    pub units: u32,
}

impl RunTurn<'_> {
    /// Works on the run's agenda until it is empty or `units` are used up.
    pub fn run_agenda(&mut self, units: u32) {
        let unit_limit = self.units + units;
        while self.units < unit_limit && !self.must_yield() {
            let Some(item) = self.run.agenda.pop() else {
                return;
            };
            self.units += 1;
            match item {
                AgendaItem::StartFrame { frame, from } => self.start_frame(frame, from, unit_limit),
                AgendaItem::EndEdges { node, edge } => self.end_edges(node, edge, unit_limit),
                AgendaItem::FrameEnded { frame } => self.end_frame(frame),
                AgendaItem::OpenFrames { group } => self.open_next_frame(group),
                AgendaItem::GroupEnded { group } => self.on_frames_ended(group),
                AgendaItem::Merge { group } => self.merge(group, unit_limit),
                AgendaItem::AdvanceStream { node } => self.advance_stream(node, unit_limit),
                AgendaItem::Sweep { row } => self.sweep(row, unit_limit),
                AgendaItem::HaltFrames { group, frame } => {
                    self.halt_frames(group, frame, unit_limit)
                }
                AgendaItem::HaltNodes { frame, from } => self.halt_nodes(frame, from, unit_limit),
                AgendaItem::StartFinalizers { frame, from } => {
                    self.start_next_finalizer(frame, from)
                }
            }

            if self.run.agenda.is_empty() {
                self.resume_throttled_map();
            }
        }
    }

    /// Accounts for the `nth` edge, node or frame that a scan visits, counting from 1. A visit is
    /// cheap, so `edges_per_unit` of them make one unit.
    fn count_visit(&mut self, nth: u32) {
        self.units += u32::from(nth.is_multiple_of(self.ruleset.edges_per_unit));
    }

    /// Stops the run: ends nodes that wait for a worker or a timer, and cancels running ones.
    fn sweep(&mut self, from: u32, unit_limit: u32) {
        for row in from..self.run.nodes.len() as u32 {
            if row > from {
                self.count_visit(row - from);
            }
            if self.units >= unit_limit {
                self.run.agenda.push(AgendaItem::Sweep { row });
                return;
            }

            let node = self.run.nodes.get(row);
            if self.run.frames.get(node.frame).is_free() || !node.is_in_progress() {
                continue;
            }
            if self.runs_after_stop(row) {
                self.set_finalizer_timer(row);
            } else {
                // Ending a node adds agenda items, which must be done before the sweep continues.
                self.units += 1;
                self.run.agenda.push(AgendaItem::Sweep { row: row + 1 });
                return self.stop_node(row);
            }
        }

        // Finalizers and cleanups may be scheduled from now on.
        self.touch();
    }

    /// Tells the scheduler that the run's queues or leases have changed in this entry.
    pub fn touch(&mut self) {
        self.run.touch(self.run_index, self.touched);
    }

    /// Reports a node's change of status to watchers, and adjusts the counts. Terminals are not
    /// reported.
    pub fn report_status(&mut self, row: u32, from: NodeStatus, to: NodeStatus) {
        let node = self.run.nodes.get(row);
        let frame = self.run.frames.get(node.frame);
        let section = frame.section;
        let node_no = frame.node(row);
        if self
            .run
            .graph
            .graph
            .section(section)
            .kind(node_no)
            .is_terminal()
        {
            return;
        }

        let is_reused = node.end_reason == EndReason::Reused;
        let attempt = match to {
            NodeStatus::Skipped => 0,
            NodeStatus::Failed => u32::from(node.failed_attempts),
            _ => u32::from(node.failed_attempts) + 1,
        };

        let earlier_attempts = self.run.earlier_attempts(row);
        let event = RunEvent::Node {
            run: self.run.number,
            section,
            node: node_no,
            indices: frame.indices.clone(),
            status: to,
            attempt,
            earlier_attempts,
            at: self.entry.wall,
        };
        if !is_reused {
            self.out.effects.push(Effect::Event(event));
        }

        let group = frame.group;
        if group != NONE && self.run.task_of(row).is_some() {
            let leased = &mut self.run.groups.get_mut(group).leased;
            *leased -= u32::from(from == NodeStatus::Leased);
            *leased += u32::from(to == NodeStatus::Leased);
        }
        self.update_counts(group, |counts| {
            *counter_for(counts, from) -= 1;
            *counter_for(counts, to) += 1;
        });
    }

    /// Changes the counts of the run and of every enclosing composite, starting with `group`.
    pub fn update_counts(&mut self, mut group: u32, change: impl Fn(&mut NodeCounts)) {
        change(&mut self.run.counts);
        while group != NONE {
            let row = self.run.groups.get_mut(group);
            change(&mut row.counts);
            let node = row.node;
            group = self.run.frames.get(self.run.nodes.get(node).frame).group;
        }
    }
}

fn counter_for(counts: &mut NodeCounts, status: NodeStatus) -> &mut u64 {
    match status {
        NodeStatus::Waiting => &mut counts.waiting,
        NodeStatus::Ready | NodeStatus::Leased => &mut counts.active,
        NodeStatus::Succeeded => &mut counts.succeeded,
        NodeStatus::Failed => &mut counts.failed,
        NodeStatus::Skipped => &mut counts.skipped,
        NodeStatus::Cancelled => &mut counts.cancelled,
    }
}

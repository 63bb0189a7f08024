//! The rules of a run: which node runs, how it ends and what follows, one turn at a time.

mod avoidance;
mod causes;
mod closing;
pub(crate) mod end;
mod fail_fast;
pub(crate) mod frame;
pub(crate) mod group;
pub(crate) mod items;
pub(crate) mod join;
pub(crate) mod merge;
mod questions;
pub(crate) mod restart;
mod reuse;

pub(crate) use causes::behind_fail;
use dagmar_common::ids::LogIndex;
use dagmar_common::record::{Counts, NodeStatus};
use dagmar_common::time::{LogTime, WallTime};

use crate::effect::{Applied, Effect, RunEvent};
use crate::ruleset::Ruleset;
use crate::state::lease::Leases;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::{AgendaItem, RunRow};
use crate::state::timer::Timers;

/// Position and time of the entry being applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryContext {
    pub index: LogIndex,
    pub now: LogTime,
    pub wall: WallTime,
}

/// One run, borrowed together with everything outside it that its rules may change.
pub(crate) struct RunTurn<'a> {
    pub ruleset: &'a Ruleset,
    pub run: &'a mut RunRow,
    pub slot: u32,
    pub timers: &'a mut Timers,
    pub leases: &'a mut Leases,
    pub ready_sequence: &'a mut u64,
    pub touched: &'a mut Vec<u32>,
    pub out: &'a mut Applied,
    pub entry: EntryContext,
    /// Capacity of all workers in milli-CPUs.
    pub capacity: u64,
    pub units: u32,
}

impl RunTurn<'_> {
    /// Works on the run's agenda until it is empty or `units` are used up.
    pub fn work(&mut self, units: u32) {
        let end = self.units + units;
        while self.units < end {
            let Some(work) = self.run.agenda.pop() else { return };
            self.units += 1;
            match work {
                AgendaItem::Begin { frame, from } => self.begin(frame, from, end),
                AgendaItem::Ended { node, edge } => self.end_edges(node, edge, end),
                AgendaItem::FrameEnded { frame } => self.frame_ended(frame),
                AgendaItem::Open { group } => self.open_frame_of(group),
                AgendaItem::GroupEnded { group } => self.group_ended(group),
                AgendaItem::Merge { group } => self.merge(group, end),
                AgendaItem::Sweep { row } => self.sweep(row, end),
                AgendaItem::HaltFrames { group, frame } => self.halt_frames(group, frame, end),
                AgendaItem::Halt { frame, from } => self.halt(frame, from, end),
                AgendaItem::Close { frame, from } => self.start_next_closing_step(frame, from),
            }
        }
    }

    /// Stops the run: ends nodes that wait for a worker or a timer, and cancels running ones.
    fn sweep(&mut self, mut row: u32, end: u32) {
        let mut passed = 0;
        while (row as usize) < self.run.nodes.len() {
            if passed >= self.ruleset.edges_per_unit {
                passed = 0;
                self.units += 1;
            }
            if self.units >= end {
                self.run.agenda.push(AgendaItem::Sweep { row });
                return;
            }
            passed += 1;
            let node = self.run.nodes.get(row);
            let is_open = !self.run.frames.get(node.frame).is_free();
            let waits = match node.status {
                NodeStatus::Ready => true,
                NodeStatus::Waiting => {
                    node.flags.has(NodeFlags::BACKOFF) || node.flags.has(NodeFlags::DECIDING)
                }
                _ => false,
            };
            let is_active = is_open && (waits || node.status == NodeStatus::Leased);
            row += 1;
            if is_active && self.closes_after_stop(row - 1) {
                self.limit_closing(row - 1);
            } else if is_active {
                // Ending a node adds agenda items, which must be done before the sweep continues.
                self.units += 1;
                self.run.agenda.push(AgendaItem::Sweep { row });
                return self.stop_node(row - 1);
            }
        }
        if !self.run.graph.closings.is_empty() {
            // Closing steps may be scheduled from now on.
            self.touch();
        }
    }

    pub fn touch(&mut self) {
        if !self.run.is_touched {
            self.run.is_touched = true;
            self.touched.push(self.slot);
        }
    }

    /// Reports a node's change of status to watchers, and adjusts the counts. Terminals are not
    /// reported.
    pub fn report(&mut self, row: u32, from: NodeStatus, to: NodeStatus) {
        let node = self.run.nodes.get(row);
        let frame = self.run.frames.get(node.frame);
        let (section, no) = (frame.section, frame.node(row));
        if self.run.graph.graph.section(section).kind(no).is_terminal() {
            return;
        }
        let is_reused = node.why == EndReason::Reused;
        let attempt = match to {
            NodeStatus::Skipped => 0,
            NodeStatus::Failed => u32::from(node.failed),
            _ => u32::from(node.failed) + 1,
        };
        let earlier = self.run.earlier_attempts(row);
        let event = RunEvent::Node {
            run: self.run.number,
            section,
            node: no,
            indices: frame.indices.clone(),
            status: to,
            attempt,
            earlier,
            at: self.entry.wall,
        };
        if !is_reused {
            self.out.effects.push(Effect::Event(event));
        }
        let group = frame.group;
        self.recount(group, |counts| {
            *counter_for(counts, from) -= 1;
            *counter_for(counts, to) += 1;
        });
    }

    /// Changes the counts of the run and of every enclosing composite, beginning with `group`.
    pub fn recount(&mut self, mut group: u32, change: impl Fn(&mut Counts)) {
        change(&mut self.run.counts);
        while group != NONE {
            let row = self.run.groups.get_mut(group);
            change(&mut row.counts);
            let node = row.node;
            group = self.run.frames.get(self.run.nodes.get(node).frame).group;
        }
    }
}

fn counter_for(counts: &mut Counts, status: NodeStatus) -> &mut u64 {
    match status {
        NodeStatus::Waiting => &mut counts.waiting,
        NodeStatus::Ready | NodeStatus::Leased => &mut counts.active,
        NodeStatus::Succeeded => &mut counts.succeeded,
        NodeStatus::Failed => &mut counts.failed,
        NodeStatus::Skipped => &mut counts.skipped,
        NodeStatus::Cancelled => &mut counts.cancelled,
    }
}

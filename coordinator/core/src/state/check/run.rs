//! The invariants of one run: frames, nodes, queues, maps and counts agree with one another.

use dagmar_common::graph::NodeKind;
use dagmar_common::record::{Counts, NodeStatus};

use super::holds;
use crate::state::frame::FrameRow;
use crate::state::group::Phase;
use crate::state::node::{NONE, NodeFlags};
use crate::state::run::RunRow;

impl RunRow {
    pub(super) fn check(&self) -> Result<(), String> {
        let mut under = vec![Counts::default(); self.groups.len()];
        let mut open = vec![0_u32; self.groups.len()];
        let mut all = Counts::default();
        let (mut ready, mut waits_for_something) = (0, false);
        for (number, frame) in (0..).zip(self.frames.iter()) {
            if frame.is_free() {
                continue;
            }
            let (own, left) = self.check_frame(number, frame)?;
            holds!(frame.left == left, "frame {number}: {left} nodes are left");
            ready += own.ready;
            waits_for_something |= own.ready + own.leased + own.backoffs > 0;
            all += own.counts;
            let mut group = frame.group;
            if group != NONE {
                open[group as usize] += 1;
            }
            while group != NONE {
                under[group as usize] += own.counts;
                group = self.frames.get(self.nodes.get(self.groups.get(group).node).frame).group;
            }
        }
        self.check_queues(ready)?;
        holds!(self.awaiting_approval.is_subset(&self.deciding), "an approval has no ticket");
        if self.is_live() {
            let moves = waits_for_something || !self.agenda.is_empty() || !self.deciding.is_empty();
            holds!(moves, "it waits for nothing and has not ended");
        }
        self.check_groups(&open)?;
        let ended = self.ended_items();
        for (number, group) in
            (0..).zip(self.groups.iter()).filter(|(_, group)| is_live(group.phase))
        {
            let mut expected = under[number as usize];
            expected += ended[number as usize];
            holds!(group.counts == expected, "group {number}: {:?} is {expected:?}", group.counts);
        }
        let root = (0..).zip(self.groups.iter()).filter(|(number, group)| {
            self.frames.get(self.nodes.get(group.node).frame).is_root()
                && self.is_group(group.node, *number)
        });
        root.for_each(|(number, _)| all += ended[number as usize]);
        holds!(self.counts == all, "it counts {:?} and has {all:?}", self.counts);
        Ok(())
    }

    pub(super) fn leased_tasks(&self) -> u32 {
        let open = self.frames.iter().filter(|frame| !frame.is_free());
        open.map(|frame| {
            let length = self.graph.graph.section(frame.section).len();
            let rows = frame.first..frame.first + length;
            let leased = rows.filter(|row| {
                let node = self.nodes.get(*row);
                node.status == NodeStatus::Leased && self.task_of(*row).is_some()
            });
            leased.count() as u32
        })
        .sum()
    }

    fn check_frame(&self, number: u32, frame: &FrameRow) -> Result<(Own, u32), String> {
        let section = self.graph.graph.section(frame.section);
        let (mut own, mut left) = (Own::default(), 0);
        for no in section.nodes() {
            let row = frame.row(no);
            let node = self.nodes.get(row);
            let name = section.name(no);
            holds!(node.frame == number, "{name} in frame {number} says {}", node.frame);
            holds!(node.arrived <= section.incoming(no), "{name} heard too many edges");
            left += u32::from(!node.status.has_ended());
            let decided = node.arrived == section.incoming(no);
            if node.status != NodeStatus::Waiting {
                holds!(decided, "{name} in frame {number} went ahead of its edges");
            }
            let is_backoff =
                node.status == NodeStatus::Waiting && node.flags.has(NodeFlags::BACKOFF);
            own.backoffs += u32::from(is_backoff);
            match section.kind(no) {
                NodeKind::Success | NodeKind::Fail => continue,
                NodeKind::Task(_) => {
                    own.ready += u32::from(node.status == NodeStatus::Ready);
                    own.leased += u32::from(node.status == NodeStatus::Leased);
                }
                NodeKind::Approval(_) | NodeKind::Stub | NodeKind::Composite(_) => {}
            }
            let counts = &mut own.counts;
            match node.status {
                NodeStatus::Waiting => counts.waiting += 1,
                NodeStatus::Ready | NodeStatus::Leased => counts.active += 1,
                NodeStatus::Succeeded => counts.succeeded += 1,
                NodeStatus::Failed => counts.failed += 1,
                NodeStatus::Skipped => counts.skipped += 1,
                NodeStatus::Cancelled => counts.cancelled += 1,
            }
        }
        Ok((own, left))
    }

    fn check_queues(&self, ready: u32) -> Result<(), String> {
        let mut queued = 0;
        for queue in &self.queues {
            let (mut row, mut before, mut sequence, mut length) = (queue.head, NONE, 0, 0);
            while row != NONE {
                let node = self.nodes.get(row);
                holds!(node.status == NodeStatus::Ready, "row {row} is queued and not ready");
                holds!(node.other == before, "row {row} is linked wrongly");
                holds!(node.at > sequence, "row {row} became ready before the one before it");
                (sequence, before, row) = (node.at, row, node.link);
                length += 1;
            }
            holds!(queue.tail == before, "a queue does not end where it says");
            holds!(queue.length == length, "a queue of {length} says {}", queue.length);
            queued += length;
        }
        holds!(queued == ready, "{ready} nodes are ready and {queued} are queued");
        Ok(())
    }

    fn check_groups(&self, open: &[u32]) -> Result<(), String> {
        for (number, group) in self.groups.iter().enumerate() {
            let begun = group.next - group.first;
            holds!(group.open == open[number], "group {number} has {} frames open", open[number]);
            let kept: u32 = group.past.iter().map(|past| past.count).sum();
            let again = group.again.len() as u32;
            holds!(group.open + again + kept == begun, "group {number}: {kept} frames are kept");
            let dropped = if group.is_cut() { group.count - group.next } else { 0 };
            holds!(group.ended == kept + dropped, "group {number}: {} frames ended", group.ended);
            let is_over = group.phase == Phase::Running || group.all_ended();
            holds!(is_over, "group {number} ended early");
            let is_running = self.is_group(group.node, number as u32) && is_live(group.phase);
            let sees = &self.nodes.get(group.node).view;
            holds!(
                !is_running || sees.is_same(&group.seen),
                "group {number} does not see what its node does"
            );
        }
        Ok(())
    }

    /// For each composite, the counts of frames that are not open: ended, cut off, or to come.
    fn ended_items(&self) -> Vec<Counts> {
        let mut sums: Vec<Counts> = Vec::new();
        // An inner map has a higher number than the map around it, so it is summed up first.
        sums.resize(self.groups.len(), Counts::default());
        for number in (0..self.groups.len() as u32).rev() {
            let group = self.groups.get(number);
            let mut sum = Counts::default();
            for past in group.past.iter().filter(|past| past.count > 0) {
                let section = self.graph.graph.section(self.body(group, past.first));
                for no in section.nodes().filter(|no| !section.kind(*no).is_terminal()) {
                    let node = self.past.get(past.block + no.0);
                    let many = u64::from(past.count);
                    match node.status {
                        NodeStatus::Succeeded => sum.succeeded += many,
                        NodeStatus::Failed => sum.failed += many,
                        NodeStatus::Skipped => sum.skipped += many,
                        NodeStatus::Cancelled => sum.cancelled += many,
                        _ => {}
                    }
                    if let (NodeKind::Composite(_), false) = (section.kind(no), node.group == NONE)
                    {
                        let inner = sums[node.group as usize];
                        sum += inner;
                    }
                }
            }
            for frame in &group.again {
                sum.waiting += self.graph.steps[self.body(group, *frame).0 as usize];
            }
            let steps = self.unopened_steps(group);
            match (group.is_cut(), group.is_halted) {
                (true, true) => sum.skipped += steps,
                (true, false) => sum.cancelled += steps,
                (false, _) => sum.waiting += steps,
            }
            sums[number as usize] = sum;
        }
        self.add_open_inner(&mut sums);
        sums
    }

    /// Adds maps inside open frames to the map around them.
    fn add_open_inner(&self, sums: &mut [Counts]) {
        for number in self.open_nested().into_iter().rev() {
            let around = self.frames.get(self.nodes.get(self.groups.get(number).node).frame).group;
            let inner = sums[number as usize];
            sums[around as usize] += inner;
        }
    }

    /// Maps whose node lies in an open frame of another map.
    fn open_nested(&self) -> Vec<u32> {
        let numbered = (0..).zip(self.groups.iter());
        let nested = numbered.filter(|(number, group)| {
            let frame = self.frames.get(self.nodes.get(group.node).frame);
            !frame.is_free() && !frame.is_root() && self.is_group(group.node, *number)
        });
        nested.map(|(number, _)| number).collect()
    }

    /// Whether the row still belongs to that map's node, and not to a later frame.
    fn is_group(&self, row: u32, group: u32) -> bool {
        let node = self.nodes.get(row);
        node.link == group && matches!(self.kind(row), NodeKind::Composite(_))
    }
}

#[derive(Default)]
struct Own {
    counts: Counts,
    ready: u32,
    leased: u32,
    backoffs: u32,
}

fn is_live(phase: Phase) -> bool {
    phase != Phase::Ended
}

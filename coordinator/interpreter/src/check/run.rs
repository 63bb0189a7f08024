//! The invariants of one run: frames, nodes, queues, maps and counts agree with one another.
//!
//! A frame is one instance of a section, such as a map item. A group holds the frames of one
//! composite node. Ended frames survive only as ranges, and unopened ones only as a number.

use dagmar_run_log::{NodeCounts, NodeStatus};
use dagmar_state_types::holds;
use dagmar_types::graph::NodeKind;

use crate::state::composite::Phase;
use crate::state::frame::FrameRow;
use crate::state::node::{NONE, NodeFlags};
use crate::state::run::RunRow;
use crate::state::timer::{TimerEvent, Timers};

impl RunRow {
    pub fn check_waits(&self, timers: &Timers) -> Result<(), String> {
        for (node, wait) in &self.waits {
            let event = Some(TimerEvent::Wait {
                run: self.number,
                node: *node,
            });
            let owns_timer = wait
                .timer
                .is_none_or(|timer| timers.rows.get(timer).event == event);
            holds!(
                owns_timer,
                "run {}: row {node} waits for another's timer",
                self.number
            );
            holds!(
                !self.nodes.get(*node).status.has_ended(),
                "row {node} waits after its end"
            );
        }
        Ok(())
    }

    pub fn check(&self) -> Result<(), String> {
        let mut nested_counts = vec![NodeCounts::default(); self.groups.len()];
        let mut open_frames = vec![0_u32; self.groups.len()];
        let mut leased = vec![0_u32; self.groups.len()];
        let mut total = NodeCounts::default();
        let mut ready = 0;
        let mut has_pending_work = false;
        for (number, frame) in (0..).zip(self.frames.iter()) {
            if frame.is_free() {
                continue;
            }
            let frame_counts = self.check_frame(number, frame)?;
            ready += frame_counts.ready;
            has_pending_work |=
                frame_counts.ready + frame_counts.leased + frame_counts.backoffs > 0;
            total += frame_counts.counts;
            // The steps of a frame count in every composite around it, up to the root.
            let mut group = frame.group;
            if group != NONE {
                open_frames[group as usize] += 1;
                leased[group as usize] += frame_counts.leased;
                holds!(
                    self.open_frames.get(&(group, frame.item)) == Some(&number),
                    "frame {number} is missing from the index of open frames"
                );
            }

            while group != NONE {
                nested_counts[group as usize] += frame_counts.counts;
                group = self.frame_around(group).group;
            }
        }

        self.check_queues(ready)?;
        self.check_streams()?;
        holds!(
            self.awaiting_approval.is_subset(&self.deciding),
            "an approval has no ticket"
        );
        if self.is_live() {
            let can_progress =
                has_pending_work || !self.agenda.is_empty() || !self.deciding.is_empty();
            holds!(can_progress, "the run is live but cannot progress");
        }

        holds!(
            self.open_frames.len() as u32 == open_frames.iter().sum::<u32>(),
            "the index of open frames has a frame that has ended"
        );
        holds!(
            self.groups.iter().map(|group| &group.leased).eq(&leased),
            "the groups have {leased:?} leased tasks"
        );
        self.check_groups(&open_frames)?;
        self.check_counts(&nested_counts, total)
    }

    /// Checks the counts of each composite and of the run. The arguments count only the steps of
    /// open frames: those nested in each composite, and all of them.
    fn check_counts(
        &self,
        nested_counts: &[NodeCounts],
        mut total: NodeCounts,
    ) -> Result<(), String> {
        let closed = self.closed_frame_counts();
        for (number, group) in (0..).zip(self.groups.iter()) {
            if !is_live(group.phase) {
                continue;
            }
            let mut expected = nested_counts[number as usize];
            expected += closed[number as usize];
            holds!(
                group.counts == expected,
                "group {number}: {:?} is {expected:?}",
                group.counts
            );
        }

        let outermost = (0..).zip(self.groups.iter()).filter(|(number, group)| {
            self.frame_around(*number).is_root() && self.is_group_of(group.node, *number)
        });
        for (number, _) in outermost {
            total += closed[number as usize];
        }

        holds!(
            self.counts == total,
            "it counts {:?} and has {total:?}",
            self.counts
        );
        Ok(())
    }

    pub fn leased_tasks(&self) -> u32 {
        let open = self.frames.iter().filter(|frame| !frame.is_free());
        open.map(|frame| {
            let length = self.graph.graph.section(frame.section).len();
            let rows = frame.first_row..frame.first_row + length;
            let leased = rows.filter(|row| {
                let node = self.nodes.get(*row);
                node.status == NodeStatus::Leased && self.task_of(*row).is_some()
            });
            leased.count() as u32
        })
        .sum()
    }

    fn check_frame(&self, number: u32, frame: &FrameRow) -> Result<FrameCounts, String> {
        let section = self.graph.graph.section(frame.section);
        let mut frame_counts = FrameCounts::default();
        let mut remaining = 0;
        for node_no in section.nodes() {
            let row = frame.row(node_no);
            let node = self.nodes.get(row);
            let name = section.name(node_no);
            holds!(
                node.frame == number,
                "{name} in frame {number} says {}",
                node.frame
            );
            holds!(
                node.ended_edges <= section.incoming(node_no),
                "{name} has too many ended edges"
            );
            remaining += u32::from(!node.status.has_ended());
            let all_edges_ended = node.ended_edges == section.incoming(node_no);
            let starts_early = node
                .group()
                .is_some_and(|group| self.groups.get(group).added.is_some());
            if node.status != NodeStatus::Waiting && !starts_early {
                holds!(
                    all_edges_ended,
                    "{name} in frame {number} started before its edges ended"
                );
            }

            let is_backoff =
                node.status == NodeStatus::Waiting && node.flags.has(NodeFlags::BACKOFF);
            frame_counts.backoffs += u32::from(is_backoff);
            match section.kind(node_no) {
                NodeKind::Success | NodeKind::Fail => continue,
                NodeKind::Task(_) => {
                    frame_counts.ready += u32::from(node.status == NodeStatus::Ready);
                    frame_counts.leased += u32::from(node.status == NodeStatus::Leased);
                }
                NodeKind::Wait(_) | NodeKind::Stub | NodeKind::Composite(_) => {}
            }

            frame_counts.counts.add(node.status, 1);
        }
        holds!(
            frame.remaining_nodes == remaining,
            "frame {number}: {remaining} nodes are left"
        );
        Ok(frame_counts)
    }

    fn check_queues(&self, ready: u32) -> Result<(), String> {
        let mut queued = 0;
        for queue in self.queues.iter() {
            let mut next = queue.first_row();
            let mut previous = None;
            let mut sequence = 0;
            let mut length = 0;
            while let Some(row) = next {
                let node = self.nodes.get(row);
                holds!(
                    node.status == NodeStatus::Ready,
                    "row {row} is queued and not ready"
                );
                holds!(
                    node.previous_in_queue() == previous,
                    "row {row} is linked wrongly"
                );
                holds!(
                    node.ready_sequence() > sequence,
                    "row {row} is queued out of order"
                );
                sequence = node.ready_sequence();
                previous = Some(row);
                next = node.next_in_queue();
                length += 1;
            }

            holds!(queue.last_row() == previous, "the tail of a queue is wrong");
            holds!(
                queue.len == length,
                "a queue of {length} has length {}",
                queue.len
            );
            queued += length;
        }

        holds!(
            queued == ready,
            "{ready} nodes are ready and {queued} are queued"
        );
        Ok(())
    }

    fn check_groups(&self, open_frames: &[u32]) -> Result<(), String> {
        for (number, group) in self.groups.iter().enumerate() {
            let opened = group.next - group.first;
            holds!(
                group.open == open_frames[number],
                "group {number} has {} frames open",
                open_frames[number]
            );
            let is_consistent = group.phase == Phase::Running || group.all_ended();
            holds!(is_consistent, "group {number} ended early");
            if let Some(added) = &group.added {
                self.check_added_frames(number as u32, added)?;
                continue;
            }

            // Each frame that was ever opened is still open, awaits a retry, or is in a range.
            let recorded: u32 = group.ranges.iter().map(|range| range.count).sum();
            let retried = group.retried.len() as u32;
            holds!(
                group.open + retried + recorded == opened,
                "group {number}: {recorded} frames are recorded"
            );
            let dropped = if group.is_truncated() {
                group.count - group.next
            } else {
                0
            };

            holds!(
                group.ended == recorded + dropped,
                "group {number}: {} frames ended",
                group.ended
            );
            let is_running = self.is_group_of(group.node, number as u32) && is_live(group.phase);
            let view = &self.nodes.get(group.node).view;
            holds!(
                !is_running || view.ptr_eq(&group.view),
                "group {number} and its node have different views"
            );
        }
        Ok(())
    }

    /// For each composite, the counts of frames that are not open: ended, dropped, or unopened.
    fn closed_frame_counts(&self) -> Vec<NodeCounts> {
        let mut sums = vec![NodeCounts::default(); self.groups.len()];
        // An inner map has a higher number than the map around it, so it is summed up first.
        for number in (0..self.groups.len() as u32).rev() {
            let group = self.groups.get(number);
            let mut sum = NodeCounts::default();
            for range in group.ranges.iter().filter(|range| range.count > 0) {
                if !self.is_frame_counted(number, range.first) {
                    continue;
                }
                let section = self.graph.graph.section(self.body(group, range.first));
                for node_no in section.nodes() {
                    if section.kind(node_no).is_terminal() {
                        continue;
                    }
                    let node = self.ended_nodes.get(range.block + node_no.0);
                    if node.status.has_ended() {
                        sum.add(node.status, u64::from(range.count));
                    }
                    if matches!(section.kind(node_no), NodeKind::Composite(_))
                        && let Some(inner) = node.group()
                    {
                        sum += sums[inner as usize];
                    }
                }
            }

            for frame in &group.retried {
                sum.waiting += self.graph.step_counts[self.body(group, *frame).0 as usize];
            }
            let steps = self.unopened_steps(group);
            match (group.is_truncated(), group.is_halted) {
                (true, true) => sum.skipped += steps,
                (true, false) => sum.cancelled += steps,
                (false, _) => sum.waiting += steps,
            }
            sums[number as usize] = sum;
        }
        self.add_open_nested_counts(&mut sums);
        sums
    }

    /// Whether an ended frame is in the totals. An abandoned call is until its section ends, because
    /// the function could make it again.
    fn is_frame_counted(&self, group: u32, frame: u32) -> bool {
        let group = self.groups.get(group);
        match &group.calls {
            Some(calls) => group.phase != Phase::Ended || !calls.row(frame).is_abandoned,
            None => !group.is_dropped(frame),
        }
    }

    /// Adds the sum of each composite whose node is in an open frame to the composite around it,
    /// innermost first.
    fn add_open_nested_counts(&self, sums: &mut [NodeCounts]) {
        for number in (0..self.groups.len() as u32).rev() {
            let frame = self.frame_around(number);
            let node = self.groups.get(number).node;
            if !frame.is_free() && !frame.is_root() && self.is_group_of(node, number) {
                let inner = sums[number as usize];
                sums[frame.group as usize] += inner;
            }
        }
    }

    /// The frame that has the row of the group's composite node.
    fn frame_around(&self, group: u32) -> &FrameRow {
        let node = self.nodes.get(self.groups.get(group).node);
        self.frames.get(node.frame)
    }

    /// Whether the node at `row` is still the composite of this group. A group outlives the frame
    /// around it, whose rows a later frame may reuse.
    fn is_group_of(&self, row: u32, group: u32) -> bool {
        let node = self.nodes.get(row);
        node.group() == Some(group) && matches!(self.kind(row), NodeKind::Composite(_))
    }
}

#[derive(Default)]
struct FrameCounts {
    counts: NodeCounts,
    ready: u32,
    leased: u32,
    backoffs: u32,
}

fn is_live(phase: Phase) -> bool {
    phase != Phase::Ended
}

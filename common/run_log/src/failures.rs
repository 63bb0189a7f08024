//! The search for the failed steps of a run: the causes, without the composites that they fail.
//!
//! When `each.3.fit` fails, its frame (the item `each.3`) and its composite (the map `each`)
//! usually fail too, but only the step should be reported. A run log lists a composite before its
//! content, so a failed composite is held back until it is clear that no failure inside explains
//! it.

use std::sync::Arc;

use dagmar_types::graph::{EdgeKind, Graph, NodeKind, Section, is_inside};
use dagmar_types::ids::NodeNo;

use super::json::StepIndex;
use super::{FrameRecord, NodeRecord, NodeStatus, RepeatedFrames, RunLogEntry};

/// Of equal frames that have failed, this many are reported one by one.
pub const UNFOLDED_FAILURES_MAX: usize = 100;

/// A failed step, or a failed composite in which no step has failed.
#[derive(Clone, Debug)]
pub struct FailedStep {
    pub node: NodeRecord,
    /// The frames around it, outermost first.
    pub frames: Vec<EnclosingFrame>,
    /// More than 1 if it also stands for the same step in the equal frames that follow.
    pub count: u64,
}

#[derive(Clone, Debug)]
pub struct EnclosingFrame {
    pub frame: FrameRecord,
    pub composite_status: NodeStatus,
}

impl FailedStep {
    /// Whether a composite around it has succeeded nevertheless, or does not need its frame.
    pub fn is_tolerated(&self) -> bool {
        self.frames.iter().any(|outer| {
            outer.composite_status == NodeStatus::Succeeded || outer.frame.is_dropped()
        })
    }

    /// Whether the failure does not fail the run, as far as is known yet.
    pub fn is_handled(&self, graph: &Graph, index: &StepIndex<'_>) -> bool {
        if self.is_tolerated() {
            return true;
        }
        for outer in &self.frames {
            // A function that is still running may catch the failure of its call.
            if outer.frame.is_call() && !outer.composite_status.has_ended() {
                return true;
            }
            let composite = outer.frame.composite();
            if handles_failure(graph, index, composite, outer.composite_status) {
                return true;
            }
        }
        handles_failure(graph, index, &self.node.path, NodeStatus::Failed)
    }
}

/// Whether the step at `path` recovers from a failure, or is a map that may still tolerate it.
fn handles_failure(graph: &Graph, index: &StepIndex<'_>, path: &str, status: NodeStatus) -> bool {
    let Some((number, node)) = index.locate(path) else {
        return false;
    };
    let section = graph.section(number);
    if let NodeKind::Composite(composite) = section.kind(node)
        && graph.composite(composite).allowance().is_some()
        && !status.has_ended()
    {
        return true;
    }
    recovers(section, node)
}

/// Whether a node has an `on_failure` that does not lead to a `fail` terminal.
fn recovers(section: &Section, node: NodeNo) -> bool {
    let Some(mut last) = section.handler(node) else {
        return false;
    };
    while let Some(next) = section.successor(last, EdgeKind::Next) {
        last = next;
    }
    section.kind(last) != NodeKind::Fail
}

/// Finds the failed steps in the entries of a run log.
///
/// No entry marks the end of a frame or a composite. So `frames` and `composites` may still hold
/// some that have ended, and are pruned by the current path before each use.
#[derive(Debug, Default)]
pub struct FailureFinder {
    /// The frames around the current entry, outermost first.
    frames: Vec<EnclosingFrame>,
    /// The composites around the current entry, outermost first.
    composites: Vec<EnclosingComposite>,
    /// The innermost failed composite, until a failure inside explains it.
    unexplained: Option<FailedStep>,
}

#[derive(Debug)]
struct EnclosingComposite {
    path: Arc<str>,
    status: NodeStatus,
}

impl FailureFinder {
    /// Must be called with every entry, in order.
    pub fn push(&mut self, entry: &RunLogEntry, found: &mut dyn FnMut(FailedStep)) {
        match entry {
            RunLogEntry::Node(node) => self.push_node(node, 1, found),
            RunLogEntry::Frame(frame) => self.push_frame(frame.clone()),
            RunLogEntry::Repeated(repeated) => self.push_repeated(repeated, found),
        }
    }

    /// The last failure, if only the end of the run log reveals it.
    pub fn finish(&mut self) -> Option<FailedStep> {
        self.unexplained.take()
    }

    fn push_repeated(&mut self, repeated: &RepeatedFrames, found: &mut dyn FnMut(FailedStep)) {
        let has_failed = |node: &NodeRecord| node.status == NodeStatus::Failed;
        if !repeated.nodes.iter().any(has_failed) {
            return;
        }

        let beyond_limit = u64::from(repeated.count).saturating_sub(UNFOLDED_FAILURES_MAX as u64);
        for (index, (frame, nodes)) in repeated.unfold().take(UNFOLDED_FAILURES_MAX).enumerate() {
            // The frame at the limit also stands for all those beyond it.
            let is_at_limit = index + 1 == UNFOLDED_FAILURES_MAX;
            let count = if is_at_limit { 1 + beyond_limit } else { 1 };
            self.push_frame(frame);
            for node in &nodes {
                self.push_node(node, count, found);
            }
        }
    }

    fn push_frame(&mut self, frame: FrameRecord) {
        self.keep_frames_around(&frame.path);
        self.keep_composites_around(&frame.path);
        let composite_status = self.composites.last().map(|composite| composite.status);
        self.frames.push(EnclosingFrame {
            frame,
            composite_status: composite_status.unwrap_or_default(),
        });
    }

    /// `count` is the number of equal steps for which the node stands.
    fn push_node(&mut self, node: &NodeRecord, count: u64, found: &mut dyn FnMut(FailedStep)) {
        let has_frames = node.frame_count > 0;
        if has_frames {
            self.keep_composites_around(&node.path);
            self.composites.push(EnclosingComposite {
                path: node.path.clone(),
                status: node.status,
            });
        }

        if node.status != NodeStatus::Failed {
            return;
        }
        // If this failure is inside the composite that was held back, it is reported instead.
        // Otherwise that composite has ended without a failure inside, and is itself the cause.
        if let Some(composite) = self.unexplained.take()
            && !is_inside(&node.path, &composite.node.path)
        {
            found(composite);
        }

        self.keep_frames_around(&node.path);
        let failure = FailedStep {
            node: node.clone(),
            frames: self.frames.clone(),
            count,
        };
        if has_frames {
            self.unexplained = Some(failure);
        } else {
            found(failure);
        }
    }

    fn keep_frames_around(&mut self, path: &str) {
        self.frames
            .retain(|outer| is_inside(path, &outer.frame.path));
    }

    fn keep_composites_around(&mut self, path: &str) {
        self.composites.retain(|outer| is_inside(path, &outer.path));
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::*;

    fn find(entries: &[RunLogEntry]) -> Vec<FailedStep> {
        let mut finder = FailureFinder::default();
        let mut found = Vec::new();
        for entry in entries.iter() {
            finder.push(entry, &mut |failure| found.push(failure));
        }
        found.extend(finder.finish());
        found
    }

    fn failed(path: &str, frame_count: u32) -> NodeRecord {
        NodeRecord {
            status: NodeStatus::Failed,
            frame_count,
            ..fixture::plain_node(path)
        }
    }

    #[test]
    fn a_composite_is_a_failure_only_if_nothing_inside_has_failed() {
        let mut entries = fixture::run_log();
        entries.extend([failed("loop", 3), failed("other", 1)].map(RunLogEntry::Node));
        let found = find(&entries);
        let paths: Vec<&str> = found.iter().map(|failure| &*failure.node.path).collect();
        assert_eq!(paths, ["m.1.w", "loop", "other"]);
        assert_eq!(&*found[0].frames[0].frame.label, "2");
        assert!(!found[0].is_tolerated() && found[1].frames.is_empty());
    }

    #[test]
    fn equal_frames_are_all_counted() {
        let map = NodeRecord {
            frame_count: 5_000,
            ..fixture::plain_node("m")
        };
        let repeated = RepeatedFrames {
            composite: "m".into(),
            first_index: 0,
            count: 5_000,
            labels: Vec::new(),
            status: NodeStatus::Failed,
            nodes: vec![failed("w", 0)],
        };
        let found = find(&[RunLogEntry::Node(map), RunLogEntry::Repeated(repeated)]);
        assert_eq!(
            (found.len(), &*found[1].node.path),
            (UNFOLDED_FAILURES_MAX, "m.1.w")
        );
        assert_eq!(
            found.iter().map(|failure| failure.count).sum::<u64>(),
            5_000
        );
        assert!(found.iter().all(FailedStep::is_tolerated));
    }
}

//! The nodes of a run as a stream of entries, in which equal frames are folded into one.
//!
//! A *frame* is one item, branch or iteration of a composite step. *Folding* is run-length encoding
//! for frames: if items 10 to 999 of a map were all cancelled in the same way, they become one
//! [`RepeatedFrames`]. [`FrameFolder`] folds a stream, and [`unfold`] restores it.

use std::sync::Arc;

use bincode::{Decode, Encode};

use super::{NodeCounts, NodeRecord, NodeStatus};
use crate::limits::FOLDED_FRAMES_MAX;

/// An entry in the stream of a run's nodes.
///
/// The order is depth first: a composite's node, then each of its frames followed by the nodes in
/// it. Readers need to remember only the path to the current entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RunLogEntry {
    Node(NodeRecord),
    Frame(FrameRecord),
    /// Several equal frames of one composite that has no composites inside.
    Repeated(RepeatedFrames),
}

impl RunLogEntry {
    /// The dot path of the node or the frame; for folded frames, that of their composite.
    pub fn path(&self) -> &str {
        match self {
            RunLogEntry::Node(node) => &node.path,
            RunLogEntry::Frame(frame) => &frame.path,
            RunLogEntry::Repeated(repeated) => &repeated.composite,
        }
    }
}

/// An instance of a section: an item of a map, a branch, an iteration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FrameRecord {
    /// The path of the composite and the key of the frame: `map.3`.
    pub path: Arc<str>,
    /// The text of the item.
    pub label: Arc<str>,
    pub status: NodeStatus,
}

impl FrameRecord {
    /// The path of its composite.
    pub fn composite(&self) -> &str {
        self.path
            .rsplit_once('.')
            .map_or("", |(composite, _)| composite)
    }
}

/// Counts the frames of composites, including those that have not started and so have no entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameCounts {
    counted: NodeCounts,
    /// The status of the current composite, and the number of its frames that are not counted yet.
    composite: NodeStatus,
    remaining: u32,
}

impl FrameCounts {
    /// Continues with the frames of this composite.
    pub fn open(&mut self, composite: &NodeRecord) {
        let counted = self.counts();
        let remaining = composite.frame_count;
        *self = FrameCounts {
            counted,
            composite: composite.status,
            remaining,
        };
    }

    /// Returns how many frames were counted. A reducer's frame, which follows the items, is not.
    pub fn add(&mut self, status: NodeStatus, frames: u32) -> u32 {
        let frames = frames.min(self.remaining);
        self.remaining -= frames;
        self.counted.add(status, frames.into());
        frames
    }

    pub fn counts(&self) -> NodeCounts {
        let mut counts = self.counted;
        match self.composite {
            // A loop that has ended early needed no more iterations.
            NodeStatus::Succeeded => {}
            status if status.has_ended() => counts.skipped += u64::from(self.remaining),
            _ => counts.waiting += u64::from(self.remaining),
        }
        counts
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepeatedFrames {
    /// The path of the composite.
    pub composite: Arc<str>,
    pub first_index: u32,
    pub count: u32,
    /// One label for each frame, or none at all.
    pub labels: Vec<Arc<str>>,
    pub status: NodeStatus,
    /// The nodes of one frame; their paths are relative to it.
    pub nodes: Vec<NodeRecord>,
}

impl RepeatedFrames {
    /// Checks the bounds of an entry that was read from outside: the number of frames, their last
    /// index and their labels.
    pub fn is_valid(&self) -> bool {
        self.count <= FOLDED_FRAMES_MAX
            && self
                .first_index
                .checked_add(self.count.saturating_sub(1))
                .is_some()
            && (self.labels.is_empty() || self.labels.len() == self.count as usize)
    }

    /// Returns each frame with its nodes under their full paths.
    pub fn unfold(&self) -> impl Iterator<Item = (FrameRecord, Vec<NodeRecord>)> + '_ {
        (0..self.count).map(|index| {
            let path: Arc<str> = format!("{}.{}", self.composite, self.first_index + index).into();
            let nodes = self
                .nodes
                .iter()
                .map(|node| NodeRecord {
                    path: format!("{path}.{}", node.path).into(),
                    ..node.clone()
                })
                .collect();
            let label = self
                .labels
                .get(index as usize)
                .cloned()
                .unwrap_or_else(|| "".into());
            let frame = FrameRecord {
                path,
                label,
                status: self.status,
            };
            (frame, nodes)
        })
    }
}

/// Calls `visit` with every frame and node of an entry, folded ones included.
pub fn unfold<E>(
    entry: RunLogEntry,
    visit: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
) -> Result<(), E> {
    let RunLogEntry::Repeated(repeated) = entry else {
        return visit(entry);
    };
    for (frame, nodes) in repeated.unfold() {
        visit(RunLogEntry::Frame(frame))?;
        for node in nodes {
            visit(RunLogEntry::Node(node))?;
        }
    }
    Ok(())
}

/// Folds equal frames of a run log into one entry. Keeps at most one frame and one folded entry in
/// memory.
#[derive(Debug, Default)]
pub struct FrameFolder {
    frame: Option<(FrameRecord, Vec<NodeRecord>)>,
    repeated: Option<RepeatedFrames>,
}

impl FrameFolder {
    /// Takes the next entry, and appends to `out` what can no longer be folded.
    pub fn push(&mut self, entry: RunLogEntry, out: &mut Vec<RunLogEntry>) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.close_frame(out);
                self.frame = Some((frame, Vec::new()));
            }
            RunLogEntry::Node(node) => match &mut self.frame {
                Some((frame, nodes)) if is_in_frame(&node, frame) && node.frame_count == 0 => {
                    nodes.push(node)
                }
                Some((frame, _)) if is_in_frame(&node, frame) => {
                    // The node is a composite, and frames with nested frames are never folded.
                    self.spill(out);
                    out.push(RunLogEntry::Node(node));
                }
                _ => {
                    // The node is outside the open frame, which ends the series of equal frames.
                    self.finish(out);
                    out.push(RunLogEntry::Node(node));
                }
            },
            RunLogEntry::Repeated(repeated) => {
                self.close_frame(out);
                self.append(repeated, out);
            }
        }
    }

    pub fn finish(&mut self, out: &mut Vec<RunLogEntry>) {
        self.close_frame(out);
        self.flush_repeated(out);
    }

    /// Gives up folding the open frame, because it holds a composite.
    fn spill(&mut self, out: &mut Vec<RunLogEntry>) {
        self.flush_repeated(out);
        if let Some((frame, nodes)) = self.frame.take() {
            out.push(RunLogEntry::Frame(frame));
            out.extend(nodes.into_iter().map(RunLogEntry::Node));
        }
    }

    fn close_frame(&mut self, out: &mut Vec<RunLogEntry>) {
        let Some((frame, mut nodes)) = self.frame.take() else {
            return;
        };
        if let Some(repeated) = &mut self.repeated
            && continues_fold(repeated, &frame, &mut nodes)
        {
            repeated.count += 1;
            repeated.labels.push(frame.label);
            return;
        }

        match fold(&frame, &nodes) {
            Some(repeated) => self.append(repeated, out),
            None => {
                self.frame = Some((frame, nodes));
                self.spill(out);
            }
        }
    }

    fn append(&mut self, next: RepeatedFrames, out: &mut Vec<RunLogEntry>) {
        if let Some(repeated) = &mut self.repeated {
            let follows = repeated.composite == next.composite
                && repeated.first_index.checked_add(repeated.count) == Some(next.first_index)
                && repeated.count.saturating_add(next.count) <= FOLDED_FRAMES_MAX
                && repeated.labels.is_empty() == next.labels.is_empty();
            if follows && repeated.status == next.status && repeated.nodes == next.nodes {
                repeated.count += next.count;
                repeated.labels.extend(next.labels);
                return;
            }
        }
        self.flush_repeated(out);
        self.repeated = Some(next);
    }

    fn flush_repeated(&mut self, out: &mut Vec<RunLogEntry>) {
        if let Some(repeated) = self.repeated.take() {
            out.extend(unfold_single(repeated));
        }
    }
}

/// Whether a frame continues a folded entry. Most frames of a large map do, so the check copies
/// nothing.
fn continues_fold(
    repeated: &RepeatedFrames,
    frame: &FrameRecord,
    nodes: &mut [NodeRecord],
) -> bool {
    let key = frame
        .path
        .strip_prefix(&*repeated.composite)
        .and_then(|rest| rest.strip_prefix('.'));
    // `parse` also accepts `01` and `+1`, branch names that would not survive unfolding. Index 0
    // cannot continue a fold anyway.
    let number = key
        .filter(|key| !key.starts_with(['0', '+']))
        .and_then(|key| key.parse().ok());
    number.is_some_and(|number| repeated.first_index.checked_add(repeated.count) == Some(number))
        && (1..FOLDED_FRAMES_MAX as usize).contains(&repeated.labels.len())
        && repeated.status == frame.status
        && repeated.nodes.len() == nodes.len()
        && nodes
            .iter_mut()
            .zip(&repeated.nodes)
            .all(|(node, folded)| matches_folded_node(node, frame, folded))
}

/// Whether a node of `frame` equals a folded node, whose path is relative. Leaves `node` unchanged.
fn matches_folded_node(node: &mut NodeRecord, frame: &FrameRecord, folded: &NodeRecord) -> bool {
    // Swapping the path out lets `==` compare all other fields without a copy of the node.
    let path = std::mem::replace(&mut node.path, folded.path.clone());
    let is_same = node == folded && path[frame.path.len() + 1..] == *folded.path;
    node.path = path;
    is_same && node.exported.is_empty()
}

/// Turns a folded entry of one frame back into that frame.
fn unfold_single(repeated: RepeatedFrames) -> Vec<RunLogEntry> {
    if repeated.count != 1 {
        return vec![RunLogEntry::Repeated(repeated)];
    }
    let mut entries = Vec::with_capacity(1 + repeated.nodes.len());
    for (frame, nodes) in repeated.unfold() {
        entries.push(RunLogEntry::Frame(frame));
        entries.extend(nodes.into_iter().map(RunLogEntry::Node));
    }
    entries
}

fn is_in_frame(node: &NodeRecord, frame: &FrameRecord) -> bool {
    node.path
        .strip_prefix(&*frame.path)
        .and_then(|rest| rest.strip_prefix('.'))
        .is_some()
}

/// Converts a frame to a folded entry of one; None if its key is not a number, or if a node has
/// exported outputs, which the stored form of folded entries does not hold.
fn fold(frame: &FrameRecord, nodes: &[NodeRecord]) -> Option<RepeatedFrames> {
    if nodes.iter().any(|node| !node.exported.is_empty()) {
        return None;
    }
    let (composite, key) = frame.path.rsplit_once('.')?;

    // A branch can be named like a number, and its name must survive.
    let first: u32 = key
        .parse()
        .ok()
        .filter(|number: &u32| number.to_string() == key)?;
    let nodes = nodes.iter().map(|node| NodeRecord {
        path: Arc::from(&node.path[frame.path.len() + 1..]),
        ..node.clone()
    });
    Some(RepeatedFrames {
        composite: composite.into(),
        first_index: first,
        count: 1,
        labels: vec![frame.label.clone()],
        status: frame.status,
        nodes: nodes.collect(),
    })
}

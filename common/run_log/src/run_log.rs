//! The nodes of a run as a stream of entries, in which equal frames are folded into one.
//!
//! This is run-length encoding: if items 10 to 999 of a map were all cancelled in the same way,
//! they become one [`RepeatedFrames`]. [`FrameFolder`] folds a stream, and [`unfold`] restores it.

use std::sync::Arc;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use dagmar_types::limits::FOLDED_FRAMES_MAX;

use super::{AddedFrame, NodeCounts, NodeRecord, NodeStatus};

/// A frame with more nodes is not folded, because the folder would have to hold all their records.
const FOLDED_NODES_MAX: usize = 1_000;

/// An entry in the stream of a run's nodes.
///
/// The order is depth first: a composite's node, then each of its frames followed by the nodes in
/// it. Readers need to remember only the path to the current entry.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// The tag of a stored entry. Added frames have their own, because the stored form of other frames
/// was released without [`FrameRecord::added`].
#[derive(PartialEq, Eq, Encode, Decode)]
enum EntryTag {
    Node,
    Frame,
    Repeated,
    AddedFrame,
}

impl Encode for RunLogEntry {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        match self {
            RunLogEntry::Node(node) => (EntryTag::Node, node).encode(encoder),
            RunLogEntry::Repeated(repeated) => (EntryTag::Repeated, repeated).encode(encoder),
            RunLogEntry::Frame(frame) => {
                let fields = (&frame.path, &frame.label, frame.status);
                match &frame.added {
                    None => (EntryTag::Frame, fields).encode(encoder),
                    Some(added) => (EntryTag::AddedFrame, fields, added).encode(encoder),
                }
            }
        }
    }
}

impl<Context> Decode<Context> for RunLogEntry {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let tag = EntryTag::decode(decoder)?;
        Ok(match tag {
            EntryTag::Node => RunLogEntry::Node(Decode::decode(decoder)?),
            EntryTag::Repeated => RunLogEntry::Repeated(Decode::decode(decoder)?),
            EntryTag::Frame | EntryTag::AddedFrame => {
                let mut frame = FrameRecord {
                    path: Decode::decode(decoder)?,
                    label: Decode::decode(decoder)?,
                    status: Decode::decode(decoder)?,
                    added: None,
                };
                if tag == EntryTag::AddedFrame {
                    frame.added = Some(Decode::decode(decoder)?);
                }
                RunLogEntry::Frame(frame)
            }
        })
    }
}

bincode::impl_borrow_decode!(RunLogEntry);

/// An instance of a section: an item of a map, a branch, an iteration, a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameRecord {
    /// The path of the composite and the key of the frame: `map.3`.
    pub path: Arc<str>,
    /// The text of the item.
    pub label: Arc<str>,
    pub status: NodeStatus,
    /// Present for a call, and for an item of a stream.
    pub added: Option<Box<AddedFrame>>,
}

impl FrameRecord {
    /// None for a frame that has a name, such as a branch.
    pub fn number(&self) -> Option<u32> {
        composite_and_index(self).map(|(_, index)| index)
    }

    pub fn is_call(&self) -> bool {
        self.added.as_deref().and_then(AddedFrame::call).is_some()
    }

    /// See [`AddedFrame::is_dropped`].
    pub fn is_dropped(&self) -> bool {
        self.added.as_ref().is_some_and(|added| added.is_dropped)
    }

    /// Resets an added frame for import into another run, where it must not start until a step adds
    /// it again. Until then it only keeps its number assigned to its key.
    #[must_use]
    pub fn reserved(mut self) -> FrameRecord {
        if let Some(added) = &mut self.added
            && let super::FrameContent::Call(call) = &mut added.content
        {
            // The flag refers to the failure of the call, which the reset discards.
            call.is_repeated = false;
        }
        FrameRecord {
            status: NodeStatus::Waiting,
            ..self
        }
    }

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
    /// The status of the composite that was opened last.
    composite_status: NodeStatus,
    /// The frames of that composite that have not been added.
    remaining: u32,
}

impl FrameCounts {
    /// Settles the remaining frames of the previous composite, and continues with this one.
    pub fn open(&mut self, composite: &NodeRecord) {
        self.counted = self.counts();
        self.composite_status = composite.status;
        self.remaining = composite.frame_count;
    }

    /// Adds frames of the open composite, and returns how many of them were counted. Frames beyond
    /// its `frame_count` are ignored: the reducer of a map has one after the items, but is no item.
    pub fn add(&mut self, status: NodeStatus, frames: u32) -> u32 {
        let frames = frames.min(self.remaining);
        self.remaining -= frames;
        self.counted.add(status, frames.into());
        frames
    }

    /// Passes over a dropped frame, which `frame_count` includes although it is no part of the result.
    pub fn omit_dropped(&mut self) {
        self.remaining = self.remaining.saturating_sub(1);
    }

    pub fn counts(&self) -> NodeCounts {
        let mut counts = self.counted;
        match self.composite_status {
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

    /// The index of the frame that would follow these.
    fn next_index(&self) -> Option<u32> {
        self.first_index.checked_add(self.count)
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
                added: None,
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
    /// The latest frame. It cannot be folded yet, because more of its nodes may follow.
    open_frame: Option<OpenFrame>,
    /// The equal frames before `open_frame`, which are held back because it may continue them.
    repeated: Option<RepeatedFrames>,
}

#[derive(Debug)]
struct OpenFrame {
    frame: FrameRecord,
    nodes: Vec<NodeRecord>,
}

impl FrameFolder {
    /// Takes the next entry, and appends to `out` what can no longer be folded.
    pub fn push(&mut self, entry: RunLogEntry, out: &mut Vec<RunLogEntry>) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.close_frame(out);
                self.open_frame = Some(OpenFrame {
                    frame,
                    nodes: Vec::new(),
                });
            }
            RunLogEntry::Node(node) => self.push_node(node, out),
            RunLogEntry::Repeated(repeated) => {
                self.close_frame(out);
                self.append(repeated, out);
            }
        }
    }

    /// Appends to `out` everything that is held back.
    pub fn finish(&mut self, out: &mut Vec<RunLogEntry>) {
        self.close_frame(out);
        self.flush_repeated(out);
    }

    fn push_node(&mut self, node: NodeRecord, out: &mut Vec<RunLogEntry>) {
        match &mut self.open_frame {
            Some(open) if is_in_frame(&node, &open.frame) => {
                if node.frame_count == 0 && open.nodes.len() < FOLDED_NODES_MAX {
                    open.nodes.push(node);
                    return;
                }
                // Frames that are large, or have nested frames, are never folded.
                if let Some(unfoldable) = self.open_frame.take() {
                    self.emit_unfolded(unfoldable, out);
                }
            }
            // A node outside the open frame ends the series of equal frames.
            _ => self.finish(out),
        }
        out.push(RunLogEntry::Node(node));
    }

    /// Emits a frame as it is, after the folded frames that precede it.
    fn emit_unfolded(&mut self, open: OpenFrame, out: &mut Vec<RunLogEntry>) {
        self.flush_repeated(out);
        out.push(RunLogEntry::Frame(open.frame));
        out.extend(open.nodes.into_iter().map(RunLogEntry::Node));
    }

    fn close_frame(&mut self, out: &mut Vec<RunLogEntry>) {
        let Some(open) = self.open_frame.take() else {
            return;
        };
        // A folded entry has no place for the keys of its frames.
        if open.frame.added.is_some() {
            return self.emit_unfolded(open, out);
        }
        // A shortcut for most frames of a large map. `fold` and `append` below would give the same
        // result, but copy every node.
        if let Some(repeated) = &mut self.repeated
            && continues_fold(repeated, &open.frame, &open.nodes)
        {
            repeated.count += 1;
            repeated.labels.push(open.frame.label);
            return;
        }

        match fold(&open.frame, &open.nodes) {
            Some(repeated) => self.append(repeated, out),
            None => self.emit_unfolded(open, out),
        }
    }

    /// Merges `next` into the frames that are held back, or else emits those and holds back `next`.
    fn append(&mut self, next: RepeatedFrames, out: &mut Vec<RunLogEntry>) {
        if let Some(repeated) = &mut self.repeated {
            let follows = repeated.composite == next.composite
                && repeated.next_index() == Some(next.first_index)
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
            out.extend(unfold_if_single(repeated));
        }
    }
}

/// Whether a frame continues a folded entry.
fn continues_fold(repeated: &RepeatedFrames, frame: &FrameRecord, nodes: &[NodeRecord]) -> bool {
    let Some((composite, index)) = composite_and_index(frame) else {
        return false;
    };
    // This frame has a label, and a folded entry has one for each of its frames or for none.
    let has_labels = !repeated.labels.is_empty();
    let has_room = repeated.labels.len() < FOLDED_FRAMES_MAX as usize;
    composite == &*repeated.composite
        && repeated.next_index() == Some(index)
        && has_labels
        && has_room
        && repeated.status == frame.status
        && repeated.nodes.len() == nodes.len()
        && nodes
            .iter()
            .zip(&repeated.nodes)
            .all(|(node, folded)| is_foldable(node) && matches_folded_node(node, frame, folded))
}

/// Whether a node of `frame` equals a folded node, whose path is relative.
fn matches_folded_node(node: &NodeRecord, frame: &FrameRecord, folded: &NodeRecord) -> bool {
    // Every field is named, so that a new one cannot be left out of the comparison.
    let NodeRecord {
        path,
        status,
        reason,
        attempts,
        end_index,
        outputs,
        exported,
        artifacts,
        metadata,
        frame_count,
        approval,
        wait_ended_at,
    } = node;
    *status == folded.status
        && *reason == folded.reason
        && *attempts == folded.attempts
        && *end_index == folded.end_index
        && *outputs == folded.outputs
        && *exported == folded.exported
        && *artifacts == folded.artifacts
        && *metadata == folded.metadata
        && *frame_count == folded.frame_count
        && *approval == folded.approval
        && *wait_ended_at == folded.wait_ended_at
        && relative_path(path, frame) == &*folded.path
}

/// Turns a folded entry of one frame back into that frame.
fn unfold_if_single(repeated: RepeatedFrames) -> Vec<RunLogEntry> {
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

/// `fit` for the node `each.3.fit`, which must be in `frame`.
fn relative_path<'a>(node_path: &'a str, frame: &FrameRecord) -> &'a str {
    &node_path[frame.path.len() + ".".len()..]
}

/// Splits `each.3` into `each` and 3. None if the key of the frame is not a number.
fn composite_and_index(frame: &FrameRecord) -> Option<(&str, u32)> {
    let (composite, key) = frame.path.rsplit_once('.')?;
    // A branch can be named `01` or `+1`. These parse as numbers, but would be unfolded as `1`.
    if key != "0" && key.starts_with(['0', '+']) {
        return None;
    }
    Some((composite, key.parse().ok()?))
}

/// The stored form of folded entries does not hold exported outputs.
fn is_foldable(node: &NodeRecord) -> bool {
    node.exported.is_empty()
}

/// Converts a frame to a folded entry of one; None if the frame cannot be folded.
fn fold(frame: &FrameRecord, nodes: &[NodeRecord]) -> Option<RepeatedFrames> {
    if !nodes.iter().all(is_foldable) {
        return None;
    }
    let (composite, first_index) = composite_and_index(frame)?;
    let nodes = nodes.iter().map(|node| NodeRecord {
        path: Arc::from(relative_path(&node.path, frame)),
        ..node.clone()
    });
    Some(RepeatedFrames {
        composite: composite.into(),
        first_index,
        count: 1,
        labels: vec![frame.label.clone()],
        status: frame.status,
        nodes: nodes.collect(),
    })
}

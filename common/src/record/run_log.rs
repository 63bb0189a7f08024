//! The nodes of a run as a stream of entries, in which equal frames are folded into one.

use std::sync::Arc;

use bincode::{Decode, Encode};

use super::{Counts, NodeRecord, NodeStatus, RunHold, RunRecord, RunStatus};
use crate::ids::{Digest, RunId};
use crate::limits::FOLDED_FRAMES_MAX;
use crate::time::WallTime;

/// A row of `ls`. For archived runs this is all that is kept outside the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunSummary {
    pub run_id: RunId,
    pub tag: String,
    /// The pipeline's name, or that of its file.
    pub pipeline: String,
    pub generation: u32,
    pub graph: Digest,
    pub status: RunStatus,
    pub hold: Option<RunHold>,
    pub reason: String,
    pub submitted: WallTime,
    /// The time of the first submission, if the run was retried since.
    pub first: Option<WallTime>,
    pub ended: Option<WallTime>,
    pub counts: Counts,
}

impl RunSummary {
    /// Whether this is a run of `pipeline`: its name, or its file name with or without the
    /// extension.
    pub fn is_of(&self, pipeline: &str) -> bool {
        let file = self.pipeline.rsplit('/').next().unwrap_or_default();
        let stem = file.strip_suffix(".yaml").or(file.strip_suffix(".yml"));
        *pipeline == self.pipeline || pipeline == file || stem == Some(pipeline)
    }

    pub fn of(record: &RunRecord, pipeline: &str) -> Self {
        RunSummary {
            run_id: record.run_id.clone(),
            tag: record.tag.clone(),
            pipeline: pipeline.to_owned(),
            generation: record.generation,
            graph: record.graph,
            status: record.status,
            hold: record.hold,
            reason: record.reason.clone(),
            submitted: record.submitted,
            first: match record.generation {
                // A rerun inherits the time in its context from the original run.
                0 => None,
                _ => record.context.first_submit_time,
            },
            ended: record.ended,
            counts: record.counts,
        }
    }
}

/// An entry in the stream of a run's nodes.
///
/// The order is depth first: a composite's node, then each of its frames followed by the nodes in
/// it. Readers need to remember only the path to the current entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RunLogEntry {
    Node(NodeRecord),
    Frame(FrameRecord),
    /// Several equal frames of one composite that has no composites inside.
    Alike(Alike),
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

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Alike {
    /// The path of the composite.
    pub composite: Arc<str>,
    pub first: u32,
    pub count: u32,
    /// One label for each frame, or none at all.
    pub labels: Vec<Arc<str>>,
    pub status: NodeStatus,
    /// The nodes of one frame; their paths are relative to it.
    pub nodes: Vec<NodeRecord>,
}

impl Alike {
    /// Checks the bounds of an entry that was read from outside: the number of frames, their last
    /// index and their labels.
    pub fn is_sound(&self) -> bool {
        self.count <= FOLDED_FRAMES_MAX
            && self.first.checked_add(self.count.saturating_sub(1)).is_some()
            && (self.labels.is_empty() || self.labels.len() == self.count as usize)
    }

    /// Returns each frame with its nodes under their full paths.
    pub fn spread(&self) -> impl Iterator<Item = (FrameRecord, Vec<NodeRecord>)> + '_ {
        (0..self.count).map(|place| {
            let path: Arc<str> = format!("{}.{}", self.composite, self.first + place).into();
            let nodes = self.nodes.iter().map(|node| NodeRecord {
                path: format!("{path}.{}", node.path).into(),
                ..node.clone()
            });
            let nodes = nodes.collect();
            let label = self.labels.get(place as usize).cloned().unwrap_or_else(|| "".into());
            (FrameRecord { path, label, status: self.status }, nodes)
        })
    }
}

/// Calls `visit` with every frame and node of an entry, folded ones included.
pub fn spread<E>(
    entry: RunLogEntry,
    visit: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
) -> Result<(), E> {
    let RunLogEntry::Alike(alike) = entry else { return visit(entry) };
    for (frame, nodes) in alike.spread() {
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
pub struct Folder {
    frame: Option<(FrameRecord, Vec<NodeRecord>)>,
    alike: Option<Alike>,
}

impl Folder {
    /// Takes the next entry, and appends to `out` what can no longer be folded.
    pub fn push(&mut self, entry: RunLogEntry, out: &mut Vec<RunLogEntry>) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.close_frame(out);
                self.frame = Some((frame, Vec::new()));
            }
            RunLogEntry::Node(node) => match &mut self.frame {
                Some((frame, nodes)) if is_in(&node, frame) && node.frames == 0 => nodes.push(node),
                Some((frame, _)) if is_in(&node, frame) => {
                    self.spill(out);
                    out.push(RunLogEntry::Node(node));
                }
                _ => {
                    self.finish(out);
                    out.push(RunLogEntry::Node(node));
                }
            },
            RunLogEntry::Alike(alike) => {
                self.close_frame(out);
                self.append(alike, out);
            }
        }
    }

    pub fn finish(&mut self, out: &mut Vec<RunLogEntry>) {
        self.close_frame(out);
        out.extend(self.alike.take().map(unfold_single).into_iter().flatten());
    }

    /// Gives up folding the open frame, because it holds a composite.
    fn spill(&mut self, out: &mut Vec<RunLogEntry>) {
        out.extend(self.alike.take().map(unfold_single).into_iter().flatten());
        if let Some((frame, nodes)) = self.frame.take() {
            out.push(RunLogEntry::Frame(frame));
            out.extend(nodes.into_iter().map(RunLogEntry::Node));
        }
    }

    fn close_frame(&mut self, out: &mut Vec<RunLogEntry>) {
        let Some((frame, mut nodes)) = self.frame.take() else { return };
        if let Some(alike) = &mut self.alike
            && is_next(alike, &frame, &mut nodes)
        {
            alike.count += 1;
            return alike.labels.push(frame.label);
        }
        match fold(&frame, &nodes) {
            Some(alike) => self.append(alike, out),
            None => {
                self.frame = Some((frame, nodes));
                self.spill(out);
            }
        }
    }

    fn append(&mut self, next: Alike, out: &mut Vec<RunLogEntry>) {
        if let Some(alike) = &mut self.alike {
            let follows = alike.composite == next.composite
                && alike.first.checked_add(alike.count) == Some(next.first)
                && alike.count.saturating_add(next.count) <= FOLDED_FRAMES_MAX
                && alike.labels.is_empty() == next.labels.is_empty();
            if follows && alike.status == next.status && alike.nodes == next.nodes {
                alike.count += next.count;
                alike.labels.extend(next.labels);
                return;
            }
        }
        out.extend(self.alike.replace(next).map(unfold_single).into_iter().flatten());
    }
}

/// Whether a frame continues a folded entry. Most frames of a large map do, so the check copies
/// nothing.
fn is_next(alike: &Alike, frame: &FrameRecord, nodes: &mut [NodeRecord]) -> bool {
    let key = frame.path.strip_prefix(&*alike.composite).and_then(|rest| rest.strip_prefix('.'));
    let number = key.filter(|key| !key.starts_with(['0', '+'])).and_then(|key| key.parse().ok());
    let is_same = |(node, known): (&mut NodeRecord, &NodeRecord)| {
        let path = std::mem::replace(&mut node.path, known.path.clone());
        let is_same = node == known && path[frame.path.len() + 1..] == *known.path;
        node.path = path;
        is_same && node.exported.is_empty()
    };
    number.is_some_and(|number| alike.first.checked_add(alike.count) == Some(number))
        && (1..FOLDED_FRAMES_MAX as usize).contains(&alike.labels.len())
        && (alike.status, alike.nodes.len()) == (frame.status, nodes.len())
        && nodes.iter_mut().zip(&alike.nodes).all(is_same)
}

/// Turns a folded entry of one frame back into that frame.
fn unfold_single(alike: Alike) -> Vec<RunLogEntry> {
    if alike.count != 1 {
        return vec![RunLogEntry::Alike(alike)];
    }
    let mut entries = Vec::with_capacity(1 + alike.nodes.len());
    for (frame, nodes) in alike.spread() {
        entries.push(RunLogEntry::Frame(frame));
        entries.extend(nodes.into_iter().map(RunLogEntry::Node));
    }
    entries
}

fn is_in(node: &NodeRecord, frame: &FrameRecord) -> bool {
    node.path.strip_prefix(&*frame.path).and_then(|rest| rest.strip_prefix('.')).is_some()
}

/// Converts a frame to a folded entry of one; None if its key is not a number, or if a node has
/// exported outputs, which the stored form of folded entries does not hold.
fn fold(frame: &FrameRecord, nodes: &[NodeRecord]) -> Option<Alike> {
    if nodes.iter().any(|node| !node.exported.is_empty()) {
        return None;
    }
    let (composite, key) = frame.path.rsplit_once('.')?;
    // A branch can be named like a number, and its name must survive.
    let first: u32 = key.parse().ok().filter(|number: &u32| number.to_string() == key)?;
    let name = |node: &NodeRecord| Arc::from(&node.path[frame.path.len() + 1..]);
    let nodes = nodes.iter().map(|node| NodeRecord { path: name(node), ..node.clone() });
    Some(Alike {
        composite: composite.into(),
        first,
        count: 1,
        labels: vec![frame.label.clone()],
        status: frame.status,
        nodes: nodes.collect(),
    })
}

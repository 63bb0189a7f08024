//! The steps that run again: the causes of a failure, and everything downstream of them.

use std::collections::BTreeSet;

use dagmar_common::graph::{Graph, NodeKind};
use dagmar_common::ids::{CompositeNo, NodeNo, SectionNo};

use dagmar_common::record::NodeStatus;

use super::ends::{End, Ends};
use super::{Changes, RerunSet};
use crate::rules::behind_fail;
use dagmar_common::record::retry::RetrySelection;

/// Which steps are retried besides those selected by name. Cancelled steps always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Causes {
    Cancelled,
    Failed,
    AllFailed,
}

struct Search<'a> {
    graph: &'a Graph,
    ends: &'a Ends,
    named: BTreeSet<&'a str>,
    changes: Option<&'a Changes>,
    again: RerunSet,
}

/// Returns what runs again; None if nothing is left to run, not even an unstarted item.
pub(super) fn again(
    graph: &Graph,
    selection: &RetrySelection,
    ends: &Ends,
    changes: Option<&Changes>,
) -> Option<RerunSet> {
    let (causes, named) = match selection {
        RetrySelection::Failed => (Causes::Failed, BTreeSet::new()),
        RetrySelection::AllFailed => (Causes::AllFailed, BTreeSet::new()),
        RetrySelection::Named(paths) => {
            (Causes::Cancelled, paths.iter().map(String::as_str).collect())
        }
    };
    let mut search = Search { graph, ends, named, changes, again: RerunSet::default() };
    search.frame(SectionNo(0), &[], causes).then_some(search.again)
}

impl Search<'_> {
    /// Looks at one frame; true if something in it runs again.
    fn frame(&mut self, number: SectionNo, indices: &[u32], causes: Causes) -> bool {
        let (graph, ends) = (self.graph, self.ends);
        let section = graph.section(number);
        let path = |node: NodeNo| graph.path(number, node, indices);
        let led_to_fail = self.led_to_fail(number, indices);
        let (mut sources, mut again) = (Vec::new(), BTreeSet::new());
        for node in section.nodes().filter(|node| !section.kind(*node).is_terminal()) {
            let path = path(node);
            let is_unhandled = || !section.has_on_failure(node) || led_to_fail.contains(&node);
            let is_cause = match ends.of(&path) {
                End::Cancelled => true,
                // Only by name: the task may have run, and must not run twice.
                End::Stopped => !graph.runs_once(section.kind(node)),
                End::Failed => match causes {
                    Causes::Cancelled => false,
                    Causes::Failed => is_unhandled(),
                    Causes::AllFailed => true,
                },
                // Only by name: the task must not be started twice automatically.
                End::Unknown | End::Succeeded | End::Skipped => false,
            };
            let is_changed = self.changes.is_some_and(|changes| changes.is_changed(&path));
            let is_named = self.named.contains(&*path) || is_changed && !ends.is_done_once(&path);
            let is_source = match section.kind(node) {
                NodeKind::Composite(composite) if !is_named => {
                    self.composite(composite, &path, indices, is_cause, causes)
                }
                _ => is_cause || is_named,
            };
            if is_source {
                sources.push(node);
            }
            // A composite with items to keep is only opened again.
            if is_named || (is_cause && !matches!(section.kind(node), NodeKind::Composite(_))) {
                again.insert(node);
            }
        }
        let has_sources = !sources.is_empty();
        // Closing steps come after everything that runs again.
        let closing = graph.conditions.iter().filter(|condition| {
            has_sources && condition.section == number && condition.ends_section
        });
        let mut reached = again.clone();
        let closing = closing.map(|condition| condition.node);
        sources.extend(closing.filter(|node| reached.insert(*node)));
        while let Some(node) = sources.pop() {
            let targets = section.edges(node).targets.iter();
            sources.extend(targets.copied().filter(|target| reached.insert(*target)));
        }
        // A step that must not run twice keeps its result, whatever ran before it.
        again.extend(reached.into_iter().filter(|node| !ends.is_done_once(&path(*node))));
        let is_composite = |node: &NodeNo| matches!(section.kind(*node), NodeKind::Composite(_));
        self.again.reopens_composites |= again.iter().any(is_composite);
        self.again.paths.extend(again.into_iter().map(|node| path(node).into()));
        has_sources
    }

    /// Looks into the frames of a composite; true if it runs again, if only in part.
    fn composite(
        &mut self,
        composite: CompositeNo,
        path: &str,
        indices: &[u32],
        is_cause: bool,
        causes: Causes,
    ) -> bool {
        let composite = self.graph.composite(composite);
        let is_changed = self.changes.is_some_and(|changes| changes.is_partly_changed(path));
        // Cancelled: some frames never began. Failed without frames: its parameter was missing.
        let mut is_source = is_changed
            || is_cause
                && (self.ends.of(path) == End::Cancelled
                    || self.ends.frames(path).next().is_none());
        let ends = self.ends;
        let frames = ends.frames(path).flat_map(|key| {
            composite.frames(key).into_iter().map(move |(frame, body)| (key, frame, body))
        });
        for (key, frame, body) in frames {
            let indices: Vec<u32> = indices.iter().copied().chain([frame]).collect();
            let item = format!("{path}.{key}");
            let runs_again = if self.named.contains(&*item) {
                // A frame without a failure runs again as a whole.
                if !self.frame(body, &indices, Causes::Failed) {
                    self.again.paths.insert(item.into());
                    self.again.reopens_composites = true;
                }
                true
            } else if is_cause || causes == Causes::AllFailed {
                self.frame(body, &indices, causes)
            } else {
                !self.named.is_empty() && self.frame(body, &indices, Causes::Cancelled)
            };
            is_source |= runs_again;
            if runs_again && composite.is_loop() {
                let first = self.again.loops.entry(path.into()).or_insert(frame);
                *first = frame.min(*first);
            }
        }
        if let Some(reducer) = composite.reducer().filter(|_| is_source) {
            self.again.paths.insert(format!("{path}.{}", composite.key(0, reducer)).into());
        }
        is_source
    }

    /// The nearest failed steps upstream of each reached `fail`, following taken edges backwards.
    fn led_to_fail(&self, number: SectionNo, indices: &[u32]) -> BTreeSet<NodeNo> {
        let section = self.graph.section(number);
        behind_fail(section, |node| match self.ends.of(&self.graph.path(number, node, indices)) {
            End::Succeeded => NodeStatus::Succeeded,
            End::Failed | End::Unknown => NodeStatus::Failed,
            End::Skipped => NodeStatus::Skipped,
            End::Cancelled | End::Stopped => NodeStatus::Cancelled,
        })
    }
}

//! Progress of a run's top-level steps.

use dagmar_common::graph::NodeKind;
use dagmar_common::ids::{Fence, NodeNo, SectionNo};
use dagmar_common::record::follow::StepProgress;
use dagmar_common::record::{Counts, NodeRecord, NodeStatus};

use super::RunningTrials;
use super::records::Source;
use crate::state::node::{NONE, PastNode, Why};
use crate::state::run::RunRow;

impl RunRow {
    /// The root's steps in order of declaration.
    pub(super) fn root_steps<'a>(
        &'a self,
        begun: Option<&'a RunningTrials>,
    ) -> impl Iterator<Item = StepProgress> + use<'a> {
        let section = self.graph.graph.root();
        let steps = section.nodes().filter(|no| !section.kind(*no).is_terminal());
        steps.map(move |no| self.step_progress(no, begun))
    }

    pub(super) fn root_len(&self) -> u64 {
        let section = self.graph.graph.root();
        section.nodes().filter(|no| !section.kind(*no).is_terminal()).count() as u64
    }

    fn step_progress(&self, no: NodeNo, begun: Option<&RunningTrials>) -> StepProgress {
        let section = self.graph.graph.root();
        let first = self.frames.get(0).first;
        let node = self.nodes.get(first + no.0);
        let (fence, facts) = (Fence(node.fence), PastNode::of(node));
        let is_group = matches!(section.kind(no), NodeKind::Composite(_)) && facts.group != NONE;
        let group = is_group.then(|| self.groups.get(facts.group));
        let trial = (facts.trials != NONE).then(|| self.trials.get(facts.trials));
        let is_leased = facts.status == NodeStatus::Leased && !is_group;
        let runs = is_leased && begun.is_none_or(|begun| begun.has(fence));
        let imported = self.imported(SectionNo(0), no, &[]);
        let earlier = imported.as_ref().map_or(0, NodeRecord::last_attempt);
        let kept = imported.filter(|_| facts.why == Why::Kept);
        let own = trial.map(|trial| {
            (earlier + u32::from(trial.number), trial.began, trial.status, trial.took)
        });
        let last = own.or_else(|| {
            let last = kept.as_ref()?.attempts.last()?;
            Some((last.number, last.began, last.status, last.took))
        });
        let reason = match kept {
            Some(kept) => kept.reason,
            None => self.reason(Source::Open { first }, SectionNo(0), no, &facts, &[]).into(),
        };
        StepProgress {
            name: section.name(no).into(),
            status: if is_leased && !runs { NodeStatus::Ready } else { facts.status },
            // A lost attempt has the same number as the next one.
            attempt: match last {
                _ if runs => earlier + u32::from(node.failed) + 1,
                last => last.map_or(0, |(number, ..)| number),
            },
            began: match last {
                _ if runs => begun.and_then(|begun| begun.at(fence)),
                last => last.map(|(_, began, ..)| began),
            },
            took: last
                .filter(|(.., status, _)| facts.status.has_ended() && status.has_duration())
                .map(|(.., took)| took),
            frames: group.map_or(0, |group| group.frames()),
            frames_ended: group.map_or(0, |group| group.ended.min(group.frames())),
            counts: group.map_or_else(Counts::default, |group| group.counts),
            reason,
        }
    }
}

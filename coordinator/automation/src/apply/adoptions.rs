//! The command that marks a range of partitions as built, or takes that back.

use dagmar_interpreter::state::budget::Threshold;
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::exceeded::LimitExceeded;
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::namespace::Namespace;

use super::AutomationTurn;
use crate::deployment::{Adoption, AdoptionAction, AdoptionChange, Adoptions, Moment};

impl AutomationTurn<'_> {
    pub(super) fn on_adoption(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        change: AdoptionChange,
    ) -> Result<Reply, Refusal> {
        let stamp = self.deployments[namespace].next_stamp();
        let pipeline = self.deployments[namespace]
            .get(name)
            .ok_or(PipelineRefusal::NotFound)?;
        // The change holds partition numbers, which mean other times after a reset.
        let mut replaced = change.replaced.iter();
        if pipeline.reset > change.seen
            || !replaced.all(|periods| pipeline.may_replace(periods, change.seen))
        {
            return Err(PipelineRefusal::ConcurrentChange.into());
        }

        let before = &pipeline.adoptions;
        let after = match change.action {
            AdoptionAction::Undo => before.without(&change.ranges, stamp),
            AdoptionAction::Adopt { author, reason } => {
                let time = entry.wall;
                let adoption = Adoption {
                    author,
                    reason,
                    moment: Moment { stamp, time },
                };
                before.with(&change.ranges, &change.replaced, adoption)
            }
        };
        // A repeated proposal changes nothing.
        if after.partition_count() == before.partition_count() && change.replaced.is_empty() {
            return Ok(Reply::Done);
        }
        if after.range_count() > self.runs.ruleset.adopted_ranges as usize {
            return Err(PipelineRefusal::TooManyAdoptions.into());
        }
        self.check_room_for_adoptions(namespace, before, &after)?;

        self.deployments[namespace].change(name, |pipeline, _| {
            pipeline.set_adoptions(after);
            for partitions in &change.replaced {
                pipeline.failures.forget(partitions);
            }
        });
        Ok(Reply::Done)
    }

    /// Adopted partitions take no room, but count like built ones: the leader evaluates each.
    fn check_room_for_adoptions(
        &self,
        namespace: &Namespace,
        before: &Adoptions,
        after: &Adoptions,
    ) -> Result<(), LimitExceeded> {
        let added = after
            .partition_count()
            .saturating_sub(before.partition_count());
        self.check_room_for_rows(namespace, added)?;
        match after.footprint().saturating_sub(before.footprint()) {
            0 => Ok(()),
            bytes => self.runs.check_room(namespace, bytes, Threshold::RefuseAll),
        }
    }
}

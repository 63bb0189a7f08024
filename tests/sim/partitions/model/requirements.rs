//! What the current version requires of the latest build of a partition, beyond the inputs that the
//! build had at its start.
//!
//! Such an input counts as read if it had been built by then. Nobody knows what an adopted partition
//! has read, or what corresponds to the inputs from before a reset, so there only later builds matter.

use super::{Answer, Build, BuildNo, Data, Model, Outcome};
use crate::partitions::definition::{Name, Partition};

/// How a build compares with the inputs that it has not recorded.
#[derive(Clone, Debug, Default)]
pub(super) struct AddedInputs {
    /// Whether one of them has been built since.
    pub has_changed: Answer,
    /// Whether it was made without one of them.
    pub is_lacking: Answer,
    /// The builds that it counts as having read, each with how certain that is.
    pub read: Vec<(BuildNo, Answer)>,
}

impl Model {
    pub fn has_added_input(&self, partition: Partition) -> bool {
        self.latest(partition).is_some_and(|latest| {
            let added = self.added_inputs(latest.build);
            added.has_changed.or(added.is_lacking) == Answer::Yes
        })
    }

    /// Empty unless this is the latest build of a partition.
    pub(super) fn added_inputs(&self, number: BuildNo) -> AddedInputs {
        let mut added = AddedInputs::default();
        let build = &self.builds[number];
        let Data::Partition(partition) = build.data else {
            return added;
        };
        if self
            .latest(partition)
            .is_none_or(|latest| latest.build != number)
        {
            return added;
        }

        let inputs = self.inputs(partition);
        // Its first generation may have been no build, because it ran early.
        if build.is_retry && inputs.differs_from(&build.inputs) {
            added.has_changed = Answer::Either;
        }
        for data in inputs.upstream.keys() {
            if let Data::Whole(name) = *data {
                added.is_lacking = added.is_lacking.or(self.lacks_result(build, name));
            }
        }
        for input in self.selected_by(&inputs) {
            if !build.inputs.upstream.contains_key(&Data::Partition(input)) {
                self.compare_added(build, input, &mut added);
            }
        }
        added
    }

    fn lacks_result(&self, build: &Build, name: Name) -> bool {
        let results = self.builds_of(Data::Whole(name)).iter();
        let mut successes = results.filter_map(|result| self.builds[*result].succeeded);
        !build.is_adoption()
            && !build.read_pipelines.contains(name)
            && !successes.any(|moment| moment.order < build.first_started)
    }

    fn compare_added(&self, build: &Build, input: Partition, added: &mut AddedInputs) {
        let upstream = &self.pipelines[input.pipeline];
        let was_reset = build.read_pipelines.contains(input.pipeline)
            && upstream.created.order > build.started.order;
        let is_assumed = build.is_adoption() || was_reset;
        // The engine may also count a partition that nothing needs, such as a failed one of a
        // removed key, or one whose adoption was undone.
        let is_needed = Answer::Either.or(self.exists(input));
        let was_ever_adopted = upstream.adopted_at.contains_key(&input);

        let Some(latest) = self.latest(input) else {
            let is_missing = self.exists(input) && !is_assumed;
            added.is_lacking = added
                .is_lacking
                .or(is_missing)
                .or(Answer::Either.and(was_ever_adopted));
            return;
        };
        let other = &self.builds[latest.build];
        let is_later = other.changed > build.first_started;
        if is_later && !other.is_adoption() {
            let may_be_repetition = other.extract != latest.build;
            let is_change = Answer::Either.or(!may_be_repetition);
            added.has_changed = added.has_changed.or(is_change.and(is_needed));
        } else if !is_assumed && (is_later || latest.outcome != Outcome::Succeeded) {
            added.is_lacking = added.is_lacking.or(is_needed);
        } else {
            added.read.push((latest.build, is_needed));
        }
        if other.is_adoption() && is_later {
            added.is_lacking = added.is_lacking.or(Answer::Either);
        }
    }

    /// Whether a deploy has added a partition without data to those that a build has selected. If
    /// the build is the latest of its partition and still needs it, [`Self::added_inputs`] insists.
    pub(super) fn lacks_added_key(&self, build: &Build) -> Answer {
        let mut selected = self.selected_by(&build.inputs).into_iter();
        let is_lacking = selected.any(|input| {
            self.exists(input)
                && !build.inputs.upstream.contains_key(&Data::Partition(input))
                && !super::is_success(self.latest(input))
        });
        Answer::Either.and(is_lacking)
    }
}

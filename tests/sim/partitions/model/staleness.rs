//! When a build is stale, and when `refresh` may replace it.
//!
//! A build is stale if an upstream partition was rebuilt or adopted, or if its version or a result that it has
//! read was rolled back, was invalidated or is stale. A partition is also stale if it lacks one of
//! the `requirements` of the current version. Nothing else makes it stale: neither new code, nor a
//! moved alias, nor the removal of a run.

use std::ops::Not;

use dagmar_types::collections::SortedSet;

use super::{Alert, Build, BuildNo, Data, Inputs, Model, Outcome, Version, is_success};
use crate::partitions::calendar::Time;
use crate::partitions::definition::{Name, Partition};

/// `Either` leaves the choice to the engine, where both answers are harmless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    #[default]
    No,
    Either,
    Yes,
}

impl Answer {
    pub fn and(self, other: impl Into<Answer>) -> Answer {
        self.min(other.into())
    }

    pub fn or(self, other: impl Into<Answer>) -> Answer {
        self.max(other.into())
    }

    fn any(answers: impl Iterator<Item = Answer>) -> Answer {
        answers.max().unwrap_or_default()
    }
}

impl From<bool> for Answer {
    fn from(is_true: bool) -> Answer {
        if is_true { Answer::Yes } else { Answer::No }
    }
}

impl Not for Answer {
    type Output = Answer;

    fn not(self) -> Answer {
        match self {
            Answer::No => Answer::Yes,
            Answer::Either => Answer::Either,
            Answer::Yes => Answer::No,
        }
    }
}

/// Who judges a build. Only the leader has calendars.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Observer {
    Leader,
    Log,
}

/// Both have an answer for each build.
struct Staleness {
    of_partitions: Vec<Answer>,
    of_results: Vec<Answer>,
}

impl Model {
    /// Whether each build of the history is stale.
    pub(super) fn staleness(&self) -> Vec<Answer> {
        let builds = self.builds.iter();
        let own = builds.map(|build| self.is_outdated(build).or(self.has_bad_code(build)));
        self.spread_to_readers(own.collect(), Observer::Leader)
            .of_partitions
    }

    /// The same, as far as the log shows it.
    pub(super) fn recorded_staleness(&self) -> Vec<Answer> {
        let builds = self.builds.iter();
        let own = builds.map(|build| self.is_known_outdated(build).or(self.has_bad_code(build)));
        self.spread_to_readers(own.collect(), Observer::Log)
            .of_partitions
    }

    /// What would remain of that for exact results if somebody adopted every version that is rolled back.
    pub(super) fn staleness_after_adopting_versions(&self) -> Vec<Answer> {
        let builds = self.builds.iter();
        let own = builds.map(|build| self.is_known_outdated(build));
        self.spread_to_readers(own.collect(), Observer::Log)
            .of_results
    }

    /// Only the leader can judge added inputs. The log has its alert, which may lag behind.
    fn is_known_outdated(&self, build: &Build) -> Answer {
        let is_outdated = self.is_outdated(build);
        if self.is_alerted_as_stale(build) {
            is_outdated.or(Answer::Either)
        } else if build.is_adoption() && !build.is_forgotten {
            is_outdated.and(Answer::Either)
        } else {
            is_outdated
        }
    }

    fn is_alerted_as_stale(&self, build: &Build) -> bool {
        match build.data {
            Data::Partition(partition) => {
                !build.is_forgotten && self.was_alerted(partition, Alert::Stale)
            }
            Data::Whole(_) => false,
        }
    }

    /// Added inputs concern a partition, but not the readers of its exact result, which therefore
    /// go by `as_result`.
    fn spread_to_readers(&self, mut as_result: Vec<Answer>, observer: Observer) -> Staleness {
        let added = Vec::from_iter((0..self.builds.len()).map(|build| self.added_inputs(build)));
        let mut stale = as_result.clone();
        loop {
            let before = (stale.clone(), as_result.clone());
            for (number, build) in self.builds.iter().enumerate() {
                as_result[number] =
                    as_result[number].or(self.has_bad_source(build, &stale, &as_result));

                let added = &added[number];
                let read = added.read.iter();
                let is_outdated =
                    Answer::any(read.map(|(input, is_read)| stale[*input].and(*is_read)))
                        .or(added.has_changed)
                        .or(added.is_lacking);
                let is_seen = observer == Observer::Leader || self.is_alerted_as_stale(build);
                stale[number] = as_result[number].or(is_outdated.and(Answer::Either.or(is_seen)));
            }
            if stale == before.0 && as_result == before.1 {
                return Staleness {
                    of_partitions: stale,
                    of_results: as_result,
                };
            }
        }
    }

    /// The reasons that depend neither on a rollback nor on whether another build is stale.
    fn is_outdated(&self, build: &Build) -> Answer {
        let children = build.children.iter();
        let has_replaced_child = Answer::any(children.map(|child| self.is_replaced(*child)));
        build
            .is_flawed
            .or(self.has_differing_input(build))
            .or(!self.adopted_after(build).is_empty())
            .or(has_replaced_child)
            .or(build.is_overwritten)
            .or(self.lacks_added_key(build))
            .or(Answer::Either.and(self.shares_mark(build)))
    }

    /// An invalidation marks the runs that have used its results, with all their partitions.
    fn shares_mark(&self, build: &Build) -> bool {
        let mut visited = SortedSet::new();
        let mut pending = build.siblings.clone();
        while let Some(number) = pending.pop() {
            let other = &self.builds[number];
            if other.outcome == Outcome::Invalidated && !other.is_adoption() {
                return true;
            }
            if visited.insert(number) {
                pending.extend(other.sources().chain(other.parent));
                pending.extend(other.siblings.iter().chain(&other.forgotten));
            }
        }
        false
    }

    fn has_bad_source(&self, build: &Build, stale: &[Answer], as_result: &[Answer]) -> Answer {
        let inputs = build
            .inputs
            .partitions()
            .filter_map(|(_, read)| Some(read?.build));
        let partitions = inputs.chain(build.children.iter().copied());
        let results = build.results.iter();
        let mut answer = Answer::any(partitions.map(|source| self.is_bad(source, stale))).or(
            Answer::any(results.map(|result| self.is_bad_result(*result, as_result))),
        );
        // Only an invalidation has to follow these links.
        for other in build.forgotten.iter().chain(&build.parent) {
            answer = answer
                .or(stale[*other].and(Answer::Either))
                .or(self.builds[*other].outcome == Outcome::Invalidated);
        }
        answer
    }

    pub(super) fn is_bad(&self, build: BuildNo, stale: &[Answer]) -> Answer {
        stale[build].or(self.builds[build].outcome == Outcome::Invalidated)
    }

    pub(super) fn is_rolled_back(&self, build: &Build) -> bool {
        let name = build.data.pipeline();
        build
            .version
            .is_some_and(|number| self.is_bad_version((name, number)))
    }

    pub(super) fn is_bad_version(&self, (name, number): (Name, u32)) -> bool {
        let versions = self.versions.get(name);
        versions.is_some_and(|versions| versions.has_bad_builds(number))
    }

    fn has_bad_code(&self, build: &Build) -> bool {
        let mut inherited = build.bad_versions.iter();
        self.is_rolled_back(build) || inherited.any(|version| self.is_bad_version(*version))
    }

    /// The rolled-back versions that make a build stale, directly or through its sources.
    pub(super) fn bad_versions_behind(&self, number: BuildNo) -> SortedSet<(Name, u32)> {
        let mut versions = SortedSet::new();
        let mut visited = SortedSet::new();
        let mut pending = vec![number];
        while let Some(number) = pending.pop() {
            if visited.insert(number) {
                let build = &self.builds[number];
                versions.extend(build.version.map(|own| (build.data.pipeline(), own)));
                versions.extend(build.bad_versions.iter().copied());
                pending.extend(build.sources());
            }
        }
        versions.retain(|version| self.is_bad_version(*version));
        versions
    }

    fn has_differing_input(&self, build: &Build) -> Answer {
        let Data::Partition(partition) = build.data else {
            return Answer::No;
        };
        let mut answer = Answer::from(self.arrivals(partition).len() != build.inputs.arrivals);
        for (input, read) in self.needed_by(build) {
            answer = answer.or(self.has_changed(input, read));
        }
        // What remains are failures that the removal of their key had hidden.
        if !self.not_read_by(build).is_empty() {
            answer = answer.or(Answer::Either);
        }
        answer
    }

    /// Whether the partition of a build has other data by now.
    pub(super) fn is_replaced(&self, build: BuildNo) -> Answer {
        match self.builds[build].data {
            Data::Partition(partition) => self.has_changed(partition, Some(self.version(build))),
            Data::Whole(_) => Answer::No,
        }
    }

    pub(super) fn has_changed(&self, partition: Partition, read: Option<Version>) -> Answer {
        let latest = self.latest(partition);
        if latest == read || self.builds_of(Data::Partition(partition)).is_empty() {
            return Answer::No;
        }
        let Some((latest, read)) = latest.zip(read) else {
            return Answer::Yes;
        };

        // Parents run their children again and again. If each repetition had to count as a change,
        // two parents of one partition would never both be done.
        let old = &self.builds[read.build];
        let new = &self.builds[latest.build];
        let may_be_repetition = latest.build != read.build
            && latest.outcome != Outcome::Invalidated
            && new.extract == old.extract
            && (new.value.is_none() || new.value == old.value);
        if may_be_repetition {
            Answer::Either
        } else {
            Answer::Yes
        }
    }

    /// Whether `refresh` replaces the latest build of a partition, if that is within its window.
    pub(super) fn is_refreshed(
        &self,
        partition: Partition,
        number: BuildNo,
        stale: &[Answer],
    ) -> Answer {
        let build = &self.builds[number];
        // After a rollback, it is for a user to say which data is built again.
        let overwrites_bad_child =
            build
                .children
                .iter()
                .any(|child| match self.builds[*child].data {
                    Data::Partition(child) => self.is_built_by_rolled_back_version(child),
                    Data::Whole(_) => false,
                });
        if build.outcome == Outcome::Running
            || self.is_rolled_back(build)
            || overwrites_bad_child
            || self.has_referred_to_rolled_back(build)
        {
            return Answer::No;
        }
        let has_new_input = self
            .has_differing_input(build)
            .or(self.added_inputs(number).has_changed)
            .or(self.has_replacement_input(build).and(stale[number]));
        if has_new_input == Answer::No {
            return Answer::No;
        }

        let inputs = self.inputs(partition);
        let others = build.results.iter().chain(&build.children);
        let mut has_bad_result = Answer::any(others.map(|other| self.is_bad(*other, stale)));
        has_bad_result = has_bad_result.or(self.has_bad_code(build));
        for child in &build.children {
            has_bad_result = has_bad_result.or(self.is_replaced(*child));
        }
        has_new_input
            .and(inputs.have_succeeded())
            .and(self.without_results(partition).is_empty())
            .and(!has_stale_input(&inputs, stale))
            .and(!has_bad_result.and(Answer::Either))
    }

    /// Whether a build has read a result of a rolled-back version, other than from a dependency.
    fn has_referred_to_rolled_back(&self, build: &Build) -> bool {
        let upstream = &self.pipelines[build.data.pipeline()].definition.upstream;
        let mut results = build.results.iter().map(|result| &self.builds[*result]);
        results.any(|result| {
            let name = result.data.pipeline();
            let is_dependency = upstream.iter().any(|entry| entry.pipeline == name);
            // A deploy may have dropped the dependency. Its partitions were inputs all the same.
            let was_input = matches!(result.data, Data::Partition(_))
                && build.inputs.upstream.contains_key(&result.data);
            self.is_rolled_back(result) && !is_dependency && !was_input
        })
    }

    /// A newer success of a pipeline without partitions matters to a build that had no good one to
    /// read. So does the deploy of an upstream pipeline that did not exist.
    fn has_replacement_input(&self, build: &Build) -> Answer {
        let is_newer = |name: Name| {
            let result = self.latest_result(name, Time::MIN);
            let success = result.and_then(|result| self.builds[result.build].succeeded);
            let created = self.pipelines.get(name).map(|pipeline| pipeline.created);
            success
                .or(created)
                .is_some_and(|moment| moment.order > build.started.order)
        };

        let mut answer = Answer::No;
        for entry in &self.pipelines[build.data.pipeline()].definition.upstream {
            if let Some(read) = build.inputs.upstream.get(&Data::Whole(entry.pipeline))
                && is_newer(entry.pipeline)
            {
                let was_good = is_success(*read);
                answer = answer.or(Answer::Either).or(!was_good);
            }
        }
        answer
    }

    /// Whether a partition may be stale for a reason that a backfill need not remove, such as an
    /// alias that still points to a bad result.
    pub fn has_lasting_reason(&self, partition: Partition) -> bool {
        let stale = self.staleness();
        let mut pending = Vec::from_iter(self.latest(partition).map(|latest| latest.build));
        while let Some(number) = pending.pop() {
            let build = &self.builds[number];
            let mut results = build.results.iter().chain(&build.forgotten);
            if !build.children.is_empty()
                || results.any(|result| self.is_bad(*result, &stale) != Answer::No)
            {
                return true;
            }
            let inputs = build.inputs.partitions().filter_map(|(_, read)| read);
            for input in inputs {
                if self.is_replaced(input.build) != Answer::No
                    && self.latest_is_child(self.builds[input.build].data)
                {
                    return true;
                }
                if stale[input.build] != Answer::No {
                    pending.push(input.build);
                }
            }
        }
        false
    }

    fn latest_is_child(&self, data: Data) -> bool {
        let latest = self.builds_of(data).last();
        latest.is_some_and(|latest| self.builds[*latest].is_child)
    }
}

fn has_stale_input(inputs: &Inputs, stale: &[Answer]) -> Answer {
    let versions = inputs.upstream.values().flatten();
    Answer::any(versions.map(|version| stale[version.build]))
}

//! The rules for partitions, written as plainly as possible. This module is their specification.
//!
//! The model keeps every build that there has ever been, each with the explicit list of what it has
//! read. It answers every question by going through that history again. It imports nothing from the
//! engine, which keeps only the latest builds, and updates its answers as they change.

mod inputs;
mod old_runs;
mod requirements;
mod staleness;
mod versions;
mod warehouse;

use dagmar_types::collections::{SortedMap, SortedSet};

use self::inputs::Inputs;
pub use self::staleness::Answer;
use self::versions::Versions;
pub use self::warehouse::FromScratch;
use self::warehouse::Value;
use super::calendar::{DAY, Time};
use super::definition::{Definition, Name, Partition};

const DEFAULT_CATCH_UP: Time = 7 * DAY;

/// The position of a build in the history, which is in the order in which builds start.
pub type BuildNo = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Waiting,
    /// All its conditions hold, and `catch_up` counts from this time.
    Ready(Time),
    Running,
    Done,
    Stale,
    /// The engine may choose.
    DoneOrStale,
    Failed,
    /// It was due before the pipeline or its key was deployed, so nobody expects it.
    History,
    /// It did not start within `catch_up`.
    Missing,
    /// It is due, but its pipeline has no conditions that could start it.
    Manual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub status: Status,
    pub is_late: bool,
    /// Whether it starts by itself, once its pipeline is not paused and `max_runs` allows it.
    pub should_start: Answer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alert {
    Late,
    Missing,
    WaitsForHistory,
    Stale,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Running,
    Succeeded,
    Failed,
    Invalidated,
    /// A success of a pipeline without partitions that started before the reader's period ended.
    TooEarly,
}

/// What a run writes, and what another one can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    Partition(Partition),
    /// A pipeline that has no partitions, or is not deployed.
    Whole(Name),
}

/// The state in which a build has found one of its inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    build: BuildNo,
    outcome: Outcome,
}

/// Clocks can go back, so events also have an order of their own.
#[derive(Clone, Copy, Debug)]
struct Moment {
    order: u64,
    time: Time,
}

#[derive(Debug)]
struct Build {
    started: Moment,
    /// The order of the start of the first build of its run.
    first_started: u64,
    is_retry: bool,
    succeeded: Option<Moment>,
    /// The order of its start, its end or its invalidation, whichever came last.
    changed: u64,
    outcome: Outcome,
    data: Data,
    /// None for the adoption of a partition, which counts as given.
    version: Option<u32>,
    /// False after retention has removed its run, and for an adoption.
    has_run: bool,
    /// Stands for what it reads from the outside world, which differs for every build. Only a child
    /// finds the same as the build before it, or without partitions as every other child.
    extract: usize,
    /// What its steps have returned. It differs if they have found something else.
    result: Option<String>,
    /// The builds of the other partitions of its run.
    siblings: Vec<BuildNo>,
    /// The pipelines of its inputs, including those that have been removed or reset since.
    read_pipelines: SortedSet<Name>,
    inputs: Inputs,
    lacked_input: bool,
    /// The builds whose exact results it has read: through references, or from upstream pipelines
    /// without partitions.
    results: Vec<BuildNo>,
    children: Vec<BuildNo>,
    is_child: bool,
    parent: Option<BuildNo>,
    /// Its sources in pipelines that have been removed or reset.
    forgotten: Vec<BuildNo>,
    is_forgotten: bool,
    /// It lacked an input at its start, or was stale because of a pipeline that is now forgotten.
    is_flawed: Answer,
    /// The reproduction of an earlier run has written to its partition since.
    is_overwritten: bool,
    /// The rolled-back versions behind its forgotten results. It is stale until they are trusted.
    bad_versions: SortedSet<(Name, u32)>,
    /// What it has written, once it has succeeded.
    value: Option<Value>,
}

/// Since when the partitions with one key are expected.
#[derive(Clone, Copy, Debug)]
struct Expectation {
    deployed: Moment,
    first_start: Time,
}

#[derive(Debug)]
struct Pipeline {
    definition: Definition,
    expected: SortedMap<Option<Name>, Expectation>,
    known_keys: SortedSet<Option<Name>>,
    /// From when each key is required, unless the pipeline says otherwise.
    key_starts: SortedMap<Option<Name>, Time>,
    created: Moment,
    has_had_conditions: bool,
    conditions_changed: Time,
    builds: SortedMap<Data, Vec<BuildNo>>,
    /// Those that were adopted before their first build, if they have one.
    adopted: SortedMap<Partition, BuildNo>,
    /// When each partition was last adopted, even if that has been undone.
    adopted_at: SortedMap<Partition, Moment>,
    arrivals: SortedMap<Partition, Vec<Moment>>,
    /// When the first object appeared below the URL that is watched now.
    first_object: SortedMap<Partition, Time>,
    /// When all conditions of a partition first held.
    ready: SortedMap<Partition, Time>,
    alerted: SortedSet<(Partition, Alert)>,
}

#[derive(Debug, Default)]
pub struct Model {
    pipelines: SortedMap<Name, Pipeline>,
    versions: SortedMap<Name, Versions>,
    /// The pipelines that a release no longer contains.
    withdrawn: SortedSet<Name>,
    builds: Vec<Build>,
    events: u64,
    /// How often a backfill has recovered a removed result, and got another one.
    changed_recoveries: usize,
}

impl Data {
    pub fn pipeline(self) -> Name {
        match self {
            Data::Partition(partition) => partition.pipeline,
            Data::Whole(name) => name,
        }
    }
}

/// What can happen.
impl Model {
    /// A deploy takes effect `now`. What was due when it was `requested` is history.
    pub fn deploy(&mut self, new: Definition, requested: Time, now: Time) {
        self.versions.entry(new.name).or_default().add(new.clone());
        self.activate(new, requested, now);
    }

    /// Declares the versions after `target` bad. [`Self::return_to`] usually follows.
    pub fn roll_back(&mut self, name: Name, target: u32) {
        self.versions_mut(name).roll_back(target);
    }

    pub fn return_to(&mut self, name: Name, version: u32, requested: Time, now: Time) {
        let definition = self.versions_mut(name).select(version);
        self.activate(definition, requested, now);
    }

    pub fn adopt_version(&mut self, name: Name, version: u32) {
        self.versions_mut(name).adopt_version(version);
    }

    pub fn trust_current_version(&mut self, name: Name) {
        self.versions_mut(name).trust_current();
    }

    pub fn set_withdrawn(&mut self, name: Name, is_withdrawn: bool) {
        if is_withdrawn {
            self.withdrawn.insert(name);
        } else {
            self.withdrawn.remove(name);
            self.trust_current_version(name);
        }
    }

    pub fn remove(&mut self, name: Name) {
        self.forget(name);
        // Nobody can adopt its versions any more.
        for number in 0..self.builds.len() {
            let mut versions = self.builds[number].bad_versions.iter();
            let is_lasting = versions.any(|own| own.0 == name && self.is_bad_version(*own));
            let build = &mut self.builds[number];
            build.is_flawed = build.is_flawed.or(is_lasting);
            build.bad_versions.retain(|(pipeline, _)| *pipeline != name);
        }
        self.versions.remove(name);
        self.withdrawn.remove(name);
    }

    fn activate(&mut self, new: Definition, requested: Time, now: Time) {
        let old = self.definition(new.name);
        if old.is_some_and(|old| old.periods != new.periods) {
            self.forget(new.name);
        }
        let deployed = self.moment(now);
        let pipeline = self.pipelines.entry(new.name).or_insert_with(|| Pipeline {
            definition: new.clone(),
            expected: SortedMap::new(),
            known_keys: SortedSet::new(),
            key_starts: SortedMap::new(),
            created: deployed,
            has_had_conditions: false,
            conditions_changed: now,
            builds: SortedMap::new(),
            adopted: SortedMap::new(),
            adopted_at: SortedMap::new(),
            arrivals: SortedMap::new(),
            first_object: SortedMap::new(),
            ready: SortedMap::new(),
            alerted: SortedSet::new(),
        });

        let old = &pipeline.definition;
        let adds_to_keys =
            !pipeline.known_keys.is_empty() && !old.keys.is_empty() && !new.keys.is_empty();
        if old.schedule != new.schedule
            || old.upstream != new.upstream
            || old.needs_object != new.needs_object
        {
            pipeline.conditions_changed = now;
        }
        if new.has_conditions() && !pipeline.has_had_conditions {
            pipeline.has_had_conditions = true;
            pipeline.expected.clear();
            pipeline.key_starts.retain(|key, _| new.lists(*key));
        }
        if !new.needs_object {
            pipeline.first_object.clear();
        }

        let keys = new.partition_keys();
        pipeline
            .ready
            .retain(|partition, _| keys.contains(&partition.key));
        pipeline
            .alerted
            .retain(|(partition, alert)| keys.contains(&partition.key) || *alert == Alert::Stale);
        if let Some(periods) = new.periods {
            let mut all = periods.starting_with(new.from);
            let first = all.find(|period| new.due_time(*period) > requested);
            let first_start = first.expect("periods never end").start;
            let key_start = if adds_to_keys { first_start } else { Time::MIN };
            for key in keys {
                pipeline.known_keys.insert(key);
                pipeline.key_starts.entry(key).or_insert(key_start);
                let expectation = Expectation {
                    deployed,
                    first_start,
                };
                pipeline.expected.entry(key).or_insert(expectation);
            }
        }
        pipeline.definition = new;
    }

    /// Discards the records of a pipeline. What was built from it keeps its status.
    fn forget(&mut self, name: Name) {
        let stale = self.recorded_staleness();
        let stale_after_adopting_versions = self.staleness_after_adopting_versions();
        let numbers = 0..self.builds.len();
        let bad_versions = Vec::from_iter(numbers.map(|build| self.bad_versions_behind(build)));
        for number in 0..self.builds.len() {
            let build = &self.builds[number];
            let is_lost = |source: &BuildNo| self.builds[*source].data.pipeline() == name;
            let lost = Vec::from_iter(build.sources().filter(is_lost));

            let mut is_flawed = build.is_flawed;
            let mut inherited_versions: Vec<(Name, u32)> = Vec::new();
            for source in &lost {
                let is_bad = self.is_bad(*source, &stale);
                let is_whole = matches!(self.builds[*source].data, Data::Whole(_));
                if is_whole || build.results.contains(source) {
                    // The reader of an exact result knows its versions, so adopting one may still help.
                    is_flawed = is_flawed
                        .or(is_bad.and(Answer::Either))
                        .or(self.is_bad_result(*source, &stale_after_adopting_versions));
                    inherited_versions.extend(&bad_versions[*source]);
                } else {
                    is_flawed = is_flawed.or(is_bad);
                }
                if build.children.contains(source) {
                    is_flawed = is_flawed.or(self.is_replaced(*source));
                }
            }
            for (input, read) in self.needed_by(build) {
                if input.pipeline == name {
                    is_flawed = is_flawed.or(self.has_changed(input, read));
                }
            }

            if build.read_pipelines.contains(name) {
                is_flawed = is_flawed.or(self.lacks_added_key(build));
            }

            let adopted = self.adopted_after(build);
            is_flawed = is_flawed.or(adopted.iter().any(|input| input.pipeline == name));

            let build = &mut self.builds[number];
            if build.data.pipeline() == name {
                build.is_forgotten = true;
                is_flawed = stale[number];
            }
            build.is_flawed = is_flawed;
            build.bad_versions.extend(inherited_versions);
            build.inputs.forget(name);
            build.results.retain(|result| !lost.contains(result));
            build.children.retain(|child| !lost.contains(child));
            build.forgotten.extend(lost);
        }
        self.pipelines.remove(name);
    }

    pub fn object_arrives(&mut self, partition: Partition, now: Time) {
        let moment = self.moment(now);
        let pipeline = self.pipeline_mut(partition.pipeline);
        pipeline.first_object.entry(partition).or_insert(now);
        pipeline.arrivals.entry(partition).or_default().push(moment);
    }

    /// A run of the version `code` with the parameter `target` leaves the queue. It has a build for
    /// each entry of `data`, or none if it does not count.
    pub fn start(
        &mut self,
        data: &[Data],
        version: u32,
        code: &Definition,
        target: Name,
        now: Time,
    ) -> Vec<BuildNo> {
        if !data.iter().all(|data| self.counts(*data, target, now)) {
            return Vec::new();
        }
        let builds = Vec::from_iter(
            data.iter()
                .map(|data| self.start_build(*data, version, code, now)),
        );
        for number in &builds {
            let build = &mut self.builds[*number];
            build
                .siblings
                .extend(builds.iter().filter(|other| *other != number));
            assert!(
                builds.len() == 1 || !build.lacked_input,
                "a range starts although {:?} lacks an input",
                build.data
            );
        }
        builds
    }

    pub fn counts(&self, data: Data, target: Name, now: Time) -> bool {
        let Some(definition) = self.definition(data.pipeline()) else {
            return false;
        };
        let has_data = match data {
            Data::Whole(_) => true,
            Data::Partition(partition) => {
                definition.has_period(partition.period)
                    && self.can_be_built(partition)
                    && now >= partition.period.end
            }
        };
        has_data && target == definition.target
    }

    fn start_build(&mut self, data: Data, version: u32, code: &Definition, now: Time) -> BuildNo {
        let definition = &self.pipelines[data.pipeline()].definition;
        let inputs = match data {
            Data::Whole(_) => Inputs::default(),
            Data::Partition(partition) => self.inputs(partition),
        };

        // Its inputs are those of the current version, which the code of another need not read.
        let has_other_inputs = code.upstream != definition.upstream;
        let mut results = Vec::new();
        for (input, read) in &inputs.upstream {
            if let (Data::Whole(name), Some(read)) = (input, read)
                && code.upstream.iter().any(|entry| entry.pipeline == *name)
            {
                results.push(read.build);
            }
        }
        let lacked_input = !inputs.have_succeeded();

        let number = self.add_build(data, now);
        let build = &mut self.builds[number];
        build.version = Some(version);
        build.has_run = true;
        build.read_pipelines = inputs.pipelines();
        build.inputs = inputs;
        build.results = results;
        build.lacked_input = lacked_input;
        build.is_flawed = Answer::Either.and(has_other_inputs).or(lacked_input);

        let pipeline = self.pipeline_mut(data.pipeline());
        pipeline.builds.entry(data).or_default().push(number);
        if let Data::Partition(partition) = data {
            self.retract_stale_alert(partition);
        }
        number
    }

    fn add_build(&mut self, data: Data, now: Time) -> BuildNo {
        let started = self.moment(now);
        let number = self.builds.len();
        self.builds.push(Build {
            started,
            first_started: started.order,
            is_retry: false,
            succeeded: None,
            changed: started.order,
            outcome: Outcome::Running,
            data,
            version: None,
            has_run: false,
            extract: number,
            result: None,
            siblings: Vec::new(),
            read_pipelines: SortedSet::new(),
            inputs: Inputs::default(),
            lacked_input: false,
            results: Vec::new(),
            children: Vec::new(),
            is_child: false,
            parent: None,
            forgotten: Vec::new(),
            is_forgotten: false,
            is_flawed: Answer::No,
            is_overwritten: false,
            bad_versions: SortedSet::new(),
            value: None,
        });
        number
    }

    /// Returns false if the partition is built or adopted already, and so stays as it is.
    pub fn adopt(&mut self, partition: Partition, now: Time) -> bool {
        if self.latest(partition).is_some() {
            return false;
        }
        let number = self.add_build(Data::Partition(partition), now);
        self.builds[number].inputs.arrivals = self.arrivals(partition).len();
        self.succeed(number, now);
        let moment = self.builds[number].started;
        let pipeline = self.pipeline_mut(partition.pipeline);
        pipeline.adopted.insert(partition, number);
        pipeline.adopted_at.insert(partition, moment);
        true
    }

    /// Returns false if the partition is not adopted, or has been built since.
    pub fn undo_adoption(&mut self, partition: Partition) -> bool {
        if !self.builds_of(Data::Partition(partition)).is_empty() {
            return false;
        }
        let Some(adoption) = self
            .pipeline_mut(partition.pipeline)
            .adopted
            .remove(&partition)
        else {
            return false;
        };
        self.builds[adoption].outcome = Outcome::Invalidated;
        true
    }

    pub fn remove_run(&mut self, build: BuildNo) {
        self.builds[build].has_run = false;
    }

    /// A backfill has just started this build. If the run before it was removed, it may only be
    /// recovering that result, and then finds the same in the outside world.
    pub fn start_in_backfill(&mut self, build: BuildNo) {
        if let [.., previous, _] = *self.builds_of(self.builds[build].data)
            && !self.builds[previous].has_run
        {
            self.builds[build].extract = self.builds[previous].extract;
        }
    }

    /// A run that has just started is the child of another. A run that does not count has no
    /// builds, and the model knows nothing of it.
    pub fn link(&mut self, parents: &[BuildNo], child: Option<BuildNo>) {
        if let Some(child) = child {
            let data = self.builds[child].data;
            self.builds[child].extract = match (data, self.builds_of(data)) {
                (Data::Whole(_), _) => usize::MAX,
                (_, [.., previous, _]) => self.builds[*previous].extract,
                _ => child,
            };
            let build = &mut self.builds[child];
            build.is_child = true;
            build.parent = parents.first().copied();
            build.is_flawed = build.is_flawed.or(Answer::Either.and(parents.is_empty()));
        }
        for parent in parents {
            let build = &mut self.builds[*parent];
            build.children.extend(child);
            build.is_flawed = build.is_flawed.or(Answer::Either.and(child.is_none()));
        }
    }

    /// A reference of a build is resolved. Each partition of a range uses only its own part of the
    /// results of upstream partitions.
    pub fn read_result(&mut self, reader: BuildNo, result: BuildNo, is_upstream: bool) {
        let data = self.builds[result].data;
        let is_forgotten = self.builds[result].is_forgotten;
        let build = &mut self.builds[reader];
        if is_upstream && !build.siblings.is_empty() && !build.inputs.upstream.contains_key(&data) {
            return;
        }
        if is_forgotten {
            build.forgotten.push(result);
        } else {
            build.results.push(result);
        }
    }

    /// Call it before [`Self::succeed`]. A child is trusted to repeat its data, whatever it returns.
    pub fn set_result(&mut self, number: BuildNo, result: Option<String>) {
        let build = &self.builds[number];
        if let [.., previous, _] = *self.builds_of(build.data)
            && !build.is_child
            && build.extract != number
            && self.builds[previous].result != result
        {
            self.builds[number].extract = number;
            self.changed_recoveries += 1;
        }
        self.builds[number].result = result;
    }

    pub fn changed_recoveries(&self) -> usize {
        self.changed_recoveries
    }

    pub fn succeed(&mut self, build: BuildNo, now: Time) {
        self.builds[build].value = Some(self.value_of(&self.builds[build]));
        self.builds[build].succeeded = Some(self.moment(now));
        self.set_outcome(build, Outcome::Succeeded);
    }

    /// A build fails, or is cancelled.
    pub fn fail(&mut self, build: BuildNo) {
        self.set_outcome(build, Outcome::Failed);
    }

    pub fn invalidate(&mut self, build: BuildNo) {
        self.set_outcome(build, Outcome::Invalidated);
    }

    fn set_outcome(&mut self, number: BuildNo, outcome: Outcome) {
        let build = &mut self.builds[number];
        if build.outcome != outcome {
            self.events += 1;
            build.changed = self.events;
            build.outcome = outcome;
        }
    }

    /// A leader has seen a partition ready. Its `catch_up` never starts again.
    pub fn notice_ready(&mut self, partition: Partition, since: Time) {
        self.pipeline_mut(partition.pipeline)
            .ready
            .entry(partition)
            .or_insert(since);
    }

    pub fn raise(&mut self, partition: Partition, alert: Alert) {
        self.pipeline_mut(partition.pipeline)
            .alerted
            .insert((partition, alert));
    }

    /// The partition is alerted again when it next becomes stale.
    pub fn retract_stale_alert(&mut self, partition: Partition) {
        let pipeline = self.pipeline_mut(partition.pipeline);
        pipeline.alerted.remove(&(partition, Alert::Stale));
    }

    /// Takes back what a clock that was ahead has noticed about the periods from `start` on.
    pub fn retract(&mut self, name: Name, start: Time) {
        let pipeline = self.pipeline_mut(name);
        pipeline
            .ready
            .retain(|partition, _| partition.period.start < start);
        pipeline
            .alerted
            .retain(|(partition, _)| partition.period.start < start);
    }

    fn moment(&mut self, time: Time) -> Moment {
        self.events += 1;
        Moment {
            order: self.events,
            time,
        }
    }

    fn pipeline_mut(&mut self, name: Name) -> &mut Pipeline {
        self.pipelines.get_mut(name).expect("it is deployed")
    }

    fn versions_mut(&mut self, name: Name) -> &mut Versions {
        self.versions.get_mut(name).expect("it is deployed")
    }
}

/// What follows from it.
impl Model {
    pub fn definition(&self, name: &str) -> Option<&Definition> {
        Some(&self.pipelines.get(name)?.definition)
    }

    pub fn is_withdrawn(&self, name: Name) -> bool {
        self.withdrawn.contains(name)
    }

    pub fn may_run(&self, name: Name, version: u32) -> bool {
        self.versions
            .get(name)
            .is_none_or(|versions| versions.may_run(version))
    }

    pub fn may_resume(&self, name: Name) -> bool {
        !self.versions[name].is_current_bad()
    }

    pub fn is_built(&self, partition: Partition) -> bool {
        self.latest(partition).is_some()
    }

    pub fn is_built_by_rolled_back_version(&self, partition: Partition) -> bool {
        let latest = self.latest(partition);
        latest.is_some_and(|latest| self.is_rolled_back(&self.builds[latest.build]))
    }

    /// The latest build of a partition with all that it rests on, to explain a failure.
    pub fn describe(&self, partition: Partition) -> String {
        let stale = self.staleness();
        let mut pending = Vec::from_iter(self.latest(partition).map(|latest| latest.build));
        let mut lines = SortedMap::new();
        while let Some(number) = pending.pop() {
            let build = &self.builds[number];
            let line = format!(
                "build {number}, stale: {:?}, rolled back: {}, {build:?}\n",
                stale[number],
                self.is_rolled_back(build)
            );
            if lines.insert(number, line).is_none() {
                pending.extend(build.sources());
                pending.extend(self.builds_of(build.data).last());
            }
        }
        lines.into_values().collect()
    }

    /// The verdicts on all partitions that have begun.
    pub fn verdicts(&self, now: Time) -> SortedMap<Partition, Verdict> {
        let stale = self.staleness();
        let mut verdicts = SortedMap::new();
        for Pipeline { definition, .. } in self.pipelines.values() {
            for period in definition.periods_in(definition.from, now + 1) {
                for partition in self.with_each_key(definition.name, period) {
                    if self.can_be_built(partition) {
                        verdicts.insert(partition, self.verdict(partition, &stale, now));
                    }
                }
            }
        }
        verdicts
    }

    fn verdict(&self, partition: Partition, stale: &[Answer], now: Time) -> Verdict {
        let is_late = self.is_late(partition, now);
        let Some(latest) = self.latest(partition) else {
            let status = self.status_without_build(partition, now);
            let should_start = matches!(status, Status::Ready(_)).into();
            return Verdict {
                status,
                is_late,
                should_start,
            };
        };

        let status = match latest.outcome {
            Outcome::Running => Status::Running,
            Outcome::Failed | Outcome::Invalidated | Outcome::TooEarly => Status::Failed,
            Outcome::Succeeded => match stale[latest.build] {
                Answer::No => Status::Done,
                Answer::Either => Status::DoneOrStale,
                Answer::Yes => Status::Stale,
            },
        };
        let refresh = self.pipelines[partition.pipeline].definition.refresh;
        let end = partition.period.end;
        let should_start = if refresh.is_some_and(|window| (end..=end + window).contains(&now)) {
            self.is_refreshed(partition, latest.build, stale)
        } else {
            Answer::No
        };
        Verdict {
            status,
            is_late,
            should_start,
        }
    }

    fn status_without_build(&self, partition: Partition, now: Time) -> Status {
        let pipeline = &self.pipelines[partition.pipeline];
        let definition = &pipeline.definition;
        if self.was_alerted(partition, Alert::Missing) {
            return Status::Missing;
        }
        if !self.is_expected(partition) && !self.has_input_since_deploy(partition) {
            return Status::History;
        }
        if now < definition.due_time(partition.period) {
            return Status::Waiting;
        }
        if !definition.has_conditions() {
            return Status::Manual;
        }
        let lacks_object =
            definition.needs_object && !pipeline.first_object.contains_key(&partition);
        if lacks_object || !self.awaited_inputs(partition).have_succeeded() {
            return Status::Waiting;
        }

        let ready = self.ready_time(partition);
        if now > ready + definition.catch_up.unwrap_or(DEFAULT_CATCH_UP) {
            return Status::Missing;
        }
        Status::Ready(ready)
    }

    /// When all conditions of a partition first held.
    fn ready_time(&self, partition: Partition) -> Time {
        let pipeline = &self.pipelines[partition.pipeline];
        if let Some(time) = pipeline.ready.get(&partition) {
            return *time;
        }
        let mut times = vec![pipeline.definition.due_time(partition.period)];
        times.extend(pipeline.first_object.get(&partition));
        for version in self.inputs(partition).upstream.values().flatten() {
            times.extend(
                self.builds[version.build]
                    .succeeded
                    .map(|moment| moment.time),
            );
        }
        times
            .into_iter()
            .fold(pipeline.conditions_changed, Time::max)
    }

    pub fn was_noticed_ready(&self, partition: Partition) -> bool {
        self.pipelines[partition.pipeline]
            .ready
            .contains_key(&partition)
    }

    pub fn was_alerted(&self, partition: Partition, alert: Alert) -> bool {
        self.pipelines[partition.pipeline]
            .alerted
            .contains(&(partition, alert))
    }

    fn is_expected(&self, partition: Partition) -> bool {
        let expectation = self.pipelines[partition.pipeline]
            .expected
            .get(&partition.key);
        self.is_required(partition)
            && expectation
                .is_some_and(|expectation| partition.period.start >= expectation.first_start)
    }

    /// New data for an old period flows downstream, although a deploy starts no history. A success
    /// of a pipeline without partitions is not such data: it would start all of the history. Nor is
    /// a part of a window whose other part never comes, or is adopted later. Before the start of a
    /// key, only data of that key counts.
    fn has_input_since_deploy(&self, partition: Partition) -> bool {
        let pipeline = &self.pipelines[partition.pipeline];
        let is_required = self.is_required(partition);
        let mut moments = Vec::new();
        if is_required {
            moments.extend_from_slice(self.arrivals(partition));
        }
        let inputs = self.awaited_inputs(partition);
        let mut incomplete = self.never_complete(&inputs);
        incomplete.extend(self.without_results(partition));

        let mut since = pipeline.expected[&partition.key].deployed.order;
        for (input, version) in inputs.partitions() {
            let Some(version) = version.filter(|version| version.outcome == Outcome::Succeeded)
            else {
                continue;
            };
            let build = &self.builds[version.build];
            if build.is_adoption() {
                since = since.max(build.started.order);
            } else if input.pipeline != partition.pipeline
                && !incomplete.contains(input.pipeline)
                && (is_required || input.key.is_some())
            {
                moments.extend(build.succeeded);
            }
        }
        moments.iter().any(|moment| moment.order > since)
    }

    /// Whether it has ever had data.
    fn was_delivered(&self, partition: Partition) -> bool {
        let mut builds = self.builds_of(Data::Partition(partition)).iter();
        builds.any(|build| self.builds[*build].succeeded.is_some())
            || self.pipelines[partition.pipeline]
                .adopted
                .contains_key(&partition)
    }

    fn is_late(&self, partition: Partition, now: Time) -> bool {
        let definition = &self.pipelines[partition.pipeline].definition;
        let Some(deadline) = definition.deadline else {
            return false;
        };
        self.is_expected(partition)
            && now >= definition.due_time(partition.period) + deadline
            && !self.was_delivered(partition)
    }

    /// What somebody must have been told about a partition.
    pub fn alerts(&self, partition: Partition, verdict: Verdict, now: Time) -> Vec<Alert> {
        let definition = &self.pipelines[partition.pipeline].definition;
        let mut alerts = Vec::new();
        if verdict.is_late {
            alerts.push(Alert::Late);
        }
        if verdict.status == Status::Missing {
            alerts.push(Alert::Missing);
        }
        if verdict.status == Status::Waiting
            && self.is_expected(partition)
            && now >= definition.due_time(partition.period)
            && !self
                .never_complete(&self.awaited_inputs(partition))
                .is_empty()
        {
            alerts.push(Alert::WaitsForHistory);
        }
        if verdict.status == Status::Stale && now >= partition.period.end {
            alerts.push(Alert::Stale);
        }
        alerts
    }

    /// What a pipeline without partitions has for a reader whose period ends at `end`.
    fn latest_result(&self, name: Name, end: Time) -> Option<Version> {
        let builds = self.builds_of(Data::Whole(name));
        let mut versions = builds.iter().map(|build| self.version(*build));
        let mut latest = versions.rfind(|version| version.outcome != Outcome::Running)?;
        if self.builds[latest.build].started.time < end {
            latest.outcome = Outcome::TooEarly;
        }
        Some(latest)
    }

    fn latest(&self, partition: Partition) -> Option<Version> {
        let adoption = self
            .pipelines
            .get(partition.pipeline)?
            .adopted
            .get(&partition);
        let build = self
            .builds_of(Data::Partition(partition))
            .last()
            .or(adoption)?;
        Some(self.version(*build))
    }

    fn version(&self, build: BuildNo) -> Version {
        let outcome = self.builds[build].outcome;
        Version { build, outcome }
    }

    fn builds_of(&self, data: Data) -> &[BuildNo] {
        let pipeline = self.pipelines.get(data.pipeline());
        let builds = pipeline.and_then(|pipeline| pipeline.builds.get(&data));
        builds.map_or(&[], Vec::as_slice)
    }

    fn arrivals(&self, partition: Partition) -> &[Moment] {
        let pipeline = self.pipelines.get(partition.pipeline);
        let arrivals = pipeline.and_then(|pipeline| pipeline.arrivals.get(&partition));
        arrivals.map_or(&[], Vec::as_slice)
    }
}

impl Build {
    fn is_adoption(&self) -> bool {
        self.version.is_none()
    }

    /// The builds that it has read.
    fn sources(&self) -> impl Iterator<Item = BuildNo> {
        let upstream = self.inputs.partitions().filter_map(|(_, read)| read);
        let others = self.results.iter().chain(&self.children).copied();
        upstream.map(|read| read.build).chain(others)
    }
}

fn is_success(version: Option<Version>) -> bool {
    version.is_some_and(|version| version.outcome == Outcome::Succeeded)
}

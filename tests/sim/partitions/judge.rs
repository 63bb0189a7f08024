//! Replays the committed log into the model, and checks each run that starts.
//!
//! From the engine, the judge learns only what has happened: which commands were accepted, and when
//! runs left the queue and ended. What follows from that is for the model to say.

use std::collections::VecDeque;

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Activation, AdoptionAction, AdoptionChange, BackfillChange, Finding, Membership, NewVersion,
    ObjectBatch, ObjectId, PipelineChange, ReleaseAction, ReleaseChange,
};
use dagmar_results::{BuildId, RegistryChange};
use dagmar_run_log::RunStatus;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunDeployment;
use dagmar_types::ids::{RequestId, RunId, RunNo};

use super::calendar::Time;
use super::definition::{Definition, Name, Partition};
use super::model::{BuildNo, Data, Model};
use super::requests::{Requests, RunRequest};
use super::translation::{self, model_time};
use crate::seeds::Coverage;

/// One generation of a run.
#[derive(Debug)]
struct Run {
    id: RunId,
    generation: u32,
    /// Has several entries for a range of partitions.
    data: Vec<Data>,
    backfill: Option<u64>,
    has_started: bool,
    has_references: bool,
    /// Whether its pipeline was removed, so that the run has nothing to do with a new one.
    is_orphan: bool,
    /// One for each entry of `data`, or none unless it counts.
    builds: Vec<BuildNo>,
}

impl Run {
    fn partitions(&self) -> impl Iterator<Item = Partition> {
        self.data.iter().filter_map(|data| match data {
            Data::Partition(partition) => Some(*partition),
            Data::Whole(_) => None,
        })
    }
}

/// A run has left the queue, or has ended. The stamp orders such events within one entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RunEvent {
    stamp: u64,
    is_end: bool,
    run: RunNo,
}

#[derive(Debug, Default)]
pub struct Judge {
    pub model: Model,
    pub requests: Requests,
    pub coverage: Coverage,
    /// The partitions that have started by themselves, in order.
    pub automatic_starts: Vec<Partition>,
    /// For each child that has started, the run that waited for it.
    pub parents: SortedMap<BuildId, BuildId>,
    live: SortedMap<RunNo, Run>,
    builds: SortedMap<BuildId, Vec<BuildNo>>,
    /// The runs that have written to the tables of their partitions.
    writers: SortedSet<RunId>,
    paused: SortedSet<Name>,
    /// The number of the release that has created a pipeline, if one has.
    first_releases: SortedMap<Name, u64>,
    backfill_limits: SortedMap<u64, u32>,
    backfilled: SortedSet<(u64, Partition)>,
    /// A repeated command gets the reply of the first. These three fields recognise repetitions.
    last_run: Option<RunNo>,
    activations: SortedSet<RequestId>,
    objects: SortedMap<Name, SortedSet<ObjectId>>,
}

impl Judge {
    /// Takes each committed entry once, in order, with the state after it.
    pub fn on_applied(&mut self, batch: &CommandBatch, replies: &[Reply], state: &State) {
        let now = model_time(batch.wall);
        let mut events = self.run_events(state);
        for (command, reply) in batch.commands.iter().zip(replies) {
            match (command, reply) {
                (
                    Command::Automation(AutomationCommand::Pipeline { name, change, .. }),
                    Reply::Done | Reply::Created(_),
                ) => {
                    self.on_change(name, change, now);
                }
                (
                    Command::Automation(AutomationCommand::Release { change, .. }),
                    Reply::Created(number),
                ) => self.on_release(change, *number, now),
                (
                    Command::Automation(AutomationCommand::Backfill {
                        change: BackfillChange::Create { plan, .. },
                        ..
                    }),
                    Reply::Created(id),
                ) => {
                    self.backfill_limits.insert(*id, plan.request.max_runs);
                }
                (Command::Automation(AutomationCommand::Results { change, .. }), Reply::Done) => {
                    self.on_registry_change(change)
                }
                (Command::SupplyReferences { run, .. }, _) => self.on_references(*run, state),
                (Command::Submit(_), Reply::Refused(Refusal::Pipeline(_))) => {
                    self.cover("refused launches")
                }
                (_, Reply::Refused(Refusal::Pipeline(PipelineRefusal::Replaced(refused)))) => {
                    let run = &refused.run;
                    assert!(self.is_replaced(run), "{run} may be retried");
                    self.cover("refused retries");
                }
                (_, Reply::Submitted { run, number }) if self.is_new(run, *number) => {
                    let deployment = deployment_of(state, *number);
                    self.on_submitted(*number, state);
                    // The leader's run starts before the next command, and others after the last.
                    let is_next = events
                        .front()
                        .is_some_and(|event| event.run == *number && !event.is_end);
                    if is_next && deployment.plan.is_some() {
                        events.pop_front();
                        self.on_start(*number, deployment, now);
                    }
                }
                _ => {}
            }
        }

        for RunEvent { run, is_end, .. } in events {
            if is_end {
                self.on_end(run, state, now);
            } else {
                self.on_start(run, deployment_of(state, run), now);
            }
        }
    }

    pub fn cover(&mut self, case: &'static str) {
        *self.coverage.entry(case).or_default() += 1;
    }

    /// Whether a pause, `max_runs` or another run keeps a partition from starting.
    pub fn is_held_back(&self, partition: Partition) -> bool {
        let name = partition.pipeline;
        self.is_paused(name)
            || self.runs_of(name).count() >= self.max_runs(name)
            || self
                .runs_of(name)
                .any(|run| run.data.contains(&Data::Partition(partition)))
    }

    pub fn has_runs(&self) -> bool {
        !self.live.is_empty()
    }

    fn is_paused(&self, name: Name) -> bool {
        self.paused.contains(name) || self.model.is_withdrawn(name)
    }

    fn max_runs(&self, name: Name) -> usize {
        let limit = self
            .model
            .definition(name)
            .and_then(|definition| definition.max_runs);
        limit.map_or(usize::MAX, |limit| limit as usize)
    }

    fn runs_of(&self, name: Name) -> impl Iterator<Item = &Run> {
        self.live
            .values()
            .filter(move |run| run.data[0].pipeline() == name && !run.is_orphan)
    }

    fn is_new(&self, id: &RunId, number: RunNo) -> bool {
        Some(number) > self.last_run && self.requests.runs.contains_key(id)
    }

    fn run_events(&self, state: &State) -> VecDeque<RunEvent> {
        let mut events = SortedSet::new();
        for view in state.runs() {
            let run = view.number();
            let known = self.live.get(&run);
            if known.is_none() && !self.is_new(view.run_id(), run) {
                continue;
            }
            let build = deployment_of(state, run).build.as_ref();
            if let Some(build) = build
                && known.is_none_or(|known| !known.has_started)
            {
                let stamp = build.start_stamp;
                events.insert(RunEvent {
                    stamp,
                    is_end: false,
                    run,
                });
            }
            if view.ended_at().is_some() {
                let stamp = build.and_then(|build| build.end_stamp).unwrap_or(u64::MAX);
                events.insert(RunEvent {
                    stamp,
                    is_end: true,
                    run,
                });
            }
        }
        events.into_iter().collect()
    }

    fn on_change(&mut self, name: &str, change: &PipelineChange, now: Time) {
        if let PipelineChange::Activate(activation) = change {
            if self.activations.insert(activation.request) {
                if let NewVersion::RolledBack { number } = &activation.version {
                    self.model.roll_back(self.name(name), *number);
                }
                let name = self.on_activation(name, activation, now);
                match activation.version {
                    NewVersion::Deployed(_) => self.model.set_withdrawn(name, false),
                    NewVersion::RolledBack { .. } => self.model.trust_current_version(name),
                }
            }
            return;
        }
        let Some(definition) = self.model.definition(name).cloned() else {
            return;
        };
        match change {
            PipelineChange::Pause { by: Some(_) } => {
                self.paused.insert(definition.name);
            }
            PipelineChange::Pause { by: None } => {
                assert!(
                    self.model.may_resume(definition.name),
                    "resuming {name} hides its bad builds"
                );
                self.paused.remove(name);
                self.model.set_withdrawn(definition.name, false);
            }
            PipelineChange::AdoptVersion { version, .. } => {
                self.model.adopt_version(definition.name, *version);
                self.cover("adopted versions");
            }
            PipelineChange::Adopt(adoption) => self.on_adoption(adoption, now),
            PipelineChange::RemoveRuns(removed) => {
                for build in removed {
                    let id = BuildId::new(&build.run, build.generation);
                    for build in &self.builds[&id] {
                        self.model.remove_run(*build);
                    }
                }
            }
            PipelineChange::Remove => self.on_remove(definition.name),
            PipelineChange::Objects(batch) => self.on_objects(&definition, batch, now),
            PipelineChange::Observe(observation) => {
                self.on_finding(&definition, &observation.finding)
            }
            _ => {}
        }
    }

    fn name(&self, name: &str) -> Name {
        self.model.definition(name).expect("it is deployed").name
    }

    fn on_adoption(&mut self, change: &AdoptionChange, now: Time) {
        let mut known = self.requests.adoptions.iter();
        let (_, partitions) = known
            .find(|(other, _)| other == change)
            .expect("it was requested");
        for partition in partitions.clone() {
            if change.action == AdoptionAction::Undo {
                if self.model.undo_adoption(partition) {
                    self.cover("undone adoptions");
                }
            } else if self.model.adopt(partition, now) {
                self.cover("adoptions");
            }
        }
    }

    fn on_release(&mut self, release: &ReleaseChange, number: u64, now: Time) {
        if !self.activations.insert(release.request) {
            return;
        }
        if let ReleaseAction::RollBack { .. } = &release.action {
            for (name, update) in &release.updates {
                let name = self.name(name);
                let version = update
                    .activation
                    .as_ref()
                    .map(|activation| &activation.version);
                if let Some(NewVersion::RolledBack { number }) = version {
                    self.model.roll_back(name, *number);
                } else if self.first_releases.get(name) == Some(&number) {
                    self.model.roll_back(name, 0);
                }
            }
        }

        for (name, update) in &release.updates {
            if let Some(activation) = &update.activation {
                self.on_activation(name, activation, now);
            }
            let name = self.name(name);
            if update.before.is_none() {
                self.first_releases.insert(name, number);
            }
            self.model
                .set_withdrawn(name, update.membership == Membership::Withdrawn);
        }
        self.cover("releases");
    }

    fn on_activation(&mut self, name: &str, activation: &Activation, now: Time) -> Name {
        let old = self.model.definition(name).cloned();
        let requested = self.requests.times[&activation.request];
        match &activation.version {
            NewVersion::Deployed(version) => {
                let definition = self.requests.deploys[&version.template].definition.clone();
                self.model.deploy(definition, requested, now);
            }
            NewVersion::RolledBack { number } => {
                self.model
                    .return_to(self.name(name), *number, requested, now);
                self.cover("rollbacks");
            }
        }

        let new = self.model.definition(name).expect("it is deployed");
        if !new.needs_object || old.is_some_and(|old| old.periods != new.periods) {
            self.objects.remove(name);
        }
        new.name
    }

    fn on_remove(&mut self, name: Name) {
        self.model.remove(name);
        self.first_releases.remove(name);
        self.objects.remove(name);
        self.paused.remove(name);
        for run in self.live.values_mut() {
            run.is_orphan |= run.data[0].pipeline() == name;
        }
    }

    fn on_objects(&mut self, definition: &Definition, batch: &ObjectBatch, now: Time) {
        for object in &batch.objects {
            if self
                .objects
                .entry(definition.name)
                .or_default()
                .insert(object.id)
            {
                let id = object.partition.as_ref().expect("it has partitions");
                self.model
                    .object_arrives(translation::partition(definition, id), now);
            }
        }
    }

    /// The findings were compared with the model when they were proposed.
    fn on_finding(&mut self, definition: &Definition, finding: &Finding) {
        match finding {
            Finding::Ready(times) => {
                for (id, time) in times {
                    self.model
                        .notice_ready(translation::partition(definition, id), model_time(*time));
                }
            }
            Finding::Problem { partitions, alert } => {
                let alert = translation::alert(alert.problem);
                for id in partitions {
                    let partition = translation::partition(definition, id);
                    assert!(
                        !self.model.was_alerted(partition, alert),
                        "{partition:?} is alerted twice as {alert:?}"
                    );
                    self.model.raise(partition, alert);
                    self.cover("alerts");
                }
            }
            Finding::NoLongerStale(partitions) => {
                for id in partitions {
                    self.model
                        .retract_stale_alert(translation::partition(definition, id));
                }
            }
            Finding::Premature(number) => {
                let first = translation::partition(definition, &(*number).into());
                self.model.retract(definition.name, first.period.start);
            }
        }
    }

    fn on_registry_change(&mut self, change: &RegistryChange) {
        if let RegistryChange::Invalidate(invalidation) = change {
            for (id, builds) in &self.builds {
                if id.run == invalidation.build.id.run {
                    for build in builds {
                        self.model.invalidate(*build);
                    }
                }
            }
            self.cover("invalidations");
        }
    }

    fn on_references(&mut self, number: RunNo, state: &State) {
        let (Some(run), Some(view)) = (self.live.get_mut(&number), state.run(number)) else {
            return;
        };
        if run.has_references || view.context().awaits_references {
            return;
        }
        run.has_references = true;
        let readers = run.builds.clone();
        for reference in &view.context().references {
            let is_upstream = !reference.definition.contains('@');
            for target in &reference.targets {
                let id = BuildId::new(&RunId::new(&target.run_id), target.generation);
                for reader in &readers {
                    self.model
                        .read_result(*reader, self.builds[&id][0], is_upstream);
                    self.cover("references");
                }
            }
        }
    }

    fn on_submitted(&mut self, number: RunNo, state: &State) {
        let view = state.run(number).expect("it is not archived yet");
        let id = view.run_id();
        let deployment = deployment_of(state, number);
        let data = self.requests.runs[id].data.clone();
        let name = data[0].pipeline();
        if deployment.plan.is_some() {
            let active = self.runs_of(name).filter(|run| run.has_started).count();
            assert!(active < self.max_runs(name), "{id} exceeds max_runs");
            assert!(!self.is_paused(name), "{id} is launched during a pause");
        }
        if let Some(backfill) = deployment.backfill {
            let active = self
                .live
                .values()
                .filter(|run| run.backfill == Some(backfill) && !run.is_orphan)
                .count();
            assert!(
                active < self.backfill_limits[&backfill] as usize,
                "{id} exceeds the limit of its backfill"
            );
        }

        let run = Run {
            id: id.clone(),
            generation: view.generation(),
            data,
            backfill: deployment.backfill,
            has_started: false,
            has_references: false,
            is_orphan: self.model.definition(name).is_none(),
            builds: Vec::new(),
        };
        self.live.insert(number, run);
        self.last_run = Some(number);
    }

    fn on_start(&mut self, number: RunNo, deployment: &RunDeployment, now: Time) {
        let mut run = self.live.remove(&number).expect("it was submitted");
        if !run.is_orphan {
            for data in &run.data {
                if let Data::Partition(partition) = *data
                    && deployment.plan.is_some()
                {
                    self.check_launch(&run, partition);
                }
            }
            assert!(
                self.model
                    .may_run(run.data[0].pipeline(), deployment.version),
                "{} starts with a version that was rolled back",
                run.id
            );
            run.builds = self.start_in_model(&run, deployment.version, now);
        }
        if run.builds.len() > 1 {
            self.cover("ranges");
        }
        if let ([build], Some(_)) = (&run.builds[..], deployment.backfill) {
            self.model.start_in_backfill(*build);
        }
        if let Some(link) = &deployment.parent {
            let parent = self.live.get(&RunNo(link.run_number));
            let parents = parent.map_or(&[][..], |parent| &parent.builds);
            self.model.link(parents, run.builds.first().copied());
            if let Some(parent) = parent {
                let child = BuildId::new(&run.id, run.generation);
                self.parents
                    .insert(child, BuildId::new(&parent.id, parent.generation));
            }
            self.cover("children");
        }

        let id = &run.id;
        let recorded = deployment.build.as_ref().expect("it has started");
        assert_eq!(
            recorded.counts,
            !run.builds.is_empty(),
            "whether {id} counts: {}",
            recorded.reason
        );
        for data in &run.data {
            if let Data::Partition(partition) = data
                && recorded.counts
            {
                let overlaps = self
                    .runs_of(partition.pipeline)
                    .any(|other| other.has_started && other.data.contains(data));
                assert!(!overlaps, "{id} overlaps another run of {partition:?}");
            }
        }
        if !recorded.counts {
            assert!(
                deployment.plan.is_none() || run.is_orphan,
                "the leader has started {id}, which does not count"
            );
            self.cover("runs that do not count");
        }

        self.builds
            .insert(BuildId::new(id, run.generation), run.builds.clone());
        run.has_started = true;
        self.live.insert(number, run);
    }

    /// Returns no builds if the run does not count.
    fn start_in_model(&mut self, run: &Run, version: u32, now: Time) -> Vec<BuildNo> {
        let RunRequest {
            target,
            deploy,
            original,
            ..
        } = self.requests.runs[&run.id].clone();
        let id = original.as_ref().unwrap_or(&run.id);

        // Even an early run writes to the real tables, and a later deploy does not change which.
        let mut data = run.data.iter();
        if original.is_none() && data.all(|data| self.model.counts(*data, target, Time::MAX)) {
            self.writers.insert(id.clone());
        }
        let current = self.model.definition(run.data[0].pipeline());
        let writes = self.writers.contains(id)
            && current.is_some_and(|current| current.periods == deploy.definition.periods);

        if original.is_none() {
            assert!(
                !(writes && run.generation > 0 && self.is_replaced(id)),
                "{id} is retried, although it was replaced"
            );
            let has_data = run.partitions().any(|own| self.model.has_data(own));
            let builds = self
                .model
                .start(&run.data, version, &deploy.definition, target, now);
            assert!(
                !(writes && has_data && builds.is_empty()),
                "{id} overwrites a partition, but does not count"
            );
            if run.generation > 0 {
                self.model.continue_run(&builds, &self.builds_of(id));
            }
            return builds;
        }
        for data in &run.data {
            if let Data::Partition(partition) = *data
                && writes
                && self.model.reproduce(partition, &self.builds_of(id))
            {
                self.cover("overwritten partitions");
            }
        }
        Vec::new()
    }

    fn is_replaced(&self, run: &RunId) -> bool {
        let own = self.builds_of(run);
        self.requests.runs[run].data.iter().any(|data| match *data {
            Data::Partition(partition) => self.model.has_data_of_another(partition, &own),
            Data::Whole(_) => false,
        })
    }

    fn builds_of(&self, run: &RunId) -> Vec<BuildNo> {
        let own = self.builds.iter().filter(|(id, _)| id.run == *run);
        own.flat_map(|(_, builds)| builds.clone()).collect()
    }

    /// What must hold for a run of the leader, however long its proposal was under way.
    fn check_launch(&mut self, run: &Run, partition: Partition) {
        let id = &run.id;
        let inputs = self.model.inputs(partition);
        assert!(
            inputs.have_succeeded(),
            "{id} starts {partition:?} from {inputs:?}"
        );
        if let Some(backfill) = run.backfill {
            assert!(
                self.backfilled.insert((backfill, partition)),
                "{id} repeats {partition:?} within a backfill"
            );
            return self.cover("backfilled builds");
        }

        assert!(
            !self.model.would_repeat(partition),
            "{id} builds {partition:?} again from the same inputs"
        );
        assert!(
            !self.model.is_built_by_rolled_back_version(partition),
            "{id} refreshes {partition:?}, which a rolled-back version has built"
        );
        if self.automatic_starts.contains(&partition) {
            self.cover("automatic rebuilds");
        }
        self.cover("automatic builds");
        self.automatic_starts.push(partition);
    }

    fn on_end(&mut self, number: RunNo, state: &State, now: Time) {
        let Some(run) = self.live.remove(&number) else {
            return;
        };
        let view = state.run(number).expect("it is not archived yet");
        let context = view.context();
        let has_rewritten = context.reproduction.is_some() && context.write_stamp().is_some();
        if has_rewritten
            && run.has_started
            && !run.is_orphan
            && view.status() != RunStatus::Succeeded
        {
            for partition in run.partitions() {
                self.model.reproduce(partition, &[]);
            }
        }

        let parameters = view.record().final_parameters;
        let result = parameters.iter().find(|(name, _)| &**name == "result");
        for build in run.builds {
            if view.status() == RunStatus::Succeeded {
                self.model
                    .set_result(build, result.map(|(_, value)| value.unquoted()));
                self.model.succeed(build, now);
            } else {
                self.model.fail(build);
            }
        }
    }
}

fn deployment_of(state: &State, run: RunNo) -> &RunDeployment {
    let context = state.run(run).expect("it is not archived yet").context();
    context
        .deployment
        .as_ref()
        .expect("its pipeline was deployed")
}

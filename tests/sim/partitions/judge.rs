//! Replays the committed log into the model, and checks each run that starts.
//!
//! From the engine, the judge learns only what has happened: which commands were accepted, and when
//! runs left the queue and ended. What follows from that is for the model to say.

use std::collections::VecDeque;

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    BackfillChange, Finding, NewVersion, ObjectBatch, ObjectId, PipelineChange,
};
use dagmar_common::collections::{SortedMap, SortedSet};
use dagmar_common::context::RunDeployment;
use dagmar_common::ids::{Digest, RunId, RunNo};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, CommandBatch};
use dagmar_core_common::reply::{Refusal, Reply};
use dagmar_record::RunStatus;
use dagmar_results::RegistryChange;

use super::calendar::Time;
use super::definition::{Definition, Name, Partition};
use super::model::{BuildNo, Data, Model};
use super::requests::Requests;
use super::translation::{self, model_time};
use crate::seeds::Coverage;

/// One generation of a run.
#[derive(Debug)]
struct Run {
    id: RunId,
    data: Data,
    backfill: Option<u64>,
    has_started: bool,
    /// Whether its pipeline was removed, so that the run has nothing to do with a new one.
    is_orphan: bool,
    build: Option<BuildNo>,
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
    live: SortedMap<RunNo, Run>,
    builds_of_run: SortedMap<RunId, Vec<BuildNo>>,
    paused: SortedSet<Name>,
    backfill_limits: SortedMap<u64, u32>,
    backfilled: SortedSet<(u64, Partition)>,
    /// A repeated command gets the reply of the first. These three fields recognise repetitions.
    last_run: Option<RunNo>,
    deploys: SortedSet<Digest>,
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
                    Command::Automation(AutomationCommand::Backfill {
                        change: BackfillChange::Create { plan, .. },
                        ..
                    }),
                    Reply::Created(id),
                ) => {
                    self.backfill_limits.insert(*id, plan.request.max_runs);
                }
                (Command::Automation(AutomationCommand::Results { change, .. }), Reply::Done) => {
                    self.on_recall(change)
                }
                (Command::Submit(_), Reply::Refused(Refusal::Pipeline(_))) => {
                    self.cover("refused launches")
                }
                (_, Reply::Submitted { run, number }) if self.is_new(run, *number) => {
                    let deployment = deployment_of(state, *number);
                    self.on_submitted(run, *number, deployment);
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
        self.paused.contains(name)
            || self.runs_of(name).count() >= self.max_runs(name)
            || self
                .runs_of(name)
                .any(|run| run.data == Data::Partition(partition))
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
            .filter(move |run| run.data.pipeline() == name && !run.is_orphan)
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
        if let PipelineChange::Activate(activation) = change
            && let NewVersion::Deployed(version) = &activation.version
        {
            return self.on_deploy(version.template, now);
        }
        let Some(definition) = self.model.definition(name).cloned() else {
            return;
        };
        match change {
            PipelineChange::Pause { by: Some(_) } => {
                self.paused.insert(definition.name);
            }
            PipelineChange::Pause { by: None } => {
                self.paused.remove(name);
            }
            PipelineChange::Remove => self.on_remove(definition.name),
            PipelineChange::Objects(batch) => self.on_objects(&definition, batch, now),
            PipelineChange::Observe(observation) => {
                self.on_finding(&definition, &observation.finding)
            }
            _ => {}
        }
    }

    fn on_deploy(&mut self, template: Digest, now: Time) {
        if !self.deploys.insert(template) {
            return;
        }
        let deploy = self.requests.deploys[&template].clone();
        let new = &deploy.definition;
        let is_reset = self
            .model
            .definition(new.name)
            .is_some_and(|old| old.periods != new.periods);
        if is_reset {
            self.model.forget(new.name);
        }
        if is_reset || !new.needs_object {
            self.objects.remove(new.name);
        }
        self.model.deploy(new.clone(), deploy.requested, now);
    }

    fn on_remove(&mut self, name: Name) {
        self.model.forget(name);
        self.objects.remove(name);
        self.paused.remove(name);
        for run in self.live.values_mut() {
            run.is_orphan |= run.data.pipeline() == name;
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
                let Some(alert) = translation::alert(alert.problem) else {
                    return;
                };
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
            Finding::NoLongerStale(_) => {}
            Finding::Premature(number) => {
                let first = translation::partition(definition, &(*number).into());
                self.model.retract(definition.name, first.period.start);
            }
        }
    }

    fn on_recall(&mut self, change: &RegistryChange) {
        if let RegistryChange::Invalidate(invalidation) = change {
            for build in self
                .builds_of_run
                .get(&invalidation.build.id.run)
                .into_iter()
                .flatten()
            {
                self.model.invalidate(*build);
            }
            self.cover("invalidations");
        }
    }

    fn on_submitted(&mut self, id: &RunId, number: RunNo, deployment: &RunDeployment) {
        let data = self.requests.runs[id].data;
        let name = data.pipeline();
        if deployment.plan.is_some() {
            let active = self.runs_of(name).filter(|run| run.has_started).count();
            assert!(active < self.max_runs(name), "{id} exceeds max_runs");
            assert!(
                !self.paused.contains(name),
                "{id} is launched during a pause"
            );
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
            data,
            backfill: deployment.backfill,
            has_started: false,
            is_orphan: self.model.definition(name).is_none(),
            build: None,
        };
        self.live.insert(number, run);
        self.last_run = Some(number);
    }

    fn on_start(&mut self, number: RunNo, deployment: &RunDeployment, now: Time) {
        let mut run = self.live.remove(&number).expect("it was submitted");
        if !run.is_orphan {
            if let Data::Partition(partition) = run.data
                && deployment.plan.is_some()
            {
                self.check_launch(&run, partition);
            }
            run.build = self
                .model
                .start(run.data, self.requests.runs[&run.id].target, now);
        }

        let id = &run.id;
        let recorded = deployment.build.as_ref().expect("it has started");
        assert_eq!(
            recorded.counts,
            run.build.is_some(),
            "whether {id} counts: {}",
            recorded.reason
        );
        if let Data::Partition(partition) = run.data
            && recorded.counts
        {
            let overlaps = self
                .runs_of(partition.pipeline)
                .any(|other| other.has_started && other.data == run.data);
            assert!(!overlaps, "{id} overlaps another run of {partition:?}");
        }
        if !recorded.counts {
            assert!(
                deployment.plan.is_none() || run.is_orphan,
                "the leader has started {id}, which does not count"
            );
            self.cover("runs that do not count");
        }

        self.builds_of_run
            .entry(id.clone())
            .or_default()
            .extend(run.build);
        run.has_started = true;
        self.live.insert(number, run);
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
        if self.automatic_starts.contains(&partition) {
            self.cover("automatic rebuilds");
        }
        self.cover("automatic builds");
        self.automatic_starts.push(partition);
    }

    fn on_end(&mut self, number: RunNo, state: &State, now: Time) {
        let Some(build) = self.live.remove(&number).and_then(|run| run.build) else {
            return;
        };
        match state.run(number).expect("it is not archived yet").status() {
            RunStatus::Succeeded => self.model.succeed(build, now),
            _ => self.model.fail(build),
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

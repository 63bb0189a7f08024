//! What a data team does, at random: deploys, releases, rollbacks, pauses, manual runs, repairs, late
//! files, promotions, adoptions and backfills.

use dagmar_automation::deployment::{
    AdoptionAction, BackfillChange, BackfillFilter, BackfillRequest, BackfillScope, BackfillState,
    PipelineChange,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::namespace::Namespace;

use super::calendar::{Cron, DAY, HOUR, MINUTE, Periods, THURSDAY, Time, UNTIL_SPRING, Zone};
use super::definition::{Definition, Name, Partition, Reference, Upstream};
use super::model::Data;
use super::references::{set_alias, successes};
use super::requests::{Deploy, Requests, change, set_paused};
use super::translation::{KEYS, model_time};
use crate::random::Random;

/// The only pipeline without partitions.
const RATES: Name = "rates";
/// Each pipeline may run those before it, depend on them and on itself, and refer to any.
const PIPELINES: [Name; 5] = [RATES, "load", "clean", "sum", "report"];
const ALIAS: Name = "model@prod";
const ZONES: [Zone; 2] = [Zone::Utc, Zone::Oslo];

#[derive(Clone, Copy)]
enum Setting {
    Periods,
    Keys,
    Schedule,
    Upstream,
    References,
    Children,
    Objects,
    CatchUp,
    Refresh,
    Deadline,
    MaxRuns,
    Target,
    Ranges,
}

const SETTINGS: [Setting; 13] = [
    Setting::Periods,
    Setting::Keys,
    Setting::Schedule,
    Setting::Upstream,
    Setting::References,
    Setting::Children,
    Setting::Objects,
    Setting::CatchUp,
    Setting::Refresh,
    Setting::Deadline,
    Setting::MaxRuns,
    Setting::Target,
    Setting::Ranges,
];

pub struct Users {
    random: Random,
    /// Three days before the clocks change in Oslo.
    pub start: Time,
    /// With random settings, most partitions wait for something. A careful team has no history, and
    /// rarely changes a pipeline, so that its data flows all the way and is rebuilt often.
    is_careful: bool,
    /// A team that used every feature would have hardly any partition that is done.
    uses_references: bool,
    uses_children: bool,
    uses_releases: bool,
    rolls_back: bool,
    adopts: bool,
    uses_ranges: bool,
}

impl Users {
    pub fn new(seed: u64) -> Self {
        let mut random = Random::new(seed.rotate_left(24) ^ 3);
        let start = THURSDAY + random.pick(&[0, UNTIL_SPRING]);
        Users {
            start,
            is_careful: seed.is_multiple_of(2),
            uses_references: random.chance(1, 2),
            uses_children: random.chance(1, 2),
            uses_releases: random.chance(1, 3),
            rolls_back: random.chance(2, 3),
            adopts: random.chance(1, 2),
            uses_ranges: random.chance(1, 2),
            random,
        }
    }

    /// None if the action that was drawn is not possible in this state.
    pub fn act(
        &mut self,
        requests: &mut Requests,
        state: &State,
        reconciler: &Reconciler,
        now: Time,
    ) -> Option<Command> {
        let name = self.random.pick(&PIPELINES);
        let Some(deploy) = requests.current(state, name) else {
            let definition = self.draw_definition(name);
            return Some(self.deploy(requests, state, definition, now));
        };
        let definition = &deploy.definition;

        match self.random.below(143) {
            100..108 => {
                // The settings stay, and only the code changes.
                Some(requests.deploy(state, definition.clone(), now))
            }
            108..118 if self.rolls_back => self.roll_back(requests, state, name, now),
            118..126 if self.uses_references => self.promote(state, name, now),
            126..128 if self.uses_releases => Some(self.release(requests, state, name, now)),
            128..134 if self.adopts => self.adopt(requests, state, reconciler, definition),
            140.. if name != RATES => {
                let mut edited = definition.clone();
                self.edit(&mut edited, Setting::Upstream);
                Some(self.deploy(requests, state, edited, now))
            }
            134.. if !definition.keys.is_empty() => {
                let mut edited = definition.clone();
                self.edit(&mut edited, Setting::Keys);
                Some(self.deploy(requests, state, edited, now))
            }
            0..34 if self.is_careful && self.random.chance(4, 5) => None,
            0 => Some(change(name, PipelineChange::Remove)),
            1..6 => self.cancel(requests, state),
            _ if name == RATES => {
                Some(requests.manual_run(state, Data::Whole(name), self.draw_target(), now))
            }
            6..22 => {
                let mut edited = definition.clone();
                let setting = self.random.pick(&SETTINGS);
                self.edit(&mut edited, setting);
                Some(self.deploy(requests, state, edited, now))
            }
            22..34 => Some(set_paused(name, self.random.chance(1, 4))),
            34..44 => requests.backfill(reconciler, self.draw_backfill(&deploy, now)?),
            44..48 => self.steer_backfill(state),
            48..85 if definition.needs_object => {
                Some(requests.object(state, self.draw_partition(definition, now)?))
            }
            _ => {
                let first = self.draw_partition(definition, now)?;
                let mut range = definition.partitions_in(first.period.start, now);
                range.retain(|partition| partition.key == first.key);
                range.truncate(1 + self.random.below(definition.max_per_run as usize));
                let data = range.into_iter().map(Data::Partition).collect();
                Some(requests.run(state, data, self.draw_target(), None, now))
            }
        }
    }

    fn deploy(
        &mut self,
        requests: &mut Requests,
        state: &State,
        definition: Definition,
        now: Time,
    ) -> Command {
        if !self.uses_releases || self.random.chance(1, 2) {
            return requests.deploy(state, definition, now);
        }
        let mut definitions = deployed_except(requests, state, definition.name);
        definitions.push(definition);
        requests.release(state, definitions, now)
    }

    /// Changes several pipelines at once, and deletes the file of one.
    fn release(
        &mut self,
        requests: &mut Requests,
        state: &State,
        deleted: Name,
        now: Time,
    ) -> Command {
        let mut definitions = deployed_except(requests, state, deleted);
        for definition in &mut definitions {
            if definition.name != RATES && self.random.chance(1, 2) {
                self.edit(definition, Setting::MaxRuns);
            }
        }
        requests.release(state, definitions, now)
    }

    fn roll_back(
        &mut self,
        requests: &mut Requests,
        state: &State,
        name: Name,
        now: Time,
    ) -> Option<Command> {
        let pipeline = state.within_default().deployments().get(name)?;
        let any_version = 1 + self.random.below(pipeline.versions.len()) as u32;
        match self.random.below(7) {
            0..2 if self.uses_releases => requests.roll_back_release(state, now),
            2 => Some(requests.roll_back(state, name, any_version, now)),
            3 => {
                let adoption = PipelineChange::AdoptVersion {
                    version: any_version,
                    by: "anna".into(),
                };
                Some(change(name, adoption))
            }
            _ => {
                let previous = pipeline.rollout.previous()?;
                Some(requests.roll_back(state, name, previous, now))
            }
        }
    }

    fn adopt(
        &mut self,
        requests: &mut Requests,
        state: &State,
        reconciler: &Reconciler,
        definition: &Definition,
    ) -> Option<Command> {
        if reconciler.seen() != state.within_default().deployments().stamp() {
            return None;
        }
        let now = model_time(reconciler.now());
        let last = self.draw_partition(definition, now)?;
        let length = self.random.pick(&[DAY, 3 * DAY, 100 * DAY]);
        let mut partitions = definition.partitions_in(last.period.end - length, last.period.end);
        partitions.retain(|partition| partition.key == last.key && partition.period.end <= now);

        let action = if self.random.chance(1, 3) {
            AdoptionAction::Undo
        } else {
            AdoptionAction::Adopt {
                author: "anna".into(),
                reason: "built by Airflow".into(),
            }
        };
        requests.adoption(state, reconciler, partitions, action)
    }

    /// Points the alias to a successful build of this pipeline.
    fn promote(&mut self, state: &State, name: Name, now: Time) -> Option<Command> {
        let pipeline = state.within_default().deployments().get(name)?;
        let builds = successes(pipeline);
        let (partition, build) = builds.get(self.random.below(builds.len()))?;
        Some(set_alias(ALIAS, name, partition.as_ref(), build, now))
    }

    fn cancel(&mut self, requests: &mut Requests, state: &State) -> Option<Command> {
        let mut runs: Vec<_> = state.runs().map(|run| run.run_id()).collect();
        runs.retain(|run| requests.runs.contains_key(*run));
        let run = *runs.get(self.random.below(runs.len()))?;
        Some(Command::Cancel {
            namespace: Namespace::DEFAULT,
            request: requests.next_id(),
            run: run.clone(),
            reason: "not needed".into(),
        })
    }

    fn draw_backfill(&mut self, deploy: &Deploy, now: Time) -> Option<BackfillRequest> {
        let one = self.draw_partition(&deploy.definition, now - DAY)?;
        let other = self.draw_partition(&deploy.definition, now)?;
        let filters = [
            BackfillFilter::All,
            BackfillFilter::Missing,
            BackfillFilter::Failed,
            BackfillFilter::Stale,
        ];
        Some(BackfillRequest {
            pipeline: Some(one.pipeline.into()),
            periods: Some(format!(
                "{}..{}",
                deploy.label(one.min(other)),
                deploy.label(one.max(other))
            )),
            keys: Vec::from_iter(
                one.key
                    .filter(|_| self.random.chance(1, 2))
                    .map(str::to_owned),
            ),
            filter: self.random.pick(&filters),
            rebuilds_inputs: self.random.chance(1, 2),
            scope: self
                .random
                .pick(&[BackfillScope::Selected, BackfillScope::WithDownstream]),
            max_runs: self.random.pick(&[1, 4]),
            ..BackfillRequest::default()
        })
    }

    fn steer_backfill(&mut self, state: &State) -> Option<Command> {
        let backfill = state
            .within_default()
            .deployments()
            .backfills()
            .iter()
            .last()?;
        let states = [
            BackfillState::Running,
            BackfillState::Paused,
            BackfillState::Cancelled,
        ];
        Some(set_backfill_state(backfill.id, self.random.pick(&states)))
    }

    /// Prefers recent partitions, and includes those that have not ended.
    fn draw_partition(&mut self, definition: &Definition, now: Time) -> Option<Partition> {
        let age = self.random.pick(&[DAY, 2 * DAY, 4 * DAY, 100 * DAY]);
        let partitions = definition.partitions_in(now - age, now);
        partitions.get(self.random.below(partitions.len())).copied()
    }

    fn draw_target(&mut self) -> Name {
        if self.random.chance(1, 6) {
            "dev"
        } else {
            "prod"
        }
    }

    fn draw_definition(&mut self, name: Name) -> Definition {
        let mut definition = Definition::unpartitioned(name);
        if name == RATES {
            self.edit(&mut definition, Setting::References);
        } else {
            definition.from = self.start + self.random.pick(&[-3 * DAY, -DAY, 0, DAY]);
            for setting in SETTINGS {
                self.edit(&mut definition, setting);
            }
            if self.is_careful {
                definition.from = self.start + 2 * DAY;
                definition.refresh = Some(30 * DAY);
                definition.catch_up = None;
                definition.target = "prod";
                definition.needs_object &= name == "report";
                while !definition.has_conditions() {
                    self.edit(&mut definition, Setting::Schedule);
                }
            }
        }
        definition
    }

    fn edit(&mut self, definition: &mut Definition, setting: Setting) {
        let random = &mut self.random;
        match setting {
            Setting::Periods => {
                definition.periods = Some(Periods {
                    length: random.pick(&[DAY, DAY, DAY, 12 * HOUR, 8 * HOUR]),
                    zone: random.pick(&ZONES),
                });
            }
            Setting::Keys => {
                let choices: [&[Name]; 6] = [&[], &[], &[], &KEYS[..1], &KEYS[1..], &KEYS];
                // A pipeline with keys usually keeps some.
                let first = if definition.keys.is_empty() { 0 } else { 2 };
                definition.keys = random.pick(&choices[first..]).to_vec();
                let from = self.start + random.pick(&[-DAY, 2 * DAY, 4 * DAY]);
                let last = definition.keys.last().copied();
                definition.key_from = last.zip(random.chance(1, 3).then_some(from));
            }
            Setting::Schedule => {
                let cron = Cron {
                    time_of_day: random.pick(&[
                        0,
                        HOUR + 30 * MINUTE,
                        6 * HOUR,
                        6 * HOUR + 5 * MINUTE,
                    ]),
                    skips_weekends: random.chance(1, 4),
                    zone: random.pick(&ZONES),
                };
                definition.schedule = random.chance(1, 2).then_some(cron);
            }
            Setting::Upstream => definition.upstream = self.draw_upstream(definition.name),
            Setting::References if self.uses_references => {
                let latest = Reference::Latest(random.pick(&PIPELINES));
                let choices = [None, None, Some(Reference::Alias(ALIAS)), Some(latest)];
                definition.reference = random.pick(&choices);
                definition.reads_upstream_results = random.chance(1, 3);
            }
            Setting::Children if self.uses_children => {
                let earlier = PIPELINES
                    .into_iter()
                    .take_while(|other| *other != definition.name);
                definition.children = earlier.filter(|_| random.chance(1, 4)).collect();
            }
            Setting::Ranges if self.uses_ranges => {
                let mut upstream = definition.upstream.iter();
                let reads_itself = upstream.any(|entry| entry.pipeline == definition.name);
                let choices: &[u32] = if reads_itself { &[1] } else { &[1, 2, 5] };
                definition.max_per_run = random.pick(choices);
            }
            Setting::References | Setting::Children | Setting::Ranges => {}
            Setting::Objects => definition.needs_object = random.chance(1, 5),
            Setting::CatchUp => {
                definition.catch_up = random.pick(&[None, Some(2 * HOUR), Some(DAY)])
            }
            Setting::Refresh => {
                definition.refresh = random.pick(&[None, Some(2 * DAY), Some(30 * DAY)])
            }
            Setting::Deadline => definition.deadline = random.pick(&[None, Some(HOUR), Some(DAY)]),
            Setting::MaxRuns => definition.max_runs = random.pick(&[None, Some(1), Some(2)]),
            Setting::Target => definition.target = self.draw_target(),
        }
    }

    fn draw_upstream(&mut self, name: Name) -> Vec<Upstream> {
        let mut entries = Vec::new();
        for pipeline in PIPELINES.into_iter().take_while(|other| *other != name) {
            if pipeline == RATES {
                entries.extend(self.random.chance(1, 5).then_some(Upstream::on(pipeline)));
            } else if self.random.chance(1, 2) {
                entries.push(Upstream {
                    pipeline,
                    offset: self.random.pick(&[0, 0, 0, 0, -1, 1]),
                    window: self.random.pick(&[1, 1, 1, 3]),
                });
            }
        }
        if self.random.chance(1, 5) {
            entries.push(Upstream {
                offset: -1,
                ..Upstream::on(name)
            });
        }
        entries
    }
}

fn deployed_except(requests: &Requests, state: &State, except: Name) -> Vec<Definition> {
    let others = PIPELINES.into_iter().filter(|name| *name != except);
    let deploys = others.filter_map(|name| requests.current(state, name));
    deploys.map(|deploy| deploy.definition.clone()).collect()
}

/// The commands that end all pauses, of pipelines and of backfills.
pub fn resume_all(state: &State) -> Vec<Command> {
    let deployments = state.within_default().deployments();
    let mut commands = Vec::new();
    for name in PIPELINES {
        if let Some(pipeline) = deployments.get(name)
            && pipeline.paused_by.is_some()
        {
            let version = pipeline.current;
            if pipeline.is_rolled_back(version) {
                let by = "anna".to_owned();
                commands.push(change(name, PipelineChange::AdoptVersion { version, by }));
            }
            commands.push(set_paused(name, false));
        }
    }
    commands.extend(resume_backfills(state));
    commands
}

pub fn resume_backfills(state: &State) -> Vec<Command> {
    let mut commands = Vec::new();
    for backfill in state.within_default().deployments().backfills().iter() {
        if backfill.state == BackfillState::Paused {
            commands.push(set_backfill_state(backfill.id, BackfillState::Running));
        }
    }
    commands
}

fn set_backfill_state(id: u64, state: BackfillState) -> Command {
    BackfillChange::SetState { id, state }
        .into_command(Namespace::DEFAULT)
        .into()
}

//! The commands by which the leader raises alerts about partitions, and records when they were ready.
//!
//! Partitions of one pipeline that get the same problem at the same time share an alert, so that a
//! long outage does not end in a flood of messages. A repair makes partitions stale one by one, so
//! these are alerted when it has ended.

use dagmar_run_log::alert::{PartitionAlert, PartitionProblem, truncated};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{Calendar, PartitionId, PartitionNo};

use super::partition_status::{RefreshDelay, UpstreamState};
use super::rules::{Rules, Upstream, usable_build};
use super::state::Reconciler;
use super::summary::Summary;
use crate::command::AutomationCommand;
use crate::deployment::{Finding, ON_TIME, Observation, PipelineChange};

/// The most partitions in one command. The next round continues with the others.
const PARTITIONS_MAX: usize = 1_000;
/// The most partitions that an alert names.
const NAMES_MAX: usize = 20;
/// The most keys that a suggested command names. With more, it is for all keys.
const KEYS_MAX: usize = 10;

impl Reconciler {
    /// What the leader should propose, apart from runs.
    pub fn commands(&self, namespace: &Namespace) -> Vec<AutomationCommand> {
        let mut commands = Vec::new();
        for (name, summary) in &self.summaries {
            let alerts_staleness =
                !summary.to_alert_as_stale.is_empty() && !self.is_under_repair(name);
            if !alerts_staleness
                && summary.to_alert.is_empty()
                && summary.no_longer_stale.is_empty()
                && summary.to_record.is_empty()
                && summary.to_retract.is_none()
            {
                continue;
            }
            let Ok(Some(rules)) = self.rules(name) else {
                continue;
            };
            // Nobody waits for the data of a pipeline that was deleted from its repository.
            if rules.pipeline.rollout.is_withdrawn() {
                continue;
            }

            let mut findings = rules.problems(&summary.to_alert, |problem| !problem.is_staleness());
            if alerts_staleness {
                let periods = &summary.to_alert_as_stale;
                findings.extend(rules.problems(periods, PartitionProblem::is_staleness));
            }
            findings.extend(rules.no_longer_stale(summary));
            findings.extend(rules.ready_times(summary, self.room(name)));
            findings.extend(summary.to_retract.map(Finding::Premature));
            for finding in findings {
                let change = PipelineChange::Observe(Observation {
                    seen: self.seen(),
                    finding,
                });
                commands.push(change.into_command(namespace.clone(), name.clone()));
            }
        }

        for change in self.backfill_work(Vec::new()).changes {
            commands.push(change.into_command(namespace.clone()));
        }
        commands
    }
}

impl Rules<'_> {
    /// The times of the partitions that are ready, but held back. `room` is the number of runs that
    /// the pipeline can take. A partition that starts at once needs no entry in the log for this.
    fn ready_times(&self, summary: &Summary, room: usize) -> Option<Finding> {
        let busy = SortedSet::from_iter(self.pipeline.busy_partitions());
        let limit = self
            .pipeline
            .observations
            .room_for_ready_times()
            .min(PARTITIONS_MAX);
        let statuses = self.statuses_within_budget(&summary.to_record);
        let held_back = statuses.filter_map(|(id, status)| {
            let since = self.unrecorded_ready_time(&id, &status)?;
            let is_held = room == 0 || busy.contains(&id) || self.now.since(since) > ON_TIME;
            is_held.then_some((id, since))
        });
        let times: SortedMap<_, _> = held_back.take(limit).collect();
        (!times.is_empty()).then_some(Finding::Ready(times))
    }

    fn no_longer_stale(&self, summary: &Summary) -> Option<Finding> {
        let partitions: Vec<PartitionId> = self
            .statuses_within_budget(&summary.no_longer_stale)
            .filter(|(id, status)| self.is_no_longer_stale(id, status))
            .map(|(id, _)| id)
            .take(PARTITIONS_MAX)
            .collect();
        (!partitions.is_empty()).then_some(Finding::NoLongerStale(partitions))
    }

    fn problems(
        &self,
        periods: &SortedSet<PartitionNo>,
        is_wanted: fn(PartitionProblem) -> bool,
    ) -> Vec<Finding> {
        let mut affected: SortedMap<PartitionProblem, Vec<PartitionId>> = SortedMap::new();
        for (id, status) in self.statuses_within_budget(periods) {
            for problem in self
                .new_problems(&id, &status)
                .filter(|problem| is_wanted(*problem))
            {
                affected.entry(problem).or_default().push(id.clone());
            }
            if affected.values().any(|ids| ids.len() == PARTITIONS_MAX) {
                break;
            }
        }

        let mut findings = Vec::new();
        for (problem, partitions) in affected {
            let alert = self.alert(problem, &partitions);
            findings.push(Finding::Problem { partitions, alert });
        }
        findings
    }

    /// `partitions` is in order, and not empty.
    fn alert(&self, problem: PartitionProblem, partitions: &[PartitionId]) -> PartitionAlert {
        let first = &partitions[0];
        let status = self.status(first);
        let reason = match &status.refresh_delay {
            Some(delay) if problem == PartitionProblem::RefreshBlocked => {
                self.describe_refresh_delay(delay)
            }
            _ => self.reason(first, &status),
        };
        let commands = match problem {
            PartitionProblem::Late => Vec::new(),
            PartitionProblem::Missed => {
                let missed = partitions.iter().cloned().collect();
                Vec::from_iter(backfill_command(self.name, &self.calendar, &missed))
            }
            PartitionProblem::Stuck => self.backfills_of_history(partitions),
            PartitionProblem::Stale | PartitionProblem::RefreshBlocked => {
                Vec::from_iter(self.repair_command(status.refresh_delay.as_ref()))
            }
        };
        let named = partitions.iter().take(NAMES_MAX);
        PartitionAlert {
            problem,
            names: named.map(|id| self.calendar.name(id)).collect(),
            count: partitions.len() as u32,
            due: self.due(first.number),
            reason: truncated(&reason),
            commands,
        }
    }

    fn repair_command(&self, delay: Option<&RefreshDelay>) -> Option<String> {
        let name = self.name;
        match delay {
            // A backfill would be blocked by the same input.
            Some(RefreshDelay::Obstacle(_)) => None,
            Some(RefreshDelay::MissingResult(_)) => {
                Some(format!("dagmar backfill {name} --stale --rebuild-inputs"))
            }
            Some(RefreshDelay::Paused) => Some(format!("dagmar pipeline resume {name}")),
            _ => Some(format!("dagmar backfill {name} --stale")),
        }
    }

    /// The commands that build the historical upstream partitions for which these wait.
    fn backfills_of_history(&self, partitions: &[PartitionId]) -> Vec<String> {
        let mut commands = SortedSet::new();
        for upstream in &self.upstreams {
            let Some(calendar) = &upstream.calendar else {
                continue;
            };
            let mut bounds = SortedSet::new();
            for id in partitions {
                bounds.extend(self.bounds_of_history(id, upstream));
            }
            commands.extend(backfill_command(&upstream.name, calendar, &bounds));
        }
        commands.into_iter().collect()
    }

    /// For each key, the first and the last unbuilt historical partition that `id` needs.
    fn bounds_of_history(&self, id: &PartitionId, upstream: &Upstream<'_>) -> Vec<PartitionId> {
        let Some(pipeline) = upstream.pipeline else {
            return Vec::new();
        };
        let mut dependencies = pipeline.settings.dependencies();
        let depends_on_itself = dependencies.any(|other| *other.pipeline == *upstream.name);

        let mut by_key = SortedMap::new();
        for input in self.needed(id, upstream) {
            if usable_build(pipeline, &input) == Err(UpstreamState::History) {
                let number = input.number;
                let (_, last) = by_key.entry(input.key).or_insert((number, number));
                *last = number;
            }
        }

        let mut bounds = Vec::new();
        for (key, (mut first, last)) in by_key {
            // Each of its partitions needs an earlier one, so a backfill must start at the first.
            if depends_on_itself && let Some(start) = pipeline.key_start(&key) {
                first = first.min(start);
            }
            bounds.extend([first, last].map(|number| PartitionId {
                number,
                key: key.clone(),
            }));
        }
        bounds
    }
}

/// The command that builds what is missing from the first to the last of these partitions.
fn backfill_command(
    pipeline: &str,
    calendar: &Calendar<'_>,
    partitions: &SortedSet<PartitionId>,
) -> Option<String> {
    let first = calendar.label(partitions.first()?.number);
    let last = calendar.label(partitions.last()?.number);
    let mut words = vec![format!(
        "dagmar backfill {pipeline} {first}..{last} --missing"
    )];

    let keys: SortedSet<_> = partitions.iter().filter_map(|id| id.key.as_ref()).collect();
    if keys.len() <= KEYS_MAX && keys.len() < calendar.partitioning().keys().len() {
        words.extend(keys.iter().map(|key| format!("--key {key}")));
    }
    Some(words.join(" "))
}

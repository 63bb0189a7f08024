//! The commands by which the leader raises alerts about partitions, and records when they were ready.
//!
//! Partitions of one pipeline that get the same problem at the same time share an alert, so that a
//! long outage does not end in a flood of messages.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{Finding, ON_TIME, Observation, PipelineChange};
use dagmar_common::collections::{SortedMap, SortedSet};
use dagmar_common::namespace::Namespace;
use dagmar_common::partition::{Calendar, PartitionId};
use dagmar_record::alert::{PartitionAlert, PartitionProblem, truncated};

use super::launches::busy_partitions;
use super::partition_status::UpstreamState;
use super::reconciler::Reconciler;
use super::rules::{Rules, Upstream, usable_build};
use super::summary::Summary;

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
            if summary.to_alert.is_empty()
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

            let mut findings = rules.problems(summary);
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
        let busy = busy_partitions(self.pipeline);
        let limit = self
            .pipeline
            .observations
            .room_for_ready_times()
            .min(PARTITIONS_MAX);
        let statuses = summary
            .to_record
            .iter()
            .flat_map(|number| self.statuses_of(*number));
        let held_back = statuses.filter_map(|(id, status)| {
            let since = self.unrecorded_ready_time(&id, &status)?;
            let is_held = room == 0 || busy.contains(&id) || self.now.since(since) > ON_TIME;
            is_held.then_some((id, since))
        });
        let times: SortedMap<_, _> = held_back.take(limit).collect();
        (!times.is_empty()).then_some(Finding::Ready(times))
    }

    fn problems(&self, summary: &Summary) -> Vec<Finding> {
        let mut affected: SortedMap<PartitionProblem, Vec<PartitionId>> = SortedMap::new();
        for (id, status) in summary
            .to_alert
            .iter()
            .flat_map(|number| self.statuses_of(*number))
        {
            for problem in self.new_problems(&id, &status) {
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
        let commands = match problem {
            PartitionProblem::Late => Vec::new(),
            PartitionProblem::Missed => {
                let missed = partitions.iter().cloned().collect();
                Vec::from_iter(backfill_command(self.name, &self.calendar, &missed))
            }
            PartitionProblem::Stuck => self.backfills_of_history(partitions),
        };
        let named = partitions.iter().take(NAMES_MAX);
        PartitionAlert {
            problem,
            names: named.map(|id| self.calendar.name(id)).collect(),
            count: partitions.len() as u32,
            due: self.due(first.number),
            reason: truncated(&self.reason(first, &self.status(first))),
            commands,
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

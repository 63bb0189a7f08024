//! Puts the status of a partition into words, for the CLI, the web UI and alerts.

use dagmar_run_log::RunStatus;
use dagmar_types::partition::PartitionId;

use super::facts::Facts;
use super::partition_status::{
    MissingReason, MissingResult, Obstacle, PartitionState, PartitionStatus, RefreshDelay,
    StaleReason, UpstreamState,
};
use super::rules::{OBSTACLES_MAX, Rules};
use crate::deployment::{Build, InputFlaw};

/// How many obstacles a reason names.
const NAMED_OBSTACLES_MAX: usize = 3;

impl Rules<'_> {
    /// Why a partition has this status. The text is empty if a build has made it done.
    pub fn reason(&self, id: &PartitionId, status: &PartitionStatus) -> String {
        match &status.state {
            PartitionState::Done => match self.pipeline.adoption(id) {
                Some(adoption) => format!("adopted by {}: {}", adoption.author, adoption.reason),
                None => String::new(),
            },
            PartitionState::Waiting(obstacles) => {
                format!("waits for {}", self.list_obstacles(obstacles))
            }
            PartitionState::Ready { .. } => format!("waits for {}", self.describe_delay(id)),
            PartitionState::Missing(_) if self.facts.backfills.will_build(self.name, id) => {
                "waits for its turn in a backfill".to_owned()
            }
            PartitionState::Missing(MissingReason::History) if !self.pipeline.is_required(id) => {
                "is not needed, because its key starts later or was removed".to_owned()
            }
            PartitionState::Missing(reason) => describe_missing(*reason).to_owned(),
            PartitionState::Running | PartitionState::Failed => self
                .pipeline
                .partitions
                .build(id)
                .map(describe_build)
                .unwrap_or_default(),
            PartitionState::Stale(reason) => {
                let cause = self.facts.describe_staleness(reason);
                match self.missing_results(id).first() {
                    Some(missing) => {
                        format!(
                            "{cause}; a rebuild {}",
                            self.describe_missing_result(missing)
                        )
                    }
                    None => cause,
                }
            }
        }
    }

    /// Words that can follow the name of the partition that needs this result.
    pub(super) fn describe_missing_result(&self, missing: &MissingResult) -> String {
        let input = self.name_input(&missing.pipeline, missing.partition.as_ref());
        if missing.is_adopted {
            format!("needs a result of {input}, which was adopted without one")
        } else {
            format!("needs the result of {input}, whose run was removed")
        }
    }

    /// An obstacle in words that can follow "waits for".
    pub fn describe_obstacle(&self, obstacle: &Obstacle) -> String {
        match obstacle {
            Obstacle::DueTime(time) => format!("its due time, {}", time.rfc3339_seconds()),
            Obstacle::Object => match &self.pipeline.settings.triggers.objects {
                Some(objects) => format!("an object at {}", objects.url),
                None => "an object".to_owned(),
            },
            Obstacle::Upstream {
                pipeline,
                partition,
                state,
            } => {
                let name = self.name_input(pipeline, partition.as_ref());
                match state {
                    UpstreamState::NotBuilt if partition.is_none() => {
                        format!("a run of {name} that starts after the period's end")
                    }
                    UpstreamState::NotBuilt => name,
                    UpstreamState::NotDeployed => format!("{name} (not deployed)"),
                    UpstreamState::History => format!("{name} (needs a backfill)"),
                    UpstreamState::Running => format!("{name} (running)"),
                    UpstreamState::Failed => format!("{name} (failed)"),
                }
            }
        }
    }

    /// What `refresh` waits for.
    pub(super) fn describe_refresh_delay(&self, delay: &RefreshDelay) -> String {
        match delay {
            RefreshDelay::InputRunning => "an input is being built".to_owned(),
            RefreshDelay::Obstacle(obstacle) => {
                format!("waits for {}", self.describe_obstacle(obstacle))
            }
            RefreshDelay::StaleInput => "one of its inputs is stale".to_owned(),
            RefreshDelay::MissingResult(missing) => self.describe_missing_result(missing),
            RefreshDelay::RolledBackChild => {
                "one of its children was built by a version that was rolled back".to_owned()
            }
            RefreshDelay::RolledBackResult => {
                "it has used a result of a version that was rolled back".to_owned()
            }
            RefreshDelay::Paused => "the pipeline is paused".to_owned(),
        }
    }

    fn list_obstacles(&self, obstacles: &[Obstacle]) -> String {
        // What the reader has to act on must not be among the obstacles that are left out.
        let mut named: Vec<&Obstacle> = obstacles.iter().collect();
        named.sort_by_key(|obstacle| !obstacle.needs_user());
        named.truncate(NAMED_OBSTACLES_MAX);

        let texts: Vec<String> = named
            .iter()
            .map(|obstacle| self.describe_obstacle(obstacle))
            .collect();
        let list = texts.join(", ");
        match obstacles.len() - named.len() {
            0 => list,
            others if obstacles.len() < OBSTACLES_MAX => format!("{list} and {others} more"),
            others => format!("{list} and at least {others} more"),
        }
    }

    /// What holds back a partition whose conditions hold.
    fn describe_delay(&self, id: &PartitionId) -> String {
        let pipeline = self.pipeline;
        let live_run = pipeline.live_runs().find(|run| run.is_for(id));
        if let Some(run) = live_run {
            format!("the end of {}", run.id)
        } else if pipeline.paused_by.is_some() {
            "the pipeline to be resumed".to_owned()
        } else if self.facts.is_in_maintenance {
            "the end of the cluster's maintenance".to_owned()
        } else if let Some(limit) = pipeline.settings.max_runs
            && !pipeline.can_start_at_once(None)
        {
            format!("a free slot (max_runs is {limit})")
        } else {
            "the coordinator to start it".to_owned()
        }
    }

    pub(super) fn name_input(&self, pipeline: &str, partition: Option<&PartitionId>) -> String {
        self.facts.name_input(pipeline, partition)
    }
}

impl Facts {
    pub(super) fn describe_staleness(&self, reason: &StaleReason) -> String {
        match reason {
            StaleReason::RolledBack { version } => {
                format!("built by version {version}, which was rolled back")
            }
            StaleReason::Inherited {
                through,
                pipeline,
                cause,
            } => {
                let cause = match &**cause {
                    StaleReason::RolledBack { version } => {
                        format!("version {version} of {pipeline} was rolled back")
                    }
                    StaleReason::ObjectChanged => {
                        format!("an object of {pipeline} has arrived or been replaced")
                    }
                    other => self.describe_staleness(other),
                };
                format!("used a stale result of {through}: {cause}")
            }
            StaleReason::InputChanged {
                pipeline,
                partition,
            }
            | StaleReason::ChildChanged {
                pipeline,
                partition,
            } => {
                let input = self.name_input(pipeline, Some(partition));
                let upstream = self.get(pipeline);
                match upstream.and_then(|upstream| upstream.partitions.build(partition)) {
                    Some(build) if !build.has_succeeded() => {
                        format!("{input} has changed: {}", describe_build(build))
                    }
                    _ => format!("{input} has been rebuilt"),
                }
            }
            StaleReason::InputNotRead {
                pipeline,
                partition,
            } => {
                let input = self.name_input(pipeline, Some(partition));
                match self.get(pipeline).and_then(|own| own.adoption(partition)) {
                    Some(_) => format!("built before {input} was adopted"),
                    None => format!("built without {input}, which it needs now"),
                }
            }
            StaleReason::InputStale {
                pipeline,
                partition,
            } => {
                format!("{} is stale", self.name_input(pipeline, Some(partition)))
            }
            StaleReason::ObjectChanged => {
                "an object has arrived or been replaced since it was built".to_owned()
            }
            StaleReason::Flaw(InputFlaw::NotReady {
                pipeline,
                partition,
            }) => {
                format!(
                    "built while {} was not ready",
                    self.name_input(pipeline, partition.as_ref())
                )
            }
            StaleReason::Flaw(InputFlaw::Forgotten { pipeline }) => {
                format!("built from outdated data of {pipeline}, which was then removed or reset")
            }
            StaleReason::Flaw(InputFlaw::Invalidated { run }) => {
                format!("built from {run}, which was invalidated")
            }
            StaleReason::Flaw(InputFlaw::Overwritten { run }) => {
                format!("overwritten by {run}, a reproduction")
            }
        }
    }

    /// Writes `orders 2026-12-01`, or only the pipeline if it has no partitions now.
    fn name_input(&self, pipeline: &str, partition: Option<&PartitionId>) -> String {
        if let Some(partition) = partition
            && let Some(upstream) = self.get(pipeline)
            && let Ok(Some(calendar)) = upstream.settings.calendar()
        {
            return format!("{pipeline} {}", calendar.name(partition));
        }
        pipeline.to_owned()
    }
}

fn describe_missing(reason: MissingReason) -> &'static str {
    match reason {
        MissingReason::History => "was due before it was deployed, and needs a backfill",
        MissingReason::CatchUp => "did not start within catch_up, and needs a backfill",
        MissingReason::NoTrigger => "has not been run, and the pipeline has no triggers",
    }
}

fn describe_build(build: &Build) -> String {
    let outcome = match build.status {
        _ if build.invalidated.is_some() => "was invalidated",
        RunStatus::Running => "is running",
        RunStatus::Succeeded => "succeeded",
        RunStatus::Failed => "failed",
        RunStatus::Cancelled => "was cancelled",
    };
    format!("{} {outcome}", build.run)
}

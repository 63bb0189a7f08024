//! Records what the leader has noticed about partitions, and raises the alerts for it.
//!
//! Deciding that a partition is late needs a calendar, which `apply` must not use, so the leader
//! decides and proposes an [`Observation`]. `apply` raises the alert and records that in one step,
//! so no later leader raises it again.

use dagmar_run_log::alert::{AlertSubject, PartitionProblem};
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::Reply;
use dagmar_types::namespace::Namespace;

use super::AutomationTurn;
use crate::deployment::{DeployedPipeline, Finding, Observation};

impl AutomationTurn<'_> {
    pub(super) fn on_observation(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        observation: Observation,
    ) -> Reply {
        // If any of it still holds, the leader proposes that again in its next round.
        let pipeline = self.deployments[namespace].get(name);
        if pipeline.is_none_or(|pipeline| is_outdated(&observation, pipeline)) {
            return Reply::Dropped;
        }

        match observation.finding {
            Finding::Premature(number) => {
                self.deployments[namespace].change(name, |pipeline, _| {
                    pipeline.observations.forget_from(number);
                });
            }
            Finding::NoLongerStale(partitions) => {
                self.deployments[namespace].change(name, |pipeline, _| {
                    for id in &partitions {
                        pipeline.observations.forget_staleness(id);
                    }
                });
            }
            Finding::Ready(times) => {
                self.deployments[namespace].change(name, |pipeline, _| {
                    for (id, time) in times {
                        let is_missed = pipeline
                            .observations
                            .was_alerted(PartitionProblem::Missed, &id);
                        if !pipeline.is_built(&id) && !is_missed {
                            pipeline.observations.record_ready(id, time);
                        }
                    }
                });
            }
            Finding::Problem { partitions, alert } => {
                self.deployments[namespace].change(name, |pipeline, _| {
                    for id in &partitions {
                        pipeline.observations.record_alert(alert.problem, id);
                    }
                });
                let event = alert.problem.event();
                self.raise_for_pipeline(
                    entry,
                    namespace,
                    name,
                    event,
                    AlertSubject::Partitions(alert),
                );
            }
        }
        Reply::Done
    }
}

/// Returns whether a deploy, an adoption, a build or an alert has made the observation obsolete.
fn is_outdated(observation: &Observation, pipeline: &DeployedPipeline) -> bool {
    if pipeline.activated.max(pipeline.adoptions.changed) > observation.seen {
        return true;
    }
    let Finding::Problem { partitions, alert } = &observation.finding else {
        return false;
    };
    partitions.iter().any(|id| {
        let row = pipeline.partitions.get(id);
        let is_solved = row.is_some_and(|row| match alert.problem {
            PartitionProblem::Late => row.first_success.is_some(),
            PartitionProblem::Missed | PartitionProblem::Stuck => row.build.is_some(),
            PartitionProblem::Stale | PartitionProblem::RefreshBlocked => {
                row.changed > observation.seen
            }
        });
        is_solved || pipeline.observations.was_alerted(alert.problem, id)
    })
}

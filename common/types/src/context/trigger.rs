//! Describes what started a run, as text and as JSON.
//!
//! A run of a deployed pipeline is started by a user or by a trigger, such as a schedule. Only the
//! success of a build completes a partition and triggers dependent pipelines. A mocked run, for
//! example, does not count as one.

use serde_json::{Value as Json, json};

use super::{ChildPartition, RunBuild, RunContext, RunDeployment, TriggerKind};
use crate::ids::Digest;

impl TriggerKind {
    /// The value of `trigger` in JSON output. Scripts compare it, so it never changes.
    pub fn as_str(self) -> &'static str {
        match self {
            TriggerKind::Unspecified => "unknown",
            TriggerKind::Manual => "manual",
            TriggerKind::Schedule => "schedule",
            TriggerKind::Success => "success",
            TriggerKind::Object => "object",
            TriggerKind::Backfill => "backfill",
            TriggerKind::Parent => "parent",
        }
    }
}

impl RunDeployment {
    /// Whether the coordinator has started this generation, for a trigger or for a backfill.
    pub fn is_triggered(&self) -> bool {
        self.ticket.is_some() || self.plan.is_some()
    }

    /// The versions that have run its steps.
    pub fn versions(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.version).chain(self.kept_versions.iter().copied())
    }

    /// The partitions of child runs on which the present results of the run rest.
    pub fn used_child_partitions(&self) -> impl Iterator<Item = &ChildPartition> {
        self.child_partitions
            .iter()
            .filter(|child| !child.is_discarded)
    }

    /// `loses_result` gets the dot path of a step.
    pub fn discard_child_partitions(&mut self, loses_result: impl Fn(&str) -> bool) {
        for child in &mut self.child_partitions {
            child.is_discarded |= loses_result(&child.step);
        }
    }
}

impl RunContext {
    /// See [`RunDeployment::is_triggered`].
    pub fn is_triggered(&self) -> bool {
        self.deployment
            .as_ref()
            .is_some_and(RunDeployment::is_triggered)
    }

    /// The facts that the coordinator recorded when this run of a deployed pipeline left the queue.
    pub fn build(&self) -> Option<&RunBuild> {
        self.deployment.as_ref()?.build.as_ref()
    }

    /// When this run of a deployed pipeline first wrote the data of its partition.
    pub fn write_stamp(&self) -> Option<u64> {
        self.deployment.as_ref()?.write_stamp
    }

    /// Whether a success of this run stands for its pipeline. One without a [build](Self::build)
    /// does so unless it is mocked.
    pub fn counts(&self) -> bool {
        self.build().map_or(!self.is_mocked(), |build| build.counts)
    }

    /// The deployed versions whose code the run executes. A retry only keeps the steps of its earlier
    /// versions, but a reproduction repeats them.
    pub fn executed_versions(&self) -> Vec<u32> {
        match &self.deployment {
            Some(deployment) if self.reproduction.is_some() => deployment.versions().collect(),
            Some(deployment) => vec![deployment.version],
            None => Vec::new(),
        }
    }

    /// Why this run of a deployed pipeline changes no partition and triggers nothing.
    pub fn reason_not_counted(&self) -> Option<&str> {
        let build = self.build().filter(|build| !build.counts)?;
        Some(&build.reason)
    }

    /// Identifies the upstream builds and objects from which the results of the steps are made.
    pub fn inputs_digest(&self) -> Option<Digest> {
        self.deployment.as_ref()?.inputs_digest
    }

    /// The events that started the run, such as `schedule at 2026-12-02T01:00:00Z`.
    pub fn describe_trigger(&self) -> Vec<String> {
        let mut events = Vec::new();
        if let Some(time) = self.scheduled_time {
            events.push(format!("schedule at {}", time.rfc3339_seconds()));
        }
        let Some(deployment) = &self.deployment else {
            return events;
        };

        let runs = deployment.upstream_runs.join(", ");
        if deployment.trigger() == TriggerKind::Manual {
            events.push(match self.owner() {
                Some(user) => format!("started by {}", user.name),
                None => "started".to_owned(),
            });
        } else if !runs.is_empty() {
            events.push(format!("success of {runs}"));
        }

        if let Some(parent) = &deployment.parent {
            let step = crate::step_path::format_step_path(&parent.step);
            events.push(format!("step {step} of {}", parent.run_id));
        }
        if let Some(url) = &deployment.object {
            events.push(format!("new object {url}"));
        }
        if let Some(id) = deployment.backfill {
            events.push(format!("backfill {id}"));
        }
        if let Some(key) = &deployment.idempotency_key {
            events.push(format!("idempotency key {key}"));
        }
        events
    }

    /// The fields of the run log that say what the run is for and what started it, if it has them.
    pub fn origin_fields(&self) -> impl Iterator<Item = (&'static str, Json)> {
        let deployment = self.deployment.as_ref().map(|deployment| {
            let mut fields = json!({
                "pipeline": deployment.pipeline,
                "version": deployment.version,
                "trigger": deployment.trigger().as_str(),
                "upstream_runs": deployment.upstream_runs,
                "object": deployment.object,
                "backfill": deployment.backfill,
                "parent_run": deployment.parent.as_ref().map(|parent| &parent.run_id),
                "idempotency_key": deployment.idempotency_key,
                "user": self.owner().map(|user| &user.name),
            });
            if let Some(build) = &deployment.build {
                fields["counts"] = build.counts.into();
                fields["reason_not_counted"] = self.reason_not_counted().into();
            }
            fields
        });
        let partition = self.partition.as_ref().map(|partition| {
            let start = partition.start_time.map(|time| time.rfc3339_seconds());
            let end = partition.end_time.map(|time| time.rfc3339_seconds());
            let mut fields = json!({ "key": partition.key, "start": start, "end": end });
            if let Some(key) = &partition.dimension_key {
                fields["dimension_key"] = json!(key);
            }
            fields
        });
        let time = self
            .scheduled_time
            .map(|time| time.rfc3339_seconds().into());
        let fields = [
            ("deployment", deployment),
            ("partition", partition),
            ("scheduled_time", time),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::WallTime;

    #[test]
    fn every_condition_of_a_run_is_named() {
        let context = RunContext {
            pipeline_name: "in-the-file".to_owned(),
            scheduled_time: Some(WallTime(0)),
            deployment: Some(RunDeployment {
                pipeline: "deployed".to_owned(),
                trigger: TriggerKind::Object.into(),
                upstream_runs: vec!["a-1".to_owned(), "b-1".to_owned()],
                object: Some("s3://b/k".to_owned()),
                ..RunDeployment::default()
            }),
            ..RunContext::default()
        };
        assert_eq!(context.pipeline(), "deployed");
        assert_eq!(
            context.describe_trigger(),
            [
                "schedule at 1970-01-01T00:00:00Z",
                "success of a-1, b-1",
                "new object s3://b/k"
            ]
        );
        assert_eq!(RunContext::default().origin_fields().count(), 0);
    }
}

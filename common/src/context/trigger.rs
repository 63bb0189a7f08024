//! Describes what started a run, for people and in JSON.

use serde_json::{Value as Json, json};

use super::{RunContext, TriggerKind};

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

impl RunContext {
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
    pub(crate) fn origin_fields(&self) -> impl Iterator<Item = (&'static str, Json)> {
        let deployment = self.deployment.as_ref().map(|deployment| {
            json!({
                "pipeline": deployment.pipeline,
                "version": deployment.version,
                "trigger": deployment.trigger().as_str(),
                "upstream_runs": deployment.upstream_runs,
                "object": deployment.object,
                "backfill": deployment.backfill,
                "parent_run": deployment.parent.as_ref().map(|parent| &parent.run_id),
                "idempotency_key": deployment.idempotency_key,
                "user": self.owner().map(|user| &user.name),
            })
        });
        let partition = self.partition.as_ref().map(|partition| {
            let start = partition.start_time.map(|time| time.rfc3339_seconds());
            let end = partition.end_time.map(|time| time.rfc3339_seconds());
            json!({ "key": partition.key, "start": start, "end": end })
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
    use crate::context::RunDeployment;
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

//! Raising alerts: which events have one, and who gets it.
//!
//! Nothing is sent from here. Alerts wait in the replicated state until a leader has delivered
//! them, so they survive a failover. So do the deadlines at which runs are reported as late.

use std::sync::Arc;

use dagmar_run_log::alert::{
    Alert, AlertSubject, StepFailures, failure_digest, is_real_run, own_scheduled_time, truncated,
};
use dagmar_run_log::{RunStatus, RunSummary};
use dagmar_scheduler::query::RunView;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext, RunEvent};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{Partition, RunContext};
use dagmar_types::graph::{AlertEvent, PipelineSettings};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::alerts::{EndedBuild, OpenFailures, Recipient, Watched};
use crate::deployment::{DeployedPipeline, DueEvent, ScheduleTick};

/// Each recipient, with the event of its rule if it has one.
type Recipients = SortedMap<Recipient, Option<AlertEvent>>;

impl AutomationTurn<'_> {
    /// Raises the alerts for what this entry has done, and for the deadlines that have passed.
    pub(super) fn raise_alerts(&mut self, entry: EntryContext, out: &ApplyOutput) {
        for effect in &out.effects {
            match *effect {
                Effect::Event(RunEvent::RunStarted { run, .. }) => self.watch_run(entry, run),
                Effect::Event(RunEvent::RunEnded { run, .. }) => self.alert_end(entry, run),
                Effect::AwaitsApproval { run, node } => self.alert_approval(entry, run, node),
                _ => {}
            }
        }
        // Deadlines beyond this limit stay due, which makes the leader propose another entry.
        for _ in 0..self.runs.ruleset.turn_units {
            let Some((deadline, watched)) = self.alerts.pop_late(entry.wall) else {
                return;
            };
            match watched {
                Watched::Run(run) => self.alert_late_run(entry, run),
                Watched::Scheduled {
                    namespace,
                    pipeline,
                    time,
                } => self.alert_not_started(entry, &namespace, &pipeline, time, deadline),
            }
        }
    }

    /// Reports the missed times of a tick, and watches the deadlines of the others.
    pub(super) fn alert_tick(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        tick: &ScheduleTick,
    ) {
        let Some(pipeline) = self.deployments[namespace].get(name).cloned() else {
            return;
        };
        if let Some(missed) = tick.missed {
            let subject = AlertSubject::Missed {
                first: missed.first,
                count: missed.count,
            };
            self.raise_for_pipeline(entry, namespace, name, AlertEvent::Missed, subject);
        }

        let Some(limit) = pipeline.settings.deadline else {
            return;
        };
        for time in &tick.times {
            // A deadline that passed during a pause is not reported afterwards.
            if time.plus(limit) > pipeline.resumed_at {
                let watched = Watched::Scheduled {
                    namespace: namespace.clone(),
                    pipeline: name.to_owned(),
                    time: *time,
                };
                self.alerts.watch(watched, time.plus(limit));
            }
        }
    }

    fn watch_run(&mut self, entry: EntryContext, number: RunNo) {
        let Some(run) = self.runs.run(number) else {
            return;
        };
        let context = run.context();

        // Until a scheduled time has its run, `alert_tick` watches the time itself. If that watch
        // is gone, the deadline has been reported already, or it passed during a pause.
        let is_deadline_handled = if let Some(deployment) = &context.deployment
            && deployment.ticket.is_some()
            && let Some(time) = own_scheduled_time(context, run.generation())
        {
            let was_watched = self.alerts.unwatch(&Watched::Scheduled {
                namespace: run.namespace().clone(),
                pipeline: deployment.pipeline.clone(),
                time,
            });
            !was_watched
        } else {
            false
        };

        let Some(deadline) = run.deadline() else {
            return;
        };
        if !is_deadline_handled || deadline > entry.wall {
            self.alerts.watch(Watched::Run(number), deadline);
        }
    }

    fn alert_end(&mut self, entry: EntryContext, number: RunNo) {
        self.alerts.unwatch(&Watched::Run(number));
        if self.runs.run(number).is_none() {
            return;
        }
        let run = self.runs.get(number);
        // Searching the run log is not worth it if nobody can get an alert.
        let alerts_operator = self.runs.ruleset.alerts_operator;
        let is_heard = !recipients_of(run, &AlertEvent::ALL, alerts_operator).is_empty();
        let failures = if is_heard {
            self.step_failures(run)
        } else {
            StepFailures::default()
        };
        let events = self.record_result(entry, number, &failures);

        let run = self.runs.get(number);
        let recipients = recipients_of(run, events, alerts_operator);
        if recipients.is_empty() {
            return;
        }
        let subject = AlertSubject::Ended {
            summary: Box::new(final_summary(run)),
            failures,
        };
        self.raise_for_run(entry, number, recipients, subject);
    }

    pub(super) fn step_failures(&self, run: RunView<'_>) -> StepFailures {
        if run.counts().failed == 0 {
            return StepFailures::default();
        }
        let searched = self.runs.ruleset.alert_search_records as usize;
        StepFailures::find(run.node_records().within_failures().take(searched))
    }

    /// Records the result of an ended run in its deployed pipeline. Returns the events to alert.
    fn record_result(
        &mut self,
        entry: EntryContext,
        number: RunNo,
        failures: &StepFailures,
    ) -> &'static [AlertEvent] {
        let run = self.runs.get(number);
        let context = run.context();

        // A run with other parameters, for example, neither breaks nor repairs the pipeline's data.
        let mut is_news = None;
        if let Some(deployment) = &context.deployment
            && context.counts()
        {
            let rules = &self.runs.ruleset;
            let cause = cause_of_failure(run, failures);
            let deployments = &mut self.deployments[run.namespace()];
            is_news = deployments.change(&deployment.pipeline, |pipeline, _| {
                let mut is_news = false;
                for partition in &failure_keys(context) {
                    let build = EndedBuild {
                        partition,
                        is_backfill: deployment.backfill.is_some(),
                        time: entry.wall,
                    };
                    is_news |= match run.status() {
                        RunStatus::Succeeded => pipeline.failures.record_success(build),
                        RunStatus::Failed => pipeline.failures.record_failure(build, cause, rules),
                        RunStatus::Cancelled | RunStatus::Running => false,
                    };
                }
                is_news
            });
        }
        match (run.status(), is_news) {
            (RunStatus::Failed, Some(true) | None) => &[AlertEvent::Failure],
            (RunStatus::Succeeded, Some(true)) => &[AlertEvent::Recovery, AlertEvent::Success],
            (RunStatus::Succeeded, _) => &[AlertEvent::Success],
            _ => &[],
        }
    }

    fn alert_approval(&mut self, entry: EntryContext, number: RunNo, node: u32) {
        let Some(run) = self.runs.run(number) else {
            return;
        };
        let Some(question) = run.approval_message(node) else {
            return;
        };

        let recipients = recipients_of(
            run,
            &[AlertEvent::Approval],
            self.runs.ruleset.alerts_operator,
        );
        let step = truncated(&run.path(node));
        let question = truncated(&question);
        let subject = AlertSubject::Approval {
            run: run.run_id().clone(),
            step,
            question,
        };
        self.raise_for_run(entry, number, recipients, subject);
    }

    fn alert_late_run(&mut self, entry: EntryContext, number: RunNo) {
        let Some(run) = self.runs.run(number) else {
            return;
        };
        if run.is_paused() || run.is_cancelled() || self.has_partition_deadline(run) {
            return;
        }
        let Some(deadline) = run.graph().settings.deadline else {
            return;
        };

        let subject = AlertSubject::Late {
            run: run.run_id().clone(),
            deadline,
            is_queued: run.awaits_admission(),
        };
        // The operator hears of a late run even without `alerts_operator`.
        let includes_operator = true;
        let recipients = recipients_of(run, &[AlertEvent::Late], includes_operator);
        self.raise_for_run(entry, number, recipients, subject);
    }

    /// Whether a run is the first delivery of an expected partition. The leader then alerts that the
    /// partition is late, and an alert about the run would only repeat that.
    fn has_partition_deadline(&self, run: RunView<'_>) -> bool {
        let context = run.context();
        let (Some(deployment), Some(partition)) = (&context.deployment, &context.partition) else {
            return false;
        };
        let Some(pipeline) = self.deployments[run.namespace()].get(&deployment.pipeline) else {
            return false;
        };
        let Some(id) = partition.single() else {
            return false;
        };
        let row = pipeline.partitions.get(&id);
        context.is_triggered()
            && deployment.backfill.is_none()
            && pipeline.is_expected(&id)
            && row.is_none_or(|row| row.first_success.is_none())
    }

    fn alert_not_started(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        scheduled: WallTime,
        deadline: WallTime,
    ) {
        let Some(pipeline) = self.deployments[namespace].get(name).cloned() else {
            return;
        };
        if pipeline.paused_by.is_some() || pipeline.settings.deadline.is_none() {
            return;
        }

        let Some(waits_for) = pipeline.obstacle(scheduled) else {
            return;
        };
        let subject = AlertSubject::NotStarted {
            scheduled,
            deadline: deadline.since(scheduled),
            waits_for,
        };
        self.raise_for_pipeline(entry, namespace, name, AlertEvent::Late, subject);
    }

    fn raise_for_run(
        &mut self,
        entry: EntryContext,
        number: RunNo,
        recipients: Recipients,
        subject: AlertSubject,
    ) {
        let run = self.runs.get(number);
        let context = run.context();
        let deployment = context.deployment.as_ref();
        let alert = Alert {
            id: self.next_alert_id(entry),
            time: entry.wall,
            namespace: run.namespace().clone(),
            pipeline: truncated(
                deployment.map_or(run.pipeline(), |deployment| &deployment.pipeline),
            ),
            version: deployment.map(|deployment| deployment.version),
            partition: context
                .partition
                .as_ref()
                .map(|partition| truncated(&partition.name())),
            subject,
        };
        self.raise(recipients, alert);
    }

    /// Raises an alert that is not about a run.
    pub(super) fn raise_for_pipeline(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        event: AlertEvent,
        subject: AlertSubject,
    ) {
        let Some(pipeline) = self.deployments[namespace].get(name) else {
            return;
        };
        let mut recipients = named_recipients(&pipeline.settings, &[event]);
        recipients.insert(Recipient::Operator, None);
        let partition = match &subject {
            AlertSubject::Partitions(alert) => alert.names.first().cloned(),
            _ => None,
        };
        let alert = Alert {
            id: self.next_alert_id(entry),
            time: entry.wall,
            namespace: namespace.clone(),
            pipeline: name.to_owned(),
            version: Some(pipeline.current),
            partition,
            subject,
        };
        self.raise(recipients, alert);
    }

    /// The time distinguishes the alerts of different clusters and local runs.
    fn next_alert_id(&self, entry: EntryContext) -> String {
        format!("{:x}-{}", entry.wall.0, self.alerts.last_number() + 1)
    }

    fn raise(&mut self, recipients: Recipients, alert: Alert) {
        let alert = Arc::new(alert);
        for (recipient, event) in recipients {
            self.alerts.push(
                recipient,
                event,
                alert.clone(),
                self.runs.ruleset.pending_alerts,
            );
        }
    }
}

fn cause_of_failure(run: RunView<'_>, failures: &StepFailures) -> Digest {
    let partition = run.context().partition.as_ref();
    let name = partition.map(Partition::name).unwrap_or_default();
    match failures.steps.first() {
        Some(step) => failure_digest(step, &failures.error, &name),
        None => failure_digest("", &run.summary().reason, &name),
    }
}

/// A key for each partition of a run, since a failed range may be repaired in other pieces.
fn failure_keys(context: &RunContext) -> Vec<String> {
    let Some(partition) = &context.partition else {
        return vec![String::new()];
    };
    partition.range().ids().map(OpenFailures::key_of).collect()
}

/// The notifiers with a rule for one of the events, each with the first event that it asks for.
fn named_recipients(settings: &PipelineSettings, events: &[AlertEvent]) -> Recipients {
    let mut recipients = Recipients::new();
    for event in events {
        for rule in &settings.notify {
            if rule.events.contains(event) {
                recipients
                    .entry(Recipient::Named(rule.notifier.clone()))
                    .or_insert(Some(*event));
            }
        }
    }
    recipients
}

fn recipients_of(run: RunView<'_>, events: &[AlertEvent], includes_operator: bool) -> Recipients {
    let context = run.context();
    let mut recipients = if is_real_run(context) {
        named_recipients(&run.graph().settings, events)
    } else {
        Recipients::new()
    };

    // The operator is alerted even about a reproduction, because any submitter could otherwise
    // hide a run by declaring it one.
    if includes_operator {
        recipients.insert(Recipient::Operator, None);
    }
    if run.status().is_notified(context) && context.reproduction.is_none() {
        let notifier = RunContext {
            notifier: context.notifier.clone(),
            ..Default::default()
        };
        recipients.insert(Recipient::Configured(notifier.to_bytes()[..].into()), None);
    }
    recipients
}

/// The summary of an ended run, with its texts cut to the length that an alert allows.
fn final_summary(run: RunView<'_>) -> RunSummary {
    let summary = run.summary();
    RunSummary {
        tag: truncated(&summary.tag),
        pipeline: truncated(&summary.pipeline),
        hold: None,
        reason: if run.is_stopping() {
            truncated(&summary.reason)
        } else {
            String::new()
        },
        ..summary
    }
}

impl DeployedPipeline {
    /// What the run for a scheduled time waits for. None if it no longer waits.
    fn obstacle(&self, time: WallTime) -> Option<String> {
        if !self.due.iter().any(|due| due.event == DueEvent::Time(time)) {
            return None;
        }
        Some(match self.settings.max_runs {
            Some(limit) if self.runs_left() == 0 => format!("a free slot (max_runs is {limit})"),
            _ => "the coordinator to start it".to_owned(),
        })
    }
}

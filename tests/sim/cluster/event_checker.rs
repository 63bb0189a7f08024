//! Checks that each event starts exactly one run of a deployed pipeline, within its limits.
//!
//! It sees only commands, replies and effects, and derives the events itself. It knows only
//! pipelines without partitions, and schedules that fire every minute.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::PipelineChange;
use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{RunContext, TriggerKind};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::partition::Dependency;
use dagmar_types::time::WallTime;

const MINUTE: i64 = 60_000_000;

/// The reason for one run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Time(WallTime),
    /// The success of the upstream run with this id.
    Success(String),
}

#[derive(Debug, Default)]
struct Pipeline {
    settings: PipelineSettings,
    /// The first scheduled time that no leader has handled.
    next_time: Option<WallTime>,
    /// Whether each event has had its run.
    events: SortedMap<Event, bool>,
    active: SortedSet<RunNo>,
}

#[derive(Debug)]
struct Run {
    id: RunId,
    pipeline: String,
}

#[derive(Debug, Default)]
pub struct EventChecker {
    pipelines: SortedMap<String, Pipeline>,
    runs: SortedMap<RunNo, Run>,
    /// How often each kind of event has started a run, and each kind of proposal was stale.
    pub counts: SortedMap<&'static str, u64>,
}

impl Event {
    fn kind(&self) -> &'static str {
        match self {
            Event::Time(_) => "scheduled times",
            Event::Success(_) => "successes",
        }
    }
}

impl Pipeline {
    fn on_event(&mut self, event: Event) {
        self.events.entry(event).or_default();
    }

    /// A leader's clock has shown `now`, which may be earlier than the previous time.
    fn on_clock(&mut self, now: WallTime) {
        let catch_up = self.settings.triggers.catch_up;
        let oldest = now.minus(catch_up.expect("simulated schedules catch up"));
        let first = self.next_time.expect("the pipeline has a schedule");
        for minute in first.0 / MINUTE..=now.0 / MINUTE {
            if minute * MINUTE >= oldest.0 {
                self.on_event(Event::Time(WallTime(minute * MINUTE)));
            }
        }
        self.next_time = Some(WallTime((now.0 / MINUTE + 1) * MINUTE));
    }

    fn fulfil(&mut self, event: &Event, run: &RunId) {
        let Some(has_run) = self.events.get_mut(event) else {
            panic!("{run} starts for {event:?}, which has not occurred");
        };
        assert!(!*has_run, "{run} is the second run for {event:?}");
        *has_run = true;
    }
}

impl EventChecker {
    /// Takes each committed entry once, in order.
    pub fn on_applied(&mut self, batch: &CommandBatch, replies: &[Reply], effects: &[Effect]) {
        for (command, reply) in batch.commands.iter().zip(replies) {
            match (command, reply) {
                (Command::Automation(AutomationCommand::Pipeline { name, change, .. }), _) => {
                    self.on_change(name, change, reply)
                }
                (Command::Submit(submit), Reply::Submitted { run, number }) => {
                    let context = RunContext::from_bytes(&submit.context).expect("it was accepted");
                    self.on_submitted(run, *number, &context);
                }
                (Command::Submit(_), Reply::Refused(Refusal::Pipeline(_))) => {
                    *self.counts.entry("stale launches").or_default() += 1;
                }
                _ => {}
            }
        }
        for effect in effects {
            match effect {
                Effect::Event(RunEvent::Node {
                    run,
                    status: NodeStatus::Leased,
                    ..
                }) => {
                    self.on_active(*run);
                }
                Effect::Event(RunEvent::RunEnded { run, status, .. }) => {
                    self.on_ended(*run, *status)
                }
                _ => {}
            }
        }
    }

    fn pipeline(&mut self, name: &str) -> &mut Pipeline {
        self.pipelines
            .get_mut(name)
            .expect("the pipeline is deployed")
    }

    fn on_change(&mut self, name: &str, change: &PipelineChange, reply: &Reply) {
        match (change, reply) {
            // All versions of a simulated pipeline have the same settings.
            (PipelineChange::Activate(activation), Reply::Created(_)) => {
                self.pipelines
                    .entry(name.to_owned())
                    .or_insert_with(|| Pipeline {
                        settings: activation.settings.clone(),
                        next_time: activation.next_time,
                        ..Pipeline::default()
                    });
            }
            (PipelineChange::Tick(tick), Reply::Done) => self.pipeline(name).on_clock(tick.until),
            (PipelineChange::Tick(_), _) => *self.counts.entry("stale ticks").or_default() += 1,
            _ => {}
        }
    }

    fn on_submitted(&mut self, id: &RunId, number: RunNo, context: &RunContext) {
        // A repeated request gets the reply of the first.
        if self.runs.contains_key(&number) {
            return;
        }
        let Some(deployment) = &context.deployment else {
            return;
        };
        let run = Run {
            id: id.clone(),
            pipeline: deployment.pipeline.clone(),
        };
        let event = match deployment.trigger() {
            TriggerKind::Manual => None,
            TriggerKind::Schedule => Some(Event::Time(
                context.scheduled_time.expect("it was scheduled"),
            )),
            _ => Some(Event::Success(deployment.upstream_runs.concat())),
        };

        self.runs.insert(number, run);
        if let Some(event) = event {
            self.pipeline(&deployment.pipeline).fulfil(&event, id);
            *self.counts.entry(event.kind()).or_default() += 1;
            self.on_active(number);
        }
    }

    /// A run for an event is active from its submission, and a manual one from its first lease.
    fn on_active(&mut self, number: RunNo) {
        let Some(run) = self.runs.get(&number) else {
            return;
        };
        let pipeline = self
            .pipelines
            .get_mut(&run.pipeline)
            .expect("it is deployed");
        pipeline.active.insert(number);
        let limit = pipeline.settings.max_runs.unwrap_or(u32::MAX);
        assert!(
            pipeline.active.len() as u32 <= limit,
            "{} exceeds max_runs",
            run.id
        );
    }

    fn on_ended(&mut self, number: RunNo, status: RunStatus) {
        let Some(run) = self.runs.get(&number) else {
            return;
        };
        for pipeline in self.pipelines.values_mut() {
            pipeline.active.remove(&number);
            let is_downstream = pipeline
                .settings
                .triggers
                .success
                .contains(&Dependency::on(&run.pipeline));
            if is_downstream && status == RunStatus::Succeeded {
                pipeline.on_event(Event::Success(run.id.to_string()));
            }
        }
    }

    /// Asserts after the fault-free phase that every event up to `now` has had its run.
    pub fn finish(&self, now: WallTime) {
        for (name, pipeline) in &self.pipelines {
            assert!(
                pipeline.next_time.is_none_or(|next| next > now),
                "the schedule of {name} is stuck"
            );
            for (event, has_run) in &pipeline.events {
                assert!(has_run, "{name} has no run for {event:?}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::context::RunDeployment;

    use super::*;

    /// A pipeline with `max_runs: 1` whose times 1 and 2 have come, and runs for these times.
    fn check(times: &[i64]) {
        let mut checker = EventChecker::default();
        let pipeline = checker.pipelines.entry("p".into()).or_default();
        pipeline.settings.max_runs = Some(1);
        pipeline.on_event(Event::Time(WallTime(1)));
        pipeline.on_event(Event::Time(WallTime(2)));
        for (number, time) in (1..).zip(times) {
            let pipeline = "p".into();
            let trigger = TriggerKind::Schedule.into();
            let context = RunContext {
                deployment: Some(RunDeployment {
                    pipeline,
                    trigger,
                    ..RunDeployment::default()
                }),
                scheduled_time: Some(WallTime(*time)),
                ..RunContext::default()
            };
            checker.on_submitted(&RunId::new("run"), RunNo(number), &context);
        }
        checker.finish(WallTime(3));
    }

    #[test]
    #[should_panic(expected = "is the second run for")]
    fn detects_a_doubled_event() {
        check(&[1, 1]);
    }

    #[test]
    #[should_panic(expected = "has no run for")]
    fn detects_a_missed_event() {
        check(&[1]);
    }

    #[test]
    #[should_panic(expected = "has not occurred")]
    fn detects_a_run_without_an_event() {
        check(&[3]);
    }

    #[test]
    #[should_panic(expected = "exceeds max_runs")]
    fn detects_too_many_active_runs() {
        check(&[1, 2]);
    }
}

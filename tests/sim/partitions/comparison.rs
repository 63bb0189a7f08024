//! Compares what the engine's reconciler reports and proposes with the verdicts of the model.
//!
//! The reconciler and the judge must have seen the same entries of the log.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{Finding, PipelineChange};
use dagmar_automation::reconciler::{PartitionCounts, Reconciler};
use dagmar_state_machine::State;
use dagmar_types::collections::SortedMap;
use dagmar_types::namespace::Namespace;

use super::calendar::Time;
use super::definition::{Definition, Name, Partition};
use super::judge::Judge;
use super::model::{Alert, Answer, FromScratch, Model, Status, Verdict};
use super::translation::{self, model_time, partition_id};

struct Comparison<'a> {
    model: &'a Model,
    reconciler: &'a Reconciler,
    verdicts: SortedMap<Partition, Verdict>,
    now: Time,
}

impl Judge {
    /// Asserts that every status is right, and that all that the leader would propose is called for.
    pub fn compare(&mut self, reconciler: &Reconciler) {
        let now = model_time(reconciler.now());
        let mut comparison = Comparison {
            model: &self.model,
            reconciler,
            verdicts: self.model.verdicts(now),
            now,
        };
        comparison.check_statuses();
        comparison.check_counts();
        comparison.check_launches();
        comparison.check_findings();

        for (partition, verdict) in comparison.verdicts {
            if self.model.has_added_input(partition) {
                self.cover("added inputs");
            }
            match verdict.status {
                Status::Done => self.cover("done partitions"),
                Status::Stale => self.cover("stale partitions"),
                Status::Missing => self.cover("missing partitions"),
                _ => {}
            }
        }
    }

    /// Asserts that a leader with nothing to propose has left no build or alert out.
    pub fn check_at_rest(&self, reconciler: &Reconciler) {
        let now = model_time(reconciler.now());
        let mut backfills = reconciler.backfills().iter();
        let may_be_repairing =
            self.has_runs() || backfills.any(|backfill| !backfill.state.has_ended());
        for (partition, verdict) in self.model.verdicts(now) {
            if self.model.is_withdrawn(partition.pipeline) {
                continue;
            }
            if verdict.should_start == Answer::Yes && !self.is_held_back(partition) {
                assert!(
                    is_left_to_backfill(reconciler, partition),
                    "{partition:?} does not start: {verdict:?}\n{}",
                    self.model.describe(partition)
                );
            } else if let Status::Ready(_) = verdict.status {
                assert!(
                    self.model.was_noticed_ready(partition),
                    "catch_up has not begun for {partition:?}"
                );
            }
            for alert in self.model.alerts(partition, verdict, now) {
                if alert == Alert::Stale && may_be_repairing {
                    continue;
                }
                assert!(
                    self.model.was_alerted(partition, alert),
                    "{partition:?} is not alerted as {alert:?}"
                );
            }
        }
    }
}

/// Call this when nothing is paused or running any more.
pub fn assert_backfills_have_ended(state: &State) {
    for backfill in state.within_default().deployments().backfills().iter() {
        assert!(
            backfill.state.has_ended(),
            "a backfill never ends: {backfill:?}"
        );
    }
}

fn is_left_to_backfill(reconciler: &Reconciler, partition: Partition) -> bool {
    let rules = reconciler
        .rules(partition.pipeline)
        .expect("the zones exist");
    let id = partition_id(rules.expect("it has partitions").calendar(), partition);
    reconciler.backfills().will_build(partition.pipeline, &id)
}

impl Comparison<'_> {
    fn definition(&self, name: &str) -> &Definition {
        self.model.definition(name).expect("it is deployed")
    }

    /// Where the model leaves the choice to the engine, this puts that choice into the verdict.
    fn check_statuses(&mut self) {
        let model = self.model;
        let reconciler = self.reconciler;
        let mut from_scratch = FromScratch::new(model);
        let mut all_rules = SortedMap::new();
        for (partition, expected) in self.verdicts.iter_mut() {
            let rules = all_rules.entry(partition.pipeline).or_insert_with(|| {
                let rules = reconciler
                    .rules(partition.pipeline)
                    .expect("the zones exist");
                rules.expect("it has partitions")
            });
            let id = partition_id(rules.calendar(), *partition);
            let status = rules.status(&id);
            let shown = translation::verdict(&status);
            let explain = || {
                format!(
                    "{partition:?}: {status:?}\n{:?}\n{:?}\n{}",
                    model.definition(partition.pipeline),
                    rules.pipeline().partitions.get(&id),
                    model.describe(*partition),
                )
            };
            assert!(
                shown.status != Status::Done || from_scratch.equals_warehouse(*partition),
                "a build from scratch would give other data to {}",
                explain()
            );

            if expected.status == Status::DoneOrStale
                && matches!(shown.status, Status::Done | Status::Stale)
            {
                expected.status = shown.status;
            }
            if expected.should_start == Answer::Either {
                expected.should_start = shown.should_start;
            }
            assert_eq!(
                shown,
                *expected,
                "the engine (left) and the model differ on {}",
                explain()
            );
            if !matches!(expected.status, Status::Done | Status::Running) {
                assert!(
                    !rules.reason(&id, &status).is_empty(),
                    "{partition:?} has no reason"
                );
            }
        }
    }

    /// The engine adjusts its counts change by change, so they show any change that it overlooks.
    fn check_counts(&self) {
        let mut expected: SortedMap<Name, PartitionCounts> = SortedMap::new();
        for (partition, verdict) in &self.verdicts {
            let counts = expected.entry(partition.pipeline).or_default();
            let is_before_key =
                verdict.status == Status::History && !self.model.is_required(*partition);
            if self.now < partition.period.end || is_before_key {
                continue;
            }
            counts.late += u32::from(verdict.is_late);
            match verdict.status {
                Status::Waiting | Status::Ready(_) => counts.waiting += 1,
                Status::Running => counts.running += 1,
                Status::Done => counts.done += 1,
                Status::Stale => counts.stale += 1,
                Status::DoneOrStale => unreachable!("the engine has chosen"),
                Status::Failed => counts.failed += 1,
                Status::History => counts.history += 1,
                Status::Missing | Status::Manual => counts.missing += 1,
            }
        }
        for (name, counts) in expected {
            assert_eq!(self.reconciler.counts(name), counts, "the counts of {name}");
        }
    }

    fn check_launches(&self) {
        for launch in self.reconciler.launches() {
            let definition = self.definition(&launch.name);
            let range = launch.partitions().expect("it has partitions");
            let limit = launch.backfill().map_or(1, |_| definition.max_per_run);
            assert!(range.count() <= limit as usize, "{range:?} is too long");
            for id in range.ids() {
                let partition = translation::partition(definition, &id);
                assert!(
                    !self.model.is_built(partition)
                        || self.model.without_results(partition).is_empty(),
                    "the repair of {partition:?} would fail for lack of a result"
                );
                assert!(
                    launch.backfill().is_some()
                        || self.verdicts[&partition].should_start == Answer::Yes,
                    "{partition:?} is launched for no reason"
                );
            }
        }
    }

    fn check_findings(&self) {
        for command in self.reconciler.commands(&Namespace::DEFAULT) {
            if let AutomationCommand::Pipeline { name, change, .. } = command
                && let PipelineChange::Observe(observation) = *change
            {
                self.check_finding(self.definition(&name), observation.finding);
            }
        }
    }

    fn check_finding(&self, definition: &Definition, finding: Finding) {
        match finding {
            Finding::Ready(times) => {
                for (id, time) in times {
                    let partition = translation::partition(definition, &id);
                    assert_eq!(
                        self.verdicts[&partition].status,
                        Status::Ready(model_time(time))
                    );
                }
            }
            Finding::Problem { partitions, alert } => {
                for id in partitions {
                    let partition = translation::partition(definition, &id);
                    let expected =
                        self.model
                            .alerts(partition, self.verdicts[&partition], self.now);
                    assert!(
                        expected.contains(&translation::alert(alert.problem)),
                        "a false alarm for {partition:?}: {alert:?}"
                    );
                }
            }
            Finding::NoLongerStale(partitions) => {
                for id in partitions {
                    let partition = translation::partition(definition, &id);
                    assert_eq!(self.verdicts[&partition].status, Status::Done);
                }
            }
            Finding::Premature(number) => {
                let first = translation::partition(definition, &number.into());
                assert!(
                    self.now < first.period.end,
                    "the alerts of {first:?} are taken back after its end"
                );
            }
        }
    }
}

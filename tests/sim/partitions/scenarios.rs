//! Ordinary actions that once left data missing, or green and wrong, with no alert.
//!
//! Random histories show that the engine and the model agree. These show that both are right: they
//! state what a user expects, while the judge compares the two as always.

use dagmar_automation::deployment::{
    AdoptionAction, BackfillRequest, BackfillScope, PipelineChange,
};
use dagmar_state_types::reply::Reply;
use dagmar_types::lease::TrialStatus;

use super::calendar::{
    Cron, DAY, FRIDAY, HOUR, MINUTE, MONDAY, Periods, SATURDAY, SUNDAY, THURSDAY, TUESDAY, Time,
    Zone,
};
use super::definition::{Definition, Name, Partition, Reference, Upstream};
use super::model::{Alert, Data, Status};
use super::references::set_alias;
use super::requests::{change, set_paused};
use super::translation::partition_id;
use super::world::{FAILURE, World};

const NOON: Time = 12 * HOUR;
const AT_SIX: Cron = Cron {
    time_of_day: 6 * HOUR,
    skips_weekends: false,
    zone: Zone::Utc,
};

fn load() -> Definition {
    load_on(AT_SIX)
}

fn load_on(cron: Cron) -> Definition {
    Definition {
        schedule: Some(cron),
        ..Definition::daily("load")
    }
}

fn after(upstream: Name, name: Name) -> Definition {
    Definition {
        upstream: vec![Upstream::on(upstream)],
        ..Definition::daily(name)
    }
}

fn parent_of(child: Name, name: Name) -> Definition {
    Definition {
        children: vec![child],
        ..Definition::daily(name)
    }
}

fn refreshed(definition: Definition) -> Definition {
    Definition {
        refresh: Some(7 * DAY),
        ..definition
    }
}

impl World {
    /// Deploys these pipelines at noon on Thursday, which is their first day unless they say otherwise.
    fn with(definitions: impl IntoIterator<Item = Definition>) -> Self {
        let mut world = World::new(THURSDAY + NOON);
        for definition in definitions {
            world.deploy(definition);
        }
        world
    }

    fn deploy(&mut self, definition: Definition) {
        let command = self
            .judge
            .requests
            .deploy(&self.state, definition, self.now);
        let reply = self.apply(command);
        assert!(matches!(reply, Reply::Created(_)), "{reply:?}");
    }

    fn roll_back(&mut self, name: Name, version: u32) {
        let requests = &mut self.judge.requests;
        let command = requests.roll_back(&self.state, name, version, self.now);
        self.apply(command);
        self.settle();
    }

    fn promote(&mut self, alias: Name, name: Name, time: Time) {
        let rules = self.reconciler.rules(name).expect("the zones exist");
        let rules = rules.expect("it has partitions");
        let id = partition_id(rules.calendar(), self.partition(name, time));
        let build = rules.pipeline().partitions.build(&id).expect("it is built");
        let command = set_alias(alias, name, Some(&id), build, self.now);
        assert_eq!(self.apply(command), Reply::Done);
    }

    fn adopt(&mut self, name: Name, time: Time) {
        self.reconcile();
        let partitions = vec![self.partition(name, time)];
        let action = AdoptionAction::Adopt {
            author: "anna".to_owned(),
            reason: "built by Airflow".to_owned(),
        };
        let requests = &mut self.judge.requests;
        let command = requests.adoption(&self.state, &self.reconciler, partitions, action);
        assert_eq!(self.apply(command.expect("it is deployed")), Reply::Done);
    }

    fn settle_at(&mut self, time: Time) {
        self.now = time;
        self.settle();
    }

    /// The partition that contains `time`, with the first key if it has keys.
    fn partition(&self, name: Name, time: Time) -> Partition {
        let definition = self.judge.model.definition(name).expect("it is deployed");
        definition.partitions_in(time, time + 1)[0]
    }

    fn submit(&mut self, data: Data, target: Name) {
        let command = self
            .judge
            .requests
            .manual_run(&self.state, data, target, self.now);
        let reply = self.apply(command);
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }

    fn start(&mut self, name: Name, time: Time) {
        self.submit(Data::Partition(self.partition(name, time)), "prod");
    }

    fn run(&mut self, name: Name, time: Time) {
        self.start(name, time);
        self.settle();
    }

    /// Starts a backfill of the days from `first` to `last`.
    fn backfill(&mut self, name: Name, first: Time, last: Time, rebuilds_inputs: bool) {
        self.reconcile();
        let deploy = self
            .judge
            .requests
            .current(&self.state, name)
            .expect("it is deployed");
        let [first, last] = [first, last].map(|time| deploy.label(self.partition(name, time)));
        let request = BackfillRequest {
            pipeline: Some(name.into()),
            periods: Some(format!("{first}..{last}")),
            scope: BackfillScope::WithDownstream,
            rebuilds_inputs,
            max_runs: 8,
            ..BackfillRequest::default()
        };
        let command = self.judge.requests.backfill(&self.reconciler, request);
        self.apply(command.expect("it has partitions to build"));
        self.lead();
    }

    /// The number of partitions of each run of a pipeline that has ended.
    fn lengths_of_runs(&self, name: Name) -> Vec<usize> {
        let own = self.history.values().filter(|run| run.pipeline() == name);
        let ranges = own.filter_map(|run| Some(run.partition.as_ref()?.range()));
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_by_key(|range| range.first);
        ranges.iter().map(|range| range.count()).collect()
    }

    fn deliver_file(&mut self, name: Name, time: Time) {
        let partition = self.partition(name, time);
        let command = self.judge.requests.object(&self.state, partition);
        assert_eq!(self.apply(command), Reply::Done);
        self.settle();
    }

    fn status(&mut self, name: Name, time: Time) -> Status {
        self.reconcile();
        self.judge.model.verdicts(self.now)[&self.partition(name, time)].status
    }

    fn was_alerted(&self, name: Name, time: Time, alert: Alert) -> bool {
        self.judge
            .model
            .was_alerted(self.partition(name, time), alert)
    }

    /// The starts of the periods that were built automatically, in the order of the builds.
    fn built(&self, name: Name) -> Vec<Time> {
        let starts = self.judge.automatic_starts.iter();
        starts
            .filter(|partition| partition.pipeline == name)
            .map(|partition| partition.period.start)
            .collect()
    }
}

#[test]
fn a_run_with_other_parameters_completes_nothing() {
    let mut world = World::with([load(), after("load", "report")]);
    world.now = FRIDAY + HOUR;
    world.submit(Data::Partition(world.partition("load", THURSDAY)), "dev");
    world.settle();
    assert_eq!(world.status("report", THURSDAY), Status::Waiting);

    world.settle_at(FRIDAY + NOON);
    assert_eq!(world.built("load"), [THURSDAY]);
    assert_eq!(world.built("report"), [THURSDAY]);
}

#[test]
fn an_early_run_does_not_use_up_the_downstream_run() {
    let mut world = World::with([load(), after("load", "report")]);
    world.run("load", THURSDAY);
    world.settle_at(FRIDAY + HOUR);
    assert_eq!(world.status("report", THURSDAY), Status::Waiting);

    world.settle_at(FRIDAY + NOON);
    assert_eq!(world.built("load"), [THURSDAY]);
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn a_repair_makes_all_that_depends_on_it_stale_until_it_is_rebuilt() {
    let mut world = World::with([load(), after("load", "sum"), after("sum", "report")]);
    world.settle_at(SATURDAY + NOON);
    world.run("load", THURSDAY);
    assert_eq!(world.status("sum", THURSDAY), Status::Stale);
    assert_eq!(world.status("report", THURSDAY), Status::Stale);
    assert_eq!(world.status("report", FRIDAY), Status::Done);

    world.rebuild_stale();
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn an_upstream_whose_rerun_has_failed_no_longer_counts() {
    let mut world = World::with([load(), after("load", "report")]);
    world.apply(set_paused("report", true));
    world.settle_at(FRIDAY + NOON);
    world.start("load", THURSDAY);
    world.end_steps(&FAILURE);
    world.apply(set_paused("report", false));
    world.settle();
    assert_eq!(world.status("report", THURSDAY), Status::Waiting);

    world.run("load", THURSDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn moving_the_schedule_during_a_pause_loses_no_day() {
    let mut world = World::with([load()]);
    world.apply(set_paused("load", true));
    world.settle_at(SUNDAY + NOON);
    world.deploy(load_on(Cron {
        time_of_day: 6 * HOUR + 5 * MINUTE,
        ..AT_SIX
    }));
    world.apply(set_paused("load", false));
    world.settle();
    assert_eq!(world.built("load"), [THURSDAY, FRIDAY, SATURDAY]);
}

#[test]
fn removing_a_condition_frees_a_day_of_any_age() {
    let mut world = World::with([Definition {
        needs_object: true,
        ..load()
    }]);
    world.settle_at(FRIDAY + 10 * DAY);
    world.deploy(load());
    world.settle();
    assert_eq!(world.status("load", THURSDAY), Status::Done);
}

#[test]
fn utc_days_with_an_oslo_schedule_lose_none_when_the_clocks_change() {
    // This time is before midnight in UTC during the summer, and after it during the winter.
    let cron = Cron {
        time_of_day: HOUR + 30 * MINUTE,
        zone: Zone::Oslo,
        ..AT_SIX
    };
    let mut world = World::with([load_on(cron)]);
    while world.now < TUESDAY + HOUR {
        world.settle_at(world.now + HOUR);
    }
    assert_eq!(
        world.built("load"),
        [THURSDAY, FRIDAY, SATURDAY, SUNDAY, MONDAY]
    );
}

#[test]
fn a_file_that_does_not_arrive_is_late_and_one_that_is_replaced_makes_stale() {
    let mut world = World::with([Definition {
        needs_object: true,
        deadline: Some(HOUR),
        ..Definition::daily("load")
    }]);
    world.settle_at(FRIDAY + HOUR - 1);
    assert!(!world.was_alerted("load", THURSDAY, Alert::Late));
    world.settle_at(FRIDAY + HOUR);
    assert!(world.was_alerted("load", THURSDAY, Alert::Late));

    world.settle_at(THURSDAY + 26 * DAY + NOON);
    assert_eq!(world.reconciler.counts("load").late, 26);
    world.deliver_file("load", THURSDAY);
    assert_eq!(world.status("load", THURSDAY), Status::Done);
    world.deliver_file("load", THURSDAY);
    assert_eq!(world.status("load", THURSDAY), Status::Stale);
}

#[test]
fn what_catch_up_leaves_out_is_counted_and_alerted_once() {
    let mut world = World::with([load()]);
    world.now = THURSDAY + 33 * DAY + NOON;
    let proposals_of_deposed_leader = world.proposals();
    world.fail_over();
    world.settle();
    for command in proposals_of_deposed_leader {
        world.apply(command);
    }

    assert_eq!(world.built("load").len(), 7);
    assert_eq!(world.reconciler.counts("load").missing, 26);
    assert!(world.was_alerted("load", THURSDAY, Alert::Missing));
}

#[test]
fn a_weekday_schedule_builds_the_weekend_on_monday() {
    let mut world = World::with([load_on(Cron {
        skips_weekends: true,
        ..AT_SIX
    })]);
    world.settle_at(MONDAY);
    assert_eq!(world.built("load"), [THURSDAY]);
    world.settle_at(MONDAY + NOON);
    assert_eq!(world.built("load"), [THURSDAY, FRIDAY, SATURDAY, SUNDAY]);
}

#[test]
fn a_launch_is_refused_if_its_input_is_being_rebuilt_by_then() {
    let mut world = World::with([load(), after("load", "report")]);
    world.now = FRIDAY + NOON;
    world.lead();
    world.end_steps(&TrialStatus::Succeeded);
    let launch = world.proposals().pop().expect("the report is ready");

    world.start("load", THURSDAY);
    assert!(matches!(world.apply(launch), Reply::Refused(_)));
}

#[test]
fn refresh_rebuilds_a_diamond_once_and_does_not_repeat_a_failure() {
    let mut report = refreshed(after("load", "report"));
    report.upstream.push(Upstream::on("sum"));
    let mut world = World::with([load(), refreshed(after("load", "sum")), report]);
    world.settle_at(FRIDAY + NOON);
    world.run("load", THURSDAY);
    assert_eq!(world.built("report"), [THURSDAY, THURSDAY]);

    world.start("sum", THURSDAY);
    world.lead();
    world.end_steps(&TrialStatus::Succeeded);
    world.lead();
    world.end_steps(&FAILURE);
    world.settle();
    assert_eq!(world.status("report", THURSDAY), Status::Failed);
}

#[test]
fn a_build_that_was_forced_without_its_input_is_stale() {
    let mut world = World::with([load(), after("load", "report")]);
    world.now = FRIDAY + HOUR;
    world.run("report", THURSDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Stale);
}

#[test]
fn removing_an_upstream_changes_no_status() {
    let mut world = World::with([load(), after("load", "report")]);
    world.settle_at(SATURDAY + NOON);
    world.run("load", THURSDAY);
    world.apply(change("load", PipelineChange::Remove));
    assert_eq!(world.status("report", THURSDAY), Status::Stale);
    assert_eq!(world.status("report", FRIDAY), Status::Done);
}

#[test]
fn a_first_deploy_starts_no_history_and_alerts_what_waits_for_it() {
    let wednesday = THURSDAY - DAY;
    let mut sum = Definition {
        from: wednesday,
        ..after("rates", "sum")
    };
    sum.upstream.push(Upstream {
        offset: -1,
        ..Upstream::on("sum")
    });
    let mut world = World::with([Definition::unpartitioned("rates"), sum]);
    world.now = FRIDAY + NOON;
    world.submit(Data::Whole("rates"), "prod");
    world.settle();
    assert_eq!(world.status("sum", wednesday), Status::History);
    assert!(world.was_alerted("sum", THURSDAY, Alert::WaitsForHistory));

    world.run("sum", wednesday);
    assert_eq!(world.built("sum"), [THURSDAY]);
}

#[test]
fn a_day_of_25_hours_needs_each_hour_of_each_key() {
    let hourly = Definition {
        periods: Some(Periods {
            length: HOUR,
            zone: Zone::Utc,
        }),
        from: SATURDAY + NOON,
        keys: vec!["acme", "bolt"],
        ..load()
    };
    let daily = Definition {
        periods: Some(Periods {
            length: DAY,
            zone: Zone::Oslo,
        }),
        ..refreshed(after("load", "sum"))
    };
    let mut world = World::with([hourly, daily]);
    world.settle_at(MONDAY + NOON);

    let first_hour = SUNDAY - 2 * HOUR;
    let before = world.built("sum").len();
    for hours in [0, 24, 25] {
        world.run("load", first_hour + hours * HOUR);
    }
    assert_eq!(world.built("sum")[before..], [first_hour, first_hour]);
}

#[test]
fn a_clock_that_was_weeks_ahead_does_not_stop_the_pipeline() {
    let mut world = World::with([load()]);
    world.settle_at(THURSDAY + 30 * DAY);
    assert_eq!(world.status("load", THURSDAY), Status::Missing);

    world.settle_at(THURSDAY + NOON);
    world.settle_at(FRIDAY + NOON);
    assert_eq!(world.status("load", THURSDAY), Status::Done);
}

#[test]
fn a_key_that_comes_back_loses_no_day() {
    let with_keys = |keys: &[Name]| Definition {
        keys: keys.to_vec(),
        ..load()
    };
    let mut world = World::with([with_keys(&["acme", "bolt"])]);
    world.deploy(with_keys(&["bolt"]));
    world.settle_at(SATURDAY + 7 * DAY);

    world.deploy(with_keys(&["acme", "bolt"]));
    world.settle();
    assert!(world.was_alerted("load", THURSDAY, Alert::Missing));
    assert_eq!(world.status("load", FRIDAY), Status::Done);
}

#[test]
fn what_a_rolled_back_version_has_built_waits_for_a_backfill() {
    let revenue = refreshed(after("load", "revenue"));
    let report = refreshed(after("revenue", "report"));
    let mut world = World::with([load(), revenue.clone(), report]);
    world.deploy(revenue);
    world.settle_at(FRIDAY + NOON);

    world.roll_back("revenue", 1);
    world.run("load", THURSDAY);
    assert_eq!(world.built("revenue"), [THURSDAY]);
    assert_eq!(world.status("report", THURSDAY), Status::Stale);
    assert!(world.was_alerted("report", THURSDAY, Alert::Stale));

    world.rebuild_stale();
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn refresh_does_not_wait_for_a_rolled_back_input_that_is_no_longer_needed() {
    let report = Definition {
        reads_upstream_results: true,
        ..refreshed(after("load", "report"))
    };
    let mut with_sum = report.clone();
    with_sum.upstream.push(Upstream::on("sum"));
    let mut world = World::with([load(), after("load", "sum"), with_sum]);
    world.deploy(after("load", "sum"));
    world.settle_at(FRIDAY + NOON);

    world.roll_back("sum", 1);
    world.deploy(report);
    world.run("load", THURSDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn a_score_is_stale_with_its_model_but_not_after_a_promotion() {
    let score = Definition {
        name: "score",
        reference: Some(Reference::Alias("churn@prod")),
        ..load()
    };
    let mut world = World::with([load(), after("load", "train"), score]);
    world.settle_at(SATURDAY + NOON);
    world.promote("churn@prod", "train", THURSDAY);
    world.run("score", FRIDAY);
    world.promote("churn@prod", "train", FRIDAY);
    assert_eq!(world.status("score", FRIDAY), Status::Done);

    world.run("load", THURSDAY);
    assert_eq!(world.status("score", FRIDAY), Status::Stale);
    world.run("train", THURSDAY);
    assert_eq!(world.status("score", FRIDAY), Status::Stale);
}

#[test]
fn a_total_needs_a_new_key_only_where_it_is_backfilled() {
    let with_keys = |keys: &[Name]| Definition {
        keys: keys.to_vec(),
        ..load()
    };
    let mut world = World::with([with_keys(&["bolt"]), after("load", "total")]);
    world.settle_at(SATURDAY + NOON);
    world.deploy(with_keys(&["acme", "bolt"]));
    world.run("load", THURSDAY);
    assert_eq!(world.status("total", THURSDAY), Status::Stale);

    world.run("total", FRIDAY);
    assert_eq!(world.status("total", FRIDAY), Status::Done);
}

#[test]
fn refresh_ends_although_a_parent_needs_a_dependant_of_its_child() {
    let parent = Definition {
        children: vec!["load"],
        ..refreshed(after("clean", "parent"))
    };
    let mut world = World::with([load(), refreshed(after("load", "clean"))]);
    world.judge.requests.hides_children = true;
    world.deploy(parent);
    world.settle_at(FRIDAY + NOON);
    world.run("load", THURSDAY);
    assert!(world.built("parent").len() <= 3);
}

#[test]
fn a_child_is_no_repetition_if_its_own_child_has_new_code() {
    let mut world = World::with([
        Definition::unpartitioned("rates"),
        parent_of("rates", "load"),
        parent_of("load", "one"),
        parent_of("load", "other"),
    ]);
    world.now = FRIDAY + NOON;
    world.run("one", THURSDAY);
    world.deploy(Definition::unpartitioned("rates"));
    world.run("other", THURSDAY);
    assert_eq!(world.status("one", THURSDAY), Status::Stale);
}

#[test]
fn a_child_is_no_repetition_if_its_watermark_has_moved() {
    let load = Definition {
        reference: Some(Reference::Latest("load")),
        ..Definition::daily("load")
    };
    let mut world = World::with([load, parent_of("load", "one"), parent_of("load", "other")]);
    world.now = SATURDAY + NOON;
    world.run("one", THURSDAY);
    world.run("load", FRIDAY);
    world.run("other", THURSDAY);
    assert_eq!(world.status("one", THURSDAY), Status::Stale);
}

/// Two parents share the partitions of `load`, whose own child `rates` has this reference.
fn with_grandchild_that_reads(reference: Reference) -> World {
    let rates = Definition {
        reference: Some(reference),
        ..Definition::unpartitioned("rates")
    };
    let mut world = World::with([
        Definition::daily("train"),
        rates,
        parent_of("rates", "load"),
        parent_of("load", "one"),
        parent_of("load", "other"),
    ]);
    world.now = SATURDAY + NOON;
    world
}

#[test]
fn a_child_is_no_repetition_if_its_own_child_has_a_watermark() {
    let mut world = with_grandchild_that_reads(Reference::Latest("rates"));
    world.run("one", THURSDAY);
    world.run("other", THURSDAY);
    assert_eq!(world.status("one", THURSDAY), Status::Stale);
}

#[test]
fn a_child_is_a_repetition_until_the_alias_of_its_own_child_moves() {
    let mut world = with_grandchild_that_reads(Reference::Alias("churn@prod"));
    world.run("train", THURSDAY);
    world.run("train", FRIDAY);
    world.promote("churn@prod", "train", THURSDAY);
    world.now += HOUR;
    world.run("one", THURSDAY);
    world.run("other", THURSDAY);
    assert_eq!(world.reconciler.counts("one").stale, 0);

    // After this run, the record of `rates` no longer shows that the alias has moved.
    world.now += HOUR;
    world.promote("churn@prod", "train", FRIDAY);
    world.run("load", FRIDAY);
    world.deploy(parent_of("load", "third"));
    world.run("third", THURSDAY);
    assert_eq!(world.status("one", THURSDAY), Status::Stale);
}

#[test]
fn a_child_is_no_repetition_if_its_own_child_has_a_newer_upstream() {
    let rates = Definition {
        upstream: vec![Upstream::on("quotes")],
        ..Definition::unpartitioned("rates")
    };
    let mut world = World::with([
        Definition::unpartitioned("quotes"),
        rates,
        parent_of("rates", "load"),
        parent_of("load", "one"),
        parent_of("load", "other"),
    ]);
    world.now = FRIDAY + NOON;
    world.run("one", THURSDAY);
    world.submit(Data::Whole("quotes"), "prod");
    world.settle();
    world.run("other", THURSDAY);
    assert_eq!(world.reconciler.counts("one").stale, 1);
}

#[test]
fn adopting_a_version_still_helps_the_reader_of_a_result_after_a_reset() {
    let score = Definition {
        reference: Some(Reference::Alias("churn@prod")),
        ..Definition::daily("score")
    };
    let mut world = World::with([Definition::daily("train"), score]);
    world.deploy(Definition::daily("train"));
    world.now = FRIDAY + NOON;
    world.run("train", THURSDAY);
    world.promote("churn@prod", "train", THURSDAY);
    world.run("score", THURSDAY);

    world.roll_back("train", 1);
    world.deploy(Definition {
        periods: Some(Periods {
            length: HOUR,
            zone: Zone::Utc,
        }),
        ..Definition::daily("train")
    });
    assert_eq!(world.status("score", THURSDAY), Status::Stale);

    let by = "anna".to_owned();
    world.apply(change(
        "train",
        PipelineChange::AdoptVersion { version: 2, by },
    ));
    world.settle();
    assert_eq!(world.reconciler.counts("score").stale, 0);
}

#[test]
fn a_running_parent_stays_stale_when_the_pipeline_of_its_child_is_removed() {
    let mut world = World::with([Definition::daily("load"), parent_of("load", "parent")]);
    world.deploy(Definition::daily("load"));
    world.now = FRIDAY + NOON;
    world.start("parent", THURSDAY);
    world.lead();
    world.end_steps(&TrialStatus::Succeeded);

    let requests = &mut world.judge.requests;
    let rollback = requests.roll_back(&world.state, "load", 1, world.now);
    world.apply(rollback);
    world.apply(change("load", PipelineChange::Remove));
    world.settle();
    assert_eq!(world.status("parent", THURSDAY), Status::Stale);
}

#[test]
fn the_reader_of_a_stale_adoption_stays_stale_when_its_pipeline_is_removed() {
    let mut world = World::new(SATURDAY + NOON);
    world.deploy(Definition::daily("load"));
    world.deploy(after("load", "sum"));
    world.deploy(after("sum", "report"));
    for day in [THURSDAY, FRIDAY] {
        world.adopt("sum", day);
        world.run("report", day);
    }
    world.run("load", THURSDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Stale);

    world.apply(change("sum", PipelineChange::Remove));
    assert_eq!(world.status("report", THURSDAY), Status::Stale);
    assert_eq!(world.reconciler.counts("report").stale, 1);
}

#[test]
fn a_dependency_that_is_added_later_counts_as_read_if_it_was_built_before() {
    let mut world = World::with([Definition::daily("load"), Definition::daily("report")]);
    world.now = MONDAY;
    world.run("load", THURSDAY);
    for day in [THURSDAY, FRIDAY, SATURDAY] {
        world.run("report", day);
    }
    world.run("load", FRIDAY);

    world.deploy(after("load", "report"));
    assert_eq!(world.status("report", THURSDAY), Status::Done);
    assert_eq!(world.status("report", FRIDAY), Status::Stale);
    assert_eq!(world.status("report", SATURDAY), Status::Stale);
    world.run("load", THURSDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Stale);

    world.roll_back("report", 1);
    assert_eq!(world.status("report", THURSDAY), Status::Done);
}

#[test]
fn a_key_with_a_past_start_makes_the_totals_stale_from_the_deploy_on() {
    let usage = Definition {
        keys: vec!["acme"],
        ..load()
    };
    let mut world = World::with([usage.clone(), after("load", "sum"), after("sum", "report")]);
    world.settle_at(SUNDAY + NOON);
    world.deploy(Definition {
        keys: vec!["acme", "bolt"],
        key_from: Some(("bolt", FRIDAY)),
        ..usage
    });
    world.settle();
    assert_eq!(world.status("sum", THURSDAY), Status::Done);
    assert_eq!(world.status("sum", FRIDAY), Status::Stale);
    assert_eq!(world.status("report", SATURDAY), Status::Stale);
    assert!(world.was_alerted("sum", FRIDAY, Alert::Stale));
}

#[test]
fn a_recovered_result_outdates_its_readers_only_if_it_differs() {
    for (result, stale_count) in [("usual", 0), ("other", 1)] {
        let report = Definition {
            reads_upstream_results: true,
            ..after("load", "report")
        };
        let mut world = World::with([load(), after("load", "sum"), report]);
        world.settle_at(FRIDAY + NOON);
        let first_run = world.history.keys().next().unwrap().run.clone();
        world.settle_at(SATURDAY + NOON);
        world.expire(&first_run);

        world.backfill("report", THURSDAY, THURSDAY, true);
        let fence = *world.leases.first().unwrap();
        world.end_step_with(fence, TrialStatus::Succeeded, result);
        world.settle();
        assert_eq!(world.status("report", THURSDAY), Status::Done);
        assert_eq!(world.reconciler.counts("sum").stale, stale_count);
    }
}

fn in_ranges(definition: Definition) -> Definition {
    Definition {
        max_per_run: 3,
        ..definition
    }
}

#[test]
fn a_range_waits_for_its_inputs_and_each_of_its_days_becomes_stale_alone() {
    let mut world = World::new(TUESDAY);
    world.deploy(Definition::daily("load"));
    world.deploy(in_ranges(after("load", "report")));
    world.backfill("load", THURSDAY, MONDAY, false);
    while let Some(fence) = world.leases.first().copied() {
        world.end_step(fence, TrialStatus::Succeeded);
        world.lead();
    }
    assert_eq!(world.lengths_of_runs("report"), [3, 2]);

    world.run("load", FRIDAY);
    assert_eq!(world.status("report", THURSDAY), Status::Done);
    assert_eq!(world.status("report", FRIDAY), Status::Stale);
    assert_eq!(world.status("report", SATURDAY), Status::Done);
    world.rebuild_stale();
    assert_eq!(world.lengths_of_runs("report"), [3, 1, 2]);
}

#[test]
fn a_range_leaves_out_a_day_without_its_input_and_fails_as_a_whole() {
    let mut world = World::new(TUESDAY);
    world.deploy(Definition::daily("load"));
    for day in [THURSDAY, FRIDAY, SUNDAY] {
        world.run("load", day);
    }
    world.deploy(in_ranges(after("load", "report")));
    world.backfill("report", THURSDAY, SUNDAY, false);
    world.end_steps(&FAILURE);
    world.settle();

    assert_eq!(world.lengths_of_runs("report"), [2, 1]);
    assert_eq!(world.status("report", THURSDAY), Status::Failed);
    assert_eq!(world.status("report", FRIDAY), Status::Failed);
    assert_eq!(world.status("report", SATURDAY), Status::History);
}

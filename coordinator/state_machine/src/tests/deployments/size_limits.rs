//! Definitions in which periods, keys and windows multiply beyond what a leader can follow.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    NewObject, ObjectBatch, ObjectId, PipelineChange, check_initial_size,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_run_log::alert::PartitionProblem;
use dagmar_state_types::exceeded::{ExcessiveSize, NamespaceLimit};
use dagmar_state_types::reply::{PipelineRefusal, Reply};
use dagmar_types::graph::ObjectTrigger;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{KeyDimension, PartitionKey, Period};
use dagmar_types::time::Span;

use super::backfills::request;
use super::{Cluster, Settings, daily, day, plain, refused, refused_limit, utc};

fn every(period: Period) -> Settings {
    plain().partition(period, "UTC")
}

fn with_1000_keys(period: Period) -> Settings {
    let keys = (1_000..2_000).filter_map(|number| PartitionKey::new(&format!("k{number}")));
    let mut settings = every(period);
    settings.0.partition.as_mut().unwrap().dimension = Some(KeyDimension {
        name: "customer".into(),
        keys: keys.collect(),
        starts: Default::default(),
    });
    settings
}

fn with_window_on_a(settings: Settings, window: u32) -> Settings {
    let mut settings = settings.after(&["a"]);
    settings.0.triggers.success[0].mapping.window = window;
    settings
}

fn too_large(pipeline: &str, size: ExcessiveSize) -> Reply {
    let pipeline = pipeline.to_owned();
    refused(PipelineRefusal::TooLarge { pipeline, size })
}

#[test]
fn a_window_is_limited_whichever_pipeline_is_deployed_last() {
    let mut cluster = Cluster::with(&[("year", with_window_on_a(every(Period::Day), 365))]);
    assert_eq!(
        cluster.deploy("a", with_1000_keys(Period::Hour)),
        too_large("year", ExcessiveSize::Inputs(365 * 24 * 1_000))
    );
    assert_eq!(
        cluster.deploy("a", with_1000_keys(Period::Day)),
        Reply::Created(1)
    );
    assert_eq!(
        cluster.deploy("b", with_window_on_a(with_1000_keys(Period::Day), 1_001)),
        too_large("b", ExcessiveSize::Inputs(1_001_000))
    );
    assert_eq!(
        cluster.deploy("b", with_window_on_a(with_1000_keys(Period::Day), 1_000)),
        too_large("b", ExcessiveSize::RecheckedInputs(1_000_000_000))
    );
}

/// On January 15, five days of `year` are expected. Each exceeds the budget of an update.
fn cluster_with_wide_window() -> Cluster {
    let mut year = with_window_on_a(daily(), 365);
    year.0.deadline = Span::parse("1h");
    let mut cluster = Cluster::with(&[
        ("a", with_1000_keys(Period::Day)),
        ("year", year),
        ("report", daily().after(&["year"])),
    ]);
    cluster.set_time(utc(15, 2, 0));
    cluster
}

fn update(reconciler: &mut Reconciler, cluster: &Cluster) {
    let state = cluster.harness.state.within_default();
    let changes = state.automation().changes_since(reconciler.seen());
    reconciler.update(changes, cluster.now());
}

#[test]
fn a_wide_window_is_evaluated_over_several_rounds_and_holds_up_no_other_pipeline() {
    let mut cluster = cluster_with_wide_window();
    let mut reconciler = cluster.reconciler();
    assert_eq!(reconciler.counts("year").waiting, 1);
    assert_eq!(reconciler.counts("report").waiting, 5);
    let evaluated = reconciler.notable_periods("year", day(15), 5);
    assert_eq!(Vec::from_iter(evaluated), [day(14)]);

    for _ in 0..20 {
        for command in reconciler.commands(&Namespace::DEFAULT) {
            cluster.apply(command.into());
        }
        update(&mut reconciler, &cluster);
    }
    assert_eq!(reconciler.counts("year").waiting, 5);
    let observations = &cluster.pipeline("year").observations;
    for number in 10..15 {
        assert!(observations.was_alerted(PartitionProblem::Late, &day(number).into()));
    }
}

#[test]
fn a_backfill_waits_for_an_input_that_has_not_been_evaluated() {
    let mut cluster = cluster_with_wide_window();
    cluster.create_backfill(request("report", "2024-01-10"));
    let gives_up = |reconciler: &Reconciler| {
        let mut commands = reconciler.commands(&Namespace::DEFAULT).into_iter();
        commands.any(|command| matches!(command, AutomationCommand::Backfill { .. }))
    };

    let mut reconciler = cluster.reconciler();
    for _ in 0..4 {
        assert!(!gives_up(&reconciler));
        update(&mut reconciler, &cluster);
    }
    assert!(gives_up(&reconciler));
}

#[test]
fn a_request_may_check_only_so_many_inputs() {
    let reconciler = cluster_with_wide_window().reconciler();
    let rules = reconciler.require_rules("year").unwrap();
    let mut evaluated = 0;
    while rules.check_request_budget().is_ok() && evaluated < 100 {
        rules.status(&day(14).into());
        evaluated += 1;
    }
    assert_eq!(evaluated, 14);
}

#[test]
fn short_periods_cannot_have_many_keys_or_a_rare_schedule() {
    let minute = Period::Minutes(1);
    assert_eq!(
        Cluster::with(&[]).deploy("a", with_1000_keys(minute)),
        too_large("a", ExcessiveSize::PartitionsPerDay(1_440_000))
    );

    let check = |cron| check_initial_size(&every(minute).schedule(cron, None).0, utc(10, 0, 0));
    assert!(check("0 0 1 * *").is_ok());
    assert!(check("0 0 1 1 *").is_err());
}

#[test]
fn a_full_namespace_rebuilds_its_partitions_but_records_no_new_one() {
    let url = "s3://in/${day}.csv";
    let mut watching = daily();
    watching.0.triggers.objects = Some(ObjectTrigger {
        url: url.to_owned(),
        poll_interval: Span::from_secs(60),
    });
    let arrival = PipelineChange::Objects(ObjectBatch {
        url: url.to_owned(),
        partitioning: watching.0.partition.clone(),
        objects: vec![NewObject {
            id: ObjectId::new("2024-01-09.csv", "", utc(10, 0, 0)),
            url: "s3://in/2024-01-09.csv".to_owned(),
            partition: Some(day(9).into()),
            was_absent: true,
        }],
        since: utc(10, 0, 0),
    });
    let mut cluster = Cluster::with(&[("a", daily()), ("b", watching)]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.partition_rows_per_gb = 1);
    cluster.run("a", Some(day(9)));

    let full = NamespaceLimit::Partitions(1);
    assert_eq!(refused_limit(cluster.try_start("a", Some(day(8)))), full);
    assert_eq!(refused_limit(cluster.change("b", arrival.clone())), full);
    cluster.run("a", Some(day(9)));

    cluster.change("a", PipelineChange::Remove);
    assert_eq!(cluster.change("b", arrival), Reply::Done);
    assert_eq!(cluster.launch(), ["b-2024-01-09"]);
}

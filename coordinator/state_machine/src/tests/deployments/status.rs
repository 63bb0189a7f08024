//! The derived status of partitions, and the alerts about them. The simulator compares the rules
//! with a model; these tests cover what users read, and that the reconciler is only a cache.

use dagmar_automation::deployment::PipelineChange;
use dagmar_automation::reconciler::{PartitionCounts, PartitionSpan, Reconciler};
use dagmar_run_log::alert::{AlertSubject, PartitionAlert, PartitionProblem};
use dagmar_state_types::reply::Reply;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{Dependency, Mapping};
use dagmar_types::time::Span;

use super::{Cluster, NOTHING, Settings, daily, day, plain, utc};

fn with_deadline(mut settings: Settings) -> Settings {
    settings.0.deadline = Span::parse("1h");
    settings
}

pub(super) fn with_refresh(mut settings: Settings) -> Settings {
    settings.0.refresh = Span::parse("7d");
    settings
}

/// Settings for the pipeline `total`, which also depends on its own previous day.
fn cumulative(mut settings: Settings) -> Settings {
    settings.0.triggers.success.push(Dependency {
        pipeline: "total".into(),
        mapping: Mapping::PREVIOUS,
    });
    settings
}

pub(super) fn set_paused(cluster: &mut Cluster, name: &str, is_paused: bool) {
    let by = is_paused.then(|| "anna".to_owned());
    cluster.change(name, PipelineChange::Pause { by });
}

/// Proposes everything twice, as an old and a new leader might, and returns the new alerts.
pub(super) fn raise_alerts(cluster: &mut Cluster) -> Vec<PartitionAlert> {
    let before = cluster.harness.state.alerts().last_number();
    for command in cluster.reconciler().commands(&Namespace::DEFAULT) {
        assert_eq!(cluster.apply(command.clone().into()), Reply::Done);
        cluster.apply(command.into());
    }
    assert!(
        cluster
            .reconciler()
            .commands(&Namespace::DEFAULT)
            .is_empty()
    );

    let mut alerts = Vec::new();
    for pending in cluster.harness.state.alerts().pending_after(before) {
        match &pending.alert.subject {
            AlertSubject::Partitions(alert) => alerts.push(alert.clone()),
            other => panic!("unexpected alert: {other:?}"),
        }
    }
    alerts
}

/// Updates a reconciler, and checks that it agrees with a new one.
#[track_caller]
pub(super) fn counts(
    reconciler: &mut Reconciler,
    cluster: &Cluster,
    name: &str,
) -> PartitionCounts {
    let changes = cluster
        .harness
        .state
        .within_default()
        .automation()
        .changes_since(reconciler.seen());
    reconciler.update(changes, cluster.now());
    let new = cluster.reconciler();
    assert_eq!(
        Vec::from_iter(reconciler.all_counts()),
        Vec::from_iter(new.all_counts())
    );
    assert_eq!(reconciler.launches(), new.launches());
    reconciler.counts(name)
}

#[test]
fn a_partition_without_a_run_is_late_once_and_says_what_it_waits_for() {
    let report = with_deadline(daily().after(&["load"]));
    let mut cluster = Cluster::with(&[("load", daily()), ("report", report)]);
    let mut reconciler = cluster.reconciler();
    cluster.set_time(utc(11, 0, 59));
    assert_eq!(counts(&mut reconciler, &cluster, "report").late, 0);
    assert_eq!(raise_alerts(&mut cluster), []);

    cluster.set_time(utc(11, 1, 0));
    let expected = PartitionCounts {
        waiting: 1,
        late: 1,
        history: 9,
        ..PartitionCounts::default()
    };
    assert_eq!(counts(&mut reconciler, &cluster, "report"), expected);
    let late = PartitionAlert {
        problem: PartitionProblem::Late,
        names: vec!["2024-01-10".into()],
        count: 1,
        due: utc(11, 0, 0),
        reason: "waits for load 2024-01-10".into(),
        commands: Vec::new(),
    };
    assert_eq!(raise_alerts(&mut cluster), [late]);

    cluster.set_time(utc(11, 0, 30));
    assert_eq!(counts(&mut reconciler, &cluster, "report").late, 0);
}

#[test]
fn a_slow_first_build_has_one_late_alert() {
    let mut cluster = Cluster::with(&[("p", with_deadline(daily().schedule("0 2 * * *", None)))]);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), ["p-2024-01-09"]);
    cluster.set_time(utc(10, 3, 0));
    let alerts = raise_alerts(&mut cluster);
    assert_eq!(alerts.len(), 1);
    assert_eq!(alerts[0].reason, "p-2024-01-09 is running");
}

#[test]
fn later_successes_of_an_upstream_do_not_extend_catch_up() {
    let mut cluster = Cluster::with(&[("sync", plain()), ("report", daily().after(&["sync"]))]);
    let mut reconciler = cluster.reconciler();
    set_paused(&mut cluster, "report", true);
    for today in [12, 19] {
        cluster.set_time(utc(today, 1, 0));
        cluster.run("sync", None);
        assert_eq!(raise_alerts(&mut cluster), []);
        assert_eq!(counts(&mut reconciler, &cluster, "report").missing, 0);
    }

    cluster.set_time(utc(19, 1, 1));
    assert_eq!(counts(&mut reconciler, &cluster, "report").missing, 2);
    let alerts = raise_alerts(&mut cluster);
    assert_eq!(alerts.len(), 1);
    assert_eq!(
        alerts[0].commands,
        ["dagmar backfill report 2024-01-10..2024-01-11 --missing"]
    );
    set_paused(&mut cluster, "report", false);
    assert_eq!(cluster.launch()[0], "report-2024-01-12");
}

#[test]
fn waiting_for_history_is_alerted_with_a_backfill_of_the_whole_chain() {
    let mut cluster = Cluster::with(&[("total", cumulative(daily()))]);
    assert_eq!(raise_alerts(&mut cluster), []);
    assert_eq!(cluster.launch_at(utc(11, 0, 0)), NOTHING);
    let alerts = raise_alerts(&mut cluster);
    assert_eq!(
        alerts[0].reason,
        "waits for total 2024-01-09 (needs a backfill)"
    );
    assert_eq!(
        alerts[0].commands,
        ["dagmar backfill total 2024-01-01..2024-01-09 --missing"]
    );
}

#[test]
fn a_backfill_for_a_window_leaves_no_older_partition_waiting() {
    let mut report = daily().after(&["load"]);
    report.0.triggers.success[0].mapping.window = 3;
    let mut cluster = Cluster::with(&[("load", daily()), ("report", report)]);
    let mut reconciler = cluster.reconciler();
    cluster.set_time(utc(11, 0, 0));
    for number in 8..=10 {
        cluster.run("load", Some(day(number)));
    }
    assert_eq!(cluster.launch(), ["report-2024-01-10"]);
    assert_eq!(counts(&mut reconciler, &cluster, "report").waiting, 0);
}

#[test]
fn refresh_rebuilds_a_chain_once_in_order_and_only_within_its_window() {
    let total = with_refresh(cumulative(daily().after(&["load"])));
    let mut cluster = Cluster::with(&[("load", daily()), ("total", total)]);
    let mut reconciler = cluster.reconciler();
    for number in 1..=4 {
        cluster.run("load", Some(day(number)));
        assert_eq!(counts(&mut reconciler, &cluster, "total").waiting, 1);
        let started = cluster.launch();
        cluster.succeed(&started[0]);
    }

    cluster.run("load", Some(day(3)));
    for stale in [2, 1] {
        assert_eq!(counts(&mut reconciler, &cluster, "total").stale, stale);
        let started = cluster.launch();
        assert_eq!(started.len(), 1);
        cluster.succeed(&started[0]);
    }
    assert_eq!(counts(&mut reconciler, &cluster, "total").done, 4);

    // The first day is too old, and rebuilding the others from it would leave them stale.
    cluster.run("load", Some(day(1)));
    assert_eq!(counts(&mut reconciler, &cluster, "total").stale, 4);
    assert_eq!(cluster.launch(), NOTHING);
    cluster.change("load", PipelineChange::Remove);
    assert_eq!(counts(&mut reconciler, &cluster, "total").stale, 4);
}

#[test]
fn spans_cover_every_period_and_point_to_the_worst_one() {
    let mut cluster = Cluster::with(&[("load", daily())]);
    cluster.run_and_fail("load", Some(day(1)));
    cluster.run("load", Some(day(2)));
    cluster.start("load", Some(day(4)));
    let reconciler = cluster.reconciler();
    let rules = reconciler.require_rules("load").unwrap();

    let first = PartitionSpan {
        periods: day(1)..=day(5),
        counts: PartitionCounts {
            failed: 1,
            done: 1,
            running: 1,
            history: 2,
            ..PartitionCounts::default()
        },
        worst: day(1),
    };
    let second = PartitionSpan {
        periods: day(6)..=day(9),
        counts: PartitionCounts {
            history: 4,
            ..PartitionCounts::default()
        },
        worst: day(8),
    };
    assert_eq!(reconciler.spans(&rules, 2), [first, second]);
    assert_eq!(reconciler.spans(&rules, 200).len(), 9);
}

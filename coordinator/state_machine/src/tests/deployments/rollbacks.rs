//! What a rolled-back version has built is stale, and stale partitions are alerted.

use dagmar_automation::deployment::{BackfillFilter, BackfillRequest, NewVersion, PipelineChange};
use dagmar_automation::reconciler::{PartitionState, StaleReason};
use dagmar_run_log::RunStatus;
use dagmar_run_log::alert::PartitionProblem;
use dagmar_scheduler::command::RetryStep;
use dagmar_state_types::reply::{PipelineRefusal, Reply, RolledBackVersion};
use dagmar_types::graph::CachePolicy;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;

use super::child_builds::run_step;
use super::status::{counts, raise_alerts, set_paused, with_refresh};
use super::{Cluster, NOTHING, Settings, daily, day, plain, refused, utc};
use crate::command::Command;
use crate::tests::builder::{graph, task};

impl Cluster {
    fn redeploy(&mut self, name: &str) {
        let settings = Settings(self.pipeline(name).settings.clone());
        self.deploy(name, settings);
    }

    fn return_to(&mut self, name: &str, number: u32) {
        let version = NewVersion::RolledBack { number };
        let settings = Settings(self.pipeline(name).settings.clone());
        let activation = self.activation(name, version, settings);
        let reply = self.change(name, PipelineChange::Activate(activation));
        assert_eq!(reply, Reply::Created(number.into()));
    }

    fn adopt_version(&mut self, name: &str, version: u32) -> Reply {
        let by = "anna".to_owned();
        self.change(name, PipelineChange::AdoptVersion { version, by })
    }

    pub(super) fn state_of_day(&self, name: &str, number: i32) -> PartitionState {
        let reconciler = self.reconciler();
        let rules = reconciler.rules(name).unwrap().expect("it has partitions");
        rules.status(&day(number).into()).state
    }

    /// Lets the runs succeed that the leader starts now.
    fn finish_launches(&mut self) {
        for run in self.launch() {
            self.succeed(&run);
        }
    }
}

/// `report` has `refresh`. Both pipelines have built the days 7 to 9.
fn load_and_report() -> Cluster {
    let report = with_refresh(daily().after(&["load"]));
    let mut cluster = Cluster::with(&[("load", daily()), ("report", report)]);
    for number in 7..=9 {
        cluster.run("load", Some(day(number)));
        cluster.finish_launches();
    }
    cluster
}

fn backfill_of_stale() -> BackfillRequest {
    BackfillRequest {
        filter: BackfillFilter::Stale,
        max_runs: 1,
        ..BackfillRequest::default()
    }
}

fn alerted(cluster: &mut Cluster) -> Vec<(PartitionProblem, u32)> {
    let alerts = raise_alerts(cluster).into_iter();
    alerts.map(|alert| (alert.problem, alert.count)).collect()
}

#[test]
fn a_mark_lasts_until_somebody_returns_to_its_version_or_adopts_it() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    cluster.run("p", Some(day(1)));
    for number in 2..=4 {
        cluster.redeploy("p");
        cluster.run("p", Some(day(number)));
    }
    let mut reconciler = cluster.reconciler();
    assert_eq!(counts(&mut reconciler, &cluster, "p").stale, 0);
    assert_eq!(
        cluster.adopt_version("p", 2),
        refused(PipelineRefusal::NotRolledBack(2))
    );

    cluster.return_to("p", 1);
    assert_eq!(counts(&mut reconciler, &cluster, "p").stale, 3);
    cluster.return_to("p", 3);
    assert_eq!(counts(&mut reconciler, &cluster, "p").stale, 2);
    assert_eq!(cluster.state_of_day("p", 3), PartitionState::Done);

    // The versions leave the history, but their builds are still there.
    for _ in 0..cluster.harness.state.ruleset.pipeline_history {
        cluster.redeploy("p");
    }
    assert!(!cluster.pipeline("p").versions.contains_key(&2));
    let reason = StaleReason::RolledBack { version: 2 };
    assert_eq!(cluster.state_of_day("p", 2), PartitionState::Stale(reason));
    assert_eq!(cluster.adopt_version("p", 2), Reply::Done);
    assert_eq!(counts(&mut reconciler, &cluster, "p").stale, 1);
}

#[test]
fn a_running_build_becomes_stale_and_no_other_run_of_its_version_starts() {
    let mut cluster = Cluster::with(&[("p", daily().max_runs(1))]);
    cluster.redeploy("p");
    let running = cluster.start("p", Some(day(1)));
    let queued = cluster.start("p", Some(day(2)));
    cluster.return_to("p", 1);

    let retry = Command::RetryStep(RetryStep {
        namespace: Namespace::DEFAULT,
        request: cluster.request(),
        run: RunId::new(&running),
        path: "work".to_owned(),
        by: None,
    });
    let refusal = PipelineRefusal::RolledBack(RolledBackVersion {
        pipeline: "p".to_owned(),
        version: 2,
        is_withdrawn: false,
        retried: Some(RunId::new(&running)),
    });
    assert_eq!(cluster.apply(retry), refused(refusal));

    cluster.succeed(&running);
    assert!(matches!(
        cluster.state_of_day("p", 1),
        PartitionState::Stale(_)
    ));
    assert_eq!(cluster.status(&queued), RunStatus::Cancelled);
    assert!(matches!(
        cluster.state_of_day("p", 2),
        PartitionState::Missing(_)
    ));
}

#[test]
fn later_runs_share_no_cached_result_with_a_rolled_back_version() {
    let mut cluster = Cluster::with(&[("p", plain())]);
    let build_inputs_of_a_run = |cluster: &mut Cluster| {
        let run = cluster.start("p", None);
        let inputs = cluster
            .harness
            .running
            .values()
            .next()
            .unwrap()
            .build_inputs;
        cluster.succeed(&run);
        inputs
    };
    let good = build_inputs_of_a_run(&mut cluster);
    cluster.redeploy("p");
    let bad = build_inputs_of_a_run(&mut cluster);
    assert_eq!(good, bad);
    cluster.return_to("p", 1);
    assert_ne!(build_inputs_of_a_run(&mut cluster), bad);
}

#[test]
fn without_a_partition_only_cached_queries_run_again_after_an_upstream_repair() {
    for ignores_network in [true, false] {
        let mut steps = graph(&[task("query")]);
        steps.tasks[0].cache = Some(CachePolicy {
            ignores_network,
            ..CachePolicy::default()
        });
        let mut cluster = Cluster::with(&[("load", daily())]);
        cluster.deploy_graph("train", plain().after(&["load"]), steps);

        let [before, after] = [1, 2].map(|hour| {
            cluster.set_time(utc(11, hour, 0));
            cluster.run("load", Some(day(9)));
            let run = cluster.launch().remove(0);
            let trial = cluster.harness.running.values().next().unwrap();
            let inputs = trial.build_inputs;
            cluster.succeed(&run);
            inputs
        });
        assert_eq!(before != after, ignores_network);
    }
}

#[test]
fn refresh_leaves_a_rolled_back_build_and_its_dependants_to_a_backfill() {
    let mut cluster = load_and_report();
    cluster.deploy("mail", with_refresh(daily().after(&["report"])));
    cluster.run("mail", Some(day(9)));
    cluster.redeploy("report");
    cluster.run("report", Some(day(9)));
    cluster.return_to("report", 1);
    cluster.run("load", Some(day(9)));
    assert_eq!(cluster.launch(), NOTHING);

    cluster.create_backfill(BackfillRequest {
        pipeline: Some("report".to_owned()),
        ..backfill_of_stale()
    });
    assert_eq!(cluster.drain().len(), 2);
    assert_eq!(cluster.state_of_day("mail", 9), PartitionState::Done);
}

#[test]
fn a_parent_is_stale_with_its_child_and_is_not_refreshed_over_it() {
    let mut cluster = Cluster::with(&[("load", daily()), ("leaf", daily())]);
    let steps = [run_step("child", "leaf").next("write"), task("write")];
    cluster.deploy_graph("top", with_refresh(daily().after(&["load"])), graph(&steps));
    cluster.redeploy("leaf");
    cluster.set_time(utc(3, 0, 0));
    cluster.run("load", Some(day(1)));
    let top = cluster.start("top", Some(day(1)));
    cluster.succeed_with_children(&top);
    assert_eq!(cluster.state_of_day("top", 1), PartitionState::Done);

    cluster.return_to("leaf", 1);
    assert!(matches!(
        cluster.state_of_day("top", 1),
        PartitionState::Stale(_)
    ));
    cluster.run("load", Some(day(1)));
    assert_eq!(cluster.launch(), NOTHING);
    cluster.adopt_version("leaf", 2);
    assert_eq!(cluster.launch().len(), 1);
}

#[test]
fn a_dependant_stays_stale_when_the_rolled_back_pipeline_is_removed() {
    let mut cluster = load_and_report();
    cluster.redeploy("load");
    cluster.run("load", Some(day(9)));
    cluster.finish_launches();
    cluster.return_to("load", 1);
    cluster.change("load", PipelineChange::Remove);
    assert_eq!(cluster.reconciler().counts("report").stale, 1);
}

#[test]
fn a_backfill_selects_the_partitions_of_one_version() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    cluster.run("p", Some(day(1)));
    cluster.redeploy("p");
    cluster.run("p", Some(day(2)));
    cluster.run_and_fail("p", Some(day(3)));
    cluster.redeploy("p");

    let selected = |periods: Option<&str>| -> Vec<_> {
        let plan = cluster.plan_backfill(BackfillRequest {
            pipeline: Some("p".to_owned()),
            periods: periods.map(str::to_owned),
            version: Some(2),
            ..BackfillRequest::default()
        });
        let targets = plan.pipelines[0].targets.iter();
        targets.map(|target| target.partition.number).collect()
    };
    assert_eq!(selected(None), [day(2), day(3)]);
    assert_eq!(selected(Some("2024-01-01..2024-01-02")), [day(2)]);
}

#[test]
fn a_partition_is_alerted_once_each_time_that_it_becomes_stale() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    cluster.redeploy("p");
    cluster.run("p", Some(day(1)));
    cluster.run("p", Some(day(2)));
    for _ in 0..2 {
        cluster.return_to("p", 1);
        let alerts = raise_alerts(&mut cluster);
        assert_eq!(alerts.len(), 1);
        assert_eq!(alerts[0].names, ["2024-01-01", "2024-01-02"]);
        assert_eq!(
            alerts[0].reason,
            "built by version 2, which was rolled back"
        );
        assert_eq!(alerts[0].commands, ["dagmar backfill p --stale"]);
        cluster.return_to("p", 2);
        assert_eq!(raise_alerts(&mut cluster), []);
    }
}

#[test]
fn a_repair_raises_one_alert_at_its_end_for_what_refresh_has_left() {
    let mut cluster = load_and_report();
    // The days 7 and 8 have left the window of `refresh`.
    cluster.set_time(utc(16, 12, 0));
    cluster.create_backfill(BackfillRequest {
        pipeline: Some("load".to_owned()),
        periods: Some("2024-01-07..2024-01-09".to_owned()),
        max_runs: 1,
        ..BackfillRequest::default()
    });
    for _ in 0..4 {
        assert_eq!(alerted(&mut cluster), []);
        let started = cluster.launch();
        assert_eq!(alerted(&mut cluster), []);
        cluster.succeed(&started[0]);
    }
    assert_eq!(alerted(&mut cluster), [(PartitionProblem::Stale, 2)]);
}

#[test]
fn a_refresh_that_cannot_proceed_is_alerted_once_with_its_obstacle() {
    let mut cluster = load_and_report();
    cluster.run_and_fail("load", Some(day(9)));
    let alerts = raise_alerts(&mut cluster);
    assert_eq!(alerts.len(), 1);
    assert_eq!(alerts[0].problem, PartitionProblem::RefreshBlocked);
    assert_eq!(alerts[0].reason, "waits for load 2024-01-09 (failed)");

    let mut reconciler = cluster.reconciler();
    cluster.run("load", Some(day(8)));
    counts(&mut reconciler, &cluster, "report");
    set_paused(&mut cluster, "report", true);
    counts(&mut reconciler, &cluster, "report");
    assert_eq!(reconciler.commands(&Namespace::DEFAULT).len(), 1);
    let alerts = raise_alerts(&mut cluster);
    assert_eq!(alerts[0].commands, ["dagmar pipeline resume report"]);

    cluster.set_time(utc(30, 0, 0));
    assert_eq!(alerted(&mut cluster), []);
}

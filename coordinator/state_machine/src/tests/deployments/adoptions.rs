//! Adopted history: partitions that count as built without a run.

use dagmar_automation::deployment::{
    AdoptionAction, BackfillFilter, BackfillRequest, PipelineChange,
};
use dagmar_automation::reconciler::{AdoptionPreview, MissingReason, PartitionState};
use dagmar_state_types::exceeded::NamespaceLimit;
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::{AlertEvent, AlertRule};
use dagmar_types::partition::{Mapping, Period};

use super::backfills::{daily_from, request};
use super::{Cluster, NOT_DUE, NOTHING, daily, day, plain, refused_limit, utc};

pub(super) const HISTORY: &str = "2024-01-01..2024-01-09";
pub(super) const THREE_DAYS: Mapping = Mapping {
    offset: 0,
    window: 3,
};

fn adoption() -> AdoptionAction {
    AdoptionAction::Adopt {
        author: "anna".into(),
        reason: "from Airflow".into(),
    }
}

impl Cluster {
    fn plan_adoption(&self, name: &str, periods: &str, action: AdoptionAction) -> AdoptionPreview {
        let preview = self.reconciler().plan_adoption(name, periods, &[], action);
        preview.expect("it is valid")
    }

    /// Returns how many partitions have changed.
    fn change_adoption(&mut self, name: &str, periods: &str, action: AdoptionAction) -> usize {
        let preview = self.plan_adoption(name, periods, action);
        let reply = self.change(name, PipelineChange::Adopt(preview.change));
        assert_eq!(reply, Reply::Done);
        preview.changed
    }

    pub(super) fn adopt(&mut self, name: &str, periods: &str) -> usize {
        self.change_adoption(name, periods, adoption())
    }

    fn plan_replacement(&self, name: &str) -> AdoptionPreview {
        let mut preview = self.plan_adoption(name, "2024-01-01..2024-01-10", adoption());
        let reconciler = self.reconciler();
        reconciler
            .plan_replacement(name, &[], &mut preview)
            .unwrap();
        preview
    }

    fn replace(&mut self, name: &str) -> usize {
        let preview = self.plan_replacement(name);
        let reply = self.change(name, PipelineChange::Adopt(preview.change));
        assert_eq!(reply, Reply::Done);
        preview.changed
    }

    fn undo_adoption(&mut self, name: &str, periods: &str) -> usize {
        self.change_adoption(name, periods, AdoptionAction::Undo)
    }
}

/// The pipeline `sum` reads the last three days of `a`, whose history is adopted.
fn window_on_adopted_history() -> Cluster {
    let mut cluster = Cluster::with(&[("a", daily()), ("sum", daily_from("a", THREE_DAYS))]);
    assert_eq!(cluster.adopt("a", HISTORY), 9);
    cluster.set_time(utc(11, 0, 0));
    cluster.run("a", Some(day(10)));
    cluster
}

#[test]
fn a_new_window_is_built_on_adopted_history_and_is_stale_after_a_real_build() {
    let mut cluster = window_on_adopted_history();
    assert_eq!(cluster.drain(), ["sum-2024-01-10"]);
    assert_eq!(cluster.state_of_day("sum", 10), PartitionState::Done);
    assert_eq!(cluster.reconciler().counts("a").done, 10);

    cluster.run("a", Some(day(9)));
    assert!(cluster.is_stale("sum", 10));
}

#[test]
fn an_adoption_starts_no_history_and_replaces_no_build() {
    let mut cluster = Cluster::with(&[("a", daily()), ("sum", daily_from("a", THREE_DAYS))]);
    cluster.run("a", Some(day(5)));
    cluster.run_and_fail("a", Some(day(9)));
    assert_eq!(cluster.adopt("a", HISTORY), 7);
    assert_eq!(cluster.adopt("a", HISTORY), 0);

    assert_eq!(cluster.launch(), NOTHING);
    let history = PartitionState::Missing(MissingReason::History);
    assert_eq!(cluster.state_of_day("sum", 5), history);
    assert_eq!(cluster.state_of_day("a", 9), PartitionState::Failed);

    let missing = BackfillRequest {
        filter: BackfillFilter::Missing,
        ..request("a", HISTORY)
    };
    let preview = cluster.reconciler().plan_backfill(missing).unwrap();
    assert_eq!(preview.plan.target_count(), 0);
}

#[test]
fn an_undo_makes_only_the_readers_of_its_range_stale() {
    let mut cluster = window_on_adopted_history();
    cluster.drain();
    assert_eq!(cluster.undo_adoption("a", "2024-01-03..2024-01-07"), 5);
    assert_eq!(cluster.reconciler().counts("a").history, 5);
    assert!(!cluster.is_stale("sum", 10));

    let undo = cluster.plan_adoption("a", "2024-01-08", AdoptionAction::Undo);
    assert_eq!(undo.stale, 1);
    cluster.undo_adoption("a", "2024-01-08");
    assert!(cluster.is_stale("sum", 10));

    // The data may have been replaced in between.
    assert_eq!(cluster.adopt("a", HISTORY), 6);
    assert!(cluster.is_stale("sum", 10));
}

#[test]
fn an_adopted_partition_is_stale_once_an_input_is_rebuilt() {
    let mut cluster = Cluster::with(&[
        ("a", daily()),
        ("sum", daily_from("a", THREE_DAYS)),
        ("report", daily().after(&["sum"])),
    ]);
    let mut reconciler = cluster.reconciler();
    let mut stale_counts = |cluster: &Cluster| {
        let automation = cluster.harness.state.within_default().automation();
        reconciler.update(automation.changes_since(reconciler.seen()), cluster.now());
        let new = cluster.reconciler();
        assert!(reconciler.all_counts().eq(new.all_counts()));
        ["sum", "report"].map(|name| reconciler.counts(name).stale)
    };
    for name in ["report", "sum", "a"] {
        cluster.adopt(name, HISTORY);
    }
    assert_eq!(stale_counts(&cluster), [0, 0]);

    cluster.run("a", Some(day(8)));
    assert_eq!(stale_counts(&cluster), [2, 2]);
    assert_eq!(cluster.launch(), NOTHING);
    cluster.undo_adoption("report", "2024-01-09");
    assert_eq!(stale_counts(&cluster), [2, 1]);

    cluster.create_backfill(BackfillRequest {
        filter: BackfillFilter::Stale,
        ..request("report", HISTORY)
    });
    assert_eq!(cluster.drain(), ["sum-2024-01-08", "report-2024-01-08"]);
    assert_eq!(stale_counts(&cluster), [1, 0]);
}

#[test]
fn a_replacement_frees_a_failed_partition_and_leaves_its_readers_stale() {
    let mut cluster = window_on_adopted_history();
    cluster.adopt("sum", HISTORY);
    cluster.drain();
    cluster.run_and_fail("a", Some(day(9)));
    let backup = cluster.backup();

    assert_eq!(cluster.replace("a"), 1);
    assert_eq!(cluster.state_of_day("a", 9), PartitionState::Done);
    assert!(cluster.is_stale("sum", 9) && cluster.is_stale("sum", 10));
    assert_eq!(cluster.replace("sum"), 2);
    assert_eq!(cluster.reconciler().counts("sum").done, 10);

    let later = cluster.backup();
    cluster.restore(backup);
    cluster.harness.state.adopt_handled(&later, |_, _| false);
    assert_eq!(cluster.state_of_day("a", 9), PartitionState::Done);
    assert_eq!(cluster.reconciler().counts("sum").done, 10);
}

#[test]
fn a_failure_is_alerted_again_after_an_equal_one_was_repaired_by_hand() {
    let mut settings = daily();
    settings.0.notify = vec![AlertRule {
        events: vec![AlertEvent::Failure],
        notifier: "team".into(),
    }];
    let mut cluster = Cluster::with(&[("a", settings)]);
    cluster.run_and_fail("a", Some(day(8)));
    cluster.replace("a");

    let before = cluster.harness.state.alerts().last_number();
    cluster.run_and_fail("a", Some(day(9)));
    let alerts = cluster.harness.state.alerts().pending_after(before);
    assert!(
        alerts
            .iter()
            .any(|alert| alert.event == Some(AlertEvent::Failure))
    );
}

#[test]
fn a_replacement_is_refused_if_the_partition_was_built_meanwhile() {
    let mut cluster = window_on_adopted_history();
    cluster.run_and_fail("a", Some(day(9)));
    let preview = cluster.plan_replacement("a");
    cluster.run("a", Some(day(9)));
    let reply = cluster.change("a", PipelineChange::Adopt(preview.change));
    assert_ne!(reply, Reply::Done);
}

#[test]
fn a_start_is_refused_if_its_input_is_no_longer_adopted() {
    let mut cluster = window_on_adopted_history();
    let launch = cluster.launches().remove(0);
    cluster.undo_adoption("a", HISTORY);
    assert_eq!(cluster.submit(&launch), NOT_DUE);
}

#[test]
fn a_restore_takes_the_adoptions_of_a_later_backup() {
    let mut cluster = window_on_adopted_history();
    cluster.drain();
    let backup = cluster.backup();
    cluster.undo_adoption("a", "2024-01-09");
    cluster.adopt("sum", "2024-01-01");
    let later = cluster.backup();

    cluster.restore(backup);
    cluster.harness.state.adopt_handled(&later, |_, _| false);
    assert_eq!(cluster.reconciler().counts("a").history, 1);
    assert_eq!(cluster.state_of_day("sum", 1), PartitionState::Done);
    assert!(cluster.is_stale("sum", 10));
}

#[test]
fn years_of_hours_take_one_range_and_count_against_the_limit() {
    let mut cluster = Cluster::with(&[("a", plain().partition(Period::Hour, "UTC"))]);
    assert_eq!(cluster.adopt("a", "2021-01..2023-12"), 3 * 365 * 24);
    assert!(cluster.pipeline("a").partitions.is_empty());
    assert_eq!(cluster.pipeline("a").adoptions.list().len(), 1);

    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.partition_rows_per_gb = 30_000);
    let more = cluster.plan_adoption("a", "2020-01..2020-12", adoption());
    let reply = cluster.change("a", PipelineChange::Adopt(more.change));
    assert_eq!(refused_limit(reply), NamespaceLimit::Partitions(30_000));
}

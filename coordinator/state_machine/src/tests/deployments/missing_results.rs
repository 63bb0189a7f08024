//! Repairs that refer to partitions without a result: adopted ones, and those of removed runs.

use dagmar_automation::deployment::{BackfillRequest, PipelineChange};
use dagmar_automation::reconciler::{BackfillPreview, PartitionState};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{Dependency, Mapping, PartitionNo};
use dagmar_types::time::Span;

use super::adoptions::{HISTORY, THREE_DAYS};
use super::backfills::{daily_from, request, with_downstream};
use super::{Cluster, NOTHING, Settings, daily, day, utc};

fn referring_to(upstream: &str, mapping: Mapping) -> Settings {
    let mut settings = daily();
    settings.0.referenced = vec![Dependency {
        pipeline: upstream.into(),
        mapping,
    }];
    settings
}

fn with_inputs(request: BackfillRequest) -> BackfillRequest {
    BackfillRequest {
        rebuilds_inputs: true,
        ..request
    }
}

fn missing_days(preview: &BackfillPreview) -> Vec<PartitionNo> {
    let missing = preview.missing_results.iter();
    missing
        .filter_map(|result| Some(result.partition.as_ref()?.number))
        .collect()
}

impl Cluster {
    fn preview(&self, request: BackfillRequest) -> BackfillPreview {
        self.reconciler().plan_backfill(request).unwrap()
    }

    fn remove_runs(&mut self, name: &str) {
        let builds = self.pipeline(name).builds_to_remove(&|_| true);
        self.change(name, PipelineChange::RemoveRuns(builds));
    }
}

/// Three days of `a` whose runs are removed, and the third day of the other pipelines.
fn after_retention(others: &[(&str, Settings)]) -> Cluster {
    let mut cluster = Cluster::with(&[&[("a", daily())], others].concat());
    cluster.create_backfill(with_downstream("a", "2024-01-01..2024-01-03"));
    cluster.drain();
    cluster.remove_runs("a");
    cluster
}

#[test]
fn only_references_need_results() {
    let cluster = after_retention(&[("sum", daily_from("a", THREE_DAYS))]);
    let preview = cluster.preview(with_downstream("a", "2024-01-03"));
    assert_eq!(missing_days(&preview), []);

    let cluster = after_retention(&[("sum", referring_to("a", THREE_DAYS))]);
    assert_eq!(cluster.state_of_day("a", 1), PartitionState::Done);
    let preview = cluster.preview(with_downstream("a", "2024-01-03"));
    assert_eq!(missing_days(&preview), [day(1), day(2)]);
}

#[test]
fn rebuilt_inputs_leave_the_repair_done_and_outdate_what_the_plan_shows() {
    let mut report = referring_to("a", THREE_DAYS);
    report.0.triggers.success = daily_from("clean", THREE_DAYS).0.triggers.success;
    let clean = daily().after(&["a"]);
    let mut cluster = after_retention(&[("clean", clean), ("report", report)]);
    // Another version may build other data.
    let mut changed = daily();
    changed.0.max_runs = Some(9);
    cluster.deploy("a", changed);

    let repair = with_inputs(request("report", "2024-01-03"));
    let preview = cluster.preview(repair.clone());
    assert_eq!(missing_days(&preview), []);
    assert_eq!(preview.plan.target_count(), 7);

    cluster.create_backfill(repair);
    assert_eq!(cluster.drain().len(), 7);
    assert_eq!(cluster.state_of_day("report", 3), PartitionState::Done);
    let reconciler = cluster.reconciler();
    assert!(reconciler.stale("report").eq(&preview.outdated["report"]));
    assert_eq!(reconciler.counts("clean").stale, 0);
}

#[test]
fn recovering_a_removed_result_outdates_nothing() {
    let mut cluster = Cluster::with(&[("a", daily()), ("sum", referring_to("a", THREE_DAYS))]);
    cluster.create_backfill(with_downstream("a", HISTORY));
    cluster.drain();
    cluster.remove_runs("a");

    let repair = with_inputs(with_downstream("a", "2024-01-05"));
    assert!(cluster.preview(repair.clone()).outdated.is_empty());
    cluster.create_backfill(repair);
    assert_eq!(cluster.drain().len(), 5 + 3);
    assert_eq!(cluster.reconciler().counts("sum").done, 9);
}

#[test]
fn adopted_inputs_are_rebuilt_transitively() {
    let mut cluster = Cluster::with(&[("total", referring_to("total", Mapping::PREVIOUS))]);
    cluster.adopt("total", HISTORY);
    let repair = request("total", "2024-01-03");
    assert_eq!(missing_days(&cluster.preview(repair.clone())), [day(2)]);

    cluster.create_backfill(with_inputs(repair));
    let expected = ["total-2024-01-01", "total-2024-01-02", "total-2024-01-03"];
    assert_eq!(cluster.drain(), expected);
}

#[test]
fn a_backfill_does_not_start_a_partition_whose_input_is_removed_meanwhile() {
    let mut cluster = after_retention(&[("sum", referring_to("a", Mapping::default()))]);
    cluster.run("a", Some(day(3)));
    let id = cluster.create_backfill(request("sum", "2024-01-03"));
    cluster.remove_runs("a");
    assert_eq!(cluster.drain(), NOTHING);
    assert_eq!(cluster.backfill(id).counts.blocked, 1);
}

#[test]
fn refresh_leaves_a_partition_stale_that_it_would_only_fail() {
    let mut sum = referring_to("a", THREE_DAYS);
    sum.0.refresh = Span::parse("30d");
    let mut cluster = after_retention(&[("sum", sum)]);
    cluster.run("a", Some(day(3)));
    assert_eq!(cluster.launch(), NOTHING);
    assert!(cluster.is_stale("sum", 3));
}

#[test]
fn a_restore_marks_the_removed_runs_but_not_later_ones_with_their_ids() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    cluster.run("a", Some(day(1)));
    cluster.run("a", Some(day(2)));
    let removed_at = SortedMap::from([
        (RunId::new("a-2024-01-01"), utc(11, 0, 0)),
        (RunId::new("a-2024-01-02"), utc(9, 0, 0)),
    ]);
    let state = &mut cluster.harness.state;
    state.mark_removed_runs(&Namespace::DEFAULT, &removed_at);

    let rows = &cluster.pipeline("a").partitions;
    let is_removed = [1, 2].map(|number| rows.build(&day(number).into()).unwrap().is_removed);
    assert_eq!(is_removed, [true, false]);
}

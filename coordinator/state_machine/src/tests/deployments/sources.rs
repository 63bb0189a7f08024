//! A run inherits the sources of the exact results that it reads, so staleness passes through
//! aliases, `@latest`, child runs and pipelines without partitions.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    BackfillFilter, BackfillRequest, BuildSource, NewVersion, PipelineChange,
};
use dagmar_results::{AliasTarget, AliasVersion, BuildId, RegistryChange};
use dagmar_run_log::RunRecord;
use dagmar_scheduler::command::ResolvedReferences;
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::Reply;
use dagmar_types::context::{InheritedSource, ReferenceTarget, RunContext, RunReference};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::PartitionNo;
use dagmar_types::{encoding, reference};

use super::child_builds::run_step;
use super::status::with_refresh;
use super::{Cluster, NOTHING, Settings, daily, day, plain};
use crate::command::Command;
use crate::tests::builder::{graph, task};

const ALIAS: &str = "churn@prod";
const RAW_REBUILT: &str = "raw 2024-01-01 has been rebuilt";

fn sources_of(record: &RunRecord, through: Option<&str>) -> Vec<InheritedSource> {
    let mut messages = Vec::new();
    for mut source in BuildSource::of_record(record) {
        if let Some(name) = through {
            source = source.inherited_through(name);
        }
        messages.push(source.to_message());
    }
    messages
}

impl Cluster {
    fn record_of_run(&self, run: &str) -> RunRecord {
        let state = self.harness.state.within_default();
        state.find_run(&RunId::new(run)).unwrap().record()
    }

    fn finished_run(&mut self, name: &str, partition: Option<PartitionNo>) -> String {
        let run = self.start(name, partition);
        self.succeed(&run);
        run
    }

    fn point_alias_at(&mut self, run: &str) {
        let record = self.record_of_run(run);
        let version = AliasVersion {
            target: Some(AliasTarget {
                build: BuildId::new(&record.run_id, 0),
                uid: record.uid(),
                step: None,
                output: None,
            }),
            user: "ada".to_owned(),
            comment: String::new(),
            at: self.now(),
            sources: sources_of(&record, None),
        };
        let name = ALIAS.to_owned();
        let reply = self.apply(Command::Automation(AutomationCommand::Results {
            namespace: Namespace::DEFAULT,
            change: Box::new(RegistryChange::SetAlias { name, version }),
        }));
        assert_eq!(reply, Reply::Done);
    }

    /// Finishes a run with one reference, which the leader resolves to the run `target`.
    fn run_reading(
        &mut self,
        name: &str,
        partition: Option<PartitionNo>,
        reference: &str,
        target: &str,
    ) -> String {
        let mut given = RunReference {
            parameter: "model".to_owned(),
            definition: reference::value_for(reference).raw_json().to_owned(),
            targets: Vec::new(),
        };
        self.context.references = vec![given.clone()];
        self.context.awaits_references = true;
        let run = self.start(name, partition);
        self.context = RunContext::default();

        given.targets.push(ReferenceTarget {
            run_id: target.to_owned(),
            ..ReferenceTarget::default()
        });
        let context = RunContext {
            references: vec![given],
            inherited_sources: sources_of(&self.record_of_run(target), Some(reference)),
            ..RunContext::default()
        };
        let values = Vec::new();
        let mut bytes = Vec::new();
        encoding::encode_into(&ResolvedReferences { values, context }, &mut bytes);
        let state = self.harness.state.within_default();
        let number = state.find_run(&RunId::new(&run)).unwrap().number();
        self.apply(Command::SupplyReferences {
            run: number,
            outcome: Ok(Payload::Inline(bytes)),
        });
        self.succeed(&run);
        run
    }

    fn return_to_version(&mut self, name: &str, version: u32, settings: Settings) {
        let version = NewVersion::RolledBack { number: version };
        let activation = self.activation(name, version, settings);
        let reply = self.change(name, PipelineChange::Activate(activation));
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    fn why_alias_is_stale(&self) -> Option<String> {
        let registry = self.harness.state.within_default().results().clone();
        let sources = &registry.alias_history(ALIAS).last().unwrap().sources;
        self.reconciler()
            .why_stale(BuildSource::from_messages(sources))
    }

    /// Empty if January 1 is done.
    fn why_not_done(&self, name: &str) -> String {
        let reconciler = self.reconciler();
        let rules = reconciler.rules(name).unwrap().unwrap();
        let id = day(1).into();
        rules.reason(&id, &rules.status(&id))
    }
}

/// `train` needs `raw`, and `score` reads `train` through an alias. All have built January 1.
fn with_scores() -> Cluster {
    let mut cluster = Cluster::with(&[
        ("raw", daily()),
        ("train", daily().after(&["raw"])),
        ("score", daily()),
    ]);
    cluster.run("raw", Some(day(1)));
    let model = cluster.finished_run("train", Some(day(1)));
    cluster.point_alias_at(&model);
    cluster.run_reading("score", Some(day(1)), ALIAS, &model);
    cluster
}

fn backfill_of_scores(filter: BackfillFilter) -> BackfillRequest {
    BackfillRequest {
        pipeline: Some("score".to_owned()),
        filter,
        max_runs: 1,
        ..BackfillRequest::default()
    }
}

#[test]
fn an_alias_and_its_readers_stay_stale_after_its_partition_is_repaired() {
    let mut cluster = with_scores();
    assert_eq!(cluster.why_alias_is_stale(), None);
    cluster.run("raw", Some(day(1)));
    let model = cluster.finished_run("train", Some(day(1)));

    assert_eq!(cluster.why_not_done("train"), "");
    assert_eq!(cluster.why_alias_is_stale().as_deref(), Some(RAW_REBUILT));
    let reason = format!("used a stale result of {ALIAS}: {RAW_REBUILT}");
    assert_eq!(cluster.why_not_done("score"), reason);

    let warnings = |cluster: &Cluster| {
        let request = backfill_of_scores(BackfillFilter::Stale);
        cluster
            .reconciler()
            .plan_backfill(request)
            .unwrap()
            .warnings
    };
    assert!(warnings(&cluster)[0].contains("reads churn@prod, which is stale"));
    cluster.point_alias_at(&model);
    assert_eq!(warnings(&cluster), [""; 0]);
    cluster.run_reading("score", Some(day(1)), ALIAS, &model);
    assert_eq!(cluster.why_not_done("score"), "");
}

#[test]
fn a_moved_alias_makes_nothing_stale() {
    let mut cluster = with_scores();
    let model = cluster.finished_run("train", Some(day(1)));
    cluster.point_alias_at(&model);
    assert_eq!(cluster.why_not_done("score"), "");
}

#[test]
fn a_rollback_reaches_the_readers_of_a_result_until_it_is_undone() {
    let mut cluster = Cluster::with(&[("train", plain()), ("score", daily())]);
    cluster.deploy("train", plain());
    let model = cluster.finished_run("train", None);
    cluster.run_reading("score", Some(day(1)), "train@latest", &model);

    let mut reconciler = cluster.reconciler();
    for (version, is_stale) in [(1, true), (2, false)] {
        cluster.return_to_version("train", version, plain());
        let automation = cluster.harness.state.within_default().automation();
        reconciler.update(automation.changes_since(reconciler.seen()), cluster.now());
        assert_eq!(reconciler.counts("score").stale, u32::from(is_stale));
        assert_eq!(reconciler.why_result_is_stale("train").is_some(), is_stale);
    }
}

#[test]
fn staleness_passes_through_a_pipeline_without_partitions_and_a_backfill_waits_for_it() {
    let mut cluster = Cluster::with(&[
        ("raw", daily()),
        ("summary", plain().after(&["raw"])),
        ("report", daily().after(&["summary"])),
    ]);
    let repair_raw = |cluster: &mut Cluster| {
        cluster.run("raw", Some(day(1)));
        let started = cluster.launch();
        started
            .into_iter()
            .find(|run| run.starts_with("summary"))
            .unwrap()
    };
    let summary = repair_raw(&mut cluster);
    cluster.succeed(&summary);
    cluster.run("report", Some(day(1)));
    assert_eq!(cluster.why_not_done("report"), "");

    let summary = repair_raw(&mut cluster);
    let reason = format!("used a stale result of summary: {RAW_REBUILT}");
    assert_eq!(cluster.why_not_done("report"), reason);

    cluster.create_backfill(BackfillRequest {
        filter: BackfillFilter::Stale,
        max_runs: 1,
        ..BackfillRequest::default()
    });
    assert!(cluster.launch().is_empty());
    cluster.succeed(&summary);
    for run in cluster.launch() {
        cluster.succeed(&run);
    }
    assert_eq!(cluster.why_not_done("report"), "");
}

#[test]
fn a_parent_is_stale_if_the_version_of_a_child_without_partitions_is_rolled_back() {
    let mut cluster = Cluster::with(&[("child", plain())]);
    cluster.deploy("child", plain());
    cluster.deploy_graph(
        "top",
        daily(),
        graph(&[run_step("load", "child").next("write"), task("write")]),
    );
    let top = cluster.start("top", Some(day(1)));
    cluster.succeed_with_children(&top);

    cluster.return_to_version("child", 1, plain());
    let reason = "used a stale result of child: version 2 of child was rolled back";
    assert_eq!(cluster.why_not_done("top"), reason);
}

#[test]
fn a_chain_of_watermarks_keeps_a_short_record_of_all_that_it_has_read() {
    let mut cluster = Cluster::with(&[("raw", daily()), ("load", daily().after(&["raw"]))]);
    cluster.run("raw", Some(day(1)));
    let mut previous = cluster.finished_run("load", Some(day(1)));
    for number in 2..=8 {
        cluster.run("raw", Some(day(number)));
        previous = cluster.run_reading("load", Some(day(number)), "load@latest", &previous);
        // One version, one range of its own objects, and one range of `raw`.
        assert_eq!(cluster.context_of(&previous).inherited_sources.len(), 3);
    }
    assert_eq!(cluster.reconciler().counts("load").stale, 0);
    cluster.run("raw", Some(day(4)));
    assert_eq!(cluster.reconciler().counts("load").stale, 5);
}

#[test]
fn an_alias_and_its_readers_stay_stale_after_the_cause_is_removed() {
    let mut cluster = with_scores();
    cluster.run("raw", Some(day(1)));
    cluster.change("raw", PipelineChange::Remove);
    let reason = "built from outdated data of raw, which was then removed or reset";
    assert_eq!(cluster.why_alias_is_stale().as_deref(), Some(reason));
    assert_eq!(cluster.why_not_done("score"), reason);

    let mut cluster = with_scores();
    cluster.change("raw", PipelineChange::Remove);
    assert_eq!(cluster.why_alias_is_stale(), None);
    assert_eq!(cluster.why_not_done("score"), "");
}

#[test]
fn a_restore_recovers_the_sources_of_later_builds() {
    let mut cluster = with_scores();
    let backup = cluster.backup();
    cluster.run_reading("score", Some(day(2)), ALIAS, "train-2024-01-01");
    cluster.restore(backup);
    assert!(!cluster.reconciler().is_stale("score", &day(2).into()));
    cluster.start("raw", Some(day(1)));
    assert!(cluster.reconciler().is_stale("score", &day(2).into()));
}

#[test]
fn refresh_leaves_the_reader_of_a_rolled_back_result_to_a_backfill() {
    for bad in ["train", "features"] {
        let mut cluster = Cluster::with(&[
            ("raw", daily()),
            ("features", daily()),
            ("train", daily().after(&["features"])),
            ("score", with_refresh(daily().after(&["raw"]))),
        ]);
        let settings = Settings(cluster.pipeline(bad).settings.clone());
        cluster.deploy(bad, Settings(settings.0.clone()));
        cluster.run("raw", Some(day(9)));
        cluster.run("features", Some(day(9)));
        let model = cluster.finished_run("train", Some(day(9)));
        cluster.point_alias_at(&model);
        cluster.run_reading("score", Some(day(9)), ALIAS, &model);

        cluster.return_to_version(bad, 1, settings);
        cluster.run("raw", Some(day(9)));
        assert_eq!(cluster.launch(), NOTHING, "{bad}");
        let by = "anna".to_owned();
        cluster.change(bad, PipelineChange::AdoptVersion { version: 2, by });
        assert_eq!(cluster.launch().len(), 1, "{bad}");
    }
}

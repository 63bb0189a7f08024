//! The records of builds: which runs count, when inputs are fixed, and what outlasts a restore.

use dagmar_automation::deployment::{Build, PipelineChange};
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{RunStatus, Submission};
use dagmar_scheduler::command::ImportRun;
use dagmar_scheduler::namespaces::NamespaceSetting;
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::context::Reproduction;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::Period;
use dagmar_types::value::Value;

use super::{Cluster, NOT_DUE, NOTHING, daily, day, plain, utc};
use crate::command::Command;
use crate::tests::builder::{Step, graph, task};
use crate::tests::retry::imported_steps;

const FAILED: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

impl Cluster {
    fn build_of(&self, name: &str, number: i32) -> Option<&Build> {
        self.pipeline(name).partitions.build(&day(number).into())
    }

    pub(super) fn is_stale(&self, name: &str, number: i32) -> bool {
        self.reconciler().is_stale(name, &day(number).into())
    }

    fn set_run_quota(&mut self, runs: Option<u64>) {
        self.harness
            .configure("default", &[NamespaceSetting::LiveRuns(runs)]);
    }

    /// Retries the failed steps of a run, and leaves it in the queue until its inputs are planned.
    pub(super) fn queue_retry(&mut self, run: &str) -> Reply {
        let state = self.harness.state.within_default();
        let view = state.find_run(&RunId::new(run)).expect("it exists");
        let number = view.number();
        let mut context = view.record().context;
        let deployment = context.deployment.as_mut().expect("it is deployed");
        deployment.build = None;
        let graph = self
            .graph_of(&deployment.pipeline, deployment.version)
            .clone();
        let steps = imported_steps(&self.harness, number, &graph, RetrySelection::Failed);

        self.apply(Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![number],
        });
        let submission = Submission {
            context,
            ..self.template(run)
        };
        self.apply(Command::Import(Box::new(ImportRun {
            submit: self.encode(submission, &graph),
            generation: 1,
            steps: Payload::Inline(steps.expect("a step has failed")),
        })))
    }

    /// Submits the reproduction of a run under the id `again`.
    fn reproduce(&mut self, run: &str) -> Reply {
        let mut context = self.context_of(run);
        let deployment = context.deployment.as_mut().expect("it is deployed");
        deployment.build = None;
        let graph = self
            .graph_of(&deployment.pipeline, deployment.version)
            .clone();
        context.reproduction = Some(Reproduction {
            original_run_id: run.to_owned(),
            recorded_results: Some(Digest::default()),
            ..Reproduction::default()
        });
        let submission = Submission {
            context,
            ..self.template("again")
        };
        self.apply(Command::Submit(self.encode(submission, &graph)))
    }
}

/// `p` depends on `a`, which has built January 9.
fn pair() -> Cluster {
    let mut cluster = Cluster::with(&[("a", daily()), ("p", daily().after(&["a"]))]);
    cluster.run("a", Some(day(9)));
    cluster
}

#[test]
fn a_run_with_other_parameters_changes_no_record_and_triggers_nothing() {
    let mut cluster = Cluster::with(&[("a", daily()), ("p", plain().after(&["a"]))]);
    cluster.arguments = vec![("target".into(), Value::text("dev"))];
    cluster.run("a", Some(day(9)));
    assert!(!cluster.context_of("a-2024-01-09").counts());
    assert_eq!(cluster.build_of("a", 9), None);
    assert_eq!(cluster.launch(), NOTHING);
}

#[test]
fn a_run_counts_by_the_time_at_which_it_leaves_the_queue() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    let [early, queued] = [(); 2].map(|()| cluster.start("p", Some(day(10))));
    cluster.set_time(utc(11, 0, 0));
    cluster.succeed(&early);

    let contexts = [&early, &queued].map(|run| cluster.context_of(run));
    assert!(!contexts[0].counts() && contexts[1].counts());
    assert_ne!(contexts[0].inputs_digest(), contexts[1].inputs_digest());
}

#[test]
fn a_start_is_refused_if_its_facts_have_changed() {
    let changes: [fn(&mut Cluster); 6] = [
        |cluster| _ = cluster.start("a", Some(day(9))),
        |cluster| _ = cluster.start("p", Some(day(9))),
        |cluster| cluster.run("p", Some(day(9))),
        |cluster| _ = cluster.deploy("a", daily()),
        |cluster| _ = cluster.change("a", PipelineChange::Remove),
        |cluster| cluster.set_time(utc(9, 23, 0)),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut cluster = pair();
        let launch = cluster.launches().remove(0);
        change(&mut cluster);
        assert_eq!(cluster.submit(&launch), NOT_DUE, "change {index}");
    }

    let mut cluster = pair();
    let launch = cluster.launches().remove(0);
    cluster.run("a", Some(day(8)));
    assert!(matches!(cluster.submit(&launch), Reply::Submitted { .. }));
}

#[test]
fn a_queued_run_gets_the_dependencies_that_are_deployed_when_it_starts() {
    let mut cluster = pair();
    cluster.set_run_quota(Some(0));
    let run = cluster.start("p", Some(day(9)));
    cluster.deploy("b", daily());
    cluster.deploy("p", daily().after(&["a", "b"]));
    cluster.set_run_quota(None);
    assert_eq!(cluster.running(), NOTHING);

    cluster.plan_inputs();
    cluster.succeed(&run);
    assert!(cluster.is_stale("p", 9), "b has no build");
}

#[test]
fn a_queued_run_starts_after_a_deploy_has_removed_all_its_dependencies() {
    let mut cluster = pair();
    let [first, queued] = [(); 2].map(|()| cluster.start("p", Some(day(9))));
    cluster.deploy("p", daily());
    cluster.succeed(&first);
    assert_eq!(cluster.running(), [queued]);
}

#[test]
fn an_automatic_run_does_not_start_if_its_input_fails_while_it_awaits_the_quota() {
    let mut cluster = pair();
    cluster.set_run_quota(Some(0));
    let repair = cluster.start("a", Some(day(9)));
    let automatic = cluster.launch().remove(0);
    cluster.set_run_quota(Some(1));
    cluster.end(&repair, FAILED);
    assert_eq!(cluster.status(&automatic), RunStatus::Cancelled);
    assert_eq!(cluster.build_of("p", 9), None);

    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.launch(), ["p-2024-01-09-2"]);
}

/// Queues the retry of a build of `p` in which `read` has succeeded, and the next step has failed.
fn with_queued_retry(read: Step) -> Cluster {
    let mut cluster = pair();
    let steps = graph(&[read, task("write").needs(&["read"])]);
    cluster.deploy_graph("p", daily().after(&["a"]), steps);
    let run = cluster.start("p", Some(day(9)));
    cluster.succeed(&run);
    cluster.end(&run, FAILED);
    cluster.queue_retry(&run);
    cluster
}

#[test]
fn a_retry_loses_its_kept_steps_if_an_input_changes_while_it_is_queued() {
    let mut cluster = with_queued_retry(task("read"));
    cluster.plan_inputs();
    assert_eq!(cluster.harness.running_paths(), ["write"]);

    let mut cluster = with_queued_retry(task("read"));
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.harness.running_paths(), ["read"]);

    let mut cluster = with_queued_retry(task("read").non_idempotent());
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.status("p-2024-01-09"), RunStatus::Cancelled);
    assert_eq!(
        cluster.build_of("p", 9).map(|build| build.generation),
        Some(0)
    );
}

#[test]
fn a_retry_is_cancelled_if_another_run_builds_its_partition_while_it_is_queued() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    let run = cluster.start("p", Some(day(9)));
    cluster.end(&run, FAILED);

    cluster.set_run_quota(Some(0));
    let other = cluster.start("p", Some(day(9)));
    cluster.queue_retry(&run);
    cluster.set_run_quota(None);
    cluster.succeed(&other);
    assert_eq!(cluster.status(&run), RunStatus::Cancelled);
    assert_eq!(cluster.reconciler().counts("p").done, 1);
}

#[test]
fn the_retry_of_a_replaced_run_is_refused() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    cluster.arguments = vec![("target".into(), Value::text("dev"))];
    cluster.run_and_fail("p", Some(day(9)));
    cluster.arguments.clear();
    cluster.run_and_fail("p", Some(day(9)));
    cluster.run("p", Some(day(9)));

    let Reply::Refused(Refusal::Pipeline(PipelineRefusal::Replaced(refused))) =
        cluster.queue_retry("p-2024-01-09-2")
    else {
        panic!("the retry is not refused");
    };
    assert_eq!(refused.by.unwrap().as_str(), "p-2024-01-09-3");

    // The run with other parameters has never had the partition.
    cluster.arguments = vec![("target".into(), Value::text("dev"))];
    assert!(matches!(
        cluster.queue_retry("p-2024-01-09"),
        Reply::Submitted { .. }
    ));
}

#[test]
fn a_partition_is_stale_from_the_reproduction_of_a_replaced_run_until_a_later_build() {
    let mut cluster = pair();
    cluster.run("p", Some(day(9)));
    cluster.reproduce("a-2024-01-09");
    cluster.succeed("again");
    assert!(!cluster.is_stale("a", 9) && !cluster.is_stale("p", 9));

    // It is replaced only while its reproduction is queued.
    let repair = cluster.start("a", Some(day(9)));
    cluster.reproduce("a-2024-01-09");
    assert_eq!(cluster.running(), [repair.as_str()]);
    cluster.succeed(&repair);
    assert!(cluster.is_stale("a", 9));

    cluster.run("p", Some(day(9)));
    assert!(cluster.is_stale("p", 9));
    let rebuild = cluster.start("a", Some(day(9)));
    assert_eq!(cluster.running(), ["again-2"]);
    cluster.succeed("again-2");
    cluster.succeed(&rebuild);
    assert!(!cluster.is_stale("a", 9) && cluster.is_stale("p", 9));
}

#[test]
fn a_restore_knows_what_a_reproduction_has_overwritten_after_its_backup() {
    let mut cluster = pair();
    let backup = cluster.backup();
    cluster.set_time(utc(10, 1, 0));
    cluster.run("a", Some(day(9)));
    cluster.set_time(utc(10, 2, 0));
    cluster.reproduce("a-2024-01-09");
    cluster.succeed("again");

    cluster.restore(backup);
    assert!(cluster.is_stale("a", 9));
}

#[test]
fn removing_or_resetting_an_upstream_changes_no_built_partition() {
    let changes: [fn(&mut Cluster) -> Reply; 2] = [
        |cluster| cluster.change("p", PipelineChange::Remove),
        |cluster| cluster.deploy("p", plain().partition(Period::Day, "Europe/Oslo")),
    ];
    for change in changes {
        let mut cluster = pair();
        cluster.deploy("q", daily().after(&["p"]));
        for name in ["a", "p", "q"] {
            cluster.run(name, Some(day(7)));
            cluster.run(name, Some(day(8)));
        }
        cluster.run("a", Some(day(8)));
        assert!(!matches!(change(&mut cluster), Reply::Refused(_)));
        assert!(!cluster.is_stale("q", 7) && cluster.is_stale("q", 8));
    }
}

#[test]
fn a_restore_keeps_the_order_of_the_builds_after_its_backup() {
    let mut cluster = pair();
    let running = cluster.start("a", Some(day(8)));
    let backup = cluster.backup();
    cluster.succeed(&running);
    cluster.run("p", Some(day(8)));
    cluster.run("p", Some(day(9)));
    cluster.run("a", Some(day(9)));

    cluster.restore(backup);
    assert!(!cluster.is_stale("p", 8) && cluster.is_stale("p", 9));
    assert_eq!(cluster.launch(), NOTHING);
}

#[test]
fn a_rebuild_that_was_lost_with_its_cluster_leaves_its_partition_failed() {
    let mut cluster = pair();
    let backup = cluster.backup();
    cluster.start("a", Some(day(8)));
    cluster.start("a", Some(day(9)));
    let later = cluster.backup();

    cluster.restore(backup);
    cluster.harness.state.adopt_handled(&later, |_, _| false);
    assert_eq!(cluster.build_of("a", 8), None);
    assert_eq!(
        cluster.build_of("a", 9).map(|build| build.status),
        Some(RunStatus::Cancelled)
    );
}

#[test]
fn a_run_that_was_queued_at_the_backup_and_has_succeeded_triggers_its_dependants() {
    let mut cluster = Cluster::with(&[("a", plain().max_runs(1)), ("b", plain().after(&["a"]))]);
    let running = cluster.start("a", None);
    let queued = cluster.start("a", None);
    let backup = cluster.backup();
    cluster.succeed(&running);
    cluster.succeed(&queued);

    cluster.restore(backup);
    assert_eq!(cluster.pipeline("b").due.len(), 2);
}

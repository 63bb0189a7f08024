//! A partition depends on the partitions that its child runs build. All runs here are for one day,
//! so the name of a pipeline stands for a partition.

mod random;

use dagmar_automation::deployment::{BackfillRequest, PipelineChange};
use dagmar_automation::reconciler::{PartitionState, Reconciler};
use dagmar_interpreter::query::{ChildRequest, DecisionKind};
use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::RetryStep;
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::Wait;
use dagmar_types::ids::{RunId, WorkerId};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

use super::{Cluster, daily, day};
use crate::command::Command;
use crate::tests::builder::{Step, graph, task, wait};
use crate::tests::harness::hello;

const FAILED: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));
/// No graph of these tests has more steps.
const STEPS_MAX: u32 = 8;

/// Runs its children one after the other, and then a task that writes its data.
#[derive(Clone, Copy)]
struct Pipeline {
    name: &'static str,
    inputs: &'static [&'static str],
    children: &'static [&'static str],
}

const LEAF: Pipeline = parent("leaf", &[]);

const fn parent(name: &'static str, children: &'static [&'static str]) -> Pipeline {
    Pipeline {
        name,
        inputs: &[],
        children,
    }
}

const fn dependant(name: &'static str, inputs: &'static [&'static str]) -> Pipeline {
    Pipeline {
        name,
        inputs,
        children: &[],
    }
}

pub(super) fn run_step(name: &str, pipeline: &str) -> Step {
    let child = Wait::Run {
        output: None,
        pipeline: pipeline.to_owned(),
        arguments: Vec::new(),
    };
    wait(name, child)
}

fn state_of(reconciler: &Reconciler, name: &str) -> PartitionState {
    let rules = reconciler.rules(name).unwrap().expect("it has partitions");
    rules.status(&day(1).into()).state
}

impl Cluster {
    fn with_family(pipelines: &[Pipeline]) -> Self {
        let mut cluster = Cluster::with(&[]);
        for pipeline in pipelines {
            let mut steps = vec![task("write")];
            for (index, child) in pipeline.children.iter().enumerate().rev() {
                let step = run_step(&format!("child{index}"), child).next(&steps[0].name);
                steps.insert(0, step);
            }
            let settings = daily().after(pipeline.inputs);
            let reply = cluster.deploy_graph(pipeline.name, settings, graph(&steps));
            assert_eq!(reply, Reply::Created(1));
        }
        cluster
    }

    /// The child that a run asks the leader to submit.
    fn requested_child(&self, run: &str) -> Option<ChildRequest> {
        let state = &self.harness.state;
        let number = state.within_default().find_run(&RunId::new(run))?.number();
        (0..STEPS_MAX).find_map(|row| match state.decision_request(number, row)?.kind {
            DecisionKind::Child(request) => Some(*request),
            _ => None,
        })
    }

    #[track_caller]
    fn start_child_of(&mut self, run: &str) -> String {
        let request = self.requested_child(run).expect("it asks for a child");
        match self.try_start_under(Some(request.parent), &request.pipeline, Some(day(1))) {
            Reply::Submitted { run, .. } => run.to_string(),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    /// Lets a run succeed, with all the children that it has yet to start.
    pub(super) fn succeed_with_children(&mut self, run: &str) {
        while self.requested_child(run).is_some() {
            let child = self.start_child_of(run);
            self.succeed_with_children(&child);
        }
        self.succeed(run);
    }

    fn retry_step(&mut self, run: &str, path: &str) {
        let retry = RetryStep {
            namespace: Namespace::DEFAULT,
            request: self.request(),
            run: RunId::new(run),
            path: path.to_owned(),
            by: None,
        };
        assert_eq!(self.apply(Command::RetryStep(retry)), Reply::Done);
    }

    fn cancellation_of(&mut self, run: &str) -> Command {
        Command::Cancel {
            namespace: Namespace::DEFAULT,
            request: self.request(),
            run: RunId::new(run),
            reason: "enough".into(),
        }
    }
}

#[track_caller]
fn assert_done(cluster: &Cluster, name: &str) {
    assert_eq!(state_of(&cluster.reconciler(), name), PartitionState::Done);
}

#[track_caller]
fn assert_stale(cluster: &Cluster, name: &str) {
    let state = state_of(&cluster.reconciler(), name);
    assert!(
        matches!(state, PartitionState::Stale(_)),
        "{name} is {state:?}"
    );
}

#[test]
fn an_orphan_does_not_change_the_record_of_an_ended_run() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        parent("middle", &["leaf"]),
        parent("top", &["middle"]),
    ]);
    let top = cluster.start("top", Some(day(1)));
    let middle = cluster.start_child_of(&top);

    // A cancellation descends one level in each entry, so the next entry can still start the leaf.
    let cancel = cluster.cancellation_of(&top);
    cluster.harness.apply(vec![cancel]);
    assert_eq!(cluster.status(&top), RunStatus::Cancelled);
    let recorded = cluster.context_of(&top);

    let orphan = cluster.start_child_of(&middle);
    assert!(cluster.context_of(&orphan).build().is_some());
    assert_eq!(cluster.context_of(&top), recorded);
}

#[test]
fn a_parent_whose_handler_repeats_its_failed_child_is_done() {
    let mut cluster = Cluster::with_family(&[LEAF]);
    let steps = [
        run_step("first", "leaf")
            .next("success")
            .on_failure("second"),
        run_step("second", "leaf").next("write"),
        task("write").next("success"),
    ];
    cluster.deploy_graph("top", daily(), graph(&steps));
    let top = cluster.start("top", Some(day(1)));
    let first = cluster.start_child_of(&top);
    cluster.end(&first, FAILED);

    cluster.succeed_with_children(&top);
    assert_done(&cluster, "leaf");
    assert_done(&cluster, "top");
}

#[test]
fn a_retry_of_the_step_of_a_failed_child_leaves_all_runs_above_it_done() {
    let mut cluster = Cluster::with_family(&[LEAF, parent("top", &["middle"])]);
    // The task keeps the run alive after the other step has failed.
    let steps = [run_step("load", "leaf"), task("write")];
    cluster.deploy_graph("middle", daily(), graph(&steps));
    let top = cluster.start("top", Some(day(1)));
    let middle = cluster.start_child_of(&top);
    let first = cluster.start_child_of(&middle);
    cluster.end(&first, FAILED);

    cluster.retry_step(&middle, "load");
    cluster.succeed_with_children(&middle);
    cluster.succeed(&top);
    assert_done(&cluster, "middle");
    assert_done(&cluster, "top");
}

#[test]
fn a_grandparent_whose_step_used_a_leaf_before_and_after_its_repair_is_stale() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        parent("twice", &["leaf", "leaf"]),
        parent("top", &["twice"]),
    ]);
    let top = cluster.start("top", Some(day(1)));
    let twice = cluster.start_child_of(&top);
    let first = cluster.start_child_of(&twice);
    cluster.succeed(&first);

    cluster.run("leaf", Some(day(1)));
    cluster.succeed_with_children(&twice);
    cluster.succeed(&top);
    assert_stale(&cluster, "twice");
    assert_stale(&cluster, "top");
}

#[test]
fn the_failed_repetition_of_another_parent_does_not_hide_a_repair() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        dependant("clean", &["leaf"]),
        parent("once", &["clean"]),
        parent("twice", &["clean", "clean"]),
    ]);
    cluster.run("leaf", Some(day(1)));
    let twice = cluster.start("twice", Some(day(1)));
    let first = cluster.start_child_of(&twice);
    cluster.succeed(&first);
    let once = cluster.start("once", Some(day(1)));
    let repetition = cluster.start_child_of(&once);
    cluster.end(&repetition, FAILED);

    cluster.run("leaf", Some(day(1)));
    cluster.succeed_with_children(&twice);
    assert_stale(&cluster, "twice");
}

#[test]
fn a_restored_parent_depends_on_what_its_child_built_after_the_backup() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        parent("middle", &["leaf"]),
        parent("top", &["middle"]),
    ]);
    let top = cluster.start("top", Some(day(1)));
    let middle = cluster.start_child_of(&top);
    let backup = cluster.backup();
    cluster.succeed_with_children(&middle);

    cluster.restore(backup);
    cluster.harness.restart_worker(64);
    cluster.apply(Command::Hello(hello(WorkerId(8), 1, 64)));
    cluster.succeed(&top);
    assert_done(&cluster, "top");

    // Otherwise `top` would be stale anyway, because `middle` is.
    cluster.change("middle", PipelineChange::Remove);
    assert_done(&cluster, "top");
    cluster.run("leaf", Some(day(1)));
    assert_stale(&cluster, "top");
}

#[test]
fn an_input_that_has_caught_up_with_its_child_is_new_data() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        parent("left", &["leaf"]),
        dependant("summary", &["left"]),
        parent("top", &["summary"]),
        parent("other", &["left", "summary"]),
    ]);
    for name in ["left", "leaf", "top", "other"] {
        let run = cluster.start(name, Some(day(1)));
        cluster.succeed_with_children(&run);
    }
    assert_stale(&cluster, "top");
}

#[test]
fn the_repetition_of_a_child_does_not_replace_a_forced_backfill() {
    let mut cluster =
        Cluster::with_family(&[LEAF, parent("one", &["leaf"]), parent("other", &["leaf"])]);
    let one = cluster.start("one", Some(day(1)));
    cluster.succeed_with_children(&one);
    cluster.create_backfill(BackfillRequest {
        pipeline: Some("leaf".to_owned()),
        periods: Some("2024-01-01".to_owned()),
        max_runs: 1,
        ..BackfillRequest::default()
    });

    let other = cluster.start("other", Some(day(1)));
    cluster.succeed_with_children(&other);
    assert_done(&cluster, "one");

    let repairs = cluster.launch();
    assert_eq!(repairs.len(), 1);
    cluster.succeed(&repairs[0]);
    assert_stale(&cluster, "one");
}

#[test]
fn a_grandparent_whose_retry_repairs_a_leaf_under_a_kept_step_is_stale() {
    let mut cluster = Cluster::with_family(&[
        LEAF,
        parent("left", &["leaf"]),
        parent("right", &["leaf"]),
        parent("top", &["left", "right"]),
    ]);
    let first = cluster.start("top", Some(day(1)));
    cluster.succeed_with_children(&first);

    let top = cluster.start("top", Some(day(1)));
    let left = cluster.start_child_of(&top);
    cluster.succeed_with_children(&left);
    let right = cluster.start_child_of(&top);
    let leaf = cluster.start_child_of(&right);
    cluster.succeed(&leaf);
    cluster.end(&right, FAILED);

    cluster.queue_retry(&top);
    cluster.succeed_with_children(&top);
    assert_stale(&cluster, "left");
    assert_stale(&cluster, "top");
}

#[test]
fn a_retry_that_keeps_no_step_does_not_depend_on_its_earlier_children() {
    let mut cluster = Cluster::with_family(&[LEAF, parent("raw", &[])]);
    let steps = [
        task("choose").next("load").on_failure("write"),
        run_step("load", "leaf").next("write"),
        task("write").next("success"),
    ];
    cluster.deploy_graph("top", daily().after(&["raw"]), graph(&steps));
    cluster.run("raw", Some(day(1)));
    let top = cluster.start("top", Some(day(1)));
    cluster.succeed(&top);
    let leaf = cluster.start_child_of(&top);
    cluster.succeed(&leaf);
    cluster.end(&top, FAILED);

    // The retry has planned to keep its child, but gets another input, and takes the other branch.
    let raw = cluster.start("raw", Some(day(1)));
    cluster.queue_retry(&top);
    cluster.succeed(&raw);
    cluster.plan_inputs();
    cluster.end(&top, FAILED);
    cluster.succeed(&top);

    cluster.run("leaf", Some(day(1)));
    assert_done(&cluster, "top");
}

/// `top` runs `leaf` and needs `clean`, which needs `leaf`. Both refresh, and `leaf` is built.
fn with_refreshed_triangle() -> Cluster {
    let mut cluster = Cluster::with_family(&[LEAF]);
    let refreshed = |input| {
        let mut settings = daily().after(&[input]);
        settings.0.refresh = Some(Span::from_secs(30 * 86_400));
        settings
    };
    cluster.deploy("clean", refreshed("leaf"));
    let steps = [run_step("load", "leaf").next("write"), task("write")];
    cluster.deploy_graph("top", refreshed("clean"), graph(&steps));
    cluster.run("leaf", Some(day(1)));
    cluster
}

#[track_caller]
fn assert_comes_to_rest(cluster: &mut Cluster) {
    for _ in 0..10 {
        for run in cluster.launch() {
            cluster.succeed_with_children(&run);
        }
    }
    assert!(cluster.launches().is_empty(), "the refreshes do not end");
    for name in ["leaf", "clean", "top"] {
        assert_done(cluster, name);
    }
}

#[test]
fn refresh_ends_if_a_parent_needs_a_dependant_of_its_child() {
    let mut cluster = with_refreshed_triangle();
    assert_comes_to_rest(&mut cluster);
    cluster.run("leaf", Some(day(1)));
    assert_comes_to_rest(&mut cluster);
}

#[test]
fn a_build_is_stale_if_a_child_repeats_its_input_while_it_runs() {
    let mut cluster = with_refreshed_triangle();
    let steps = [run_step("load", "leaf").next("write"), task("write")];
    cluster.deploy_graph("other", daily(), graph(&steps));
    let clean = cluster.start("clean", Some(day(1)));
    let other = cluster.start("other", Some(day(1)));
    cluster.succeed_with_children(&other);
    cluster.succeed(&clean);
    assert_stale(&cluster, "clean");
    assert_comes_to_rest(&mut cluster);
}

#[test]
fn a_grandparent_does_not_depend_on_the_children_of_a_step_that_was_retried() {
    let mut cluster =
        Cluster::with_family(&[LEAF, parent("low", &["leaf"]), parent("top", &["middle"])]);
    // The task keeps the run alive after the other step has failed.
    let steps = [run_step("load", "low"), task("write")];
    cluster.deploy_graph("middle", daily(), graph(&steps));
    let top = cluster.start("top", Some(day(1)));
    let middle = cluster.start_child_of(&top);
    let low = cluster.start_child_of(&middle);
    let leaf = cluster.start_child_of(&low);
    cluster.succeed(&leaf);
    cluster.end(&low, FAILED);

    cluster.run("leaf", Some(day(1)));
    cluster.retry_step(&middle, "load");
    cluster.succeed_with_children(&middle);
    cluster.succeed(&top);
    assert_done(&cluster, "top");
}

//! Functions with `reuse`: whether a run has more work for them, and where their steps run.

use dagmar_scheduler::command::WorkerHello;
use dagmar_types::graph::GPUS;
use dagmar_types::ids::{RunNo, WorkerId};
use dagmar_types::lease::{ResidentFunction, TrialStatus};
use dagmar_types::time::Span;

use super::builder::{Mode, Step, approval, composite, graph, map, task, with_residents};
use super::harness::{Harness, WORKER, hello, outcome};
use crate::command::Command;

fn start(steps: &[Step]) -> Harness {
    let mut harness = Harness::new(8);
    harness.sections.insert(
        "calls".to_owned(),
        with_residents(graph(&[task("f"), task("z")])),
    );
    harness
        .sections
        .insert("other".to_owned(), graph(&[task("z")]));
    harness.submit(&with_residents(graph(steps)), &[("xs", "[1, 2]")]);
    harness
}

fn has_work(harness: &Harness) -> bool {
    harness.state.may_call(&ResidentFunction {
        run: RunNo(1),
        path: Some("m:f".into()),
    })
}

/// Lets these steps succeed in order. The last one ends the work for `m:f`, but not the run.
#[track_caller]
fn assert_work_ends_after(mut harness: Harness, paths: &[&str]) {
    for path in paths {
        assert!(has_work(&harness), "before {path}");
        harness.succeed(path, &[]);
    }
    assert!(!has_work(&harness));
    assert!(harness.ended.is_empty());
}

#[test]
fn work_lasts_until_the_last_call_has_ended() {
    let steps = [
        task("f1").next("slow"),
        task("slow").next("f2"),
        task("f2").next("z"),
        task("z"),
    ];
    assert_work_ends_after(start(&steps), &["f1", "slow", "f2"]);
}

#[test]
fn items_and_branches_that_are_not_open_yet_are_work() {
    let each = map("m", "xs", &[task("f").next("z"), task("z")]).max_parallel(1);
    assert_work_ends_after(start(&[each]), &["m.0.f", "m.0.z", "m.1.f"]);

    let branches: [(&str, &[Step]); 2] = [("x", &[task("f")]), ("y", &[task("z")])];
    let both = composite("p", Mode::Parallel, &branches).needs(&["a"]);
    assert_work_ends_after(start(&[task("a"), both]), &["a", "p.x.f"]);
}

#[test]
fn a_loop_has_work_while_another_iteration_can_follow() {
    let mode = Mode::Loop {
        max_iterations: 2,
        break_on: "done".to_owned(),
    };
    let steps = [composite(
        "l",
        mode,
        &[("", &[task("f").next("z"), task("z")])],
    )];
    assert_work_ends_after(start(&steps), &["l.0.f", "l.0.z", "l.1.f"]);
}

#[test]
fn a_generated_section_may_call_any_function_until_it_is_compiled() {
    let generated = composite(
        "g",
        Mode::Dynamic {
            parameter: "made".to_owned(),
        },
        &[],
    );
    let steps = [task("f").next("plan"), task("plan").next("g"), generated];
    for (section, calls) in [("calls", &["g.dag.f"][..]), ("other", &[])] {
        let mut harness = start(&steps);
        harness.succeed("f", &[]);
        assert!(has_work(&harness));
        harness.succeed("plan", &[("made", section)]);
        assert_work_ends_after(harness, calls);
    }
}

#[test]
fn backoff_approvals_and_pauses_keep_work_but_a_cancellation_ends_it() {
    let mut harness = start(&[task("f").attempts(2).backoff(Span::from_secs(60))]);
    harness.fail("f");
    assert!(has_work(&harness));

    let mut harness = start(&[approval("ask").next("f"), task("f")]);
    harness.pause(RunNo(1), Some("anna"));
    assert!(has_work(&harness));
    harness.cancel(RunNo(1));
    assert!(!has_work(&harness));
}

#[test]
fn a_skipped_call_is_no_work() {
    let mut harness = start(&[task("a"), task("f").needs(&["a"]), task("z")]);
    harness.fail("a");
    assert_work_ends_after(harness, &[]);
}

#[test]
fn a_chain_stays_on_the_worker_that_has_its_process() {
    let other = WorkerId(8);
    let with_gpu = |worker| {
        Command::Hello(WorkerHello {
            resources: vec![(GPUS.to_owned(), 1)],
            ..hello(worker, 1, 2)
        })
    };

    let mut harness = Harness::empty();
    harness.apply(vec![
        Command::leader_up(),
        with_gpu(WORKER),
        with_gpu(other),
    ]);
    let steps = [task("hold"), task("f1"), task("f2").needs(&["f1"])];
    harness.submit(
        &with_residents(graph(&steps.map(|step| step.resource(GPUS, 1)))),
        &[],
    );
    let worker_of =
        |harness: &Harness, path| harness.state.lease(harness.fence(path)).unwrap().worker;
    let loaded = worker_of(&harness, "f1");
    assert_eq!(Some(loaded), harness.state.worker_no(other));

    // The first worker is free again, and would otherwise get the next step.
    harness.succeed("hold", &[]);
    let outcomes = vec![outcome(harness.fence("f1"), TrialStatus::Succeeded, &[])];
    harness.apply(vec![Command::Outcomes {
        worker: other,
        outcomes,
    }]);
    harness.settle();
    assert_eq!(worker_of(&harness, "f2"), loaded);
}

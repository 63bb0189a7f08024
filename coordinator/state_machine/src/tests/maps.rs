//! Worked examples of maps over directories and matrices, and of `allow_failures`.

use dagmar_interpreter::retry::RetryError;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{RunLogEntry, RunStatus};
use dagmar_types::data::{DataRef, TreeRef};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::lease::TrialStatus;

use super::builder::{Step, graph, map, task};
use super::harness::Harness;
use super::random::records;
use super::retry::retried_with;
use crate::command::Command;
use crate::tests::harness::{artifact, outcome};

const RUN: RunNo = RunNo(1);
const PARAMETERS: &[(&str, &str)] = &[("xs", "[7, 8, 9]"), ("object", "{}")];

fn start(steps: &[Step]) -> Harness {
    let mut harness = Harness::new(8);
    harness.submit(&graph(steps), PARAMETERS);
    harness
}

fn each() -> Step {
    map("m", "xs", &[task("s")])
}

fn reason(harness: &Harness) -> String {
    records(harness, RUN)[0].reason.to_string()
}

#[test]
fn only_a_plain_list_needs_no_decision() {
    for (step, requests) in [
        (each(), 0),
        (each().allow_failures(None), 0),
        (each().batch(2), 1),
    ] {
        let mut harness = Harness::new(8);
        let submit = harness.submission("run-1", &graph(&[step]), PARAMETERS);
        harness.apply(vec![Command::Submit(submit)]);
        while harness.state.has_agenda() {
            harness.apply(vec![Command::Continue]);
        }
        assert_eq!(harness.decision_requests.len(), requests);
    }
}

#[test]
fn the_keys_of_a_matrix_are_parameters_unless_it_is_batched() {
    let harness = start(&[each().with_matrix()]);
    let seen = ["a", "b", "x"].map(|name| harness.inputs["m.3.s"][name].as_str());
    assert_eq!(seen, ["8", "6", r#"{"a": 8, "b": 6}"#]);
    let harness = start(&[each().with_matrix().batch(5)]);
    assert_eq!(
        harness.input("m.1.s", "x").as_deref(),
        Some(r#"[{"a": 9, "b": 6}]"#)
    );
    assert_eq!(harness.input("m.1.s", "a"), None);
}

#[test]
fn a_map_without_items_says_why() {
    let harness = start(&[map("m", "object", &[task("s")])]);
    let expected = "cannot list the items: parameter `object` is neither a list nor a directory";
    assert_eq!(
        (harness.run_result(RUN), &*reason(&harness)),
        ("run ✗", expected)
    );
}

#[test]
fn a_file_is_given_as_a_reference_and_shown_by_its_name() {
    let tree = TreeRef {
        root: Digest::of(b"r"),
        hash: Digest::of(b"h"),
        files: 2,
        size: 2,
    };
    let data = DataRef::Dir {
        name: "raw".into(),
        tree,
    }
    .to_value();
    let steps = [
        map("m", "data", &[task("s")])
            .allow_failures(None)
            .next("z"),
        task("z"),
    ];
    let mut harness = Harness::new(8);
    harness.submit(&graph(&steps), &[("data", data.raw_json())]);
    let item = harness.running[&harness.fence("m.1.s")]
        .scope
        .get("x")
        .and_then(DataRef::from_value);
    assert_eq!(
        item.as_ref().and_then(DataRef::name),
        Some("1.txt".as_ref())
    );

    harness.run_to_end(&["m.1.s"], &[]);
    assert_eq!(
        harness.inputs["z"]["failed"],
        r#"[{"index": 1, "item": "1.txt"}]"#
    );

    let run_log = harness
        .state
        .node_records(RUN)
        .expect("the run is not archived");
    let labels = run_log.filter_map(|entry| match entry {
        RunLogEntry::Frame(frame) => Some(frame.label.to_string()),
        _ => None,
    });
    assert_eq!(labels.collect::<Vec<_>>(), ["0.txt", "1.txt"]);
}

#[test]
fn later_steps_see_only_the_successful_items() {
    let body = [task("s").next("t"), task("t")];
    let steps = [
        map("m", "xs", &body).allow_failures(Some(1)).next("z"),
        task("z"),
    ];
    let mut harness = start(&steps);
    for item in 0..3 {
        let value = item.to_string();
        let fence = harness.fence(&format!("m.{item}.s"));
        let mut ended = outcome(fence, TrialStatus::Succeeded, &[("y", &value)]);
        ended.artifacts.push(artifact(&value, ""));
        harness.report(ended);
    }

    harness.fail("m.1.t");
    harness.succeed("m.0.t", &[]);
    harness.succeed("m.2.t", &[]);
    assert_eq!(harness.inputs["z"]["y"], "[0, 2]");

    let artifacts = harness.running[&harness.fence("z")].scope.artifacts();
    assert_eq!(
        artifacts
            .iter()
            .map(|artifact| artifact.path())
            .collect::<Vec<_>>(),
        ["0", "2"]
    );

    harness.succeed("z", &[]);
    assert_eq!(harness.run_result(RUN), "run ✓");
    assert_eq!(reason(&harness), "1 of 3 items failed (allowed)");
}

#[test]
fn fail_fast_stops_once_the_allowance_is_exceeded() {
    let mut harness = start(&[each().allow_failures(Some(1)).with_fail_fast()]);
    harness.fail("m.0.s");
    assert!(harness.cancels.is_empty());
    harness.fail("m.1.s");
    assert_eq!(harness.cancels, [harness.fence("m.2.s")]);
    harness.succeed("m.2.s", &[]);
    assert_eq!(harness.run_result(RUN), "run ✗");
    assert_eq!(reason(&harness), "2 of 3 items failed (1 allowed)");
}

#[test]
fn the_reducer_gets_the_successful_items_and_must_not_fail() {
    let mut harness = start(&[each().allow_failures(None).with_reducer()]);
    harness.run_to_end(&["m.0.s", "reducer"], &[("s", "y", "1")]);
    assert_eq!(harness.inputs["m.all.reducer"]["y"], "[1, 1]");
    assert_eq!(
        (harness.run_result(RUN), &*reason(&harness)),
        ("run ✗", "the reducer failed")
    );
}

#[test]
fn an_item_that_is_retried_in_time_has_not_failed() {
    let mut harness = start(&[each().allow_failures(Some(0)).next("z"), task("z")]);
    harness.fail("m.0.s");
    assert_eq!(harness.retry(RUN, "m.0.s"), Ok(()));
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.inputs["z"]["failed"], "[]");
}

#[test]
fn allowed_failures_are_retried_only_on_request() {
    let steps = [each().allow_failures(None).next("z"), task("z")];
    let mut harness = start(&steps);
    harness.run_to_end(&["m.1.s"], &[]);
    let retried = |selection| retried_with(&harness, &graph(&steps), PARAMETERS, selection);
    assert_eq!(
        retried(RetrySelection::Failed).err(),
        Some(RetryError::NothingToRun)
    );

    for selection in [
        RetrySelection::AllFailed,
        RetrySelection::Named(["m.1".into()].into()),
    ] {
        let mut next = retried(selection).expect("an item has failed");
        assert_eq!(next.running_paths(), ["m.1.s"]);
        next.run_to_end(&[], &[]);
        assert_eq!(
            (&*next.inputs["z"]["failed"], next.ended[&RUN]),
            ("[]", RunStatus::Succeeded)
        );
    }
}

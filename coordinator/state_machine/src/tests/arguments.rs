//! Tasks that name their inputs under `with`.

use crate::tests::harness::{artifact, outcome};
use dagmar_interpreter::retry::{ExternalChanges, GraphChanges, OutputNames};
use dagmar_run_log::NodeRecord;
use dagmar_types::graph::Graph;
use dagmar_types::lease::{Outcome, TrialStatus};

use super::builder::{graph, map, task};
use super::harness::Harness;
use super::random::records;

fn recorded_names(record: &NodeRecord) -> Vec<&str> {
    record.attempts[0]
        .parameters
        .iter()
        .map(|(name, _)| &**name)
        .collect()
}

#[test]
fn a_task_in_a_map_gets_its_arguments_and_the_artifact_that_its_item_names() {
    let body = [task("use").with(&[("city", "$x"), ("rate", "2")])];
    let mut graph = graph(&[task("make"), map("each", "xs", &body).needs(&["make"])]);
    let user = graph
        .tasks
        .iter_mut()
        .find(|task| task.arguments.is_some())
        .unwrap();
    user.catalog.get.push("${city}.csv".to_owned());
    let mut harness = Harness::new(4);
    let run = harness.submit(&graph, &[("xs", r#"["a", "b"]"#)]);
    let [a, b] = ["a.csv", "b.csv"].map(|path| artifact(path, "x"));
    harness.report(Outcome {
        artifacts: vec![a, b.clone()],
        ..outcome(
            harness.fence("make"),
            TrialStatus::Succeeded,
            &[("other", "1")],
        )
    });

    let start = &harness.running[&harness.fence("each.1.use")];
    let names: Vec<String> = start
        .scope
        .flatten()
        .keys()
        .map(ToString::to_string)
        .collect();
    assert_eq!(names, ["city", "rate"]);
    assert_eq!(start.task.catalog.get, ["b.csv"]);
    assert_eq!(start.scope.artifacts().len(), 2);

    harness.run_to_end(&[], &[]);
    let records = records(&harness, run);
    let record = records
        .iter()
        .find(|record| &*record.path == "each.1.use")
        .unwrap();
    assert_eq!(recorded_names(record), ["city", "rate"]);
    assert_eq!(record.attempts[0].artifacts, [b]);
}

#[test]
fn a_missing_parameter_fails_the_task_without_an_attempt() {
    let steps = [
        task("a")
            .with(&[("df", "$train")])
            .attempts(3)
            .on_failure("h"),
        task("h"),
    ];
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&steps), &[]);
    assert_eq!(harness.running_paths(), ["h"]);

    let record = &records(&harness, run)[0];
    assert_eq!(
        &*record.reason,
        "parameter `train` not found (needed for `df` in `with`)"
    );
    assert!(record.attempts.is_empty());
}

/// The tasks that run again if `parameter` changes, and the graph becomes `changed`.
fn rerun(earlier: &Graph, changed: &Graph, parameter: &str) -> Vec<String> {
    let external = ExternalChanges {
        parameters: [parameter.into()].into(),
        item_edit: &|_| None,
        used_values: &Default::default(),
        changed_inputs: &Default::default(),
        has_stand_ins: false,
        output_names: &OutputNames::default,
    };
    let changes = GraphChanges::between(earlier, changed, &external);
    let paths = ["own", "guarded", "each.0.item", "after"].into_iter();
    paths
        .filter(|path| changes.is_affected(path))
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_retry_compares_only_the_parameters_that_reach_a_task() {
    let steps = |rate| {
        graph(&[
            task("own").with(&[("n", "$size"), ("rate", rate)]),
            task("guarded").with(&[]).when("flag"),
            map("each", "xs", &[task("item").with(&[("n", "$x")])]),
            task("after").with(&[]).needs(&["each"]),
        ])
    };

    let graph = steps("1");
    assert_eq!(rerun(&graph, &graph, "unused"), [""; 0]);
    assert_eq!(rerun(&graph, &graph, "size"), ["own"]);
    assert_eq!(rerun(&graph, &graph, "flag"), ["guarded"]);
    assert_eq!(rerun(&graph, &graph, "xs"), ["each.0.item", "after"]);
    assert_eq!(rerun(&graph, &steps("2"), "unused"), ["own"]);
}

//! Maps over directories and matrices, with batches and allowed failures.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

type Dagmar<'a> = &'a dyn Fn(&[&str]) -> CommandOutput;

fn locally_and_on_a_cluster(pipeline: &str, check: impl Fn(&TestProject, Dagmar<'_>)) {
    let project = TestProject::with(pipeline);
    check(&project, &|arguments| project.dagmar(arguments));
    let cluster = Cluster::with(pipeline);
    check(&cluster.project, &|arguments| cluster.dagmar(arguments));
}

#[track_caller]
fn succeed(dagmar: Dagmar<'_>, arguments: &[&str]) -> CommandOutput {
    let output = dagmar(arguments);
    assert_eq!(output.code, Some(0), "{output:?}");
    output
}

const FILES: &str = r#"
parameters: {data: {type: dir}}
steps:
  each:
    type: map
    iterate_on: data
    iterate_as: file
    glob: "**/*.txt"
    allow_failures: 1
    branch:
      steps:
        read:
          command: |
            echo "$MAGNUS_MAP_VARIABLE $DAGMAR_ATTEMPT"
            if grep -q bad "$file"; then exit 1; fi
            echo "word=$(cat "$file")" >> "$DAGMAR_OUTPUT"
  report: {needs: [each], command: 'echo "$word $failed_items"'}
"#;

#[test]
fn each_file_is_an_item_and_a_retry_keeps_the_unchanged_ones() {
    locally_and_on_a_cluster(FILES, |project, dagmar| {
        std::fs::create_dir_all(project.path("raw/b")).unwrap();
        for (name, text) in [("a.txt", "one"), ("b/c.txt", "bad"), ("b/d.csv", "no")] {
            project.write(&format!("raw/{name}"), text);
        }
        std::os::unix::fs::symlink("a.txt", project.path("raw/link.txt")).unwrap();
        let run = succeed(dagmar, &["run", "--run-id", "r", "-p", "data=./raw"]);
        assert!(run.err.contains("b/c.txt"), "{run:?}");
        assert!(run.err.contains("1 of 3 items failed (allowed)"), "{run:?}");

        let logs = |step: &str| dagmar(&["logs", &format!("r/{step}")]).out;
        assert_eq!(
            logs("report"),
            "[\"one\", \"one\"] [{\"index\": 1, \"item\": \"b/c.txt\"}]\n"
        );

        // The new content moves the other files to another pack.
        project.write("raw/b/c.txt", "three");
        succeed(dagmar, &["retry", "r", "-p", "data=./raw"]);
        assert!(logs("report").ends_with("[\"one\", \"three\", \"one\"] []\n"));
        assert_eq!(logs("each[0].read"), "{\"file\": \"a.txt\"} 1\n");
    });
}

const MATRIX: &str = r#"
parameters: {rates: [0.10, 1]}
steps:
  grid:
    type: map
    matrix: {rate: $rates, depth: [2, 4]}
    branch:
      steps:
        fit: {command: 'echo "$rate/$depth"; echo "fit=$rate/$depth" >> "$DAGMAR_OUTPUT"'}
  groups:
    type: map
    needs: [grid]
    iterate_on: fit
    iterate_as: fits
    batch: 3
    branch: {steps: {copy: {command: 'echo "group=$fits" >> "$DAGMAR_OUTPUT"'}}}
  report: {needs: [groups], command: 'echo "$group"'}
"#;

#[test]
fn a_matrix_is_a_cross_product_and_batches_are_lists() {
    locally_and_on_a_cluster(MATRIX, |_, dagmar| {
        succeed(dagmar, &["run", "--run-id", "r"]);
        let expected = "[[\"0.10/2\", \"0.10/4\", \"1/2\"], [\"1/4\"]]\n";
        assert_eq!(dagmar(&["logs", "r/report"]).out, expected);
        succeed(
            dagmar,
            &["run", "--run-id", "alone", "--step", "grid[2].fit"],
        );
        assert_eq!(dagmar(&["logs", "alone/fit"]).out, "1/2\n");
    });
}

/// Both lists are too long for one log entry, and are requested at the same moment.
#[test]
fn two_maps_can_ask_for_the_same_long_list() {
    let values: Vec<u32> = (0..100).collect();
    let branch = "branch: {steps: {s: {type: stub}}}";
    let map = format!("{{type: map, matrix: {{a: {values:?}, b: {values:?}}}, {branch}}}");
    let pipeline = format!("steps:\n  one: {map}\n  two: {map}\n");
    locally_and_on_a_cluster(&pipeline, |_, dagmar| drop(succeed(dagmar, &["run"])));
}

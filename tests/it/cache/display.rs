//! How hits, misses and traces are shown.

use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cache::{EditedProject, cached_script};
use crate::support::cluster::Cluster;

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "`{expected}` is not in:\n{text}");
}

#[test]
fn hits_are_marked_in_progress_tables_and_logs() {
    let pipeline = "
cache: true
parameters: {items: [1, 2]}
steps:
  s: {command: cat in}
  each: {type: map, iterate_on: items, iterate_as: x, branch: {steps: {fit: {command: echo $x}}}}
";
    let cluster = Cluster::with("");
    for project in [
        EditedProject::new(pipeline),
        EditedProject::new(pipeline).on(&cluster),
    ] {
        project.edit("echo a > in");
        assert_contains(&project.run().stderr, "  cache  0 cached, 3 ran\n");
        assert_contains(
            &project.run().stderr,
            "3 cached, 0 ran\n         each[*].fit: 2 cached, 0 ran\n",
        );

        let table = project.dagmar(&["show", "r2"]).out;
        assert_eq!(table.matches(" cached ").count(), 3, "{table}");
        assert_contains(
            &project.dagmar(&["why", "r2/s"]).out,
            "cache hit: reused the result of r1/s",
        );

        let logs = project.dagmar(&["logs", "r2/s"]);
        assert_eq!(
            (&*logs.out, &*logs.err),
            ("a\n", "note: s: cached output of r1/s\n")
        );
        assert_contains(
            &project.dagmar(&["logs", "r2"]).out,
            "s ! cached output of r1/s\ns | a\n",
        );
        assert_eq!(project.dagmar(&["logs", "r1/s"]).err, "");
    }
}

#[test]
fn why_explains_misses_also_after_a_retry() {
    let project = EditedProject::new(&cached_script("cat in"));
    let why = |step: &str| project.dagmar(&["why", "--cache", step]).out;
    project.check(&[("echo a > in", "s", "a"), ("echo b > in", "s", "b")]);
    assert_eq!(
        why("r1/s"),
        "r1/s  cache miss: no earlier run has a result for this step\n"
    );
    assert_eq!(
        why("r2/s"),
        "r2/s  cache miss: cannot reuse the result of r1/s\n  file in changed\n"
    );

    assert_contains(&project.run().stderr, " cached=true");
    assert_success(project.dagmar(&["retry", "r3", "--step", "s"]));
    let retried = why("r3/s");
    assert!(
        retried.contains("cache miss") && retried.contains("forced"),
        "{retried}"
    );
}

#[test]
fn a_result_that_is_not_stored_is_reported_once_for_a_map() {
    let pipeline = "
parameters: {items: [1, 2, 3]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: x
    max_parallel: 1
    branch: {steps: {count: {cache: true, command: echo $x >> total}}}
";
    let project = EditedProject::new(pipeline);
    project.edit("echo 0 > total");
    let stderr = project.run().stderr;
    assert_eq!(stderr.matches(" was not cached: ").count(), 1, "{stderr}");
    assert_contains(
        &stderr,
        "each[*].count was not cached: the step changed total",
    );
    assert_contains(
        &project.dagmar(&["why", "--cache", "r1/each[1].count"]).out,
        "  not stored: ",
    );
}

#[test]
fn a_traced_run_shows_its_traces_also_after_a_retry() {
    let pipeline = "
steps:
  s: {command: 'test -e missing || cat in > out'}
  opted_out: {trace: false, command: 'true'}
";
    let cluster = Cluster::with("");
    for project in [
        EditedProject::new(pipeline),
        EditedProject::new(pipeline).on(&cluster),
    ] {
        project.edit("echo a > in; echo b > other; echo --trace > $OUT/flags");
        let run = project.run();
        assert!(run.log["steps"]["s"]["trace"].is_string(), "{}", run.log);
        assert_eq!(run.log["steps"]["s"]["outputs"], serde_json::json!({}));

        let trace = project.dagmar(&["show", "r1/s", "--trace"]).out;
        for line in [
            "read     in\n",
            "absent   missing\n",
            "written  out\n",
            "\noutside  ",
        ] {
            assert_contains(&trace, line);
        }

        assert_exit(
            project.dagmar(&["show", "r1/opted_out", "--trace"]),
            7,
            &["has no trace"],
        );

        project.edit("sed -i 's/cat in/cat other/' pipeline.yaml");
        assert_success(project.dagmar(&["retry", "r1"]));
        let trace = project
            .dagmar(&["show", "r1/s", "--trace", "-o", "json"])
            .out;
        let trace: Json = serde_json::from_str(&trace).expect("stdout is JSON");
        let files = trace["files"].as_array().expect("it is a list");
        assert!(
            files
                .iter()
                .any(|file| file["path"] == "other" && file["access"] == "read"),
            "{trace}"
        );
        assert!(
            files.iter().any(|file| file["is_in_project"] == false),
            "{trace}"
        );
    }
}

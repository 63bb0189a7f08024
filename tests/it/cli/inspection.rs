//! The output of `logs`, `show`, `ls`, failure summaries and `bench` for busy runs and clusters.

use serde_json::Value as Json;

use crate::support::cluster::Cluster;
use crate::support::project::{TWO_STEPS, TestProject, wait_until};

#[test]
fn logs_of_a_live_run_are_ordered_by_time() {
    let cluster = Cluster::with(
        "
steps:
  prepare: {command: echo first}
  fit: {needs: [prepare], command: echo second}
  evaluate: {needs: [fit], command: 'echo third; sleep 1000'}
",
    );
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    wait_until("the last step has written", || {
        cluster
            .dagmar(&["logs", "r"])
            .out
            .contains("third")
            .then_some(())
    });
    let logs = cluster.dagmar(&["logs", "r"]).out;
    assert_eq!(logs, "prepare | first\nfit | second\nevaluate | third\n");
}

#[test]
fn logs_of_concurrent_live_steps_are_merged_by_time() {
    let mut cluster = Cluster::with(
        "
steps:
  z: {command: 'echo 1; until [ -e $dir/3 ]; do sleep 0.01; done; echo 3; sleep 1000'}
  a: {command: 'until [ -e $dir/2 ]; do sleep 0.01; done; echo 2; sleep 1000'}
",
    );
    Cluster::kill(&mut cluster.worker);
    cluster.worker = Some(cluster.spawn_worker(&["--data", "w", "--cpus", "2"]));
    let dir = format!("dir={}", cluster.project.path("").display());
    assert_eq!(
        cluster
            .dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir])
            .code,
        Some(0)
    );

    for (line, next) in [("| 1", "2"), ("| 2", "3"), ("| 3", "end")] {
        wait_until(line, || {
            cluster
                .dagmar(&["logs", "r"])
                .out
                .contains(line)
                .then_some(())
        });
        cluster.project.write(next, "");
    }
    assert_eq!(cluster.dagmar(&["logs", "r"]).out, "z | 1\na | 2\nz | 3\n");
}

#[test]
fn show_summarizes_a_large_map_and_lists_the_steps_after_it() {
    let items: Vec<u32> = (0..300).collect();
    let project = TestProject::with(&format!(
        "
parameters: {{items: {items:?}}}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        work: {{command: 'test $item != 250'}}
  report: {{needs: [each], command: 'true'}}
"
    ));
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    let shown = project.dagmar(&["show", "r"]).out;
    assert!(shown.lines().count() < 40, "{shown}");
    for row in [
        "\neach[9].work ",
        "\neach[*].work (289 more) ",
        "\neach[250].work ",
        "\nreport ",
    ] {
        assert!(shown.contains(row), "no {row:?} in {shown}");
    }

    assert!(
        project
            .dagmar(&["show", "r/each"])
            .out
            .contains("\neach[150].work ")
    );
}

#[test]
fn live_runs_are_listed_however_many_runs_have_finished_since() {
    let project = TestProject::with(TWO_STEPS);
    project.write("quick.yaml", "steps:\n  a: {type: stub}\n");
    let _owner = project.start_run("long");
    wait_until("the second step runs", || {
        (project.read("ran") == "two\n").then_some(())
    });
    for _ in 0..21 {
        assert_eq!(project.dagmar(&["run", "quick.yaml"]).code, Some(0));
    }

    let listed = project.dagmar(&["ls", "-q"]);
    assert_eq!(listed.out.lines().count(), 20, "{listed:?}");
    assert_eq!(listed.out.lines().last(), Some("long"), "{listed:?}");
    assert!(
        listed.err.contains("older runs: dagmar ls --all"),
        "{listed:?}"
    );
    assert!(project.dagmar(&["top", "--once"]).out.contains("\nlong "));
}

#[test]
fn failure_summaries_have_no_colour_codes() {
    let project = TestProject::with("steps:\n  a: {command: sh fail.sh}\n");
    project.write(
        "fail.sh",
        "printf '\\033[32mINFO\\033[0m no rows\\n'; exit 1",
    );
    let result = project.dagmar(&["run", "--run-id", "r"]);
    for summary in [result.err, project.dagmar(&["show", "r"]).out] {
        assert!(
            summary.contains("| INFO no rows\n") && !summary.contains("1b}"),
            "{summary}"
        );
    }

    assert_eq!(
        project.dagmar(&["logs", "r/a"]).out,
        "\x1b[32mINFO\x1b[0m no rows\n"
    );
}

#[test]
fn bench_measures_the_cluster_that_it_is_given() {
    let cluster = Cluster::with("steps:\n  a: {command: 'true'}\n");
    // The worker has joined once it has run a step.
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));

    for function in ["noop", "true"] {
        let shape = ["--shape", "chain", "--tasks", "20", "--function", function];
        let result = cluster.dagmar(&[&["bench", "-o", "json"], &shape[..]].concat());
        let report: Json =
            serde_json::from_str(&result.out).unwrap_or_else(|_| panic!("{result:?}"));
        assert_eq!(report["cluster"]["workers"], 1, "{report}");
        assert!(
            report["hop_p50_ms"].is_number() && report["commit_p50_ms"].is_null(),
            "{report}"
        );
        let run = report["cluster"]["run_id"].as_str().unwrap();
        assert!(cluster.dagmar(&["show", run]).out.contains("20 done"));
    }
}

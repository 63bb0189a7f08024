//! Metrics: for each item and attempt, live and after failures, and wherever logs go.

use dagmar_api::collect_metrics;
use dagmar_proto::v1;
use dagmar_types::error::Code;
use serde_json::{Value as Json, json};

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::support::service::on_each_backend;

const FUNCTIONS: &str = r#"
import os, signal
import dagmar as dg

def fit(C, label):
    attempt = int(os.environ["DAGMAR_ATTEMPT"])
    print("half a ", end="")
    for epoch in range(3):
        dg.log({"val/Loss": C * attempt + epoch}, step=epoch)
    print("line")
    dg.log(worst=float("nan"))
    if C == 20:
        os.kill(os.getpid(), signal.SIGKILL)

def long():
    for index in range(40_000):
        dg.log(loss=-1 if index == 12_345 else index)
"#;

const SWEEP: &str = "
parameters: {Cs: [10, 20]}
steps:
  each:
    type: map
    iterate_on: Cs
    iterate_as: item
    branch:
      steps:
        fit: {command_type: python, command: steps.fit, with: {C: $item, label: svm}, retry: 2}
";

fn rows(output: CommandOutput) -> Vec<Json> {
    serde_json::from_str(&output.out).unwrap_or_else(|_| panic!("{output:?}"))
}

/// The steps and values of a series in a row.
fn series(row: &Json, name: &str) -> Json {
    let points = row["series"][name]
        .as_array()
        .unwrap_or_else(|| panic!("{row}"));
    points
        .iter()
        .map(|point| json!([point["step"], point["value"]]))
        .collect()
}

#[test]
fn each_item_and_attempt_has_its_own_metrics() {
    on_each_backend(SWEEP, |target| {
        target.project.write("steps.py", FUNCTIONS);
        target.wait(&target.start("r", &[]));
        let row = |index: u32, attempt: u32, status: &str, c: u32| {
            json!({
                "run": "r", "step": format!("each[{index}].fit"), "attempt": attempt,
                "status": status, "arguments": { "C": c, "label": "svm" },
                "metrics": { "val/Loss": c * attempt + 2, "worst": "NaN" },
            })
        };

        let latest = rows(target.dagmar(&["metrics", "r", "-o", "json"]));
        assert_eq!(
            latest,
            [row(0, 1, "succeeded", 10), row(1, 2, "failed", 20)]
        );

        let all = [
            "metrics",
            "r/each[1]",
            "--all-attempts",
            "--series",
            "-o",
            "json",
        ];
        let curves = [
            json!([[0, 20], [1, 21], [2, 22]]),
            json!([[0, 40], [1, 41], [2, 42]]),
        ];
        wait_until("the logs of both attempts have arrived", || {
            let all = rows(target.dagmar(&all));
            let is_complete = all.iter().all(|row| row["series"]["worst"].is_array());
            let found = is_complete.then(|| all.iter().map(|row| series(row, "val/Loss")))?;
            found.eq(curves.clone()).then_some(())
        });

        let table = target
            .dagmar(&["metrics", "r", "--sort", "val/Loss", "--desc"])
            .out;
        let cells = table
            .lines()
            .map(|line| line.split_whitespace().take(5).collect::<Vec<_>>());
        let expected = [
            "STEP STATUS C label val/Loss",
            "each[1].fit failed 20 svm 42",
            "each[0].fit done 10 svm 12",
        ];
        assert_eq!(
            cells.map(|cells| cells.join(" ")).collect::<Vec<_>>(),
            expected
        );
        assert_eq!(
            target.dagmar(&["metrics", "r", "--sort", "typo"]).code,
            Some(2)
        );

        assert_eq!(
            target.dagmar(&["logs", "r/each[1].fit:2"]).out,
            "half a line\n"
        );
    });
}

#[test]
fn metrics_are_visible_while_a_step_runs_and_after_it_is_cancelled() {
    let pipeline = "steps: {a: {command: 'echo loss=.5 step=1 >> $DAGMAR_METRICS; sleep 600'}}";
    on_each_backend(pipeline, |target| {
        let run = target.start("r", &[]);
        let wait_for = |status: &str| {
            wait_until("the step has its metric", || {
                let output = target.dagmar(&["metrics", "r", "-o", "json"]);
                let rows: Json = serde_json::from_str(&output.out).ok()?;
                (rows[0]["status"] == status && rows[0]["metrics"]["loss"] == 0.5).then_some(())
            })
        };

        wait_for("running");
        target.dagmar(&["cancel", "r"]);
        target.wait(&run);
        wait_for("cancelled");
    });
}

#[test]
fn a_long_series_stays_out_of_the_run_log_and_is_downsampled_on_request() {
    on_each_backend(
        "steps: {a: {command_type: python, command: steps.long}}",
        |target| {
            target.project.write("steps.py", FUNCTIONS);
            let run = target.start("r", &[]);
            target.wait(&run);
            let read = |path: &str, max_points| {
                let run_id = "r".to_owned();
                let path = path.to_owned();
                let request = v1::GetMetricsRequest {
                    run_id,
                    path,
                    max_points,
                    ..Default::default()
                };
                let request = v1::GetMetricsRequest {
                    include_series: true,
                    ..request
                };
                let mut response = target.service.metrics(&request).and_then(collect_metrics)?;
                Ok::<_, dagmar_types::error::Error>(response.attempts.remove(0).metrics.remove(0))
            };

            let whole = wait_until("the log has arrived", || {
                read("a", 0).ok().filter(|metric| metric.points.len() > 1)
            });
            assert!(whole.points.iter().map(|point| point.index).eq(0..40_000));

            let sampled = wait_until("the log is readable", || {
                read("a", 50).ok().filter(|metric| metric.points.len() > 1)
            });
            assert_eq!((sampled.count, &*sampled.last_json), (40_000, "39999"));
            assert!(sampled.points.len() <= 50 && sampled.points.contains(&whole.points[12_345]));
            assert_eq!(read("typo", 0).unwrap_err().code, Code::NotFound);

            let entries: Vec<_> = target.service.run_log(&run).unwrap().entries.collect();
            assert!(format!("{entries:?}").len() < 4_000, "{entries:?}");
        },
    );
}

const CURVE: &str = "
steps:
  a:
    cache: true
    command: for step in 1 2 3; do echo loss=$step step=$step >> $DAGMAR_METRICS; done
";

fn curve(output: CommandOutput) -> Json {
    series(&rows(output)[0], "loss")
}

#[test]
fn a_cache_hit_has_the_series_of_its_result() {
    on_each_backend(CURVE, |target| {
        for run in ["first", "second"] {
            target.wait(&target.start(run, &[]));
        }
        let shown = target.dagmar(&["show", "second", "-o", "json"]).out;
        assert!(shown.contains("first/a"), "it is a hit: {shown}");
        wait_until("the series has arrived", || {
            let found = curve(target.dagmar(&["metrics", "second", "--series", "-o", "json"]));
            (found == json!([[1, 1], [2, 2], [3, 3]])).then_some(())
        });
    });
}

#[test]
fn series_are_imported_and_exported() {
    let cluster = Cluster::with(CURVE);
    let project = TestProject::new();
    let expected = json!([[1, 1], [2, 2], [3, 3]]);
    let read = |run| ["metrics", run, "--series", "-o", "json"];
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));

    wait_until("the series has arrived", || {
        (curve(cluster.dagmar(&read("r"))) == expected).then_some(())
    });
    assert_eq!(
        project
            .dagmar(&["import", "r", "--on", &cluster.address])
            .code,
        Some(0)
    );
    assert_eq!(curve(project.dagmar(&read("r"))), expected);
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, "");
    assert_eq!(
        project.dagmar(&["export", "r", "-o", "r.tar"]).code,
        Some(0)
    );
    assert_eq!(curve(project.dagmar(&read("r.tar"))), expected);
}

#[test]
fn the_json_run_log_has_the_series_of_tracked_variables() {
    let pipeline = "
steps:
  a: {command: 'export MAGNUS_TRACK_Spam=hello MAGNUS_TRACK_Spam_STEP_1=hey MAGNUS_TRACK_n=1; false'}
";
    on_each_backend(pipeline, |target| {
        target.wait(&target.start("r", &[]));
        let expected = json!({ "n": 1, "spam": { "0": "hello", "1": "hey" } });
        wait_until("the series has arrived", || {
            let shown = target.dagmar(&["show", "r", "-o", "json"]).out;
            let log: Json = serde_json::from_str(&shown).ok()?;
            (log["steps"]["a"]["user_defined_metrics"] == expected).then_some(())
        });
    });
}

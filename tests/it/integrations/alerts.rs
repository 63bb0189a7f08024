//! The rules under `notify` and the `deadline` of a pipeline, locally and on a cluster.

use std::fs::File;

use serde_json::Value as Json;

use crate::integrations::destinations::RecordingServer;
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, cluster_with_config, wait_for_coordinator};
use crate::support::project::{RunningCommand, TestProject, wait_until};

const FAILS_UNLESS_FIXED: &str = "name: nightly
notify: [{on: [failure, recovery], to: team}]
parameters: {code: 3}
steps: {load: {command: 'echo \"no <table>\" >&2; exit $code'}}
";

fn body(request: &str) -> Json {
    let (_, body) = request
        .split_once("\r\n\r\n")
        .expect("the request has a body");
    serde_json::from_str(body).expect("it is JSON")
}

#[test]
fn a_deployed_pipeline_alerts_of_its_failure_and_its_recovery() {
    let server = RecordingServer::start();
    let config = format!(
        "ui-url = 'https://dagmar.example'\nnotifier.team = '{}'",
        server.url
    );
    let cluster = cluster_with_config(TestProject::with(FAILS_UNLESS_FIXED), &config, &[]);
    assert_eq!(cluster.dagmar(&["deploy", "pipeline.yaml"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["run", "nightly"]).code, Some(1));

    let alert = body(&server.wait_for(&[r#""event":"failure""#]));
    assert_eq!(
        (&alert["pipeline"], &alert["version"]),
        (&"nightly".into(), &1.into())
    );
    assert_eq!(
        (&alert["step"], &alert["error"]),
        (&"load".into(), &"no <table>".into())
    );

    let run = alert["run"]["run_id"]
        .as_str()
        .expect("the alert names its run");
    assert_eq!(alert["url"], format!("https://dagmar.example/#/run/{run}"));

    // The first success has other parameters than the deployed ones, so it repairs nothing.
    for command in [
        ["run", "nightly", "-p", "code=0"],
        ["deploy", "pipeline.yaml", "-p", "code=0"],
        ["run", "nightly", "--run-id", "fixed"],
    ] {
        assert_eq!(cluster.dagmar(&command).code, Some(0));
    }
    server.wait_for(&[r#""event":"recovery""#, "nightly has recovered: fixed"]);

    cluster
        .project
        .write("typo.yaml", &FAILS_UNLESS_FIXED.replace("team", "tema"));
    for command in ["run", "deploy"] {
        let output = cluster.dagmar(&[command, "typo.yaml"]);
        assert!(
            output.code == Some(2) && output.err.contains("one of: team"),
            "{output:?}"
        );
    }
}

#[test]
fn a_backfill_that_keeps_failing_pauses_and_its_failures_share_an_alert_and_a_recovery() {
    let server = RecordingServer::start();
    let project = TestProject::new();
    let fixed = project.path("fixed");
    let pipeline = format!(
        "name: daily
partition: {{day: {{every: day, from: 2026-01-01}}}}
notify: [{{on: [failure, recovery], to: team}}]
steps: {{load: {{command: 'test -e {} || {{ echo no table for $day >&2; exit 1; }}'}}}}",
        fixed.display()
    );
    project.write("pipeline.yaml", &pipeline);
    let cluster = cluster_with_config(project, &format!("notifier.team = '{}'", server.url), &[]);
    let dagmar = |line: &str| cluster.dagmar(&Vec::from_iter(line.split(' ')));
    assert_success(dagmar("deploy pipeline.yaml"));

    let backfill = "backfill daily 2026-01-01..2026-01-08 --max 1 --wait";
    let hints = ["no table for 2026-01-05", "dagmar backfill resume 1"];
    assert_exit(dagmar(backfill), 1, &hints);
    assert!(
        dagmar("backfill ls")
            .out
            .contains("5 runs in a row have failed")
    );

    cluster.project.write("fixed", "");
    assert_success(dagmar("backfill resume 1"));
    assert!(
        dagmar("backfill wait 1")
            .out
            .contains("3 of 8 done, 5 failed")
    );
    assert_success(dagmar(&format!("{backfill} --failed")));

    // A notifier gets its alerts in order, so this one is the last.
    server.wait_for(&["daily has recovered: daily-2026-01-05-2"]);
    assert_eq!(server.matching(&["backfill 1 has paused"]).len(), 1);
    assert_eq!(server.matching(&[r#""event":"#]).len(), 3);
}

#[test]
fn an_undelivered_alert_survives_the_archive_of_its_run_and_a_restart() {
    let project = TestProject::with(FAILS_UNLESS_FIXED);
    let mut cluster = cluster_with_config(project, "notifier.team = 'http://127.0.0.1:1'", &[]);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    // This waits until the run has left the state.
    assert_eq!(cluster.dagmar(&["rm", "r", "--dry-run"]).code, Some(0));
    Cluster::kill(&mut cluster.coordinator);
    let server = RecordingServer::start();
    cluster.project.write(
        "coordinator.toml",
        &format!("notifier.team = 'slack:{}'", server.url),
    );
    cluster.start_coordinator();
    server.wait_for(&[
        "*r failed after",
        "```no &lt;table&gt;```",
        "|Open in Dagmar>",
    ]);
}

#[test]
fn a_log_line_names_its_namespace_run_and_step() {
    let project =
        TestProject::with("notify: [{on: [approval], to: team}]\nsteps: {ask: {type: approval}}");
    let mut cluster = cluster_with_config(project, "notifier.team = 'http://127.0.0.1:1'", &[]);
    let submitted = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(submitted.code, Some(0), "{submitted:?}");

    // The next coordinator tries the alert again, and writes its log to a file.
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;
    let mut command =
        project.command(&["coordinator", "--data", "c", "--listen", &cluster.address]);
    command.args(["--config", "coordinator.toml"]);
    command.stderr(File::create(project.path("c.log")).expect("the project is writable"));
    let _coordinator = RunningCommand::start(command);
    wait_for_coordinator(project);

    let line = wait_until("the failed delivery is logged", || {
        let log = project.read("c.log");
        let line = log.lines().find(|line| line.contains("next attempt in"));
        line.map(str::to_owned)
    });
    assert!(line.contains("namespace=default run=r step=ask"), "{line}");
}

#[test]
fn a_local_run_reports_that_it_is_late_and_warns_about_an_undefined_notifier() {
    let server = RecordingServer::start();
    let project = TestProject::with(
        "deadline: 1s
notify: [{on: [late, success], to: team-chat}, {on: [late], to: pager}]
steps: {a: {command: 'until [ -e go ]; do sleep 0.05; done'}}",
    );
    let mut run = project.command(&["run", "--run-id", "r"]);
    run.env("DAGMAR_NOTIFIER_TEAM_CHAT", &server.url);
    let run = std::thread::spawn(move || run.output().expect("the program starts"));
    server.wait_for(&[r#""event":"late""#]);
    project.write("go", "");
    let output = run.join().expect("no panic");
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && err.contains("r is late"),
        "{output:?}"
    );
    assert!(err.contains("DAGMAR_NOTIFIER_PAGER"), "{err}");
    assert_eq!(server.matching(&[r#""event":"success""#]).len(), 1);
}

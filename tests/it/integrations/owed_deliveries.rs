//! Deliveries that are still owed: through outages, retries, removals, restarts and restores.

use std::fs;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::cluster::{Cluster, ClusterSettings, copy_authority};
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::support::python::python;

const PIPELINE: &str = "steps: {a: {command: 'echo 0 > out.txt', catalog: {put: [out.txt]}}}";
/// Both destinations are down while `away` is a file.
const LOCAL_SERVICES: &str = "run_log_store: {type: database, url: 'sqlite:away/runs.db'}
catalog: {type: file-system, catalog_location: away/files}";
const LIST: &[&str] = &["deliver", "--dry-run", "-o", "json"];

fn project_in_outage(services: &str) -> TestProject {
    let project = TestProject::with(PIPELINE);
    project.write("services.yaml", services);
    project.write("away", "");
    project
}

fn cluster_in_outage() -> Cluster {
    let project = project_in_outage("run_log_store: {name: team}");
    let database = project.path("away/runs.db");
    let config = format!("run-log-store.team = 'sqlite:{}'", database.display());
    project.write(".gitignore", "store\n");
    project.write("coordinator.toml", &config);
    let settings = ClusterSettings {
        config: Some("coordinator.toml".to_owned()),
        store: Some(store_url(&project)),
        ..ClusterSettings::default()
    };
    Cluster::with_settings(project, settings)
}

fn store_url(project: &TestProject) -> String {
    let directory = project.path("store");
    fs::create_dir_all(&directory).expect("the directory is writable");
    format!("file://{}", directory.display())
}

fn end_outage(project: &TestProject) {
    project.remove("away");
    fs::create_dir(project.path("away")).expect("the directory is writable");
}

fn run(id: &str) -> [&str; 5] {
    ["run", "-c", "services.yaml", "--run-id", id]
}

/// `RUN/GENERATION STATE` for each delivery in the output of [`LIST`].
#[track_caller]
fn owed(output: &CommandOutput) -> Vec<String> {
    let json: Json = serde_json::from_str(&output.out).expect("it is JSON");
    let rows = json["deliveries"].as_array().expect("it is a list");
    let describe = |row: &Json| format!("{}/{} {}", row["run_id"], row["generation"], row["state"]);
    rows.iter()
        .map(|row| describe(row).replace('"', ""))
        .collect()
}

/// `RUN/GENERATION` for each run in the database.
fn stored_runs(project: &TestProject) -> String {
    let script = "
import sqlite3
rows = sqlite3.connect('away/runs.db').execute('SELECT run, retries FROM runs ORDER BY 1')
print(*[f'{run}/{retries}' for run, retries in rows], end='')";
    let output = python(project, &["-c", script]).output();
    String::from_utf8_lossy(&output.expect("there is Python").stdout).into_owned()
}

#[test]
fn every_failure_is_shown_and_one_command_repeats_them() {
    let project = project_in_outage(LOCAL_SERVICES);
    let output = project.dagmar(&run("r"));
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(
        output.err.matches("dagmar deliver r").count(),
        2,
        "{output:?}"
    );
    for command in [&["show", "r"][..], &["doctor"], &["deliver"]] {
        let output = project.dagmar(command);
        for line in [
            "r to its run log store: pending",
            "r to its catalog: pending",
        ] {
            assert!(output.out.contains(line), "{output:?}");
        }
    }
    assert_eq!(project.dagmar(&["deliver", "r"]).code, Some(1));

    // Neither retention nor garbage collection takes what the deliveries need.
    let output = project.dagmar(&["rm", "--keep", "0"]);
    assert!(output.err.contains("kept 1 run"), "{output:?}");
    project.dagmar(&["catalog", "gc", "--older-than", "0s"]);

    end_outage(&project);
    assert_eq!(project.dagmar(&["deliver"]).code, Some(0));
    assert_eq!(stored_runs(&project), "r/0");
    assert_eq!(project.read("away/files/r/out.txt"), "0\n");
    assert!(!project.dagmar(&["show", "r"]).out.contains("deliver"));

    project.remove("away/runs.db");
    assert_eq!(project.dagmar(&["deliver", "r"]).code, Some(0));
    assert_eq!(stored_runs(&project), "r/0");
}

#[test]
fn a_later_run_brings_along_what_was_neither_removed_nor_dismissed() {
    let project = project_in_outage(LOCAL_SERVICES);
    for id in ["dismissed", "removed", "retried"] {
        project.dagmar(&run(id));
    }
    project.dagmar(&["retry", "retried", "--step", "a"]);
    project.dagmar(&["deliver", "dismissed", "--dismiss"]);
    let output = project.dagmar(&["rm", "removed"]);
    assert!(
        output.err.contains("before it reached its catalog"),
        "{output:?}"
    );
    assert_eq!(owed(&project.dagmar(LIST)), ["retried/1 pending"; 2]);

    end_outage(&project);
    project.dagmar(&run("later"));
    assert_eq!(stored_runs(&project), "later/0 retried/1");
    assert_eq!(project.read("away/files/retried/out.txt"), "0\n");
    assert_eq!(owed(&project.dagmar(LIST)), [""; 0]);
}

#[test]
fn the_ledger_of_a_copied_project_contacts_nobody() {
    let original = project_in_outage(LOCAL_SERVICES);
    original.dagmar(&run("r"));
    let copy = TestProject::new();
    let mut command = Command::new("cp");
    command.arg("-a").arg(original.path(".")).arg(copy.path(""));
    assert!(command.status().expect("there is cp").success());

    end_outage(&copy);
    assert!(copy.dagmar(&["deliver", "r"]).err.contains("E0401"));
    assert_eq!(copy.dagmar(&["deliver"]).code, Some(1));
    assert_eq!(owed(&copy.dagmar(LIST)), ["r/0 given_up"; 2]);
    assert_eq!(copy.list("away"), [""; 0]);
}

#[test]
fn a_restarted_coordinator_delivers_the_latest_generation() {
    let mut cluster = cluster_in_outage();
    for id in ["removed", "retried"] {
        assert_eq!(cluster.dagmar(&run(id)).code, Some(0));
    }
    cluster.dagmar(&["retry", "retried", "--step", "a"]);
    cluster.dagmar(&["rm", "removed"]);
    assert_eq!(cluster.dagmar(&["deliver", "retried"]).code, Some(1));
    assert_eq!(owed(&cluster.dagmar(LIST)), ["retried/1 pending"]);
    for command in [&["show", "retried"][..], &["doctor"]] {
        let output = cluster.dagmar(command);
        let line = "retried to its run log store: pending: ";
        assert!(output.out.contains(line), "{output:?}");
    }

    Cluster::kill(&mut cluster.coordinator);
    end_outage(&cluster.project);
    cluster.start_coordinator();
    wait_until("nothing is owed", || {
        owed(&cluster.dagmar(LIST)).is_empty().then_some(())
    });
    assert_eq!(stored_runs(&cluster.project), "retried/1");
}

#[test]
fn a_restored_cluster_also_delivers_the_runs_that_its_backup_lacks() {
    let mut cluster = cluster_in_outage();
    assert_eq!(cluster.dagmar(&run("before")).code, Some(0));
    assert_eq!(
        cluster.dagmar(&["cluster", "backup", "saved"]).code,
        Some(0)
    );
    assert_eq!(cluster.dagmar(&run("after")).code, Some(0));
    // This waits until both runs are in the store.
    cluster.dagmar(&["rm", "before", "after", "--dry-run"]);

    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;
    fs::rename(project.path("c"), project.path("lost")).expect("it exists");
    copy_authority(project, "lost", "c");
    let output = project.dagmar(&[
        "coordinator",
        "restore",
        "--take-over",
        "saved",
        "--data",
        "c",
    ]);
    assert_eq!(output.code, Some(0), "{output:?}");

    end_outage(project);
    cluster.start_coordinator();
    wait_until("both runs are delivered", || {
        (stored_runs(&cluster.project) == "after/0 before/0").then_some(())
    });
}

//! Copies of runs in a directory that other runs and users also write to.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::cluster_with_config;
use crate::support::project::{TestProject, wait_until};

const RUN: [&str; 5] = ["run", "--run-id", "r", "-c", "config.yaml"];
const RETRY: [&str; 4] = ["retry", "r", "--step", "make"];

/// A project whose artifacts are what `script` writes.
fn project_with(script: &str) -> TestProject {
    let project = TestProject::with(
        "
steps:
  make:
    command: rm -rf out; mkdir out; cd out; sh ../make.sh
    catalog: {put: [out]}
",
    );
    project.write("make.sh", script);
    project.write(
        "config.yaml",
        "run_log_store: {type: file-system}\ncatalog: {type: file-system}",
    );
    project
}

#[test]
fn a_retry_replaces_only_what_its_run_wrote() {
    let project = project_with("echo 0 | tee model old edited x; mkdir d e; ln -s model link");
    fs::create_dir_all(project.path(".catalog/r")).expect("the project is writable");
    project.write(".catalog/r/notes", "mine");
    assert_success(project.dagmar(&RUN));
    project.write(".catalog/r/out/edited", "mine");
    project.write(".catalog/r/out/new", "mine");

    project.write("make.sh", "mkdir x; echo 1 | tee model new x/y d");
    assert_exit(project.dagmar(&RETRY), 0, &["did not write", "r/out/new"]);
    let names = project.list(".catalog/r/out");
    assert_eq!(names, ["d", "edited", "model", "new", "x"]);
    assert_eq!(project.read(".catalog/r/out/model"), "1\n");
    for name in ["notes", "out/edited", "out/new"] {
        assert_eq!(project.read(&format!(".catalog/r/{name}")), "mine");
    }

    project.remove(".catalog/r/out/new");
    assert_success(project.dagmar(&["deliver", "r"]));
    assert_eq!(project.read(".catalog/r/out/new"), "1\n");
}

#[test]
fn returned_files_are_copied() {
    let project = project_with("");
    project.write(
        "pipeline.yaml",
        "
steps:
  train:
    command: model=$DAGMAR_SCRATCH/model; mkdir $model; echo 1 > $model/weights
    returns: [{name: model, type: dir}]
",
    );
    assert_success(project.dagmar(&RUN));
    assert_eq!(project.read(".catalog/r/model/weights"), "1\n");
}

#[test]
fn links_in_a_copy_are_not_followed() {
    let project = project_with("echo 0 > old");
    assert_success(project.dagmar(&RUN));
    let copy = project.path(".catalog/r/out");
    fs::rename(&copy, project.path("moved")).expect("it exists");
    symlink("../../moved", &copy).expect("the name is free");

    project.write("make.sh", "echo 1 > new");
    assert_exit(project.dagmar(&RETRY), 0, &["did not write"]);
    assert_eq!(project.list("moved"), ["old"]);
}

#[test]
fn a_second_run_with_an_id_gets_its_own_name() {
    let project = project_with("echo first > model");
    assert_success(project.dagmar(&RUN));
    assert_success(project.dagmar(&["rm", "r"]));
    project.write("make.sh", "echo second > model");
    assert_exit(project.dagmar(&RUN), 0, &["is copied to r~"]);
    project.write("make.sh", "echo retried > model");
    assert_success(project.dagmar(&RETRY));

    let names = project.list(".catalog");
    let [first, second] = &names[..] else {
        panic!("{names:?}");
    };
    for (name, model) in [(first, "first\n"), (second, "retried\n")] {
        assert_eq!(project.read(&format!(".catalog/{name}/out/model")), model);
        assert!(
            project
                .path(&format!(".run_log_store/{name}.json"))
                .exists()
        );
    }
}

#[test]
fn step_logs_with_one_name_are_all_kept() {
    let project = project_with("");
    project.write(
        "pipeline.yaml",
        "
steps:
  a/b: {command: echo 1}
  a_b: {command: echo 2}
  c: {command: echo 3; echo 4 > c.execution.log, catalog: {put: [c.execution.log]}}
",
    );
    assert_success(project.dagmar(&RUN));
    let read = |name: &String| project.read(&format!(".catalog/r/{name}"));
    let texts: String = project.list(".catalog/r").iter().map(read).collect();
    assert_eq!(texts, "1\n2\n4\n3\n");
}

#[test]
fn a_cluster_copies_only_to_named_catalogs() {
    let project = project_with("echo 0 | tee model");
    let shared = TestProject::new();
    let config = format!("catalog = ['*:team=file://{}']", shared.path("").display());
    let cluster = cluster_with_config(project, &config, &[]);
    for own in ["{type: s3, bucket: mine}", "{type: file-system}"] {
        cluster
            .project
            .write("config.yaml", &format!("catalog: {own}"));
        let refused = cluster.dagmar(&RUN);
        assert!(
            refused.code != Some(0) && refused.err.contains("--catalog"),
            "{refused:?}"
        );
    }

    cluster
        .project
        .write("config.yaml", "catalog: {name: team}");
    assert_success(cluster.dagmar(&["namespace", "create", "ml"]));
    let _worker = cluster.spawn_worker(&["--data", "w-ml", "--namespace", "ml"]);
    for (namespace, folder) in [("default", "r"), ("ml", "_namespaces/ml/r")] {
        assert_success(cluster.dagmar(&[&RUN[..], &["--namespace", namespace]].concat()));
        wait_until("the run is copied", || {
            (shared.list(folder) == ["make.execution.log", "out"]).then_some(())
        });
        assert_eq!(shared.read(&format!("{folder}/make.execution.log")), "0\n");
    }
}

#[test]
fn a_run_that_is_sent_to_a_cluster_keeps_its_copy() {
    let shared = TestProject::new();
    let location = shared.path("").display().to_string();
    let project = project_with("echo failed; exit 1");
    let config = format!("catalog: {{type: file-system, catalog_location: '{location}'}}");
    project.write("config.yaml", &config);
    assert_exit(project.dagmar(&RUN), 1, &[]);

    project.write("make.sh", "echo 1 > model");
    let cluster = cluster_with_config(project, "allow-any-url = true", &[]);
    assert_success(cluster.project.dagmar(&["send", "r", &cluster.address]));
    wait_until("the copy is replaced", || {
        (shared.list("r") == ["out"]).then_some(())
    });
}

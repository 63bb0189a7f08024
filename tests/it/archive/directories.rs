//! Directories in the records of runs: listing, comparison, retry, export and removal.

use std::fs::File;
use std::time::{Duration, SystemTime};

use dagmar_types::ids::Digest;
use serde_json::Value as Json;

use crate::support::assertions::assert_exit;
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

type Dagmar<'a> = &'a dyn Fn(&[&str]) -> CommandOutput;

/// The `.txt` files make the next run reuse the pack, whatever `own` contains.
const STEPS: &str = "
parameters: {text: plain}
steps:
  make:
    command: |
      mkdir -p out
      seq 20000 > out/a.txt; seq 30000 > out/b.txt; echo $text | tr a-z A-Z > out/own
    catalog: {put: [out]}
  read:
    needs: [make]
    command: 'wc -l < out/a.txt; test -e ok'
    catalog: {get: ['out/*.txt']}
";

fn project() -> TestProject {
    let project = TestProject::with(STEPS);
    project.write(".gitignore", "out\n*.tar\n");
    project
}

/// `STAGE NAME` for each entry of a step's `data_catalog`.
fn listed(run_log: &Json, step: &str) -> Vec<String> {
    let entries = run_log["steps"][step]["data_catalog"]
        .as_array()
        .expect("a list");
    let text = |entry: &Json, field: &str| entry[field].as_str().expect("a string").to_owned();
    entries
        .iter()
        .map(|entry| format!("{} {}", text(entry, "stage"), text(entry, "name")))
        .collect()
}

fn check_records(project: &TestProject, dagmar: Dagmar<'_>) {
    project.write("ok", "");
    assert_exit(
        dagmar(&["run", "--run-id", "one", "-p", "text=first"]),
        0,
        &[],
    );
    assert_exit(
        dagmar(&["run", "--run-id", "two", "-p", "text=other"]),
        0,
        &[],
    );

    let run_log: Json = serde_json::from_str(&dagmar(&["show", "two", "-o", "json"]).out)
        .expect("the run log is JSON");
    assert_eq!(
        listed(&run_log, "make"),
        ["put out/a.txt", "put out/b.txt", "put out/own"]
    );
    assert_eq!(listed(&run_log, "read"), ["get out/a.txt", "get out/b.txt"]);

    let hash = &run_log["steps"]["make"]["data_catalog"][2]["data_hash"];
    assert_eq!(*hash, Digest::of(b"OTHER\n").to_string());
    let shown = dagmar(&["show", "two"]).out;
    assert!(shown.contains("out/ (3 files, "), "{shown}");

    let diff = dagmar(&["diff", "one", "two"]).out;
    assert!(diff.contains("file out/own"), "{diff}");

    // The second run has its `.txt` files only in the pack of the first.
    assert_exit(dagmar(&["rm", "one"]), 0, &[]);
    assert_exit(dagmar(&["catalog", "gc", "--older-than", "0s"]), 0, &[]);
    assert_exit(dagmar(&["retry", "two", "--step", "read"]), 0, &[]);
    assert_eq!(dagmar(&["logs", "two/read:2"]).out, "20000\n");
    assert_exit(dagmar(&["reproduce", "two", "--run-id", "three"]), 0, &[]);
    assert_exit(dagmar(&["rm", "two", "three"]), 0, &[]);
}

#[test]
fn local_runs_list_compare_and_retain_the_files_of_directories() {
    let project = project();
    check_records(&project, &|arguments| project.dagmar(arguments));
    assert_eq!(project.list(".dagmar/catalog"), Vec::<String>::new());
}

#[test]
fn a_cluster_lists_compares_and_retains_the_files_of_directories() {
    let cluster = Cluster::in_project(project());
    check_records(&cluster.project, &|arguments| cluster.dagmar(arguments));
}

#[test]
fn an_export_leaves_out_files_that_only_share_a_pack() {
    let other = project();
    let project = project();
    // The outputs of one run would be in the snapshot of the next.
    for project in [&project, &other].iter() {
        project.write(".gitignore", "out\n");
    }

    assert_exit(
        project.dagmar(&["run", "--run-id", "one", "-p", "text=canary"]),
        1,
        &[],
    );
    assert_exit(project.dagmar(&["run", "--run-id", "r"]), 1, &[]);

    let file = other.path("r.tar").display().to_string();
    assert_exit(project.dagmar(&["export", "r", "-o", &file]), 0, &[]);
    let bundle = std::fs::read(&file).unwrap();
    assert!(!bundle.windows(6).any(|bytes| bytes == b"CANARY"));

    assert_exit(other.dagmar(&["import", "r.tar"]), 0, &[]);
    let lines: String = (1..=20_000).map(|number| format!("{number}\n")).collect();
    let own_blob = Digest::of(lines.as_bytes()).to_string();
    assert_exit(
        other.dagmar(&["catalog", "gc", "--older-than", "0s"]),
        0,
        &[],
    );
    assert!(
        other.list(".dagmar/catalog").contains(&own_blob),
        "the pack was shared"
    );
    assert_exit(
        other.dagmar(&["retry", "r", "pipeline.yaml", "--keep-successful"]),
        1,
        &[],
    );
    assert_eq!(other.read("out/a.txt"), lines);

    let cluster = Cluster::in_project(TestProject::new());
    other.write("ok", "");
    assert_exit(other.dagmar(&["send", "r", &cluster.address]), 0, &[]);
    assert_exit(
        other.dagmar(&["import", "r", "--on", &cluster.address]),
        0,
        &[],
    );
    assert_exit(other.dagmar(&["rm", "r"]), 0, &[]);
    assert!(!other.list(".dagmar/catalog").contains(&own_blob));
}

#[test]
fn a_run_without_its_listings_shows_the_directory_and_is_not_retried() {
    let other = project();
    let project = project();
    assert_exit(project.dagmar(&["run", "--run-id", "r"]), 1, &[]);
    let file = other.path("r.tar").display().to_string();
    assert_exit(
        project.dagmar(&["export", "r", "-o", &file, "--no-files"]),
        0,
        &[],
    );
    assert_exit(other.dagmar(&["import", "r.tar"]), 0, &[]);
    assert_eq!(listed(&other.run_log("r").unwrap(), "make"), ["put out/"]);
    assert_exit(
        other.dagmar(&["retry", "r", "pipeline.yaml", "--keep-successful"]),
        1,
        &["out/ of make"],
    );
}

#[test]
fn a_retry_restores_a_directory_unless_a_file_in_it_was_edited() {
    let project = project();
    assert_exit(project.dagmar(&["run", "--run-id", "r"]), 1, &[]);
    project.write("ok", "");
    project.remove("out/a.txt");
    project.write("out/own", "mine");

    // An edit within a few milliseconds would count as the work of a step.
    let later = SystemTime::now() + Duration::from_secs(60);
    File::open(project.path("out/own"))
        .and_then(|file| file.set_modified(later))
        .unwrap();
    let retry = || project.dagmar(&["retry", "r", "--keep-successful"]);
    assert_exit(retry(), 2, &["out/own has local changes"]);
    assert_eq!(project.read("out/own"), "mine");

    // The catalog has this content, but only inside a pack.
    project.write("out/own", &project.read("out/b.txt"));
    assert_exit(retry(), 0, &[]);
    assert_eq!(project.read("out/own"), "PLAIN\n");
}

#[test]
fn a_single_step_gets_overlapping_directories_in_their_order() {
    let project = TestProject::with(
        "
steps:
  first: {command: 'mkdir -p out/z; echo 1 | tee out/z/x > out/z/y', catalog: {put: [out/z]}}
  second:
    needs: [first]
    command: 'rm -rf out; mkdir -p out/z; echo 2 | tee out/z/x > out/w'
    catalog: {put: [out]}
  read: {needs: [second], command: cat out/z/x out/z/y, catalog: {get: [out]}}
",
    );
    assert_exit(
        project.dagmar(&["run", "--isolated", "--run-id", "r"]),
        0,
        &[],
    );

    let entries = &project.run_log("r").unwrap()["steps"]["read"]["data_catalog"];
    assert_eq!(entries[1]["name"], "out/z/x");
    assert_eq!(entries[1]["data_hash"], Digest::of(b"2\n").to_string());

    let step = [
        "run",
        "--isolated",
        "--run-id",
        "s",
        "--step",
        "read",
        "--from",
        "r",
    ];
    assert_exit(project.dagmar(&step), 0, &[]);
    assert_eq!(project.dagmar(&["logs", "s/read"]).out, "2\n1\n");
}

#[test]
fn varies_applies_to_files_inside_a_directory() {
    let pipeline = |varies: &str| {
        let command = "mkdir -p out; echo 1 > out/same; echo $DAGMAR_RUN > out/run.log";
        format!(
            "steps: {{a: {{command: '{command}', catalog: {{put: [out]}}, varies: [{varies}]}}}}"
        )
    };
    for (varies, code, expected) in [
        ("'out/*.log'", 0, "have the same results"),
        ("out/other", 1, "file out/run.log"),
    ] {
        let project = TestProject::with(&pipeline(varies));
        assert_exit(
            project.dagmar(&["run", "--isolated", "--run-id", "r"]),
            0,
            &[],
        );
        let output = project.dagmar(&["reproduce", "r"]);
        assert!(
            output.code == Some(code) && output.out.contains(expected),
            "{output:?}"
        );
        assert!(!output.out.contains("out/same"), "{output:?}");
    }
}

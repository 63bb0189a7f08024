//! Files that match the `put` of a cached step: inputs are never restored, and no edit is lost.

use std::fs::{self, File};

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{CommandOutput, TestProject, wait_until};

const SORT: &str = "sort data/raw.csv > data/clean.csv";
const PATTERN: &str = "put: ['data/*.csv']";

/// A project with one cached step and `data/raw.csv`.
fn cached_project(command: &str, catalog: &str) -> TestProject {
    let step = format!("cache: true, command: 'echo >> ran; {command}', catalog: {{{catalog}}}");
    let project = TestProject::with(&format!("steps: {{s: {{{step}}}}}"));
    fs::create_dir(project.path("data")).expect("the project can be written");
    project.write("data/raw.csv", "b\na\n");
    project
}

/// Runs the pipeline, and returns whether the step was executed.
#[track_caller]
fn executes(project: &TestProject, arguments: &[&str]) -> bool {
    let before = project.read("ran");
    let run = project.dagmar(&[&["run"][..], arguments].concat());
    assert_eq!(run.code, Some(0), "{}", run.err);
    project.read("ran") != before
}

#[test]
fn an_edited_input_is_a_miss_and_stays() {
    for catalog in [PATTERN, "put: [data]", "put: [data], store_copy: false"] {
        let project = cached_project(SORT, catalog);
        assert!(executes(&project, &[]) && !executes(&project, &[]), "{catalog}");
        let raw = project.path("data/raw.csv");
        let modified = fs::metadata(&raw).and_then(|it| it.modified()).expect("it has a time");
        project.write("data/raw.csv", "d\nc\n");
        File::open(&raw).and_then(|it| it.set_modified(modified)).expect("it is ours");
        assert_eq!(
            project.dagmar(&["run", "--dry-run"]).out,
            "s  runs: file data/raw.csv changed\n"
        );
        assert!(executes(&project, &["--run-id", "edited"]), "{catalog}");
        assert_eq!(project.read("data/raw.csv") + &project.read("data/clean.csv"), "d\nc\nc\nd\n");
        let why = project.dagmar(&["why", "--cache", "edited/s"]).out;
        assert!(why.ends_with("\n  file data/raw.csv\n"), "{why}");
    }
}

#[test]
fn an_input_is_put_and_its_earlier_content_finds_the_earlier_result() {
    let project = cached_project(SORT, PATTERN);
    assert!(executes(&project, &[]));
    project.write("data/raw.csv", "c\n");
    assert!(executes(&project, &[]));
    project.write("data/raw.csv", "b\na\n");
    assert!(!executes(&project, &["--run-id", "hit"]));
    assert_eq!(project.read("data/raw.csv") + &project.read("data/clean.csv"), "b\na\na\nb\n");
    let shown = project.dagmar(&["show", "hit"]).out;
    assert!(shown.contains("data/ (2 files"), "{shown}");
}

#[test]
fn an_input_that_is_edited_while_the_step_runs_is_a_miss() {
    let project = cached_project(&format!("{SORT}; sh wait"), PATTERN);
    project.write("wait", "touch sorted; until [ -e go ]; do sleep 0.01; done");
    let first = project.start(&["run"]);
    wait_until("the step has read its input", || project.path("sorted").exists().then_some(()));
    project.write("data/raw.csv", "d\nc\n");
    project.write("go", "");
    assert_eq!(first.wait().code, Some(0));
    assert!(executes(&project, &[]) && !executes(&project, &[]));
    assert_eq!(project.read("data/clean.csv"), "c\nd\n");
}

#[test]
fn an_added_or_deleted_input_is_a_miss() {
    let project = cached_project("cat data/*.csv > data/all.txt", "put: [data]");
    assert!(executes(&project, &[]));
    project.write("data/more.csv", "c\n");
    assert!(executes(&project, &[]));
    project.remove("data/raw.csv");
    assert!(executes(&project, &[]));
    assert_eq!(project.list("data"), ["all.txt", "more.csv"]);
    project.remove("data/all.txt");
    assert!(!executes(&project, &[]));
    assert_eq!(project.read("data/all.txt"), "c\n");
}

#[test]
fn an_edited_output_makes_the_step_run_before_anything_is_restored() {
    let project =
        cached_project("ls data > seen; echo 1 > data/a.csv; echo 2 > data/z.csv", PATTERN);
    project.write("seen", "");
    assert!(executes(&project, &[]));
    project.remove("data/a.csv");
    project.write("data/z.csv", "mine\n");
    assert_eq!(project.dagmar(&["run", "--dry-run"]).out, "s  runs: file data/z.csv changed\n");
    assert!(executes(&project, &[]));
    assert_eq!(project.read("seen"), "raw.csv\nz.csv\n");
}

#[test]
fn a_step_that_rewrites_its_input_never_gets_the_result_of_another_content() {
    let project = cached_project("sort -o data/raw.csv data/raw.csv", PATTERN);
    // The second run has a different input than the first.
    assert_eq!([(); 3].map(|()| executes(&project, &[])), [true, true, false]);
    // The catalog holds the last two contents by then, and the step rewrites them unchanged.
    for (edit, sorted) in [("d\nc\n", "c\nd\n"), ("a\nb\n", "a\nb\n"), ("c\nd\n", "c\nd\n")] {
        project.write("data/raw.csv", edit);
        assert!(executes(&project, &[]), "{edit}");
        assert_eq!(project.read("data/raw.csv"), sorted);
    }
}

#[test]
fn an_output_that_was_rewritten_with_the_same_bytes_is_restored() {
    let project = cached_project(SORT, PATTERN);
    // A new file shows that it was written, however coarse the clock is.
    let steps =
        project.read("pipeline.yaml").replace("> data/clean.csv", "> data/.t; mv data/.t $to");
    project.write("pipeline.yaml", &format!("parameters: {{to: data/clean.csv}}\n{steps}"));
    project.write("data/clean.csv", "a\nb\n");
    assert!(executes(&project, &[]));
    project.remove("data/clean.csv");
    assert!(!executes(&project, &[]));
    assert_eq!(project.read("data/clean.csv"), "a\nb\n");
}

#[test]
fn an_edited_input_is_a_miss_in_a_copy_of_the_project() {
    for command in [SORT, "sort -o data/raw.csv data/raw.csv"] {
        let cluster =
            Cluster::with_settings(cached_project(command, PATTERN), ClusterSettings::default());
        let isolated = |arguments: &[&str]| {
            let flags: &[&str] = if arguments[0] == "run" { &["--isolated"] } else { &[] };
            cluster.project.dagmar(&[arguments, flags].concat())
        };
        let on_cluster = |arguments: &[&str]| cluster.dagmar(arguments);
        for dagmar in [&isolated as &dyn Fn(&[&str]) -> CommandOutput, &on_cluster] {
            for (run, raw, expected) in [
                ("r1", "b\na\n", "no earlier run"),
                ("r2", "d\nc\n", "changed since r1/s\n  file data/raw.csv\n"),
                ("r3", "b\na\n", "cache hit: reused the result of r1/s"),
            ] {
                cluster.project.write("data/raw.csv", raw);
                let ended = dagmar(&["run", "--run-id", run]);
                assert_eq!(ended.code, Some(0), "{}", ended.err);
                let why = dagmar(&["why", "--cache", &format!("{run}/s")]).out;
                assert!(why.contains(expected), "{command}: {why}");
            }
        }
    }
}

//! Files that match the `put` of a cached step: inputs are never restored, and no edit is lost.

use std::fs::{self, File};

use crate::cluster::{Cluster, Settings};
use crate::room::{Room, Said, until};

const SORT: &str = "sort data/raw.csv > data/clean.csv";
const PATTERN: &str = "put: ['data/*.csv']";

/// A project with one cached step and `data/raw.csv`.
fn project(command: &str, catalog: &str) -> Room {
    let step = format!("cache: true, command: 'echo >> ran; {command}', catalog: {{{catalog}}}");
    let room = Room::with(&format!("steps: {{s: {{{step}}}}}"));
    fs::create_dir(room.path("data")).expect("the project can be written");
    room.write("data/raw.csv", "b\na\n");
    room
}

/// Runs the pipeline, and returns whether the step was executed.
#[track_caller]
fn executes(room: &Room, arguments: &[&str]) -> bool {
    let before = room.read("ran");
    let run = room.dagmar(&[&["run"][..], arguments].concat());
    assert_eq!(run.code, Some(0), "{}", run.err);
    room.read("ran") != before
}

#[test]
fn an_edited_input_is_a_miss_and_stays() {
    for catalog in [PATTERN, "put: [data]", "put: [data], store_copy: false"] {
        let room = project(SORT, catalog);
        assert!(executes(&room, &[]) && !executes(&room, &[]), "{catalog}");
        let raw = room.path("data/raw.csv");
        let modified = fs::metadata(&raw).and_then(|it| it.modified()).expect("it has a time");
        room.write("data/raw.csv", "d\nc\n");
        File::open(&raw).and_then(|it| it.set_modified(modified)).expect("it is ours");
        assert_eq!(room.dagmar(&["plan"]).out, "s  runs: file data/raw.csv\n");
        assert!(executes(&room, &["--run-id", "edited"]), "{catalog}");
        assert_eq!(room.read("data/raw.csv") + &room.read("data/clean.csv"), "d\nc\nc\nd\n");
        let why = room.dagmar(&["why", "--cache", "edited/s"]).out;
        assert!(why.ends_with("\n  file data/raw.csv\n"), "{why}");
    }
}

#[test]
fn an_input_is_put_and_its_earlier_content_finds_the_earlier_result() {
    let room = project(SORT, PATTERN);
    assert!(executes(&room, &[]));
    room.write("data/raw.csv", "c\n");
    assert!(executes(&room, &[]));
    room.write("data/raw.csv", "b\na\n");
    assert!(!executes(&room, &["--run-id", "hit"]));
    assert_eq!(room.read("data/raw.csv") + &room.read("data/clean.csv"), "b\na\na\nb\n");
    let shown = room.dagmar(&["show", "hit"]).out;
    assert!(shown.contains("data/raw.csv"), "{shown}");
}

#[test]
fn an_input_that_is_edited_while_the_step_runs_is_a_miss() {
    let room = project(&format!("{SORT}; sh wait"), PATTERN);
    room.write("wait", "touch sorted; until [ -e go ]; do sleep 0.01; done");
    let first = room.start(&["run"]);
    until("the step has read its input", || room.path("sorted").exists().then_some(()));
    room.write("data/raw.csv", "d\nc\n");
    room.write("go", "");
    assert_eq!(first.end().code, Some(0));
    assert!(executes(&room, &[]) && !executes(&room, &[]));
    assert_eq!(room.read("data/clean.csv"), "c\nd\n");
}

#[test]
fn an_added_or_deleted_input_is_a_miss() {
    let room = project("cat data/*.csv > data/all.txt", "put: [data]");
    assert!(executes(&room, &[]));
    room.write("data/more.csv", "c\n");
    assert!(executes(&room, &[]));
    room.remove("data/raw.csv");
    assert!(executes(&room, &[]));
    assert_eq!(room.names("data"), ["all.txt", "more.csv"]);
    room.remove("data/all.txt");
    assert!(!executes(&room, &[]));
    assert_eq!(room.read("data/all.txt"), "c\n");
}

#[test]
fn an_edited_output_makes_the_step_run_before_anything_is_restored() {
    let room = project("ls data > seen; echo 1 > data/a.csv; echo 2 > data/z.csv", PATTERN);
    room.write("seen", "");
    assert!(executes(&room, &[]));
    room.remove("data/a.csv");
    room.write("data/z.csv", "mine\n");
    assert_eq!(room.dagmar(&["plan"]).out, "s  runs: file data/z.csv\n");
    assert!(executes(&room, &[]));
    assert_eq!(room.read("seen"), "raw.csv\nz.csv\n");
}

#[test]
fn a_step_that_rewrites_its_input_never_gets_the_result_of_another_content() {
    let room = project("sort -o data/raw.csv data/raw.csv", PATTERN);
    // The second run has another input than the first.
    assert_eq!([(); 3].map(|()| executes(&room, &[])), [true, true, false]);
    // The catalog holds the last two contents by then, and the step rewrites them unchanged.
    for (edit, sorted) in [("d\nc\n", "c\nd\n"), ("a\nb\n", "a\nb\n"), ("c\nd\n", "c\nd\n")] {
        room.write("data/raw.csv", edit);
        assert!(executes(&room, &[]), "{edit}");
        assert_eq!(room.read("data/raw.csv"), sorted);
    }
}

#[test]
fn an_output_that_was_rewritten_with_the_same_bytes_is_restored() {
    let room = project(SORT, PATTERN);
    // A new file tells the write from no write, however coarse the clock is.
    let steps = room.read("pipeline.yaml").replace("> data/clean.csv", "> data/.t; mv data/.t $to");
    room.write("pipeline.yaml", &format!("parameters: {{to: data/clean.csv}}\n{steps}"));
    room.write("data/clean.csv", "a\nb\n");
    assert!(executes(&room, &[]));
    room.remove("data/clean.csv");
    assert!(!executes(&room, &[]));
    assert_eq!(room.read("data/clean.csv"), "a\nb\n");
}

#[test]
fn an_edited_input_is_a_miss_in_a_copy_of_the_project() {
    for command in [SORT, "sort -o data/raw.csv data/raw.csv"] {
        let cluster = Cluster::with_settings(project(command, PATTERN), Settings::default());
        let isolated = |arguments: &[&str]| {
            let flags: &[&str] = if arguments[0] == "run" { &["--isolated"] } else { &[] };
            cluster.room.dagmar(&[arguments, flags].concat())
        };
        let on_cluster = |arguments: &[&str]| cluster.dagmar(arguments);
        for dagmar in [&isolated as &dyn Fn(&[&str]) -> Said, &on_cluster] {
            for (run, raw, expected) in [
                ("r1", "b\na\n", "no earlier run"),
                ("r2", "d\nc\n", "changed since r1/s\n  file data/raw.csv\n"),
                ("r3", "b\na\n", "took the result of r1/s"),
            ] {
                cluster.room.write("data/raw.csv", raw);
                let ended = dagmar(&["run", "--run-id", run]);
                assert_eq!(ended.code, Some(0), "{}", ended.err);
                let why = dagmar(&["why", "--cache", &format!("{run}/s")]).out;
                assert!(why.contains(expected), "{command}: {why}");
            }
        }
    }
}

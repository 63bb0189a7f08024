//! Runs that are mended or taken along: what stays, what is noticed, and what must not travel.

use std::fs::File;
use std::os::unix::fs::symlink;
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::room::{Room, Said};

/// Types a command and expects its exit code.
#[track_caller]
fn typed(room: &Room, command: &str, code: i32) -> Said {
    let said = room.dagmar(&command.split_whitespace().collect::<Vec<_>>());
    assert_eq!(said.code, Some(code), "{command}: {said:?}");
    said
}

const ITEMS: &str = "
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    branch:
      steps:
        add: {command: 'sum=$(expr $n + 1)', returns: [sum]}
        look: {command: 'cat $DAGMAR_LISTS'}
";

#[test]
fn a_typo_in_one_item_of_a_list_costs_one_item() {
    let room = Room::with(ITEMS);
    typed(&room, r#"run --run-id r -p numbers=[1,"x",3]"#, 1);
    let edits = [
        ("[1,2,3]", "keeps 2 results, runs 1 time: its item is new", json!([2, 3, 4])),
        ("[7,2,3,4]", "keeps 2 results, runs 2 times", json!([8, 3, 4, 5])),
        ("[7,2]", "2 steps keep their results", json!([8, 3])),
    ];
    for (list, told, sums) in edits {
        let said = typed(&room, &format!("amend r -p numbers={list}"), 0).err;
        assert!(said.contains(told) && said.contains("look  runs: parameter numbers"), "{said}");
        assert_eq!(room.record("r").expect("a run log")["parameters"]["sum"], sums);
    }
}

#[test]
fn an_amended_run_keeps_its_configuration_and_its_values() {
    let steps = "steps: {a: {secrets: [KEY], command: 'echo $x $y ${#KEY}; false'}}";
    let room = Room::with(steps);
    room.write("c.yaml", "secrets: {type: dotenv}");
    room.write(".env", "KEY=abcdef");
    typed(&room, "run --run-id r -c c.yaml -p x=5", 1);
    room.write("pipeline.yaml", &steps.replace("false", "true"));
    room.write("values.yaml", "y: 7");
    typed(&room, "amend r --params values.yaml", 0);
    assert_eq!(typed(&room, "logs r/a:2", 0).out, "5 7 6\n");
}

#[test]
fn a_kept_result_replaces_no_file_that_was_edited() {
    let room = Room::with(
        "steps: {a: {command: echo draft > r.md, catalog: {put: [r.md]}}, b: {command: 'false'}}",
    );
    typed(&room, "run --run-id r", 1);
    room.write("r.md", "mine");
    // An edit within a few milliseconds would count as the work of a step.
    let later = SystemTime::now() + Duration::from_secs(60);
    File::open(room.path("r.md")).and_then(|it| it.set_modified(later)).expect("the file is ours");
    for command in ["amend r", "run --use-cached r", "run --use-cached r --detach"] {
        assert!(typed(&room, command, 2).err.contains("r.md was edited"));
        assert_eq!((room.read("r.md"), room.live()), ("mine".to_owned(), Vec::new()));
    }
}

#[test]
fn a_link_that_leads_elsewhere_is_a_change() {
    for place in ["", "--isolated"] {
        let room = Room::with("steps: {a: {command: cat latest/n}}");
        for day in ["1", "2"] {
            std::fs::create_dir(room.path(day)).expect("the folder is new");
            room.write(&format!("{day}/n"), &day.repeat(2));
        }
        symlink("1", room.path("latest")).expect("the link is new");
        typed(&room, &format!("run --run-id r {place}"), 0);
        room.remove("latest");
        symlink("2", room.path("latest")).expect("the link is new");
        assert!(typed(&room, "amend r", 0).err.contains("runs: file latest/n"));
    }
}

#[test]
fn a_metric_is_compared_like_a_value() {
    let steps = "steps: {a: {command: export DAGMAR_TRACK_loss=$$}}";
    let room = Room::with(steps);
    typed(&room, "run --run-id r", 0);
    assert!(typed(&room, "reproduce r", 1).out.contains("a  metric loss  different"));
    room.write("pipeline.yaml", &steps.replace("{command", "{varies: [loss], command"));
    typed(&room, "run --run-id s", 0);
    typed(&room, "reproduce s", 0);
}

#[test]
fn files_of_secrets_and_earlier_exports_stay_at_home() {
    let room = Room::with(
        "secrets: {type: dotenv, location: prod.env}\nsteps: {a: {secrets: [KEY], command: cat n}}",
    );
    room.write("real.env", "KEY=canary-1234");
    symlink("real.env", room.path("prod.env")).expect("the link is new");
    room.write("n", "7\n");
    for (run, place) in [("first", ""), ("second", "--isolated")] {
        typed(&room, &format!("run --run-id {run} {place}"), 0);
        typed(&room, &format!("export {run}"), 0);
        let bytes = room.read_bytes(".", &format!("{run}.tar"));
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains("canary-1234") && !text.contains("first.tar"), "{run}");
    }
    let elsewhere = Room::new();
    elsewhere.write("prod.env", "KEY=another-one");
    typed(&elsewhere, &format!("import {}", room.path("first.tar").display()), 0);
    typed(&elsewhere, "rerun first --run-id again", 0);
    assert_eq!(typed(&elsewhere, "logs again/a", 0).out, "7\n");
}

#[test]
fn a_shell_leaves_no_run_behind() {
    let room = Room::with("steps: {a: {command: 'false'}}");
    typed(&room, "run --run-id r", 1);
    typed(&room, "shell r/a", 0);
    assert_eq!(room.names(".dagmar/runs"), ["r"]);
}

#[test]
fn a_shorter_list_is_a_change_though_no_step_runs() {
    let room = Room::with(&ITEMS.replace("cat $DAGMAR_LISTS", "true"));
    typed(&room, "run --run-id r -p numbers=[1,2]", 0);
    typed(&room, "amend r -p numbers=[1]", 0);
    assert_eq!(room.record("r").expect("a run log")["parameters"]["sum"], json!([2]));
}

const SORTED: &str = "
steps:
  a: {command: 'sort -o t t', catalog: {put: [t]}}
  b: {needs: [a], command: 'echo z >> t; false', catalog: {get: [t]}}
";

#[test]
fn a_file_that_a_later_run_has_written_is_not_edited() {
    let room = Room::with(SORTED);
    room.write("t", "a\n");
    for command in ["run --run-id r", "run --use-cached r", "run --use-cached r"] {
        typed(&room, command, 1);
    }
}

#[test]
fn a_file_of_the_project_counts_for_the_step_that_puts_its_copy() {
    let room = Room::with(SORTED);
    room.write("t", "a\n");
    typed(&room, "run --run-id r --isolated", 1);
    room.write("t", "mine\n");
    assert!(typed(&room, "amend r", 1).err.contains("a  runs: file t"));
}

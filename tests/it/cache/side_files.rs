//! `cache: {ignore: [...]}`, and the line with which a run suggests it.

use crate::support::cache::{CachedRun, EditedProject};
use crate::support::cluster::Cluster;

const CACHE: &str = "cache: {ignore_env: [OLD]}";

/// Two cached steps, `a` and then `s`.
fn two_steps<'a>(first: &str, second: &str) -> EditedProject<'a> {
    EditedProject::new(&format!(
        "{CACHE}\nsteps:\n  a: {{command: '{first}'}}\n  s: {{needs: [a], command: '{second}'}}\n"
    ))
}

/// Pastes the one line that a run has suggested, checks that it suffices, and returns it.
#[track_caller]
fn paste(project: &EditedProject<'_>, run: &CachedRun) -> String {
    let advice = &run.log["cache_advice"];
    let line = advice[0]["line"].as_str().unwrap_or("none");
    assert!(
        run.stderr.contains(&format!("  fix    {line}\n")),
        "{}",
        run.stderr
    );
    assert!(advice[1].is_null(), "{advice}");

    project.edit(&format!("sed -i '1c {line}' pipeline.yaml"));
    assert!(project.run().log["cache_advice"].is_null());
    let last = project.run();
    assert!(last.executed().is_empty(), "{}", last.stderr);
    line.to_owned()
}

#[test]
fn an_ignored_file_is_neither_checked_nor_restored_unless_it_is_declared() {
    let pipeline = "
steps:
  s:
    cache: {ignore: ['data/*.log', 'link/**']}
    command: ls data > /dev/null; echo x >> data/a.log; date >> link/log; cat in | tee real/kept
    catalog: {put: [real/kept]}
";
    EditedProject::new(pipeline).check(&[
        ("mkdir data real; ln -s real link; echo 1 > in", "s", "1"),
        ("rm data/a.log real/*; touch data/b.log", "", "1"),
        (
            "test ! -e data/a.log; test ! -e real/log; test -e real/kept",
            "",
            "1",
        ),
        ("touch data/b.csv", "s", "1"),
        ("echo 2 > in", "s", "2"),
        ("sed -i 's/[*].log/*.txt/' pipeline.yaml", "s", "2"),
    ]);
}

#[test]
fn one_line_has_all_files_although_a_variable_has_changed() {
    let log = "echo x >> run.log; mkdir -p runs; ls runs > /dev/null; echo x > runs/$(date +%N)";
    let project = two_steps(&format!("{log}; echo a"), log);
    project.edit("echo BUILD_ID=1 > $OUT/variables");
    project.run();
    project.edit("echo BUILD_ID=2 > $OUT/variables");
    assert_eq!(
        paste(&project, &project.run()),
        r#"cache: {ignore: [run.log, "runs/**"], ignore_env: [OLD]}"#
    );
}

#[test]
fn files_outside_the_project_are_suggested_locally_and_on_a_cluster() {
    let pipeline = format!(
        "{CACHE}
env: {{HOME: $OUT/home}}
steps:
  a: {{command: 'echo a >> ~/log; echo a >> $OUT/log'}}
  s: {{needs: [a], command: 'echo s >> ~/log; echo s >> $OUT/log'}}
"
    );
    let cluster = Cluster::with("");
    for project in [
        EditedProject::new(&pipeline),
        EditedProject::new(&pipeline).on(&cluster),
    ] {
        project.edit("mkdir $OUT/home; chmod -R a+rwx $OUT");
        project.run();
        let line = paste(&project, &project.run());
        assert!(line.contains(r#"/log, "~/log"]"#), "{line}");
    }
}

#[test]
fn a_database_is_suggested_if_it_gains_rows_but_not_if_it_is_rebuilt() {
    let run_twice = |first: &str, second: &str| {
        let [first, second] = [first, second].map(|sql| format!("python3 sql.py \"{sql}\""));
        let project = two_steps(&first, &second);
        let script = r#"import sqlite3, sys; sqlite3.connect("db").executescript(sys.argv[1])"#;
        project.edit(&format!("echo '{script}' > sql.py"));
        project.run();
        project.run().log["cache_advice"][0]["paths"].clone()
    };

    let track = "create table if not exists runs (x); insert into runs values";
    assert_eq!(
        run_twice(&format!("{track} (1)"), &format!("{track} (2)")),
        serde_json::json!([{"pattern": "db", "read_by": ["a", "s"]}])
    );
    let load = "drop table if exists raw; create table raw as select 1";
    let transform = "drop table if exists clean; create table clean as select * from raw";
    assert!(run_twice(load, transform).is_null());
}

#[test]
fn steps_that_write_at_the_same_time_get_a_line() {
    let wait_for_other = "until [ $(grep -c a log) = $(grep -c s log) ]; do :; done";
    let project = EditedProject::new(&format!(
        "
cache: true
steps:
  a: {{command: 'echo a >> log; {wait_for_other}'}}
  s: {{command: 'echo s >> log; {wait_for_other}'}}
"
    ));
    // If only one of the steps ran, it would wait forever.
    project.edit("touch log; echo --jobs 2 --force > $OUT/flags");
    project.run();
    let advice = &project.run().log["cache_advice"][0];
    assert_eq!(advice["line"], "cache: {ignore: [log]}");
    assert_eq!(advice["steps"], serde_json::json!(["a", "s"]));
}

#[test]
fn real_inputs_are_never_suggested() {
    let cases = [
        ("cat f", "wc f", "date +%N > f"),
        ("sed -i s/1/a/ f", "sed -i s/2/b/ f", "echo 12 >> f"),
        ("cat in > f", "echo x >> f", "date +%N > in"),
        ("rm -f f; cat in >> f", "echo x >> f", "date +%N > in"),
        (
            "ls d; cat d/* > d/$(date +%N)",
            "ls d",
            "mkdir -p d; echo x > d/x",
        ),
    ];
    for (first, second, edit) in cases {
        let project = two_steps(first, second);
        for _ in 0..3 {
            project.edit(edit);
            let run = project.run();
            assert!(run.log["cache_advice"].is_null(), "{first}: {}", run.stderr);
        }
    }
}

#[test]
fn a_retry_keeps_a_step_while_its_changed_file_is_ignored() {
    let pipeline = "
steps:
  a: {cache: {ignore: [notes, count]}, command: 'ls; cat notes; echo x >> count'}
  s: {needs: [a], command: 'false'}
";
    let project = EditedProject::new(pipeline);
    project.edit("echo 1 > notes");
    project.dagmar(&["run", "--run-id", "r"]);
    project.edit("echo 2 > notes");
    project.dagmar(&["retry", "r"]);
    assert_eq!(project.project.read("count"), "x\n");

    project.edit("sed -i 's/notes, //' pipeline.yaml");
    project.dagmar(&["retry", "r"]);
    assert_eq!(project.project.read("count"), "x\nx\n");
}

#[test]
fn a_shared_log_is_suggested_although_the_repository_has_changed() {
    let common = "cat .git/state > /dev/null; echo x >> log";
    let project = two_steps(common, common);
    project.edit("mkdir -p .git; echo 1 > .git/state");
    project.run();
    project.edit("echo 2 > .git/state");
    assert_eq!(
        paste(&project, &project.run()),
        "cache: {ignore: [log], ignore_env: [OLD]}"
    );
}

#[test]
fn undoing_an_edit_makes_its_model_the_latest_again() {
    two_steps(
        "cat in > models/$(date +%s%N)",
        "cat models/$(ls models | tail -1)",
    )
    .check(&[
        ("mkdir models; echo 1 > in", "a s", "1"),
        ("echo 2 > in", "a s", "2"),
        ("echo 1 > in", "a s", "1"),
        ("true", "", "1"),
    ]);
}

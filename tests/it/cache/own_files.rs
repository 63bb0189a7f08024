//! Steps that look at the files that they write: no hit rolls data back, and no update is replayed.

use crate::support::cache::{Edit, EditedProject, cached_script};
use crate::support::cluster::Cluster;

const APPEND: &str = "cat in >> log; echo $(cat log)";
const SAVE_IF_BETTER: &str =
    "if [ ! -e best ] || [ $(cat in) -gt $(cat best) ]; then cat in > best; fi; cat best";

#[track_caller]
fn check(script: &str, edits: &[Edit<'_>]) -> EditedProject<'static> {
    let project = EditedProject::new(&cached_script(script));
    project.check(edits);
    project
}

#[test]
fn a_better_model_is_not_rolled_back() {
    let project = check(
        SAVE_IF_BETTER,
        &[
            ("echo 5 > in", "s", "5"),
            ("", "", "5"),
            ("echo 9 > in", "s", "9"),
            ("", "", "9"),
        ],
    );
    project.edit("echo 5 > in");
    assert!(project.dagmar(&["run", "--dry-run"]).out.contains("runs: "));
    project.check(&[("", "s", "9")]);

    assert_eq!(project.dagmar(&["run", "--use-cached", "r1"]).code, Some(0));
    assert_eq!(project.project.read("best"), "9\n");
}

#[test]
fn a_retry_does_not_roll_back_what_a_later_run_saved() {
    let project = EditedProject::new(&format!(
        "steps:
  s: {{cache: true, command: '{SAVE_IF_BETTER}'}}
  last: {{needs: [s], command: 'true'}}"
    ));
    project.check(&[
        ("echo 5 > in", "last s", "5"),
        ("echo 9 > in", "last s", "9"),
    ]);
    project.edit("echo 5 > in");
    let refused = project.dagmar(&["retry", "r1", "--step", "last"]).err;
    assert!(refused.contains("could roll back newer data"), "{refused}");
    assert_eq!(project.project.read("best"), "9\n");
}

#[test]
fn an_append_is_up_to_date_but_never_replayed() {
    for log in ["log", "$OUT/log"] {
        check(
            &APPEND.replace("log", log),
            &[
                ("echo a > in", "s", "a"),
                ("", "", "a"),
                ("", "", "a"),
                ("echo b > in", "s", "a b"),
                ("", "", "a b"),
                ("echo a > in", "s", "a b a"),
                // This is what the first execution left, but it is not the latest one.
                (&format!("echo a > {log}"), "s", "a a"),
                (&format!("rm {log}"), "s", "a"),
            ],
        );
    }
}

/// coverage.py does this with its database.
#[test]
fn a_file_that_is_removed_and_started_anew_is_an_output_of_the_step() {
    check(
        "rm -f out/db; ls out; cat in >> out/db; cat out/db",
        &[
            ("mkdir out; echo old > out/db; echo a > in", "s", "a"),
            ("", "", "a"),
            ("echo b > in", "s", "b"),
            ("", "", "b"),
        ],
    );
}

#[test]
fn the_summary_names_the_file_and_how_to_force_a_run() {
    let project = check(APPEND, &[("echo a > in", "s", "a")]);
    assert_eq!(
        project.dagmar(&["run", "--dry-run"]).out,
        "s  keeps its result\n"
    );

    let run = project.run();
    assert_eq!(run.log["steps"]["s"]["cache"]["up_to_date"][0], "log");
    for expected in ["1 up to date", "did not update log", "--force-step s"] {
        assert!(run.stderr.contains(expected), "{}", run.stderr);
    }
    project.check(&[("echo --force-step s > $OUT/flags", "s", "a a")]);
}

#[test]
fn a_failed_or_uncached_execution_is_the_latest_too() {
    let script = format!("if [ -e code ]; then exit $(cat code); fi; {APPEND}");
    let project = check(&script, &[("echo a > in", "s", "a")]);
    project.edit("echo 1 > code");
    assert_eq!(project.dagmar(&["run"]).code, Some(1));
    project.check(&[
        ("rm code", "s", "a a"),
        ("echo 0 > code; sed -i s/true/false/ pipeline.yaml", "s", ""),
        ("rm code; sed -i s/false/true/ pipeline.yaml", "s", "a a a"),
    ]);
}

#[test]
fn in_a_copy_an_updated_file_is_an_ordinary_input() {
    let edits = [
        ("echo a | tee in > log", "s", "a a"),
        ("", "", "a a"),
        ("echo a >> log", "s", "a a a"),
    ];
    let cluster = Cluster::with("");
    EditedProject::new(&cached_script(APPEND))
        .on(&cluster)
        .check(&edits);
}

#[test]
fn a_file_with_several_writers_misses_in_either_order() {
    let pipeline = |first: &str, second: &str| {
        format!(
            "cache: true
steps:
  {first}: {{command: echo {first} >> log}}
  {second}: {{needs: [{first}], command: echo {second} >> log}}"
        )
    };
    let project = EditedProject::new(&pipeline("a", "b"));
    project.run();
    project.project.write("pipeline.yaml", &pipeline("b", "a"));
    project.run();
    project.run();
    assert_eq!(project.project.read("log"), "a\nb\nb\na\nb\na\n");
}

#[test]
fn the_write_of_another_process_is_not_taken_for_an_update() {
    // The steps wait for each other in a directory that the cache ignores.
    let pipeline = "
steps:
  s:
    cache: {ignore: [sync]}
    resources: {cpus: 0.1}
    command: exec 3<> table; cat <&3; echo > sync/read; cat sync/written
  other:
    resources: {cpus: 0.1}
    command: 'if [ -e once ]; then cat sync/read; echo new >> table; : > sync/written; fi'
";
    EditedProject::new(pipeline).check(&[
        (
            "echo old > table; touch once; mkdir sync; mkfifo sync/read sync/written",
            "other s",
            "old",
        ),
        ("rm once sync/*; touch sync/written", "other s", "old\nnew"),
    ]);
}

fn map_over(items: &str, command: &str) -> String {
    format!(
        "
parameters: {{items: {items}}}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: x
    max_parallel: 1
    branch: {{steps: {{s: {{cache: true, command: '{command}'}}}}}}"
    )
}

#[test]
fn an_item_stays_up_to_date_when_its_index_changes() {
    let project = EditedProject::new(&map_over("[a]", "echo $x >> $x.log"));
    project.run();
    project.edit("sed -i 's/\\[a]/[b, a, a]/' pipeline.yaml");
    assert_eq!(project.run().executed(), ["each[0].s", "each[2].s"]);
}

#[test]
fn equal_items_build_on_each_other() {
    let count = "n=$(cat count || echo 0); echo $((n + 1)) > count";
    let project = EditedProject::new(&map_over("[a, a, a]", count));
    for (edit, expected) in [("", "3\n"), ("", "6\n"), ("rm count", "3\n")] {
        project.edit(edit);
        project.run();
        assert_eq!(project.project.read("count"), expected);
    }
}

#[test]
fn a_numbered_version_is_not_overwritten() {
    for script in [
        "n=$(ls v | wc -l); cat in > v/$n",
        "n=$(ls v | wc -l); mkdir v/$n; cat in > v/$n/model",
        "n=0; until mkdir v/$n 2> /dev/null; do n=$((n + 1)); done; cat in > v/$n/model",
        "n=0; until ln -s $(cat in) v/$n 2> /dev/null; do n=$((n + 1)); done",
    ] {
        check(
            &format!("{script}; echo $n"),
            &[
                ("mkdir v; echo a > in", "s", "0"),
                ("", "", "0"),
                ("rm -r v/*; echo b > in", "s", "0"),
                ("echo a > in", "s", "1"),
            ],
        );
    }
}

#[test]
fn a_call_that_can_fail_is_a_test_of_its_path() {
    let tests = [
        ("mkdir lock && rmdir lock", "mkdir lock"),
        ("set -C; echo > lock && rm lock", "touch lock"),
        ("! unlink lock", "touch lock"),
        ("! rmdir lock", "mkdir lock"),
    ];
    for (test, lock) in tests {
        let script = format!("if ({test}) 2> /dev/null; then echo free; else echo held; fi");
        check(
            &script,
            &[
                ("", "s", "free"),
                (lock, "s", "held"),
                ("rm -rf lock", "", "free"),
            ],
        );
    }
}

#[test]
fn a_hit_keeps_an_edit_that_the_step_would_keep() {
    for script in [
        "test -e done || { echo made > out; touch done; }",
        "echo made > new; mv -n new out 2> /dev/null || true; rm -f new",
    ] {
        check(
            &format!("{script}; cat out"),
            &[
                ("", "s", "made"),
                ("", "", "made"),
                ("echo mine > out", "s", "mine"),
            ],
        );
    }
}

#[test]
fn a_deleted_output_comes_back_unless_the_step_might_skip_it() {
    let guarded = "test -e sent || { echo hello > message; touch sent; }";
    let project = check(guarded, &[("", "s", ""), ("rm message", "s", "")]);
    assert!(!project.project.path("message").exists());

    let project = check(
        "mkdir -p out; echo 1 > out/a",
        &[("", "s", ""), ("rm out/a", "", "")],
    );
    assert_eq!(project.project.read("out/a"), "1\n");
}

#[test]
fn a_miss_after_an_undone_edit_names_the_file_in_the_way() {
    let edits = ["echo 1 > in", "echo 2 > in", "echo 1 > in"].map(|edit| (edit, "s", ""));
    let project = check("test -d out || mkdir out; cat in > out/a", &edits);
    let why = project.dagmar(&["why", "--cache", "r3/s"]).out;
    assert!(why.contains("r1/s had the same inputs, but out/a"), "{why}");
    project.check(&[("echo 2 > in", "", ""), ("echo 1 > in", "", "")]);
}

#[test]
fn a_hit_keeps_a_link_that_has_replaced_an_output() {
    let edits = [
        ("mkdir out", "s", ""),
        ("mv out $OUT/disk; ln -s $OUT/disk out", "s", ""),
    ];
    check("mkdir -p out; echo 1 > out/a", &edits).edit("test -L out");
}

#[test]
fn a_file_that_is_measured_and_then_removed_is_not_rolled_back() {
    let project = EditedProject::new(&cached_script("python3 longest.py; cat table"));
    let program = "
import os
rows = open('in').read()
if os.path.getsize('table') < len(rows):
    os.remove('table')
    open('table', 'w').write(rows)";
    project.project.write("longest.py", program);
    project.check(&[
        ("touch table; echo a > in", "s", "a"),
        ("", "", "a"),
        ("echo abc > in", "s", "abc"),
        ("echo a > in", "s", "abc"),
    ]);
}

const COUNT: &str = "n=$(cat count 2> /dev/null || echo 0); echo $((n + 1)) | tee count";

#[test]
fn equal_items_in_copies_build_on_a_file_outside() {
    let project = EditedProject::new(&map_over("[a, a, a]", &format!("cd $OUT; {COUNT}")));
    project.edit("echo --isolated > $OUT/flags");
    project.run();
    project.edit("grep 3 $OUT/count");
}

#[test]
fn a_step_builds_on_an_equal_one_that_a_retry_keeps() {
    let project = EditedProject::new(&format!(
        "steps:
  first: {{cache: true, command: '{COUNT}'}}
  gate: {{needs: [first], command: test -e open}}
  second: {{needs: [gate], cache: true, command: '{COUNT}'}}"
    ));
    project.dagmar(&["run"]);
    project.dagmar(&["run", "--run-id", "failed"]);
    project.edit("touch open");
    project.dagmar(&["retry", "failed"]);
    assert_eq!(project.project.read("count"), "2\n");
}

#[test]
fn a_file_that_an_earlier_step_has_just_written_is_not_up_to_date() {
    let project = EditedProject::new(&format!(
        "steps:
  reset: {{command: sleep 0.02; cp -p seed count}} # File times lag behind the clock.
  s: {{needs: [reset], cache: true, command: '{COUNT}'}}"
    ));
    project.check(&[
        ("echo 1 > seed", "reset s", "2"),
        ("echo 2 > seed", "reset s", "3"),
    ]);
}

#[test]
fn a_file_that_a_resident_process_keeps_open_loses_no_item() {
    let pipeline = map_over("[a, b]", "work.add")
        .replace("cache:", "reuse: true, command_type: python, cache:");
    for flush in ["True", "False"] {
        let project = EditedProject::new(&pipeline);
        let module =
            format!("out = open('out', 'w')\ndef add(x): print(x, file=out, flush={flush})");
        project.project.write("work.py", &module);
        project.run();
        assert_eq!(project.run().executed(), ["each[0].s", "each[1].s"]);
    }
}

#[test]
fn a_file_that_a_marker_guards_is_not_rolled_back() {
    let script = "test -e done || { echo initial > model; touch done; }";
    let project = check(script, &[("", "s", "")]);
    let tune = cached_script("echo tuned > model");
    project.project.write("tune.yaml", &tune);
    project.dagmar(&["run", "tune.yaml"]);
    assert_eq!(project.dagmar(&["run", "--use-cached", "r1"]).code, Some(0));
    assert_eq!(project.project.read("model"), "tuned\n");
}

#[test]
fn the_entries_of_a_cleared_directory_count() {
    check(
        "echo $(ls in); rm -rf in; mkdir in",
        &[
            ("mkdir in; touch in/a in/b", "s", "a b"),
            ("touch in/a", "s", "a"),
            ("", "s", ""),
            ("", "", ""),
        ],
    );
    for setup in ["", "mkdir out", "mkdir out; touch out/a"] {
        let script = "rm -rf out; mkdir out; echo 1 > out/a";
        check(script, &[(setup, "s", ""), ("", "", "")]);
    }
}

#[test]
fn a_file_that_is_measured_and_then_deleted_is_an_input() {
    check(
        r#"python3 -c "import os; print(os.path.getsize('a')); os.remove('a')""#,
        &[("echo 1 > a", "s", "2"), ("echo 123 > a", "s", "4")],
    );
}

#[test]
fn a_step_builds_on_an_equal_one_of_another_pipeline() {
    let other = "cp pipeline.yaml other.yaml; echo other.yaml > $OUT/flags";
    for script in [COUNT, "echo >> log; wc -l < log"] {
        check(script, &[("", "s", "1"), (other, "s", "2"), ("", "", "2")]);
    }
}

#[test]
fn a_step_stays_up_to_date_after_its_namesake_in_another_pipeline() {
    let other = "sed s/log/other/g pipeline.yaml > other.yaml; echo other.yaml > $OUT/flags";
    check(
        APPEND,
        &[
            ("echo a > in", "s", "a"),
            (other, "s", "a"),
            ("rm $OUT/flags", "", "a"),
        ],
    );
}

#[test]
fn an_iteration_or_item_with_arguments_builds_on_a_kept_one() {
    for composite in [
        "type: loop, max_iterations: 2, break_on: stop",
        "type: map, max_parallel: 1, iterate_on: items, iterate_as: x",
    ] {
        let project = EditedProject::new(&format!(
            "
parameters: {{stop: false, items: [a, b]}}
steps:
  each: {{{composite}, branch: {{steps: {{
    gate: {{command: test ! -e v/0 || test -e open}},
    s: {{needs: [gate], cache: true, with: {{k: 1}}, command: mkdir v/$(ls v | wc -l)}}}}}}}}"
        ));
        project.edit("mkdir v");
        project.dagmar(&["run", "--run-id", "failed"]);
        project.edit("touch open");
        project.dagmar(&["run", "--use-cached", "failed"]);
        project.edit("test -d v/1");
    }
}

#[test]
fn a_file_that_a_resident_process_resets_loses_no_item() {
    let pipeline =
        map_over("[a]", "work.add").replace("cache:", "reuse: true, command_type: python, cache:");
    for reset in [
        "open('out/all', 'w').close()",
        "if os.path.exists('out/all'): os.remove('out/all')",
        "shutil.rmtree('out'); os.mkdir('out')",
    ] {
        let project = EditedProject::new(&pipeline);
        let module = format!(
            "import os, shutil\n{reset}\ndef add(x):\n with open('out/all', 'a') as f: f.write(x)"
        );
        project.project.write("work.py", &module);
        for edit in ["mkdir out", "sed -i 's/\\[a]/[a, b]/' pipeline.yaml"] {
            project.edit(edit);
            project.run();
        }
        assert_eq!(project.project.read("out/all"), "ab", "{reset}");
    }
}

#[test]
fn the_creator_of_a_shared_log_is_not_up_to_date() {
    // The other writer either has no trace, or keeps the log open until the creator has ended.
    for (cache, append) in [
        ("false", "echo b >> log"),
        ("{ignore: [sync]}", "exec 3>> log; echo b >&3"),
    ] {
        let project = EditedProject::new(&format!(
            "
steps:
  s:
    cache: {{ignore: [sync]}}
    resources: {{cpus: 0.1}}
    command: echo a >> log; echo > sync/created; cat sync/written
  after: {{needs: [s], resources: {{cpus: 0.1}}, command: echo > sync/ended}}
  other:
    cache: {cache}
    resources: {{cpus: 0.1}}
    command: cat sync/created; {append}; echo > sync/written; cat sync/ended"
        ));
        project.edit("mkdir sync; cd sync; mkfifo created written ended");
        project.run();
        let forecast = project.dagmar(&["run", "--dry-run"]).out;
        assert!(forecast.contains("runs: "), "{forecast}");
        assert!(!forecast.contains("keeps its result"), "{forecast}");
    }
}

#[test]
fn truncating_a_path_tests_whether_it_exists() {
    check(
        r#"python3 -c "import os; os.truncate('a', 0)" 2> /dev/null || echo missing"#,
        &[("echo 1 > a", "s", ""), ("rm a", "s", "missing")],
    );
}

#[test]
fn a_step_builds_on_an_equal_one_with_another_name() {
    let project = check(COUNT, &[("", "s", "1")]);
    project.edit("sed -i 's/{s:/{other:/' pipeline.yaml");
    project.run();
    assert_eq!(project.project.read("count"), "2\n");
}

#[test]
fn an_added_item_in_a_copy_builds_on_an_equal_one_of_an_earlier_run() {
    let project = EditedProject::new(&map_over("[a]", &format!("cd $OUT; {COUNT}")));
    project.edit("echo --isolated > $OUT/flags");
    project.run();
    project.edit("sed -i 's/\\[a]/[a, a]/' pipeline.yaml");
    assert!(project.run().executed().contains(&"each[1].s"));
}

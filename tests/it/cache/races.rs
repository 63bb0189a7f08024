//! Steps that share a file. `provenance/inputs/src/races` tests the rules, and these tests what surrounds them.

use serde_json::Value as Json;

use crate::support::assertions::assert_exit;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, wait_until};

/// Steps meet through ignored files: `sh await NAME` returns after `touch NAME.flag`.
fn project(steps: &str) -> TestProject {
    let project = TestProject::with(&format!("cache: {{ignore: ['*.flag']}}\n{steps}"));
    project.write("await", "until [ -e $1.flag ]; do sleep 0.02; done");
    project
}

fn run(project: &TestProject, id: &str, flags: &[&str]) -> CommandOutput {
    project.dagmar(&[&["run", "--jobs", "4", "--run-id", id], flags].concat())
}

fn last_line(project: &TestProject, step: &str) -> String {
    let output = project.dagmar(&["logs", step]).out;
    output.lines().last().unwrap_or_default().to_owned()
}

#[track_caller]
fn assert_no_race(output: &CommandOutput) {
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(!output.err.contains("race on"), "{output:?}");
}

#[track_caller]
fn assert_race_fails(output: &CommandOutput, message: &str) {
    assert_eq!(output.code, Some(1), "{output:?}");
    let printed = format!("{}{}", output.out, output.err);
    assert!(printed.contains(message), "{printed}");
}

/// `first` saves `best.pt`, and loads it after `second` has overwritten it.
const SAVE_AND_LOAD: &str = "
steps:
  first:
    retry: 2
    command: echo 1 > best.pt; touch saved.flag; sh await overwritten; cat best.pt
  second:
    retry: 2
    command: sh await saved; echo 2 > best.pt; touch overwritten.flag; sh await end
";

/// Starts [`SAVE_AND_LOAD`], and waits until only `second` runs.
fn start_save_and_load(project: &TestProject) -> RunningCommand {
    let running = project.start(&["run", "--jobs", "2", "--run-id", "raced"]);
    wait_until("`first` has ended", || {
        let log = project.run_log("raced")?;
        (log["steps"]["first"]["status"] == "SUCCESS").then_some(())
    });
    running
}

#[test]
fn a_result_that_another_step_has_overwritten_fails_the_run_and_is_not_kept() {
    let project = project(SAVE_AND_LOAD);
    let running = start_save_and_load(&project);
    project.write("end.flag", "");
    let message = "race on best.pt: second changed it while first wrote and read it";
    assert_race_fails(&running.wait(), message);
    let race = &project.run_log("raced").unwrap()["steps"]["second"]["races"][0];
    assert_eq!([&race["step"], &race["other"]], ["first", "second"]);

    let retried = project.dagmar(&["retry", "raced"]);
    assert_exit(retried, 0, &["race on best.pt"]);
    assert_eq!(last_line(&project, "raced/first"), "1");
}

#[test]
fn a_cancelled_step_takes_the_result_that_it_has_spoiled_out_of_the_cache() {
    let project = project(SAVE_AND_LOAD);
    let running = start_save_and_load(&project);
    project.dagmar(&["cancel", "raced"]);
    assert!(running.wait().err.contains("race on best.pt"));

    assert_no_race(&run(&project, "alone", &["--step", "first"]));
    assert_eq!(last_line(&project, "alone/first"), "1");
}

/// `train` lacks its `needs`. `prepare` writes after `train` has read.
const MISSING_NEEDS: &str = "
steps:
  train: {command: cat features.txt; test -e unrelated.txt || true; touch trained.flag}
  prepare:
    command: sh await trained; test ! -e broken.flag; cat data.txt | tee features.txt unrelated.txt
";

#[test]
fn a_hit_on_a_file_that_another_step_rewrites_fails_the_run() {
    let project = project(MISSING_NEEDS);
    for name in ["data.txt", "features.txt", "unrelated.txt"] {
        project.write(name, "old\n");
    }
    assert_no_race(&run(&project, "alone", &["--step", "train"]));

    project.write("data.txt", "new\n");
    let output = project.dagmar(&["run", "--jobs", "1", "--run-id", "raced"]);
    assert_race_fails(&output, "help: add prepare to the `needs` of train");
    let train = &project.run_log("raced").unwrap()["steps"]["train"];
    assert_eq!(train["cache"]["from"], "alone/train");

    // Now the file is as `prepare` leaves it, but the order is still left to chance.
    run(&project, "next", &[]);
    let warning = "race on features.txt: train reads it, and does not wait for prepare";
    assert_exit(run(&project, "hits", &[]), 0, &["2 cached", warning]);
}

#[test]
fn a_retry_compares_the_steps_that_it_keeps() {
    let project = project(MISSING_NEEDS);
    project.write("features.txt", "old\n");
    project.write("data.txt", "new\n");
    project.write("broken.flag", "");
    assert_eq!(run(&project, "r", &[]).code, Some(1));

    project.remove("broken.flag");
    assert_race_fails(&project.dagmar(&["retry", "r"]), "race on features.txt");
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(last_line(&project, "r/train"), "new");
}

#[test]
fn an_update_that_overwrites_another_one_fails_the_run() {
    let project = project(
        "
steps:
  slow: {command: 'n=$(cat count); touch read.flag; sh await done; echo $n+1 > count'}
  fast: {command: 'sh await read; n=$(cat count); echo $n+1 > count; touch done.flag'}
",
    );
    project.write("count", "0");
    assert_race_fails(&run(&project, "r", &[]), "fast changed it while slow");
}

#[test]
fn a_step_that_resumes_from_a_file_must_still_load_what_it_has_saved() {
    let project = project(&SAVE_AND_LOAD.replace("echo 1 >", "cat best.pt; echo 1 >"));
    project.write("best.pt", "0");
    project.write("end.flag", "");
    assert_race_fails(&run(&project, "r", &[]), "second changed it while first");
}

#[test]
fn a_file_under_put_is_compared_while_both_steps_run() {
    let put = "catalog: {put: [best.pt]}";
    let project = project(
        &SAVE_AND_LOAD
            .replace("retry: 2", put)
            .replace("; cat best.pt", ""),
    );
    project.write("end.flag", "");
    assert_race_fails(&run(&project, "r", &[]), "race on best.pt");
}

#[test]
fn a_race_outside_the_project_or_in_a_cache_only_keeps_the_result_out_of_the_cache() {
    let outside = TestProject::new();
    let outside = outside.path("best.pt").display().to_string();
    for path in [&outside, "tool/best.pt"] {
        let project = project(&SAVE_AND_LOAD.replace("best.pt", path));
        std::fs::create_dir(project.path("tool")).unwrap();
        project.write("tool/CACHEDIR.TAG", "");
        project.write("end.flag", "");
        assert_exit(run(&project, "r", &[]), 0, &["warning: race on"]);
        assert_no_race(&run(&project, "alone", &["--step", "first"]));
        assert_eq!(last_line(&project, "alone/first"), "1");
    }
}

#[test]
fn ordered_steps_logs_and_artifacts_have_no_races() {
    let project = project(
        "
parameters: {items: [1, 2, 3]}
steps:
  start: {command: echo 0 > state}
  rounds:
    needs: [start]
    type: loop
    max_iterations: 2
    branch:
      steps:
        next: {command: 'echo $(cat state)+ > state'}
  each:
    needs: [rounds]
    type: map
    iterate_on: items
    iterate_as: item
    max_parallel: 1
    branch:
      steps:
        save: {command: 'echo $item >> log; echo $item $(cat state) > out', catalog: {put: [out]}}
        load: {needs: [save], command: cat out, catalog: {get: [out]}}
  end: {needs: [each], command: rm state}
",
    );
    assert_no_race(&run(&project, "r", &[]));
}

#[test]
fn steps_in_copies_of_the_project_have_no_races() {
    let project = project(&MISSING_NEEDS.replace("sh await trained; ", ""));
    project.write("features.txt", "old\n");
    project.write("data.txt", "new\n");
    assert_no_race(&run(&project, "r", &["--isolated"]));
}

#[test]
fn steps_may_fill_a_shared_cache_by_renaming() {
    let fill = |own: &str, wait: &str| {
        format!(
            "echo data > {own}; {wait} mv {own} shared; touch {own}.flag; sh await b; cat shared"
        )
    };
    let project = project(&format!(
        "steps:\n  a: {{command: {}}}\n  b: {{needs: [], command: {}}}",
        Json::from(fill("a", "")),
        Json::from(fill("b", "sh await a;")),
    ));
    assert_no_race(&run(&project, "r", &[]));
}

#[test]
fn a_step_may_replace_the_entry_that_another_one_has_made_meanwhile() {
    let project = project(
        "
steps:
  fast: {command: sh await started; sleep 0.02; echo 1 > a; mv a entry; touch filled.flag}
  reader: {command: sh await filled; cat entry; touch read.flag}
  slow: {command: touch started.flag; sh await read; echo 2 > b; mv b entry}
",
    );
    assert_exit(run(&project, "r", &[]), 0, &["warning: race on entry"]);
}

const CALLS: &str = "
import asyncio, pathlib
import dagmar as dg

@dg.task(cache=True)
def save(text):
    pathlib.Path('shared').write_text(text)

@dg.task(cache=True)
def load(saved):
    return pathlib.Path('shared').read_text()

@dg.dynamic
async def ordered():
    await save('a')
    await load(0)
    return await load(save('b'))

@dg.dynamic
async def unordered():
    await asyncio.gather(save('c'), save('d'))
";

#[test]
fn a_call_follows_the_results_that_its_function_has_received_or_passed_to_it() {
    let project = TestProject::new();
    project.write("flow.py", CALLS);
    assert_no_race(&run(&project, "ordered", &["flow.py:ordered"]));
    let output = run(&project, "unordered", &["flow.py:unordered"]);
    assert_exit(output, 0, &["both write it", "dg.scratch()"]);
}

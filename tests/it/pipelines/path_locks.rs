//! Locks on the declared paths of in-place steps, between the runs of one directory.

use rustix::process::Signal;

use crate::support::project::{RunningCommand, TestProject, wait_until};

const BINARY: &str = env!("CARGO_BIN_EXE_test-dagmar");
/// Logs the start of the step in `log`, and waits for a file `go-RUN`.
const WAIT: &str = "echo $DAGMAR_RUN >> log; until [ -e go-$DAGMAR_RUN ]; do sleep 0.01; done";
const MODEL: &str = "catalog: {put: [model]}";

/// A pipeline with the step `s`.
fn step(command: &str, keys: &str) -> String {
    format!("steps:\n  s: {{command: '{command}', {keys}}}\n")
}

fn train(keys: &str) -> String {
    step(&format!("echo $DAGMAR_RUN > model; {WAIT}"), keys)
}

fn start(project: &TestProject, run: &str, pipeline: &str) -> RunningCommand {
    let file = format!("{run}.yaml");
    project.write(&file, pipeline);
    project.start(&["run", &file, "--run-id", run, "--jobs", "4"])
}

#[track_caller]
fn wait_for_start(project: &TestProject, run: &str) {
    wait_until("the step starts", || {
        project
            .read("log")
            .lines()
            .any(|line| line == run)
            .then_some(())
    });
}

/// Waits until `why` has this text. The step of the run must not start meanwhile.
#[track_caller]
fn wait_for_reason(project: &TestProject, run: &str, text: &str) {
    wait_until("the step waits", || {
        let why = project.dagmar(&["why", run]);
        assert!(
            !project.read("log").lines().any(|line| line == run),
            "{run} did not wait"
        );
        assert!(
            project.live_runs().iter().any(|live| live == run) || why.code != Some(0),
            "{run} has ended"
        );
        why.out.contains(text).then_some(())
    });
}

#[track_caller]
fn finish(project: &TestProject, run: &str, process: RunningCommand) {
    project.write(&format!("go-{run}"), "");
    let ended = process.wait();
    assert_eq!(ended.code, Some(0), "{}", ended.err);
}

/// Run `one` holds `model`, and the step of run `two` waits for it.
fn contended(second: &str) -> (TestProject, RunningCommand, RunningCommand) {
    let project = TestProject::new();
    let one = start(&project, "one", &train(MODEL));
    wait_for_start(&project, "one");
    let two = start(&project, "two", second);
    wait_for_reason(
        &project,
        "two",
        "waiting for files in use by another run\n  one/s holds `model`\n",
    );
    (project, one, two)
}

#[test]
fn each_run_records_its_own_file() {
    let test = "  t: {needs: [s], command: cat model, catalog: {get: [model]}}\n";
    let project = TestProject::new();
    let one = start(&project, "one", &(train(MODEL) + test));
    wait_for_start(&project, "one");
    let two = start(&project, "two", &(train("catalog: {put: ['mod*']}") + test));
    wait_for_reason(&project, "two", "one/s holds `model`");
    assert!(
        project
            .dagmar(&["why", "two/s"])
            .out
            .contains("one/s holds `model`")
    );

    project.write("go-two", "");
    finish(&project, "one", one);
    finish(&project, "two", two);
    assert_eq!(project.dagmar(&["logs", "one/t"]).out, "one\n");
    assert_eq!(project.dagmar(&["logs", "two/t"]).out, "two\n");
    assert_eq!(project.list(".dagmar/path-locks"), ["guard"]);
}

#[test]
fn a_get_and_a_cache_hit_wait_for_the_holder() {
    let project = TestProject::new();
    let cached = step("echo cached > model", &format!("cache: true, {MODEL}"));
    finish(&project, "first", start(&project, "first", &cached));
    let getter = step("echo own > model", MODEL)
        + "  w: {needs: [s], command: 'touch ready; until [ -e get ]; do sleep 0.01; done'}\n  \
           t: {needs: [w], command: 'cat model; echo getter >> log', catalog: {get: [model]}}\n";
    let getter = start(&project, "getter", &getter);
    wait_until("the file is put", || {
        project.path("ready").exists().then_some(())
    });
    let one = start(&project, "one", &train(MODEL));
    wait_for_start(&project, "one");
    project.write("get", "");
    wait_for_reason(&project, "getter", "one/s holds");
    let hit = start(&project, "hit", &cached);
    wait_for_reason(&project, "hit", "one/s holds");
    assert_eq!(project.read("model"), "one\n");

    for (run, process) in [("one", one), ("getter", getter), ("hit", hit)] {
        finish(&project, run, process);
    }
    assert_eq!(project.dagmar(&["logs", "getter/t"]).out, "own\n");
    assert!(
        project
            .dagmar(&["why", "--cache", "hit/s"])
            .out
            .contains("cache hit: reused the result")
    );
}

#[test]
fn use_cached_restores_files_only_after_the_holder() {
    let project = TestProject::new();
    finish(
        &project,
        "first",
        start(&project, "first", &step("echo first > model", MODEL)),
    );

    // The second step keeps the run from being archived.
    let holder = step(&format!("rm model; {WAIT}; echo one > model"), MODEL)
        + "  t: {needs: [s], command: 'until [ -e end ]; do sleep 0.01; done'}\n";
    let one = start(&project, "one", &holder);
    wait_for_start(&project, "one");
    let two = project.start(&["run", "first.yaml", "--use-cached", "first"]);
    wait_until("both runs have a claim", || {
        assert!(!project.path("model").exists());
        (project.list(".dagmar/path-locks").len() == 3).then_some(())
    });
    project.write("go-one", "");
    let two = two.wait();
    assert_eq!(two.code, Some(0), "{}", two.err);
    assert!(two.err.contains("waits for one/s, which holds `model`"));
    assert_eq!(project.read("model"), "first\n");

    project.write("end", "");
    finish(&project, "one", one);
}

#[test]
fn disjoint_and_undeclared_paths_do_not_wait() {
    let project = TestProject::new();
    let put = |pattern: &str| {
        step(
            WAIT,
            &format!("catalog: {{put: ['{pattern}'], optional: true}}"),
        )
    };

    let plain = start(&project, "plain", &step(WAIT, "retry: 1"));
    wait_for_start(&project, "plain");
    assert!(
        !project.path(".dagmar/path-locks").exists(),
        "such a step pays nothing"
    );

    let a = start(&project, "a", &put("a/*.csv"));
    let b = start(&project, "b", &put("b/*.csv"));
    for run in ["a", "b"].iter() {
        wait_for_start(&project, run);
    }

    for (run, process) in [("plain", plain), ("a", a), ("b", b)] {
        finish(&project, run, process);
    }
}

#[test]
fn items_of_one_run_share_their_paths() {
    let map = "parameters: {all: [1, 2]}\nsteps:\n  each:\n    type: map\n    iterate_on: all\n    \
               iterate_as: item\n    branch:\n      steps:\n        s: {catalog: {put: ['mod*']}, ";
    let (project, one, two) = contended(&format!("{map}command: '{WAIT}'}}\n"));
    finish(&project, "one", one);
    wait_until("both items run", || {
        (project.read("log") == "one\ntwo\ntwo\n").then_some(())
    });
    finish(&project, "two", two);
}

#[test]
fn a_killed_or_cancelled_holder_releases_its_paths() {
    let (project, one, two) = contended(&train(MODEL));
    one.signal(Signal::KILL);
    one.wait();
    wait_for_start(&project, "two");
    let three = start(&project, "three", &train(MODEL));
    wait_for_reason(&project, "three", "two/s holds");
    assert_eq!(
        (project.dagmar(&["cancel", "two"]).code, two.wait().code),
        (Some(0), Some(3))
    );
    finish(&project, "three", three);
}

#[test]
fn a_step_that_fails_or_cannot_start_releases_its_paths() {
    let project = TestProject::new();
    let steps = format!(
        "steps:\n  fails: {{command: 'false', {MODEL}, on_failure: lacks}}\n  \
         lacks: {{command: 'true', catalog: {{get: [model]}}, on_failure: nowhere}}\n  \
         nowhere: {{command: 'true', working_dir: model, catalog: {{put: [x]}}, on_failure: w}}\n  \
         w: {{command: '{WAIT}'}}\n"
    );
    let one = start(&project, "one", &steps);
    wait_for_start(&project, "one");
    finish(&project, "two", start(&project, "two", &train(MODEL)));
    project.write("go-one", "");
    one.wait();
}

#[test]
fn a_cancel_ends_the_wait() {
    let (project, one, two) = contended(&train(MODEL));
    assert_eq!(
        (project.dagmar(&["cancel", "two"]).code, two.wait().code),
        (Some(0), Some(3))
    );
    finish(&project, "one", one);
    assert_eq!(project.read("log") + &project.read("model"), "one\none\n");
}

#[test]
fn the_wait_does_not_count_against_the_timeout() {
    // The first step reaches the same limit while the second one waits.
    let clock = "  clock: {command: sleep 600, timeout: 2s, on_failure: late}\n  \
                 late: {command: touch late}\n";
    let (project, one, two) =
        contended(&(step("echo two > model", &format!("timeout: 2s, {MODEL}")) + clock));
    wait_until("the limit has passed", || {
        project.path("late").exists().then_some(())
    });
    finish(&project, "one", one);
    two.wait();
    assert_eq!(project.read("model"), "two\n");
}

#[test]
fn a_step_holds_no_paths_while_it_waits_for_others_or_for_a_mutex() {
    let project = TestProject::new();
    project.write("other", "");
    let one = start(&project, "one", &train(&format!("mutex: db, {MODEL}")));
    wait_for_start(&project, "one");
    let two = start(&project, "two", &train("catalog: {put: [other, model]}"));
    let three = start(
        &project,
        "three",
        &step(WAIT, "mutex: db, catalog: {put: [other]}"),
    );
    wait_for_reason(&project, "two", "one/s holds `model`");
    wait_for_reason(
        &project,
        "three",
        "waiting for the mutex `db`\n  held by one/s",
    );
    finish(
        &project,
        "four",
        start(&project, "four", &step("true", "catalog: {put: [other]}")),
    );
    project.write("go-three", "");
    for (run, process) in [("one", one), ("two", two), ("three", three)] {
        finish(&project, run, process);
    }
}

#[test]
fn nested_runs_share_path_locks_at_any_depth() {
    let project = TestProject::new();
    project.write("inner.yaml", &train(MODEL));
    let inner = format!("env -i PATH=\"$PATH\" {BINARY} run inner.yaml --run-id inner");
    project.write("middle.yaml", &step(&inner, "retry: 1"));
    let outer = start(
        &project,
        "outer",
        &step(&format!("{BINARY} run middle.yaml"), MODEL),
    );
    wait_for_start(&project, "inner");
    let other = start(&project, "other", &train(MODEL));
    wait_for_reason(&project, "other", "/s holds `model`");
    project.write("go-inner", "");
    finish(&project, "outer", outer);
    finish(&project, "other", other);
}

#[test]
fn of_two_nested_runs_that_wait_for_each_other_one_fails() {
    let project = TestProject::new();
    let runs = [("a", "b"), ("b", "a")].map(|(own, other)| {
        let put = |name: &str| format!("catalog: {{put: [{name}], optional: true}}");
        project.write(&format!("in-{own}.yaml"), &step("true", &put(other)));
        let process = start(
            &project,
            own,
            &step(&format!("{WAIT}; {BINARY} run in-{own}.yaml"), &put(own)),
        );
        wait_for_start(&project, own);
        process
    });
    for name in ["go-a", "go-b"].iter() {
        project.write(name, "");
    }

    let mut ended = runs.map(RunningCommand::wait);
    ended.sort_by_key(|output| output.code);
    assert_eq!(
        (ended[0].code, ended[1].code),
        (Some(0), Some(1)),
        "{ended:?}"
    );

    let logs = ["a/s", "b/s"].map(|step| project.dagmar(&["logs", step]));
    assert!(format!("{logs:?}").contains("deadlock: "), "{logs:?}");
}

#[test]
fn no_rank_holds_paths_while_rank_0_waits_for_others() {
    let project = TestProject::new();
    let one = start(&project, "one", &train(MODEL));
    wait_for_start(&project, "one");
    let fetch = "  fetch: {command: touch data, catalog: {put: [data]}}\n";
    let ranks = train("needs: [fetch], nodes: 2, catalog: {get: [data], put: [model]}");
    let two = start(&project, "two", &(ranks + fetch));
    wait_for_reason(&project, "two", "one/s holds `model`");

    let three = start(&project, "three", &step("true", "catalog: {put: [data]}"));
    finish(&project, "three", three);
    finish(&project, "one", one);
    finish(&project, "two", two);
}

#[test]
fn a_mutex_is_held_until_the_last_rank_has_ended() {
    let project = TestProject::new();
    let ranks = step(
        &format!("[ $RANK = 1 ] || exit 0; {WAIT}"),
        "nodes: 2, mutex: m",
    );
    let one = start(&project, "one", &ranks);
    wait_for_start(&project, "one");
    let two = start(&project, "two", &step(WAIT, "mutex: m"));
    wait_for_reason(&project, "two", "one/s");
    finish(&project, "one", one);
    finish(&project, "two", two);
}

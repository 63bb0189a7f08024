//! Locks on the declared paths of in-place steps, between the runs of one directory.

use rustix::process::Signal;

use crate::room::{Room, Working, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_test-dagmar");
/// Notes the start of the step in `log`, and waits for a file `go-RUN`.
const WAIT: &str = "echo $DAGMAR_RUN >> log; until [ -e go-$DAGMAR_RUN ]; do sleep 0.01; done";
const MODEL: &str = "catalog: {put: [model]}";

/// A pipeline with the step `s`.
fn step(command: &str, keys: &str) -> String {
    format!("steps:\n  s: {{command: '{command}', {keys}}}\n")
}

fn train(keys: &str) -> String {
    step(&format!("echo $DAGMAR_RUN > model; {WAIT}"), keys)
}

fn start(room: &Room, run: &str, pipeline: &str) -> Working {
    let file = format!("{run}.yaml");
    room.write(&file, pipeline);
    room.start(&["run", &file, "--run-id", run, "--jobs", "4"])
}

#[track_caller]
fn until_started(room: &Room, run: &str) {
    until("the step starts", || room.read("log").lines().any(|line| line == run).then_some(()));
}

/// Waits until `why` has this text. The step of the run must not start meanwhile.
#[track_caller]
fn until_why(room: &Room, run: &str, text: &str) {
    until("the step waits", || {
        let why = room.dagmar(&["why", run]);
        assert!(!room.read("log").lines().any(|line| line == run), "{run} did not wait");
        assert!(room.live().iter().any(|it| it == run) || why.code != Some(0), "{run} has ended");
        why.out.contains(text).then_some(())
    });
}

#[track_caller]
fn finish(room: &Room, run: &str, working: Working) {
    room.write(&format!("go-{run}"), "");
    let ended = working.end();
    assert_eq!(ended.code, Some(0), "{}", ended.err);
}

/// Run `one` holds `model`, and the step of run `two` waits for it.
fn contended(second: &str) -> (Room, Working, Working) {
    let room = Room::new();
    let one = start(&room, "one", &train(MODEL));
    until_started(&room, "one");
    let two = start(&room, "two", second);
    until_why(&room, "two", "waits for files that another run uses\n  one/s holds `model`\n");
    (room, one, two)
}

#[test]
fn each_run_records_its_own_file() {
    let test = "  t: {needs: [s], command: cat model, catalog: {get: [model]}}\n";
    let room = Room::new();
    let one = start(&room, "one", &(train(MODEL) + test));
    until_started(&room, "one");
    let two = start(&room, "two", &(train("catalog: {put: ['mod*']}") + test));
    until_why(&room, "two", "one/s holds `model`");
    assert!(room.dagmar(&["why", "two/s"]).out.contains("one/s holds `model`"));
    room.write("go-two", "");
    finish(&room, "one", one);
    finish(&room, "two", two);
    assert_eq!(room.dagmar(&["logs", "one/t"]).out, "one\n");
    assert_eq!(room.dagmar(&["logs", "two/t"]).out, "two\n");
    assert_eq!(room.names(".dagmar/path-locks"), ["guard"]);
}

#[test]
fn a_get_and_a_cache_hit_wait_for_the_holder() {
    let room = Room::new();
    let cached = step("echo cached > model", &format!("cache: true, {MODEL}"));
    finish(&room, "first", start(&room, "first", &cached));
    let getter = step("echo own > model", MODEL)
        + "  w: {needs: [s], command: 'touch ready; until [ -e get ]; do sleep 0.01; done'}\n  \
           t: {needs: [w], command: 'cat model; echo getter >> log', catalog: {get: [model]}}\n";
    let getter = start(&room, "getter", &getter);
    until("the file is put", || room.path("ready").exists().then_some(()));
    let one = start(&room, "one", &train(MODEL));
    until_started(&room, "one");
    room.write("get", "");
    until_why(&room, "getter", "one/s holds");
    let hit = start(&room, "hit", &cached);
    until_why(&room, "hit", "one/s holds");
    assert_eq!(room.read("model"), "one\n");
    for (run, working) in [("one", one), ("getter", getter), ("hit", hit)] {
        finish(&room, run, working);
    }
    assert_eq!(room.dagmar(&["logs", "getter/t"]).out, "own\n");
    assert!(room.dagmar(&["why", "--cache", "hit/s"]).out.contains("took the result"));
}

#[test]
fn use_cached_restores_files_only_after_the_holder() {
    let room = Room::new();
    finish(&room, "first", start(&room, "first", &step("echo first > model", MODEL)));
    let one = start(&room, "one", &step(&format!("rm model; {WAIT}; echo one > model"), MODEL));
    until_started(&room, "one");
    let two = room.start(&["run", "first.yaml", "--use-cached", "first"]);
    until("both runs have a claim", || {
        assert!(!room.path("model").exists());
        (room.names(".dagmar/path-locks").len() == 3).then_some(())
    });
    finish(&room, "one", one);
    assert!(two.end().err.contains("waits for one/s, which holds `model`"));
    assert_eq!(room.read("model"), "first\n");
}

#[test]
fn disjoint_and_undeclared_paths_do_not_wait() {
    let room = Room::new();
    let put =
        |pattern: &str| step(WAIT, &format!("catalog: {{put: ['{pattern}'], optional: true}}"));
    let plain = start(&room, "plain", &step(WAIT, "retry: 1"));
    until_started(&room, "plain");
    assert!(!room.path(".dagmar/path-locks").exists(), "such a step pays nothing");
    let (a, b) = (start(&room, "a", &put("a/*.csv")), start(&room, "b", &put("b/*.csv")));
    ["a", "b"].iter().for_each(|run| until_started(&room, run));
    for (run, working) in [("plain", plain), ("a", a), ("b", b)] {
        finish(&room, run, working);
    }
}

#[test]
fn items_of_one_run_share_their_paths() {
    let map = "parameters: {all: [1, 2]}\nsteps:\n  each:\n    type: map\n    iterate_on: all\n    \
               iterate_as: item\n    branch:\n      steps:\n        s: {catalog: {put: ['mod*']}, ";
    let (room, one, two) = contended(&format!("{map}command: '{WAIT}'}}\n"));
    finish(&room, "one", one);
    until("both items run", || (room.read("log") == "one\ntwo\ntwo\n").then_some(()));
    finish(&room, "two", two);
}

#[test]
fn a_killed_or_cancelled_holder_releases_its_paths() {
    let (room, one, two) = contended(&train(MODEL));
    one.signal(Signal::KILL);
    one.end();
    until_started(&room, "two");
    let three = start(&room, "three", &train(MODEL));
    until_why(&room, "three", "two/s holds");
    assert_eq!((room.dagmar(&["cancel", "two"]).code, two.end().code), (Some(0), Some(3)));
    finish(&room, "three", three);
}

#[test]
fn a_step_that_fails_or_cannot_start_releases_its_paths() {
    let room = Room::new();
    let steps = format!(
        "steps:\n  fails: {{command: 'false', {MODEL}, on_failure: lacks}}\n  \
         lacks: {{command: 'true', catalog: {{get: [model]}}, on_failure: nowhere}}\n  \
         nowhere: {{command: 'true', working_dir: model, catalog: {{put: [x]}}, on_failure: w}}\n  \
         w: {{command: '{WAIT}'}}\n"
    );
    let one = start(&room, "one", &steps);
    until_started(&room, "one");
    finish(&room, "two", start(&room, "two", &train(MODEL)));
    room.write("go-one", "");
    one.end();
}

#[test]
fn a_cancel_ends_the_wait() {
    let (room, one, two) = contended(&train(MODEL));
    assert_eq!((room.dagmar(&["cancel", "two"]).code, two.end().code), (Some(0), Some(3)));
    finish(&room, "one", one);
    assert_eq!(room.read("log") + &room.read("model"), "one\none\n");
}

#[test]
fn the_wait_does_not_count_against_the_timeout() {
    // The first step reaches the same limit while the second one waits.
    let clock = "  clock: {command: sleep 600, timeout: 2s, on_failure: late}\n  \
                 late: {command: touch late}\n";
    let (room, one, two) =
        contended(&(step("echo two > model", &format!("timeout: 2s, {MODEL}")) + clock));
    until("the limit has passed", || room.path("late").exists().then_some(()));
    finish(&room, "one", one);
    two.end();
    assert_eq!(room.read("model"), "two\n");
}

#[test]
fn a_step_holds_no_paths_while_it_waits_for_others_or_for_a_mutex() {
    let room = Room::new();
    room.write("other", "");
    let one = start(&room, "one", &train(&format!("mutex: db, {MODEL}")));
    until_started(&room, "one");
    let two = start(&room, "two", &train("catalog: {put: [other, model]}"));
    let three = start(&room, "three", &step(WAIT, "mutex: db, catalog: {put: [other]}"));
    until_why(&room, "two", "one/s holds `model`");
    until_why(&room, "three", "waits for the mutex `db`\n  one/s holds it");
    finish(&room, "four", start(&room, "four", &step("true", "catalog: {put: [other]}")));
    room.write("go-three", "");
    for (run, working) in [("one", one), ("two", two), ("three", three)] {
        finish(&room, run, working);
    }
}

#[test]
fn nested_runs_share_the_turn_at_any_depth() {
    let room = Room::new();
    room.write("inner.yaml", &train(MODEL));
    let inner = format!("env -i PATH=\"$PATH\" {PROGRAM} run inner.yaml --run-id inner");
    room.write("middle.yaml", &step(&inner, "retry: 1"));
    let outer = start(&room, "outer", &step(&format!("{PROGRAM} run middle.yaml"), MODEL));
    until_started(&room, "inner");
    let other = start(&room, "other", &train(MODEL));
    until_why(&room, "other", "/s holds `model`");
    room.write("go-inner", "");
    finish(&room, "outer", outer);
    finish(&room, "other", other);
}

#[test]
fn of_two_nested_runs_that_wait_for_each_other_one_fails() {
    let room = Room::new();
    let runs = [("a", "b"), ("b", "a")].map(|(own, other)| {
        let put = |name: &str| format!("catalog: {{put: [{name}], optional: true}}");
        room.write(&format!("in-{own}.yaml"), &step("true", &put(other)));
        let working =
            start(&room, own, &step(&format!("{WAIT}; {PROGRAM} run in-{own}.yaml"), &put(own)));
        until_started(&room, own);
        working
    });
    ["go-a", "go-b"].iter().for_each(|name| room.write(name, ""));
    let mut ended = runs.map(Working::end);
    ended.sort_by_key(|it| it.code);
    assert_eq!((ended[0].code, ended[1].code), (Some(0), Some(1)), "{ended:?}");
    let logs = ["a/s", "b/s"].map(|step| room.dagmar(&["logs", step]));
    assert!(format!("{logs:?}").contains("deadlock: "), "{logs:?}");
}

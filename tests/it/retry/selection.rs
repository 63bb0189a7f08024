//! `dagmar retry` in a directory: what runs again, what is kept, and what is refused.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// Each step writes its name to `run_and_list_steps`, prints it, and succeeds if a file of that name exists.
const CITIES: &str = "
parameters:
  cities: [Oslo, Bergen, Bodo]
steps:
  load: {command: 'echo load >> ran; echo load; [ -e load ]'}
  each:
    type: map
    needs: [load]
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        ask:
          command: |
            echo $city >> ran
            echo asked in $city
            [ -e $city ]
            echo answer=$city >> $DAGMAR_OUTPUT
  tell: {needs: [each], command: 'echo \"tell $answer\" >> ran; [ -e tell ]'}
";

/// Runs a command, and returns its exit code with the steps that ran.
fn run_and_list_steps(project: &TestProject, arguments: &[&str]) -> (Option<i32>, String) {
    project.write("ran", "");
    let output = project.dagmar(arguments);
    let executed = project.read("ran");
    let mut executed: Vec<&str> = executed.lines().collect();
    executed.sort_unstable();
    (output.code, executed.join(", "))
}

#[test]
fn a_run_is_retried_until_it_succeeds() {
    let project = TestProject::with(CITIES);
    let check = |arguments: &[&str], code, expected: &str| {
        assert_eq!(
            run_and_list_steps(&project, arguments),
            (Some(code), expected.to_owned()),
            "{arguments:?}"
        );
    };

    let retry = ["retry", "r"];
    for name in ["load", "Oslo"] {
        project.write(name, "");
    }
    check(&["run", "--run-id", "r"], 1, "Bergen, Bodo, Oslo, load");
    check(&retry, 1, "Bergen, Bodo");
    project.write("Bergen", "");
    check(&["retry", "r", "--item", "1"], 1, "Bergen");
    project.write("Bodo", "");
    check(&retry, 1, "Bodo, tell [\"Oslo\", \"Bergen\", \"Bodo\"]");
    let failed = project.dagmar(&retry);
    assert!(failed.err.contains("dagmar retry r"), "{}", failed.err);

    project.write("tell", "");
    check(&retry, 0, "tell [\"Oslo\", \"Bergen\", \"Bodo\"]");

    let record = project.run_log("r").expect("a run log");
    let attempts = record["steps"]["tell"]["attempts"].as_array().map(Vec::len);
    assert_eq!(
        attempts,
        Some(3),
        "earlier attempts stay visible: {record:#}"
    );

    let shown = project.dagmar(&["show", "r/tell"]).out;
    let attempts = shown.split("ATTEMPT  RESULT").nth(1).map(|rows| {
        rows.lines()
            .skip(1)
            .filter_map(|row| row.split_whitespace().next())
            .collect::<String>()
    });
    assert!(
        attempts
            .as_deref()
            .is_some_and(|all| all.starts_with("123")),
        "{shown}"
    );

    let logs = project.dagmar(&["logs", "r"]).out;
    let count = logs
        .lines()
        .filter(|line| line.ends_with("asked in Bodo"))
        .count();
    assert_eq!(
        count, 3,
        "output of earlier attempts stays readable: {logs}"
    );
    assert_eq!(project.live_runs(), Vec::<String>::new());

    let refused = |arguments: &[&str], code: &str| {
        let count = project.dagmar(arguments);
        assert_eq!(count.code, Some(1), "{arguments:?}: {}", count.err);
        assert!(count.err.contains(code), "{arguments:?}: {}", count.err);
    };

    refused(&retry, "E0307");
    check(
        &["retry", "r", "--step", "each[0].ask"],
        0,
        "Oslo, tell [\"Oslo\", \"Bergen\", \"Bodo\"]",
    );
    project.write("pipeline.yaml", "steps: {a: {command: 'true'}}");
    let removed = project.dagmar(&["retry", "r", "--step", "load"]);
    assert!(removed.err.contains("r has no step load"), "{removed:?}");
}

/// The second step waits for a file `go`, and fails if there is a file `fail`.
const WAITS: &str = "
steps:
  one: {command: 'echo one >> ran'}
  two:
    needs: [one]
    command: 'echo two >> ran; until [ -e go ]; do sleep 0.01; done; [ ! -e fail ]'
";

#[test]
fn a_killed_retry_is_resumed() {
    let project = TestProject::with(WAITS);
    project.write("go", "");
    project.write("fail", "");
    assert_eq!(
        run_and_list_steps(&project, &["run", "--run-id", "r"]),
        (Some(1), "one, two".to_owned())
    );

    project.remove("fail");
    project.remove("go");
    project.remove("ran");
    let owner = project.start(&["retry", "r"]);
    wait_until("the second step runs again", || {
        (project.read("ran") == "two\n").then_some(())
    });
    let refused = project.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("E0304"), "{}", refused.err);

    let list = project.dagmar(&["ls"]).out;
    assert!(list.contains("running"), "{list}");
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    let refused = project.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("dagmar resume r"), "{}", refused.err);

    project.write("go", "");
    assert_eq!(
        run_and_list_steps(&project, &["resume", "r"]),
        (Some(0), "two".to_owned())
    );
    assert_eq!(
        project.list(".dagmar/runs/r"),
        ["0", "1"],
        "each generation has an archive"
    );
}

/// Item 1 fails without a file `ok`; item 2 waits for a file `go`.
const LIVE_RETRY: &str = "
parameters: {dir: ., names: [a, b, c]}
steps:
  each:
    type: map
    iterate_on: names
    iterate_as: name
    branch:
      steps:
        work:
          command: |
            echo made=$name >> $DAGMAR_OUTPUT
            echo work $name >> $dir/ran
            if [ $name = b ]; then [ -e $dir/ok ]; fi
            if [ $name = c ]; then until [ -e $dir/go ]; do sleep 0.01; done; fi
  tell: {needs: [each], command: 'echo \"tell $made\" >> $dir/ran'}
";

/// Retries an item of a live run. The run then ends as if nothing had failed.
fn retry_live_item(project: &TestProject, files: &str, dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let has_failed = || {
        dagmar(&["show", "r/each[1].work"])
            .out
            .contains("✗ failed")
            .then_some(())
    };

    wait_until("an item has failed", has_failed);
    wait_until("another one runs", || {
        project.read("ran").contains("work c").then_some(())
    });
    let refused = dagmar(&["retry", "r"]);
    assert!(
        refused.err.contains("dagmar retry r --step NAME"),
        "{refused:?}"
    );

    let refused = dagmar(&["retry", "r", "--item", "2"]);
    assert!(
        refused.err.contains("the step has not ended"),
        "{refused:?}"
    );

    project.write("ok", "");
    let retried = dagmar(&["retry", "r", "--item", "1"]);
    let expected = format!("retrying r/each[1]{files}\n");
    assert_eq!(
        (retried.code, retried.out),
        (Some(0), expected),
        "{}",
        retried.err
    );

    let has_succeeded = || {
        dagmar(&["show", "r/each[1].work"])
            .out
            .contains("✓ done")
            .then_some(())
    };
    wait_until("the item has succeeded", has_succeeded);
    project.write("go", "");
}

/// The steps that have run, each as often as it ran.
const LIVE_RETRY_STEPS: &str = r#"tell ["a","b","c"], work a, work b, work b, work c"#;

fn executed_steps(project: &TestProject) -> String {
    let executed = project.read("ran").replace(", ", ",");
    let mut executed: Vec<&str> = executed.lines().collect();
    executed.sort_unstable();
    executed.join(", ")
}

#[test]
fn an_item_runs_again_while_others_still_run() {
    let project = TestProject::with(LIVE_RETRY);
    let run = project.start(&["run", "--run-id", "r"]);
    retry_live_item(&project, "", &|arguments| project.dagmar(arguments));
    let ended = run.wait();
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(executed_steps(&project), LIVE_RETRY_STEPS);
    let logs = project.dagmar(&["show", "r/each[1].work"]).out;
    assert!(logs.contains("ATTEMPT"), "both attempts are there: {logs}");
}

#[test]
fn an_item_on_a_cluster_runs_again_while_others_still_run() {
    let cluster = Cluster::with(LIVE_RETRY);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let started = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir_param]);
    assert_eq!(started.code, Some(0), "{started:?}");
    retry_live_item(
        &cluster.project,
        " with the original files of r",
        &|arguments| cluster.dagmar(arguments),
    );
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(executed_steps(&cluster.project), LIVE_RETRY_STEPS);
}

/// The last step fails without a file `ok`.
const USES_ARTIFACT: &str = "
steps:
  make: {command: 'echo made > data.txt', catalog: {put: [data.txt]}}
  use: {needs: [make], catalog: {get: [data.txt]}, command: 'cat data.txt; [ -e ok ]'}
";

#[test]
fn a_retry_replaces_no_file_that_was_edited_since() {
    let project = TestProject::with(USES_ARTIFACT);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1));

    project.write("ok", "");
    project.write("data.txt", "by hand\n");
    let refused = project.dagmar(&["retry", "r"]);
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(
        refused.err.contains("data.txt has local changes"),
        "{}",
        refused.err
    );
    assert_eq!(project.read("data.txt"), "by hand\n");

    let moved = std::fs::rename(project.path("data.txt"), project.path("data.txt.mine"));
    moved.expect("the file exists");
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(project.read("data.txt"), "made\n");
}

/// The items come from the file `list`, and the item `b` fails.
const DYNAMIC_LIST: &str = "
steps:
  plan: {command: 'echo \"names=$(cat list)\" >> $DAGMAR_OUTPUT'}
  each:
    type: map
    needs: [plan]
    iterate_on: names
    iterate_as: name
    branch: {steps: {work: {command: 'echo \"$name of $(cat list)\"; test $name != b'}}}
";

#[test]
fn an_item_keeps_attempts_of_a_generation_before_the_last() {
    let project = TestProject::with(DYNAMIC_LIST);
    project.write("list", r#"["a","b"]"#);
    let first = project.dagmar(&["run", "--run-id", "r"]).err;
    assert!(
        first.contains("work:1 FAILED exit=1") && first.contains(" item=b "),
        "{first}"
    );

    project.write("list", r#"["a"]"#);
    assert_eq!(
        run_and_list_steps(&project, &["retry", "r", "--step", "plan"]).0,
        Some(0)
    );

    project.write("list", r#"["a","b"]"#);
    assert_eq!(
        run_and_list_steps(&project, &["retry", "r", "--step", "plan"]).0,
        Some(1)
    );

    let logs = project.dagmar(&["logs", "r/each[1].work:1"]);
    assert_eq!(logs.out, "b of [\"a\",\"b\"]\n", "{logs:?}");
    let item = project.dagmar(&["show", "r/each[1].work"]).out;
    assert!(item.contains("✗ failed  2 "), "{item}");
}

#[test]
fn a_step_that_a_retry_skips_shows_no_earlier_attempt() {
    let project = TestProject::with(
        "
steps:
  one: {command: 'test -e right', on_failure: handler}
  handler: {command: 'true'}
",
    );
    assert_eq!(
        run_and_list_steps(&project, &["run", "--run-id", "r"]).0,
        Some(0)
    );

    project.write("right", "");
    assert_eq!(
        run_and_list_steps(&project, &["retry", "r", "--step", "one"]).0,
        Some(0)
    );

    let shown = project.dagmar(&["show", "r"]).out;
    assert!(
        shown.contains("– skipped  -        -         not reached"),
        "{shown}"
    );
}

/// The first step fails; the closing step waits for a file `go`.
const CLOSING_STEP: &str = "
steps:
  one: {command: 'echo one >> ran; exit 1'}
  two: {needs: [one], command: 'echo two >> ran'}
  clean: {when: always(), command: 'echo clean >> ran; until [ -e go ]; do sleep 0.01; done'}
";

/// A process that is killed before its submission is durable leaves a directory, or a log without a
/// run.
#[test]
fn a_retry_that_was_never_accepted_leaves_the_run_as_it_was() {
    let project = TestProject::with("steps: {one: {command: 'echo hello; [ -e fixed ]'}}");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let expected = [("show", "✗ failed"), ("logs", "hello\n"), ("why", "exit 1")];
    for (generation, has_log) in [("1", false), ("2", true)] {
        let leave_partial_retry = || {
            let _ = std::fs::remove_dir_all(project.path(".dagmar/live/r"));
            std::fs::create_dir_all(project.path(".dagmar/live/r/log"))
                .expect("the directory is writable");
            project.write(".dagmar/live/r/generation", generation);
            if has_log {
                let log = project.path(".dagmar/live/r/log");
                dagmar_raft_io::store::time_commits(&log, 0, 0).expect("it can be written");
            }
        };

        for (verb, part) in expected {
            leave_partial_retry();
            let output = project.dagmar(&[verb, "r"]);
            assert_eq!(output.code, Some(0), "{verb}, {has_log}: {}", output.err);
            assert!(
                output.out.contains(part),
                "{verb}, {has_log}: no {part:?} in {}",
                output.out
            );
        }

        leave_partial_retry();
        let output = project.dagmar(&["resume", "r"]);
        assert_ne!(output.code, Some(0));
        assert_eq!(
            output.err.contains("try: dagmar retry r"),
            has_log,
            "{}",
            output.err
        );

        leave_partial_retry();
        assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1), "{has_log}");
    }

    project.write("fixed", "");
    project.remove("pipeline.yaml");
    let output = project.dagmar(&["retry", "r"]);
    assert_eq!(output.code, Some(0), "{}", output.err);

    let expected = "pipeline.yaml no longer exists; r continues with the submitted version";
    assert!(output.err.contains(expected), "{}", output.err);
}

#[test]
fn a_run_that_was_killed_in_its_closing_step_runs_that_step_again() {
    let project = TestProject::with(CLOSING_STEP);
    let owner = project.start_run("r");
    wait_until("the closing step runs", || {
        (project.read("ran") == "one\nclean\n").then_some(())
    });
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    project.write(
        "pipeline.yaml",
        "steps: {other: {command: 'echo other >> ran'}}",
    );
    project.write("go", "");
    project.write("ran", "");
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(
        (resumed.code, &*project.read("ran")),
        (Some(1), "clean\n"),
        "{}",
        resumed.err
    );
    assert!(
        resumed.err.contains("pipeline.yaml has changed"),
        "{}",
        resumed.err
    );
}

#[test]
fn a_retry_uses_a_changed_nested_file() {
    let project = TestProject::with("steps: {d: {type: dag, dag_definition: inner.yaml}}\n");
    project.write("inner.yaml", "steps: {s: {command: 'test -e ok'}}\n");
    assert_eq!(
        run_and_list_steps(&project, &["run", "--run-id", "r"]).0,
        Some(1)
    );
    project.write("inner.yaml", "steps: {s: {command: 'true'}}\n");
    let output = project.dagmar(&["retry", "r"]);
    assert!(
        output.code == Some(0) && output.err.contains("inner.yaml has changed"),
        "{output:?}"
    );
}

#[test]
fn a_retry_keeps_the_number_of_jobs() {
    let step = "command: 'echo in >> t; sleep 0.2; echo out >> t; test -e ok'";
    let project = TestProject::with(&format!("steps: {{a: {{{step}}}, b: {{{step}}}}}\n"));
    assert_eq!(
        run_and_list_steps(&project, &["run", "--run-id", "r", "-j", "1"]).0,
        Some(1)
    );
    project.write("ok", "");
    assert_eq!(run_and_list_steps(&project, &["retry", "r"]).0, Some(0));
    assert_eq!(project.read("t"), "in\nout\n".repeat(4));
}

#[test]
fn the_hint_after_a_step_with_unknown_outcome_names_that_step() {
    let project =
        TestProject::with("steps: {a: {idempotent: false, command: 'touch ran; sleep 60'}}\n");
    let run = project.start_run("r");
    wait_until("the step runs", || {
        project.path("ran").exists().then_some(())
    });
    run.signal(Signal::KILL);
    run.wait();
    let output = project.dagmar(&["resume", "r"]);
    assert!(
        output.err.contains("dagmar retry r --step a "),
        "{output:?}"
    );
}

#[test]
fn a_retry_on_a_cluster_keeps_results_and_output() {
    let cluster = Cluster::with(
        "
parameters: {dir: }
steps:
  one: {command: 'echo one >> $dir/ran; echo said by one; echo n=7 >> $DAGMAR_OUTPUT'}
  two: {needs: [one], command: 'echo two $n >> $dir/ran; test -e $dir/ok'}
  three: {needs: [two], command: 'echo three >> $dir/ran'}
",
    );
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let run = cluster.dagmar(&["run", "-p", &dir_param, "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    assert!(run.err.contains("dagmar retry r"), "{run:?}");

    let retried = cluster.dagmar(&["retry", "r"]);
    assert_eq!(
        retried.code,
        Some(1),
        "it fails for the same reason: {retried:?}"
    );
    assert!(
        retried.err.contains("1 step keeps its result"),
        "{retried:?}"
    );

    cluster.project.write("ok", "");
    let retried = cluster.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert!(
        !retried.err.contains("r one:1") && retried.err.contains("r three:1"),
        "{retried:?}"
    );
    assert_eq!(
        cluster.project.read("ran"),
        "one\ntwo 7\ntwo 7\ntwo 7\nthree\n"
    );

    let logs = cluster.dagmar(&["logs", "r/one"]);
    assert_eq!(
        (logs.code, logs.out.as_str()),
        (Some(0), "said by one\n"),
        "{logs:?}"
    );

    let nothing = cluster.dagmar(&["retry", "r"]);
    assert!(nothing.err.contains("has succeeded"), "{nothing:?}");
    let step = cluster.dagmar(&["retry", "r", "--step", "three"]);
    assert_eq!(step.code, Some(0), "{step:?}");
    assert!(cluster.project.read("ran").ends_with("three\nthree\n"));

    let ls = cluster.dagmar(&["ls", "-q"]);
    assert_eq!(ls.out, "r\n", "one run with several generations");
}

#[test]
fn a_run_can_be_retried_as_soon_as_it_was_watched_to_its_end() {
    let project = TestProject::with("steps:\n  one: {command: exit 1}\n");
    for run in ["a", "b", "c", "d"] {
        assert_eq!(
            project.dagmar(&["run", "--run-id", run, "--detach"]).code,
            Some(0)
        );
        project.dagmar(&["wait", run]);
        let retried = project.dagmar(&["retry", run]);
        assert_eq!(retried.code, Some(1), "{retried:?}");
    }
}

#[test]
fn an_approval_is_requested_again_only_if_a_step_before_it_reruns() {
    let project = TestProject::with(
        "
steps:
  train: {command: 'true'}
  review: {type: approval, needs: [train]}
  deploy: {needs: [review], command: 'false'}
",
    );
    let approve = |arguments: &[&str]| {
        let run = project.start(arguments);
        wait_until("the approval is granted", || {
            (project.dagmar(&["approve", "r/review"]).code == Some(0)).then_some(())
        });
        assert_eq!(run.wait().code, Some(1));
    };

    approve(&["run", "--run-id", "r"]);
    let retried = project.dagmar(&["retry", "r"]);
    assert!(retried.err.contains("deploy:2 FAILED"), "{retried:?}");
    approve(&["retry", "r", "--step", "train"]);
}

//! Commands on live runs of other terminals: list, follow, ask why, and cancel.

use std::os::unix::process::CommandExt;

use rustix::process::Signal;

use crate::support::project::{RunningCommand, TWO_STEPS, TestProject, wait_until};

const PIPELINE: &str = "
steps:
  talk:
    command: |
      echo first line
      until [ -e go ]; do sleep 0.01; done
      echo last line
  after: {needs: [talk], command: 'echo done'}
";

#[test]
fn two_runs_in_one_directory_are_shown_and_cancelled_independently() {
    let project = TestProject::with(PIPELINE);
    let one = project.start_run("one");
    let other = project.start_run("other");
    let ls = project.dagmar(&["ls"]);
    assert_eq!(ls.code, Some(0), "{}", ls.err);
    assert_eq!(ls.out.matches("● running").count(), 2, "{}", ls.out);

    let rows = project.dagmar(&["ls", "-o", "json"]);
    let rows: serde_json::Value = serde_json::from_str(&rows.out).expect("stdout is JSON");
    assert!(rows.to_string().contains("\"other\""), "{rows:#}");

    wait_until("the step runs", || {
        let show = project.dagmar(&["show", "one"]);
        assert_eq!(show.code, Some(0), "{}", show.err);
        show.out.contains("talk   ● running").then_some(())
    });
    let record = project.run_log("one").expect("its owner answers");
    assert_eq!(record["status"], "PROCESSING");

    let why = project.dagmar(&["why", "one/after"]);
    assert_eq!(why.code, Some(0), "{}", why.err);
    assert!(why.out.contains("talk"), "{}", why.out);

    let follower = project.start(&["logs", "-f", "one/talk"]);
    let cancelled = project.dagmar(&["cancel", "other"]);
    assert_eq!(
        (cancelled.code, other.wait().code),
        (Some(0), Some(3)),
        "{}",
        cancelled.err
    );

    let show = project.dagmar(&["show", "other"]);
    assert!(show.out.contains("cancelled"), "{}", show.out);

    project.write("go", "");
    let followed = follower.wait();
    let output = one.wait();
    assert_eq!(
        (followed.code, followed.out.as_str()),
        (Some(0), "first line\nlast line\n")
    );
    assert_eq!(output.code, Some(0), "{}", output.err);

    project.wait_until_idle();
    assert_eq!(project.live_runs(), [""; 0]);
}

#[test]
fn a_detached_run_continues_and_its_host_ends_with_it() {
    let project = TestProject::with(PIPELINE);
    let started = project.dagmar(&["run", "--detach", "--run-id", "d"]);
    assert_eq!(
        (started.code, started.out.as_str()),
        (Some(0), "d\n"),
        "{}",
        started.err
    );
    assert_eq!(project.processes_of("__detached").len(), 1);
    let follower = project.start(&["logs", "-f", "d"]);

    for arguments in [
        &["run", "--run-id", "d"][..],
        &["run", "--detach", "--run-id", "d"],
    ] {
        let rerun = project.dagmar(arguments);
        assert_eq!(
            (rerun.code, rerun.out.as_str()),
            (Some(1), ""),
            "{}",
            rerun.err
        );
        assert_eq!(rerun.err.matches("error[").count(), 1, "{}", rerun.err);
        assert!(rerun.err.contains("E0301"), "{}", rerun.err);
    }

    project.write("go", "");
    let followed = follower.wait();
    assert_eq!(followed.code, Some(0), "{}", followed.err);
    assert_eq!(
        followed.out,
        "talk | first line\ntalk | last line\nafter | done\n"
    );

    project.wait_until_idle();
    assert_eq!(
        project.run_log("d").map(|record| record["status"].clone()),
        Some("SUCCESS".into())
    );

    let rerun = project.dagmar(&["run", "--run-id", "d"]);
    assert_eq!(
        rerun.code,
        Some(1),
        "an archive keeps its name: {}",
        rerun.err
    );
}

#[test]
fn a_run_whose_host_was_killed_can_be_resumed() {
    let project = TestProject::with(PIPELINE);
    assert_eq!(
        project.dagmar(&["run", "--detach", "--run-id", "d"]).code,
        Some(0)
    );

    let host = project.processes_of("__detached");
    assert_eq!(host.len(), 1);
    crate::support::project::signal(host[0], Signal::KILL);
    project.wait_until_idle();
    let ls = project.dagmar(&["ls"]);
    assert!(ls.out.contains("interrupted"), "{}", ls.out);

    project.write("go", "");
    let resumed = project.dagmar(&["resume", "d"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
}

#[test]
fn errors_have_a_code_and_stdout_stays_empty() {
    let project = TestProject::with(PIPELINE);
    let missing = [
        &["show", "nothing"][..],
        &["show", "nothing", "-o", "json"],
        &["logs", "nothing"],
        &["cancel", "nothing"],
        &["why", "nothing"],
        &["resume", "nothing"],
    ];
    for arguments in missing {
        let output = project.dagmar(arguments);
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(7), ""),
            "{arguments:?}: {}",
            output.err
        );
        assert!(
            output.err.contains("nothing"),
            "{arguments:?}: {}",
            output.err
        );
    }

    let usage = project.dagmar(&["run", "--run-id", "a/b"]);
    assert_eq!(usage.code, Some(2), "{}", usage.err);
    let no_file = TestProject::new().dagmar(&["run"]);
    assert_eq!(no_file.code, Some(2), "{}", no_file.err);
}

#[test]
fn an_interrupted_run_is_reported_with_a_resume_hint() {
    let project = TestProject::with(PIPELINE);
    let mut command = project.command(&["run", "--run-id", "i"]);
    // Under `nohup` this process ignores SIGHUP, and its children would inherit that.
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
            Ok(())
        })
    };
    let owner = RunningCommand::start(command);
    wait_until("the step has printed", || {
        let log = project.path(".dagmar/live/i/logs/00000001.log");
        std::fs::metadata(log)
            .is_ok_and(|found| found.len() > 0)
            .then_some(())
    });

    // A closed terminal sends SIGHUP.
    owner.signal(Signal::HUP);
    owner.wait();
    project.wait_until_idle();
    let check = |arguments: &[&str], code: i32, parts: &[&str]| {
        let output = project.dagmar(arguments);
        let all = output.out.clone() + &output.err;
        assert_eq!(output.code, Some(code), "{arguments:?}: {all}");
        for part in parts {
            assert!(all.contains(part), "{arguments:?}: no {part:?} in {all}");
        }
    };

    check(
        &["ls"],
        0,
        &[
            "i    ⏸ interrupted  -  ",
            "pipeline.yaml",
            "dagmar resume i",
        ],
    );
    check(
        &["ls", "-o", "json"],
        0,
        &["\"counts\": null", "\"INTERRUPTED\""],
    );
    check(
        &["show", "i"],
        0,
        &[
            "1 interrupted, 1 waiting",
            "talk   ⏸ interrupted",
            "dagmar resume i",
        ],
    );
    check(&["logs", "i"], 0, &["talk | first line\n"]);
    check(&["logs", "i/talk"], 0, &["first line\n"]);
    check(
        &["why", "i"],
        0,
        &["attempt 1 was interrupted", "dagmar resume i"],
    );
    check(&["why", "i/after"], 0, &["waiting for talk (interrupted)"]);
    check(
        &["logs", "i/nobody"],
        7,
        &["i has no step nobody", "try: dagmar show i"],
    );
    check(&["why", "i/nobody"], 7, &["i has no step nobody"]);
    check(&["show", "i/talk:7"], 7, &["i/talk has no attempt 7"]);
    check(&["logs", "i/talk:7"], 7, &["i/talk has no attempt 7"]);
    check(&["resume", "i/talk"], 2, &["try: dagmar resume i"]);

    // The owner's file is only a hint; without it nothing acknowledged is lost.
    project.remove(".dagmar/live/i/owner.json");
    project.write("go", "");
    check(&["resume", "i"], 0, &["✓ i done in"]);
    check(&["resume", "i"], 1, &["E0302", "dagmar show i"]);
    check(&["cancel", "i"], 1, &["E0302", "i has ended: done"]);
}

#[test]
fn a_log_without_a_run_is_reported_and_removed() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    for verb in ["show", "logs", "why", "cancel", "resume"] {
        // A kill during the upload of a large graph leaves a log without a run.
        std::fs::create_dir_all(project.path(".dagmar/live/r")).expect("it can be made");
        let log = project.path(".dagmar/live/r/log");
        dagmar_raft_io::store::time_commits(&log, 0, 0).expect("a log can be written");
        let output = project.dagmar(&[verb, "r"]);
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(7), ""),
            "{verb}: {}",
            output.err
        );

        for part in [
            "E0702",
            "r was never accepted",
            "try: dagmar run FILE --run-id r",
        ] {
            assert!(
                output.err.contains(part),
                "{verb}: no {part:?} in {}",
                output.err
            );
        }
        assert_eq!(project.live_runs(), [""; 0], "{verb}");
        project.wait_until_idle();
    }
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
}

#[test]
fn a_suspended_owner_blocks_no_other_command() {
    let project = TestProject::with(PIPELINE);
    let owner = project.start_run("s");
    wait_until("the owner file exists", || {
        project
            .path(".dagmar/live/s/owner.json")
            .exists()
            .then_some(())
    });
    owner.signal(Signal::STOP);
    let ls = project.dagmar(&["ls"]);
    assert_eq!(ls.code, Some(0), "{}", ls.err);
    assert!(
        ls.out.contains("s    ● running") && ls.err.contains("suspended"),
        "{ls:?}"
    );

    let show = project.dagmar(&["show", "s"]);
    assert_eq!(
        (show.code, show.out.as_str()),
        (Some(5), ""),
        "{}",
        show.err
    );
    assert!(show.err.contains("kill -CONT"), "{}", show.err);

    owner.signal(Signal::CONT);
    project.write("go", "");
    let output = owner.wait();
    assert_eq!(output.code, Some(0), "{}", output.err);
}

#[test]
fn an_interrupted_run_is_cancelled_and_none_of_its_steps_runs_again() {
    let project = TestProject::interrupted(TWO_STEPS);
    let cancelled = project.dagmar(&["cancel", "r", "--reason", "wrong data"]);
    assert_eq!(cancelled.code, Some(0), "{}", cancelled.err);
    assert!(cancelled.out.contains("r cancelled"), "{}", cancelled.out);
    assert_eq!(
        (project.read("ran").as_str(), project.live_runs()),
        ("two\n", Vec::new())
    );
    let record = project.run_log("r").expect("it is archived");
    assert_eq!(record["status"], "CANCELLED");
    assert!(record.to_string().contains("wrong data"), "{record:#}");
}

#[test]
fn a_run_is_not_detached_from_a_step_that_would_kill_it() {
    let project = TestProject::with("steps:\n  one: {command: 'true'}\n");
    let mut command = project.command(&["run", "--detach"]);
    let output = command
        .env("DAGMAR_TRIAL", "outer/step:1")
        .output()
        .expect("the program starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(
        error.contains("outer/step:1") && error.contains("are killed"),
        "{error}"
    );
}

#[test]
fn a_step_cannot_detach_a_run_with_an_empty_environment_either() {
    let project = TestProject::new();
    project.write("inner.yaml", "steps: {one: {command: 'true'}}\n");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    let outer =
        format!("steps: {{out: {{command: 'env -i {program} run --detach inner.yaml'}}}}\n");
    project.write("pipeline.yaml", &outer);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/out"]);
    assert!((logs.out + &logs.err).contains("--detach cannot be used inside a step (r/out:1)"));
}

#[test]
fn a_run_inside_a_step_does_not_wait_for_the_mutex_of_that_step() {
    let project = TestProject::new();
    project.write("inner.yaml", "steps: {one: {command: 'true', mutex: db}}\n");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    let outer = format!("steps: {{out: {{command: '{program} run inner.yaml', mutex: db}}}}\n");
    project.write("pipeline.yaml", &outer);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/out"]);
    assert!((logs.out + &logs.err).contains("r/out:1 holds the mutex and is waiting for this run"));
}

#[test]
fn a_deleted_socket_is_recreated() {
    let project =
        TestProject::with("steps: {a: {command: 'until [ -e go ]; do sleep 0.1; done'}}\n");
    let run = project.start_run("r");
    let socket = ".dagmar/live/r/socket";
    wait_until("the run can be reached", || {
        project.path(socket).exists().then_some(())
    });
    project.remove(socket);
    wait_until("its socket is back", || {
        project.path(socket).exists().then_some(())
    });

    // The socket file appears shortly before it accepts connections.
    wait_until("it answers", || {
        project
            .dagmar(&["why", "r"])
            .out
            .contains("r/a")
            .then_some(())
    });
    project.write("go", "");
    assert_eq!(run.wait().code, Some(0));
}

#[test]
fn a_step_cannot_change_the_parameters_of_others() {
    let project = TestProject::with("steps: {a: {command: 'stat -c %a \"$DAGMAR_PARAMETERS\"'}}\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, "444\n");
}

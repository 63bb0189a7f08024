//! Tests of ordinary trials: commands, environment, outputs, logs, time limits, cancels.

use dagmar_agent::executor::TrialReport;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::time::Span;

use crate::fixture::{Fixture, eventually, exec, scope, script, with_time_limit};

pub fn commands_are_run() {
    let mut fixture = Fixture::new();
    fixture.run(&[
        exec(1, &["printf", "%s|", "a b", "", "$HOME"]),
        exec(2, &["/bin/false"]),
    ]);
    let outcome = fixture.outcome(1);
    assert_eq!(outcome.status, TrialStatus::Succeeded);
    assert_eq!(fixture.log(&outcome), ["a b||$HOME|", ""]);
    assert!(outcome.started_at.0 > 0 && outcome.last_lines.is_empty());
    assert_eq!(
        fixture.outcome(2).status,
        TrialStatus::Failed(ExitReason::Code(1))
    );

    let outcome = fixture.script(
        3,
        "echo out; echo err >&2; read x || echo no stdin; pwd; exit 7",
    );
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Code(7)));

    let project_dir = fixture.root.join("here").canonicalize().unwrap();
    let project_dir = project_dir.display();
    assert_eq!(
        fixture.log(&outcome),
        [
            format!("out\nno stdin\n{project_dir}\n"),
            "err\n".to_owned()
        ]
    );
    assert_eq!(
        &*outcome.last_lines,
        format!("out\nno stdin\n{project_dir}\nerr")
    );

    let outcome = fixture.script(4, "kill -SEGV $$");
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Signal(11)));
    assert_eq!(outcome.log, None);
}

pub fn a_script_stops_at_its_first_failing_line() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "echo one\nfalse\necho two\n# comment");
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Code(1)));
    assert_eq!(fixture.log(&outcome)[0], "one\n");
    assert_eq!(
        fixture.script(2, "echo one # comment").status,
        TrialStatus::Succeeded
    );
}

pub fn a_task_gets_the_documented_environment() {
    let mut fixture = Fixture::with(|config| {
        config.environment.extend([
            ("MAGNUS_PRM_old".into(), "1".into()),
            ("DAGMAR_RUN".into(), "another".into()),
            ("KEPT".into(), "kept".into()),
        ]);
    });
    let text = r#"
        echo "$DAGMAR_RUN $MAGNUS_RUN_ID $RUNNABLE_RUN_ID"
        echo "$DAGMAR_TAG $MAGNUS_RUN_TAG $RUNNABLE_RUN_TAG $RUNNABLE_STEP_ATTEMPT"
        echo "$DAGMAR_STEP $DAGMAR_ITEM $DAGMAR_ATTEMPT $DAGMAR_FENCE"
        echo "$DAGMAR_TRIAL $DAGMAR_IDEMPOTENCY_KEY"
        echo "$KEPT ${MAGNUS_PRM_old-unset}"
        echo "$name $DAGMAR_PRM_name $MAGNUS_PRM_flag $RUNNABLE_PRM_list $flag"
        [ -n "$PATH" ] && [ "$PATH" != broken ] && echo "$DAGMAR_PRM_PATH"
        cat "$DAGMAR_PARAMETERS"
        [ ! -e "$DAGMAR_OUTPUT" ] && [ -d "${DAGMAR_OUTPUT%/*}" ]
    "#;
    let mut start = script(5, text);
    start.scope = scope(&[
        ("name", "\"Ada L\""),
        ("flag", "true"),
        ("list", "[1,2.5]"),
        ("PATH", "broken"),
    ]);
    fixture.run(&[start]);
    let outcome = fixture.outcome(5);
    let expected = [
        "calm-run calm-run calm-run",
        "nightly nightly nightly 1",
        "square[2].step 2 1 5",
        "calm-run/square[2].step:1 calm-run/square[2].step",
        "kept unset",
        "Ada L \"Ada L\" true [1, 2.5] true",
        "\"broken\"",
        r#"{"PATH": "broken", "flag": true, "list": [1, 2.5], "name": "Ada L"}"#,
        "",
    ];
    assert_eq!(fixture.log(&outcome), [expected.join("\n"), String::new()]);
    assert_eq!(outcome.status, TrialStatus::Succeeded);
}

pub fn outputs_come_from_their_file() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(
        1,
        r#"echo x=1 >> "$DAGMAR_OUTPUT"
           echo 'text=hello world' >> "$DAGMAR_OUTPUT"
           printf 'lines<<END\na\nb\nEND\nx=2' >> "$DAGMAR_OUTPUT""#,
    );
    assert_eq!(outcome.status, TrialStatus::Succeeded);

    let outputs: Vec<_> = outcome
        .outputs
        .iter()
        .map(|output| (&*output.name, output.value.raw_json()))
        .collect();
    assert_eq!(
        outputs,
        [
            ("lines", r#""a\nb""#),
            ("text", "\"hello world\""),
            ("x", "2")
        ]
    );

    let failed = fixture.script(2, r#"echo x=1 > "$DAGMAR_OUTPUT"; exit 1"#);
    assert_eq!(
        (failed.status, failed.outputs),
        (TrialStatus::Failed(ExitReason::Code(1)), vec![])
    );

    let remaining = std::fs::read_dir(fixture.root.join("tasks/1/outputs"))
        .unwrap()
        .count();
    assert_eq!(remaining, 0, "outputs are removed once they are read");
}

pub fn bad_outputs_fail_the_trial() {
    let mut fixture = Fixture::new();
    for (fence, text, message) in [
        (
            1,
            "printf 'a=1\\nnonsense\\n'",
            "$DAGMAR_OUTPUT line 2: missing `=`",
        ),
        (2, "printf '=1\\n'", "$DAGMAR_OUTPUT line 1: missing name"),
        (
            3,
            "printf 'a=\\377\\n'",
            "$DAGMAR_OUTPUT line 1: invalid UTF-8",
        ),
        (
            4,
            "head -c 70000000 /dev/zero",
            "$DAGMAR_OUTPUT: the file size exceeds 64 MiB",
        ),
    ] {
        let outcome = fixture.script(fence, &format!("echo working\n{text} > \"$DAGMAR_OUTPUT\""));
        assert_eq!(
            outcome.status,
            TrialStatus::Failed(ExitReason::InvalidOutput),
            "{text}"
        );
        let (first, last) = outcome.last_lines.split_once('\n').unwrap();
        assert_eq!(first, "working");
        assert!(last.starts_with(message), "{last}");
        assert!(outcome.outputs.is_empty());
    }
}

pub fn a_failed_start_reports_its_reason() {
    let mut fixture = Fixture::new();
    std::fs::write(fixture.file("plain"), "echo hello\n").unwrap();
    let huge = "x".repeat(200 << 10);
    for (fence, command, errno, reason) in [
        (1, vec!["no-such-program"], 2, "program not found"),
        (2, vec!["./plain"], 13, "chmod +x"),
        (3, vec!["echo", &huge], 7, "exceed the system's size limit"),
        (4, vec![], 22, "empty or contains a NUL"),
        (5, vec!["echo", "a\0b"], 22, "empty or contains a NUL"),
    ] {
        fixture.run(&[exec(fence, &command)]);
        let outcome = fixture.outcome(fence);
        assert_eq!(
            outcome.status,
            TrialStatus::Failed(ExitReason::NotStarted(errno)),
            "{reason}"
        );
        assert!(
            outcome.last_lines.contains(reason),
            "{}",
            outcome.last_lines
        );
    }

    use std::os::unix::fs::PermissionsExt;
    let executable = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(fixture.file("plain"), executable).unwrap();
    fixture.run(&[exec(6, &["./plain"])]);
    let outcome = fixture.outcome(6);
    assert_eq!(
        fixture.log(&outcome)[0],
        "hello\n",
        "sh runs a script without a shebang"
    );

    let mut fixture = Fixture::with(|config| config.directory = "/no/such/place".into());
    let outcome = fixture.script(1, "true");
    assert_eq!(
        outcome.status,
        TrialStatus::Failed(ExitReason::NotStarted(2))
    );
    assert!(
        outcome.last_lines.contains("directory"),
        "{}",
        outcome.last_lines
    );
}

pub fn logs_are_readable_during_and_after_a_trial() {
    let mut fixture = Fixture::new();
    let release_file = fixture.file("gate");
    fixture.run(&[script(
        1,
        "echo first; until [ -e gate ]; do sleep 0.01; done; echo second >&2",
    )]);
    let logs = fixture.executor().logs().clone();
    let mut live = Vec::new();
    eventually("the first line is seen while the task runs", || {
        let more = logs.read_live(Fence(1), live.len() as u64, 4096);
        let Some(more) = more.unwrap() else {
            return false;
        };
        live.extend(more.texts.into_iter().flat_map(|text| text.bytes));
        live == b"first\n"
    });
    std::fs::write(release_file, "").unwrap();
    let outcome = fixture.outcome(1);
    assert_eq!(fixture.log(&outcome), ["first\n", "second\n"]);
    assert!(logs.read_live(Fence(1), 0, 1).unwrap().is_none());
}

pub fn a_fence_is_started_once() {
    let mut fixture = Fixture::new();
    fixture.run(&[script(1, "echo once >> count; sleep 0.1")]);
    fixture.run(&[script(1, "echo twice >> count")]);
    assert!(!fixture.returned(1));
    assert_eq!(fixture.outcome(1).status, TrialStatus::Succeeded);
    fixture.run(&[script(1, "echo thrice >> count")]);
    assert!(fixture.returned(1), "it is reported as started");
    assert_eq!(
        std::fs::read_to_string(fixture.file("count")).unwrap(),
        "once\n"
    );
}

pub fn every_concurrent_trial_is_reported() {
    let mut fixture = Fixture::new();
    let starts: Vec<_> = (1..=200)
        .map(|fence| {
            let mut start = script(fence, "echo $item; echo got=$item > $DAGMAR_OUTPUT");
            start.scope = scope(&[("item", &fence.to_string())]);
            start
        })
        .collect();
    fixture.run(&starts);
    for fence in 1..=200 {
        fixture.wait_until_started(fence);
        let outcome = fixture.outcome(fence);
        assert_eq!(
            outcome.status,
            TrialStatus::Succeeded,
            "{}",
            outcome.last_lines
        );
        assert_eq!(outcome.outputs[0].value.raw_json(), fence.to_string());
        assert_eq!(fixture.log(&outcome)[0], format!("{fence}\n"));
    }
}

pub fn a_time_limit_ends_a_trial() {
    let mut fixture = Fixture::new();
    let text = "trap 'echo tidied; exit 0' TERM; echo begun; sleep 1000 & wait";
    fixture.run(&[with_time_limit(script(1, text), Span::from_millis(300))]);
    let outcome = fixture.outcome(1);
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::TimeLimit));
    assert_eq!(fixture.log(&outcome)[0], "begun\ntidied\n");
    assert!(outcome.duration >= Span::from_millis(300));
    fixture.run(&[with_time_limit(script(2, "true"), Span::from_secs(3_600))]);
    assert_eq!(fixture.outcome(2).status, TrialStatus::Succeeded);
    fixture.wait_for_no_processes();
}

/// TERM reaches the whole group. The shell that leads it dies at once; its child gets the whole
/// grace, and its output is kept.
pub fn a_cancelled_trial_gets_its_grace_period() {
    let mut fixture = Fixture::new();
    let inner =
        "trap \"sleep 0.4; echo tidied; exit\" TERM; touch up; while :; do sleep 0.01; done";
    fixture.run(&[script(1, &format!("sh -c '{inner}'; true"))]);
    let up = fixture.file("up");
    eventually("the inner shell is up", || up.exists());
    fixture.executor().cancel(&[Fence(1), Fence(99)]);
    let outcome = fixture.outcome(1);
    assert_eq!(outcome.status, TrialStatus::Cancelled);
    assert_eq!(fixture.log(&outcome)[0], "tidied\n");
    fixture.wait_for_no_processes();
}

/// Each trial either never starts or is stopped.
pub fn a_cancel_dequeues_waiting_trials() {
    let mut fixture = Fixture::new();
    let starts: Vec<_> = (1..=40).map(|fence| script(fence, "sleep 1000")).collect();
    fixture.run(&starts);
    let fences: Vec<Fence> = (1..=40).map(Fence).collect();
    fixture.executor().cancel(&fences);
    for fence in 1..=40 {
        fixture.wait(|report| match report {
            TrialReport::Finished(outcome) if outcome.fence.0 == fence => {
                assert_eq!(outcome.status, TrialStatus::Cancelled);
                Some(())
            }
            TrialReport::NotStarted(returned) if returned.0 == fence => Some(()),
            _ => None,
        });
    }
    fixture.wait_for_no_processes();
}

/// More trials than a low limit of open files allows run at once, and each sees the original limit.
pub fn the_file_limit_is_raised_only_for_the_supervisor() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let original = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(64),
            ..original
        },
    )
    .unwrap();
    let mut fixture = Fixture::new();
    let text = "until [ -e gate ]; do sleep 0.05; done; ulimit -Sn";
    let starts: Vec<_> = (1..=40).map(|fence| script(fence, text)).collect();
    fixture.run(&starts);
    for fence in 1..=40 {
        fixture.wait_until_started(fence);
    }

    setrlimit(Resource::Nofile, original).unwrap();
    std::fs::write(fixture.file("gate"), "").unwrap();
    for fence in 1..=40 {
        let outcome = fixture.outcome(fence);
        assert_eq!(
            outcome.status,
            TrialStatus::Succeeded,
            "{}",
            outcome.last_lines
        );
        assert_eq!(fixture.log(&outcome)[0], "64\n");
    }
}

//! Tests of tasks that fork, hide, block pipes, flood their output or ignore signals.

use dagmar_supervisor::procfs;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::limits::LOG_BYTES_MAX;
use dagmar_types::time::Span;

use crate::fixture::{Fixture, UnmarkedSleep, eventually, exec, script, with_time_limit};

fn with_short_grace() -> Fixture {
    Fixture::with(|config| config.grace = Span::from_millis(200))
}

pub fn a_task_that_ignores_term_is_killed() {
    let mut fixture = with_short_grace();
    let ignores_term = "trap '' TERM; touch up; while :; do sleep 0.05; done";
    fixture.run(&[
        script(1, ignores_term),
        with_time_limit(script(2, ignores_term), Span::from_millis(300)),
    ]);
    let up = fixture.file("up");
    eventually("it is up", || up.exists());
    fixture.executor().cancel(&[Fence(1)]);
    assert_eq!(fixture.outcome(1).status, TrialStatus::Cancelled);
    assert_eq!(
        fixture.outcome(2).status,
        TrialStatus::Failed(ExitReason::TimeLimit)
    );

    // A stopped process handles TERM only after CONT; a killed trial has no outcome.
    fixture.run(&[script(3, "kill -STOP $$"), script(4, "sleep 1000")]);
    fixture.wait_until_started(3);
    fixture.wait_until_started(4);
    fixture.executor().cancel(&[Fence(3)]);
    fixture.executor().kill(&[Fence(4)]);
    assert_eq!(fixture.outcome(3).status, TrialStatus::Cancelled);
    assert!(fixture.returned(4));
    fixture.wait_for_no_processes();
}

/// Survivors in the group, in sessions of their own, orphaned twice or ignoring TERM are gone
/// before the outcome is reported.
pub fn no_process_outlives_its_trial() {
    let mut fixture = Fixture::new();
    let mut neighbour = 0;
    fixture.run(&[script(1, "(setsid sleep 1000 &) ; touch there; sleep 1000")]);
    let marker_file = fixture.file("there");
    eventually("the neighbour's orphan is there", || {
        neighbour = fixture.live_pids().len();
        marker_file.exists() && neighbour == 3
    });
    for (fence, text) in [
        (2, "sleep 1000 >/dev/null 2>&1 & echo done"),
        (3, "setsid sleep 1000 >/dev/null 2>&1 & sleep 0.05"),
        (
            4,
            "setsid sh -c 'trap \"\" TERM HUP; (sleep 1000; true) & wait' & sleep 0.05; exit 3",
        ),
        (
            5,
            "(setsid sh -c '(setsid sleep 1000 &); sleep 1000' &) ; sleep 0.05",
        ),
    ] {
        let outcome = fixture.script(fence, text);
        assert!(!matches!(outcome.status, TrialStatus::Cancelled));
        assert_eq!(
            fixture.live_pids().len(),
            neighbour,
            "{text}: the neighbour is unaffected"
        );
    }

    fixture.executor().kill(&[Fence(1)]);
    assert!(fixture.returned(1));
    assert_eq!(fixture.live_pids(), [0_u32; 0]);

    // A process without marks cannot be attributed to a trial; it is killed with the last one.
    let unmarked = UnmarkedSleep::new(3);
    fixture.script(6, &format!("env -i setsid {unmarked} & sleep 0.05"));
    eventually("the unmarked process is gone", || !unmarked.is_running());
}

/// A killed process keeps running for as long as the kernel needs to take its memory back.
pub fn an_exit_is_reported_after_the_last_process_is_gone() {
    let mut fixture = Fixture::new();
    let large = "(head -c 400000000 /dev/zero; touch full; exec sleep 1000) \
                 | exec tail -c 400000000 >/dev/null 2>&1 & echo $! > large
                 until [ -e full ]; do sleep 0.01; done";
    let outcome = fixture.script(1, large);
    assert_eq!(outcome.status, TrialStatus::Succeeded);

    let pid = std::fs::read_to_string(fixture.file("large"))
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    assert!(
        procfs::stat(pid).is_none_or(|stat| stat.is_zombie()),
        "{:?}",
        procfs::stat(pid)
    );
}

pub fn an_inherited_pipe_does_not_delay_the_outcome() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "setsid sleep 1000 & sleep 1000 & echo said");
    assert_eq!(outcome.status, TrialStatus::Succeeded);
    assert_eq!(fixture.log(&outcome)[0], "said\n");
    assert!(outcome.duration < Span::from_secs(500));
    // A process that keeps writing after its main process has ended.
    let outcome = fixture.script(2, "(while :; do echo more; done) & sleep 0.05; exit 4");
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Code(4)));
    fixture.wait_for_no_processes();
}

/// The last lines of a `>(tee log)`, which outlives its shell.
pub fn output_of_a_lingering_child_is_captured() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "(sleep 0.1; echo last words) & echo first");
    assert_eq!(fixture.log(&outcome)[0], "first\nlast words\n");
    assert_eq!(outcome.status, TrialStatus::Succeeded);
}

pub fn long_output_keeps_its_head_and_tail() {
    let mut fixture = Fixture::new();
    let zeros = LOG_BYTES_MAX + (16 << 20);
    let text =
        format!("echo err >&2; echo first; head -c {zeros} /dev/zero; echo; echo last; exit 1");
    fixture.run(&[
        script(1, &text),
        script(
            2,
            "i=0; while [ $i -lt 100000 ]; do echo $i; i=$((i+1)); done",
        ),
    ]);
    let outcome = fixture.outcome(1);
    let dropped = outcome.log.unwrap().dropped_bytes;
    let [stdout, stderr] = fixture.log(&outcome);
    assert_eq!(
        stdout.len() as u64 + dropped,
        zeros + 12,
        "omitted bytes are counted"
    );
    assert!(((14 << 20)..(16 << 20)).contains(&dropped), "{dropped}");
    assert!(stdout.starts_with("first\n\0") && stdout.ends_with("\0\nlast\n"));
    assert_eq!((&*stderr, &*outcome.last_lines), ("err\n", "last"));

    let outcome = fixture.outcome(2);
    let [stdout, _] = fixture.log(&outcome);
    let lines: String = (0..100_000).map(|number| format!("{number}\n")).collect();
    assert!(stdout == lines, "{} bytes of {}", stdout.len(), lines.len());
}

pub fn a_task_may_close_its_streams() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "exec >&- 2>&-; sleep 0.1; exit 3");
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Code(3)));
    assert!(
        outcome.duration >= Span::from_millis(100),
        "its end counts, not that of its streams"
    );
    // Control characters, NUL and invalid UTF-8.
    fixture.run(&[exec(2, &["printf", "\\0\\377\\r\\033[31m\\n\\0"])]);
    let outcome = fixture.outcome(2);
    assert_eq!(fixture.log(&outcome)[0], "\0\u{fffd}\r\u{1b}[31m\n\0");
}

pub fn a_working_directory_may_vanish() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "rm -rf ../here; mkfifo $DAGMAR_OUTPUT; echo still here");
    assert_eq!(fixture.log(&outcome)[0], "still here\n");
    assert_eq!(
        outcome.status,
        TrialStatus::Failed(ExitReason::InvalidOutput)
    );
    let outcome = fixture.script(2, "true");
    assert_eq!(
        outcome.status,
        TrialStatus::Failed(ExitReason::NotStarted(2))
    );
}

/// Bounded, because the machine is shared; each process leads its own group, because a single group
/// would die at once.
pub fn a_fork_bomb_is_killed() {
    let mut fixture = with_short_grace();
    let bomb = "f() { [ $1 -gt 6 ] || { setsid sh -c \"$body\" sh $(($1+1)) & \
                setsid sh -c \"$body\" sh $(($1+1)) & }; }; ";
    let body = format!("{bomb} f $1; trap '' TERM; sleep 1000");
    let mut start = script(1, &format!("export body; touch up; {bomb} f 1; sleep 1000"));
    start.scope = crate::fixture::scope(&[("body", &serde_json::to_string(&body).unwrap())]);
    fixture.run(&[start]);
    let up = fixture.file("up");
    eventually("it grows", || up.exists() && fixture.live_pids().len() > 20);
    fixture.executor().cancel(&[Fence(1)]);
    assert_eq!(fixture.outcome(1).status, TrialStatus::Cancelled);
    fixture.wait_for_no_processes();
}

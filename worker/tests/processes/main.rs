//! Tests with real processes under a real supervisor.
//!
//! The test program also plays the supervisor and the workers that are killed: it executes itself.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod exporting;
mod kept;
mod killed;
mod misbehaving;
mod ordinary;
mod waiting;
mod world;

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Run side by side: each knows its own processes by their marks.
const TESTS: &[(&str, fn())] = &[
    ("commands_are_run", ordinary::commands_are_run),
    (
        "a_script_stops_at_its_first_failing_line",
        ordinary::a_script_stops_at_its_first_failing_line,
    ),
    ("the_environment_is_what_was_promised", ordinary::the_environment_is_what_was_promised),
    ("outputs_come_from_their_file", ordinary::outputs_come_from_their_file),
    ("bad_outputs_fail_the_trial", ordinary::bad_outputs_fail_the_trial),
    ("a_script_leaves_what_it_exports", exporting::a_script_leaves_what_it_exports),
    ("a_script_is_asked_however_it_ends", exporting::a_script_is_asked_however_it_ends),
    ("a_script_has_its_own_trap_too", exporting::a_script_has_its_own_trap_too),
    ("a_script_says_what_it_always_said", exporting::a_script_says_what_it_always_said),
    (
        "a_script_that_cannot_tell_runs_all_the_same",
        exporting::a_script_that_cannot_tell_runs_all_the_same,
    ),
    ("a_failed_start_says_why", ordinary::a_failed_start_says_why),
    ("logs_are_read_live_and_after", ordinary::logs_are_read_live_and_after),
    ("a_fence_is_started_once", ordinary::a_fence_is_started_once),
    ("many_at_once_are_all_told", ordinary::many_at_once_are_all_told),
    ("a_time_limit_ends_a_trial", ordinary::a_time_limit_ends_a_trial),
    ("a_cancelled_trial_may_tidy_up", ordinary::a_cancelled_trial_may_tidy_up),
    ("a_cancel_takes_back_what_waits", ordinary::a_cancel_takes_back_what_waits),
    ("no_more_run_at_once_than_there_are_cpus", waiting::no_more_run_at_once_than_there_are_cpus),
    ("queued_trials_start_in_order", waiting::queued_trials_start_in_order),
    (
        "a_queued_trial_can_be_taken_back_before_its_time_runs",
        waiting::a_queued_trial_can_be_taken_back_before_its_time_runs,
    ),
    ("a_shutdown_starts_no_queued_trial", waiting::a_shutdown_starts_no_queued_trial),
    ("a_task_that_ignores_term_is_killed", misbehaving::a_task_that_ignores_term_is_killed),
    ("no_process_outlives_its_trial", misbehaving::no_process_outlives_its_trial),
    (
        "an_exit_is_told_when_the_last_process_is_gone",
        misbehaving::an_exit_is_told_when_the_last_process_is_gone,
    ),
    ("a_held_pipe_holds_up_nothing", misbehaving::a_held_pipe_holds_up_nothing),
    ("a_reader_of_its_output_may_finish", misbehaving::a_reader_of_its_output_may_finish),
    (
        "long_output_keeps_its_beginning_and_its_end",
        misbehaving::long_output_keeps_its_beginning_and_its_end,
    ),
    ("closed_streams_are_fine", misbehaving::closed_streams_are_fine),
    ("a_working_directory_may_vanish", misbehaving::a_working_directory_may_vanish),
    ("a_fork_bomb_is_ended", misbehaving::a_fork_bomb_is_ended),
    ("a_killed_worker_leaves_no_process", killed::a_killed_worker_leaves_no_process),
    ("a_killed_supervisor_leaves_no_process", killed::a_killed_supervisor_leaves_no_process),
    (
        "a_stopped_supervisor_ends_with_its_worker",
        killed::a_stopped_supervisor_ends_with_its_worker,
    ),
    (
        "a_supervisor_survives_every_signal_but_kill",
        killed::a_supervisor_survives_every_signal_but_kill,
    ),
    ("a_sweep_kills_what_both_left", killed::a_sweep_kills_what_both_left),
    ("a_shutdown_returns_running_trials", killed::a_shutdown_returns_running_trials),
    ("a_killed_daemon_is_followed_by_another", kept::a_killed_daemon_is_followed_by_another),
    ("a_second_daemon_takes_over_from_the_first", kept::a_second_daemon_takes_over_from_the_first),
    ("half_a_request_dies_with_its_daemon", kept::half_a_request_dies_with_its_daemon),
    ("queued_tasks_are_listed_too", kept::queued_tasks_are_listed_too),
    ("without_any_daemon_all_ends_in_time", kept::without_any_daemon_all_ends_in_time),
    (
        "an_exclusive_task_lives_under_its_deadline",
        kept::an_exclusive_task_lives_under_its_deadline,
    ),
    (
        "an_exclusive_trial_is_returned_at_its_deadline",
        kept::an_exclusive_trial_is_returned_at_its_deadline,
    ),
    ("an_exclusive_task_does_not_outlive_both", kept::an_exclusive_task_does_not_outlive_both),
];

/// Changes limits of this process, which the others would notice.
const ALONE: &[(&str, fn())] =
    &[("files_are_raised_for_us_alone", ordinary::files_are_raised_for_us_alone)];

/// Tests that run at once. Most of them wait for processes and need no cpu.
const TOGETHER: usize = 8;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some(dagmar_supervisor::ARGUMENT) => return dagmar_supervisor::main(),
        Some(kept::DAEMON) => return kept::daemon(&arguments[1..]),
        Some(killed::VICTIM) => return killed::victim(&arguments[1..]),
        _ => {}
    }
    let list = arguments.iter().any(|argument| argument == "--list");
    let exact = arguments.iter().any(|argument| argument == "--exact");
    let filters: Vec<&String> =
        arguments.iter().filter(|argument| !argument.starts_with('-')).collect();
    let wanted = |name: &str| {
        let fits = |filter: &&String| if exact { *filter == name } else { name.contains(*filter) };
        filters.is_empty() || filters.iter().any(fits)
    };
    let wanted = |tests: &[(&'static str, fn())]| {
        tests.iter().copied().filter(|(name, _)| wanted(name)).collect::<Vec<_>>()
    };
    let (together, alone) = (wanted(TESTS), wanted(ALONE));
    if list {
        together.iter().chain(&alone).for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let failed = run(&together, TOGETHER) + run(&alone, 1);
    let passed = together.len() + alone.len() - failed;
    // The same last line as from cargo's test runner, for programs that count results.
    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    println!("\ntest result: {verdict}. {passed} passed; {failed} failed\n");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs tests, at most `at_once` at a time. Returns how many failed.
fn run(tests: &[(&'static str, fn())], at_once: usize) -> usize {
    let (next, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = || {
        while let Some((name, test)) = tests.get(next.fetch_add(1, Ordering::Relaxed)).copied() {
            // On a thread of its own, whose name stands in the message of a panic.
            let thread = std::thread::Builder::new().name(name.to_owned()).spawn(test);
            let is_ok = thread.unwrap().join().is_ok();
            println!("test {name} ... {}", if is_ok { "ok" } else { "FAILED" });
            failed.fetch_add(usize::from(!is_ok), Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        (0..at_once).for_each(|_| {
            scope.spawn(work);
        });
    });
    failed.into_inner()
}

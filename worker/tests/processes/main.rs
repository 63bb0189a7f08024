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
use std::sync::{PoisonError, RwLock};

use libtest_mimic::{Arguments, Trial};

/// More than there are CPUs, since most tests only wait for processes.
const DEFAULT_THREADS: usize = 8;

/// The resource limits of this process. A test that changes them runs alone.
static RESOURCE_LIMITS: RwLock<()> = RwLock::new(());

/// Declares tests that hold [`RESOURCE_LIMITS`] for `read` or for `write`.
macro_rules! trials {
    ($lock:ident: $($module:ident::$name:ident),* $(,)?) => {
        [$(Trial::test(stringify!($name), || {
            let _limits = RESOURCE_LIMITS.$lock().unwrap_or_else(PoisonError::into_inner);
            $module::$name();
            Ok(())
        })),*]
    };
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some(dagmar_supervisor::ARGUMENT) => return dagmar_supervisor::main(),
        Some(kept::DAEMON) => return kept::daemon(&arguments[1..]),
        Some(killed::VICTIM) => return killed::victim(&arguments[1..]),
        _ => {}
    }
    let concurrent = trials![read:
        ordinary::commands_are_run,
        ordinary::a_script_stops_at_its_first_failing_line,
        ordinary::the_environment_is_what_was_promised,
        ordinary::outputs_come_from_their_file,
        ordinary::bad_outputs_fail_the_trial,
        exporting::a_script_leaves_what_it_exports,
        exporting::a_script_is_asked_however_it_ends,
        exporting::a_script_has_its_own_trap_too,
        exporting::a_script_says_what_it_always_said,
        exporting::a_script_that_cannot_tell_runs_all_the_same,
        ordinary::a_failed_start_says_why,
        ordinary::logs_are_read_live_and_after,
        ordinary::a_fence_is_started_once,
        ordinary::many_at_once_are_all_told,
        ordinary::a_time_limit_ends_a_trial,
        ordinary::a_cancelled_trial_may_tidy_up,
        ordinary::a_cancel_takes_back_what_waits,
        waiting::no_more_run_at_once_than_there_are_cpus,
        waiting::queued_trials_start_in_order,
        waiting::a_queued_trial_can_be_taken_back_before_its_time_runs,
        waiting::a_shutdown_starts_no_queued_trial,
        misbehaving::a_task_that_ignores_term_is_killed,
        misbehaving::no_process_outlives_its_trial,
        misbehaving::an_exit_is_told_when_the_last_process_is_gone,
        misbehaving::a_held_pipe_holds_up_nothing,
        misbehaving::a_reader_of_its_output_may_finish,
        misbehaving::long_output_keeps_its_beginning_and_its_end,
        misbehaving::closed_streams_are_fine,
        misbehaving::a_working_directory_may_vanish,
        misbehaving::a_fork_bomb_is_ended,
        killed::a_killed_worker_leaves_no_process,
        killed::a_killed_supervisor_leaves_no_process,
        killed::a_stopped_supervisor_ends_with_its_worker,
        killed::a_supervisor_survives_every_signal_but_kill,
        killed::a_sweep_kills_what_both_left,
        killed::a_shutdown_returns_running_trials,
        kept::a_killed_daemon_is_followed_by_another,
        kept::a_second_daemon_takes_over_from_the_first,
        kept::half_a_request_dies_with_its_daemon,
        kept::queued_tasks_are_listed_too,
        kept::without_any_daemon_all_ends_in_time,
        kept::an_exclusive_task_lives_under_its_deadline,
        kept::an_exclusive_trial_is_returned_at_its_deadline,
        kept::an_exclusive_task_does_not_outlive_both,
    ];
    let exclusive = trials![write: ordinary::files_are_raised_for_us_alone];
    let mut options = Arguments::from_args();
    options.test_threads.get_or_insert(DEFAULT_THREADS);
    libtest_mimic::run(&options, concurrent.into_iter().chain(exclusive).collect()).exit_code()
}

//! Tests with real processes under a real supervisor.
//!
//! The test program also plays the supervisor and the workers that are killed: it executes itself.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod adoption;
mod basic;
mod exports;
mod fixture;
mod killed;
mod misbehaving;
mod queueing;
mod tenants;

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
        Some(adoption::DAEMON) => return adoption::daemon(&arguments[1..]),
        Some(killed::VICTIM) => return killed::victim(&arguments[1..]),
        _ => {}
    }

    let concurrent = trials![read:
        basic::commands_are_run,
        basic::a_script_stops_at_its_first_failing_line,
        basic::a_task_gets_the_documented_environment,
        basic::outputs_come_from_their_file,
        basic::bad_outputs_fail_the_trial,
        exports::exported_variables_become_outputs,
        exports::exports_are_collected_however_a_script_exits,
        exports::exports_are_collected_alongside_the_traps_of_a_script,
        exports::the_preamble_changes_neither_output_nor_exit_status,
        exports::a_script_runs_even_if_its_exports_cannot_be_written,
        basic::a_failed_start_reports_its_reason,
        basic::logs_are_readable_during_and_after_a_trial,
        basic::a_fence_is_started_once,
        basic::every_concurrent_trial_is_reported,
        basic::a_time_limit_ends_a_trial,
        basic::a_cancelled_trial_gets_its_grace_period,
        basic::a_cancel_dequeues_waiting_trials,
        queueing::concurrency_is_limited_by_cpus,
        queueing::queued_trials_start_in_order,
        queueing::a_queued_trial_can_be_cancelled_and_uses_no_time_limit,
        queueing::a_shutdown_starts_no_queued_trial,
        misbehaving::a_task_that_ignores_term_is_killed,
        misbehaving::no_process_outlives_its_trial,
        misbehaving::an_exit_is_reported_after_the_last_process_is_gone,
        misbehaving::an_inherited_pipe_does_not_delay_the_outcome,
        misbehaving::output_of_a_lingering_child_is_captured,
        misbehaving::long_output_keeps_its_head_and_tail,
        misbehaving::a_task_may_close_its_streams,
        misbehaving::a_working_directory_may_vanish,
        misbehaving::a_fork_bomb_is_killed,
        killed::a_killed_worker_leaves_no_process,
        killed::a_killed_supervisor_leaves_no_process,
        killed::a_stopped_supervisor_ends_with_its_worker,
        killed::a_supervisor_survives_every_signal_but_kill,
        killed::a_sweep_kills_the_orphans_of_a_dead_worker_and_supervisor,
        killed::a_shutdown_returns_running_trials,
        adoption::a_new_daemon_adopts_the_tasks_of_a_killed_one,
        adoption::a_second_daemon_takes_over_from_the_first,
        adoption::a_partial_request_is_discarded_on_disconnect,
        adoption::queued_tasks_are_listed_too,
        adoption::the_supervisor_exits_if_no_daemon_reconnects,
        adoption::an_exclusive_task_runs_only_before_its_deadline,
        adoption::an_exclusive_trial_is_returned_at_its_deadline,
        adoption::the_journal_keeps_a_trial_until_it_is_acknowledged,
        adoption::a_short_exclusive_task_leaves_no_guard,
        adoption::a_new_supervisor_inherits_the_deadline,
        adoption::the_guard_kills_an_exclusive_task_if_daemon_and_supervisor_die,
        tenants::a_stuck_tenant_costs_only_its_own_steps_and_recovers,
        tenants::a_shutdown_ends_the_steps_of_a_stuck_tenant,
        tenants::a_slow_adoption_delays_no_other_tenant_and_loses_no_step,
        tenants::a_tenant_that_hangs_during_adoption_is_killed_and_recovers,
    ];
    let exclusive = trials![write: basic::the_file_limit_is_raised_only_for_the_supervisor];
    let mut options = Arguments::from_args();
    options.test_threads.get_or_insert(DEFAULT_THREADS);
    libtest_mimic::run(&options, concurrent.into_iter().chain(exclusive).collect()).exit_code()
}

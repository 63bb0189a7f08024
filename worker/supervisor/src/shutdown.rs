//! Shutdown of the supervisor: kills every process that it started, and all their descendants.
//!
//! When its loop ends, `Supervisor::run` calls [`cancel_queued`], [`dismiss_residents`] and
//! [`kill_everything`], in that order.

use std::time::Duration;

use rustix::process::{Signal, WaitOptions};

use crate::event_loop::Supervisor;
use crate::limits::{KILL_POLL_INTERVAL_US, RESIDENT_EXIT_GRACE_US, SHUTDOWN_TIMEOUT_US};
use crate::spawners::exits_within;
use crate::{clock, procfs};

/// Queued jobs never start. Those that are being started are found when everything is killed.
pub fn cancel_queued(supervisor: &mut Supervisor) {
    for task_index in supervisor.spawners.dequeue_all() {
        supervisor.tasks.remove(task_index);
    }
}

/// Tells idle resident processes to exit, and waits for them until their grace is over. Running
/// tasks are killed first, so that they do not continue during that wait.
pub fn dismiss_residents(supervisor: &mut Supervisor) {
    let kill_at = clock::boot_us() + RESIDENT_EXIT_GRACE_US;
    for task in supervisor.tasks.iter_mut() {
        if task.is_idle && !supervisor.shared_sets.has_items(task) {
            task.dismiss(kill_at);
        } else if let Some(process) = &task.process {
            process.signal(Signal::KILL);
        }
    }
    let idle = supervisor.tasks.iter().filter(|task| task.is_idle);
    for process in idle.filter_map(|task| task.process.as_ref()) {
        exits_within(&process.pidfd, kill_at.saturating_sub(clock::boot_us()));
    }
}

/// Kills all descendants, repeatedly: children of a process that forks meanwhile are reparented to
/// the supervisor, so that the next round finds them.
pub fn kill_everything(supervisor: &mut Supervisor) {
    let give_up_at = clock::boot_us() + SHUTDOWN_TIMEOUT_US;
    supervisor.shutting_down = true;
    for task in supervisor.tasks.iter() {
        if let Some(process) = &task.process {
            // Process groups first: a fork cannot escape a signal to its group.
            process.signal(Signal::KILL);
        }
    }

    supervisor.fork_servers.stop_all();
    loop {
        supervisor.collect_spawned(clock::boot_us());
        let has_children = reap_ended_children();
        let is_done = !has_children && !supervisor.spawners.is_busy();
        // Checked first, so that a shutdown with nothing left costs no search of /proc.
        if is_done || clock::boot_us() >= give_up_at {
            return;
        }
        for pid in procfs::descendants() {
            procfs::kill(pid);
        }
        std::thread::sleep(Duration::from_micros(KILL_POLL_INTERVAL_US));
    }
}

/// Returns whether any child is still running.
fn reap_ended_children() -> bool {
    loop {
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

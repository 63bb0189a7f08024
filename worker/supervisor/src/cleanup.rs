//! Cleanup after a task exits: drains its streams, kills its survivors, and reports the exit.
//!
//! Processes of a task can survive its group leader, such as `server &` in a script. The kernel
//! reparents these orphans to the supervisor, which attributes each to a task by its process group,
//! its cgroup, or the fence in its environment.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::os::fd::AsFd;

use rustix::process::{Signal, WaitId, WaitIdOptions, waitid};

use crate::event_loop::Supervisor;
use crate::fork_server::reap;
use crate::limits::{
    DRAIN_BYTES_MAX, KILL_POLL_INTERVAL_US, KILL_TIMEOUT_US, SURVIVOR_POLL_INTERVAL_US,
};
use crate::procfs::{self, ProcessStat};
use crate::protocol::{Event, ExitCause, ProcessExit, Stream, Usage};
use crate::sys::Reaped;
use crate::task::{LeaderExit, Process};

impl Supervisor {
    pub(crate) fn on_leader_exit(&mut self, task_index: u32, now: u64) {
        // A resident process may have finished its task first.
        self.receive_from_resident(task_index, now);
        let Some(process) = self.process(task_index) else {
            return;
        };
        process.record_leader_exit(now);
        self.tasks.set_timer(task_index, None);
        self.clean_up(task_index, now);
    }

    /// Advances a task whose main process has ended by one step. Called again at each closed pipe
    /// and each timer until the task is gone.
    pub(crate) fn clean_up(&mut self, task_index: u32, now: u64) {
        let Some(leader_exit) = self
            .process(task_index)
            .and_then(|process| process.leader_exit())
        else {
            return;
        };
        if leader_exit.survivors_killed_at.is_none() {
            self.drain(task_index, now);
            if let Some(next_check) = self.give_survivors_time(task_index, &leader_exit, now) {
                self.watch_pipes(task_index);
                self.tasks.set_timer(task_index, Some(next_check));
                return;
            }
            let Some(process) = self.process(task_index) else {
                return;
            };
            process.kill_survivors(now);
        }

        // `kill_survivors` signals only the process group, so also kill each survivor by its pid.
        let killed_at = leader_exit.survivors_killed_at.unwrap_or(now);
        let survivors = self.survivors(task_index);
        for survivor in &survivors {
            procfs::kill(survivor.pid);
        }

        // If the daemon does not read, the rest stays in the pipe.
        let drained = self.drain(task_index, now);
        let timed_out = now >= killed_at + KILL_TIMEOUT_US;
        let is_gone = survivors.is_empty() && !self.is_leader_held_by_tracer(task_index);
        if drained && (is_gone || timed_out) {
            self.report_exit(task_index, &leader_exit, now);
        } else {
            self.tasks
                .set_timer(task_index, Some(now + KILL_POLL_INTERVAL_US));
        }
    }

    /// The parent of a traced process gets its exit status only after the tracer has seen it. All
    /// leaders are traced if Dagmar itself runs in a cached step, or under `strace -f`.
    fn is_leader_held_by_tracer(&mut self, task_index: u32) -> bool {
        let Some(process) = self.process(task_index) else {
            return false;
        };
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        matches!(waitid(WaitId::PidFd(process.pidfd.as_fd()), peek), Ok(None))
    }

    /// Lets the survivors end by themselves, with a TERM if the task is being stopped. Returns when
    /// to check again, or None if the time is over or there is nothing left to wait for.
    fn give_survivors_time(
        &mut self,
        task_index: u32,
        leader_exit: &LeaderExit,
        now: u64,
    ) -> Option<u64> {
        let process = self.process(task_index)?;
        let deadline = process.survivor_deadline(leader_exit);
        if now >= deadline {
            return None;
        }

        let streams_closed = process.streams_closed();
        let (awaited, next_check) = if process.is_stopping() {
            // All processes of the task get its whole grace period.
            let next_poll = now + SURVIVOR_POLL_INTERVAL_US;
            (self.survivors(task_index), deadline.min(next_poll))
        } else {
            // After a normal exit, wait only for open pipes, which may still carry output.
            (Vec::new(), deadline)
        };
        if streams_closed && awaited.is_empty() {
            return None;
        }
        self.terminate_survivors(task_index, &awaited);
        Some(next_check)
    }

    fn terminate_survivors(&mut self, task_index: u32, survivors: &[ProcessStat]) {
        let Some(process) = self.process(task_index) else {
            return;
        };
        let group = process.leader();
        if process.mark_survivors_terminated() {
            // The process group already got TERM, but processes that left the group did not.
            let outside = survivors.iter().filter(|survivor| survivor.group != group);
            for pid in outside.filter_map(|survivor| procfs::to_pid(survivor.pid)) {
                let _ = rustix::process::kill_process(pid, Signal::TERM);
            }
        }
    }

    /// Reads what is left in the pipes. Returns false if the outgoing buffer is full.
    fn drain(&mut self, task_index: u32, now: u64) -> bool {
        for stream in [Stream::Stdout, Stream::Stderr] {
            if self
                .process(task_index)
                .is_none_or(|process| process.pipes[stream as usize].is_closed())
            {
                continue;
            }
            if self.outgoing.is_full() {
                return false;
            }
            self.read_pipe(task_index, stream, DRAIN_BYTES_MAX, now);
        }
        true
    }

    fn report_exit(&mut self, task_index: u32, leader_exit: &LeaderExit, now: u64) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        let Some(process) = &task.process else {
            return;
        };

        // A status is missing only if a tracer has held the process beyond the timeout.
        let reaped = reap(&process.pidfd, process.fork.as_ref()).unwrap_or(Reaped {
            exit: ProcessExit::Signal(0),
            usage: Usage::default(),
        });
        // Released first, so that the next task can start while the exit is reported.
        self.spawners.release(std::mem::take(&mut task.cpu_millis));
        self.finish(task_index, reaped, leader_exit.at, now);
    }

    /// Removes a task whose processes are all gone, and reports its exit.
    pub(crate) fn finish(&mut self, task_index: u32, reaped: Reaped, at_us: u64, now: u64) {
        self.on_shared_process_gone(task_index, &reaped, now);
        let Some(mut task) = self.tasks.remove(task_index) else {
            return;
        };
        let Some(mut process) = task.process.take() else {
            return;
        };
        if let Some(guard) = process.guard.take() {
            guard.release();
        }
        self.report_window
            .add_ended(&process.gauge, reaped.usage.cpu_us);

        if process.cause() == ExitCause::Natural
            && let Some(resident) = &mut process.resident
            && let Some(job) = resident.take_unstarted_job()
        {
            return self.restart_task(task, job);
        }

        // The last task of an idle resident process has been reported already.
        if !task.is_idle {
            process.meter.observe(reaped.usage);
            if let Some(cause) = process.cgroup_breach() {
                process.blame(cause);
            }
            let flush_by = self.flush_by(now);
            if let Some(line) = process.excuse_crash(reaped.exit) {
                let send = |event: &Event<'_>| self.outgoing.push_lazily(event, flush_by);
                process.output.push(Stream::Stderr, line.as_bytes(), send);
            }
            process
                .output
                .finish(|event| self.outgoing.push_lazily(event, flush_by));
            let exited = process.exited(task.fence, reaped.exit, at_us);
            self.report_end_by(task.fence, Event::Exited(exited), flush_by);
        }

        if self.tasks.is_empty() {
            self.sweep_orphans();
        }
    }

    /// Processes that outlive the task's main process: members of its group or its cgroup, and
    /// those that left the group (setsid) but carry its fence, with all their descendants.
    pub(crate) fn survivors(&mut self, task_index: u32) -> Vec<ProcessStat> {
        let roots = self.orphan_roots();
        if roots.is_empty() {
            return Vec::new();
        }
        let Some(task) = self.tasks.get_mut(task_index) else {
            return Vec::new();
        };

        let fence = task.marked_fence();
        let Some(process) = &task.process else {
            return Vec::new();
        };
        let group = process.leader();
        let in_cgroup = process.cgroup_members();
        let mut survivors = Vec::new();
        for root in roots {
            let owns_tree = self.fence_of(root) == Some(fence);
            let members = procfs::tree(root).into_iter().filter_map(procfs::stat);
            survivors.extend(members.filter(|stat| {
                let is_member = owns_tree
                    || stat.group == group
                    || in_cgroup.contains(&stat.pid)
                    || self.fence_of(stat.pid) == Some(fence);
                is_member && !stat.is_zombie()
            }));
        }
        survivors
    }

    /// Kills orphans whose trial has ended; if no task is left, all orphans. An orphan that left
    /// its group and cleared its environment cannot be attributed while other tasks run.
    pub(crate) fn sweep_orphans(&mut self) {
        let roots = self.orphan_roots();
        if roots.is_empty() {
            return;
        }
        let groups: HashSet<u32> = self
            .tasks
            .iter()
            .filter_map(|task| task.process.as_ref())
            .map(Process::leader)
            .collect();
        for root in roots {
            // With `hidepid`, `stat` fails for a process that is not dumpable. Keep the bare pids,
            // so that such a process is still killed.
            let members = procfs::tree(root);
            let in_running_group = members
                .iter()
                .copied()
                .filter_map(procfs::stat)
                .any(|stat| groups.contains(&stat.group));
            let ended = match self.fence_of(root) {
                Some(fence) => !self.tasks.iter().any(|task| task.marked_fence() == fence),
                None => self.tasks.iter().next().is_none(),
            };
            if ended && !in_running_group {
                for pid in members {
                    procfs::kill(pid);
                }
            }
        }
    }

    /// Reaps the orphans that have ended, and returns the others, without their descendants.
    pub(crate) fn orphan_roots(&mut self) -> Vec<u32> {
        // Lazy, because there are usually no orphans.
        let started_here = LazyCell::new(|| {
            let processes = self.tasks.iter().filter_map(|task| task.process.as_ref());
            let tasks = processes
                .flat_map(|process| [Some(process.leader()), process.guard_pid()])
                .flatten();
            tasks
                .chain(self.fork_servers.pids())
                .collect::<HashSet<u32>>()
        });
        self.orphans.roots(|pid| started_here.contains(&pid))
    }

    /// The fence of a process, if it carries the mark of this supervisor: a task may run a
    /// supervisor itself.
    fn fence_of(&self, pid: u32) -> Option<u64> {
        let marks = procfs::marks_of(pid);
        if marks.supervisor.as_deref() != Some(self.environments.mark()) {
            return None;
        }
        marks.fence
    }

    pub(crate) fn process(&mut self, task_index: u32) -> Option<&mut Process> {
        self.tasks.process_mut(task_index)
    }
}

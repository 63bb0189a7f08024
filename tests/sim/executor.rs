//! Simulated processes of one host: they run for a while and exit, or are killed on request.

use std::sync::Arc;

use dagmar_leases::{AgentInput, RecoveredLease, RecoveredState, StopCause};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{ExitReason, Outcome, StartTrial, StepProgress, TrialStatus};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{BootTime, Span, WallTime};
use dagmar_types::value::Value;

use crate::added_work::programs::{Program, ProgramStep};
use crate::random::Random;

/// A process, from its request until the daemon has learned of its exit.
#[derive(Clone, Debug)]
struct Process {
    run: RunNo,
    path: Arc<str>,
    attempt: u32,
    guarantees: ExecutionGuarantees,
    started_at: Option<BootTime>,
    ends_at: BootTime,
    stopped: Option<StopCause>,
    /// True if it was stopped at its deadline, without a request of the daemon.
    is_overdue: bool,
    /// A process without one ends at random.
    program: Option<Program>,
}

impl Process {
    /// Whether the supervisor has to stop it at the deadline.
    fn has_deadline(&self) -> bool {
        self.guarantees.exclusive && self.stopped != Some(StopCause::NotLeased)
    }
}

/// The record of one fence on the host's disk.
#[derive(Clone, Debug)]
struct Record {
    run: RunNo,
    path: Arc<str>,
    cpu_millis: u32,
    sequential_process: Option<Fence>,
    /// True if the record was synced before the start.
    is_synced: bool,
    exit: Option<Outcome>,
}

/// The supervisor, its processes, and the host's records. All of them outlive the daemon.
#[derive(Debug, Default)]
pub struct Executor {
    processes: SortedMap<Fence, Process>,
    /// Processes of a dead supervisor; the next daemon kills them before it does anything else.
    orphans: Vec<Process>,
    records: SortedMap<Fence, Record>,
    /// Outcomes that count only once their trial's files are stored. They are redelivered to each
    /// new daemon.
    unpublished: SortedMap<Fence, Outcome>,
    /// True while no daemon is running.
    is_daemon_down: bool,
    /// Every fence that ever got a process on this host.
    spawned: SortedSet<Fence>,
    /// Events not yet delivered to the daemon.
    pub events: Vec<AgentInput>,
    /// How long processes take, and which outputs they may write.
    pub profile: ProcessProfile,
    /// The time at which the supervisor stops exclusive processes.
    deadline: Option<BootTime>,
    /// True in the process of the only coordinator, where no deadline applies.
    pub is_local: bool,
    /// True if every process fails on this host.
    pub is_broken: bool,
    /// Processes of at-most-once trials since the last check.
    pub at_most_once_starts: Vec<(Attempt, Fence)>,
}

/// Run, path and attempt; each has one outcome.
pub type Attempt = (RunNo, Arc<str>, u32);

#[derive(Clone, Copy, Debug)]
pub struct ProcessProfile {
    pub durations_millis: &'static [u64],
    pub output_names: &'static [&'static str],
}

impl Default for ProcessProfile {
    fn default() -> Self {
        ProcessProfile {
            durations_millis: &[1, 20, 400, 3_000, 20_000],
            output_names: &[],
        }
    }
}

impl Executor {
    pub fn run(&mut self, start: StartTrial, now: BootTime, random: &mut Random) {
        let run = start.name.run;
        let path = start.name.path.clone();
        let cpu_millis = start.task.resources.cpu_millis;
        let is_synced = start.task.guarantees != ExecutionGuarantees::default();
        let record = Record {
            run,
            path: path.clone(),
            cpu_millis,
            sequential_process: start.sequential_process(),
            is_synced,
            exit: None,
        };
        self.records.insert(start.fence, record);
        let duration = random.pick(self.profile.durations_millis) + random.below(50) as u64;
        let ends_at = now + Span::from_millis(duration);
        let attempt = start.name.attempt;
        let guarantees = start.task.guarantees;
        let process = Process {
            run,
            path,
            attempt,
            guarantees,
            started_at: None,
            ends_at,
            stopped: None,
            is_overdue: false,
            program: Program::of(&start, random),
        };
        let duplicate = self
            .processes
            .values()
            .find(|other| (other.run, &other.path) == (run, &process.path));
        assert!(
            duplicate.is_none(),
            "{} of {run} starts while its older process runs",
            process.path
        );
        assert!(
            self.spawned.insert(start.fence),
            "fence {} is started twice",
            start.fence
        );

        let has_time = self
            .deadline
            .is_some_and(|at| now + Span::from_secs(1) <= at);
        let is_late = guarantees.exclusive && !self.is_local && !has_time;
        if is_late || random.chance(1, 40) {
            self.events
                .push(AgentInput::ProcessNotStarted { fence: start.fence });
            return;
        }
        self.processes.insert(start.fence, process);
    }

    pub fn stop(&mut self, fence: Fence, reason: StopCause, now: BootTime, random: &mut Random) {
        let Some(process) = self.processes.get_mut(&fence) else {
            return;
        };
        if process.stopped.is_none()
            && process.started_at.is_some()
            && let Some(program) = &mut process.program
        {
            program.on_stop(&mut self.events);
        }
        process.stopped = Some(reason);
        let ends_at = now + Span::from_millis(random.pick(&[1, 100, 2_500]));
        process.ends_at = process.ends_at.min(ends_at);
    }

    /// Lets exclusive processes take longer, so that they reach their deadline.
    pub fn extend_exclusive(&mut self, span: Span) {
        self.extend(span, |process| process.guarantees.exclusive);
    }

    /// Lets all processes take longer.
    pub fn extend_all(&mut self, span: Span) {
        self.extend(span, |_| true);
    }

    fn extend(&mut self, span: Span, filter: fn(&Process) -> bool) {
        let all = self.processes.values_mut().chain(&mut self.orphans);
        let is_running = |process: &&mut Process| filter(process) && process.stopped.is_none();
        for process in all.filter(is_running) {
            process.ends_at = process.ends_at + span;
        }
    }

    pub fn extend_deadline(&mut self, deadline: BootTime) {
        self.deadline = self.deadline.max(Some(deadline));
    }

    /// Run and path of each exclusive trial with a process on this host, for the checker.
    pub fn exclusive_trials(&self) -> impl Iterator<Item = (RunNo, &Arc<str>)> {
        let all = self.processes.values().chain(&self.orphans);
        let exclusive = all.filter(|process| process.guarantees.exclusive);
        exclusive.map(|process| (process.run, &process.path))
    }

    pub fn has_running_exclusive(&self) -> bool {
        let is_running =
            |process: &Process| process.guarantees.exclusive && process.started_at.is_some();
        self.processes.values().any(is_running)
    }

    /// Whether files of this trial may have to be stored: it ended by itself.
    pub fn may_publish(&self, fence: Fence) -> bool {
        self.records
            .get(&fence)
            .is_some_and(|record| record.exit.is_some())
    }

    pub fn is_unpublished(&self, fence: Fence) -> bool {
        self.unpublished.contains_key(&fence)
    }

    /// Withdraws the record of an outcome until the trial's files are stored.
    pub fn mark_unpublished(&mut self, outcome: &Outcome) {
        if let Some(record) = self.records.get_mut(&outcome.fence) {
            record.exit = None;
        }
        self.unpublished.insert(outcome.fence, outcome.clone());
    }

    pub fn mark_published(&mut self, outcome: &Outcome) {
        self.unpublished.remove(&outcome.fence);
        if let Some(record) = self.records.get_mut(&outcome.fence) {
            record.exit = Some(outcome.clone());
        }
    }

    pub fn forget(&mut self, fences: &[Fence]) {
        for fence in fences.iter() {
            self.unpublished.remove(fence);
            self.records.remove(fence);
        }
    }

    /// Advances to `now`.
    pub fn advance(&mut self, now: BootTime, random: &mut Random) {
        if self.deadline.is_some_and(|at| at <= now) {
            let late = self
                .processes
                .values_mut()
                .filter(|process| process.has_deadline());
            for process in late {
                // The supervisor reports a process that it killed itself, so there is no outcome.
                process.stopped = Some(StopCause::NotLeased);
                process.is_overdue = true;
                let ends_at = now + Span::from_millis(random.pick(&[1, 100, 2_500]));
                process.ends_at = process.ends_at.min(ends_at);
            }
        }

        self.orphans.retain(|process| process.ends_at > now);
        let is_due = |process: &Process| process.ends_at <= now;
        let ended: Vec<Fence> = self
            .processes
            .iter()
            .filter(|(_, process)| is_due(process))
            .map(|(fence, _)| *fence)
            .collect();
        for (fence, process) in &mut self.processes {
            let is_unread = process.started_at.is_none() && process.stopped.is_none();
            if is_unread && !self.is_daemon_down && random.chance(2, 3) {
                process.started_at = Some(now);
                if process.guarantees.at_most_once {
                    let attempt = (process.run, process.path.clone(), process.attempt);
                    self.at_most_once_starts.push((attempt, *fence));
                }
                self.events.push(AgentInput::ProcessStarted {
                    fence: *fence,
                    at: wall_time(now),
                });
            }
        }

        for fence in ended {
            let Some(process) = self.processes.remove(&fence) else {
                continue;
            };
            if process.program.is_some() && process.stopped.is_none() {
                self.step_program(fence, process, now, random);
            } else {
                self.on_exit(fence, process, now, random);
            }
        }
    }

    fn step_program(
        &mut self,
        fence: Fence,
        mut process: Process,
        now: BootTime,
        random: &mut Random,
    ) {
        let step = match &mut process.program {
            Some(program) if process.started_at.is_some() => program.step(&mut self.events, random),
            _ => ProgramStep::Continue,
        };
        let mut outcome = outcome(
            fence,
            TrialStatus::Succeeded,
            process.started_at.unwrap_or(now),
        );
        match step {
            ProgramStep::Continue => {
                process.ends_at = now + Span::from_millis(random.pick(&[5, 100, 2_000]));
                self.processes.insert(fence, process);
                return;
            }
            ProgramStep::Succeed(outputs) => outcome.outputs = outputs,
            ProgramStep::Fail => outcome.status = TrialStatus::Failed(ExitReason::Code(1)),
        }
        if let Some(record) = self.records.get_mut(&fence) {
            record.exit = Some(outcome.clone());
        }
        self.events.push(AgentInput::ProcessEnded(outcome));
    }

    pub fn on_progress(&mut self, progress: StepProgress) {
        if let Some(process) = self.processes.get_mut(&progress.fence)
            && let Some(program) = &mut process.program
        {
            program.on_progress(progress);
        }
    }

    fn on_exit(&mut self, fence: Fence, process: Process, now: BootTime, random: &mut Random) {
        if process.stopped.is_some() && process.started_at.is_none() && random.chance(1, 2) {
            self.events.push(AgentInput::ProcessNotStarted { fence });
            return;
        }
        if process.guarantees.at_most_once && process.started_at.is_none() {
            self.at_most_once_starts
                .push(((process.run, process.path, process.attempt), fence));
        }

        let is_own_kill = process.stopped == Some(StopCause::NotLeased);
        if process.is_overdue || (is_own_kill && random.chance(1, 2)) {
            self.events.push(AgentInput::ProcessStopped { fence });
            return;
        }

        let ending = match process.stopped {
            None if self.is_broken || random.chance(1, 8) => {
                TrialStatus::Failed(ExitReason::Code(1))
            }
            None => TrialStatus::Succeeded,
            Some(_) if process.program.is_some() => TrialStatus::Failed(ExitReason::Signal(15)),
            Some(_) => random.pick(&[
                TrialStatus::Failed(ExitReason::Signal(15)),
                TrialStatus::Failed(ExitReason::Signal(9)),
                TrialStatus::Succeeded,
            ]),
        };

        let mut outcome = outcome(fence, ending, process.started_at.unwrap_or(now));
        outcome.outputs = self.draw_outputs(random);
        if process.stopped.is_none()
            && let Some(record) = self.records.get_mut(&fence)
        {
            record.exit = Some(outcome.clone());
        }
        self.events.push(AgentInput::ProcessEnded(outcome));
    }

    fn draw_outputs(&self, random: &mut Random) -> Vec<OutputValue> {
        let mut written: Vec<&str> = Vec::new();
        for &name in self.profile.output_names {
            if random.chance(1, 3) {
                written.push(name);
            }
        }
        let output = |name: &str| {
            let value = random.pick(&["[1, 2]", "[]", "\"a value of some length\"", "7"]);
            let way = random.pick(&[OutputSource::File, OutputSource::Variable]);
            OutputValue {
                name: name.into(),
                value: Value::infer(value),
                source: way,
            }
        };
        written.into_iter().map(output).collect()
    }

    /// The next time at which a process changes.
    pub fn wakes_at(&self) -> Option<BootTime> {
        let all = self.processes.values().chain(&self.orphans);
        let next_exit = all.map(|process| process.ends_at).min();
        let has_deadline = self.processes.values().any(Process::has_deadline);
        let deadline = has_deadline.then_some(self.deadline);
        next_exit.into_iter().chain(deadline.flatten()).min()
    }

    /// Kills the daemon. Undelivered events and processes that have not started are lost.
    pub fn crash_daemon(&mut self) {
        self.events.clear();
        self.is_daemon_down = true;
        self.processes
            .retain(|_, process| process.started_at.is_some());
        for process in self.processes.values_mut() {
            if let Some(program) = &mut process.program {
                program.reconnect();
            }
        }
    }

    /// Ends the supervisor. Guards kill exclusive processes, and the others live on. The host's
    /// records stay.
    pub fn crash_supervisor(&mut self) {
        self.events.clear();
        let is_guarded = |process: &Process| process.guarantees.exclusive;
        let processes = std::mem::take(&mut self.processes).into_values();
        let survivors =
            processes.filter(|process| process.started_at.is_some() && !is_guarded(process));
        self.orphans.extend(survivors);
        self.deadline = None;
        self.unpublished.clear();
    }

    /// Starts a daemon, which kills the processes of an older supervisor.
    pub fn start_daemon(&mut self) {
        self.orphans.clear();
        self.events.extend(
            self.unpublished
                .values()
                .cloned()
                .map(AgentInput::ProcessEnded),
        );
        self.is_daemon_down = false;
    }

    /// True if the supervisor has not read all requests yet.
    pub fn has_unread_requests(&self) -> bool {
        self.processes
            .values()
            .any(|process| process.started_at.is_none())
    }

    /// Ends everything on the host. The last records may be lost.
    pub fn lose_power(&mut self, random: &mut Random) {
        self.crash_supervisor();
        self.orphans.clear();
        for record in self.records.values_mut() {
            if random.chance(1, 2) {
                record.exit = None;
            }
        }
        let survives = |record: &Record, random: &mut Random| {
            record.is_synced || record.exit.is_some() || random.chance(1, 2)
        };
        self.records.retain(|_, record| survives(record, random));
    }

    /// Ends a worker inside its coordinator's process. Only its records are left.
    pub fn crash_with_coordinator(&mut self, is_power_loss: bool, random: &mut Random) {
        if is_power_loss {
            self.lose_power(random);
        }
        self.crash_supervisor();
        self.orphans.clear();
    }

    /// Copies the records of another host.
    pub fn copy_records_from(&mut self, other: &Executor) {
        self.records = other.records.clone();
    }

    /// Returns what a new daemon finds.
    pub fn recover(&self) -> Vec<RecoveredLease> {
        let records = self.records.iter().map(|(fence, record)| {
            let state = match (&record.exit, self.processes.get(fence)) {
                (Some(outcome), _) => RecoveredState::Finished(outcome.clone()),
                // An unread request is listed as gone.
                (None, Some(process)) if process.started_at.is_none() => {
                    RecoveredState::Gone { started: false }
                }
                (None, Some(process)) => RecoveredState::Running {
                    stopping: process.stopped,
                },
                (None, None) if self.is_unpublished(*fence) => {
                    RecoveredState::Running { stopping: None }
                }
                (None, None) => RecoveredState::Gone { started: true },
            };

            let run = record.run;
            let path = record.path.clone();
            let cpu_millis = record.cpu_millis;
            RecoveredLease {
                fence: *fence,
                tenant: Default::default(),
                run,
                path,
                cpu_millis,
                sequential_process: record.sequential_process,
                state,
            }
        });
        records.collect()
    }

    pub fn is_idle(&self) -> bool {
        self.processes.is_empty() && self.events.is_empty()
    }

    pub fn has_no_records(&self) -> bool {
        self.records.is_empty()
    }
}

pub fn wall_time(boot: BootTime) -> WallTime {
    WallTime(1_700_000_000_000_000 + boot.0 as i64)
}

pub fn outcome(fence: Fence, ending: TrialStatus, started_at: BootTime) -> Outcome {
    Outcome {
        fence,
        status: ending,
        started_at: wall_time(started_at),
        duration: Span::from_millis(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

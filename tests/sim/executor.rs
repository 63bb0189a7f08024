//! Simulated processes of one host: they run for a while and exit, or are killed on request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::ExecutionGuarantees;
use dagmar_common::ids::{Fence, RunNo};
use dagmar_common::lease::{Ending, ExitReason, Outcome, OutputValue, OutputWay, Start};
use dagmar_common::time::{BootTime, Span, WallTime};
use dagmar_common::value::Value;
use dagmar_worker_core::{AgentInput, RecoveredLease, RecoveredState, Stop};

use crate::random::Random;

/// A process, from its request until the daemon has learned of its exit.
#[derive(Clone, Debug)]
struct Process {
    run: RunNo,
    path: Arc<str>,
    attempt: u32,
    care: ExecutionGuarantees,
    began: Option<BootTime>,
    ends: BootTime,
    stopped: Option<Stop>,
    /// True if it was stopped at its deadline, without a request of the daemon.
    overdue: bool,
}

/// The record of one fence on the host's disk.
#[derive(Clone, Debug)]
struct Record {
    run: RunNo,
    path: Arc<str>,
    cpu_millis: u32,
    /// True if the record was synced before the start.
    is_synced: bool,
    exit: Option<Outcome>,
}

/// The supervisor, its processes, and the host's records. All of them outlive the daemon.
#[derive(Debug, Default)]
pub struct Executor {
    processes: BTreeMap<Fence, Process>,
    /// Processes of a dead supervisor; the next daemon kills them before it does anything else.
    orphans: Vec<Process>,
    records: BTreeMap<Fence, Record>,
    /// Outcomes that count only once their trial's files are stored. They are redelivered to each
    /// new daemon.
    unpublished: BTreeMap<Fence, Outcome>,
    /// True while no daemon is running.
    is_alone: bool,
    /// Every fence that ever got a process on this host.
    spawned: BTreeSet<Fence>,
    /// Events not yet delivered to the daemon.
    pub events: Vec<AgentInput>,
    /// How long processes take, and which outputs they may write.
    pub habits: ProcessProfile,
    /// The time at which the supervisor stops exclusive processes.
    deadline: Option<BootTime>,
    /// True in the process of the only coordinator, where no deadline applies.
    pub is_endless: bool,
    /// Processes of at-most-once trials since the last check.
    pub ran_once: Vec<(Attempt, Fence)>,
}

/// Run, path and attempt; each has one outcome.
pub type Attempt = (RunNo, Arc<str>, u32);

#[derive(Clone, Copy, Debug)]
pub struct ProcessProfile {
    pub millis: &'static [u64],
    pub writes: &'static [&'static str],
}

impl Default for ProcessProfile {
    fn default() -> Self {
        ProcessProfile { millis: &[1, 20, 400, 3_000, 20_000], writes: &[] }
    }
}

impl Executor {
    pub fn run(&mut self, start: Start, now: BootTime, random: &mut Random) {
        let (run, path) = (start.name.run, start.name.path.clone());
        let cpu_millis = start.task.resources.cpu_millis;
        let is_synced = start.task.care != ExecutionGuarantees::default();
        let record = Record { run, path: path.clone(), cpu_millis, is_synced, exit: None };
        self.records.insert(start.fence, record);
        let lasts = random.pick(self.habits.millis) + random.below(50) as u64;
        let ends = now + Span::from_millis(lasts);
        let (attempt, care) = (start.name.attempt, start.task.care);
        let process =
            Process { run, path, attempt, care, began: None, ends, stopped: None, overdue: false };
        let twin =
            self.processes.values().find(|other| (other.run, &other.path) == (run, &process.path));
        assert!(twin.is_none(), "{} of {run} begins beside an older process of it", process.path);
        assert!(self.spawned.insert(start.fence), "fence {} is started twice", start.fence);
        let has_time = self.deadline.is_some_and(|at| now + Span::from_secs(1) <= at);
        let is_late = care.exclusive && !self.is_endless && !has_time;
        if is_late || random.chance(1, 40) {
            self.events.push(AgentInput::ProcessNotStarted { fence: start.fence });
            return;
        }
        self.processes.insert(start.fence, process);
    }

    pub fn stop(&mut self, fence: Fence, why: Stop, now: BootTime, random: &mut Random) {
        let Some(process) = self.processes.get_mut(&fence) else { return };
        process.stopped = Some(why);
        let ends = now + Span::from_millis(random.pick(&[1, 100, 2_500]));
        process.ends = process.ends.min(ends);
    }

    /// Lets exclusive processes take longer, so that they reach their deadline.
    pub fn linger(&mut self, span: Span) {
        self.lengthen(span, |process| process.care.exclusive);
    }

    /// Lets all processes take longer.
    pub fn all_linger(&mut self, span: Span) {
        self.lengthen(span, |_| true);
    }

    fn lengthen(&mut self, span: Span, which: fn(&Process) -> bool) {
        let all = self.processes.values_mut().chain(&mut self.orphans);
        let runs = |process: &&mut Process| which(process) && process.stopped.is_none();
        all.filter(runs).for_each(|process| process.ends = process.ends + span);
    }

    pub fn holds(&mut self, deadline: BootTime) {
        self.deadline = self.deadline.max(Some(deadline));
    }

    /// Run and path of each exclusive trial with a process on this host, for the checker.
    pub fn exclusive(&self) -> impl Iterator<Item = (RunNo, &Arc<str>)> {
        let all = self.processes.values().chain(&self.orphans);
        let exclusive = all.filter(|process| process.care.exclusive);
        exclusive.map(|process| (process.run, &process.path))
    }

    pub fn runs_exclusive(&self) -> bool {
        let runs = |process: &Process| process.care.exclusive && process.began.is_some();
        self.processes.values().any(runs)
    }

    /// Whether files of this trial may have to be stored: it ended by itself.
    pub fn may_publish(&self, fence: Fence) -> bool {
        self.records.get(&fence).is_some_and(|record| record.exit.is_some())
    }

    pub fn is_unpublished(&self, fence: Fence) -> bool {
        self.unpublished.contains_key(&fence)
    }

    /// Withdraws the record of an outcome until the trial's files are stored.
    pub fn ends_unpublished(&mut self, outcome: &Outcome) {
        if let Some(record) = self.records.get_mut(&outcome.fence) {
            record.exit = None;
        }
        self.unpublished.insert(outcome.fence, outcome.clone());
    }

    pub fn published(&mut self, outcome: &Outcome) {
        self.unpublished.remove(&outcome.fence);
        if let Some(record) = self.records.get_mut(&outcome.fence) {
            record.exit = Some(outcome.clone());
        }
    }

    pub fn forget(&mut self, fences: &[Fence]) {
        fences.iter().for_each(|fence| {
            self.unpublished.remove(fence);
            self.records.remove(fence);
        });
    }

    /// Advances to `now`.
    pub fn advance(&mut self, now: BootTime, random: &mut Random) {
        if self.deadline.is_some_and(|at| at <= now) {
            let late = self.processes.values_mut().filter(|process| process.care.exclusive);
            for process in late.filter(|process| process.stopped != Some(Stop::NotLeased)) {
                // The supervisor reports a process that it killed itself, so there is no outcome.
                process.stopped = Some(Stop::NotLeased);
                process.overdue = true;
                let ends = now + Span::from_millis(random.pick(&[1, 100, 2_500]));
                process.ends = process.ends.min(ends);
            }
        }
        self.orphans.retain(|process| process.ends > now);
        let due = |process: &Process| process.ends <= now;
        let ended: Vec<Fence> = self
            .processes
            .iter()
            .filter(|(_, process)| due(process))
            .map(|(fence, _)| *fence)
            .collect();
        for (fence, process) in &mut self.processes {
            let is_unread = process.began.is_none() && process.stopped.is_none();
            if is_unread && !self.is_alone && random.chance(2, 3) {
                process.began = Some(now);
                if process.care.once {
                    let attempt = (process.run, process.path.clone(), process.attempt);
                    self.ran_once.push((attempt, *fence));
                }
                self.events.push(AgentInput::ProcessStarted { fence: *fence, at: wall(now) });
            }
        }
        for fence in ended {
            let Some(process) = self.processes.remove(&fence) else { continue };
            self.ends(fence, process, now, random);
        }
    }

    fn ends(&mut self, fence: Fence, process: Process, now: BootTime, random: &mut Random) {
        if process.stopped.is_some() && process.began.is_none() && random.chance(1, 2) {
            self.events.push(AgentInput::ProcessNotStarted { fence });
            return;
        }
        if process.care.once && process.began.is_none() {
            self.ran_once.push(((process.run, process.path, process.attempt), fence));
        }
        let is_ours = process.stopped == Some(Stop::NotLeased);
        if process.overdue || is_ours && random.chance(1, 2) {
            self.events.push(AgentInput::ProcessStopped { fence });
            return;
        }
        let ending = match process.stopped {
            None if random.chance(1, 8) => Ending::Failed(ExitReason::Code(1)),
            None => Ending::Succeeded,
            Some(_) => random.pick(&[
                Ending::Failed(ExitReason::Signal(15)),
                Ending::Failed(ExitReason::Signal(9)),
                Ending::Succeeded,
            ]),
        };
        let mut outcome = outcome(fence, ending, process.began.unwrap_or(now));
        outcome.outputs = self.outputs(random);
        if process.stopped.is_none()
            && let Some(record) = self.records.get_mut(&fence)
        {
            record.exit = Some(outcome.clone());
        }
        self.events.push(AgentInput::ProcessEnded(outcome));
    }

    fn outputs(&self, random: &mut Random) -> Vec<OutputValue> {
        let written = self.habits.writes.iter().filter(|_| random.chance(1, 3));
        let written: Vec<&str> = written.copied().collect();
        let output = |name: &str| {
            let value = random.pick(&["[1, 2]", "[]", "\"a value of some length\"", "7"]);
            let way = random.pick(&[OutputWay::File, OutputWay::Variable]);
            OutputValue { name: name.into(), value: Value::infer(value), way }
        };
        written.into_iter().map(output).collect()
    }

    /// The next time at which a process changes.
    pub fn wakes_at(&self) -> Option<BootTime> {
        let all = self.processes.values().chain(&self.orphans);
        let ends = all.map(|process| process.ends).min();
        let mut exclusive = self.processes.values().filter(|process| process.care.exclusive);
        let is_held = exclusive.any(|process| !process.overdue);
        let deadline = is_held.then_some(self.deadline);
        ends.into_iter().chain(deadline.flatten()).min()
    }

    /// Kills the daemon. Undelivered events and processes that have not started are lost.
    pub fn daemon_dies(&mut self) {
        self.events.clear();
        self.is_alone = true;
        self.processes.retain(|_, process| process.began.is_some());
    }

    /// Ends the supervisor. Guards kill exclusive processes, and the others live on. The host's
    /// records stay.
    pub fn supervisor_dies(&mut self) {
        self.events.clear();
        let is_guarded = |process: &Process| process.care.exclusive;
        let processes = std::mem::take(&mut self.processes).into_values();
        let live_on = processes.filter(|process| process.began.is_some() && !is_guarded(process));
        self.orphans.extend(live_on);
        self.deadline = None;
        self.unpublished.clear();
    }

    /// Starts a daemon, which kills the processes of an older supervisor.
    pub fn daemon_starts(&mut self) {
        self.orphans.clear();
        self.events.extend(self.unpublished.values().cloned().map(AgentInput::ProcessEnded));
        self.is_alone = false;
    }

    /// True if the supervisor has not read all requests yet.
    pub fn has_unread(&self) -> bool {
        self.processes.values().any(|process| process.began.is_none())
    }

    /// Ends everything on the host. The last records may be lost.
    pub fn loses_power(&mut self, random: &mut Random) {
        self.supervisor_dies();
        self.orphans.clear();
        for record in self.records.values_mut().filter(|_| random.chance(1, 2)) {
            record.exit = None;
        }
        let stays = |record: &Record, random: &mut Random| {
            record.is_synced || record.exit.is_some() || random.chance(1, 2)
        };
        self.records.retain(|_, record| stays(record, random));
    }

    /// Ends a worker inside its coordinator's process. Only its records are left.
    pub fn ends_with_all(&mut self, power: bool, random: &mut Random) {
        if power {
            self.loses_power(random);
        }
        self.supervisor_dies();
        self.orphans.clear();
    }

    /// Copies the records of another host.
    pub fn copies(&mut self, other: &Executor) {
        self.records = other.records.clone();
    }

    /// Returns what a new daemon finds.
    pub fn found(&self) -> Vec<RecoveredLease> {
        let records = self.records.iter().map(|(fence, record)| {
            let state = match (&record.exit, self.processes.get(fence)) {
                (Some(outcome), _) => RecoveredState::Finished(outcome.clone()),
                // An unread request is listed as gone.
                (None, Some(process)) if process.began.is_none() => {
                    RecoveredState::Gone { started: false }
                }
                (None, Some(process)) => RecoveredState::Running { stopping: process.stopped },
                (None, None) if self.is_unpublished(*fence) => {
                    RecoveredState::Running { stopping: None }
                }
                (None, None) => RecoveredState::Gone { started: true },
            };
            let (run, path, cpu_millis) = (record.run, record.path.clone(), record.cpu_millis);
            RecoveredLease { fence: *fence, run, path, cpu_millis, state }
        });
        records.collect()
    }

    pub fn is_idle(&self) -> bool {
        self.processes.is_empty() && self.events.is_empty()
    }

    pub fn remembers_nothing(&self) -> bool {
        self.records.is_empty()
    }
}

pub fn wall(boot: BootTime) -> WallTime {
    WallTime(1_700_000_000_000_000 + boot.0 as i64)
}

pub fn outcome(fence: Fence, ending: Ending, began: BootTime) -> Outcome {
    Outcome {
        fence,
        ending,
        began: wall(began),
        took: Span::from_millis(1),
        outputs: Vec::new(),
        log: None,
        last_lines: "".into(),
    }
}

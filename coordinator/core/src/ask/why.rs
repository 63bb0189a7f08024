//! Reasons why a run or a step waits: a pure function of the state, equal on every replica.

use std::sync::Arc;

use dagmar_common::graph::{NodeKind, Placement, amount_of, label_of};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo, WorkerNo};
use dagmar_common::record::{NodeStatus, RunStatus};
use dagmar_common::time::{LogTime, Span};

use super::RunningTrials;
use crate::schedule::Class;
use crate::state::State;
use crate::state::node::{NONE, NodeFlags};
use crate::state::run::{RunRow, StopReason};
use crate::state::worker::{Readiness, WorkerRow};

/// The maximum number of steps listed for a whole run; the rest are only counted.
const STEPS_NAMED_MAX: usize = 10;

/// One reason why a run or a step is not progressing, or what it is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    NoSuchRun,
    NoSuchStep,
    RunEnded {
        status: RunStatus,
    },
    /// The run was cancelled, or its time limit passed; running steps are being stopped.
    RunStopping {
        why: Arc<str>,
    },
    RunPaused {
        by: Arc<str>,
    },
    Ended {
        status: NodeStatus,
    },
    WaitsFor {
        step: Arc<str>,
        status: NodeStatus,
    },
    /// The step's item of the map has no frame yet.
    ItemWaits {
        each: &'static str,
        open: u32,
        next: u32,
    },
    Backoff {
        until: LogTime,
        attempt: u32,
    },
    Running {
        worker: Arc<str>,
        attempt: u32,
        granted: LogIndex,
        /// False while the trial waits on its worker for CPUs.
        has_begun: bool,
        /// The step is `idempotent: false`: it is never started twice.
        is_once: bool,
        /// Bytes of its inputs that the worker had already, as far as is known.
        near: u64,
        /// Set while the worker is disconnected.
        away_since: Option<LogTime>,
    },
    /// The step waits for an approval.
    Approval {
        /// The question, and the command that answers it.
        question: Arc<str>,
    },
    /// The step waits for its mutex.
    Mutex {
        name: Arc<str>,
        attempt: u32,
        /// The trial that holds it, as `RUN/STEP`; None if that is one of another coordinator.
        holder: Option<Arc<str>>,
    },
    /// A composite whose items are running.
    Items {
        /// The word for one of them: item, branch or iteration.
        each: &'static str,
        open: u32,
        ended: u32,
        failed: u32,
        count: u32,
    },
    /// The step is ready and no worker takes it: its requirements, and what each worker lacks.
    Needs {
        cpu_millis: u32,
        placement: Placement,
        workers: Vec<(Arc<str>, UnschedulableReason)>,
    },
    /// Steps of the same run that became ready earlier.
    Behind {
        ready: u32,
    },
    /// Runs that are served first: they have fewer leases, or the same number and are older.
    BehindRuns {
        runs: u32,
    },
    /// The agenda has not reached the step yet; the next entry continues it.
    Agenda,
    /// A reason of one step, in an answer about a whole run.
    Step {
        path: Arc<str>,
        reason: Box<Reason>,
    },
    /// The number of steps that the answer leaves out.
    MoreSteps {
        count: u64,
    },
}

/// Why one worker does not take a trial now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnschedulableReason {
    Suspended {
        since: LogTime,
    },
    Lost,
    /// The worker is being drained: it finishes its leases and gets no more.
    Draining,
    Unhealthy {
        reason: Arc<str>,
    },
    /// The step has failed on this worker, and waits for another one until this time.
    Avoided {
        until: LogTime,
    },
    /// The worker is too small even when idle.
    TooSmall {
        cpu_millis: u32,
    },
    Busy {
        free: u64,
    },
    /// The worker has too little of a resource, even when idle.
    TooLittle {
        name: String,
        amount: u64,
    },
    /// Other trials occupy the resource.
    Taken {
        name: String,
        free: u64,
    },
    /// The worker has another value of this label, or no such label.
    OtherLabel {
        key: String,
        value: Option<String>,
    },
    /// An external scheduler terminates the worker before the trial's time limit.
    Leaves {
        left: Span,
    },
    /// The worker is reserved for a trial that has waited too long.
    Reserved,
    /// The worker lacks nothing: the next entry grants the lease.
    Nothing,
}

/// The replicated state, and the trials that one leader knows to be running.
type Facts<'a> = (&'a State, &'a RunningTrials);

/// The reasons why `run`, or its step at `path`, is not progressing. Whether a trial has started is
/// only as current as `begun`.
pub fn why(state: &State, begun: &RunningTrials, run: RunNo, path: Option<&str>) -> Vec<Reason> {
    let Some(slot) = state.runs.slot(run) else { return vec![Reason::NoSuchRun] };
    let row = state.runs.get(slot);
    if !row.is_live() {
        return vec![Reason::RunEnded { status: row.status }];
    }
    let mut reasons = Vec::new();
    if let Some(stop) = &row.stop {
        let why = match stop {
            StopReason::Cancelled { reason } => reason.clone(),
            StopReason::TimeLimit => "time limit".into(),
        };
        reasons.push(Reason::RunStopping { why });
    } else if let Some(by) = &row.paused {
        reasons.push(Reason::RunPaused { by: by.clone() });
    }
    match path.map(|path| find(row, path)) {
        None => of_run((state, begun), row, &mut reasons),
        Some(None) => reasons.push(Reason::NoSuchStep),
        Some(Some(Found::Row(at))) => of_node((state, begun), row, at, &mut reasons),
        Some(Some(Found::Past { status })) => reasons.push(Reason::Ended { status }),
        Some(Some(Found::Unopened { group })) => {
            let group = row.groups.get(group);
            let each = row.frame_noun(group);
            reasons.push(Reason::ItemWaits { each, open: group.open, next: group.next });
        }
    }
    reasons
}

/// Reasons of the steps that wait for something other than another step.
fn of_run(facts: Facts<'_>, run: &RunRow, reasons: &mut Vec<Reason>) {
    let (mut named, mut more) = (0, 0);
    for frame in run.frames.iter().filter(|frame| !frame.is_free() && frame.left > 0) {
        let section = run.graph.graph.section(frame.section);
        for no in section.nodes() {
            let row = frame.row(no);
            let node = run.nodes.get(row);
            let is_waiting = node.status == NodeStatus::Waiting
                && !node.flags.has(NodeFlags::BACKOFF)
                && run.approval(row).is_none();
            if is_waiting || node.status.has_ended() {
                continue;
            }
            if named == STEPS_NAMED_MAX {
                more += 1;
                continue;
            }
            named += 1;
            let path: Arc<str> = path_of(run, row).into();
            let mut own = Vec::new();
            of_node(facts, run, row, &mut own);
            let steps = own.into_iter();
            reasons.extend(
                steps.map(|reason| Reason::Step { path: path.clone(), reason: Box::new(reason) }),
            );
        }
    }
    if more > 0 {
        reasons.push(Reason::MoreSteps { count: more });
    }
    if !run.agenda.is_empty() {
        reasons.push(Reason::Agenda);
    }
}

fn of_node((state, begun): Facts<'_>, run: &RunRow, row: u32, reasons: &mut Vec<Reason>) {
    let node = run.nodes.get(row);
    let attempt = run.earlier_attempts(row) + u32::from(node.failed) + 1;
    match node.status {
        NodeStatus::Waiting if node.flags.has(NodeFlags::BACKOFF) => {
            let until = state.timers.rows.get(node.link).deadline;
            reasons.push(Reason::Backoff { until, attempt });
        }
        NodeStatus::Waiting => match run.approval(row) {
            Some(_) => {
                reasons.push(Reason::Approval { question: run.approval_prompt(row).into() });
            }
            None => waits_for(begun, run, row, reasons),
        },
        NodeStatus::Ready => ready(state, run, row, reasons),
        NodeStatus::Leased if run.task_of(row).is_some() => {
            let Some(lease) = state.leases.live(Fence(node.fence)) else { return };
            let has_begun = begun.has(Fence(node.fence));
            let task = run.task_of(row).map(|task| &run.graph.tasks[task.0 as usize]);
            if let Some(name) = task.and_then(|task| task.mutex.as_deref()).filter(|_| !has_begun) {
                return reasons.push(Reason::Mutex { name: name.into(), attempt, holder: None });
            }
            let worker = state.workers.get(lease.worker);
            reasons.push(Reason::Running {
                worker: worker.name.clone(),
                away_since: worker.away_since(state.leader_epoch),
                attempt,
                granted: LogIndex(lease.granted),
                has_begun,
                near: state.local_input_bytes(run, row, (lease.worker, LogIndex(lease.granted))),
                is_once: state.schedule.classes[lease.class as usize].care.once,
            });
        }
        NodeStatus::Leased if run.groups.get(node.link).reduces => {
            let mut frames = run.frames.iter();
            let reducer = frames.find(|frame| !frame.is_free() && frame.group == node.link);
            reasons.extend(reducer.map(|frame| Reason::WaitsFor {
                step: path_of(run, frame.first).into(),
                status: run.nodes.get(frame.first).status,
            }));
        }
        NodeStatus::Leased => {
            let group = run.groups.get(node.link);
            let (open, ended, failed, count) =
                (group.open, group.ended, group.failed, group.frames());
            let each = run.frame_noun(group);
            reasons.push(Reason::Items { each, open, ended, failed, count });
        }
        status => reasons.push(Reason::Ended { status }),
    }
}

/// Adds the steps before this one that have not ended.
fn waits_for(begun: &RunningTrials, run: &RunRow, row: u32, reasons: &mut Vec<Reason>) {
    let frame = run.frames.get(run.nodes.get(row).frame);
    let (section, no) = (run.graph.graph.section(frame.section), frame.node(row));
    let before = reasons.len();
    // A closing step waits for its whole section, without an edge from each step.
    let waits_for_all = run.condition(row).is_some_and(|condition| condition.ends_section);
    let is_before = |from: &NodeNo| {
        let is_step = !section.kind(*from).is_terminal() && *from != no;
        section.edges(*from).targets.contains(&no)
            || (waits_for_all && is_step && run.closing(frame.row(*from)).is_none())
    };
    for from in section.nodes().filter(is_before) {
        if waits_for_all && reasons.len() - before == STEPS_NAMED_MAX {
            break;
        }
        let node = run.nodes.get(frame.row(from));
        if !node.status.has_ended() {
            let is_idle = run.task_of(frame.row(from)).is_some() && !begun.has(Fence(node.fence));
            let status = if is_idle { NodeStatus::Waiting } else { node.status };
            let step = path_of(run, frame.row(from)).into();
            reasons.push(Reason::WaitsFor { step, status });
        }
    }
    if reasons.len() == before {
        reasons.push(Reason::Agenda);
    }
}

fn ready(state: &State, run: &RunRow, row: u32, reasons: &mut Vec<Reason>) {
    let Some(task) = run.task_of(row) else { return };
    let queue = &run.queues[run.queue_index(row, task)];
    let class = &state.schedule.classes[queue.class as usize];
    let name = run.graph.tasks[task.0 as usize].mutex.as_deref();
    if let Some(name) = name.filter(|_| !state.schedule.is_free(queue.class, state.log_time())) {
        let attempt = u32::from(run.nodes.get(row).failed) + 1;
        let holder = holder_of(state, class.mutex);
        return reasons.push(Reason::Mutex { name: name.into(), attempt, holder });
    }
    let need = class.need();
    let workers = (0..).map(WorkerNo).zip(&state.workers.rows);
    let workers = workers.filter(|(_, worker)| worker.readiness != Readiness::Removed);
    let lack_of = |number, worker: &WorkerRow| match (
        lack(state, worker, queue.class),
        state.avoids(run, row, queue.class, number),
    ) {
        (UnschedulableReason::Nothing, Some(until)) => UnschedulableReason::Avoided { until },
        (lack, _) => lack,
    };
    let lacks = workers.map(|(no, worker)| (worker.name.clone(), lack_of(no, worker))).collect();
    let placement = class.placement.clone();
    reasons.push(Reason::Needs { cpu_millis: need, placement, workers: lacks });
    let ahead = std::iter::successors(Some(run.nodes.get(row).other), |before| {
        (*before != NONE).then(|| run.nodes.get(*before).other)
    });
    let ahead = ahead.take_while(|before| *before != NONE).count() as u32;
    if ahead > 0 {
        reasons.push(Reason::Behind { ready: ahead });
    }
    let runs = class.waiting.iter().take_while(|head| head.run != run.number).count() as u32;
    if runs > 0 {
        reasons.push(Reason::BehindRuns { runs });
    }
}

fn holder_of(state: &State, mutex: u64) -> Option<Arc<str>> {
    let classes = &state.schedule.classes;
    let mut live = state.leases.iter().filter(|(_, lease)| lease.is_live);
    let (_, lease) = live.find(|(_, lease)| classes[lease.class as usize].mutex == mutex)?;
    let run = state.runs.get(lease.slot);
    Some(format!("{}/{}", run.id, path_of(run, lease.node)).into())
}

pub(super) fn lack(state: &State, worker: &WorkerRow, number: u32) -> UnschedulableReason {
    let (class, now) = (&state.schedule.classes[number as usize], state.log_time());
    if let Some(since) = worker.away_since(state.leader_epoch) {
        UnschedulableReason::Suspended { since }
    } else if !worker.is_ready(state.leader_epoch) {
        UnschedulableReason::Lost
    } else if worker.drains {
        UnschedulableReason::Draining
    } else if let Some(lack) = permanent_lack(class, worker) {
        lack
    } else if let Some(reason) = &worker.unhealthy {
        UnschedulableReason::Unhealthy { reason: reason.clone() }
    } else if let Some(end) = worker.leaves_at().filter(|_| !class.has_time(worker, now)) {
        UnschedulableReason::Leaves { left: Span(end.0.saturating_sub(now.0)) }
    } else if worker.reserved_for.is_some_and(|reserved| reserved != number) {
        UnschedulableReason::Reserved
    } else if let Some((name, _)) =
        class.placement.amounts.iter().find(|(name, need)| worker.free_of(name) < *need)
    {
        UnschedulableReason::Taken { name: name.clone(), free: worker.free_of(name) }
    } else if class.free_slots(worker) == 0
        || worker.ahead != 0
        || worker.leases >= state.ruleset.worker_leases
    {
        UnschedulableReason::Busy { free: worker.free() }
    } else {
        UnschedulableReason::Nothing
    }
}

/// Why a worker cannot run a trial of this class even when idle; None if it can.
fn permanent_lack(class: &Class, worker: &WorkerRow) -> Option<UnschedulableReason> {
    let Placement { amounts, requires, .. } = &class.placement;
    if class.need() > worker.cpu_millis {
        return Some(UnschedulableReason::TooSmall { cpu_millis: worker.cpu_millis });
    }
    let amount = |name: &str| amount_of(&worker.resources, name);
    if let Some((name, _)) = amounts.iter().find(|(name, need)| amount(name) < *need) {
        return Some(UnschedulableReason::TooLittle { name: name.clone(), amount: amount(name) });
    }
    let is_other = |(key, value): &&(String, String)| {
        let required =
            Placement { requires: vec![(key.clone(), value.clone())], ..Placement::default() };
        !required.allows(&worker.labels)
    };
    let (key, _) = requires.iter().find(is_other)?;
    let value = label_of(&worker.labels, key).map(str::to_owned);
    Some(UnschedulableReason::OtherLabel { key: key.clone(), value })
}

impl UnschedulableReason {
    /// Whether the worker could not run the trial even when idle.
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            UnschedulableReason::TooSmall { .. }
                | UnschedulableReason::TooLittle { .. }
                | UnschedulableReason::OtherLabel { .. }
        )
    }
}

/// The tasks of a run that no current worker can ever run: one step per requirement, with what it
/// needs as [`Reason::Needs`].
pub fn misfits(state: &State, run: RunNo) -> Vec<(Arc<str>, Reason)> {
    let Some(slot) = state.runs.slot(run) else { return Vec::new() };
    let run = state.runs.get(slot);
    let here = |worker: &&WorkerRow| worker.readiness != Readiness::Removed;
    let mut found = Vec::new();
    for (index, queue) in run.queues.iter().enumerate() {
        let class = &state.schedule.classes[queue.class as usize];
        let workers = state.workers.rows.iter().filter(here);
        let lacks =
            workers.map(|worker| Some((worker.name.clone(), permanent_lack(class, worker)?)));
        let Some(workers) = lacks.collect::<Option<Vec<_>>>() else { continue };
        let (cpu_millis, placement) = (class.need(), class.placement.clone());
        let step = first_step(run, index as u32).into();
        found.push((step, Reason::Needs { cpu_millis, placement, workers }));
    }
    found
}

/// The path of the first step whose trials wait in this queue.
fn first_step(run: &RunRow, queue: u32) -> String {
    let graph = &run.graph.graph;
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        let uses_queue = |node: &NodeNo| match section.kind(*node) {
            NodeKind::Task(task) => run.queue_of[task.0 as usize] == queue,
            _ => false,
        };
        if let Some(node) = section.nodes().find(uses_queue) {
            return graph.path(number, node, &[]);
        }
    }
    String::new()
}

pub(super) fn path_of(run: &RunRow, row: u32) -> String {
    let frame = run.frames.get(run.nodes.get(row).frame);
    run.graph.graph.path(frame.section, NodeNo(row - frame.first), &frame.indices)
}

pub(crate) enum Found {
    /// The row of a node in an open frame.
    Row(u32),
    /// A node of a frame that has ended.
    Past { status: NodeStatus },
    /// A node of a frame that is not open yet.
    Unopened { group: u32 },
}

/// The rows in which the rest of the path is looked up: an open frame's, or the block of an ended
/// one.
#[derive(Clone, Copy)]
enum Rows {
    Open(u32),
    Past(u32),
}

pub(crate) fn find(run: &RunRow, path: &str) -> Option<Found> {
    let mut parts = path.split('.');
    let mut rows = Rows::Open(run.frames.get(0).first);
    let mut section = SectionNo(0);
    loop {
        let no = run.graph.graph.section(section).find(parts.next()?)?;
        let (group, status) = match rows {
            Rows::Open(first) => {
                let node = run.nodes.get(first + no.0);
                (node.link, node.status)
            }
            Rows::Past(block) => {
                let node = run.past.get(block + no.0);
                (node.group, node.status)
            }
        };
        let Some(key) = parts.next() else {
            return Some(match rows {
                Rows::Open(first) => Found::Row(first + no.0),
                Rows::Past(_) => Found::Past { status },
            });
        };
        let NodeKind::Composite(composite) = run.graph.graph.section(section).kind(no) else {
            return None;
        };
        let composite = run.graph.graph.composite(composite);
        if group == NONE {
            return None;
        }
        let row = run.groups.get(group);
        // A composite runs only one of the sections that were generated for it.
        let mut frames = composite.frames(key).into_iter();
        let (item, body) = frames.find(|(_, body)| !composite.is_written() || *body == row.body)?;
        let is_reducer = composite.reducer() == Some(body);
        if is_reducer && !row.reduces {
            return Some(Found::Unopened { group });
        }
        let item = if is_reducer { row.count - 1 } else { item };
        if item >= row.count {
            return None;
        }
        section = body;
        rows = match item_rows(run, group, item) {
            Some(rows) => rows,
            None => return Some(Found::Unopened { group }),
        };
    }
}

fn item_rows(run: &RunRow, group: u32, item: u32) -> Option<Rows> {
    let mut frames = run.frames.iter().filter(|frame| !frame.is_free() && frame.group == group);
    if let Some(frame) = frames.find(|frame| frame.item == item) {
        return Some(Rows::Open(frame.first));
    }
    let group = run.groups.get(group);
    let past = group.past.iter().find(|past| (past.first..past.first + past.count).contains(&item));
    past.map(|past| Rows::Past(past.block))
}

//! Finds and ends the deadlocks of steps that wait for other steps.
//!
//! A function that awaits its calls, or a producer that waits for its consumers, releases its CPUs.
//! But it keeps its memory, its GPUs and its slot in a pool, and the steps for which it waits may
//! need just those. A producer then continues without waiting. A function cannot, so its call fails.
//!
//! It is not enough that the holder of a resource is waiting, since its own calls may be running.
//! So we start with all waiting steps, and strike out each one that can still progress. Those that
//! remain block each other.
//!
//! Calls fail only in a namespace whose steps block each other by themselves. A cycle through several
//! namespaces is not ended: whichever rule chose the loser, one of them could make it choose another.
//!
//! The check visits all waiting steps, so the scheduler runs it shortly after a change, and not for
//! every log entry. Steps are identified by the fences of their leases. Changing the constants
//! below needs a new rule level, because all replicas must agree on them.

use std::ops::Range;
use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_interpreter::state::node::NodeFlags;
use dagmar_interpreter::state::run::RunRow;
use dagmar_run_log::NodeStatus;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::NodeKind;
use dagmar_types::ids::Fence;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use crate::state::SchedulerState;

const CHECK_DELAY: Span = Span::from_millis(250);
/// Each step that a check visits delays the next check, which bounds their share of the time.
const DELAY_PER_STEP: Span = Span(20);

#[derive(Clone, Copy, Debug, Default)]
pub struct DeadlockCheck {
    pub(crate) due_at: Option<LogTime>,
    /// The number of steps that the last check has visited.
    pub(crate) visited: u64,
}

impl DeadlockCheck {
    /// When the check needs a log entry of its own. Any entry after `due_at` runs it, so it needs
    /// none while entries keep coming.
    pub fn deadline(&self, last_entry_time: LogTime) -> Option<LogTime> {
        Some(self.due_at?.max(last_entry_time + CHECK_DELAY))
    }
}

/// Identifies a ready queue by the index of its run in the run table, and its scheduling class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId {
    pub(crate) run_index: u32,
    pub(crate) class: ClassNo,
}

/// A waiting step, and the steps in progress among its calls or consumers, at any depth and also in
/// their child runs.
#[derive(Default)]
pub(super) struct Waiter {
    pub(crate) is_producer: bool,
    /// The rows of the steps that wait for a lease.
    pub(crate) ready: SortedMap<QueueId, Vec<u32>>,
    /// The steps that wait for other steps in turn.
    pub(crate) waiting: Vec<Fence>,
    /// Whether any step runs, or waits for something else, such as a time or an approval.
    has_active_step: bool,
    visited: u64,
}

pub(super) type Waiters = SortedMap<Fence, Waiter>;

impl SchedulerState {
    /// Runs the check if it is due, and otherwise plans one if this entry may have caused a deadlock.
    pub(super) fn watch_for_deadlocks(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        let placer = &mut self.placer;
        let check = &mut placer.deadlock_check;
        if placer.waiting_leases.is_empty() {
            *check = DeadlockCheck::default();
        } else if check.due_at.is_some_and(|at| at <= entry.now) {
            self.end_deadlocks(entry, out);
            self.catch_up();
        } else {
            let delay = Span(CHECK_DELAY.0 + DELAY_PER_STEP.0 * check.visited);
            let soon = entry.now + delay;
            check.due_at = Some(check.due_at.map_or(soon, |planned| planned.min(soon)));
        }
    }

    /// Resolves the current deadlocks, and schedules the next check if time alone can cause one.
    fn end_deadlocks(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        let mut waiters = self.list_waiters();
        self.placer.deadlock_check = DeadlockCheck {
            due_at: ready_classes(waiters.values())
                .into_iter()
                .filter_map(|class| self.may_be_blocked_at(class))
                .min(),
            visited: waiters.values().map(|waiter| waiter.visited).sum(),
        };

        // A step that blocks its own work by itself need not wait until its other work has ended.
        let mut relieved = SortedSet::new();
        for (fence, waiter) in &waiters {
            if self.holds_more_than_cpus(*fence)
                && self.unblock(*fence, waiter, &SortedSet::from([*fence]), entry, out)
            {
                relieved.insert(*fence);
            }
        }
        waiters.retain(|fence, _| !relieved.contains(fence));

        for fence in self.stranded_by_drain(&waiters) {
            self.evict(fence, out);
            waiters.remove(&fence);
        }

        // Letting producers continue harms nobody, so calls fail only if that is not enough.
        let stuck = self.stuck_among(idle_among(&waiters), &waiters);
        for fence in &stuck {
            if waiters[fence].is_producer {
                self.let_producer_continue(*fence, entry, out);
            }
        }
        waiters.retain(|fence, waiter| stuck.contains(fence) && !waiter.is_producer);

        for (_, own) in self.by_namespace(&idle_among(&waiters)) {
            let stuck = self.stuck_among(own, &waiters);
            self.fail_youngest(&stuck, &waiters, entry, out);
        }
    }

    /// Fails the blocked calls of one of the `stuck` functions.
    ///
    /// Functions that hold a needed resource are preferred, because only their end frees the others.
    /// Among them, the youngest has the least work to lose.
    fn fail_youngest(
        &mut self,
        stuck: &SortedSet<Fence>,
        waiters: &Waiters,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let culprits = self.culprits(stuck, waiters);
        let mut youngest_first: Vec<Fence> = stuck.iter().rev().copied().collect();
        youngest_first.sort_by_key(|fence| !culprits.contains(fence));
        for fence in youngest_first {
            if self.unblock(fence, &waiters[&fence], stuck, entry, out) {
                return;
            }
        }
    }

    /// The `stuck` functions that hold something that the calls of any of them need.
    fn culprits(&self, stuck: &SortedSet<Fence>, waiters: &Waiters) -> SortedSet<Fence> {
        ready_classes(stuck.iter().map(|fence| &waiters[fence]))
            .into_iter()
            .filter_map(|class| self.blockage(class, stuck))
            .flat_map(|blockage| blockage.holders)
            .collect()
    }

    fn by_namespace(&self, fences: &SortedSet<Fence>) -> SortedMap<Namespace, SortedSet<Fence>> {
        let mut groups: SortedMap<Namespace, SortedSet<Fence>> = SortedMap::new();
        for (fence, class) in self.classes_of(fences.iter()) {
            let group = groups.entry(class.namespace.clone()).or_default();
            group.insert(fence);
        }
        groups
    }

    /// The functions on drained workers whose calls no other worker can take. The drain would wait
    /// for such a function, and the function for the end of the drain.
    fn stranded_by_drain(&self, waiters: &Waiters) -> Vec<Fence> {
        let idle = idle_among(waiters);
        let mut stranded = Vec::from_iter(idle.iter().copied());
        stranded.retain(|fence| !waiters[fence].is_producer && self.may_evict(*fence));

        let mut unplaceable = ready_classes(stranded.iter().map(|fence| &waiters[fence]));
        unplaceable.retain(|class| {
            self.lacks_workers_beside(*class, &idle) && self.may_be_blocked_at(*class).is_none()
        });
        stranded.retain(|fence| {
            let mut queues = waiters[fence].ready.keys();
            queues.any(|queue| unplaceable.contains(&queue.class))
        });
        stranded
    }

    /// A drain must fail no step, and one with `idempotent: false` could not start again.
    fn may_evict(&self, fence: Fence) -> bool {
        self.leases.get(fence).is_some_and(|lease| {
            let guarantees = self.placer.classes[lease.class].guarantees;
            self.workers.get(lease.worker).is_leaving() && !guarantees.at_most_once
        })
    }

    /// Stops the process but not its step, which becomes ready again and spends no attempt.
    fn evict(&mut self, fence: Fence, out: &mut ApplyOutput) {
        if let Some(lease) = self.leases.evict(fence) {
            let worker = lease.worker;
            out.effects.push(Effect::Cancel { worker, fence });
        }
    }

    fn holds_more_than_cpus(&self, fence: Fence) -> bool {
        self.leases.get(fence).is_some_and(|lease| {
            let class = &self.placer.classes[lease.class];
            class.pool.is_some() || !class.placement.amounts.is_empty()
        })
    }

    /// If the `holders` block work of this waiter, lets a producer continue, or fails the blocked
    /// calls of a function. Returns whether any work was blocked.
    fn unblock(
        &mut self,
        fence: Fence,
        waiter: &Waiter,
        holders: &SortedSet<Fence>,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> bool {
        let mut is_blocked = false;
        for (queue, rows) in &waiter.ready {
            let Some(blockage) = self.blockage(queue.class, holders) else {
                continue;
            };
            is_blocked = true;
            if waiter.is_producer {
                self.let_producer_continue(fence, entry, out);
            } else {
                let reason = self.describe_blockage(&blockage, self.runs.get(queue.run_index));
                self.fail_blocked(queue.run_index, rows, &reason, entry, out);
            }
        }
        is_blocked
    }

    pub(super) fn let_producer_continue(
        &mut self,
        fence: Fence,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let Some(lease) = self.leases.let_producer_continue(fence) else {
            return;
        };
        let LeaseRow {
            run_index, node, ..
        } = *lease;
        self.turn(run_index, entry, out).report_progress(node);
    }

    pub(super) fn fail_blocked(
        &mut self,
        run_index: u32,
        rows: &[u32],
        reason: &Arc<str>,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let mut turn = self.turn(run_index, entry, out);
        // The next check finds the rest.
        for row in rows.iter().take(turn.ruleset.entry_units as usize) {
            turn.fail_deadlocked(*row, reason.clone());
        }
        self.enqueue_run(run_index);
    }

    /// Finds the deadlocked waiters, by removing those that can progress until none can.
    fn stuck_among(&self, idle: SortedSet<Fence>, waiters: &Waiters) -> SortedSet<Fence> {
        let mut stuck = idle;
        loop {
            let remaining = self.blocked_by(&stuck, waiters);
            if remaining.len() == stuck.len() {
                return stuck;
            }
            stuck = remaining;
        }
    }

    /// The `holders` whose work cannot progress as long as all of them wait.
    fn blocked_by(&self, holders: &SortedSet<Fence>, waiters: &Waiters) -> SortedSet<Fence> {
        let mut holders_by_queue: SortedMap<QueueId, u32> = SortedMap::new();
        for lease in holders.iter().filter_map(|fence| self.leases.get(*fence)) {
            let LeaseRow {
                run_index, class, ..
            } = *lease;
            *holders_by_queue
                .entry(QueueId { run_index, class })
                .or_default() += 1;
        }
        // A queue is held while too many of its steps wait. If all of those are among the holders,
        // it will never be released.
        let stays_held = |id: &QueueId| {
            let index = self.placer.classes[id.class].queue_in(id.run_index);
            let queue = &self.runs.get(id.run_index).queues[index];
            queue.is_held && holders_by_queue.get(id) == Some(&queue.waiting_leases)
        };

        // A producer continues whenever its consumers cannot start. A call fails only if that is the
        // fault of the holders.
        let mut blocked_consumers = ready_classes(holders.iter().map(|fence| &waiters[fence]));
        blocked_consumers.retain(|class| self.cannot_start_beside(*class, holders));
        let mut blocked_calls = blocked_consumers.clone();
        blocked_calls.retain(|class| self.blockage(*class, holders).is_some());

        let mut blocked = holders.clone();
        blocked.retain(|fence| {
            let waiter = &waiters[fence];
            let classes = if waiter.is_producer {
                &blocked_consumers
            } else {
                &blocked_calls
            };
            let cannot_start =
                |queue: &QueueId| classes.contains(&queue.class) || stays_held(queue);
            waiter.waiting.iter().all(|other| holders.contains(other))
                && waiter.ready.keys().all(cannot_start)
        });
        blocked
    }

    pub(super) fn list_waiters(&self) -> Waiters {
        let fences = self.placer.waiting_leases.iter();
        fences
            .filter_map(|fence| Some((*fence, self.waiter(*fence)?)))
            .collect()
    }

    /// Collects the work for which the step with this lease waits. Returns `None` if the step
    /// cannot be deadlocked, because it may be about to stop waiting, or because its run is paused.
    pub(super) fn waiter(&self, fence: Fence) -> Option<Waiter> {
        let lease = self.leases.live(fence)?;
        let run = self.runs.get(lease.run_index);
        let is_settled = run.may_start()
            && !lease.has_blocked_consumers
            && !lease.is_evicted
            && !run.nodes.get(lease.node).flags.has(NodeFlags::CANCELLING)
            && self.workers.get(lease.worker).is_ready(self.leader_epoch);
        if !is_settled {
            return None;
        }

        let mut waiter = Waiter {
            is_producer: run.produces_items(lease.node),
            // The agenda may be about to start a step.
            has_active_step: !run.agenda.is_empty(),
            ..Waiter::default()
        };
        self.visit_groups(lease.run_index, groups_fed_by(run, lease.node), &mut waiter);
        Some(waiter)
    }

    fn visit_groups(&self, run_index: u32, mut groups: Vec<u32>, waiter: &mut Waiter) {
        while let Some(group) = groups.pop() {
            for row in open_rows(self.runs.get(run_index), group) {
                self.visit_step(run_index, row, waiter, &mut groups);
            }
        }
    }

    /// Adds all steps of a child run to the work of a waiter. The recursion is shallow, because the
    /// nesting of child runs is limited.
    fn visit_run(&self, run_index: u32, waiter: &mut Waiter) {
        let root_frame = 0;
        let mut groups = Vec::new();
        for row in rows_in(self.runs.get(run_index), root_frame) {
            self.visit_step(run_index, row, waiter, &mut groups);
        }
        self.visit_groups(run_index, groups, waiter);
    }

    /// The index of the child run of a step, if that run waits for nothing but its own steps.
    fn settled_child(&self, run: &RunRow, row: u32) -> Option<u32> {
        let (number, id) = run.waits.get(&row)?.child.as_ref()?;
        let run_index = self.runs.index_of(*number)?;
        let child = self.runs.get(run_index);
        let is_settled = child.is_live() && child.may_start() && child.agenda.is_empty();
        (child.id == *id && is_settled).then_some(run_index)
    }

    /// Adds a step to the work of a waiter, or to the `groups` if it is a running composite.
    fn visit_step(&self, run_index: u32, row: u32, waiter: &mut Waiter, groups: &mut Vec<u32>) {
        waiter.visited += 1;
        let run = self.runs.get(run_index);
        if let Some(child) = self.settled_child(run, row) {
            self.visit_run(child, waiter);
            return;
        }

        let node = run.nodes.get(row);
        let fence = Fence(node.fence);
        match (node.status, run.kind(row)) {
            (NodeStatus::Ready, NodeKind::Task(task)) => {
                let class = run.queues[run.queue_index(row, task)].class;
                waiter
                    .ready
                    .entry(QueueId { run_index, class })
                    .or_default()
                    .push(row);
            }
            (NodeStatus::Leased, NodeKind::Composite(_)) => groups.extend(node.group()),
            (NodeStatus::Leased, _) if self.placer.waiting_leases.contains(&fence) => {
                waiter.waiting.push(fence);
            }
            _ => waiter.has_active_step |= node.is_in_progress() || run.waits.contains_key(&row),
        }
    }
}

pub(super) fn idle_among(waiters: &Waiters) -> SortedSet<Fence> {
    waiters
        .iter()
        .filter(|(_, waiter)| waiter.is_idle())
        .map(|(fence, _)| *fence)
        .collect()
}

fn ready_classes<'a>(waiters: impl Iterator<Item = &'a Waiter>) -> SortedSet<ClassNo> {
    let queues = waiters.flat_map(|waiter| waiter.ready.keys());
    queues.map(|queue| queue.class).collect()
}

impl Waiter {
    /// Whether it has work, and none of that progresses at the moment.
    fn is_idle(&self) -> bool {
        let has_work = !self.ready.is_empty() || !self.waiting.is_empty();
        has_work && !self.has_active_step
    }
}

/// The groups that run the calls or the streams of the step at `row`, directly or in a chain.
/// No other composite starts before one of its predecessors has ended.
fn groups_fed_by(run: &RunRow, row: u32) -> Vec<u32> {
    let frame = run.frames.get(run.nodes.get(row).frame);
    let section = run.graph.graph.section(frame.section);
    let mut groups = SortedSet::new();
    let mut sources = vec![frame.node(row)];
    while let Some(source) = sources.pop() {
        for (_, target) in section.edges(source).iter() {
            if let Some(group) = run.nodes.get(frame.row(target)).group()
                && groups.insert(group)
            {
                sources.push(target);
            }
        }
    }
    groups.into_iter().collect()
}

/// The rows of all nodes in the open frames of a group.
fn open_rows(run: &RunRow, group: u32) -> impl Iterator<Item = u32> {
    run.open_frames
        .iter_from(&(group, 0))
        .take_while(move |((owner, _), _)| *owner == group)
        .flat_map(|(_, frame)| rows_in(run, *frame))
}

fn rows_in(run: &RunRow, frame: u32) -> Range<u32> {
    let first = run.frames.get(frame).first_row;
    first..first + run.section(frame).len()
}

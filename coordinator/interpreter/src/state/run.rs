//! The row of a run: its status, its graph, and its columns of nodes, frames and trials.
//!
//! Nodes, frames and groups (started composites) refer to each other by their row in these columns.
//! `agenda` is the run's stack of pending work, which `rules` processes a bounded amount at a time.

use std::fmt;
use std::sync::Arc;

use dagmar_run_log::alert::run_deadline;
use dagmar_run_log::{ApprovalDecision, NodeCounts, NodeRecord, NodeStatus, RunStatus};
use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::cow_table::{Column, Freeze};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{InvalidContext, ParentRun, RunContext};
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::{NodeKind, Section};
use dagmar_types::ids::{
    Digest, Fence, LogIndex, NodeNo, RunId, RunNo, SectionNo, TaskNo, WorkerNo,
};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::{Rank, Scope};
use dagmar_types::time::{LogTime, WallTime};
use dagmar_types::value::Value;

use super::calls::AcceptedRequests;
use super::class::ClassNo;
use super::composite::GroupRow;
use super::frame::FrameRow;
use super::gang::Gang;
use super::graph::SharedGraph;
use super::imported::ImportedSteps;
use super::lease::Leases;
use super::node::{NodeFlags, NodeRow, NodeSummary, to_link};
use super::ready_queues::ReadyQueues;
use super::stream::StreamInbox;
use super::trial::TrialRow;

/// The number of workers tracked per function with `reuse`. Changing it needs a new rule level.
const RESIDENT_WORKERS_MAX: usize = 16;

#[derive(Clone, Debug, Default)]
pub struct StoredContext {
    /// Snapshots store the submitted bytes, so that replicas agree even if one of them does not
    /// know a newer field.
    pub encoded: Arc<[u8]>,
    pub fields: Arc<RunContext>,
}

#[derive(Clone, Debug)]
pub struct RunRow {
    pub number: RunNo,
    pub namespace: Namespace,
    pub id: RunId,
    pub tag: Arc<str>,
    pub graph: Arc<SharedGraph>,
    /// One queue for each scheduling class, which is a set of tasks with equal requirements.
    pub queues: ReadyQueues,
    /// For each task of the graph, the index of its usual queue in `queues`.
    pub queue_of: Arc<[u32]>,
    pub initial_scope: Arc<Scope>,
    pub context: StoredContext,
    pub status: RunStatus,
    pub stop: Option<StopReason>,
    pub submitted: WallTime,
    pub ended: Option<WallTime>,
    /// The number of times the run was retried.
    pub generation: u32,
    pub imported: Option<Arc<ImportedSteps>>,
    /// Nodes that wait for a decision of the leader.
    pub deciding: SortedSet<u32>,
    /// The subset of `deciding` whose condition holds, and whose section must be compiled or whose
    /// list must be loaded.
    pub(crate) awaiting_content: SortedSet<u32>,
    /// The subset of `deciding` that are approvals whose condition holds.
    pub awaiting_approval: SortedSet<u32>,
    /// The decisions on approvals, by the path of their step.
    pub(crate) approvals: SortedMap<Arc<str>, ApprovalDecision>,
    /// When waits ended, by the path of their step.
    pub(crate) wait_ends: SortedMap<Arc<str>, WallTime>,
    /// The results of child runs, by the path of the step that returns them.
    pub(crate) child_results: SortedMap<Arc<str>, Value>,
    /// The items that the leader has computed for maps, by the digest of their request.
    pub(crate) lists: SortedMap<Digest, Value>,
    /// What the maps with `stream` have received, by the rows of their nodes.
    pub(crate) streams: CowMap<u32, StreamInbox>,
    /// The waits that have started, and the tasks that are being polled.
    pub waits: SortedMap<u32, ActiveWait>,
    /// Errors from evaluating a condition or compiling a section, and how waits ended, by step path.
    pub(crate) decision_errors: SortedMap<Arc<str>, Arc<str>>,
    /// Time limits of finalizers after a stop, and of cleanups: the timer of each node.
    pub(crate) finalizer_timers: SortedMap<u32, u32>,
    /// The requests that steps have made to add work, by the row of each step that has not ended.
    pub(crate) accepted_requests: SortedMap<u32, AcceptedRequests>,
    /// The steps whose trials are being stopped because a request was refused. They then fail.
    pub(crate) refused_steps: SortedSet<u32>,
    /// Whether the submitter was demoted or removed. The name may be somebody else's by now.
    pub has_lost_submitter: bool,
    /// Set by a second cancel, which also ends finalizers and cleanups.
    pub(crate) is_force_cancelled: bool,
    /// The user who has paused the run.
    pub paused_by: Option<Arc<str>>,
    /// The users who have retried steps of this generation.
    pub(crate) retried_by: SortedSet<String>,
    /// Nodes that request more memory than their task declares.
    pub memory_increases: SortedMap<u32, MemoryIncrease>,
    /// Nodes whose next trial prefers other workers.
    pub avoidances: SortedMap<u32, Avoidance>,
    /// The running attempts of steps with `nodes`, by row.
    pub gangs: SortedMap<u32, Gang>,
    /// The workers that have run each function with `reuse`, the most recent first.
    pub resident_workers: SortedMap<Arc<str>, Vec<WorkerNo>>,
    /// The log entries that started and ended the run.
    pub first_index: LogIndex,
    pub last_index: LogIndex,
    pub counts: NodeCounts,
    /// Live leases.
    pub leases: u32,
    /// The timer of the run's time limit, or [`NONE`](super::node::NONE).
    pub(crate) time_limit_timer: u32,
    pub nodes: Column<NodeRow, 512>,
    pub frames: Column<FrameRow, 128>,
    pub trials: Column<TrialRow, 512>,
    pub groups: Column<GroupRow, 8>,
    /// The summaries of the nodes of ended frames, to which the ranges of `groups` refer.
    pub(crate) ended_nodes: Column<NodeSummary, 512>,
    /// The open frames other than the root, by their group and item. Derived from `frames`.
    pub open_frames: CowMap<(u32, u32), u32>,
    /// Frames whose rows can be reused, by section.
    pub(crate) free_frames: SortedMap<u32, Vec<u32>>,
    /// Work left to do; the next item is the last.
    pub agenda: Vec<AgendaItem>,
    /// Whether the agenda waits, because the run is held or its namespace has no room for it.
    pub awaits_admission: bool,
    pub quota_status: RunQuotaStatus,
    /// Whether the run is in the state's round-robin queue.
    pub is_queued: bool,
    /// Whether the run is in the state's list of touched runs.
    pub is_touched: bool,
    /// The memory that the run has been [charged](super::footprint) for.
    pub footprint: u64,
    /// The steps in the open items of its maps, without the first item of each.
    pub open_steps: u64,
    /// The maps whose next item waits until there are fewer open steps.
    pub throttled_maps: SortedSet<u32>,
    /// The group that last left `throttled_maps`, so that the maps can take turns.
    pub(crate) last_resumed_map: u32,
    /// The run kept growing after a stop, far beyond the state limit. It now ends without its
    /// finalizers, further outputs and imported results.
    pub(crate) is_abandoned: bool,
}

/// A step that waits for a user, a time, a child run or a successful poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActiveWait {
    /// Fires when the wait is over or times out.
    pub(crate) timer: Option<u32>,
    /// When that is due. Only for display, unless the step waits for a wall time.
    pub(crate) ends_at: Option<WallTime>,
    /// For display.
    pub(crate) next_poll: Option<WallTime>,
    pub child: Option<(RunNo, RunId)>,
    /// The child has succeeded, and the leader has been asked for its result.
    pub(crate) awaits_result: bool,
}

/// An increased request, after the previous trial ran out of memory on its host or its GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryIncrease {
    /// The queue of such trials.
    pub(crate) queue: u32,
    /// Replaces the amounts of the task's placement.
    pub amounts: Vec<(String, u64)>,
    /// Out-of-memory attempts that do not count towards `max_attempts`.
    pub(crate) extra_attempts: u32,
}

/// The workers on which a step has failed; its next trial prefers others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Avoidance {
    /// The worker of the latest failure comes last.
    pub workers: Vec<WorkerNo>,
    /// Until this time the trial also waits for a preferred worker that is busy.
    pub until: LogTime,
    /// Staging failures since the last attempt.
    pub staging_failures: u32,
    /// The worker and the reason of the latest one.
    pub last_staging_failure: Option<(WorkerNo, Arc<str>)>,
}

/// How a run stands with the quota of its namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunQuotaStatus {
    /// The run has ended, is held, or is the child of another run.
    Uncounted,
    Queued,
    Counted,
}

/// Why a run was stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    Cancelled {
        reason: Arc<str>,
    },
    TimeLimit,
    /// The run grew while its namespace had more than this many bytes of state.
    StateLimit {
        limit: u64,
    },
    /// A fault that no step can handle: a parameter refers to a result that cannot be used, or an
    /// outcome has reported an error of the whole run.
    Error {
        reason: Arc<str>,
    },
}

/// One item on a run's agenda; cursors keep each turn short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgendaItem {
    /// Start the heads of a new frame, from this node on.
    StartFrame {
        frame: u32,
        from: u32,
    },
    /// End the edges of an ended node, from this edge on.
    EndEdges {
        node: u32,
        edge: u32,
    },
    FrameEnded {
        frame: u32,
    },
    /// Open more frames of a composite.
    OpenFrames {
        group: u32,
    },
    GroupEnded {
        group: u32,
    },
    Merge {
        group: u32,
    },
    /// Stop all unfinished nodes of a stopped run, from this row on.
    Sweep {
        row: u32,
    },
    /// Stop the frames of a composite that fails fast, from this one on.
    HaltFrames {
        group: u32,
        frame: u32,
    },
    /// Stop the nodes of a frame that fails fast, from this one on.
    HaltNodes {
        frame: u32,
        from: u32,
    },
    /// Turn what a map with `stream` has received into frames.
    AdvanceStream {
        node: u32,
    },
    /// Start the finalizers of a frame, from this one on.
    StartFinalizers {
        frame: u32,
        from: u32,
    },
}

impl StoredContext {
    pub fn decode(encoded: &[u8]) -> Result<Self, InvalidContext> {
        Ok(StoredContext {
            fields: Arc::new(RunContext::from_bytes(encoded)?),
            encoded: encoded.into(),
        })
    }

    pub fn footprint(&self) -> u64 {
        self.encoded.len() as u64 + dagmar_types::footprint::of_message(&self.encoded)
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StopReason::Cancelled { reason } | StopReason::Error { reason } => {
                formatter.write_str(reason)
            }
            StopReason::TimeLimit => formatter.write_str("time limit"),
            StopReason::StateLimit { limit } => write!(
                formatter,
                "exceeded the state limit of {}; use fewer items or `batch`, or split the run",
                format_bytes(*limit)
            ),
        }
    }
}

impl RunRow {
    #[inline]
    pub fn section(&self, frame: u32) -> &Section {
        self.graph.graph.section(self.frames.get(frame).section)
    }

    /// The frame of one item of a group, while it is open.
    pub fn frame_of_item(&self, group: u32, item: u32) -> Option<&FrameRow> {
        let frame = self.open_frames.get(&(group, item))?;
        Some(self.frames.get(*frame))
    }

    pub fn rebuild_open_frames(&mut self) {
        self.open_frames = (0..)
            .zip(self.frames.iter())
            .filter(|(_, frame)| !frame.is_free() && !frame.is_root())
            .map(|(number, frame)| ((frame.group, frame.item), number))
            .collect();
    }

    /// The section and node of a row.
    #[inline]
    pub fn locate(&self, row: u32) -> (SectionNo, NodeNo) {
        let frame = self.frames.get(self.nodes.get(row).frame);
        (frame.section, frame.node(row))
    }

    /// The dot path of a row.
    pub fn path(&self, row: u32) -> String {
        let frame = self.frames.get(self.nodes.get(row).frame);
        self.graph
            .graph
            .path(frame.section, frame.node(row), &frame.indices)
    }

    /// The dot path of a group's composite.
    pub fn composite_path(&self, group: u32) -> String {
        let group_row = self.groups.get(group);
        if let Some(calls) = &group_row.calls {
            return calls.path.to_string();
        }
        let graph = &self.graph.graph;
        match graph.section(group_row.body).parent() {
            Some((section, node)) => graph.path(section, node, &group_row.indices),
            None => String::new(),
        }
    }

    /// The rank of a node's outputs. A finalizer ranks after all other steps of its section.
    pub fn rank(&self, section: SectionNo, node: NodeNo) -> Rank {
        let graph = &self.graph.graph;
        let ends_section = graph
            .condition(section, node)
            .is_some_and(|condition| condition.ends_section);
        let section = graph.section(section);
        section.rank(node) + if ends_section { section.len() } else { 0 }
    }

    /// The record that was imported for a node, if any.
    pub fn imported(
        &self,
        section: SectionNo,
        node: NodeNo,
        indices: &[u32],
    ) -> Option<NodeRecord> {
        let imported = self.imported.as_ref()?;
        imported.get(&self.graph.graph.path(section, node, indices))
    }

    /// Whether composites still open after a stop, because they may contain results to reuse.
    pub fn may_reuse_results(&self) -> bool {
        self.imported.is_some() && !self.is_abandoned
    }

    pub fn imported_at(&self, row: u32) -> Option<NodeRecord> {
        let frame = self.frames.get(self.nodes.get(row).frame);
        self.imported(frame.section, frame.node(row), &frame.indices)
    }

    /// The number of the node's last attempt in an earlier generation; 0 if there was none.
    #[inline]
    pub fn earlier_attempts(&self, row: u32) -> u32 {
        if self.imported.is_none() {
            return 0;
        }
        self.imported_at(row)
            .map_or(0, |record| record.last_attempt())
    }

    #[inline]
    pub fn kind(&self, row: u32) -> NodeKind {
        let (section, node) = self.locate(row);
        self.graph.graph.section(section).kind(node)
    }

    #[inline]
    pub fn task_of(&self, row: u32) -> Option<TaskNo> {
        match self.kind(row) {
            NodeKind::Task(task) => Some(task),
            _ => None,
        }
    }

    /// The queue in which the trial of a node waits for a worker.
    #[inline]
    pub fn queue_index(&self, row: u32, task: TaskNo) -> usize {
        let default = self.queue_of[task.0 as usize];
        let index = self
            .memory_increases
            .get(&row)
            .map_or(default, |memory_increase| memory_increase.queue);
        let isolated = self.queues[index as usize].isolated;
        let is_isolated = self.nodes.get(row).flags.has(NodeFlags::ISOLATED);
        match isolated {
            Some(queue) if is_isolated => queue as usize,
            _ => index as usize,
        }
    }

    /// The ready nodes in a queue, in order.
    #[inline]
    pub fn ready_rows(&self, queue: usize) -> impl Iterator<Item = u32> {
        let first = self.queues[queue].first_row();
        std::iter::successors(first, move |row| self.nodes.get(*row).next_in_queue())
    }

    /// Appends a ready node to its queue.
    pub fn enqueue(&mut self, queue: usize, row: u32) {
        let last = self.queues[queue].last_row();
        let node = self.nodes.get_mut(row);
        node.set_next_in_queue(None);
        node.set_previous_in_queue(last);
        match last {
            None => self.queues.all[queue].head = row,
            Some(last) => self.nodes.get_mut(last).set_next_in_queue(Some(row)),
        }
        self.queues.all[queue].tail = row;
        self.queues.all[queue].len += 1;
        self.queues.note_change(queue);
    }

    /// Removes a ready node from its queue, at any position.
    #[inline]
    pub fn dequeue(&mut self, queue: usize, row: u32) {
        let node = self.nodes.get_mut(row);
        let previous = node.previous_in_queue();
        let next = node.next_in_queue();
        node.set_previous_in_queue(None);
        node.set_next_in_queue(None);
        match previous {
            None => self.queues.all[queue].head = to_link(next),
            Some(previous) => self.nodes.get_mut(previous).set_next_in_queue(next),
        }

        match next {
            None => self.queues.all[queue].tail = to_link(previous),
            Some(next) => self.nodes.get_mut(next).set_previous_in_queue(previous),
        }
        self.queues.all[queue].len -= 1;
        self.queues.note_change(queue);
    }

    /// Takes a ready node out of its queue, and returns the fence for its new lease.
    #[inline]
    pub fn lease(&mut self, queue: usize, row: u32, leases: &mut Leases) -> Fence {
        self.dequeue(queue, row);
        self.leases += 1;
        let fence = leases.next_fence();
        let node = self.nodes.get_mut(row);
        if node.was_ever_leased() {
            // From now on, an outcome under the older fence is refused.
            leases.remove(Fence(node.fence));
        }
        node.fence = fence.0;
        node.status = NodeStatus::Leased;
        fence
    }

    pub fn on_checkpointed(&mut self, row: u32) {
        self.nodes.get_mut(row).has_checkpoint = true;
    }

    /// The number of the attempt that a node makes now or next, counted over all generations.
    #[inline]
    pub fn current_attempt(&self, row: u32) -> u32 {
        self.earlier_attempts(row) + u32::from(self.nodes.get(row).failed_attempts) + 1
    }

    /// Finds or adds the queue of `class`, in which a node is retried with larger `amounts`.
    pub fn prepare_increase(
        &mut self,
        row: u32,
        class: ClassNo,
        amounts: Vec<(String, u64)>,
    ) -> MemoryIncrease {
        let existing = self.queues.iter().position(|queue| queue.class == class);
        let queue = existing.unwrap_or_else(|| {
            self.queues.add(class);
            self.queues.len() - 1
        });
        let previous = self.memory_increases.get(&row);
        MemoryIncrease {
            queue: queue as u32,
            amounts,
            extra_attempts: previous.map_or(0, |previous| previous.extra_attempts) + 1,
        }
    }

    /// Records that a worker has run the task at `row`, if that has `reuse`.
    pub fn record_resident(&mut self, row: u32, worker: WorkerNo) {
        let task = self.task_of(row).map(|task| self.graph.graph.task(task));
        let Some(function) = task.and_then(|task| task.resident_function()) else {
            return;
        };
        let workers = self.resident_workers.entry(function.into()).or_default();
        workers.retain(|other| *other != worker);
        workers.truncate(RESIDENT_WORKERS_MAX - 1);
        workers.insert(0, worker);
    }

    /// Drops this many rows of each column; false once all are empty.
    pub fn drop_rows(&mut self, rows: usize) -> bool {
        // `|` rather than `||`, so that every column shrinks on each call.
        self.nodes.drop_rows(rows)
            | self.frames.drop_rows(rows)
            | self.trials.drop_rows(rows)
            | self.groups.drop_rows(rows)
            | self.ended_nodes.drop_rows(rows)
    }

    /// The run's place among those that wait for a worker: fewest leases first, backfills last.
    #[inline]
    pub fn serving_key(&self) -> u32 {
        let deployment = self.context.fields.deployment.as_ref();
        let is_backfill = deployment.is_some_and(|deployment| deployment.backfill.is_some());
        // The top bit sorts a backfill after every other run, whatever their lease counts.
        self.leases | (u32::from(is_backfill) << 31)
    }

    /// Requests are numbered, so a late answer cannot decide a newer one.
    pub fn awaits_decision(&self, row: u32, ticket: u64) -> bool {
        self.deciding.contains(&row) && self.nodes.get(row).decision_ticket() == ticket
    }

    /// Whether the run has left the queue, and needs the values of its references from the leader.
    #[inline]
    pub fn awaits_references(&self) -> bool {
        self.context.fields.awaits_references && !self.awaits_admission && self.stop.is_none()
    }

    #[inline]
    pub fn is_live(&self) -> bool {
        self.status == RunStatus::Running
    }

    /// When the run becomes late.
    pub fn deadline(&self) -> Option<WallTime> {
        let limit = self.graph.graph.settings.deadline;
        run_deadline(&self.context.fields, self.generation, self.submitted, limit)
    }

    /// Assigns a ready queue to each task that was just added to the graph. `classes` has the
    /// scheduling class of each of those tasks, in order. Tasks of one class share a queue.
    pub fn add_queues(&mut self, classes: &[ClassNo]) {
        let mut by_class: SortedMap<ClassNo, u32> = self
            .queues
            .iter()
            .map(|queue| queue.class)
            .zip(0..)
            .collect();
        let mut added = Vec::with_capacity(classes.len());
        for class in classes {
            let queue = by_class.entry(*class).or_insert_with(|| {
                self.queues.add(*class);
                self.queues.len() as u32 - 1
            });
            added.push(*queue);
        }
        self.queue_of = self.queue_of.iter().copied().chain(added).collect();
    }
}

impl Freeze for RunRow {
    fn freeze(&mut self) {
        self.nodes.share_if_long();
        self.frames.share_if_long();
        self.trials.share_if_long();
        self.groups.share_if_long();
        self.ended_nodes.share_if_long();
    }
}

/// The step that waits for a run. A step waits only for the first generation of its child, so a
/// retry has no parent.
pub fn parent_of(context: &RunContext, generation: u32) -> Option<&ParentRun> {
    if generation > 0 {
        return None;
    }
    context.deployment.as_ref()?.parent.as_ref()
}

//! Read access to one run: its record, graph, counts, status and progress.

use std::sync::Arc;

use dagmar_interpreter::query::{ClusterTables, FrameLocation, NodeRecords, RunningTrials};
use dagmar_interpreter::retry::UnsyncedResults;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_interpreter::state::run::{RunQuotaStatus, RunRow, StopReason, parent_of};
use dagmar_run_log::watch::StepProgress;
use dagmar_run_log::{
    NodeCounts, NodeRecord, NodeStatus, RunRecord, RunState, RunStatus, RunSummary, display,
};
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{ParentRun, RunContext};
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunId, RunNo, SectionNo, WorkerId, WorkerNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use crate::state::SchedulerState;

/// The search for nested maps visits at most this many frames, whatever the size of the run.
const FRAMES_SEARCHED_MAX: usize = 4_096;

/// A run in the state: live, or ended and not archived yet.
#[derive(Clone, Copy)]
pub struct RunView<'a> {
    pub(super) state: &'a SchedulerState,
    pub(super) run: &'a RunRow,
    /// None: every leased trial is shown as running.
    pub(super) running: Option<&'a RunningTrials>,
}

impl SchedulerState {
    pub fn run(&self, run: RunNo) -> Option<RunView<'_>> {
        Some(self.view_of(self.runs.get(self.runs.index_of(run)?)))
    }

    pub(super) fn view_of<'a>(&'a self, run: &'a RunRow) -> RunView<'a> {
        RunView {
            state: self,
            run,
            running: None,
        }
    }

    /// The runs of all namespaces, oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = RunView<'_>> {
        self.runs.unarchived().map(|(_, run)| self.view_of(run))
    }

    pub fn graph(&self, run: RunNo) -> Option<&Arc<Graph>> {
        Some(self.run(run)?.graph())
    }

    /// Those of the steps at some dot paths that neither precede nor follow a leased trial. All of
    /// them if the lease has ended.
    pub fn steps_unordered_with(
        &self,
        fence: Fence,
        mut steps: SortedSet<Arc<str>>,
    ) -> SortedSet<Arc<str>> {
        let Some(lease) = self.leases.get(fence) else {
            return steps;
        };
        let run = self.runs.get(lease.run_index);
        steps.retain(|step| run.is_unordered_with(lease.node, step));
        steps
    }

    /// Every step of the run: the root's in order of declaration, each composite followed by its
    /// frames. Records are made one at a time, so a run of any size can be read.
    pub fn node_records(&self, run: RunNo) -> Option<NodeRecords<'_>> {
        self.run(run).map(|view| view.node_records())
    }
}

impl ClusterTables for SchedulerState {
    fn lease_row(&self, fence: Fence) -> Option<&LeaseRow> {
        self.leases.get(fence)
    }

    fn worker_id(&self, worker: WorkerNo) -> WorkerId {
        self.workers.id(worker)
    }

    fn worker_name(&self, worker: WorkerNo) -> &Arc<str> {
        self.workers.name(worker)
    }
}

impl<'a> RunView<'a> {
    /// The same view, in which only trials that have started are shown as running. `running` must
    /// have only trials with a live lease of this run.
    #[must_use]
    pub fn with_running(self, running: &'a RunningTrials) -> Self {
        RunView {
            running: Some(running),
            ..self
        }
    }

    pub fn number(&self) -> RunNo {
        self.run.number
    }

    pub fn namespace(&self) -> &'a Namespace {
        &self.run.namespace
    }

    pub fn run_id(&self) -> &'a RunId {
        &self.run.id
    }

    pub fn context(&self) -> &'a RunContext {
        &self.run.context.fields
    }

    /// The size of the encoded context.
    pub fn context_bytes(&self) -> usize {
        self.run.context.encoded.len()
    }

    /// The name under which the run is listed.
    pub fn pipeline(&self) -> &'a str {
        self.run.pipeline()
    }

    pub fn generation(&self) -> u32 {
        self.run.generation
    }

    pub fn submitted_at(&self) -> WallTime {
        self.run.submitted
    }

    pub fn ended_at(&self) -> Option<WallTime> {
        self.run.ended
    }

    pub fn status(&self) -> RunStatus {
        self.run.status
    }

    /// Whether the run was cancelled or exceeded a limit.
    pub fn is_stopping(&self) -> bool {
        self.run.stop.is_some()
    }

    pub fn is_cancelled(&self) -> bool {
        matches!(self.run.stop, Some(StopReason::Cancelled { .. }))
    }

    pub fn is_live(&self) -> bool {
        self.run.is_live()
    }

    pub fn is_paused(&self) -> bool {
        self.run.paused_by.is_some()
    }

    /// Whether the run is held, or waits for the quota of its namespace.
    pub fn awaits_admission(&self) -> bool {
        self.run.awaits_admission
    }

    pub fn waits_for_quota(&self) -> bool {
        self.run.quota_status == RunQuotaStatus::Queued
    }

    /// The step of another run that has started this one, if it is a child.
    pub fn parent_step(&self) -> Option<&'a ParentRun> {
        parent_of(self.context(), self.run.generation)
    }

    /// The run of that step, while it is in the state.
    pub fn parent(&self) -> Option<RunView<'a>> {
        self.state.run(RunNo(self.parent_step()?.run_number))
    }

    /// Whether that step still waits for this run.
    pub fn is_awaited_by_parent(&self) -> bool {
        let run_index = self.state.runs.index_of(self.number());
        run_index.is_some_and(|run_index| self.state.step_awaiting(run_index).is_some())
    }

    /// The dot path of the node at a row.
    pub fn path(&self, row: u32) -> String {
        self.run.path(row)
    }

    /// The question of the node at a row, while it waits for an approval.
    pub fn approval_message(&self, row: u32) -> Option<String> {
        self.run.approval_message(row)
    }

    /// The results that a power failure may have lost, if `synced` is the last entry whose steps have
    /// their files on disk.
    pub fn unsynced_results(&self, synced: LogIndex) -> Option<UnsyncedResults> {
        UnsyncedResults::find(self.state, self.run, synced)
    }

    /// When the run becomes late.
    pub fn deadline(&self) -> Option<WallTime> {
        self.run.deadline()
    }

    pub fn run_state(&self) -> RunState {
        RunState::of(self.run.status, self.run.hold())
    }

    pub fn initial_scope(&self) -> &'a Arc<Scope> {
        &self.run.initial_scope
    }

    pub fn graph(&self) -> &'a Arc<Graph> {
        &self.run.graph.graph
    }

    pub fn counts(&self) -> NodeCounts {
        match self.running {
            Some(running) => running.counts(self.run),
            None => self.run.counts,
        }
    }

    pub fn node_records(&self) -> NodeRecords<'a> {
        NodeRecords::new(self.state, self.run, self.running)
    }

    /// Visits the steps of earlier generations, even those that a retry has not reached yet.
    pub fn for_each_imported_step(&self, visit: impl FnMut(NodeRecord)) {
        if let Some(imported) = &self.run.imported {
            imported.for_each_step(visit);
        }
    }

    /// The top-level steps in order of declaration.
    pub fn root_steps(&self) -> impl Iterator<Item = StepProgress> + use<'a> {
        self.run.root_steps(self.running)
    }

    /// The maps that are running inside other steps, those of earlier items first.
    pub fn nested_maps(&self) -> impl Iterator<Item = StepProgress> + use<'a> {
        let run = self.run;
        let frames = run.frames.iter().take(FRAMES_SEARCHED_MAX);
        // Maps are found through their open frames. A frame has one index for each composite around
        // it, so more than one means that its composite is nested. The set removes duplicates, and
        // orders the groups by the items that enclose them.
        let maps: SortedSet<(&[u32], u32)> = frames
            .filter(|frame| !frame.is_free() && frame.indices.len() > 1)
            .map(|frame| (run.groups.get(frame.group), frame.group))
            .filter(|(group, _)| run.composite(group).is_map() || group.calls.is_some())
            .map(|(group, group_no)| (&*group.indices, group_no))
            .collect();
        maps.into_iter().map(move |(_, group_no)| {
            let group = run.groups.get(group_no);
            StepProgress {
                name: run.composite_path(group_no).into(),
                status: NodeStatus::Leased,
                attempt: 0,
                started_at: None,
                duration: None,
                is_map: true,
                frame_count: group.frame_count(),
                succeeded_frame_count: group.succeeded_frame_count(),
                failed_frame_count: group.failed_frame_count(),
                counts: group.counts,
                reason: Arc::default(),
                is_cached: false,
            }
        })
    }

    /// The number of top-level steps.
    pub fn root_len(&self) -> u64 {
        self.run.graph.step_counts[0]
    }

    /// One step, in the frame that `indices` name; None if that frame does not exist, or not yet.
    pub fn step(
        &self,
        section: SectionNo,
        node: NodeNo,
        indices: &Arc<[u32]>,
    ) -> Option<NodeRecord> {
        self.run.step_record(self.state, section, node, indices)
    }

    /// Whether the frame that `indices` name has ended.
    pub fn has_frame_ended(&self, section: SectionNo, indices: &[u32]) -> bool {
        matches!(
            self.run.locate_frame(section, indices),
            Some(FrameLocation::Ended { .. })
        )
    }

    /// The text of the innermost map item that encloses a frame; None if there is none.
    pub fn item(&self, section: SectionNo, indices: &[u32]) -> Option<String> {
        self.run.enclosing_item(section, indices)
    }

    /// The text that explains the status of the run to users.
    fn reason(&self) -> String {
        let run = self.run;
        if let Some(stop) = &run.stop {
            stop.to_string()
        } else if let Some(by) = &run.paused_by {
            display::paused(by)
        } else if run.quota_status == RunQuotaStatus::Queued {
            format!("waiting for the run quota of namespace {}", run.namespace)
        } else if run.awaits_admission {
            format!("waiting for other runs of {}", self.context().pipeline())
        } else {
            run.awaited_approvals().unwrap_or_default()
        }
    }

    /// Equals the summary of [`record`](Self::record), but does not copy the context and the
    /// parameters, which can be large.
    pub fn summary(&self) -> RunSummary {
        let run = self.run;
        let id = run.id.clone();
        RunSummary {
            tag: run.tag.to_string(),
            pipeline: run.pipeline().to_owned(),
            status: run.status,
            hold: run.hold(),
            reason: self.reason(),
            ended_at: run.ended,
            counts: self.counts(),
            ..RunSummary::submitted(
                id,
                run.generation,
                run.graph.digest,
                run.submitted,
                self.context(),
            )
        }
    }

    pub fn record(&self) -> RunRecord {
        let run = self.run;
        let initial_parameters = flatten_parameters(&run.initial_scope);
        RunRecord {
            run_id: run.id.clone(),
            tag: run.tag.to_string(),
            generation: run.generation,
            graph: run.graph.digest,
            status: run.status,
            hold: run.hold(),
            reason: self.reason(),
            submitted_at: run.submitted,
            ended_at: run.ended,
            final_parameters: if run.is_live() {
                initial_parameters.clone()
            } else {
                self.parameters_at_end()
            },
            initial_parameters,
            context: (*run.context.fields).clone(),
            counts: self.counts(),
            first_index: run.first_index,
            last_index: run.last_index,
        }
    }

    /// The initial values overlaid by the outputs of the root frame's succeeded nodes.
    fn parameters_at_end(&self) -> Vec<(Arc<str>, Value)> {
        let overlay = self.run.frames.get(0).result.clone();
        flatten_parameters(&Scope {
            overlay,
            base: Some(self.run.initial_scope.clone()),
        })
    }
}

fn flatten_parameters(scope: &Scope) -> Vec<(Arc<str>, Value)> {
    scope.flatten().into_iter().collect()
}

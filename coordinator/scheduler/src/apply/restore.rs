//! Adjusts a restored state, before its log starts, for what the old cluster may have done since
//! the backup.
//!
//! The goal is that no finished work runs again, and no counter repeats a number. These methods
//! change the state outside of an entry, which is safe only before it is replicated.

use dagmar_interpreter::state::run::RunQuotaStatus;
use dagmar_run_log::RunStatus;
use dagmar_types::graph::{Graph, NodeKind};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use crate::query::RunView;
use crate::state::SchedulerState;

/// An upper bound on the average number of leases that a cluster grants per second.
const FENCES_PER_SECOND: u64 = 1 << 16;

impl SchedulerState {
    /// Whether both states come from one log, so that their indexes tell which is later.
    pub fn is_same_cluster(&self, other: &SchedulerState) -> bool {
        self.cluster == other.cluster
    }

    /// Advances the fence counter in proportion to the wall time. Two restores of one backup would
    /// otherwise grant the same fences; this way, the later one starts above all that the earlier
    /// one can have granted. Only for a state that is not replicated yet.
    pub fn skip_fences_until(&mut self, now: WallTime) {
        let seconds = (now.0 / 1_000_000).unsigned_abs();
        self.leases.skip_fences(seconds * FENCES_PER_SECOND);
    }

    /// Makes every earlier index of the history stale, since the old cluster may have archived runs
    /// that this state has never had. Only for a state that is not replicated yet.
    pub fn skip_history_until(&mut self, now: WallTime) {
        for namespace in self.namespaces.names() {
            let archived = &mut self.runs.archived[namespace];
            // A position counts changes to the history. No cluster makes one every microsecond, so
            // the time in microseconds exceeds any position that the old cluster has reached.
            archived.position.0 = now.0.unsigned_abs().max(archived.position.0 + 1);
            archived.forgotten = archived.position;
        }
    }

    /// Records how a run has ended in the old cluster. Call [`Self::abandon`] next.
    pub fn set_final_status(&mut self, run: RunNo, status: RunStatus) {
        if let Some(run_index) = self.runs.index_of(run) {
            self.runs.get_mut(run_index).adopt_final_status(status);
        }
    }

    /// Removes a run and all references to it from the state. Its parent and its children learn of
    /// that from the first leader, in `resume_waits`. Only for a state that is not replicated yet and
    /// whose leases `Restored` has just ended.
    pub fn abandon(&mut self, number: RunNo) {
        let Some(run_index) = self.runs.index_of(number) else {
            return;
        };
        assert_eq!(
            self.runs.get(run_index).leases,
            0,
            "a restore has ended all leases"
        );

        // An expired lease keeps its row, in case its outcome still arrives.
        let expired = self.leases.of_run(run_index);
        for fence in expired.map(|(fence, _)| fence).collect::<Vec<_>>() {
            self.leases.remove(fence);
        }
        self.timers.retain(|event| event.run() != number);

        self.runs
            .set_quota_status(run_index, RunQuotaStatus::Uncounted);
        self.run_queue.retain(|other| *other != run_index);
        self.remove_from_classes(run_index);
        self.runs.archive(run_index);
    }

    /// The runs that may still start a step with `idempotent: false`, each with its top-level steps
    /// that are or may contain such a step.
    pub fn pending_non_idempotent_steps(&self) -> Vec<(Namespace, RunId, Vec<String>)> {
        let mut pending = Vec::new();
        for (_, run) in self.runs.unarchived() {
            if !run.is_live() || run.stop.is_some() {
                continue;
            }

            let root = run.frames.get(0);
            let section = run.section(0);
            let steps: Vec<String> = section
                .nodes()
                .filter(|node_no| !run.nodes.get(root.row(*node_no)).status.has_ended())
                .filter(|node_no| may_be_non_idempotent(&run.graph.graph, section.kind(*node_no)))
                .map(|node_no| section.name(node_no).to_owned())
                .collect();
            if !steps.is_empty() {
                pending.push((run.namespace.clone(), run.id.clone(), steps));
            }
        }
        pending
    }
}

impl RunView<'_> {
    pub fn has_non_idempotent_step(&self) -> bool {
        let section = self.graph().root();
        section
            .nodes()
            .any(|node_no| may_be_non_idempotent(self.graph(), section.kind(node_no)))
    }
}

fn may_be_non_idempotent(graph: &Graph, kind: NodeKind) -> bool {
    match kind {
        NodeKind::Task(task) => graph.task(task).guarantees.at_most_once,
        // A generated section may contain anything.
        NodeKind::Composite(number) if graph.composite(number).is_dynamic() => true,
        NodeKind::Composite(number) => graph.composite(number).sections().into_iter().any(|body| {
            let body = graph.section(body);
            body.nodes()
                .any(|node_no| may_be_non_idempotent(graph, body.kind(node_no)))
        }),
        NodeKind::Wait(_) | NodeKind::Stub | NodeKind::Success | NodeKind::Fail => false,
    }
}

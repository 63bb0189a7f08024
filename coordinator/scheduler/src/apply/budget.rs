//! The state limit of a namespace: what it refuses, and the runs that it stops.
//!
//! The state limit bounds the memory of a namespace. Each `Threshold` is a fraction of it, so
//! that new runs are refused well before the runs in progress have to be stopped.

use dagmar_interpreter::state::budget::{OtherUsage, Threshold};
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::exceeded::{LimitExceeded, NamespaceLimit};
use dagmar_types::namespace::Namespace;

use crate::state::SchedulerState;

impl SchedulerState {
    /// The memory that a namespace takes.
    pub fn footprint(&self, namespace: &Namespace) -> u64 {
        let others = OtherUsage {
            staging: &self.staging,
            external: &self.external_footprints,
            pool_sizes: &self.placer.pools.sizes,
        };
        self.runs.usage[namespace].footprint + others.footprint(namespace)
    }

    /// The part of that which others have reported.
    pub fn external_footprint(&self, namespace: &Namespace) -> u64 {
        self.external_footprints[namespace]
    }

    /// The bytes that a namespace can add before it reaches the threshold.
    pub(super) fn room(&self, namespace: &Namespace, threshold: Threshold) -> u64 {
        threshold
            .bytes(&self.ruleset)
            .saturating_sub(self.footprint(namespace))
    }

    pub fn check_room(
        &self,
        namespace: &Namespace,
        needed: u64,
        threshold: Threshold,
    ) -> Result<(), LimitExceeded> {
        if needed > self.room(namespace, threshold) {
            return Err(self.lack_of_room(namespace, needed, threshold));
        }
        Ok(())
    }

    /// The error for `needed` bytes that do not fit: `Size` if they would not even fit into an
    /// empty namespace, and otherwise `State`.
    pub(super) fn lack_of_room(
        &self,
        namespace: &Namespace,
        needed: u64,
        threshold: Threshold,
    ) -> LimitExceeded {
        let threshold_bytes = threshold.bytes(&self.ruleset);
        let state_limit = self.ruleset.state_limit();
        let exceeded = if needed > threshold_bytes {
            NamespaceLimit::Size {
                needed,
                allowed: threshold_bytes,
                limit: state_limit,
            }
        } else {
            NamespaceLimit::State {
                needed,
                used: self.footprint(namespace),
                allowed: threshold_bytes,
                limit: state_limit,
            }
        };
        LimitExceeded::new(namespace, exceeded)
    }

    /// Stops the runs that have grown beyond the state limit. The rules only note such runs in
    /// `out.oversized`, because a run cannot be stopped in the middle of a rule.
    pub(super) fn stop_oversized_runs(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        while let Some(run_index) = out.oversized.pop_first() {
            // The run may have left the state in this entry, and a queued one may have taken its
            // index in the run table.
            if self
                .runs
                .rows
                .get(run_index)
                .as_ref()
                .is_some_and(|run| !run.awaits_admission)
            {
                self.turn(run_index, entry, out).stop_if_oversized();
                self.enqueue_run(run_index);
            }
        }
    }
}

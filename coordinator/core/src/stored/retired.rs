//! Reads a backup of Dagmar 0.1.0 (decisions 0094 and 0165).
//!
//! The runs in such a backup cannot continue under the current rules. We keep only their names, and
//! drop everything that refers to them: leases, timers, deadlines, and the load of workers and
//! pools. Rows are stored without a length, so skipping one requires knowing its layout. The
//! `skip_*` functions record the layouts of 0.1.0, and must never change.

use std::sync::Arc;

use dagmar_common::ids::{Digest, RunId, RunNo};
use dagmar_common::lease::{ExitReason, LogRange, OutputValue};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::{ApprovalDecision, NodeCounts, RunStatus};
use dagmar_common::scope::Scope;
use dagmar_common::scope::ValueView;
use dagmar_common::usage::ResourceUsage;

use super::pack::{Pack, Reader, RestoreError};
use crate::alerts::Watched;
use crate::cow_map::CowMap;
use crate::deployment::{Deployments, DroppedBackfill, decode_retired_rows};
use crate::placement::Scheduler;
use crate::state::State;
use crate::state::composite::{ItemRange, MergeState};
use crate::state::imported::ImportedSteps;
use crate::state::lease::NO_FENCE;
use crate::state::per_namespace::PerNamespace;
use crate::state::run::{AgendaItem, Avoidance, MemoryIncrease, StopReason};
use crate::state::staging::Staging;
use crate::state::timer::Timers;
use crate::state::worker::WorkerRow;
use crate::state::worker_table::Workers;

/// The work that was in progress in a backup of 0.1.0, and was dropped when it was read.
#[derive(Clone, Debug, Default)]
pub struct DroppedWork {
    pub runs: Vec<DroppedRun>,
    pub backfills: Vec<DroppedBackfill>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedRun {
    number: RunNo,
    pub namespace: Namespace,
    pub id: RunId,
    /// It was only waiting to be archived.
    pub has_ended: bool,
}

/// Any integer, time, flag, or enum without data.
type Number = u64;
/// A name or a JSON value.
type Text = Arc<str>;

/// Reads fields and drops them. Their names are only for the reader of this file.
macro_rules! skip {
    ($reader:ident, $($($field:ident),+ : $kind:ty);+ $(;)?) => {
        $($( let _ = (stringify!($field), <$kind as Pack>::unpack($reader)?); )+)+
    };
}

impl State {
    /// Empty unless this state has just been read from a backup of 0.1.0.
    pub fn dropped_work(&self) -> &DroppedWork {
        &self.dropped_work
    }

    /// Reads the rest of a 0.1.0 snapshot. `reader` must be positioned after the namespaces.
    pub(super) fn unpack_retired(&mut self, reader: &mut Reader<'_>) -> Result<(), RestoreError> {
        skip_each(reader, skip_graph)?;
        for _ in 0..reader.varint()? {
            let is_slot_used = bool::unpack(reader)?;
            if is_slot_used {
                self.dropped_work.runs.push(unpack_run(reader)?);
            }
        }
        skip!(reader, free_slots: Vec<Number>);
        self.runs.archived = Pack::unpack(reader)?;

        self.workers = unpack_idle_workers(reader)?;
        self.leases.last_fence = Pack::unpack(reader)?;
        self.leases.recorded = Pack::unpack(reader)?;
        skip_each(reader, skip_lease)?;
        skip!(reader, timers: Timers);
        self.requests = Pack::unpack(reader)?;
        skip!(reader, staging: PerNamespace<Staging>);

        let scheduler = Scheduler::unpack(reader)?;
        self.scheduler.pools.sizes = scheduler.pools.sizes;
        self.scheduler.accounted_until = scheduler.accounted_until;
        skip!(reader, run_queue: Vec<Number>);

        self.audit = Pack::unpack(reader)?;
        self.ruleset = Pack::unpack(reader)?;
        self.members = Arc::new(Pack::unpack(reader)?);
        self.alerts = Pack::unpack(reader)?;
        for run in &self.dropped_work.runs {
            self.alerts.unwatch(&Watched::Run(run.number));
        }
        self.file_holders = Pack::unpack(reader)?;
        for _ in 0..reader.varint()? {
            let namespace = Namespace::unpack(reader)?;
            let backfills = &mut self.dropped_work.backfills;
            let rows = decode_retired_rows(&reader.bytes()?, &namespace, backfills)
                .ok_or(RestoreError::Malformed("invalid pipelines of 0.1.0"))?;
            self.deployments[&namespace] = Deployments::from_rows(rows);
        }
        self.lost_processes = Pack::unpack(reader)?;
        Ok(())
    }
}

fn unpack_idle_workers(reader: &mut Reader<'_>) -> Result<Workers, RestoreError> {
    let mut rows = Vec::<WorkerRow>::unpack(reader)?;
    for row in &mut rows {
        row.used_cpu_millis = 0;
        row.leases = 0;
        row.charged = 0;
        row.recalled = 0;
        row.first_lease = NO_FENCE;
        row.last_lease = NO_FENCE;
        row.first_prefetched = NO_FENCE;
        row.reserved_for.clear();
    }
    Workers::restore(rows, CowMap::default())
        .ok_or(RestoreError::Malformed("invalid workers of 0.1.0"))
}

fn unpack_run(reader: &mut Reader<'_>) -> Result<DroppedRun, RestoreError> {
    let number = Pack::unpack(reader)?;
    let namespace = Pack::unpack(reader)?;
    let id = Pack::unpack(reader)?;
    skip!(reader, tag: Text; graph: Digest);
    skip_each(reader, skip_queue)?;
    skip!(reader, queue_of: Vec<Number>; initial_scope: Arc<Scope>);
    let _context = reader.bytes()?;
    let status = RunStatus::unpack(reader)?;
    skip!(reader,
        stop: Option<StopReason>;
        submitted: Number;
        ended: Option<Number>;
        first_index, last_index: Number;
        counts: NodeCounts;
        leases, time_limit_timer: Number;
    );

    skip_each(reader, skip_node)?;
    skip_each(reader, skip_frame)?;
    skip_each(reader, skip_trial)?;
    skip_each(reader, skip_group)?;
    skip_each(reader, skip_ended_node)?;

    skip!(reader,
        free_frames: Vec<(Number, Vec<Number>)>;
        agenda: Vec<AgendaItem>;
        is_queued, is_touched, generation: Number;
        imported: Option<Arc<ImportedSteps>>;
        deciding: Vec<Number>;
        decision_errors: Vec<(Text, Text)>;
        finalizer_timers: Vec<(Number, Number)>;
        is_force_cancelled: Number;
        awaiting_content, awaiting_approval: Vec<Number>;
    );
    skip_each(reader, skip_wait)?;
    skip!(reader,
        approvals: Vec<(Text, ApprovalDecision)>;
        wait_ends: Vec<(Text, Number)>;
        lists: Vec<(Digest, Text)>;
        paused_by: Option<Text>;
        retried_by: Vec<String>;
        memory_increases: Vec<(Number, MemoryIncrease)>;
        avoidances: Vec<(Number, Avoidance)>;
        resident_workers: Vec<(Text, Vec<Number>)>;
        awaits_admission, quota_status: Number;
    );
    Ok(DroppedRun {
        number,
        namespace,
        id,
        has_ended: status != RunStatus::Running,
    })
}

fn skip_each(
    reader: &mut Reader<'_>,
    skip_row: fn(&mut Reader<'_>) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    for _ in 0..reader.varint()? {
        skip_row(reader)?;
    }
    Ok(())
}

fn skip_graph(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader, digest: Digest; generated_bytes: Number);
    reader.bytes().map(drop)
}

fn skip_queue(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader, class, head, tail, len: Number; key, isolated: Option<Number>);
    Ok(())
}

fn skip_node(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        status, failed_attempts, crashes, flags, end_reason, ended_edges: Number;
        frame, link, back_link, last_trial, fence, at: Number;
        view: ValueView;
    );
    Ok(())
}

fn skip_ended_node(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader, status, end_reason, cause, last_trial, group, ended_at: Number);
    Ok(())
}

fn skip_frame(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        section, group, item, item_start, item_end, first_row, remaining_nodes, flags: Number;
        result: ValueView;
        indices: Vec<Number>;
        remaining_steps: Number;
    );
    Ok(())
}

fn skip_trial(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        previous, worker, number, status: Number;
        reason: Option<ExitReason>;
        started_at, duration, granted_at, recorded_at: Number;
        view: ValueView;
    );
    let has_details = bool::unpack(reader)?;
    if has_details {
        skip!(reader, outputs: Vec<OutputValue>; log: Option<LogRange>; last_lines: Text);
    }
    skip!(reader, usage: Option<ResourceUsage>);
    Ok(())
}

fn skip_group(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        node, composite, body: Number;
        items: Text;
        cursor, count, next, open, ended, failed, cancelled, phase, is_opening, has_results: Number;
        counts: NodeCounts;
        indices: Vec<Number>;
        view: ValueView;
        ranges: Vec<ItemRange>;
        range_by_item: Vec<Number>;
        merge: MergeState;
        outputs: ValueView;
        first, is_halted: Number;
        inputs: ValueView;
        is_reducing: Number;
        retried, failing_items: Vec<Number>;
    );
    Ok(())
}

fn skip_wait(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        node: Number;
        timer, ends_at, next_poll: Option<Number>;
        child: Option<(Number, RunId)>;
    );
    Ok(())
}

fn skip_lease(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    skip!(reader,
        fence, slot, node, class, worker, is_live, is_charged, is_recalled: Number;
        granted_at, previous, next: Number;
    );
    Ok(())
}

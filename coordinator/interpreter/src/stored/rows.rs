//! Stored forms of the rows of runs, leases and timers.

use std::sync::Arc;

use dagmar_state_types::stored::{Pack, PackShared, Reader, RestoreError, Writer};
use dagmar_state_types::{encoded, fields, numbered, wrapped};

use crate::state::class::{ClassNo, SetupId};
use crate::state::composite::{GroupRow, ItemRange, MergeState, MergedValue, Phase};
use crate::state::frame::{FrameFlags, FrameRow};
use crate::state::gang::{Gang, RankSummary};
use crate::state::imported::ImportedSteps;
use crate::state::lease::{LeaseRow, Leases, RecordedOutcome};
use crate::state::lost_process::{LostProcesses, StepKey};
use crate::state::node::{EndReason, NodeFlags, NodeRow, NodeSummary};
use crate::state::ready_queues::{Backpressure, ReadyQueue, ReadyQueues};
use crate::state::run::{
    ActiveWait, AgendaItem, Avoidance, MemoryIncrease, RunQuotaStatus, RunRow, StopReason,
    StoredContext,
};
use crate::state::staging::{StagedPayload, Staging, StagingPhase};
use crate::state::timer::{TimerEvent, TimerRow, Timers};
use crate::state::trial::{TrialDetails, TrialRow};

numbered!(Phase { Running = 0, Merging = 1, Ended = 2 });
numbered!(Backpressure { Off = 0, Holding = 1, Lifted = 2 });
numbered!(EndReason {
    Normal = 0,
    UpstreamFailed = 1,
    UpstreamSkipped = 2,
    NotReached = 3,
    CrashLimit = 4,
    NoParameter = 5,
    NotAList = 6,
    RunStopped = 7,
    CancelUnconfirmed = 8,
    ItemsFailed = 9,
    OutcomeUnknown = 10,
    Reused = 11,
    NoBranch = 12,
    FailFast = 13,
    Disabled = 14,
    Bypassed = 15,
    ConditionFalse = 16,
    ConditionError = 17,
    FinalizerTimeout = 18,
    SectionError = 19,
    ApprovalDecided = 20,
    WaitEnded = 25,
    ItemsError = 21,
    FailuresAllowed = 22,
    BindError = 23,
    ArgumentsTooLarge = 26,
    Blocked = 27,
    BlockedBeforeFail = 28,
    Deadlock = 40,
    RequestRefused = 41,
    ReplayFailed = 42,
});
fields!(NodeRow {
    status,
    failed_attempts,
    crashes,
    has_checkpoint,
    flags,
    end_reason,
    ended_edges,
    frame,
    link,
    back_link,
    last_trial,
    fence,
    at,
    view,
});
fields!(NodeSummary {
    status,
    end_reason,
    cause,
    last_trial,
    group,
    ended_at
});
fields!(FrameRow {
    section,
    group,
    item,
    item_start,
    item_end,
    first_row,
    remaining_nodes,
    flags,
    result,
    indices,
    remaining_steps,
    item_values,
});
fields!(TrialRow {
    previous,
    worker,
    number,
    status,
    reason,
    started_at,
    duration,
    granted_at,
    recorded_at,
    view,
    details,
    usage,
});
fields!(GroupRow {
    node,
    composite,
    body,
    items,
    cursor,
    count,
    next,
    open,
    leased,
    ended,
    failed,
    cancelled,
    phase,
    is_opening,
    has_results,
    counts,
    indices,
    view,
    ranges,
    range_by_item,
    merge,
    outputs,
    first,
    is_halted,
    inputs,
    is_reducing,
    retried,
    failing_items,
    added,
    calls,
    stream;
    derived: item_cursors, scope, item_identities
});

fields!(ItemRange {
    first,
    count,
    block,
    is_distinct,
    ended_at,
    result
});
fields!(MergeState { next, names, files });
fields!(MergedValue {
    values,
    last,
    is_list
});
fields!(RunRow {
    number,
    namespace,
    id,
    tag,
    graph,
    queues,
    queue_of,
    initial_scope,
    context,
    status,
    stop,
    submitted,
    ended,
    first_index,
    last_index,
    counts,
    leases,
    time_limit_timer,
    nodes,
    frames,
    trials,
    groups,
    ended_nodes,
    free_frames,
    agenda,
    is_queued,
    is_touched,
    generation,
    imported,
    deciding,
    decision_errors,
    finalizer_timers,
    is_force_cancelled,
    awaiting_content,
    awaiting_approval,
    waits,
    approvals,
    wait_ends,
    child_results,
    lists,
    paused_by,
    retried_by,
    memory_increases,
    avoidances,
    gangs,
    resident_workers,
    awaits_admission,
    quota_status,
    footprint,
    open_steps,
    accepted_requests,
    refused_steps,
    has_lost_submitter,
    streams,
    throttled_maps,
    last_resumed_map,
    is_abandoned;
    derived: open_frames
});

impl Pack for StoredContext {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.encoded);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        StoredContext::decode(&reader.bytes()?)
            .map_err(|_| RestoreError::Malformed("an invalid run context"))
    }
}

impl Pack for ReadyQueues {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.to_vec().pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Pack::unpack(reader).map(ReadyQueues::restored)
    }
}

fields!(ActiveWait {
    timer,
    ends_at,
    next_poll,
    child,
    awaits_result
});
fields!(Avoidance {
    workers,
    until,
    staging_failures,
    last_staging_failure
});
fields!(MemoryIncrease {
    queue,
    amounts,
    extra_attempts
});
fields!(ReadyQueue {
    class,
    head,
    tail,
    len,
    key,
    waiting_leases,
    is_held,
    backpressure,
    isolated
});
fields!(LeaseRow {
    run_index,
    node,
    class,
    worker,
    is_live,
    is_charged,
    is_recalled,
    is_waiting,
    is_overcommitted,
    has_blocked_consumers,
    is_evicted,
    process,
    awaits_process,
    setup,
    granted_at,
    previous,
    next,
});
fields!(RecordedOutcome { fence, digest });
encoded!(Gang, RankSummary);
numbered!(RunQuotaStatus { Uncounted = 0, Queued = 1, Counted = 2 });
fields!(SetupId { hash });
fields!(LostProcesses {
    deadlines,
    unknown_until
});
fields!(StepKey {
    namespace,
    run,
    path
});

fields!(Staging { payloads });

fields!(StagedPayload { part, total, touched_at, received, chunks, phase; derived: assembler });

numbered!(StagingPhase {
    Receiving = 0,
    Validating { done } = 1,
    Complete = 2,
    Invalid { reason } = 3,
});

wrapped!(ClassNo, FrameFlags, NodeFlags);

impl PackShared for TrialDetails {
    fn pack_shared(&self, writer: &mut Writer<'_>) {
        self.outputs.pack(writer);
        self.artifacts.pack(writer);
        self.metadata.pack(writer);
        self.log.pack(writer);
        self.last_lines.pack(writer);
        self.ranks.to_vec().pack(writer);
    }

    fn unpack_shared(reader: &mut Reader<'_>) -> Result<Arc<Self>, RestoreError> {
        Ok(Arc::new(TrialDetails {
            outputs: Pack::unpack(reader)?,
            artifacts: Pack::unpack(reader)?,
            metadata: Pack::unpack(reader)?,
            log: Pack::unpack(reader)?,
            last_lines: Pack::unpack(reader)?,
            ranks: Vec::<RankSummary>::unpack(reader)?.into(),
        }))
    }
}

impl PackShared for ImportedSteps {
    fn pack_shared(&self, writer: &mut Writer<'_>) {
        writer.varint(self.records.len() as u64);
        for (path, record) in &self.records {
            writer.bytes(path.as_bytes());
            writer.bytes(record);
        }
    }

    fn unpack_shared(reader: &mut Reader<'_>) -> Result<Arc<Self>, RestoreError> {
        let mut steps = ImportedSteps::default();
        for _ in 0..reader.varint()? {
            let path = String::unpack(reader)?;
            steps.records.insert(path.into(), reader.bytes()?.into());
        }
        Ok(Arc::new(steps))
    }
}

numbered!(StopReason {
    TimeLimit = 0,
    Cancelled { reason } = 1,
    StateLimit { limit } = 2,
    Error { reason } = 3,
});

impl Pack for Leases {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.last_fence.pack(writer);
        self.recorded.pack(writer);
        writer.varint(self.iter().count() as u64);
        for (fence, row) in self.iter() {
            fence.pack(writer);
            row.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut leases = Leases::default();
        leases.last_fence = Pack::unpack(reader)?;
        leases.recorded = Pack::unpack(reader)?;
        for _ in 0..reader.varint()? {
            let fence = Pack::unpack(reader)?;
            let row = Pack::unpack(reader)?;
            leases.load(fence, row);
        }
        Ok(leases)
    }
}

fields!(TimerRow {
    deadline,
    sequence,
    event
});

numbered!(AgendaItem {
    StartFrame { frame, from } = 0,
    EndEdges { node, edge } = 1,
    FrameEnded { frame } = 2 then 0,
    OpenFrames { group } = 3 then 0,
    GroupEnded { group } = 4 then 0,
    Merge { group } = 5 then 0,
    Sweep { row } = 6 then 0,
    HaltFrames { group, frame } = 7,
    HaltNodes { frame, from } = 8,
    StartFinalizers { frame, from } = 9,
    AdvanceStream { node } = 10 then 0,
});

numbered!(TimerEvent {
    Backoff { run, node } = 0,
    RunTimeLimit { run } = 1 then 0,
    FinalizerTimeLimit { run, node } = 2,
    Wait { run, node } = 5,
});

fields!(Timers { rows, first_free, sequence; derived: order });

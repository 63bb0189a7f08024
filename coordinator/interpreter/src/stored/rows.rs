//! Stored forms of the rows of runs, leases and timers.

use std::sync::Arc;

use dagmar_state_types::stored::{Pack, PackShared, Reader, RestoreError, Writer};
use dagmar_state_types::{encoded, fields, numbered};

use crate::state::class::{ClassNo, SetupId};
use crate::state::composite::{
    GroupRow, ItemCursors, ItemRange, ItemsScope, MergeState, MergedValue, Phase,
};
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
    scope,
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
    item_cursors,
    added,
    calls,
    stream;
    derived: item_identities
});

/// The cursors are not stored, because they are rebuilt from the map's list of items.
impl Pack for ItemCursors {
    fn pack(&self, _: &mut Writer<'_>) {}

    fn unpack(_: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(ItemCursors::default())
    }
}

/// Not stored: it is rebuilt from the other rows.
impl Pack for ItemsScope {
    fn pack(&self, _: &mut Writer<'_>) {}

    fn unpack(_: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(ItemsScope::default())
    }
}
fields!(ItemRange {
    first,
    count,
    block,
    is_distinct,
    ended_at,
    result
});
fields!(MergeState { next, names });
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

impl Pack for StagedPayload {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.part.pack(writer);
        self.total.pack(writer);
        self.touched_at.pack(writer);
        self.received.pack(writer);
        self.chunks.pack(writer);
        self.phase.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let part = Pack::unpack(reader)?;
        let total = Pack::unpack(reader)?;
        let touched_at = Pack::unpack(reader)?;
        let mut payload = StagedPayload::new(part, total, touched_at);
        payload.received = Pack::unpack(reader)?;
        payload.chunks = Pack::unpack(reader)?;
        payload.phase = Pack::unpack(reader)?;
        Ok(payload)
    }
}

impl Pack for StagingPhase {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            StagingPhase::Receiving => writer.varint(0),
            StagingPhase::Validating { done } => (1_u8, *done).pack(writer),
            StagingPhase::Complete => writer.varint(2),
            StagingPhase::Invalid { reason } => (3_u8, reason.clone()).pack(writer),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Ok(StagingPhase::Receiving),
            1 => Ok(StagingPhase::Validating {
                done: Pack::unpack(reader)?,
            }),
            2 => Ok(StagingPhase::Complete),
            3 => Ok(StagingPhase::Invalid {
                reason: Pack::unpack(reader)?,
            }),
            _ => Err(RestoreError::Malformed("an unknown staging phase")),
        }
    }
}

impl Pack for NodeFlags {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.0.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(reader).map(NodeFlags)
    }
}

impl Pack for FrameFlags {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.0.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(reader).map(FrameFlags)
    }
}

impl PackShared for TrialDetails {
    fn pack_shared(&self, writer: &mut Writer<'_>) {
        self.outputs.pack(writer);
        self.metadata.pack(writer);
        self.log.pack(writer);
        self.last_lines.pack(writer);
        self.ranks.to_vec().pack(writer);
    }

    fn unpack_shared(reader: &mut Reader<'_>) -> Result<Arc<Self>, RestoreError> {
        Ok(Arc::new(TrialDetails {
            outputs: Pack::unpack(reader)?,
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

impl Pack for StopReason {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            StopReason::TimeLimit => writer.varint(0),
            StopReason::StateLimit { limit } => (2_u8, *limit).pack(writer),
            StopReason::Error { reason } => {
                writer.varint(3);
                reason.pack(writer);
            }
            StopReason::Cancelled { reason } => {
                writer.varint(1);
                reason.pack(writer);
            }
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Ok(StopReason::TimeLimit),
            1 => Ok(StopReason::Cancelled {
                reason: Pack::unpack(reader)?,
            }),
            2 => Ok(StopReason::StateLimit {
                limit: Pack::unpack(reader)?,
            }),
            3 => Ok(StopReason::Error {
                reason: Pack::unpack(reader)?,
            }),
            _ => Err(RestoreError::Malformed("an unknown stop reason")),
        }
    }
}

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

/// Every item is stored as its kind and two numbers. An item with one field is padded with 0.
impl Pack for AgendaItem {
    fn pack(&self, writer: &mut Writer<'_>) {
        let (kind, first, second) = match *self {
            AgendaItem::StartFrame { frame, from } => (0_u8, frame, from),
            AgendaItem::EndEdges { node, edge } => (1, node, edge),
            AgendaItem::FrameEnded { frame } => (2, frame, 0),
            AgendaItem::OpenFrames { group } => (3, group, 0),
            AgendaItem::GroupEnded { group } => (4, group, 0),
            AgendaItem::Merge { group } => (5, group, 0),
            AgendaItem::Sweep { row } => (6, row, 0),
            AgendaItem::HaltFrames { group, frame } => (7, group, frame),
            AgendaItem::HaltNodes { frame, from } => (8, frame, from),
            AgendaItem::StartFinalizers { frame, from } => (9, frame, from),
            AgendaItem::AdvanceStream { node } => (10, node, 0),
        };
        (kind, (first, second)).pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (kind, (first, second)) = <(u8, (u32, u32))>::unpack(reader)?;
        Ok(match kind {
            0 => AgendaItem::StartFrame {
                frame: first,
                from: second,
            },
            1 => AgendaItem::EndEdges {
                node: first,
                edge: second,
            },
            2 => AgendaItem::FrameEnded { frame: first },
            3 => AgendaItem::OpenFrames { group: first },
            4 => AgendaItem::GroupEnded { group: first },
            5 => AgendaItem::Merge { group: first },
            6 => AgendaItem::Sweep { row: first },
            7 => AgendaItem::HaltFrames {
                group: first,
                frame: second,
            },
            8 => AgendaItem::HaltNodes {
                frame: first,
                from: second,
            },
            9 => AgendaItem::StartFinalizers {
                frame: first,
                from: second,
            },
            10 => AgendaItem::AdvanceStream { node: first },
            _ => return Err(RestoreError::Malformed("an unknown agenda item")),
        })
    }
}

impl Pack for TimerEvent {
    fn pack(&self, writer: &mut Writer<'_>) {
        let (kind, run, node) = match *self {
            TimerEvent::Backoff { run, node } => (0_u8, run, node),
            TimerEvent::RunTimeLimit { run } => (1, run, 0),
            TimerEvent::FinalizerTimeLimit { run, node } => (2, run, node),
            TimerEvent::Wait { run, node } => (5, run, node),
        };
        (kind, (run, node)).pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match <(u8, (_, u32))>::unpack(reader)? {
            (0, (run, node)) => Ok(TimerEvent::Backoff { run, node }),
            (5, (run, node)) => Ok(TimerEvent::Wait { run, node }),
            (1, (run, _)) => Ok(TimerEvent::RunTimeLimit { run }),
            (2, (run, node)) => Ok(TimerEvent::FinalizerTimeLimit { run, node }),
            _ => Err(RestoreError::Malformed("an unknown timer")),
        }
    }
}

impl Pack for Timers {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.rows.pack(writer);
        self.first_free.pack(writer);
        self.sequence.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut timers = Timers::new();
        timers.rows = Pack::unpack(reader)?;
        timers.first_free = Pack::unpack(reader)?;
        timers.sequence = Pack::unpack(reader)?;
        Ok(timers)
    }
}

impl Pack for ClassNo {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.0.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Pack::unpack(reader).map(ClassNo)
    }
}

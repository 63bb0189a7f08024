//! Stored forms of the state's rows in snapshots.

use std::sync::Arc;

use dagmar_common::graph::{ExecutionGuarantees, Placement, Resources};
use dagmar_common::lease::{ExitReason, LogPlace, OutputValue, OutputWay};
use dagmar_common::record::{ApprovalDecision, AttemptStatus, Counts, NodeStatus, RunStatus};
use dagmar_common::view::Scope;

use super::basic_types::{fields, numbered};
use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::command::StagedPart;
use crate::effect::{Refusal, Reply};
use crate::schedule::{Class, Schedule};
use crate::state::Summary;
use crate::state::frame::{FrameFlags, FrameRow};
use crate::state::group::{GroupRow, ItemsScope, Merge, MergedName, PastItems, Phase};
use crate::state::imported::ImportedSteps;
use crate::state::lease::{LeaseRow, Leases, Recorded};
use crate::state::node::{EndReason, NodeFlags, NodeRow, PastNode};
use crate::state::request::{AnsweredRequest, Requests};
use crate::state::run::{
    AgendaItem, Avoidance, Context, MemoryIncrease, ReadyQueue, RunRow, StopReason,
};
use crate::state::staging::{Blob, StagingPhase};
use crate::state::timer::{Due, TimerRow, Timers};
use crate::state::trial::{TrialDetails, TrialRow};
use crate::state::worker::{LeaderEpoch, Readiness, WorkerRow};

numbered!(NodeStatus {
    Waiting = 0,
    Ready = 1,
    Leased = 2,
    Succeeded = 3,
    Failed = 4,
    Skipped = 5,
    Cancelled = 6,
});
numbered!(RunStatus { Running = 0, Succeeded = 1, Failed = 2, Cancelled = 3 });
numbered!(AttemptStatus {
    Running = 0,
    Succeeded = 1,
    Failed = 2,
    Cancelled = 3,
    Lost = 4,
    Unknown = 5,
});
numbered!(Phase { Running = 0, Merging = 1, Ended = 2 });
numbered!(StagedPart { Graph = 0, Parameters = 1, Steps = 2, List = 3 });
numbered!(OutputWay { File = 0, Variable = 1 });
numbered!(EndReason {
    Plain = 0,
    UpstreamFailed = 1,
    UpstreamSkipped = 2,
    NotReached = 3,
    CrashLimit = 4,
    NoParameter = 5,
    NotAList = 6,
    RunStopped = 7,
    CancelUnconfirmed = 8,
    ItemsFailed = 9,
    Unknown = 10,
    Reused = 11,
    NoBranch = 12,
    FailFast = 13,
    Disabled = 14,
    Bypassed = 15,
    Declined = 16,
    BadCondition = 17,
    ClosingTimeout = 18,
    BadSection = 19,
    Decided = 20,
});

fields!(ApprovalDecision { is_approved, by, comment, at });
fields!(LeaderEpoch { number, since });
fields!(Counts { waiting, active, succeeded, failed, skipped, cancelled });
fields!(Summary { number, run_id, status, submitted, ended, last_index });
fields!(NodeRow {
    status,
    failed,
    crashes,
    flags,
    why,
    arrived,
    frame,
    link,
    other,
    trials,
    fence,
    at,
    view,
});
fields!(PastNode { status, why, cause, trials, group, ended });
fields!(FrameRow {
    section,
    group,
    item,
    item_start,
    item_end,
    first,
    left,
    flags,
    result,
    indices,
    steps_left,
});
fields!(TrialRow {
    previous,
    worker,
    number,
    status,
    reason,
    began,
    took,
    granted,
    recorded,
    seen,
    rest,
});
fields!(OutputValue { name, value, way });
fields!(LogPlace { fence, segment, offset, length, dropped });
fields!(GroupRow {
    node,
    composite,
    body,
    items,
    cursor,
    count,
    next,
    open,
    ended,
    failed,
    cancelled,
    phase,
    is_opening,
    has_results,
    counts,
    indices,
    seen,
    scope,
    past,
    order,
    merge,
    written,
    first,
    is_halted,
    given,
    reduces,
    again,
});
/// Not stored: it is rebuilt from the other rows.
impl Pack for ItemsScope {
    fn pack(&self, _: &mut Writer<'_>) {}

    fn unpack(_: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(ItemsScope::default())
    }
}

fields!(PastItems { first, count, block, is_special, ended, result });
fields!(Merge { next, names });
fields!(MergedName { values, last, is_list });
fields!(RunRow {
    number,
    id,
    tag,
    graph,
    queues,
    queue_of,
    initial,
    context,
    status,
    stop,
    submitted,
    ended,
    first_index,
    last_index,
    counts,
    leases,
    limit_timer,
    nodes,
    frames,
    trials,
    groups,
    past,
    free,
    agenda,
    is_in_round,
    is_touched,
    generation,
    imported,
    deciding,
    decision_errors,
    closing_timers,
    is_force_cancelled,
    awaiting_content,
    awaiting_approval,
    approvals,
    lists,
    paused,
    memory_increase,
    avoidances,
});

impl Pack for Context {
    fn pack(&self, out: &mut Writer<'_>) {
        out.bytes(&self.encoded);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Context::decode(&from.bytes()?).map_err(|_| RestoreError::Malformed("a run context"))
    }
}

fields!(Avoidance { workers, until, staging_failures });
fields!(MemoryIncrease { queue, memory, free });
fields!(ReadyQueue { class, head, tail, length, key, alone });
fields!(WorkerRow {
    id,
    incarnation,
    name,
    cpu_millis,
    labels,
    lost_after,
    session,
    readiness,
    leader_epoch,
    used,
    leases,
    charged,
    recalled,
    first,
    last,
    ahead,
    reserved_for,
    drains,
    program,
    protocol,
    resources,
    unhealthy;
    derived: taken
});
fields!(LeaseRow {
    slot,
    node,
    class,
    worker,
    is_live,
    is_charged,
    is_recalled,
    granted,
    previous,
    next,
});
fields!(Recorded { fence, digest });
fields!(Resources { cpu_millis });
fields!(Placement { amounts, requires, priority });
fields!(ExecutionGuarantees { exclusive, once });
fields!(Schedule { classes, candidates, is_unfinished, mutexes, recheck_at });

impl Pack for Blob {
    fn pack(&self, out: &mut Writer<'_>) {
        self.part.pack(out);
        self.total.pack(out);
        self.touched.pack(out);
        self.have.pack(out);
        self.chunks.pack(out);
        self.phase.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (part, total) = (Pack::unpack(from)?, Pack::unpack(from)?);
        let mut blob = Blob::new(part, total, Pack::unpack(from)?);
        blob.have = Pack::unpack(from)?;
        blob.chunks = Pack::unpack(from)?;
        blob.phase = Pack::unpack(from)?;
        Ok(blob)
    }
}

impl Pack for StagingPhase {
    fn pack(&self, out: &mut Writer<'_>) {
        match self {
            StagingPhase::Receiving => out.number(0),
            StagingPhase::Checking { done } => (1_u8, *done).pack(out),
            StagingPhase::Complete => out.number(2),
            StagingPhase::Bad { why } => (3_u8, why.clone()).pack(out),
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match from.number()? {
            0 => Ok(StagingPhase::Receiving),
            1 => Ok(StagingPhase::Checking { done: Pack::unpack(from)? }),
            2 => Ok(StagingPhase::Complete),
            3 => Ok(StagingPhase::Bad { why: Pack::unpack(from)? }),
            _ => Err(RestoreError::Malformed("an unknown phase of what is staged")),
        }
    }
}

impl Pack for NodeFlags {
    fn pack(&self, out: &mut Writer<'_>) {
        self.0.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(from).map(NodeFlags)
    }
}

impl Pack for FrameFlags {
    fn pack(&self, out: &mut Writer<'_>) {
        self.0.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(from).map(FrameFlags)
    }
}

impl Pack for Arc<TrialDetails> {
    fn pack(&self, out: &mut Writer<'_>) {
        self.outputs.pack(out);
        self.log.pack(out);
        self.last_lines.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (outputs, log) = (Pack::unpack(from)?, Pack::unpack(from)?);
        Ok(Arc::new(TrialDetails { outputs, log, last_lines: Pack::unpack(from)? }))
    }
}

impl Pack for Arc<ImportedSteps> {
    fn pack(&self, out: &mut Writer<'_>) {
        out.number(self.records.len() as u64);
        for (path, record) in &self.records {
            out.bytes(path.as_bytes());
            out.bytes(record);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut steps = ImportedSteps::default();
        for _ in 0..from.number()? {
            let path = String::unpack(from)?;
            steps.records.insert(path.into(), from.bytes()?.into());
        }
        Ok(Arc::new(steps))
    }
}

impl Pack for Arc<Scope> {
    fn pack(&self, out: &mut Writer<'_>) {
        self.overlay.pack(out);
        self.base.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Arc::new(Scope { overlay: Pack::unpack(from)?, base: Pack::unpack(from)? }))
    }
}

impl Pack for ExitReason {
    fn pack(&self, out: &mut Writer<'_>) {
        let (kind, number) = match *self {
            ExitReason::Code(code) => (0_u8, i32::from(code)),
            ExitReason::Signal(signal) => (1, i32::from(signal)),
            ExitReason::TimeLimit => (2, 0),
            ExitReason::NotStarted(errno) => (3, errno),
            ExitReason::BadOutput => (4, 0),
            ExitReason::OutOfMemory => (5, 0),
        };
        (kind, number).pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (kind, number) = <(u8, i32)>::unpack(from)?;
        Ok(match kind {
            0 => ExitReason::Code(number as u8),
            1 => ExitReason::Signal(number as u8),
            2 => ExitReason::TimeLimit,
            3 => ExitReason::NotStarted(number),
            4 => ExitReason::BadOutput,
            5 => ExitReason::OutOfMemory,
            _ => return Err(RestoreError::Malformed("an unknown exit reason")),
        })
    }
}

impl Pack for StopReason {
    fn pack(&self, out: &mut Writer<'_>) {
        match self {
            StopReason::TimeLimit => out.number(0),
            StopReason::Cancelled { reason } => {
                out.number(1);
                reason.pack(out);
            }
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match from.number()? {
            0 => Ok(StopReason::TimeLimit),
            1 => Ok(StopReason::Cancelled { reason: Pack::unpack(from)? }),
            _ => Err(RestoreError::Malformed("an unknown stop")),
        }
    }
}

impl Pack for Readiness {
    fn pack(&self, out: &mut Writer<'_>) {
        match self {
            Readiness::Ready => out.number(0),
            Readiness::Lost => out.number(1),
            Readiness::Removed => out.number(3),
            Readiness::Suspended { since } => {
                out.number(2);
                since.pack(out);
            }
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match from.number()? {
            0 => Ok(Readiness::Ready),
            1 => Ok(Readiness::Lost),
            2 => Ok(Readiness::Suspended { since: Pack::unpack(from)? }),
            3 => Ok(Readiness::Removed),
            _ => Err(RestoreError::Malformed("an unknown readiness")),
        }
    }
}

impl Pack for Leases {
    fn pack(&self, out: &mut Writer<'_>) {
        self.last_fence.pack(out);
        self.recorded.pack(out);
        out.number(self.iter().count() as u64);
        for (fence, row) in self.iter() {
            fence.pack(out);
            row.pack(out);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut leases = Leases::default();
        leases.last_fence = Pack::unpack(from)?;
        leases.recorded = Pack::unpack(from)?;
        for _ in 0..from.number()? {
            leases.insert(Pack::unpack(from)?, Pack::unpack(from)?);
        }
        Ok(leases)
    }
}

impl Pack for Class {
    fn pack(&self, out: &mut Writer<'_>) {
        self.resources.pack(out);
        self.care.pack(out);
        self.mean.pack(out);
        self.stuck_since.pack(out);
        self.is_new.pack(out);
        self.cursor.pack(out);
        self.reserved.pack(out);
        self.is_alone.pack(out);
        self.mutex.pack(out);
        self.placement.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (resources, care) = (Pack::unpack(from)?, Pack::unpack(from)?);
        let mean = Pack::unpack(from)?;
        let mut class = Class::new(resources, care, Pack::unpack(from)?);
        class.mean = mean;
        class.is_new = Pack::unpack(from)?;
        class.cursor = Pack::unpack(from)?;
        class.reserved = Pack::unpack(from)?;
        class.is_alone = Pack::unpack(from)?;
        class.mutex = Pack::unpack(from)?;
        class.placement = Pack::unpack(from)?;
        Ok(class)
    }
}

fields!(TimerRow { deadline, sequence, due });

impl Pack for AgendaItem {
    fn pack(&self, out: &mut Writer<'_>) {
        let (kind, first, second) = match *self {
            AgendaItem::Begin { frame, from } => (0_u8, frame, from),
            AgendaItem::Ended { node, edge } => (1, node, edge),
            AgendaItem::FrameEnded { frame } => (2, frame, 0),
            AgendaItem::Open { group } => (3, group, 0),
            AgendaItem::GroupEnded { group } => (4, group, 0),
            AgendaItem::Merge { group } => (5, group, 0),
            AgendaItem::Sweep { row } => (6, row, 0),
            AgendaItem::HaltFrames { group, frame } => (7, group, frame),
            AgendaItem::Halt { frame, from } => (8, frame, from),
            AgendaItem::Close { frame, from } => (9, frame, from),
        };
        (kind, (first, second)).pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (kind, (first, second)) = <(u8, (u32, u32))>::unpack(from)?;
        Ok(match kind {
            0 => AgendaItem::Begin { frame: first, from: second },
            1 => AgendaItem::Ended { node: first, edge: second },
            2 => AgendaItem::FrameEnded { frame: first },
            3 => AgendaItem::Open { group: first },
            4 => AgendaItem::GroupEnded { group: first },
            5 => AgendaItem::Merge { group: first },
            6 => AgendaItem::Sweep { row: first },
            7 => AgendaItem::HaltFrames { group: first, frame: second },
            8 => AgendaItem::Halt { frame: first, from: second },
            9 => AgendaItem::Close { frame: first, from: second },
            _ => return Err(RestoreError::Malformed("unknown work")),
        })
    }
}

impl Pack for Due {
    fn pack(&self, out: &mut Writer<'_>) {
        let (kind, run, node) = match *self {
            Due::Backoff { run, node } => (0_u8, run, node),
            Due::RunLimit { run } => (1, run, 0),
            Due::Closing { run, node } => (2, run, node),
        };
        (kind, (run, node)).pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match <(u8, (_, u32))>::unpack(from)? {
            (0, (run, node)) => Ok(Due::Backoff { run, node }),
            (1, (run, _)) => Ok(Due::RunLimit { run }),
            (2, (run, node)) => Ok(Due::Closing { run, node }),
            _ => Err(RestoreError::Malformed("an unknown timer")),
        }
    }
}

impl Pack for Timers {
    fn pack(&self, out: &mut Writer<'_>) {
        self.rows.pack(out);
        self.free.pack(out);
        self.sequence.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut timers = Timers::new();
        timers.rows = Pack::unpack(from)?;
        timers.free = Pack::unpack(from)?;
        timers.sequence = Pack::unpack(from)?;
        Ok(timers)
    }
}

fields!(AnsweredRequest { at, request, content, reply });

impl Pack for Requests {
    fn pack(&self, out: &mut Writer<'_>) {
        out.number(self.known.rows.len());
        self.known.rows.iter().for_each(|(_, row)| row.pack(out));
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut requests = Requests::default();
        for _ in 0..from.number()? {
            requests.known.push(Pack::unpack(from)?);
        }
        Ok(requests)
    }
}

impl Pack for Reply {
    fn pack(&self, out: &mut Writer<'_>) {
        match self {
            Reply::Done => out.number(0),
            Reply::Dropped => out.number(1),
            Reply::Later => out.number(4),
            Reply::Submitted { run, number } => {
                out.number(2);
                run.pack(out);
                number.pack(out);
            }
            Reply::Refused(refusal) => {
                out.number(3);
                refusal.pack(out);
            }
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match from.number()? {
            0 => Reply::Done,
            1 => Reply::Dropped,
            4 => Reply::Later,
            2 => Reply::Submitted { run: Pack::unpack(from)?, number: Pack::unpack(from)? },
            3 => Reply::Refused(Pack::unpack(from)?),
            _ => return Err(RestoreError::Malformed("an unknown reply")),
        })
    }
}

impl Pack for Refusal {
    fn pack(&self, out: &mut Writer<'_>) {
        match self {
            Refusal::RunIdTaken { run } => (0_u8, run.clone()).pack(out),
            Refusal::NoSuchRun { run } => (1_u8, run.clone()).pack(out),
            Refusal::RunEnded { run, status } => (2_u8, (run.clone(), *status)).pack(out),
            Refusal::BadGraph { why } => (3_u8, why.clone()).pack(out),
            Refusal::BadParameters { why } => (4_u8, why.clone()).pack(out),
            Refusal::NotStaged => out.number(5),
            Refusal::StagingFull => out.number(6),
            Refusal::RequestReused => out.number(7),
            Refusal::BadSteps { why } => (8_u8, why.clone()).pack(out),
            Refusal::UnsupportedByReplicas => out.number(9),
            Refusal::StepNotRetryable { path, why } => {
                (10_u8, (path.clone(), why.clone())).pack(out)
            }
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match from.number()? {
            0 => Refusal::RunIdTaken { run: Pack::unpack(from)? },
            1 => Refusal::NoSuchRun { run: Pack::unpack(from)? },
            2 => {
                let (run, status) = Pack::unpack(from)?;
                Refusal::RunEnded { run, status }
            }
            3 => Refusal::BadGraph { why: Pack::unpack(from)? },
            4 => Refusal::BadParameters { why: Pack::unpack(from)? },
            5 => Refusal::NotStaged,
            6 => Refusal::StagingFull,
            7 => Refusal::RequestReused,
            8 => Refusal::BadSteps { why: Pack::unpack(from)? },
            9 => Refusal::UnsupportedByReplicas,
            10 => {
                let (path, why) = Pack::unpack(from)?;
                Refusal::StepNotRetryable { path, why }
            }
            _ => return Err(RestoreError::Malformed("an unknown refusal")),
        })
    }
}

//! Stored forms of the state's rows, in snapshots.

use std::sync::Arc;

use dagmar_common::graph::{Care, Placement, Resources};
use dagmar_common::lease::{ExitReason, LogPlace, OutputValue, OutputWay};
use dagmar_common::record::{ApprovalDecision, AttemptStatus, Counts, NodeStatus, RunStatus};
use dagmar_common::view::Scope;

use super::forms::{fields, numbered};
use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::command::StagedPart;
use crate::schedule::{Class, Schedule};
use crate::state::Summary;
use crate::state::frame::{FrameMarks, FrameRow};
use crate::state::group::{GroupRow, ItemsScope, Merge, MergedName, PastItems, Phase};
use crate::state::imported::ImportedSteps;
use crate::state::lease::{LeaseRow, Leases, Recorded};
use crate::state::node::{NodeMarks, NodeRow, PastNode, Why};
use crate::state::run::{Avoidance, Context, Larger, ReadyQueue, RunRow, StopReason};
use crate::state::staging::{Blob, StagingPhase};
use crate::state::trial::{TrialRest, TrialRow};
use crate::state::worker::{Readiness, Reign, WorkerRow};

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
numbered!(Why {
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
    Kept = 11,
    NoBranch = 12,
    FailFast = 13,
    SwitchedOff = 14,
    PassedOver = 15,
    Declined = 16,
    BadCondition = 17,
    TooLate = 18,
    BadSection = 19,
    Decided = 20,
});

fields!(ApprovalDecision { is_approved, by, comment, at });
fields!(Reign { number, since });
fields!(Counts { waiting, active, succeeded, failed, skipped, cancelled });
fields!(Summary { number, run_id, status, submitted, ended, last_index });
fields!(NodeRow {
    status,
    failed,
    crashes,
    marks,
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
    marks,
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
    faults,
    closing_timers,
    ends_now,
    unread,
    awaiting_approval,
    approvals,
    lists,
    paused,
    larger,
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
fields!(Larger { queue, memory, free });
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
    reign,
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
fields!(Care { exclusive, once });
fields!(Schedule { classes, fresh, is_unfinished, mutexes, recheck_at });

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
            StagingPhase::Coming => out.number(0),
            StagingPhase::Checking { done } => (1_u8, *done).pack(out),
            StagingPhase::Whole => out.number(2),
            StagingPhase::Bad { why } => (3_u8, why.clone()).pack(out),
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match from.number()? {
            0 => Ok(StagingPhase::Coming),
            1 => Ok(StagingPhase::Checking { done: Pack::unpack(from)? }),
            2 => Ok(StagingPhase::Whole),
            3 => Ok(StagingPhase::Bad { why: Pack::unpack(from)? }),
            _ => Err(RestoreError::Malformed("an unknown phase of what is staged")),
        }
    }
}

impl Pack for NodeMarks {
    fn pack(&self, out: &mut Writer<'_>) {
        self.0.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(from).map(NodeMarks)
    }
}

impl Pack for FrameMarks {
    fn pack(&self, out: &mut Writer<'_>) {
        self.0.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        u8::unpack(from).map(FrameMarks)
    }
}

impl Pack for Arc<TrialRest> {
    fn pack(&self, out: &mut Writer<'_>) {
        self.outputs.pack(out);
        self.log.pack(out);
        self.last_lines.pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (outputs, log) = (Pack::unpack(from)?, Pack::unpack(from)?);
        Ok(Arc::new(TrialRest { outputs, log, last_lines: Pack::unpack(from)? }))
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

//! Stored forms of replies, and of the types that the rows of the state take from `dagmar-types`.

use std::sync::Arc;

use dagmar_results::{RegistryRefusal, ResultRegistry};
use dagmar_run_log::delivery::DeliveryLedger;
use dagmar_run_log::{ApprovalDecision, AttemptStatus, NodeCounts, NodeStatus, RunStatus};
use dagmar_types::artifact::Artifact;
use dagmar_types::graph::{ExecutionGuarantees, Placement, Resources};
use dagmar_types::lease::{CallFailure, CallKey, CallOutcome, ExitReason, LogRange, NamedValue};
use dagmar_types::member::MemberName;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::pool::{PoolId, Rate};
use dagmar_types::scope::{FileEntry, Scope};
use dagmar_types::usage::{Enforcement, ResourceUsage};

use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::exceeded::LimitExceeded;
use crate::payload::StagedPart;
use crate::per_namespace::{PerNamespace, TrackedPerNamespace};
use crate::reply::{MemberRefusal, NamespaceRefusal, PipelineRefusal, Refusal, Reply};
use crate::{encoded, fields, numbered};

encoded!(Namespace, NamespaceRefusal, NamespaceSet);
numbered!(Enforcement { None = 0, Watchdog = 1, CgroupV1 = 2, CgroupV2 = 3 });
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
numbered!(StagedPart { Graph = 0, Parameters = 1, Steps = 2, List = 3 });
numbered!(OutputSource { File = 0, Variable = 1 });

type SharedRegistry = Arc<ResultRegistry>;

encoded!(SharedRegistry, RegistryRefusal);
encoded!(MemberName, MemberRefusal, PipelineRefusal);
encoded!(DeliveryLedger, LimitExceeded);

fields!(ApprovalDecision {
    is_approved,
    user,
    comment,
    decided_at
});
fields!(NodeCounts {
    waiting,
    active,
    succeeded,
    failed,
    skipped,
    cancelled
});
fields!(ResourceUsage {
    cpu_time,
    peak_memory,
    requested_cpu_millis,
    requested_memory
});
fields!(OutputValue {
    name,
    value,
    source
});
encoded!(Artifact, FileEntry, StepMetadata);
fields!(LogRange { fence, segment, offset, length, dropped_bytes; derived: worker });
fields!(Resources { cpu_millis });
fields!(Placement {
    amounts,
    requires,
    priority,
    nodes
});
fields!(ExecutionGuarantees {
    exclusive,
    at_most_once
});
encoded!(Rate);
fields!(PoolId { name, is_mutex });

impl<T: Pack + Default> Pack for PerNamespace<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(self.iter().len() as u64);
        for (namespace, part) in self.iter() {
            namespace.pack(writer);
            part.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Vec::<(Namespace, T)>::unpack(reader)?.into_iter().collect())
    }
}

impl<T: Pack + Default> Pack for TrackedPerNamespace<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        PerNamespace::<T>::pack(self, writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        PerNamespace::<T>::unpack(reader).map(Self::from)
    }
}

impl Pack for Arc<Scope> {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.overlay.pack(writer);
        self.base.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Arc::new(Scope {
            overlay: Pack::unpack(reader)?,
            base: Pack::unpack(reader)?,
        }))
    }
}

impl Pack for ExitReason {
    fn pack(&self, writer: &mut Writer<'_>) {
        let (kind, number) = match *self {
            ExitReason::Code(code) => (0_u8, i32::from(code)),
            ExitReason::Signal(signal) => (1, i32::from(signal)),
            ExitReason::TimeLimit => (2, 0),
            ExitReason::NotStarted(errno) => (3, errno),
            ExitReason::InvalidOutput => (4, 0),
            ExitReason::OutOfMemory => (5, 0),
            ExitReason::ProcessLimit => (6, 0),
            ExitReason::OutOfDisk => (7, 0),
            ExitReason::OutOfGpuMemory => (8, 0),
        };
        (kind, number).pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (kind, number) = <(u8, i32)>::unpack(reader)?;
        Ok(match kind {
            0 => ExitReason::Code(number as u8),
            1 => ExitReason::Signal(number as u8),
            2 => ExitReason::TimeLimit,
            3 => ExitReason::NotStarted(number),
            4 => ExitReason::InvalidOutput,
            5 => ExitReason::OutOfMemory,
            6 => ExitReason::ProcessLimit,
            7 => ExitReason::OutOfDisk,
            8 => ExitReason::OutOfGpuMemory,
            _ => return Err(RestoreError::Malformed("an unknown exit reason")),
        })
    }
}

numbered!(Reply {
    Done = 0,
    Dropped = 1,
    Submitted { run, number } = 2,
    Refused(refusal) = 3,
    RetryLater = 4,
    Created(number) = 5,
});

numbered!(Refusal {
    RunIdTaken { run } = 0,
    NoSuchRun { run } = 1,
    RunEnded { run, status } = 2,
    InvalidGraph { reason } = 3,
    InvalidParameters { reason } = 4,
    NotStaged = 5,
    RequestReused = 7,
    InvalidSteps { reason } = 8,
    UnsupportedByReplicas = 9,
    StepNotRetryable { path, reason } = 10,
    Pipeline(refusal) = 11,
    StaleHistory = 12,
    NoSuchPool { name } = 13,
    NotAwaitingApproval = 14,
    Namespace { namespace, reason } = 20,
    Member(refusal) = 21,
    Limit(exceeded) = 30,
    Maintenance = 31,
    Results(refusal) = 48,
});

encoded!(CallKey);
fields!(CallFailure {
    step,
    reason,
    last_lines,
    exception
});
fields!(NamedValue { name, value });

/// The value of a map that serves as a set.
impl Pack for () {
    fn pack(&self, _: &mut Writer<'_>) {}

    fn unpack(_: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(())
    }
}

numbered!(CallOutcome {
    Succeeded(values) = 0,
    Failed(failure) = 1,
    Unknown(failure) = 2,
    Cancelled = 3,
    Expected = 4,
});

//! Stored forms of replies, and of the types that the rows of the state take from `dagmar-types`.

use std::sync::Arc;

use dagmar_results::{RegistryRefusal, ResultRegistry};
use dagmar_run_log::delivery::DeliveryLedger;
use dagmar_run_log::{ApprovalDecision, AttemptStatus, NodeCounts, NodeStatus, RunStatus};
use dagmar_types::graph::{ExecutionGuarantees, Placement, Resources};
use dagmar_types::lease::{CallFailure, CallKey, CallOutcome, ExitReason, LogRange, NamedValue};
use dagmar_types::member::MemberName;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::pool::{PoolId, Rate};
use dagmar_types::scope::Scope;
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
fields!(OutputValue { key, value, source });
encoded!(StepMetadata);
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

impl Pack for Reply {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            Reply::Done => writer.varint(0),
            Reply::Dropped => writer.varint(1),
            Reply::RetryLater => writer.varint(4),
            Reply::Created(number) => (5_u8, *number).pack(writer),
            Reply::Submitted { run, number } => {
                writer.varint(2);
                run.pack(writer);
                number.pack(writer);
            }
            Reply::Refused(refusal) => {
                writer.varint(3);
                refusal.pack(writer);
            }
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match reader.varint()? {
            0 => Reply::Done,
            1 => Reply::Dropped,
            4 => Reply::RetryLater,
            5 => Reply::Created(Pack::unpack(reader)?),
            2 => Reply::Submitted {
                run: Pack::unpack(reader)?,
                number: Pack::unpack(reader)?,
            },
            3 => Reply::Refused(Pack::unpack(reader)?),
            _ => return Err(RestoreError::Malformed("an unknown reply")),
        })
    }
}

impl Pack for Refusal {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            Refusal::RunIdTaken { run } => (0_u8, run.clone()).pack(writer),
            Refusal::NoSuchRun { run } => (1_u8, run.clone()).pack(writer),
            Refusal::RunEnded { run, status } => (2_u8, (run.clone(), *status)).pack(writer),
            Refusal::InvalidGraph { reason } => (3_u8, reason.clone()).pack(writer),
            Refusal::InvalidParameters { reason } => (4_u8, reason.clone()).pack(writer),
            Refusal::NotAwaitingApproval => writer.varint(14),
            Refusal::NoSuchPool { name } => (13_u8, name.clone()).pack(writer),
            Refusal::NotStaged => writer.varint(5),
            Refusal::Namespace { namespace, reason } => {
                (20_u8, (namespace.clone(), *reason)).pack(writer)
            }
            Refusal::Member(refusal) => (21_u8, refusal.clone()).pack(writer),
            Refusal::Limit(exceeded) => (30_u8, exceeded.clone()).pack(writer),
            Refusal::RequestReused => writer.varint(7),
            Refusal::InvalidSteps { reason } => (8_u8, reason.clone()).pack(writer),
            Refusal::UnsupportedByReplicas => writer.varint(9),
            Refusal::StaleHistory => writer.varint(12),
            Refusal::Results(refusal) => (48_u8, refusal.clone()).pack(writer),
            Refusal::Maintenance => writer.varint(31),
            Refusal::Pipeline(refusal) => (11_u8, refusal.clone()).pack(writer),
            Refusal::StepNotRetryable { path, reason } => {
                (10_u8, (path.clone(), reason.clone())).pack(writer)
            }
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match reader.varint()? {
            0 => Refusal::RunIdTaken {
                run: Pack::unpack(reader)?,
            },
            1 => Refusal::NoSuchRun {
                run: Pack::unpack(reader)?,
            },
            2 => {
                let (run, status) = Pack::unpack(reader)?;
                Refusal::RunEnded { run, status }
            }
            3 => Refusal::InvalidGraph {
                reason: Pack::unpack(reader)?,
            },
            4 => Refusal::InvalidParameters {
                reason: Pack::unpack(reader)?,
            },
            14 => Refusal::NotAwaitingApproval,
            13 => Refusal::NoSuchPool {
                name: Pack::unpack(reader)?,
            },
            5 => Refusal::NotStaged,
            20 => {
                let (namespace, reason) = Pack::unpack(reader)?;
                Refusal::Namespace { namespace, reason }
            }
            21 => Refusal::Member(Pack::unpack(reader)?),
            30 => Refusal::Limit(Pack::unpack(reader)?),
            7 => Refusal::RequestReused,
            8 => Refusal::InvalidSteps {
                reason: Pack::unpack(reader)?,
            },
            9 => Refusal::UnsupportedByReplicas,
            12 => Refusal::StaleHistory,
            48 => Refusal::Results(Pack::unpack(reader)?),
            31 => Refusal::Maintenance,
            11 => Refusal::Pipeline(Pack::unpack(reader)?),
            10 => {
                let (path, reason) = Pack::unpack(reader)?;
                Refusal::StepNotRetryable { path, reason }
            }
            _ => return Err(RestoreError::Malformed("an unknown refusal")),
        })
    }
}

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

impl Pack for CallOutcome {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            CallOutcome::Succeeded(values) => writer.variant(0, values),
            CallOutcome::Failed(failure) => writer.variant(1, failure),
            CallOutcome::Unknown(failure) => writer.variant(2, failure),
            CallOutcome::Cancelled => writer.varint(3),
            CallOutcome::Expected => writer.varint(4),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Pack::unpack(reader).map(CallOutcome::Succeeded),
            1 => Pack::unpack(reader).map(CallOutcome::Failed),
            2 => Pack::unpack(reader).map(CallOutcome::Unknown),
            3 => Ok(CallOutcome::Cancelled),
            4 => Ok(CallOutcome::Expected),
            _ => Err(RestoreError::Malformed("an unknown outcome of a call")),
        }
    }
}

//! Conversion of times, enums, values and ids, which all messages share.
//!
//! `wire_field! { Ours => Wire, |ours| …, |wire| … }` defines both directions for one type, so that
//! `wire_struct!` can convert fields of that type; see [`super::fields`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dagmar_run_log::{AttemptStatus, NodeCounts, NodeStatus, RunState, RunStatus};
use dagmar_types::artifact::Artifact;
use dagmar_types::context::ArtifactRecord;
use dagmar_types::graph::{EdgeKind, StepKind};
use dagmar_types::ids::{Digest, Fence, LogIndex, RequestId, RunNo};
use dagmar_types::lease::{Barrier, CallKey, ExitReason, LeaseState, LeaseVerdict, LogRange};
use dagmar_types::output::OutputSource;
use dagmar_types::role::Role;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::{Enforcement, ResourceUsage};
use dagmar_types::value::Value;

use super::MalformedMessage;
use super::fields::{WireField, or_default, wire_field, wire_struct};
use crate::v1;

wire_field! { bool => bool, |flag| *flag, |flag| Ok(flag) }
wire_field! { u32 => u32, |number| *number, |number| Ok(number) }
wire_field! { u64 => u64, |number| *number, |number| Ok(number) }
wire_field! { String => String, |text| text.clone(), |text| Ok(text) }
wire_field! { Arc<str> => String, |text| text.to_string(), |text| Ok(text.into()) }
wire_field! { Digest => Vec<u8>, |hash| hash.0.to_vec(), |bytes| digest(&bytes) }
wire_field! { CallKey => Vec<u8>, |key| key.0.to_wire(), |bytes| digest(&bytes).map(CallKey) }
wire_field! { Fence => u64, |fence| fence.0, |fence| Ok(Fence(fence)) }
wire_field! { RunNo => u64, |run| run.0, |run| Ok(RunNo(run)) }
wire_field! { LogIndex => u64, |index| index.0, |index| Ok(LogIndex(index)) }
wire_field! { WallTime => prost_types::Timestamp, |at| timestamp(*at), |at| Ok(wall_time(&at)) }
wire_field! { Span => prost_types::Duration, |time| duration(*time), |time| Ok(span(&time)) }

wire_field! {
    ExitReason => v1::ExitReason,
    |reason| exit_reason_to_wire(*reason),
    |reason| exit_reason_from_wire(reason)
}

wire_field! {
    (Arc<str>, Value) => v1::NamedValue,
    |pair| named_value(&pair.0, &pair.1),
    |pair| Ok((pair.name.into(), parse_json(&pair.json)?))
}

wire_field! {
    Artifact => ArtifactRecord,
    |artifact| artifact.into(),
    |record| Artifact::try_from(&record).map_err(|_| MalformedMessage("artifact"))
}

pub fn timestamp(at: WallTime) -> prost_types::Timestamp {
    // Euclidean division, because `nanos` must not be negative even before 1970.
    let seconds = at.0.div_euclid(1_000_000);
    let micros = at.0.rem_euclid(1_000_000);
    prost_types::Timestamp {
        seconds,
        nanos: micros as i32 * 1_000,
    }
}

pub fn wall_time(timestamp: &prost_types::Timestamp) -> WallTime {
    let micros = timestamp.seconds.saturating_mul(1_000_000);
    WallTime(micros.saturating_add(i64::from(timestamp.nanos) / 1_000))
}

/// Converts to a file time. Times before 1970 are clamped to 1970.
pub fn system_time(timestamp: &prost_types::Timestamp) -> SystemTime {
    let micros = u64::try_from(wall_time(timestamp).0).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::from_micros(micros)
}

pub fn duration(span: Span) -> prost_types::Duration {
    let seconds = i64::try_from(span.0 / 1_000_000).unwrap_or(i64::MAX);
    prost_types::Duration {
        seconds,
        nanos: (span.0 % 1_000_000) as i32 * 1_000,
    }
}

pub fn span(duration: &prost_types::Duration) -> Span {
    let seconds = u64::try_from(duration.seconds).unwrap_or(0);
    let micros = u64::try_from(duration.nanos / 1_000).unwrap_or(0);
    Span(seconds.saturating_mul(1_000_000).saturating_add(micros))
}

/// Unwraps a field that proto3 makes optional and this API requires.
pub(super) fn required<T>(field: Option<T>, name: &'static str) -> Result<T, MalformedMessage> {
    field.ok_or(MalformedMessage(name))
}

pub fn digest(bytes: &[u8]) -> Result<Digest, MalformedMessage> {
    bytes
        .try_into()
        .map(Digest)
        .map_err(|_| MalformedMessage("digest"))
}

/// Parses a request id, which has exactly 16 bytes.
pub fn request_id(bytes: &[u8]) -> Result<RequestId, MalformedMessage> {
    let bytes = bytes
        .try_into()
        .map_err(|_| MalformedMessage("request_id"))?;
    Ok(RequestId(u128::from_be_bytes(bytes)))
}

pub fn request_id_bytes(id: RequestId) -> Vec<u8> {
    id.0.to_be_bytes().to_vec()
}

pub fn named_value(name: &str, value: &Value) -> v1::NamedValue {
    v1::NamedValue {
        name: name.to_owned(),
        json: value.raw_json().to_owned(),
        exported: false,
    }
}

pub(super) fn values_to_wire(pairs: &[(Arc<str>, Value)]) -> Vec<v1::NamedValue> {
    pairs
        .iter()
        .map(|(name, value)| named_value(name, value))
        .collect()
}

/// Normalizes the JSON, because clients may format it in any way.
pub(super) fn values_from_wire(
    pairs: Vec<v1::NamedValue>,
) -> Result<Vec<(Arc<str>, Value)>, MalformedMessage> {
    WireField::from_wire(pairs)
}

fn parse_json(text: &str) -> Result<Value, MalformedMessage> {
    Value::parse_recorded(text).map_err(|_| MalformedMessage("json"))
}

wire_struct! {
    NodeCounts <=> NodeCounts {
        waiting,
        active,
        succeeded,
        failed,
        skipped,
        cancelled,
    }
}

/// Defines the conversions between one of our enums and the wire enum with the same variants.
/// `$field` names the value in the error for an unknown number.
macro_rules! wire_enum {
    ($ours:ident <=> $wire:ident, $to:ident, $from:ident, $field:literal: $($name:ident),+) => {
        pub fn $to(value: $ours) -> i32 {
            match value {
                $($ours::$name => v1::$wire::$name as i32,)+
            }
        }

        pub fn $from(number: i32) -> Result<$ours, MalformedMessage> {
            match v1::$wire::try_from(number) {
                $(Ok(v1::$wire::$name) => Ok($ours::$name),)+
                _ => Err(MalformedMessage($field)),
            }
        }

        wire_field! { $ours => i32, |value| $to(*value), |number| $from(number) }
    };
}

wire_enum! {
    RunState <=> RunState, run_state_to_wire, run_state_from_wire, "status":
    Running, Paused, AwaitingApproval, Interrupted, Succeeded, Failed, Cancelled, Queued, Stale
}

wire_enum! {
    RunStatus <=> RunStatus, run_status_to_wire, run_status_from_wire, "status":
    Running, Succeeded, Failed, Cancelled
}

wire_enum! {
    StepKind <=> StepKind, step_kind_to_wire, step_kind_from_wire, "kind":
    Command, Python, Notebook, Approval, Wait, Run, Stub, Map, Loop, Group, Frame, Calls
}

pub fn edge_kind_to_wire(kind: EdgeKind) -> i32 {
    i32::from(match kind {
        EdgeKind::Next => v1::EdgeKind::Next,
        EdgeKind::OnFailure => v1::EdgeKind::OnFailure,
        EdgeKind::Needs => v1::EdgeKind::Needs,
        EdgeKind::State => v1::EdgeKind::State,
    })
}

wire_enum! {
    NodeStatus <=> NodeStatus, node_status_to_wire, node_status_from_wire, "status":
    Waiting, Ready, Leased, Succeeded, Failed, Skipped, Cancelled
}

wire_enum! {
    AttemptStatus <=> AttemptStatus, attempt_status_to_wire, attempt_status_from_wire, "status":
    Running, Succeeded, Failed, Cancelled, Lost, Unknown
}

wire_enum! {
    Role <=> Role, role_to_wire, role_from_wire, "role":
    Viewer, Submitter, Operator, Admin, Worker, Peer
}

wire_enum! {
    Barrier <=> Barrier, barrier_to_wire, barrier_from_wire, "barrier":
    Start, End, Eviction
}

wire_enum! {
    LeaseState <=> LeaseState, lease_state_to_wire, lease_state_from_wire, "lease state":
    Queued, Running, Finished, Gone
}

wire_enum! {
    LeaseVerdict <=> Verdict, verdict_to_wire, verdict_from_wire, "verdict":
    Keep, Kill, Cancel, Report
}

wire_enum! {
    OutputSource <=> OutputSource, output_source_to_wire, output_source_from_wire, "output source":
    File, Variable
}

pub(super) fn exit_reason_to_wire(reason: ExitReason) -> v1::ExitReason {
    use v1::exit_reason::Reason;
    let reason = match reason {
        ExitReason::Code(code) => Reason::Code(code.into()),
        ExitReason::Signal(signal) => Reason::Signal(signal.into()),
        ExitReason::TimeLimit => Reason::TimeLimit(true),
        ExitReason::NotStarted(errno) => Reason::NotStarted(errno),
        ExitReason::InvalidOutput => Reason::InvalidOutput(true),
        ExitReason::OutOfMemory => Reason::OutOfMemory(true),
        ExitReason::ProcessLimit => Reason::ProcessLimit(true),
        ExitReason::OutOfDisk => Reason::OutOfDisk(true),
        ExitReason::OutOfGpuMemory => Reason::OutOfGpuMemory(true),
    };

    v1::ExitReason {
        reason: Some(reason),
    }
}

pub(super) fn exit_reason_from_wire(
    message: v1::ExitReason,
) -> Result<ExitReason, MalformedMessage> {
    use v1::exit_reason::Reason;
    let byte = |number| u8::try_from(number).map_err(|_| MalformedMessage("exit_reason"));
    Ok(match required(message.reason, "exit_reason")? {
        Reason::Code(code) => ExitReason::Code(byte(code)?),
        Reason::Signal(signal) => ExitReason::Signal(byte(signal)?),
        Reason::TimeLimit(_) => ExitReason::TimeLimit,
        Reason::NotStarted(errno) => ExitReason::NotStarted(errno),
        Reason::InvalidOutput(_) => ExitReason::InvalidOutput,
        Reason::OutOfMemory(_) => ExitReason::OutOfMemory,
        Reason::ProcessLimit(_) => ExitReason::ProcessLimit,
        Reason::OutOfDisk(_) => ExitReason::OutOfDisk,
        Reason::OutOfGpuMemory(_) => ExitReason::OutOfGpuMemory,
    })
}

pub fn enforcement_to_wire(enforcement: Enforcement) -> i32 {
    i32::from(match enforcement {
        Enforcement::None => v1::Enforcement::Unspecified,
        Enforcement::Watchdog => v1::Enforcement::Watchdog,
        Enforcement::CgroupV1 => v1::Enforcement::CgroupV1,
        Enforcement::CgroupV2 => v1::Enforcement::CgroupV2,
    })
}

/// An unknown mechanism becomes `None` instead of an error, because the value is only displayed.
pub fn enforcement_from_wire(number: i32) -> Enforcement {
    match v1::Enforcement::try_from(number).unwrap_or_default() {
        v1::Enforcement::Unspecified => Enforcement::None,
        v1::Enforcement::Watchdog => Enforcement::Watchdog,
        v1::Enforcement::CgroupV1 => Enforcement::CgroupV1,
        v1::Enforcement::CgroupV2 => Enforcement::CgroupV2,
    }
}

wire_struct! {
    ResourceUsage <=> ResourceUsage {
        cpu_time with or_default,
        peak_memory => peak_memory_bytes,
        requested_cpu_millis,
        requested_memory => requested_memory_bytes,
    }
}

// The coordinator fills in the worker, which is the holder of the lease.
wire_struct! {
    LogRange <=> LogRange {
        fence,
        segment,
        offset,
        length,
        dropped_bytes,
        ; unsent: worker
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_role_round_trips() {
        for role in Role::ALL {
            assert_eq!(role_from_wire(role_to_wire(role)), Ok(role));
        }
        assert_eq!(role_from_wire(0), Err(MalformedMessage("role")));
        assert_eq!(role_from_wire(99), Err(MalformedMessage("role")));
    }
}

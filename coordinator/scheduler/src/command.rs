//! The arguments of the commands that the scheduler applies, as the log stores them.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::RunStatus;
use dagmar_state_types::payload::Payload;
use dagmar_types::context::RunContext;
use dagmar_types::ids::{HistoryPosition, Incarnation, RequestId, RunId, Session, WorkerId};
use dagmar_types::lease::HeldFence;
use dagmar_types::member::MemberName;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::Enforcement;
use dagmar_types::value::Value;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SubmitRun {
    pub request: RequestId,
    pub run: RunId,
    /// Whether the run id was generated; if such an id is taken, it gets a suffix.
    pub is_generated_id: bool,
    pub tag: String,
    pub graph: Payload,
    /// Initial values as `encode_parameters` bytes, already merged and checked.
    pub parameters: Payload,
    /// An encoded [`RunContext`], which names the namespace.
    pub context: Vec<u8>,
    pub history: HistoryLookup,
}

/// What the proposer of a submission found in the history of finished runs under the requested id.
/// The default means that there was no lookup, which is accepted as long as the state itself
/// remembers every archived run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HistoryLookup {
    /// The proposer's index had every run that was archived up to here.
    pub position: HistoryPosition,
    /// The status and the submission time of the run with this id.
    pub run: Option<(RunStatus, WallTime)>,
    /// The highest `N` among the runs named `ID-N`, or 0.
    pub last_suffix: u64,
}

/// A run that imports steps of an archived one: the next generation of a failed run, or a new run
/// that reuses results.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ImportRun {
    pub submit: SubmitRun,
    /// 0 for a new run; otherwise the archived run of the same id is continued.
    pub generation: u32,
    /// The steps to import, as encoded by [`dagmar_interpreter::retry`]. An ended step keeps its
    /// result; the others keep only their attempts.
    pub steps: Payload,
}

/// Retries a failed step or item of a live run, and everything downstream of it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetryStep {
    pub namespace: Namespace,
    pub request: RequestId,
    pub run: RunId,
    /// A dot path: `load`, `map.3`, `map.3.fetch`.
    pub path: String,
    /// The user who retries it.
    pub by: Option<String>,
}

/// What the leader has found for the parameters of a run that refer to the results of other runs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ResolvedReferences {
    pub values: Vec<(Arc<str>, Value)>,
    /// Only its `references` and `inherited_sources` are set.
    pub context: RunContext,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WorkerHello {
    pub worker: WorkerId,
    pub incarnation: Incarnation,
    pub name: String,
    pub cpu_millis: u32,
    pub labels: Vec<(String, String)>,
    /// The version of the worker's binary, for display.
    pub binary_version: String,
    /// How it enforces the limits of steps, for display.
    pub enforcement: Enforcement,
    /// The namespaces whose steps the worker runs.
    pub namespaces: NamespaceSet,
    /// The version of its lease protocol.
    pub protocol_version: u32,
    /// Resources other than CPUs, such as `memory` in bytes; sorted by name.
    pub resources: Vec<(String, u64)>,
    /// Fences of earlier leases that the worker knows of. An in-process worker lists those left by
    /// the previous process: `Finished` if the outcome is available, `Running` or `Queued` if that
    /// process crashed while the trial was or may have been running, otherwise `Gone`.
    pub held: Vec<HeldFence>,
    /// Set for the in-process worker of a standalone coordinator, which is ready immediately, with
    /// this session.
    pub local_session: Option<Session>,
    /// Time without contact after which its leases end; at least
    /// [`dagmar_types::limits::LOST_AFTER_MIN`], by default [`dagmar_types::limits::LOST_AFTER`].
    pub lost_after: Option<Span>,
    /// Why the worker takes no leases at the moment; None if it is healthy.
    pub unhealthy_reason: Option<String>,
    /// Set for the worker of a local run, which limits pools with locks that other runs share.
    pub enforces_pools: bool,
    /// None for a worker with the local token, or in the coordinator's own process.
    pub certificate: Option<MemberName>,
}

/// A pool of a directory, as its lock files show it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObservedPool {
    pub name: String,
    /// None if the pool is unlimited.
    pub size: Option<u32>,
    /// How many slots other runs hold at the moment.
    pub used_elsewhere: u32,
}

impl SubmitRun {
    pub fn estimated_size(&self) -> usize {
        self.graph.estimated_size()
            + self.parameters.estimated_size()
            + self.context.len()
            + self.tag.len()
            + self.run.as_str().len()
    }
}

impl WorkerHello {
    pub fn estimated_size(&self) -> usize {
        let labels: usize = self
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len() + 2)
            .sum();
        let resources: usize = self.resources.iter().map(|(name, _)| name.len() + 9).sum();
        let reason = self.unhealthy_reason.as_ref().map_or(0, String::len);
        let text_size = self.name.len() + self.binary_version.len() + reason;
        text_size + labels + resources + fences_size(self.held.len())
    }
}

/// Estimates the encoded size of a list of fences.
pub fn fences_size(count: usize) -> usize {
    const FENCE_BYTES: usize = 10;
    count * FENCE_BYTES
}

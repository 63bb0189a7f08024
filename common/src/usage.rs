//! What an attempt has used of its worker, and how a worker holds steps to their limits.

use bincode::{Decode, Encode};

use crate::time::Span;

/// The names of the curves in the stream `LogStream::Usage`.
pub const CPU_CURVE: &str = "cpus";
pub const MEMORY_CURVE: &str = "memory_bytes";

/// What the processes of an attempt used, beside what it had requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResourceUsage {
    /// In user and in kernel mode, on all CPUs together.
    pub cpu_time: Span,
    /// Resident memory in bytes.
    pub peak_memory: u64,
    pub requested_cpu_millis: u32,
    /// In bytes; 0 without a request. An attempt that follows an out-of-memory failure can request
    /// more than the step declares.
    pub requested_memory: u64,
}

/// How a worker enforces the limits on memory and processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum Enforcement {
    /// The worker of a local run only measures.
    #[default]
    None,
    /// Steps are sampled, and killed once they are seen above a limit.
    Watchdog,
    CgroupV1,
    CgroupV2,
}

impl Enforcement {
    pub fn label(self) -> &'static str {
        match self {
            Enforcement::None => "none",
            Enforcement::Watchdog => "watchdog",
            Enforcement::CgroupV1 => "cgroup-v1",
            Enforcement::CgroupV2 => "cgroup-v2",
        }
    }
}

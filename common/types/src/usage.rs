//! What an attempt has used of its worker, and how a worker holds steps to their limits.

use bincode::{Decode, Encode};

use crate::time::Span;

/// The names of the curves in the stream `LogStream::Usage`.
pub const CPU_CURVE: &str = "cpus";
pub const MEMORY_CURVE: &str = "memory_bytes";
pub const GPU_CURVE: &str = "gpu_percent";
pub const GPU_MEMORY_CURVE: &str = "gpu_memory_bytes";

/// Whether the points of a curve are the most memory in their time, and not an average.
pub fn is_memory_curve(name: &str) -> bool {
    [MEMORY_CURVE, GPU_MEMORY_CURVE].contains(&name)
}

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

/// The GPUs that an attempt held, and what it made of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct GpuUsage {
    /// As `nvidia-smi` prints it, such as `NVIDIA H200`.
    pub model: String,
    /// The version of the driver.
    pub driver: String,
    /// In thousandths of a GPU. A share grows after an attempt has run out of its memory.
    pub requested_millis: u64,
    /// The average over the attempt and its devices, including the neighbours of a share. None if
    /// the attempt has ended before it was measured.
    pub utilization_percent: Option<u32>,
    pub peak_memory_bytes: u64,
}

/// What an attempt uses of its GPUs now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CurrentGpuUsage {
    /// The average over its devices. None if they do not tell.
    pub utilization_percent: Option<u32>,
    pub memory_bytes: u64,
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

//! Measures the GPUs of this host, and finds out whose processes use them.
//!
//! NVIDIA's management library (NVML) is loaded at run time; without it, nothing is measured. Its
//! calls can hang with the device, so one thread makes them, and all others get its latest reading.

use std::sync::{Arc, Condvar, LazyLock, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use dagmar_daemon::{clock, spawn_thread};
use dagmar_supervisor::procfs;
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::sanitize;
use dagmar_types::time::WallTime;
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};

use crate::host::resources::gpu_identity;
use crate::host::supervisor::is_supervisor;

const READING_INTERVAL: Duration = Duration::from_secs(1);
/// A driver that is not kept loaded takes a few seconds to start.
const FIRST_READING_TIMEOUT: Duration = Duration::from_secs(5);
/// Our program has this in its name, however it is installed.
const PROGRAM_NAME: &str = "dagmar";

static NVML: LazyLock<Option<Nvml>> = LazyLock::new(|| {
    Nvml::init()
        .inspect_err(|error| tracing::debug!("GPUs are not measured: {error}"))
        .ok()
});

/// The number of GPUs that the driver reports.
pub(crate) fn device_count() -> usize {
    let count = NVML.as_ref().and_then(|nvml| nvml.device_count().ok());
    count.unwrap_or_default() as usize
}

/// The state of the monitored GPUs at one time.
#[derive(Debug, Default)]
pub struct GpuReading {
    pub taken_at: WallTime,
    /// The version of the driver.
    pub driver: String,
    /// By the names under which they are monitored. Those that cannot be measured are left out.
    pub devices: SortedMap<String, GpuState>,
    /// The names of the devices that have fallen off the bus.
    pub lost: SortedSet<String>,
}

#[derive(Clone, Debug, Default)]
pub struct GpuState {
    /// As `nvidia-smi` prints it, such as `NVIDIA H200`.
    pub model: String,
    /// In bytes, like all memory. 0 for a device that has none of its own.
    pub total_memory: u64,
    pub used_memory: u64,
    /// How much of the last moments a kernel was running. Not all devices tell.
    pub utilization_percent: Option<u32>,
    /// Only those that exist here. In a container, NVML may report the ids that they have outside.
    pub processes: Vec<GpuProcess>,
}

#[derive(Clone, Debug)]
pub struct GpuProcess {
    pub pid: u32,
    pub name: String,
    pub memory: u64,
    pub owner: ProcessOwner,
    /// Its own id, and those of its ancestors.
    pub ancestry: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessOwner {
    /// A step of any run on this host.
    Step,
    /// A program that may be waiting for our steps, such as a notebook.
    Submitter,
    Foreign,
}

impl GpuState {
    pub fn memory_of(&self, owner: ProcessOwner) -> u64 {
        self.memory_where(|process| process.owner == owner)
    }

    pub fn memory_where(&self, is_counted: impl Fn(&GpuProcess) -> bool) -> u64 {
        let counted = self.processes.iter().filter(|process| is_counted(process));
        counted.map(|process| process.memory).sum()
    }
}

/// The programs that submit the steps of a worker.
#[derive(Debug, Default)]
pub enum Submitters {
    /// Those from which this process descends.
    Ancestors(Vec<u32>),
    /// Any from which a `dagmar` process descends, since a daemon does not know its clients.
    #[default]
    OfAnyClient,
}

impl Submitters {
    /// Call this at the start: a run in the background soon loses its parent.
    pub fn of_this_process() -> Self {
        Submitters::Ancestors(ancestry(std::process::id()))
    }

    fn pids(&self) -> Vec<u32> {
        match self {
            Submitters::Ancestors(pids) => pids.clone(),
            Submitters::OfAnyClient => procfs::all_pids()
                .filter(|pid| process_name(*pid).contains(PROGRAM_NAME))
                .flat_map(ancestry)
                .collect(),
        }
    }
}

#[derive(Debug, Default)]
pub struct GpuMonitor {
    /// As `CUDA_VISIBLE_DEVICES` takes them.
    names: Vec<String>,
    submitters: Submitters,
    latest: Mutex<Option<Arc<GpuReading>>>,
    has_reading: Condvar,
    started: OnceLock<()>,
}

impl GpuMonitor {
    pub fn new(names: Vec<String>, submitters: Submitters) -> Arc<Self> {
        Arc::new(GpuMonitor {
            names,
            submitters,
            ..GpuMonitor::default()
        })
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The latest reading. The first call starts to measure, so a run without GPUs never does.
    pub fn reading(self: &Arc<Self>) -> Arc<GpuReading> {
        self.started.get_or_init(|| self.start());
        lock(&self.latest).clone().unwrap_or_default()
    }

    fn start(self: &Arc<Self>) {
        if self.names.is_empty() {
            return;
        }
        let monitor = Arc::downgrade(self);
        if let Err(error) = spawn_thread("gpu-monitor", move || follow(&monitor)) {
            return tracing::warn!("GPUs are not measured: {error}");
        }
        let is_pending = |latest: &mut Option<_>| latest.is_none();
        let waited = self.has_reading.wait_timeout_while(
            lock(&self.latest),
            FIRST_READING_TIMEOUT,
            is_pending,
        );
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    fn read(&self, nvml: &Nvml, identities: &[String]) -> GpuReading {
        let mut reading = GpuReading {
            taken_at: clock::wall(),
            driver: sanitize(&nvml.sys_driver_version().unwrap_or_default()),
            ..GpuReading::default()
        };
        for (name, identity) in self.names.iter().zip(identities) {
            let device = match identity.parse() {
                Ok(index) => nvml.device_by_index(index),
                Err(_) => nvml.device_by_uuid(identity.as_str()),
            };
            match device.and_then(|device| self.read_device(&device)) {
                Ok(state) => drop(reading.devices.insert(name.clone(), state)),
                Err(NvmlError::GpuLost) => drop(reading.lost.insert(name.clone())),
                Err(error) => tracing::trace!("cannot measure GPU {name}: {error}"),
            }
        }
        reading
    }

    fn read_device(&self, device: &Device<'_>) -> Result<GpuState, NvmlError> {
        let mut state = GpuState {
            model: sanitize(&device.name()?),
            ..GpuState::default()
        };
        if let Some(memory) = unless_unsupported(device.memory_info())? {
            state.total_memory = memory.total;
            state.used_memory = memory.used;
        }
        let rates = unless_unsupported(device.utilization_rates())?;
        state.utilization_percent = rates.map(|rates| rates.gpu.min(100));

        let processes = unless_unsupported(device.running_compute_processes())?;
        for process in processes.unwrap_or_default() {
            let ancestry = ancestry(process.pid);
            if let UsedGpuMemory::Used(memory) = process.used_gpu_memory
                && !ancestry.is_empty()
            {
                state.processes.push(GpuProcess {
                    pid: process.pid,
                    name: process_name(process.pid),
                    memory,
                    owner: self.owner_of(process.pid, &ancestry),
                    ancestry,
                });
            }
        }
        Ok(state)
    }

    fn owner_of(&self, pid: u32, ancestry: &[u32]) -> ProcessOwner {
        // A container does not descend from a supervisor, but it has the variables of its step.
        if ancestry.iter().copied().any(is_supervisor) || procfs::marks_of(pid).fence.is_some() {
            ProcessOwner::Step
        } else if self.submitters.pids().contains(&pid) {
            ProcessOwner::Submitter
        } else {
            ProcessOwner::Foreign
        }
    }
}

/// Takes readings until the monitor is dropped.
fn follow(monitor: &Weak<GpuMonitor>) {
    let mut identities = None;
    while let Some(monitor) = monitor.upgrade() {
        // The driver knows the UUIDs only after it has started.
        let nvml = NVML.as_ref();
        let identities: &Vec<_> = identities.get_or_insert_with(|| {
            monitor
                .names
                .iter()
                .map(|name| gpu_identity(name))
                .collect()
        });
        let reading = nvml.map(|nvml| monitor.read(nvml, identities));
        *lock(&monitor.latest) = Some(Arc::new(reading.unwrap_or_default()));
        monitor.has_reading.notify_all();
        if nvml.is_none() {
            return;
        }
        drop(monitor);
        std::thread::sleep(READING_INTERVAL);
    }
}

/// What a device can tell depends on its model and its driver, so only its loss is an error.
fn unless_unsupported<T>(result: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    match result {
        Err(NvmlError::GpuLost) => Err(NvmlError::GpuLost),
        result => Ok(result.ok()),
    }
}

/// A process and its ancestors; empty if it does not exist.
fn ancestry(pid: u32) -> Vec<u32> {
    let parent_of = |process: &procfs::ProcessStat| procfs::stat(process.parent);
    let processes = std::iter::successors(procfs::stat(pid), parent_of);
    processes.map(|process| process.pid).collect()
}

fn process_name(pid: u32) -> String {
    sanitize(procfs::read(pid, "comm").trim_end())
}
